//! Writes converted values in DuckDB's SQL.

use maniac_base::Value;
use maniac_types::ColumnType;
use maniac_types::convert::cast_text;

use crate::sql::{Sql, literal, sql};

/// The value as an SQL literal of the column's type; `None` if it does not fit.
pub fn typed_literal(value: &Value<'_>, column: ColumnType) -> Option<Sql> {
    match value {
        Value::Null => Some(Sql::new("NULL")),
        value => Some(sql!(
            "CAST({} AS {column})",
            literal(&cast_text(value, column)?)
        )),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn literals_quote_what_they_hold() {
        assert_eq!(
            typed_literal(&Value::text("it's"), ColumnType::Varchar).unwrap(),
            "CAST('it''s' AS VARCHAR)"
        );
        assert_eq!(
            typed_literal(&Value::Integer(5), ColumnType::BigInt).unwrap(),
            "CAST('5' AS BIGINT)"
        );
        assert_eq!(
            typed_literal(&Value::Null, ColumnType::Date).unwrap(),
            "NULL"
        );
        assert_eq!(
            typed_literal(&Value::Real(0.1), ColumnType::Double).unwrap(),
            "CAST('0.1' AS DOUBLE)"
        );
        let decimal = ColumnType::Decimal { width: 6, scale: 2 };
        assert_eq!(
            typed_literal(&Value::Real(1.25), decimal).unwrap(),
            "CAST('1.25' AS DECIMAL(6,2))"
        );
        assert_eq!(
            typed_literal(&Value::Blob(vec![1].into()), ColumnType::Blob).unwrap(),
            "CAST('\\x01' AS BLOB)"
        );
        let noon = typed_literal(&Value::Real(2_460_370.0), ColumnType::Timestamp);
        assert_eq!(noon.unwrap(), "CAST('2024-02-29 12:00:00' AS TIMESTAMP)");
        assert_eq!(typed_literal(&Value::Integer(0), ColumnType::Date), None);
        assert_eq!(
            typed_literal(
                &Value::text("2024-03-01 00:15+02:00"),
                ColumnType::Timestamp
            )
            .unwrap(),
            "CAST('2024-02-29 22:15:00' AS TIMESTAMP)"
        );
        assert!(typed_literal(&Value::text("x"), ColumnType::BigInt).is_none());
    }
}
