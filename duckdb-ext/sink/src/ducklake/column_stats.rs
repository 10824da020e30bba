//! Maintains a lake's table-level column statistics during direct writes: the NULL flag, the
//! minimum and the maximum. The catalog stores the bounds as text.

use std::cmp::Ordering;

use maniac_model::schema::time::{date_text, timestamp_text};
use maniac_model::schema::{Cell, ColumnType};

/// One column's row in `ducklake_table_column_stats`.
#[derive(Clone, Debug, PartialEq)]
pub struct ColumnStats {
    pub column: i64,
    pub column_type: ColumnType,
    /// `None` if unknown. Inserts do not change that.
    pub has_null: Option<bool>,
    /// Both bounds are `None` for a column without values. A single `None` is an unknown bound.
    pub min: Option<String>,
    pub max: Option<String>,
    /// Whether the catalog has a row for the column at all.
    pub exists: bool,
}

impl ColumnStats {
    /// Returns true if `add` can compare values with the stored bounds.
    pub fn are_known(&self) -> bool {
        [&self.min, &self.max].into_iter().flatten().all(|text| comparable(text, self.column_type))
    }

    /// Updates the statistics for a new value. Returns `None` if only DuckDB can format or order
    /// the value. The statistics must then be discarded.
    pub fn add(&mut self, cell: &Cell<'_>) -> Option<()> {
        if !self.exists {
            return Some(());
        }
        if *cell == Cell::Null {
            self.has_null = self.has_null.map(|_| true);
            return Some(());
        }
        let text = text_of(cell, self.column_type)?;
        match (&self.min, &self.max) {
            // A text column can lack bounds even though it has values.
            (None, None) if self.column_type == ColumnType::Varchar => return None,
            (None, None) => {
                self.min = Some(text.clone());
                self.max = Some(text);
            }
            (min, max) => {
                let order =
                    |bound: &Option<String>| bound.as_ref().map(|bound| compare(&text, bound, self.column_type));
                let (below, above) = (order(min), order(max));
                if below == Some(Ordering::Less) {
                    self.min = Some(text);
                } else if above == Some(Ordering::Greater) {
                    self.max = Some(text);
                }
            }
        }
        Some(())
    }
}

/// Returns true if this module can maintain statistics for the type.
pub fn is_bounded(column: ColumnType) -> bool {
    use ColumnType as T;
    matches!(column, T::Boolean | T::BigInt | T::Double | T::Varchar | T::Date | T::Timestamp)
}

/// Formats a value for the catalog.
fn text_of(cell: &Cell<'_>, column: ColumnType) -> Option<String> {
    use ColumnType as T;
    match (column, cell) {
        (T::Boolean, Cell::Bool(value)) => Some(value.to_string()),
        (T::BigInt, Cell::Integer(number)) => Some(number.to_string()),
        (T::Double, Cell::Double(number)) if number.is_finite() => Some(format!("{number:?}")),
        // DuckLake knows no bounds for text with NUL bytes.
        (T::Varchar, Cell::Bytes(bytes)) if !bytes.contains(&0) => String::from_utf8(bytes.to_vec()).ok(),
        (T::Date, Cell::Integer(days)) => date_text(*days),
        (T::Timestamp, Cell::Integer(micros)) => timestamp_text(*micros),
        _ => None,
    }
}

fn comparable(text: &str, column: ColumnType) -> bool {
    use ColumnType as T;
    match column {
        T::BigInt => text.parse::<i64>().is_ok(),
        T::Double => text.parse::<f64>().is_ok_and(f64::is_finite),
        T::Boolean => matches!(text, "true" | "false"),
        // Dates with four-digit years AD sort correctly as text.
        T::Date => text.len() == 10,
        T::Timestamp => {
            text.len() >= 19 && text.as_bytes()[10] == b' ' && text.ends_with(|last: char| last.is_ascii_digit())
        }
        _ => true,
    }
}

/// Compares two values, both of which must be `comparable`.
fn compare(a: &str, b: &str, column: ColumnType) -> Ordering {
    match column {
        ColumnType::BigInt => a.parse::<i64>().ok().cmp(&b.parse::<i64>().ok()),
        ColumnType::Double => {
            let number = |text: &str| text.parse::<f64>().unwrap_or(f64::NAN);
            number(a).total_cmp(&number(b))
        }
        _ => a.cmp(b),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn bounds(column_type: ColumnType, min: &str, max: &str) -> ColumnStats {
        let text = |text: &str| (!text.is_empty()).then(|| text.to_string());
        ColumnStats { column: 1, column_type, has_null: Some(false), min: text(min), max: text(max), exists: true }
    }

    #[test]
    fn numbers_are_compared_as_numbers() {
        let mut column = bounds(ColumnType::BigInt, "", "");
        for number in [9, 10, -2, 7] {
            column.add(&Cell::Integer(number)).unwrap();
        }
        assert_eq!(column, bounds(ColumnType::BigInt, "-2", "10"));
        let mut column = bounds(ColumnType::Double, "-1e+20", "9.5");
        column.add(&Cell::Double(10.0)).unwrap();
        column.add(&Cell::Double(-2e20)).unwrap();
        assert_eq!(column, bounds(ColumnType::Double, "-2e20", "10.0"));
    }

    #[test]
    fn unknown_statistics_stay_unknown() {
        let mut column = bounds(ColumnType::Varchar, "b", "");
        column.add(&Cell::Bytes(b"a")).unwrap();
        column.add(&Cell::Bytes(b"z")).unwrap();
        assert_eq!(column, bounds(ColumnType::Varchar, "a", ""));
        column.add(&Cell::Null).unwrap();
        assert_eq!(column.has_null, Some(true));
        column.has_null = None;
        column.add(&Cell::Null).unwrap();
        assert_eq!(column.has_null, None);
    }

    #[test]
    fn values_of_uncertain_text_are_refused() {
        assert_eq!(bounds(ColumnType::Varchar, "a", "b").add(&Cell::Bytes(b"a\0")), None);
        assert_eq!(bounds(ColumnType::Double, "1", "2").add(&Cell::Double(f64::INFINITY)), None);
        assert_eq!(bounds(ColumnType::Date, "", "").add(&Cell::Integer(-800_000)), None);
        assert!(!bounds(ColumnType::Timestamp, "0044-03-15 12:00:00 (BC)", "").are_known());
        assert!(bounds(ColumnType::Timestamp, "2024-03-15 12:00:00.5", "").are_known());
        assert!(!bounds(ColumnType::Double, "inf", "").are_known());
    }
}
