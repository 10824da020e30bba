//! Translates calls of scalar, aggregate and window functions.

use maniac_model::sql::{Joined, Sql, literal, sql};
use sqlite3_parser::ast::{Distinctness, Expr, FunctionTail, Literal, Over};

use crate::error::{Outcome, Untranslatable};
use crate::scope::{Aggregates, Scope, unquote};
use crate::sum_function::Aggregation;
use crate::value::{Class, Value, ascii_lower, ascii_upper, choice, common_class, list};
use crate::window::row_count;
use crate::{date_function, guard, json_function, orm_function};

/// The origin of a function's definition.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Origin<'n> {
    /// SQLite's own function, unless the application has replaced it.
    Builtin,
    /// A date function of Django, with its name after `django_`.
    Django(&'n str),
    /// A date function of peewee.
    Peewee,
}

impl<'n> Origin<'n> {
    /// Classifies a lower-case name. `defines` says whether the connection has defined a function.
    fn of(name: &'n str, defines: impl Fn(&str) -> bool) -> Origin<'n> {
        if let Some(name) = name.strip_prefix("django_")
            && defines(orm_function::DJANGO_MARKER)
        {
            Origin::Django(name)
        } else if defines(&format!("peewee.{name}")) {
            Origin::Peewee
        } else {
            Origin::Builtin
        }
    }
}

/// The rows from which a function computes its result, unless the call has an OVER clause.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Kind {
    /// The current row.
    Scalar,
    /// The rows of a group.
    Aggregate,
    /// The rows of a group, of which `min` or `max` chooses one.
    Extreme,
}

impl Kind {
    fn of(name: &str, arguments: usize) -> Kind {
        match name {
            // With several arguments, these are scalar functions.
            "min" | "max" if arguments == 1 => Kind::Extreme,
            "count" | "sum" | "total" | "avg" | "group_concat" | "string_agg" => Kind::Aggregate,
            _ => Kind::Scalar,
        }
    }
}

/// A call of an aggregate or a window function.
struct Call<'c> {
    name: &'c Sql,
    kind: Kind,
    distinct: Option<Distinctness>,
    arguments: Vec<Value>,
    /// The condition of FILTER.
    filter: Option<Sql>,
}

impl Call<'_> {
    /// Returns the FILTER clause with a leading space, or nothing.
    fn filter_clause(&self) -> Sql {
        match &self.filter {
            Some(filter) => sql!(" FILTER (WHERE {filter})"),
            None => Sql::default(),
        }
    }

    fn translate(&self, rows: &Aggregation) -> Outcome<Value> {
        aggregate(self.name, &self.arguments, rows)?.ok_or_else(|| unsupported(self.name))
    }
}

impl Scope<'_> {
    /// Translates a call. `clauses` are its FILTER and OVER clauses.
    pub(crate) fn call(
        &self,
        name: &str,
        distinct: Option<Distinctness>,
        arguments: &[Expr<'_>],
        clauses: Option<&FunctionTail<'_>>,
    ) -> Outcome<Value> {
        // The name reaches the translation only if `scalar` or `aggregate` lists it.
        let name = Sql::unchecked(unquote(name).to_ascii_lowercase());
        // A function that the application has defined is refused, except for the date functions of
        // the ORMs, whose meaning is known.
        let origin = Origin::of(&name, |name| self.defines(name));
        if origin == Origin::Builtin {
            self.require_builtin(&name)?;
        }

        let kind = Kind::of(&name, arguments.len());
        let over = clauses.and_then(|clauses| clauses.over_clause);
        if kind == Kind::Scalar && over.is_none() {
            return self.scalar_call(&name, origin, &self.arguments(&name, arguments)?);
        }

        let rows = match over {
            Some(_) => *self,
            None => self.within_group(),
        };
        let arguments = rows.arguments(&name, arguments)?;
        let filter = match clauses.and_then(|clauses| clauses.filter_clause) {
            Some(filter) => Some(rows.value(filter)?.condition()?),
            None => None,
        };
        let call = Call {
            name: &name,
            kind,
            distinct,
            arguments,
            filter,
        };
        match over {
            Some(over) => self.window_call(&call, over),
            None => self.aggregate_call(&call),
        }
    }

    /// Returns the scope of an aggregate's arguments, which are computed for each row of a group.
    fn within_group(&self) -> Self {
        Scope {
            grouping: None,
            // An aggregate of outer columns could belong to the outer query, so a routed query
            // hides them from it.
            outer: if self.is_routed() { None } else { self.outer },
            ..*self
        }
    }

    fn arguments(&self, function: &str, arguments: &[Expr<'_>]) -> Outcome<Vec<Value>> {
        let mut values = arguments
            .iter()
            .map(|argument| self.operand(argument))
            .collect::<Outcome<Vec<_>>>()?;
        // A date function without a time means the present.
        let arguments_before_time = if function == "strftime" { 1 } else { 0 };
        if date_function::NAMES.contains(&function) && values.len() == arguments_before_time {
            values.push(self.value(&Expr::Literal(Literal::String("'now'")))?);
        }
        Ok(values)
    }

    fn scalar_call(&self, name: &Sql, origin: Origin<'_>, values: &[Value]) -> Outcome<Value> {
        let value = match (origin, self.routed) {
            (Origin::Django(name), Some(query)) => orm_function::django(name, values, query)?,
            (Origin::Peewee, _) => orm_function::peewee(name, values),
            _ if date_function::NAMES.contains(&name.as_str()) => {
                date_function::call(name, values, self.routed)
            }
            _ => scalar(name, values)?,
        };
        value.ok_or_else(|| unsupported(name))
    }

    /// Translates an aggregate without OVER.
    fn aggregate_call(&self, call: &Call<'_>) -> Outcome<Value> {
        let mut rows = self.aggregation(call, call.filter_clause());
        // Report to the enclosing SELECT that it aggregates, and which `min` or `max` it calls.
        if let Some(aggregates) = self.aggregates {
            aggregates.any.set(true);
            if call.kind == Kind::Extreme {
                record_extreme(aggregates, call)?;
            }
            // With the rowid, a sum of reals can repeat SQLite's additions in their order.
            if !rows.is_distinct && !rows.is_compensated {
                rows.rowid = aggregates.rowid.clone();
            }
        }
        call.translate(&rows)
    }

    fn window_call(&self, call: &Call<'_>, over: &Over<'_>) -> Outcome<Value> {
        let window = self.window(over)?;
        if let Some(aggregates) = self.aggregates {
            aggregates.has_window.set(true);
        }
        let keys = &window.keys;
        let filter = call.filter_clause();

        let mut value = match &window.frame {
            None => call.translate(&self.aggregation(call, sql!("{filter} OVER ({keys})")))?,
            // SQLite can ignore such a filter (findings/sqlite-sliding-max-ignores-filter.sh), so
            // the call is refused.
            Some(_) if call.kind == Kind::Extreme && call.filter.is_some() => {
                return Err(unsupported(call.name));
            }
            Some(frame) => {
                let mut rows = self.aggregation(call, sql!("{filter} OVER ({keys}{})", frame.sql));
                // Rows can leave the frame, so the checks of a sum must cover the whole partition.
                rows.partition = Some(sql!("{filter} OVER ({})", window.partition));
                // SQLite's sum stays a real after the last real has left the frame. The storage
                // class then does not follow from the frame's rows, so it counts as unknown.
                call.translate(&rows)?.without_flag()
            }
        };

        // SQLite's order among rows that tie is not known, so a tie fails the query.
        if self.is_routed() && window.depends_on_ties(call.name) {
            let has_tie =
                sql!("count(*) OVER ({keys} RANGE BETWEEN CURRENT ROW AND CURRENT ROW) > 1");
            value.sql = guard::unless(
                &has_tie,
                "rows tie in a window; add a unique key to its ORDER BY",
                &value.sql,
            );
        }
        Ok(value)
    }

    /// Describes the rows that a call with these FILTER and OVER clauses reads.
    fn aggregation(&self, call: &Call<'_>, clauses: Sql) -> Aggregation {
        Aggregation {
            is_distinct: call.distinct == Some(Distinctness::Distinct),
            clauses,
            partition: None,
            // Newer versions of SQLite compensate for the rounding errors of a sum of reals.
            is_compensated: self.routed.is_some_and(|query| query.compensates_sums),
            rowid: None,
        }
    }
}

fn unsupported(function: &str) -> Untranslatable {
    Untranslatable(format!(
        "it has no exact translation of this call of {function}()"
    ))
}

/// Records the order that puts the row of a `min` or `max` first. SQLite takes a group's other
/// columns from that row.
fn record_extreme(aggregates: &Aggregates, call: &Call<'_>) -> Outcome<()> {
    // Which row SQLite chooses is certain only for a single call without FILTER or DISTINCT.
    let is_plain = call.filter.is_none() && call.distinct.is_none();
    let filter = call.filter.clone().unwrap_or(Sql::new("true"));
    let key = call.arguments[0].sort_key()?;
    let direction = if call.name == "max" { "DESC" } else { "ASC" };
    let order = sql!(" ORDER BY CASE WHEN {filter} THEN {key} END {direction} NULLS LAST");

    let previous = aggregates.extreme.replace(Some(order.clone()));
    let has_other_extreme = previous.is_some_and(|previous| previous != order);
    if has_other_extreme || !is_plain {
        aggregates.is_extreme_ambiguous.set(true);
    }
    Ok(())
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
    let mut texts = vec![literal(parts.next()?)];
    let mut values = values.iter();
    for part in parts {
        let (conversion, rest) = part.split_at(part.find(['d', 's'])? + 1);
        let value = values.next()?;
        // SQLite prints NULL as 0 for `%d`. For `%s` it prints nothing, as `concat` does.
        let integer = || Some(sql!("coalesce({}, 0)", value.integer().ok()?));
        let text = match conversion.as_bytes() {
            b"s" => value.text().ok()?,
            b"d" => integer()?,
            b"+d" | [b'0', b'1'..=b'9', b'd'] => sql!(
                "printf({}, {})",
                literal(&format!("%{conversion}")),
                integer()?
            ),
            _ => return None,
        };
        texts.extend([text, literal(rest)]);
    }
    Some(Value::new(
        Class::Text,
        sql!("concat({})", texts.iter().joined(", ")),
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_function_belongs_to_an_orm_only_if_the_connection_shows_that() {
        let django = orm_function::DJANGO_MARKER;
        for (name, defined, expected) in [
            ("lower", "", Origin::Builtin),
            ("lower", django, Origin::Builtin),
            ("django_date_trunc", "", Origin::Builtin),
            ("django_date_trunc", django, Origin::Django("date_trunc")),
            ("date_part", "peewee.date_part", Origin::Peewee),
            ("date_part", "peewee.date_trunc", Origin::Builtin),
            ("date_part", "date_part", Origin::Builtin),
        ] {
            let origin = Origin::of(name, |name| name == defined);
            assert_eq!(origin, expected, "{name} with {defined}");
        }
    }

    #[test]
    fn the_kind_of_a_function_follows_from_its_name_and_its_arguments() {
        for (name, arguments, expected) in [
            ("min", 1, Kind::Extreme),
            ("max", 1, Kind::Extreme),
            ("max", 2, Kind::Scalar),
            ("max", 0, Kind::Scalar),
            ("count", 0, Kind::Aggregate),
            ("total", 1, Kind::Aggregate),
            ("group_concat", 2, Kind::Aggregate),
            ("abs", 1, Kind::Scalar),
        ] {
            assert_eq!(Kind::of(name, arguments), expected, "{name}, {arguments}");
        }
    }
}
