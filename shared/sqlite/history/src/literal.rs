//! Writes values as SQL expressions from which SQLite reads back the same bytes.

use std::fmt::Write;

use maniac_base::Value;
use maniac_sql::{Joined, Sql, sql};
use maniac_sqlite_format::quote_literal;

/// SQLite limits the depth of an expression, so longer concatenations are nested.
const MAX_OPERANDS: usize = 50;

/// The layout of an `f64`: its value is the mantissa times 2 to the biased exponent minus the bias.
const FRACTION_BITS: u32 = 52;
const MANTISSA_BIAS: i32 = 1075;
/// The largest shift of 1 that is a positive integer in SQLite.
const MAX_SHIFT: usize = 62;

/// Returns a literal, or a constant expression if no literal is exact.
pub fn sql_literal(value: &Value<'_>) -> Sql {
    match value {
        Value::Null => Sql::new("NULL"),
        Value::Integer(number) => sql!("{number}"),
        Value::Real(number) => real(*number),
        Value::Text(bytes) => match str::from_utf8(bytes) {
            Ok(valid) => text(valid),
            Err(_) => sql!("CAST({} AS TEXT)", blob(bytes)),
        },
        Value::Blob(bytes) => blob(bytes),
    }
}

fn blob(bytes: &[u8]) -> Sql {
    let mut out = "x'".to_owned();
    for byte in bytes {
        write!(out, "{byte:02X}").expect("writing to a string does not fail");
    }
    Sql::unchecked(out + "'")
}

/// Returns an expression that SQLite evaluates to exactly this number.
///
/// SQLite does not round all decimals correctly. It is exact for few decimal places, and for 18
/// digits with a small exponent. Other numbers are an integer scaled by powers of two.
fn real(number: f64) -> Sql {
    let shortest = format!("{number:?}");
    let size = number.abs();
    let places = shortest.split_once('.').map(|(_, places)| places);
    if !number.is_finite() {
        // SQLite reads a number that is too large as infinity.
        return Sql::new(if number > 0.0 { "9e999" } else { "-9e999" });
    }
    let has_few_places = places.is_some_and(|places| places.len() <= 4 && !places.contains('e'));
    if size < 1e11 && has_few_places {
        return Sql::unchecked(shortest);
    }
    if (1e-9..1e18).contains(&size) {
        return sql!("{number:.17e}");
    }

    let biased = (size.to_bits() >> FRACTION_BITS) as i32;
    let fraction = size.to_bits() & ((1 << FRACTION_BITS) - 1);
    // A normal number has an implicit leading 1, which a subnormal one, with exponent 0, lacks.
    let mantissa = fraction | (u64::from(biased > 0) << FRACTION_BITS);
    let exponent = biased.max(1) - MANTISSA_BIAS;
    let operator = if exponent < 0 { "/" } else { "*" };
    let bits = exponent.unsigned_abs() as usize;
    let steps =
        Sql::from_iter((0..bits / MAX_SHIFT).map(|_| sql!(" {operator} (1 << {MAX_SHIFT})")));
    // The sign is written as a real, so that SQLite computes with reals.
    sql!(
        "({:?} * {mantissa}{steps} {operator} (1 << {}))",
        number.signum(),
        bits % MAX_SHIFT
    )
}

/// Control characters become calls of `char`, because shells and terminals would interpret them.
fn text(text: &str) -> Sql {
    let is_special = |letter: char| letter.is_control() && !matches!(letter, '\n' | '\t');
    let mut specials = text.chars().filter(|letter| is_special(*letter));
    let mut operands = Vec::new();
    for part in text.split(is_special) {
        operands.push(quote_literal(part));
        if let Some(letter) = specials.next() {
            operands.push(sql!("char({})", u32::from(letter)));
        }
    }
    while operands.len() > 1 {
        operands = operands
            .chunks(MAX_OPERANDS)
            .map(|group| sql!("({})", group.iter().joined(" || ")))
            .collect();
    }
    Sql::from_iter(operands)
}
