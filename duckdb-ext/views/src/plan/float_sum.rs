//! Splits floating-point numbers into integers that can be added and subtracted exactly.
//!
//! ```text
//!   x = high + middle / 2^62 + low / 2^124        for x = 0, and for 1e-21 <= |x| < 2^62
//! ```
//!
//! The equation is exact, because the last bit of such a number is worth at least 2^-124. The sum
//! therefore depends only on the current rows, and does not drift. Any other value, including NaN
//! and the infinities, is an *outlier*. Outliers are added as floating-point numbers, and their
//! group is recomputed when one is removed.

use maniac_model::sql::{Sql, sql};

/// 2^62.
const SCALE: &str = "CAST(4611686018427387904 AS DOUBLE)";
/// A smaller absolute value is an outlier.
const MIN_EXACT: &str = "1e-21";

pub(crate) fn is_float(data_type: &str) -> bool {
    ["FLOAT", "DOUBLE"].contains(&data_type)
}

/// Returns the three BIGINT parts of a DOUBLE. For an outlier, each is 0 or NULL.
pub(crate) fn parts(value: &Sql) -> [Sql; 3] {
    let fraction = sql!("(({value} - trunc({value})) * {SCALE})");
    [
        sql!("CASE WHEN abs({value}) < {SCALE} THEN CAST(trunc({value}) AS BIGINT) END"),
        sql!("TRY_CAST(trunc({fraction}) AS BIGINT)"),
        sql!(
            "CASE WHEN abs({value}) >= {MIN_EXACT} THEN TRY_CAST(({fraction} - trunc({fraction})) * {SCALE} AS BIGINT) END"
        ),
    ]
}

/// Returns the value if it is an outlier, and NULL otherwise. DuckDB sorts NaN above all numbers.
pub(crate) fn outlier(value: &Sql) -> Sql {
    sql!(
        "CASE WHEN abs({value}) >= {SCALE} OR abs({value}) < {MIN_EXACT} AND {value} <> 0 THEN {value} END"
    )
}

/// Returns the sum as a DOUBLE, given the sums of the parts and of the outliers.
pub(crate) fn total([high, middle, low]: [Sql; 3], outliers: &Sql) -> Sql {
    sql!(
        "(CAST({high} AS DOUBLE) + (CAST({middle} AS DOUBLE) + CAST({low} AS DOUBLE) / {SCALE}) / {SCALE} + {outliers})"
    )
}
