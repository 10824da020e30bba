//! Translates calls of scalar, aggregate and window functions.

use sqlite3_parser::ast::{Distinctness, Expr, FrameBound, FrameMode, FunctionTail, Over};

use super::expression::{string, unsigned};
use super::scope::{Scope, unquote};
use super::value::{Class, LOWER, Outcome, UPPER, Value, ascii_lower, common_class, list};
use crate::schema::ColumnType;
use crate::sql::{Joined, Sql, literal, sql};

/// The times that both systems read alike from a text.
const ISO_TIME: &str = r"'[1-9]\d{3}-\d\d-\d\d([ T]([01]\d|2[0-3]):\d\d(:\d\d(\.\d+)?Z?)?)?'";

impl Scope<'_> {
    pub fn call(
        &self,
        name: &str,
        distinct: Option<Distinctness>,
        arguments: &[Expr<'_>],
        tail: Option<&FunctionTail<'_>>,
    ) -> Outcome<Value> {
        // The name reaches the translation only if `scalar` or `aggregate` lists it.
        let name = Sql::unchecked(unquote(name).to_ascii_lowercase());
        let unsupported = || format!("it has no exact translation of this call of {name}()");
        let is_extreme = matches!(name.as_str(), "min" | "max") && arguments.len() == 1;
        let is_aggregate =
            is_extreme || ["count", "sum", "total", "avg", "group_concat", "string_agg"].contains(&name.as_str());
        let over = tail.and_then(|tail| tail.over_clause);
        let is_grouped = is_aggregate && over.is_none();
        let inner = if is_grouped { Scope { grouping: None, ..*self } } else { *self };
        let values = arguments.iter().map(|argument| inner.operand(argument)).collect::<Outcome<Vec<_>>>()?;
        if !is_aggregate && over.is_none() {
            return scalar(&name, &values, arguments)?.ok_or_else(unsupported);
        }
        let filter =
            tail.and_then(|tail| tail.filter_clause).map(|filter| inner.value(filter)?.condition()).transpose()?;
        if let Some(aggregates) = self.aggregates.filter(|_| is_grouped) {
            aggregates.any.set(true);
            if is_extreme {
                let (filter, key) = (filter.clone().unwrap_or(Sql::new("true")), values[0].sort_key()?);
                let direction = if name == "max" { "DESC" } else { "ASC" };
                aggregates
                    .extreme
                    .replace(Some(sql!(" ORDER BY CASE WHEN {filter} THEN {key} END {direction} NULLS LAST")));
            }
        }
        let filter = filter.map_or(Sql::default(), |filter| sql!(" FILTER (WHERE {filter})"));
        let tail = sql!("{filter}{}", over.map_or(Ok(Sql::default()), |over| self.window(over))?);
        aggregate(&name, &values, distinct == Some(Distinctness::Distinct), &tail)?.ok_or_else(unsupported)
    }

    fn window(&self, over: &Over<'_>) -> Outcome<Sql> {
        const UNSUPPORTED: &str = "it has no exact translation of this window";
        let window = match over {
            Over::Window(window) => Some(*window),
            Over::Name(name) => {
                self.windows.iter().find(|known| known.name.0.eq_ignore_ascii_case(name.0)).map(|known| &known.window)
            }
        };
        let window = window.filter(|window| window.base.is_none()).ok_or(UNSUPPORTED)?;
        let mut sql = Sql::default();
        if let Some(keys) = window.partition_by {
            sql = sql!("PARTITION BY {}", list(keys, |key| self.value(key)?.sort_key())?);
        }
        sql.push(Scope::order_by(window.order_by, |key| self.value(key))?);
        if let Some(frame) = &window.frame_clause {
            let rows = |count| unsigned(count).filter(|_| frame.mode == FrameMode::Rows).ok_or(UNSUPPORTED);
            let bound = |bound| -> Outcome<Sql> {
                Ok(match bound {
                    None | Some(&FrameBound::CurrentRow) => "CURRENT ROW".into(),
                    Some(FrameBound::UnboundedPreceding) => "UNBOUNDED PRECEDING".into(),
                    Some(FrameBound::UnboundedFollowing) => "UNBOUNDED FOLLOWING".into(),
                    Some(FrameBound::Preceding(count)) => sql!("{} PRECEDING", rows(count)?),
                    Some(FrameBound::Following(count)) => sql!("{} FOLLOWING", rows(count)?),
                })
            };
            if frame.exclude.is_some() {
                return Err(UNSUPPORTED.into());
            }
            // Without offsets, GROUPS and RANGE select the same rows.
            let mode = if frame.mode == FrameMode::Rows { "ROWS" } else { "RANGE" };
            sql.push(sql!(" {mode} BETWEEN {} AND {}", bound(Some(&frame.start))?, bound(frame.end.as_ref())?));
        }
        Ok(sql!(" OVER ({sql})"))
    }
}

/// `tail` holds the FILTER and OVER clauses.
fn aggregate(name: &Sql, values: &[Value], is_distinct: bool, tail: &Sql) -> Outcome<Option<Value>> {
    let call =
        |name: &Sql, arguments: &Sql| sql!("{name}({}{arguments}){tail}", if is_distinct { "DISTINCT " } else { "" });
    let (class, sql) = match (name.as_str(), values) {
        ("count", []) => (Class::Integer, call(name, &Sql::new("*"))),
        ("count", [x]) => (Class::Integer, call(name, &if is_distinct { x.sort_key()? } else { x.sql.clone() })),
        ("sum", [x]) if x.class.is_integer() => (Class::Integer, sql!("CAST({} AS BIGINT)", call(name, &x.integer()?))),
        ("sum", [x]) => (x.class, call(name, &x.real()?)),
        ("total", [x]) => (Class::Real, sql!("coalesce({}, 0)", call(&Sql::new("sum"), &x.real()?))),
        ("avg", [x]) => (Class::Real, call(name, &x.real()?)),
        ("min" | "max", [x]) if x.sort_key()? == x.sql => (x.class, call(name, &x.sql)),
        ("min" | "max", [x]) => (x.class, call(&sql!("arg_{name}"), &sql!("{}, {}", x.sql, x.sort_key()?))),
        ("group_concat" | "string_agg", [x, ..]) if !is_distinct || x.sort_key()? == x.sql => {
            let separator = values.get(1).map_or(Ok("','".into()), Value::text)?;
            (Class::Text, call(&Sql::new("string_agg"), &sql!("{}, coalesce({separator}, '')", x.text()?)))
        }
        ("row_number" | "rank" | "dense_rank", []) => (Class::Integer, call(name, &Sql::default())),
        ("percent_rank" | "cume_dist", []) => (Class::Real, call(name, &Sql::default())),
        ("lag" | "lead" | "first_value" | "last_value", [x]) => (x.class, call(name, &x.sql)),
        _ => return Ok(None),
    };
    Ok(Some(Value::new(class, sql)))
}

fn scalar(name: &Sql, values: &[Value], arguments: &[Expr<'_>]) -> Outcome<Option<Value>> {
    let of_texts = || list(values, Value::text).map(|texts| sql!("{name}({texts})"));
    // DuckDB's `greatest` and `least` skip NULL.
    let strict = |sql: Sql| {
        let present = values.iter().map(|value| sql!("{} IS NOT NULL", value.sql));
        sql!("CASE WHEN {} THEN {sql} END", present.joined(" AND "))
    };
    let (class, sql) = match (name.as_str(), values) {
        ("coalesce" | "ifnull", [_, _, ..]) => {
            let class = common_class(values)?;
            (class, sql!("coalesce({})", list(values, |value| Ok(value.as_class(class)))?))
        }
        ("nullif", [x, y]) => {
            let (left, right) = x.compared_with(y)?;
            (x.class, sql!("CASE WHEN {left} = {right} THEN NULL ELSE {} END", x.sql))
        }
        ("iif", [test, x, y]) => {
            let class = x.class.union(y.class)?;
            (class, sql!("CASE WHEN {} THEN {} ELSE {} END", test.condition()?, x.as_class(class), y.as_class(class)))
        }
        ("min" | "max", [_, _, ..]) => {
            let numbers = values.iter().map(Value::number).collect::<Outcome<Vec<_>>>()?;
            let function = if name == "max" { "greatest" } else { "least" };
            (common_class(&numbers)?, strict(sql!("{function}({})", list(&numbers, |number| Ok(number.sql.clone()))?)))
        }
        ("abs", [x]) => x.number().map(|x| (x.class, sql!("abs({})", x.sql)))?,
        ("round", [x] | [x, _]) => {
            let Some(digits @ ..=15) = arguments.get(1).map_or(Some(0), unsigned) else { return Ok(None) };
            (Class::Real, sql!("round({}, {digits})", x.real()?))
        }
        ("length", [_]) | ("instr", [_, _]) => (Class::Integer, of_texts()?),
        // With an empty pattern, SQLite returns the text even if the replacement is NULL.
        ("replace", [x, pattern, _]) => {
            (Class::Text, sql!("(CASE WHEN {} = '' THEN {} ELSE {} END)", pattern.text()?, x.text()?, of_texts()?))
        }
        ("trim" | "ltrim" | "rtrim", [_, _]) => (Class::Text, of_texts()?),
        ("trim" | "ltrim" | "rtrim", [x]) => (Class::Text, sql!("{name}({}, ' ')", x.text()?)),
        ("lower", [x]) => (Class::Text, ascii_lower(&x.text()?)),
        ("upper", [x]) => (Class::Text, sql!("translate({}, {LOWER}, {UPPER})", x.text()?)),
        ("substr" | "substring", [x, start] | [x, start, _]) => {
            let length = values.get(2).map_or(Ok("1000000000".into()), Value::integer)?;
            (Class::Text, strict(substring(&x.text()?, &start.integer()?, &length)))
        }
        ("date", [x]) => return format_time(x, "%Y-%m-%d"),
        ("time", [x]) => return format_time(x, "%H:%M:%S"),
        ("datetime", [x]) => return format_time(x, "%Y-%m-%d %H:%M:%S"),
        ("strftime", [_, x]) => return string(&arguments[0]).map_or(Ok(None), |format| format_time(x, &format)),
        _ => return Ok(None),
    };
    Ok(Some(Value::new(class, sql)))
}

/// A negative start counts from the end, and a negative length takes the preceding characters.
fn substring(text: &Sql, start: &Sql, length: &Sql) -> Sql {
    let start = sql!("CASE WHEN {start} < 0 THEN length({text}) + {start} + 1 ELSE {start} END");
    let first = sql!("greatest({start} + least({length}, 0), 1)");
    sql!("substring({text}, {first}, greatest({start} + greatest({length}, 0) - {first}, 0))")
}

fn format_time(time: &Value, format: &str) -> Outcome<Option<Value>> {
    let sql = &time.sql;
    let time = match time.class {
        Class::Ordered(ColumnType::Date | ColumnType::Timestamp) => sql.clone(),
        Class::Text if !sql.to_ascii_lowercase().contains("'now'") => sql!(
            "CAST(CASE WHEN regexp_full_match({sql}, {ISO_TIME}) THEN {sql} WHEN {sql} <> '' \
             THEN error('this view of SQLite reads only ISO 8601 times in UTC, not ' || {sql}) END AS TIMESTAMP)"
        ),
        _ => return Ok(None),
    };
    let is_portable =
        format.split('%').skip(1).all(|rest| rest.starts_with(['Y', 'm', 'd', 'H', 'M', 'S', 'j', 'w', 'W']));
    Ok(is_portable.then(|| Value::new(Class::Text, sql!("strftime({time}, {})", literal(format)))))
}
