//! Rows with long fractions, which had better be in files.
//!
//! DuckLake writes rows into its catalog as the text of a statement. DuckDB 1.5 reads a number such as 0.41000000000000003 there as
//! a DECIMAL, and rounds it twice on its way to a DOUBLE.

use super::Faults;
use crate::schema::{ColumnType, MirrorTable, SHOWN, has_short_text};
use crate::source::BorrowedValue;

/// From here on no rounding is seen: of 17 digits so few are behind the point then that both roundings together are less than
/// half of a double's last bit.
const LEAST_EXACT: f64 = 2.0;

/// The columns whose values may be rounded.
pub fn rounded_columns(faults: Faults, table: &MirrorTable) -> Vec<usize> {
    let columns = table.columns.iter().enumerate().filter(|_| faults.rounds_fractions);
    columns.filter(|(_, column)| column.column_type == ColumnType::Double).map(|(place, _)| place).collect()
}

/// Whether rows that nobody has looked at may be rounded, if they have floating-point numbers.
pub fn may_round(faults: Faults, has_fractions: bool) -> bool {
    has_fractions && faults.rounds_fractions
}

/// Whether a DOUBLE may not come through a statement's text as it is.
pub fn is_rounded(value: &BorrowedValue<'_>) -> bool {
    matches!(value, BorrowedValue::Real(number) if number.abs() < LEAST_EXACT && !has_short_text(*number))
}

/// The conditions that a row, with the columns `c0`, `c1` and so on, has such values, or may have some within others.
pub fn rounded_conditions(faults: Faults, table: &MirrorTable) -> Vec<String> {
    let columns = table.shown().into_iter().enumerate().filter(|_| faults.rounds_fractions);
    let doubles: Vec<(usize, String)> = columns
        .map(|(place, (_, data_type))| (place, data_type))
        .filter(|(_, data_type)| data_type.contains("DOUBLE") || data_type.contains("FLOAT"))
        .collect();
    if doubles.iter().any(|(_, data_type)| data_type != "DOUBLE") {
        return vec!["true".into()];
    }
    let long = doubles.into_iter().map(|(place, _)| {
        let (column, most) = (format!("c{place}"), SHOWN - 1);
        format!("abs({column}) < {LEAST_EXACT} AND printf('%.{most}e', {column})::DOUBLE <> {column}")
    });
    long.collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_long_fractions_are_rounded() {
        for exact in [0.0, -0.0, 0.5, 0.1, 12.34, 1e-5, 2.0000000000000004, 1234567.1 + 0.1 + 0.2, f64::INFINITY] {
            assert!(!is_rounded(&BorrowedValue::Real(exact)), "{exact}");
        }
        for long in [0.1 + 0.2, 0.41000000000000003, -0.44184399999999996, 1.9865164771474537, 0.9999999999999999] {
            assert!(is_rounded(&BorrowedValue::Real(long)), "{long}");
        }
    }
}
