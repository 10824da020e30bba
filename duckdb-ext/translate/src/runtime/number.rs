//! Parses the numbers that all versions of SQLite read alike.

use maniac_model::source::Value;

/// Parses an integer or a short decimal fraction. Older versions round other reals incorrectly.
pub fn parse(text: &str) -> Option<Value> {
    let are_digits = |part: &str| !part.is_empty() && part.bytes().all(|byte| byte.is_ascii_digit());
    match text.strip_prefix('-').unwrap_or(text).split_once('.') {
        None => text.parse().ok().map(Value::Integer),
        Some((whole, fraction))
            if are_digits(whole) && are_digits(fraction) && fraction.len() <= 4 && text.len() <= 15 =>
        {
            text.parse().ok().map(Value::Real)
        }
        Some(_) => None,
    }
}
