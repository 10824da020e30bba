//! Writes values as SQL expressions from which SQLite reads back the same bytes.

use std::fmt::Write;

use maniac_base::Value;
use maniac_sqlite_format::quote_literal;

/// SQLite limits the depth of an expression, so longer concatenations are nested.
const MAX_OPERANDS: usize = 50;

/// Returns a literal, or a constant expression if no literal is exact.
pub fn sql_literal(value: &Value<'_>) -> String {
    match value {
        Value::Null => "NULL".to_owned(),
        Value::Integer(number) => number.to_string(),
        Value::Real(number) => real(*number),
        Value::Text(bytes) => {
            str::from_utf8(bytes).map_or_else(|_| format!("CAST({} AS TEXT)", blob(bytes)), text)
        }
        Value::Blob(bytes) => blob(bytes),
    }
}

fn blob(bytes: &[u8]) -> String {
    let mut out = "x'".to_owned();
    for byte in bytes.iter() {
        write!(out, "{byte:02X}").expect("writing to a string does not fail");
    }
    out + "'"
}

/// SQLite does not round all decimals correctly. It is exact for few decimal places, and for 18
/// digits with a small exponent. Other numbers are an integer scaled by powers of two.
fn real(number: f64) -> String {
    let shortest = format!("{number:?}");
    let size = number.abs();
    let places = shortest.split_once('.').map(|(_, places)| places);
    if !number.is_finite() {
        return if number > 0.0 { "9e999" } else { "-9e999" }.to_owned();
    } else if size < 1e11 && places.is_some_and(|places| places.len() <= 4 && !places.contains('e'))
    {
        return shortest;
    } else if (1e-9..1e18).contains(&size) {
        return format!("{number:.17e}");
    }
    let biased = (size.to_bits() >> 52) as i32;
    let fraction = size.to_bits() & ((1 << 52) - 1);
    let mantissa = fraction | u64::from(biased > 0) << 52;
    let exponent = biased.max(1) - 1075;
    let operator = if exponent < 0 { '/' } else { '*' };
    let bits = exponent.unsigned_abs() as usize;
    let steps = format!(" {operator} (1 << 62)").repeat(bits / 62);
    format!(
        "({:?} * {mantissa}{steps} {operator} (1 << {}))",
        number.signum(),
        bits % 62
    )
}

/// Control characters become calls of `char`, because shells and terminals would interpret them.
fn text(text: &str) -> String {
    let is_special = |letter: char| letter.is_control() && !matches!(letter, '\n' | '\t');
    let mut specials = text.chars().filter(|letter| is_special(*letter));
    let mut operands = Vec::new();
    for part in text.split(is_special) {
        operands.push(quote_literal(part));
        operands.extend(
            specials
                .next()
                .map(|letter| format!("char({})", u32::from(letter))),
        );
    }
    while operands.len() > 1 {
        operands = operands
            .chunks(MAX_OPERANDS)
            .map(|group| format!("({})", group.join(" || ")))
            .collect();
    }
    operands.concat()
}
