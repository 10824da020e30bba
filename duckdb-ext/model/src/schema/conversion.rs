//! Recognizes expressions that only give a column another type.
//!
//! ```text
//!   value := operand { "::" type }
//!   operand := column | "(" value ")" | [TRY_]CAST "(" value AS type ")"
//!            | function "(" value [ "," string ] ")"
//! ```
//!
//! Any other expression may be a hash or a mask, so the grammar errs towards rejecting.
//!
//! A mapping may replace a column by an expression. If that is a mere conversion, the mirror still
//! reveals the column's values, and otherwise it counts as concealing them. Each parsing function
//! returns `None` if the text does not begin with its construct.

/// Functions whose result is their first argument in another format.
const FUNCTIONS: [&str; 12] = [
    "maniac_vector",
    "st_geomfromwkb",
    "st_geomfromtext",
    "st_geomfromgeojson",
    "st_aswkb",
    "st_astext",
    "st_asgeojson",
    "st_setcrs",
    "epoch_ms",
    "to_timestamp",
    "strptime",
    "try_strptime",
];

/// Limits the recursion.
const MAX_PARENTHESES: usize = 64;

/// Returns true if the expression consists of the column, casts and conversion functions.
pub(crate) fn is_conversion(expression: &str, column: &str) -> bool {
    let expression = expression.to_ascii_lowercase();
    let column = column.to_ascii_lowercase();
    if expression.matches('(').count() > MAX_PARENTHESES {
        return false;
    }
    value(&expression, &column).is_some_and(|rest| rest.trim().is_empty())
}

/// Like the functions below, this returns the text after the construct that it is named for.
fn value<'t>(text: &'t str, column: &str) -> Option<&'t str> {
    let mut rest = operand(text, column)?;
    while let Some(cast) = sign(rest, "::") {
        rest = data_type(cast)?;
    }
    Some(rest)
}

fn operand<'t>(text: &'t str, column: &str) -> Option<&'t str> {
    let (name, rest) = word(text);
    // Without a parenthesis, the operand must be the column itself, bare or quoted.
    let Some(inner) = sign(rest, "(") else {
        let quoted = format!("\"{}\"", column.replace('"', "\"\""));
        return keyword(text, column).or_else(|| sign(text, &quoted));
    };
    let rest = value(inner, column)?;
    let rest = match name {
        // Parentheses without a function's name only group.
        "" => rest,
        "cast" | "try_cast" => data_type(keyword(rest, "as")?)?,
        // A slice removes a header, because no other part of a blob is valid WKB.
        "st_geomfromwkb" => slice(rest).unwrap_or(rest),
        // A conversion function may have a string as its second argument, such as a format.
        _ if FUNCTIONS.contains(&name) => match sign(rest, ",") {
            Some(argument) => string(argument)?,
            None => rest,
        },
        _ => return None,
    };
    sign(rest, ")")
}

/// Skips a type name, such as `double precision`, `decimal(6, 2)` or `float[3]`.
fn data_type(text: &str) -> Option<&str> {
    let (_, mut rest) = word(text);
    for suffix in ["precision", "with", "without", "time", "zone"] {
        rest = keyword(rest, suffix).unwrap_or(rest);
    }
    while let Some(inner) = sign(rest, "(").or_else(|| sign(rest, "[")) {
        let end = string(inner)
            .unwrap_or_else(|| inner.trim_start_matches(|c| matches!(c, '0'..='9' | ',' | ' ')));
        rest = sign(end, ")").or_else(|| sign(end, "]"))?;
    }
    Some(rest)
}

/// Skips `[start:]`.
fn slice(text: &str) -> Option<&str> {
    let inner = sign(text, "[")?;
    let mut depth = 1;
    let (bounds, rest) = inner.split_once(|c| {
        depth += i32::from(c == '[') - i32::from(c == ']');
        depth == 0
    })?;
    bounds.trim_end().ends_with(':').then_some(rest)
}

fn string(text: &str) -> Option<&str> {
    let inner = sign(text, "'")?;
    let (_, rest) = inner.split_once('\'')?;
    Some(rest)
}

/// Skips white space and then exactly this text.
fn sign<'t>(text: &'t str, sign: &str) -> Option<&'t str> {
    text.trim_start().strip_prefix(sign)
}

fn keyword<'t>(text: &'t str, keyword: &str) -> Option<&'t str> {
    let (first_word, rest) = word(text);
    (first_word == keyword).then_some(rest)
}

/// Splits the text after its first unquoted name, which may be empty.
fn word(text: &str) -> (&str, &str) {
    let text = text.trim_start();
    let end = text
        .find(|c: char| !c.is_alphanumeric() && c != '_')
        .unwrap_or(text.len());
    text.split_at(end)
}
