//! Reads scalars from JSON documents as SQLite does (<https://sqlite.org/json1.html>).
//!
//! The storage class of such a scalar varies by row, so DuckDB holds it as a *tagged* text. Tagged
//! texts sort as SQLite's values do:
//!
//! | value | tagged text |
//! |---|---|
//! | number | `n`, a double as 16 hexadecimal digits that keep its order, then `i` or `r` |
//! | text | `t`, then the text |
//!
//! An error makes the query fail, so that SQLite runs it instead.

use maniac_model::schema::{ColumnType, cast_text};
use maniac_model::source::Value;

use super::{Checked, json_syntax, number};

/// The name of [`extract`].
pub const EXTRACT: &str = "_maniac_json_extract";
/// The name of [`type_of`].
pub const TYPE: &str = "_maniac_json_type";
/// The name of [`key`].
pub const KEY: &str = "_maniac_json_key";
/// The name of [`to_number`].
pub const NUMBER: &str = "_maniac_json_number";
/// The name of [`to_text`].
pub const TEXT: &str = "_maniac_json_text";
/// The name of [`display`].
pub const DISPLAY: &str = "_maniac_json_display";

const UNUSUAL: &str = "a JSON document is not one that all versions of SQLite read alike";
const SIGN: u64 = 1 << 63;
/// The hexadecimal digits of a tagged number.
const HEX_DIGITS: usize = 16;

enum PathStep<'p> {
    Key(&'p str),
    Index(usize),
}

/// Splits the first step from a path without its `$`.
fn step(path: &str) -> Option<(PathStep<'_>, &str)> {
    if let Some(rest) = path.strip_prefix('[') {
        // Rust's parser would accept a plus sign.
        if rest.starts_with('+') {
            return None;
        }
        let (digits, rest) = rest.split_once(']')?;
        return Some((PathStep::Index(digits.parse::<u16>().ok()?.into()), rest));
    }
    let rest = path.strip_prefix('.')?;
    let (key, rest) = match rest.strip_prefix('"') {
        Some(quoted) => quoted.split_once('"')?,
        None => rest.split_at(rest.find(['.', '[']).unwrap_or(rest.len())),
    };
    // A key that is empty or has escapes is not a plain one.
    (!key.is_empty() && !key.contains(['\\', '"'])).then_some((PathStep::Key(key), rest))
}

/// Returns true if a path has only plain keys and indexes.
pub(crate) fn is_plain_path(path: &str) -> bool {
    let Some(mut path) = path.strip_prefix('$') else {
        return false;
    };
    while !path.is_empty() {
        let Some((_, rest)) = step(path) else {
            return false;
        };
        path = rest;
    }
    true
}

fn split_value(text: &str) -> Checked<(&str, &str)> {
    json_syntax::split_value(text).ok_or(UNUSUAL)
}

/// Returns a member of a valid value. SQLite takes the first of several with one key.
fn member<'d>(mut rest: &'d str, step: &PathStep<'_>) -> Checked<Option<&'d str>> {
    // An object or an array begins with its bracket, and each further member with a comma.
    let mut separator = if let PathStep::Key(_) = step {
        '{'
    } else {
        '['
    };
    let mut index = 0;
    while let Some(item) = rest.strip_prefix(separator) {
        let is_empty = item.trim_ascii_start().starts_with(['}', ']']);
        if is_empty {
            break;
        }
        let (first, after_first) = split_value(item)?;
        match step {
            PathStep::Index(position) => {
                if index == *position {
                    return Ok(Some(first));
                }
                rest = after_first;
            }
            PathStep::Key(key) => {
                // Older versions compare keys without decoding their escapes, so refuse those.
                if first.contains('\\') {
                    return Err(UNUSUAL);
                }
                let after_colon = &after_first[1..];
                let (value, after_value) = split_value(after_colon)?;
                let unquoted_key = &first[1..first.len() - 1];
                if *unquoted_key == **key {
                    return Ok(Some(value));
                }
                rest = after_value;
            }
        }
        separator = ',';
        index += 1;
    }
    Ok(None)
}

/// Returns the text of the value at a path, or `None` if the document has none there.
fn find<'d>(document: &'d str, path: &str) -> Checked<Option<&'d str>> {
    let (mut value, trailing) = split_value(document)?;
    if !trailing.is_empty() {
        return Err(UNUSUAL);
    }
    let mut path = path.strip_prefix('$').ok_or(UNUSUAL)?;
    while let Some((step, rest)) = step(path) {
        let Some(child) = member(value, &step)? else {
            return Ok(None);
        };
        value = child;
        path = rest;
    }
    Ok(Some(value))
}

/// Returns the tagged result of `json_extract` for a plain path.
///
/// # Errors
/// Fails unless the document is standard JSON, and the value is a scalar that is certain.
pub fn extract(document: &str, path: &str) -> Checked<Option<String>> {
    let Some(value) = find(document, path)? else {
        return Ok(None);
    };
    // The first byte identifies the type. SQLite returns null as NULL, and booleans as 1 and 0.
    let (number, class) = match value.as_bytes()[0] {
        b'n' => return Ok(None),
        b'{' | b'[' => return Err("it extracts an object or an array from JSON"),
        b'"' if !value.contains('\\') => {
            return Ok(Some(["t", &value[1..value.len() - 1]].concat()));
        }
        b'"' => {
            let text = serde_json::from_str::<String>(value)
                .ok()
                .filter(|text| !text.contains('\0'));
            return Ok(Some(["t", &text.ok_or(UNUSUAL)?].concat()));
        }
        b't' => (1.0, 'i'),
        b'f' => (0.0, 'i'),
        _ => match number::parse(value) {
            // A tagged number is a double, so an integer must be exact in one.
            Some(Value::Integer(number)) if number.unsigned_abs() < 1 << f64::MANTISSA_DIGITS => {
                (number as f64, 'i')
            }
            Some(Value::Real(number)) => (number, 'r'),
            _ => return Err("a number in JSON has an exponent or too many digits"),
        },
    };

    // Map the bits to an unsigned integer that sorts as the number does.
    let ordered = if number < 0.0 {
        !number.to_bits()
    } else {
        number.to_bits() | SIGN
    };
    let digit_at = |position: usize| {
        let nibble = (ordered >> (4 * position)) as usize & 15;
        char::from(b"0123456789abcdef"[nibble])
    };
    let digits = (0..HEX_DIGITS).rev().map(digit_at);
    let tagged = ['n'].into_iter().chain(digits).chain([class]).collect();
    Ok(Some(tagged))
}

/// Returns the tagged result of `json_type` for a plain path.
///
/// # Errors
/// Fails unless the document is standard JSON.
pub fn type_of(document: &str, path: &str) -> Checked<Option<String>> {
    let name = find(document, path)?.map(|value| match value.as_bytes()[0] {
        b'n' | b't' | b'f' => value,
        b'{' => "object",
        b'[' => "array",
        b'"' => "text",
        _ if value.contains(['.', 'e', 'E']) => "real",
        _ => "integer",
    });
    Ok(name.map(|name| ["t", name].concat()))
}

/// Returns a tagged text unchanged, so that it can be compared with others.
///
/// # Errors
/// Fails for a whole real, which equals an integer with another tag.
pub fn key(tagged: &str) -> Checked<&str> {
    let is_whole_real =
        tagged.ends_with('r') && to_number(tagged).is_ok_and(|number| number.trunc() == number);
    if is_whole_real {
        Err("a real in JSON is a whole number; cast it to REAL")
    } else {
        Ok(tagged)
    }
}

/// Returns a tagged number.
///
/// # Errors
/// Fails for a text.
pub fn to_number(tagged: &str) -> Checked<f64> {
    let ordered = tagged
        .strip_prefix('n')
        .and_then(|digits| u64::from_str_radix(digits.get(..HEX_DIGITS)?, 16).ok());
    let ordered = ordered.ok_or("it uses a text from JSON as a number")?;
    // Undo the mapping of `extract`, which has cleared the top bit of a negative number.
    let bits = if ordered & SIGN == 0 {
        !ordered
    } else {
        ordered ^ SIGN
    };
    Ok(f64::from_bits(bits))
}

/// Returns a tagged text without its tag.
///
/// # Errors
/// Fails for a number.
pub fn to_text(tagged: &str) -> Checked<&str> {
    tagged
        .strip_prefix('t')
        .ok_or("it uses a number from JSON as a text")
}

/// Returns the value as a text, as DuckDB's own `->>` does.
///
/// # Errors
/// Fails unless the text is tagged.
pub fn display(tagged: &str) -> Checked<Option<String>> {
    Ok(cast_text(&untagged(tagged)?, ColumnType::Varchar))
}

/// Returns SQLite's value.
pub(crate) fn untagged(tagged: &str) -> Checked<Value> {
    match to_number(tagged) {
        Ok(number) if tagged.ends_with('i') => Ok(Value::Integer(number as i64)),
        Ok(number) => Ok(Value::Real(number)),
        Err(_) => Ok(Value::text(to_text(tagged)?).into_owned()),
    }
}
