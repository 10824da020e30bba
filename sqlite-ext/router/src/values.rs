//! Converts between rusqlite's values and those of the routing protocol.

use maniac_route::protocol::Cell;
use rusqlite::types::{ToSqlOutput, ValueRef};
use rusqlite::{Result, Statement};

/// Copies a value of SQLite.
pub fn cell_of(value: ValueRef<'_>) -> Cell {
    match value {
        ValueRef::Null => Cell::Null,
        ValueRef::Integer(number) => Cell::Integer(number),
        ValueRef::Real(number) => Cell::Real(number),
        ValueRef::Text(bytes) => Cell::Text(bytes.to_vec()),
        ValueRef::Blob(bytes) => Cell::Blob(bytes.to_vec()),
    }
}

/// Borrows a cell as a parameter or a result.
pub fn output_of(cell: &Cell) -> ToSqlOutput<'_> {
    ToSqlOutput::Borrowed(match cell {
        Cell::Null => ValueRef::Null,
        Cell::Integer(number) => ValueRef::Integer(*number),
        Cell::Real(number) => ValueRef::Real(*number),
        Cell::Text(bytes) => ValueRef::Text(bytes),
        Cell::Blob(bytes) => ValueRef::Blob(bytes),
    })
}

/// Binds as many of the parameters as the statement has.
///
/// # Errors
/// Fails if a value is too large.
pub fn bind(statement: &mut Statement<'_>, parameters: &[Cell]) -> Result<()> {
    for (index, cell) in (1..=statement.parameter_count()).zip(parameters) {
        statement.raw_bind_parameter(index, output_of(cell))?;
    }
    Ok(())
}

/// Returns the name of each parameter. In this order, the names get the same indexes again.
pub(crate) fn parameter_names(statement: &Statement<'_>) -> Vec<String> {
    (1..=statement.parameter_count())
        .map(|index| statement.parameter_name(index).unwrap_or("?").to_string())
        .collect()
}
