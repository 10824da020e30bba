//! Detects floating-point values that inlining would round, and that must go into files.
//!
//! DuckLake inlines rows as SQL text. DuckDB 1.5 parses a number such as 0.41000000000000003 as a
//! DECIMAL, and rounds it twice when converting it to a DOUBLE.

use super::Faults;
use maniac_model::schema::{ColumnType, DISPLAYED_DIGITS, Element, MirrorTable, has_short_text};
use maniac_model::source::BorrowedValue;
use maniac_model::sql::{Sql, sql};

/// Values of at least this magnitude are safe. So few of their 17 digits follow the decimal point
/// that both roundings together stay below half a unit in the last place.
const MIN_EXACT: f64 = 2.0;

/// Returns the indexes of the columns whose values may be rounded.
pub fn rounded_columns(faults: Faults, table: &MirrorTable) -> Vec<usize> {
    let columns = table.columns.iter().enumerate().filter(|_| faults.rounds_fractions);
    columns
        .filter(|(_, column)| matches!(column.column_type, ColumnType::Double | ColumnType::Vector(Element::Float)))
        .map(|(index, _)| index)
        .collect()
}

/// Returns true if inlining may round rows whose values have not been inspected.
pub fn may_round(faults: Faults, has_floats: bool) -> bool {
    has_floats && faults.rounds_fractions
}

/// Returns true if inlining may change the value. A blob is a vector, whose floats are all at risk.
pub fn is_rounded(value: &BorrowedValue<'_>) -> bool {
    matches!(value, BorrowedValue::Blob(_))
        || matches!(value, BorrowedValue::Real(number) if number.abs() < MIN_EXACT && !has_short_text(*number))
}

/// Returns predicates on the columns `c0`, `c1`, ... that match rows with values that inlining
/// would round. All rows match if a column is a FLOAT or has nested floating-point values.
pub fn rounded_conditions(faults: Faults, table: &MirrorTable) -> Vec<Sql> {
    let columns = table.output_columns().into_iter().enumerate().filter(|_| faults.rounds_fractions);
    let doubles: Vec<(usize, _)> = columns
        .map(|(index, (_, data_type))| (index, data_type))
        .filter(|(_, data_type)| data_type.contains("DOUBLE") || data_type.contains("FLOAT"))
        .collect();
    if doubles.iter().any(|(_, data_type)| data_type != "DOUBLE") {
        return vec!["true".into()];
    }
    let long = doubles.into_iter().map(|(index, _)| {
        let (column, precision) = (sql!("c{index}"), DISPLAYED_DIGITS - 1);
        sql!("abs({column}) < {MIN_EXACT} AND printf('%.{precision}e', {column})::DOUBLE <> {column}")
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
