//! Chooses a wider type for a column that cannot hold a value.
//!
//! ```text
//!   BOOLEAN ── BIGINT ── DOUBLE ── HUGEINT ── DECIMAL, ever wider ──┐
//!   DECIMAL, ever wider ── DOUBLE ──────────────────────────────────┼── VARCHAR
//!   DATE ── TIMESTAMP ──────────────────────────────────────────────┘
//! ```
//!
//! A column of another type, or of none, becomes a BIGINT or a later type if it holds only numbers,
//! such as the milliseconds that Prisma writes into a DATETIME.
//!
//! A column takes the first later type that holds all its values. The mirror may narrow it again.
//! A DOUBLE holds integers up to 2^53.

use super::convert::{EXACT_IN_DOUBLE, fit};
use super::decimal::{Decimal, MAX_WIDTH};
use super::mismatch::is_empty_text;
use super::{ColumnType, MirrorColumn, MirrorTable, OnMismatch};
use crate::error::Result;
use crate::source::{BorrowedValue as Value, Reader};

/// The number of integer digits in a DECIMAL that replaces a BIGINT.
const BIGINT_DIGITS: u32 = 19;

/// Statistics of a column's values, from which its next type is chosen.
#[derive(Debug, Default)]
pub struct ValueProfile {
    family: Family,
    /// The scale to which numbers are rounded before their digits are counted.
    rounded: Option<u32>,
    /// True if empty texts go to the rejects table, and so need not fit.
    skips_empty_texts: bool,
    /// True if a value is a number.
    has_numbers: bool,
    /// True if a value is not a number.
    has_non_numbers: bool,
    /// True if a value is not a valid TIMESTAMP.
    has_non_timestamps: bool,
    /// The maximum absolute value of the integers.
    max: u64,
    /// True if a value is a real, even one without a fraction.
    has_reals: bool,
    /// True if a number has no decimal form, as an infinity.
    has_infinities: bool,
    /// The maximum numbers of digits before and after the decimal point.
    whole: u32,
    scale: u32,
}

/// The kinds of wider types that a column can take before VARCHAR.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
enum Family {
    /// Numeric types, and others whose values may all be numbers.
    Numbers,
    /// DATE, which widens to TIMESTAMP if possible, and otherwise like a number.
    Dates,
    /// VARCHAR is the only wider type.
    #[default]
    None,
}

impl ValueProfile {
    /// Creates empty statistics for a column. `rounded` is the scale to which its numbers are
    /// rounded.
    pub fn of(column: ColumnType, rounded: Option<u32>) -> ValueProfile {
        use ColumnType as T;
        let family = match column.without_zone() {
            T::Boolean | T::BigInt | T::Double | T::HugeInt | T::Decimal { .. } => Family::Numbers,
            T::Time | T::Timestamp | T::CoreDataTime | T::Untyped | T::Blob | T::Uuid => {
                Family::Numbers
            }
            T::Date => Family::Dates,
            _ => Family::None,
        };
        ValueProfile {
            family,
            rounded,
            ..ValueProfile::default()
        }
    }

    /// Makes the statistics ignore the empty texts that a policy rejects in this column.
    pub fn under(self, policy: OnMismatch, table: &MirrorTable, index: usize) -> ValueProfile {
        ValueProfile {
            skips_empty_texts: policy.rejects(table, index, &Value::text("")),
            ..self
        }
    }

    /// Returns true if further values cannot change the result.
    pub fn is_decided(&self) -> bool {
        match self.family {
            Family::Numbers => self.has_non_numbers,
            Family::Dates => self.has_non_numbers && self.has_non_timestamps,
            Family::None => true,
        }
    }

    /// Adds a reader's values, with one profile for each of its columns, until all are decided.
    ///
    /// # Errors
    /// Fails if a page cannot be read.
    pub fn count_all(profiles: &mut [ValueProfile], reader: &mut dyn Reader) -> Result<()> {
        reader.read_while(&mut |rows| {
            for (column, profile) in profiles.iter_mut().enumerate() {
                if profile.is_decided() {
                    continue;
                }
                for row in 0..rows.len() {
                    profile.count(&rows.value(row, column));
                }
            }
            !profiles.iter().all(ValueProfile::is_decided)
        })
    }

    /// Returns the type of a column that has these values and no declared type.
    pub fn inferred_type(&self) -> ColumnType {
        let column = MirrorColumn {
            column_type: ColumnType::Untyped,
            ..MirrorColumn::default()
        };
        // A column with numbers gets the first type that holds all its values. The `true` allows
        // HUGEINT.
        if self.has_numbers {
            self.next_type(&column, true)
        } else {
            ColumnType::Varchar
        }
    }

    /// Adds a value.
    pub fn count(&mut self, value: &Value<'_>) {
        match value {
            Value::Null => return,
            _ if self.skips_empty_texts && is_empty_text(value) => return,
            Value::Integer(_) | Value::Real(_) => self.count_number(value),
            _ => self.has_non_numbers = true,
        }
        self.has_non_timestamps |=
            self.family == Family::Dates && fit(value, ColumnType::Timestamp).is_none();
    }

    fn count_number(&mut self, value: &Value<'_>) {
        self.has_numbers = true;
        match value {
            Value::Integer(number) => self.max = self.max.max(number.unsigned_abs()),
            _ => self.has_reals = true,
        }
        match Decimal::of(value) {
            None => self.has_infinities = true,
            Some(decimal) => {
                let decimal = self.rounded.map_or(decimal, |scale| decimal.rounded(scale));
                self.whole = self.whole.max(decimal.whole_digits());
                self.scale = self.scale.max(decimal.scale());
            }
        }
    }

    /// Returns the narrowest later type that holds all values. `has_hugeint` is true if the target
    /// stores HUGEINT exactly.
    pub fn next_type(&self, column: &MirrorColumn, has_hugeint: bool) -> ColumnType {
        use ColumnType as T;
        let declared = ColumnType::of_declared(&column.declared);
        let current = column.column_type;
        if current == T::Date && !self.has_non_timestamps {
            return T::Timestamp;
        }

        // List the later types from narrow to wide, as the picture above shows them.
        let steps = match (declared, current) {
            // A declared DECIMAL gets more digits, and becomes a DOUBLE only if that does not
            // suffice.
            (T::Decimal { .. }, T::Decimal { width, scale }) => {
                let wider = self.decimal(u32::from(width - scale), u32::from(scale));
                wider.into_iter().chain([T::Double]).collect()
            }
            // A declared DECIMAL that has already become a DOUBLE has only VARCHAR left.
            (T::Decimal { .. }, _) => Vec::new(),
            // Another column reaches DECIMAL after DOUBLE, so it can only get more digits.
            (_, T::Decimal { width, scale }) => {
                Vec::from_iter(self.decimal(u32::from(width - scale), u32::from(scale)))
            }
            // The family says which wider types the column can take. Without one, only VARCHAR is
            // left.
            _ if self.family != Family::None => {
                let steps = [T::Boolean, T::BigInt, T::Double, T::HugeInt];
                // A type that is not in this list counts as BOOLEAN, and so continues with BIGINT.
                let position = steps.iter().position(|step| *step == current).unwrap_or(0);
                let later = steps[position + 1..]
                    .iter()
                    .copied()
                    .filter(|step| has_hugeint || *step != T::HugeInt);
                later.chain(self.decimal(BIGINT_DIGITS, 0)).collect()
            }
            _ => Vec::new(),
        };
        steps
            .into_iter()
            .find(|step| self.fits(*step))
            .unwrap_or(T::Varchar)
    }

    /// Returns a DECIMAL that holds all numbers, with at least `scale` fractional digits and, if
    /// the width allows, `whole` integer digits. Returns `None` if the numbers need more digits
    /// than a DECIMAL can have.
    fn decimal(&self, whole: u32, scale: u32) -> Option<ColumnType> {
        let scale = self.scale.max(scale);
        let whole = self
            .whole
            .max(whole)
            .min(u32::from(MAX_WIDTH).checked_sub(scale)?);
        let width = u8::try_from(whole + scale).ok()?;
        let scale = u8::try_from(scale).ok()?;
        (whole >= self.whole).then_some(ColumnType::Decimal { width, scale })
    }

    /// Returns true if this numeric type holds all values. A DECIMAL comes from `decimal`, which
    /// has checked its digits already.
    fn fits(&self, step: ColumnType) -> bool {
        use ColumnType as T;
        if self.has_non_numbers {
            return false;
        }
        match step {
            T::BigInt => !self.has_reals,
            T::Double => self.max <= EXACT_IN_DOUBLE,
            T::HugeInt => {
                !self.has_infinities && self.scale == 0 && self.whole <= u32::from(MAX_WIDTH)
            }
            T::Decimal { .. } => !self.has_infinities,
            _ => true,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the type to which a column of the type `current` is widened to hold `values`.
    fn widened(declared: &str, current: &str, values: &[Value<'_>]) -> String {
        let column_type = current.parse().unwrap();
        let column = MirrorColumn {
            declared: declared.into(),
            column_type,
            ..MirrorColumn::default()
        };
        let mut profile = ValueProfile::of(column_type, None);
        for value in values.iter() {
            profile.count(value);
        }
        profile.next_type(&column, true).to_string()
    }

    #[test]
    fn numbers_stay_numbers() {
        let integer = |n: i64| Value::Integer(n);
        let real = |n: f64| Value::Real(n);
        let large = integer(9_007_199_254_740_993);
        let fraction = real(1.5);

        for (declared, current, values, expected) in [
            (
                "BOOLEAN",
                "BOOLEAN",
                vec![integer(2), Value::Null],
                "BIGINT",
            ),
            ("BOOLEAN", "BOOLEAN", vec![integer(1), real(0.5)], "DOUBLE"),
            (
                "INT",
                "BIGINT",
                vec![integer(1), fraction.clone()],
                "DOUBLE",
            ),
            (
                "INT",
                "BIGINT",
                vec![integer(1), real(1e300), real(f64::INFINITY)],
                "DOUBLE",
            ),
            ("INT", "BIGINT", vec![large.clone(), real(1e19)], "HUGEINT"),
            (
                "INT",
                "BIGINT",
                vec![large.clone(), fraction.clone()],
                "DECIMAL(20,1)",
            ),
            (
                "INT",
                "BIGINT",
                vec![large.clone(), real(1e-20)],
                "DECIMAL(38,20)",
            ),
            ("INT", "BIGINT", vec![large.clone(), real(1e-23)], "VARCHAR"),
            ("INT", "BIGINT", vec![large.clone(), real(1e300)], "VARCHAR"),
            (
                "INT",
                "BIGINT",
                vec![large.clone(), real(f64::NEG_INFINITY)],
                "VARCHAR",
            ),
            (
                "INT",
                "DOUBLE",
                vec![large.clone(), fraction.clone()],
                "DECIMAL(20,1)",
            ),
            (
                "INT",
                "HUGEINT",
                vec![large.clone(), fraction.clone()],
                "DECIMAL(20,1)",
            ),
            (
                "INT",
                "DECIMAL(20,1)",
                vec![large.clone(), real(0.125)],
                "DECIMAL(22,3)",
            ),
            ("INT", "DECIMAL(20,1)", vec![real(1e30)], "DECIMAL(32,1)"),
            ("INT", "DECIMAL(20,1)", vec![real(1e300)], "VARCHAR"),
            ("NUMERIC", "DOUBLE", vec![large.clone()], "HUGEINT"),
            (
                "DECIMAL(6,2)",
                "DECIMAL(6,2)",
                vec![real(1.234)],
                "DECIMAL(7,3)",
            ),
            (
                "DECIMAL(6,2)",
                "DECIMAL(6,2)",
                vec![integer(123_456)],
                "DECIMAL(8,2)",
            ),
            (
                "DECIMAL(6,2)",
                "DECIMAL(6,2)",
                vec![real(1.0 / 3.0)],
                "DECIMAL(19,15)",
            ),
            ("DECIMAL(6,2)", "DECIMAL(6,2)", vec![real(1e-40)], "DOUBLE"),
            (
                "DECIMAL(6,2)",
                "DECIMAL(6,2)",
                vec![real(1e-40), large.clone()],
                "VARCHAR",
            ),
            ("DECIMAL(6,2)", "DOUBLE", vec![large.clone()], "VARCHAR"),
        ] {
            assert_eq!(
                widened(declared, current, &values),
                expected,
                "{declared} {current} {values:?}"
            );
        }
    }

    #[test]
    fn rounded_numbers_keep_the_scale() {
        let column_type = ColumnType::Decimal { width: 5, scale: 2 };
        let column = MirrorColumn {
            declared: "DECIMAL(5,2)".into(),
            column_type,
            ..MirrorColumn::default()
        };
        let mut profile = ValueProfile::of(column_type, Some(2));
        for number in [1.2345, 999.995] {
            profile.count(&Value::Real(number));
        }
        assert_eq!(profile.next_type(&column, true).to_string(), "DECIMAL(6,2)");
    }

    #[test]
    fn non_numbers_widen_to_text() {
        let text = Value::text("many");
        let blob = Value::Blob(vec![1].into());
        for non_number in [text.clone(), blob] {
            for current in [
                "BOOLEAN",
                "BIGINT",
                "DOUBLE",
                "HUGEINT",
                "DECIMAL(20,1)",
                "TIME",
                "UUID",
                "BLOB",
            ] {
                assert_eq!(
                    widened("INT", current, &[Value::Integer(1), non_number.clone()]),
                    "VARCHAR",
                    "{current}"
                );
            }
        }

        // In a column of dates or times, the new type depends on the mix of values.
        let noon = Value::text("2024-02-29 12:00");
        let unix_ms = Value::Integer(1_704_067_200_000);
        let year = Value::Integer(1984);
        assert_eq!(
            widened(
                "DATE",
                "DATE",
                &[noon.clone(), Value::Integer(1_704_067_200)]
            ),
            "TIMESTAMP"
        );
        assert_eq!(
            widened("DATE", "DATE", &[Value::Null, year.clone()]),
            "BIGINT"
        );
        assert_eq!(
            widened("DATE", "DATE", &[noon.clone(), year.clone()]),
            "VARCHAR"
        );
        assert_eq!(
            widened("DATETIME", "TIMESTAMP", &[unix_ms.clone(), year]),
            "BIGINT"
        );
        assert_eq!(
            widened("DATETIME", "TIMESTAMP", &[unix_ms, noon.clone()]),
            "VARCHAR"
        );
        assert_eq!(widened("TIME", "TIME", &[Value::Real(0.5)]), "DOUBLE");
        assert_eq!(
            widened("DATE", "DATE", &[Value::text("2024-02-29"), noon.clone()]),
            "TIMESTAMP"
        );
        assert_eq!(widened("DATE", "DATE", &[noon, text]), "VARCHAR");
        assert_eq!(
            widened("DATE", "TIMESTAMP", &[Value::text("some day")]),
            "VARCHAR"
        );
    }
}
