//! `avg` of an exact sum and a count, to the last bit as DuckDB's own.
//!
//! DuckDB divides with C++'s `long double`, and rounds that to a DOUBLE. Nothing in its SQL has as many digits, so that
//! `sum(x) / count(x)` is sometimes another number.

use rustc_apfloat::ieee::Double;
use rustc_apfloat::{Float, FloatConvert};

use crate::error::{Error, Result};
use crate::host::NumberFunction;

#[cfg(target_arch = "x86_64")]
type LongDouble = rustc_apfloat::ieee::X87DoubleExtended;
#[cfg(not(target_arch = "x86_64"))]
type LongDouble = rustc_apfloat::ieee::Quad;

/// Takes the sum as a text, which tells its scale too.
pub static AVERAGE: NumberFunction = NumberFunction { name: "_maniac_average", compute: average };

/// The expression for the average of values of an exact type, given expressions for their sum and their count.
pub fn expression(kind: &str, sum: &str, count: &str) -> String {
    let decimal = kind.strip_prefix("DECIMAL(").and_then(|rest| rest.strip_suffix(')')?.split_once(','));
    // Of types with 16 bits DuckDB divides DOUBLEs.
    let scale = match decimal {
        Some(("1" | "2" | "3" | "4", scale)) => scale.parse().ok(),
        _ => (kind == "SMALLINT").then_some(0),
    };
    match scale.map(|scale| 10_u32.pow(scale)) {
        Some(unit) => {
            format!("CAST(CAST(({sum}) * {unit} AS HUGEINT) AS DOUBLE) / nullif(CAST({count} AS DOUBLE) * {unit}, 0)")
        }
        None => format!("{}(CAST({sum} AS VARCHAR), {count})", AVERAGE.name),
    }
}

fn average(sum: &str, count: i64) -> Result<Option<f64>> {
    let (whole, fraction) = sum.split_once('.').unwrap_or((sum, ""));
    let digits = format!("{whole}{fraction}").parse().ok().zip(10_i128.checked_pow(fraction.len() as u32));
    let (sum, unit) = digits.ok_or_else(|| Error::input(format!("{} is the extension's own", AVERAGE.name)))?;
    if count <= 0 {
        return Ok(None);
    }
    let unit: LongDouble = of_hugeint::<Double>(unit).convert(&mut false).value;
    let divisor = (LongDouble::from_i128(count.into()).value * unit).value;
    let quotient: Double = (of_hugeint::<LongDouble>(sum) / divisor).value.convert(&mut false).value;
    Ok(Some(f64::from_bits(quotient.to_bits() as u64)))
}

/// DuckDB converts the two halves of 64 bits one by one, and rounds after each step.
fn of_hugeint<F: Float>(number: i128) -> F {
    let (upper, lower, of) = (number >> 64, i128::from(number as u64), |number| F::from_i128(number).value);
    let most = i128::from(u64::MAX);
    match upper {
        -1 => (-of(most - lower) - of(1)).value,
        _ => (of(lower) + (of(upper) * of(most + 1)).value).value,
    }
}
