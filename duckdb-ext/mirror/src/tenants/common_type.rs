//! Chooses the type of a column that combines the rows of several sources.

use maniac_model::schema::ColumnType;

/// The greatest width of a DECIMAL in DuckDB.
const MAX_DECIMAL_WIDTH: u8 = 38;

/// Returns the type that holds the values of two of DuckDB's types, if they are equal, or both are
/// numbers, or both are times. A DOUBLE holds only some values of a wider integer or DECIMAL.
pub(crate) fn common_type(one: &str, other: &str) -> Option<String> {
    use ColumnType as T;
    if one == other {
        return Some(one.to_owned());
    }
    let parse = |name: &str| match name {
        "TINYINT" | "SMALLINT" | "INTEGER" => Some(T::BigInt),
        "FLOAT" => Some(T::Double),
        name => name.parse().ok(),
    };
    // The numbers of digits before and after the decimal point.
    let digits = |number| match number {
        T::Boolean => Some((1, 0)),
        T::BigInt => Some((19, 0)),
        T::HugeInt => Some((38, 0)),
        T::Decimal { width, scale } => Some((width - scale, scale)),
        _ => None,
    };
    let common = match (parse(one)?, parse(other)?) {
        (T::Date | T::Timestamp, T::Date | T::Timestamp) => T::Timestamp,
        (T::Boolean | T::BigInt, T::Boolean | T::BigInt) => T::BigInt,
        (T::Double, number) | (number, T::Double) if number.is_number() => T::Double,
        // The other type is no number.
        (T::Double, _) | (_, T::Double) => return None,
        // Two exact numbers give a DECIMAL with enough digits on both sides. Any other type has no
        // `digits`.
        (one, other) => {
            let (one_whole, one_scale) = digits(one)?;
            let (other_whole, other_scale) = digits(other)?;
            let scale = one_scale.max(other_scale);
            T::Decimal {
                width: (one_whole.max(other_whole) + scale).min(MAX_DECIMAL_WIDTH),
                scale,
            }
        }
    };
    Some(common.to_string())
}

#[cfg(test)]
mod tests {
    #[test]
    fn numbers_stay_numbers() {
        for (one, other, expected) in [
            ("BOOLEAN", "BIGINT", Some("BIGINT")),
            ("DECIMAL(6,2)", "DECIMAL(7,4)", Some("DECIMAL(8,4)")),
            ("HUGEINT", "DECIMAL(6,2)", Some("DECIMAL(38,2)")),
            ("DECIMAL(6,2)", "DOUBLE", Some("DOUBLE")),
            ("DATE", "TIMESTAMP", Some("TIMESTAMP")),
            ("DOUBLE", "VARCHAR", None),
            ("BIGINT", "TIMESTAMP", None),
        ] {
            assert_eq!(
                super::common_type(one, other).as_deref(),
                expected,
                "{one} {other}"
            );
        }
    }
}
