//! The columns of a query result.

use maniac_model::sql::{Joined, Name, Sql, ident, sql};
use maniac_sink::Target;

/// A column name and its DuckDB type.
#[derive(Clone, Debug)]
pub struct Column {
    pub name: Name,
    pub data_type: Sql,
}

impl Column {
    /// Returns true if the type is or contains INTERVAL. DuckDB takes some intervals for equal that
    /// are not, such as 30 days and one month, so a change shows only in their texts.
    pub(crate) fn has_intervals(&self) -> bool {
        self.data_type.contains("INTERVAL")
    }
}

/// Equal definitions also spell their names alike, because a mirror shows the spelling.
impl PartialEq for Column {
    fn eq(&self, other: &Column) -> bool {
        let Column { name, data_type } = self;
        name.is_spelled(&other.name) && *data_type == other.data_type
    }
}

/// Returns the type in which a column is stored. Parquet would store a HUGEINT as a DOUBLE, so a
/// target without that type gets a DECIMAL.
pub(crate) fn stored_type<'k>(target: &Target, data_type: &'k Sql) -> &'k Sql {
    const DECIMAL: &Sql = &Sql::new("DECIMAL(38,0)");
    match data_type.as_str() {
        "HUGEINT" if !target.has_hugeint() => DECIMAL,
        _ => data_type,
    }
}

/// Returns a FROM item that has these columns, for finding the types of a query.
pub(crate) fn null_row(columns: &[Column]) -> Sql {
    let typed = columns
        .iter()
        .map(|Column { name, data_type }| sql!("CAST(NULL AS {data_type}) AS {}", ident(name)));
    sql!("(SELECT {})", typed.joined(", "))
}
