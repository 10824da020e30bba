//! Computes `avg` from an exact sum and a count, with the same bits as DuckDB's `avg`.
//!
//! DuckDB divides in C++'s `long double` and rounds to a DOUBLE. No SQL type has that precision, so
//! `sum(x) / count(x)` sometimes differs.

use maniac_model::schema::ColumnType::{BigInt, Varchar};
use rustc_apfloat::ieee::Double;
use rustc_apfloat::{Float, FloatConvert};

use maniac_duckdb_host::{Session, register_row_function};
use maniac_model::error::Result;
use maniac_model::sql::{Sql, sql};

#[cfg(target_arch = "x86_64")]
type LongDouble = rustc_apfloat::ieee::X87DoubleExtended;
#[cfg(all(target_arch = "aarch64", target_os = "linux"))]
type LongDouble = rustc_apfloat::ieee::Quad;
#[cfg(all(target_arch = "aarch64", target_os = "macos"))]
type LongDouble = Double;

/// The SQL function `_maniac_average(sum, count)`. The sum is text, which carries its scale.
const AVERAGE: &str = "_maniac_average";

/// Registers the SQL function with which views compute exact averages.
///
/// # Errors
/// Fails if DuckDB rejects the function.
pub fn register_average(session: &Session) -> Result<()> {
    register_row_function(session, AVERAGE, [Varchar, BigInt], |row| {
        average(row.text(0), row.integer(1))
    })
}

/// Returns the expression that averages values of an exact type, given their sum and count.
pub(crate) fn average_expression(data_type: &Sql, sum: &Sql, count: &Sql) -> Sql {
    let decimal = data_type
        .strip_prefix("DECIMAL(")
        .and_then(|rest| rest.strip_suffix(')')?.split_once(','));
    // DuckDB averages 16-bit types in DOUBLE, so plain SQL reproduces those. A DECIMAL of at most
    // four digits is such a type.
    let scale = match decimal {
        Some(("1" | "2" | "3" | "4", scale)) => scale.parse().ok(),
        _ => (data_type == "SMALLINT").then_some(0),
    };
    match scale.map(|scale| 10_u32.pow(scale)) {
        Some(unit) => {
            sql!(
                "CAST(CAST(({sum}) * {unit} AS HUGEINT) AS DOUBLE) / nullif(CAST({count} AS DOUBLE) * {unit}, 0)"
            )
        }
        None => sql!("{}(CAST({sum} AS VARCHAR), {count})", AVERAGE),
    }
}

/// Divides a decimal number by `count`. Returns `None`, which is NULL, unless that is positive.
fn average(sum: &str, count: i64) -> std::result::Result<Option<f64>, &'static str> {
    // The sum is read as an integer, and `unit` is the power of ten that restores its scale.
    let (whole, fraction) = sum.split_once('.').unwrap_or((sum, ""));
    const INVALID_SUM: &str = "_maniac_average is an internal function";
    let sum: i128 = format!("{whole}{fraction}")
        .parse()
        .map_err(|_| INVALID_SUM)?;
    let unit = 10_i128
        .checked_pow(fraction.len() as u32)
        .ok_or(INVALID_SUM)?;
    if count <= 0 {
        return Ok(None);
    }

    // `convert` reports through its argument whether precision was lost, which is ignored.
    let unit: LongDouble = of_hugeint::<Double>(unit).convert(&mut false).value;
    let divisor = (LongDouble::from_i128(count.into()).value * unit).value;
    let quotient: Double = (of_hugeint::<LongDouble>(sum) / divisor)
        .value
        .convert(&mut false)
        .value;
    Ok(Some(f64::from_bits(quotient.to_bits() as u64)))
}

/// Converts a HUGEINT as DuckDB does: each half of 64 bits separately, rounding after each step.
fn of_hugeint<F: Float>(number: i128) -> F {
    let upper = number >> 64;
    let lower = i128::from(number as u64);
    let of = |number| F::from_i128(number).value;
    let max = i128::from(u64::MAX);
    match upper {
        // For a small negative number, adding the two halves would lose its digits.
        -1 => (-of(max - lower) - of(1)).value,
        _ => (of(lower) + (of(upper) * of(max + 1)).value).value,
    }
}
