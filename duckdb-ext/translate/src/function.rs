//! Translates calls of scalar, aggregate and window functions.

use maniac_model::sql::{Joined, Sql, literal, sql};
use sqlite3_parser::ast::{Distinctness, Expr, FrameBound, FrameMode, FunctionTail, Literal, Over};

use crate::error::{Outcome, Untranslatable};
use crate::order::Order;
use crate::scope::{Aggregates, Scope, unquote};
use crate::sum_function::Aggregation;
use crate::value::{Class, Value, ascii_lower, ascii_upper, choice, common_class, list};
use crate::{date_function, guard, json_function, orm_function};

/// The window functions whose result depends on the order of rows that tie.
const POSITIONAL: [&str; 6] = [
    "row_number",
    "ntile",
    "lag",
    "lead",
    "first_value",
    "last_value",
];

const UNSUPPORTED_WINDOW: &str = "it has no exact translation of this window";

/// A translated OVER clause.
struct Window {
    /// PARTITION BY.
    partition: Sql,
    /// PARTITION BY and ORDER BY.
    keys: Sql,
    /// The frame with a leading space, or nothing.
    frame: Sql,
    /// True if the frame is measured in rows, so that it depends on the order of rows that tie.
    counts_rows: bool,
}

impl Scope<'_> {
    /// Translates a call. `tail` has its FILTER and OVER clauses.
    pub(crate) fn call(
        &self,
        name: &str,
        distinct: Option<Distinctness>,
        arguments: &[Expr<'_>],
        tail: Option<&FunctionTail<'_>>,
    ) -> Outcome<Value> {
        // The name reaches the translation only if `scalar` or `aggregate` lists it.
        let name = Sql::unchecked(unquote(name).to_ascii_lowercase());
        // A function that the application has defined is refused, except for the date functions of
        // the ORMs Django and peewee, whose meaning is known.
        let django_name = if self.defines(orm_function::DJANGO_MARKER) {
            name.strip_prefix("django_")
        } else {
            None
        };
        let is_peewees = self.defines(&format!("peewee.{name}"));
        if django_name.is_none() && !is_peewees {
            self.require_builtin(&name)?;
        }
        let unsupported = || {
            Untranslatable(format!(
                "it has no exact translation of this call of {name}()"
            ))
        };

        // With several arguments, `min` and `max` are scalar functions.
        let is_extreme = matches!(name.as_str(), "min" | "max") && arguments.len() == 1;
        let is_aggregate = is_extreme
            || ["count", "sum", "total", "avg", "group_concat", "string_agg"]
                .contains(&name.as_str());
        let over = tail.and_then(|tail| tail.over_clause);
        let is_grouped = is_aggregate && over.is_none();

        // Translate the arguments. An aggregate of outer columns could belong to the outer query,
        // so a routed query hides them from it.
        let inner = if is_grouped {
            Scope {
                grouping: None,
                outer: if self.is_routed() { None } else { self.outer },
                ..*self
            }
        } else {
            *self
        };
        let mut values = arguments
            .iter()
            .map(|argument| inner.operand(argument))
            .collect::<Outcome<Vec<_>>>()?;
        // A date function without a time means the present.
        let is_date_function = date_function::NAMES.contains(&name.as_str());
        let arguments_before_time = if name == "strftime" { 1 } else { 0 };
        if is_date_function && values.len() == arguments_before_time {
            values.push(self.value(&Expr::Literal(Literal::String("'now'")))?);
        }

        if !is_aggregate && over.is_none() {
            let value = match django_name.zip(self.routed) {
                Some((name, query)) => orm_function::django(name, &values, query)?,
                None if is_peewees => orm_function::peewee(&name, &values),
                None if is_date_function => date_function::call(&name, &values, self.routed),
                None => scalar(&name, &values)?,
            };
            return value.ok_or_else(unsupported);
        }

        // The rest concerns aggregates and window functions.
        let filter = match tail.and_then(|tail| tail.filter_clause) {
            Some(filter) => Some(inner.value(filter)?.condition()?),
            None => None,
        };
        // Tell the enclosing SELECT that it aggregates, and which `min` or `max` it calls.
        let group_aggregates = if is_grouped { self.aggregates } else { None };
        if let Some(aggregates) = group_aggregates {
            aggregates.any.set(true);
            if is_extreme {
                record_extreme(aggregates, &name, &values[0], filter.as_ref(), distinct)?;
            }
        }

        let filter = filter.map_or(Sql::default(), |filter| sql!(" FILTER (WHERE {filter})"));
        let is_distinct = distinct == Some(Distinctness::Distinct);
        // Newer versions of SQLite compensate for the rounding errors of a sum of reals.
        let is_compensated = self.routed.is_some_and(|query| query.compensates_sums);
        let aggregate_with = |tail, partition| {
            // With the rowid, a sum of reals can repeat SQLite's additions in their order.
            let rowid = match group_aggregates {
                Some(aggregates) if !is_distinct && !is_compensated => aggregates.rowid.clone(),
                _ => None,
            };
            let aggregation = Aggregation {
                is_distinct,
                tail,
                partition,
                is_compensated,
                rowid,
            };
            aggregate(&name, &values, &aggregation)?.ok_or_else(unsupported)
        };
        let Some(over) = over else {
            return aggregate_with(filter, None);
        };

        let Window {
            partition,
            keys,
            frame,
            counts_rows,
        } = self.window(over)?;
        if let Some(aggregates) = self.aggregates {
            aggregates.has_window.set(true);
        }
        // SQLite can ignore such a filter (findings/sqlite-sliding-max-ignores-filter.sh), so the
        // call is refused.
        if is_extreme && !filter.is_empty() && !frame.is_empty() {
            return Err(unsupported());
        }
        // Rows can leave an explicit frame, so the checks of a sum must cover the whole partition.
        let partition = (!frame.is_empty()).then(|| sql!("{filter} OVER ({partition})"));
        let mut value = aggregate_with(sql!("{filter} OVER ({keys}{frame})"), partition)?;
        // These results depend on SQLite's order among rows that tie, so a tie fails the query.
        if self.is_routed() && (counts_rows || POSITIONAL.contains(&name.as_str())) {
            let has_tie =
                sql!("count(*) OVER ({keys} RANGE BETWEEN CURRENT ROW AND CURRENT ROW) > 1");
            value.sql = guard::unless(
                &has_tie,
                "rows tie in a window; add a unique key to its ORDER BY",
                &value.sql,
            );
        }

        // SQLite's sum stays a real after the last real has left a sliding frame. The storage class
        // then does not follow from the frame's rows, so it counts as unknown.
        Ok(if frame.is_empty() {
            value
        } else {
            value.without_flag()
        })
    }

    /// Translates an OVER clause, or the definition of the WINDOW clause that it names.
    fn window(&self, over: &Over<'_>) -> Outcome<Window> {
        let window = match over {
            Over::Window(window) => Some(*window),
            Over::Name(name) => self
                .windows
                .iter()
                .find(|definition| definition.name.0.eq_ignore_ascii_case(name.0))
                .map(|definition| &definition.window),
        };
        // A window that extends another one is not translated.
        let window = window
            .filter(|window| window.base.is_none())
            .ok_or(UNSUPPORTED_WINDOW)?;

        let mut partition = Sql::default();
        let mut row_order = Order::default();
        for key in window.partition_by.unwrap_or_default() {
            let key = self.value(key)?.sort_key()?;
            let prefix = if row_order.keys.is_empty() {
                "PARTITION BY"
            } else {
                ","
            };
            partition.push(sql!("{prefix} {key}"));
            // The keys of the partition sort in ascending order.
            row_order.then_by(key, false);
        }
        let order = Order::of(window.order_by, |key| self.value(key))?;
        let keys = sql!("{partition}{}", order.clause());

        // The order of a query's first window breaks the ties among its result rows.
        row_order.keys.extend(order.keys);
        if let Some(aggregates) = self.aggregates {
            aggregates
                .window_order(self.grouping.is_some())
                .get_or_init(|| row_order);
        }

        let mut translated = Window {
            partition,
            keys,
            frame: Sql::default(),
            counts_rows: false,
        };
        let Some(frame) = &window.frame_clause else {
            return Ok(translated);
        };
        if frame.exclude.is_some() {
            return Err(UNSUPPORTED_WINDOW.into());
        }
        let is_whole = matches!(
            (&frame.start, &frame.end),
            (
                FrameBound::UnboundedPreceding,
                Some(FrameBound::UnboundedFollowing)
            )
        );
        translated.counts_rows = frame.mode == FrameMode::Rows && !is_whole;
        // Without offsets, GROUPS and RANGE select the same rows, so RANGE stands for both.
        let mode = if translated.counts_rows {
            "ROWS"
        } else {
            "RANGE"
        };
        let start = self.frame_bound(Some(&frame.start), frame.mode)?;
        let end = self.frame_bound(frame.end.as_ref(), frame.mode)?;
        translated.frame = sql!(" {mode} BETWEEN {start} AND {end}");
        Ok(translated)
    }

    /// Translates one end of a frame. An offset must be a constant number of rows.
    fn frame_bound(&self, bound: Option<&FrameBound<'_>>, mode: FrameMode) -> Outcome<Sql> {
        let rows = |count: &Expr<'_>| {
            let count = self.value(count).ok().and_then(|count| row_count(&count));
            match count {
                Some(count) if mode == FrameMode::Rows => Ok(count),
                _ => Err(UNSUPPORTED_WINDOW),
            }
        };
        Ok(match bound {
            None | Some(FrameBound::CurrentRow) => "CURRENT ROW".into(),
            Some(FrameBound::UnboundedPreceding) => "UNBOUNDED PRECEDING".into(),
            Some(FrameBound::UnboundedFollowing) => "UNBOUNDED FOLLOWING".into(),
            Some(FrameBound::Preceding(count)) => sql!("{} PRECEDING", rows(count)?),
            Some(FrameBound::Following(count)) => sql!("{} FOLLOWING", rows(count)?),
        })
    }
}

/// Records the order that puts the row of a `min` or `max` first. SQLite takes a group's other
/// columns from that row.
fn record_extreme(
    aggregates: &Aggregates,
    name: &Sql,
    argument: &Value,
    filter: Option<&Sql>,
    distinct: Option<Distinctness>,
) -> Outcome<()> {
    // Which row SQLite chooses is certain only for a single call without FILTER or DISTINCT.
    let is_plain = filter.is_none() && distinct.is_none();
    let filter = filter.cloned().unwrap_or(Sql::new("true"));
    let key = argument.sort_key()?;
    let direction = if name == "max" { "DESC" } else { "ASC" };
    let order = sql!(" ORDER BY CASE WHEN {filter} THEN {key} END {direction} NULLS LAST");

    let previous = aggregates.extreme.replace(Some(order.clone()));
    let has_other_extreme = previous.is_some_and(|previous| previous != order);
    if has_other_extreme || !is_plain {
        aggregates.is_extreme_ambiguous.set(true);
    }
    Ok(())
}

/// Returns the value of a constant that can be a number of rows.
fn row_count(value: &Value) -> Option<i32> {
    i32::try_from(value.whole_constant()?)
        .ok()
        .filter(|count| *count >= 0)
}

/// Translates an aggregate or a window function. Returns `None` if it has no exact translation.
fn aggregate(name: &Sql, values: &[Value], rows: &Aggregation) -> Outcome<Option<Value>> {
    let is_distinct = rows.is_distinct;
    let call = |name: &Sql, arguments: &Sql| rows.call(name, arguments);
    let (class, sql) = match (name.as_str(), values) {
        ("count", []) => (Class::Integer, call(name, &Sql::new("*"))),
        ("count", [x]) => {
            let counted = if is_distinct {
                x.sort_key()?
            } else {
                x.sql.clone()
            };
            (Class::Integer, call(name, &counted))
        }
        // DuckDB's sum of integers has 128 bits. The cast fails on an overflow, as SQLite does.
        ("sum", [x]) if x.class.is_integer() => (
            Class::Integer,
            sql!("CAST({} AS BIGINT)", call(name, &x.integer()?)),
        ),
        ("sum" | "total" | "avg", [x]) => return rows.sum(name, x).map(Some),
        // A value that is its own sort key has no collation under which different texts are equal.
        ("min" | "max", [x]) if x.sort_key()? == x.sql => {
            return Ok(Some(x.derived(x.class, call(name, &x.sql)).without_flag()));
        }
        // These depend on the order in which SQLite reads the rows, so they are not routed.
        ("min" | "max" | "group_concat" | "string_agg", [x, ..]) if x.is_routed => return Ok(None),
        // Compare under the collation, but return the original text.
        ("min" | "max", [x]) => {
            let sql = call(&sql!("arg_{name}"), &sql!("{}, {}", x.sql, x.sort_key()?));
            return Ok(Some(x.derived(x.class, sql).without_flag()));
        }
        ("group_concat" | "string_agg", [x, ..]) if !is_distinct || x.sort_key()? == x.sql => {
            let separator = match values.get(1) {
                Some(separator) => separator.text()?,
                None => "','".into(),
            };
            let arguments = sql!("{}, coalesce({separator}, '')", x.text()?);
            (Class::Text, call(&Sql::new("string_agg"), &arguments))
        }
        ("row_number" | "rank" | "dense_rank", []) => (Class::Integer, call(name, &Sql::default())),
        ("percent_rank" | "cume_dist", []) => (Class::Real, call(name, &Sql::default())),
        ("ntile", [count]) => {
            let Some(count @ 1..) = row_count(count) else {
                return Ok(None);
            };
            (Class::Integer, call(name, &sql!("{count}")))
        }
        ("lag" | "lead", [x, offset, default @ ..])
            // Only a constant is accepted as the default for rows beyond the partition.
            if default.iter().all(|value| value.constant.is_some()) =>
        {
            let Some(offset) = row_count(offset) else {
                return Ok(None);
            };
            let class = common_class(default.iter().chain([x]))?;
            let otherwise: Sql = default
                .iter()
                .map(|value| sql!(", {}", value.as_class(class)))
                .collect();
            let sql = call(name, &sql!("{}, {offset}{otherwise}", x.as_class(class)));
            return Ok(Some(if default.is_empty() {
                x.derived(class, sql).without_flag()
            } else {
                Value::new(class, sql)
            }));
        }
        ("lag" | "lead" | "first_value" | "last_value", [x]) => {
            return Ok(Some(x.derived(x.class, call(name, &x.sql)).without_flag()));
        }
        _ => return Ok(None),
    };
    Ok(Some(Value::new(class, sql)))
}

/// Translates a scalar function. Returns `None` if it has no exact translation.
fn scalar(name: &Sql, values: &[Value]) -> Outcome<Option<Value>> {
    let of_texts = || list(values, Value::text).map(|texts| sql!("{name}({texts})"));
    // DuckDB's `greatest` and `least` skip NULL, where SQLite returns NULL. `strict` restores that.
    let strict = |sql: Sql| {
        let present = values.iter().map(|value| sql!("{} IS NOT NULL", value.sql));
        sql!("CASE WHEN {} THEN {sql} END", present.joined(" AND "))
    };
    let (class, sql) = match (name.as_str(), values) {
        ("coalesce" | "ifnull", [_, _, ..]) => {
            let present: Vec<Sql> = values
                .iter()
                .map(|value| sql!("{} IS NOT NULL", value.sql))
                .collect();
            // `choice` builds the equivalent CASE, which supplies the class and the flag.
            let first = choice(&present, values)?;
            let arguments = list(values, |value| Ok(value.as_class(first.class)))?;
            return Ok(Some(Value {
                sql: sql!("coalesce({arguments})"),
                ..first
            }));
        }
        ("nullif", [x, y]) => {
            let (left, right) = x.compared_with(y)?;
            let sql = sql!("CASE WHEN {left} = {right} THEN NULL ELSE {} END", x.sql);
            return Ok(Some(x.derived(x.class, sql)));
        }
        ("iif", [test, _, _]) => return choice(&[test.condition()?], &values[1..]).map(Some),
        ("min" | "max", [_, _, ..]) => {
            let numbers = values
                .iter()
                .map(Value::number)
                .collect::<Outcome<Vec<_>>>()?;
            let function = if name == "max" { "greatest" } else { "least" };
            let class = common_class(&numbers)?;
            let arguments = list(&numbers, |number| Ok(number.as_class(class)))?;
            (class, strict(sql!("{function}({arguments})")))
        }
        ("abs", [x]) => {
            let x = x.number()?;
            return Ok(Some(x.derived(x.class, sql!("abs({})", x.sql))));
        }
        ("floor" | "ceil" | "ceiling", [x]) if x.class.is_integer() => return x.number().map(Some),
        ("floor" | "ceil" | "ceiling", [x]) => {
            let rounded = Value::new(x.number()?.class, sql!("{name}({})", x.real()?));
            return Ok(Some(rounded.with_flag(|| x.is_integer())));
        }
        ("round", [x] | [x, _]) => {
            let digits = values.get(1).map_or(Some(0), Value::whole_constant);
            // The number of digits must be a constant within the precision of a double.
            let Some(digits @ 0..=15) = digits else {
                return Ok(None);
            };
            // `round_exactly` returns `None` where it cannot reproduce SQLite's rounding.
            if x.is_routed {
                return Ok(round_exactly(x, digits as u32)?.map(|sql| Value::new(Class::Real, sql)));
            }
            (Class::Real, sql!("round({}, {digits})", x.real()?))
        }
        ("length", [_]) | ("instr", [_, _]) => (Class::Integer, of_texts()?),
        // Older versions return an integer unchanged if the pattern is empty, so route only texts.
        ("replace", [x, _, _]) if x.is_routed && !x.class.is_text() => return Ok(None),
        // With an empty pattern, SQLite returns the text even if the replacement is NULL.
        ("replace", [x, pattern, _]) => (
            Class::Text,
            sql!(
                "(CASE WHEN {} = '' THEN {} ELSE {} END)",
                pattern.text()?,
                x.text()?,
                of_texts()?
            ),
        ),
        ("trim" | "ltrim" | "rtrim", [_, _]) => (Class::Text, of_texts()?),
        // Without a second argument, SQLite removes only the ASCII space.
        ("trim" | "ltrim" | "rtrim", [x]) => (Class::Text, sql!("{name}({}, ' ')", x.text()?)),
        ("lower", [x]) => (Class::Text, ascii_lower(&x.text()?, x.is_routed)),
        ("upper", [x]) => (Class::Text, ascii_upper(&x.text()?, x.is_routed)),
        ("substr" | "substring", [x, start] | [x, start, _]) => {
            let length = match values.get(2) {
                Some(length) => substring_argument(length, x.is_routed)?,
                // This length stands for the rest of the text.
                None => "1000000000".into(),
            };
            let text = x.text()?;
            let start = substring_argument(start, x.is_routed)?;
            (Class::Text, strict(substring(&text, &start, &length)))
        }
        ("printf" | "format", [format, values @ ..]) => return Ok(printf(format, values)),
        ("json_extract" | "json_type", _) => return Ok(json_function::call(name, values)),
        _ => return Ok(None),
    };
    Ok(Some(Value::new(class, sql)))
}

/// Translates a constant format with `%s`, and with `%d`, `%+d` or `%02d` of integers.
fn printf(format: &Value, values: &[Value]) -> Option<Value> {
    let format = format.constant_text()?;
    // Older versions return NULL in place of an empty result, so refuse formats that can have one.
    if format.replace("%s", "").is_empty() {
        return None;
    }

    // Each part after the first begins with a conversion, and continues with literal text.
    let mut parts = format.split('%');
    let mut pieces = vec![literal(parts.next()?)];
    let mut values = values.iter();
    for part in parts {
        let (conversion, rest) = part.split_at(part.find(['d', 's'])? + 1);
        let value = values.next()?;
        // SQLite prints NULL as 0 for `%d`. For `%s` it prints nothing, as `concat` does.
        let integer = || Some(sql!("coalesce({}, 0)", value.integer().ok()?));
        let piece = match conversion.as_bytes() {
            b"s" => value.text().ok()?,
            b"d" => integer()?,
            b"+d" | [b'0', b'1'..=b'9', b'd'] => sql!(
                "printf({}, {})",
                literal(&format!("%{conversion}")),
                integer()?
            ),
            _ => return None,
        };
        pieces.extend([piece, literal(rest)]);
    }
    Some(Value::new(
        Class::Text,
        sql!("concat({})", pieces.iter().joined(", ")),
    ))
}

/// Translates the start or the length of `substr`.
fn substring_argument(value: &Value, is_routed: bool) -> Outcome<Sql> {
    let sql = match value.whole_constant() {
        Some(whole) => sql!("CAST({whole} AS BIGINT)"),
        None => value.integer()?,
    };
    // Older versions of SQLite truncate it to 32 bits, so a routed query fails on a larger one.
    if is_routed {
        return Ok(sql!("CAST({sql} AS INTEGER)"));
    }
    Ok(sql)
}

/// A negative start counts from the end, and a negative length takes the preceding characters.
fn substring(text: &Sql, start: &Sql, length: &Sql) -> Sql {
    let start = sql!("CASE WHEN {start} < 0 THEN length({text}) + {start} + 1 ELSE {start} END");
    let first = sql!("greatest({start} + least({length}, 0), 1)");
    sql!("substring({text}, {first}, greatest({start} + greatest({length}, 0) - {first}, 0))")
}

/// Translates `round` for a routed query. SQLite rounds through decimal text, whose last digit at a
/// tie depends on its version, so the result fails near a tie.
fn round_exactly(x: &Value, digits: u32) -> Outcome<Option<Sql>> {
    /// With more digits, older versions may also parse that text incorrectly.
    const MAX_EXACT_DIGITS: u32 = 4;
    let real = x.real()?;
    let factor = 10u64.pow(digits);
    let rounded = sql!("round({real}, {digits})");
    let scaled = sql!("abs({real} * {factor})");
    // All versions round away from zero if the binary value is exactly halfway, so that is allowed.
    let is_near_tie = sql!(
        "abs({scaled} % 1 - 0.5) <= {scaled} * 1e-14 AND ({real} * {}) % 1 <> 0",
        2u64 << digits
    );
    // Above 1e13, a double has too few digits left to recognize a tie.
    let checked = guard::unless(
        &sql!("{scaled} > 1e13 OR {is_near_tie}"),
        "round() meets a tie or a large number",
        &rounded,
    );
    Ok((digits <= MAX_EXACT_DIGITS).then_some(checked))
}
