//! Parses the numbers that all versions of SQLite read alike.

use maniac_model::source::Value;

use super::Checked;

/// The name of [`integer`].
pub const INTEGER: &str = "_maniac_integer";
/// The name of [`leading_integer`].
pub const LEADING_INTEGER: &str = "_maniac_leading_integer";

/// Converts an operand of arithmetic.
///
/// # Errors
/// Fails unless the whole text is a 64-bit integer.
pub fn integer(text: &str) -> Checked<i64> {
    text.parse()
        .map_err(|_| "it computes with a text that is no integer")
}

/// Computes `CAST(text AS INTEGER)`.
///
/// # Errors
/// Fails if the integer overflows.
pub fn leading_integer(text: &str) -> Checked<i64> {
    // Like SQLite, skip white space, read a sign and digits, and ignore the rest.
    let text = text.trim_start_matches(|letter| matches!(letter, ' ' | '\t'..='\r'));
    let sign = usize::from(text.starts_with(['+', '-']));
    match text[sign..].bytes().take_while(u8::is_ascii_digit).count() {
        0 => Ok(0),
        digits => integer(&text[..sign + digits]),
    }
}

/// Parses an integer or a short decimal fraction. Older versions round other reals incorrectly.
pub(crate) fn parse(text: &str) -> Option<Value> {
    const MAX_FRACTION_DIGITS: usize = 4;
    const MAX_REAL_LENGTH: usize = 15;

    let unsigned = text.strip_prefix('-').unwrap_or(text);
    let Some((whole, fraction)) = unsigned.split_once('.') else {
        return text.parse().ok().map(Value::Integer);
    };
    let are_digits =
        |part: &str| !part.is_empty() && part.bytes().all(|byte| byte.is_ascii_digit());
    let is_short = fraction.len() <= MAX_FRACTION_DIGITS && text.len() <= MAX_REAL_LENGTH;
    if !are_digits(whole) || !are_digits(fraction) || !is_short {
        return None;
    }
    text.parse().ok().map(Value::Real)
}
