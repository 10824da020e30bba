//! Resolves a [`Mapping`] against a source table, which yields its [`Projection`].
//!
//! Key columns are always included, because changed rows are found by them.

use std::collections::BTreeSet;
use std::sync::Arc;

use maniac_changeset::ROWID_COLUMN;

use super::conversion::is_conversion;
use super::layout::Layout;
use super::mapping::{Mapping, MappingError};
use super::names::Names;
use super::projection::{OutputColumn, Projection};
use super::{ColumnType, MirrorColumn, MirrorTable};
use crate::sql::{Name, Sql, ident};

/// An output column whose name is not final yet.
struct ProvisionalColumn {
    name: Name,
    /// The mapping option that gave the column its name.
    named_by: Option<String>,
    /// The index of the source column, or `None` for a computed column.
    index: Option<usize>,
    expression: Sql,
}

/// Sets the table's projection from a mapping, without binding its types. `read` lists the
/// names that its expressions use.
///
/// # Errors
/// Fails if the mapping names a missing column, computes a key column, or produces a duplicate or
/// reserved name.
pub fn map_table(
    mapping: &Mapping,
    table: &mut MirrorTable,
    read: &BTreeSet<Name>,
    reserved: &Names,
) -> Result<(), MappingError> {
    // `claim` makes each name unique and not empty, as DuckDB requires.
    let mut names = Names::default();
    let inputs: Vec<Name> = table
        .columns
        .iter()
        .map(|column| names.claim(&column.source))
        .collect();
    check_names(mapping, &table.source, &inputs)?;
    check_key(mapping, table)?;
    let columns = name_columns(columns(mapping, table, &inputs)?, reserved)?;

    // A column is needed if an expression reads it or the mirror shows it.
    let mut needed = read.clone();
    for (index, input) in inputs.iter().enumerate() {
        let output = columns.iter().find(|column| column.index == Some(index));
        if output.is_some() {
            needed.insert(input.clone());
        }
        let column = &mut table.columns[index];
        column.name = output.map_or(input, |output| &output.name).clone();
        if !needed.contains(input) {
            // An unused column is VARCHAR, so that no value causes a type mismatch.
            column.column_type = ColumnType::Varchar;
            column.narrower = Vec::new();
        }
    }

    // The types stay empty until DuckDB has bound the expressions.
    let outputs = columns.into_iter().map(|column| OutputColumn {
        name: column.name,
        expression: column.expression,
        is_computed: column.index.is_none(),
        data_type: Sql::default(),
    });
    let outputs: Vec<OutputColumn> = outputs.collect();
    let condition = mapping.condition.as_ref().map(Sql::unchecked);
    let names: Vec<&Name> = outputs.iter().map(|column| &column.name).collect();
    let layout = Layout::of(mapping, &names)?;
    table.projection = Some(Arc::new(Projection {
        inputs,
        outputs,
        condition,
        needed,
        read: read.clone(),
        layout,
        history: mapping.history()?,
    }));
    Ok(())
}

impl MirrorTable {
    /// Returns true if the table's mapping keeps the values of a source column from the mirror.
    pub fn conceals(&self, column: usize) -> bool {
        let Some(projection) = &self.projection else {
            return false;
        };
        let input = &projection.inputs[column];
        let mut outputs = projection.outputs.iter();
        !outputs.any(|output| is_conversion(output.expression.as_str(), input))
    }

    /// Returns true if both definitions of a mapped table produce the same rows.
    pub fn has_same_output(&self, other: &MirrorTable) -> bool {
        let (Some(one), Some(two)) = (&self.projection, &other.projection) else {
            return false;
        };
        // Only the source columns that the mapping uses matter, with their types and their
        // positions in the key.
        let needed = |table: &MirrorTable,
                      projection: &Projection|
         -> BTreeSet<(Name, String, Option<usize>)> {
            let columns = table.columns.iter().enumerate().zip(&projection.inputs);
            let columns = columns.map(|((index, column), input)| {
                let key = table.key.iter().position(|key| *key == index);
                (input.clone(), column.column_type.label(), key)
            });
            columns
                .filter(|(input, ..)| projection.needed.contains(input))
                .collect()
        };
        self.name == other.name
            && self.key_is_rowid == other.key_is_rowid
            && one.outputs == two.outputs
            && one.condition == two.condition
            && needed(self, one) == needed(other, two)
    }
}

/// Rejects soft deletes without a stable key, and filters on tables whose distinct keys may be
/// equal in the mirror.
fn check_key(mapping: &Mapping, table: &MirrorTable) -> Result<(), MappingError> {
    // A table without a primary key has the hidden rowid as its key.
    if mapping.soft_deletes.is_some()
        && table.key_is_rowid
        && table
            .key_columns()
            .all(|key| key.source.is_spelled(ROWID_COLUMN))
    {
        let message = "the table has no primary key, so VACUUM may renumber its rows: declare one, or use history";
        return Err(MappingError::new("soft_delete_table", message));
    }

    let untyped_key = table
        .key_columns()
        .find(|column| column.declared.trim().is_empty());
    match untyped_key {
        Some(MirrorColumn { source, .. }) if mapping.condition.is_some() && !table.key_is_rowid => {
            let message = format!(
                "the key's column {source} has no type, so that 1 and '1' are two rows in SQLite and one here: leave filter out"
            );
            Err(MappingError::new("filter", message))
        }
        _ => Ok(()),
    }
}

/// Checks that all names other than patterns exist. Otherwise a renamed column would escape its
/// exclusion.
fn check_names(mapping: &Mapping, table: &str, inputs: &[Name]) -> Result<(), MappingError> {
    let check = |key: &str, name: &str| {
        if inputs.iter().any(|input| input == name) {
            return Ok(());
        }
        let message = format!(
            "{table} has no column {name}, only {}",
            Name::join(inputs, ", ")
        );
        Err(MappingError::new(key, message))
    };
    for (key, names) in [
        ("columns", &mapping.columns),
        ("exclude_columns", &mapping.exclude),
    ] {
        for name in names {
            let is_pattern = name.contains(['*', '?']);
            if !is_pattern {
                check(key, name)?;
            }
        }
    }
    for (from, _) in &mapping.rename.0 {
        check(&format!("rename.{from}"), from)?;
    }
    Ok(())
}

/// The columns that a mapping chooses and computes.
fn columns(
    mapping: &Mapping,
    table: &MirrorTable,
    inputs: &[Name],
) -> Result<Vec<ProvisionalColumn>, MappingError> {
    let chosen = mapping.chosen();
    let mut columns = Vec::new();
    for (index, input) in inputs.iter().enumerate() {
        let renamed = mapping.rename.get(input);
        let named_by = renamed.map(|_| format!("rename.{input}"));
        let is_excluded = mapping.exclude.iter().any(|name| name == input);
        if table.in_key(index) && is_excluded {
            let message = format!(
                "{input} is part of the key, which a mirror always shows: exclude the table instead"
            );
            return Err(MappingError::new("exclude_columns", message));
        }
        if table.in_key(index) || chosen.has(input) {
            let name = Name::from(renamed.unwrap_or(input));
            columns.push(ProvisionalColumn {
                name,
                named_by,
                index: Some(index),
                expression: ident(input),
            });
        } else if let Some(key) = named_by {
            return Err(MappingError::new(
                key,
                format!(
                    "columns and exclude_columns leave {input} out: choose it, or don't rename it"
                ),
            ));
        }
    }

    // A computed column replaces the source column that has its name. Otherwise it follows the
    // source's columns, except those that were added later, since ALTER TABLE can only append.
    let first_appended = inputs.len().saturating_sub(mapping.appended_columns);
    let mut next_position = columns.partition_point(|column| column.index < Some(first_appended));
    for (name, expression) in &mapping.computed.0 {
        let named_by = Some(format!("computed.{name}"));
        let column = ProvisionalColumn {
            name: name.into(),
            named_by,
            index: None,
            expression: Sql::unchecked(expression),
        };
        // A column that the user has renamed or computed is not replaced. `name_columns` reports
        // that clash.
        let same = columns
            .iter()
            .position(|other| other.name == *name && other.named_by.is_none());
        match same {
            Some(at) if columns[at].index.is_some_and(|index| table.in_key(index)) => {
                let message = format!(
                    "{name} is in the key of {}, by which changed rows are found, and stays as it is: give the expression \
                     another name",
                    table.source
                );
                return Err(MappingError::new(format!("computed.{name}"), message));
            }
            Some(at) => columns[at] = column,
            None => {
                columns.insert(next_position, column);
                next_position += 1;
            }
        }
    }
    Ok(columns)
}

/// Makes the column names unique. A name that the user chose is kept or rejected, never altered.
fn name_columns(
    mut columns: Vec<ProvisionalColumn>,
    reserved: &Names,
) -> Result<Vec<ProvisionalColumn>, MappingError> {
    let mut names = reserved.clone();
    // The user's names are claimed first, so that only the others can get a suffix. `claim` returns
    // another name if this one is empty or reserved.
    for column in columns.iter().filter(|column| column.named_by.is_some()) {
        let uses = columns
            .iter()
            .filter(|other| other.name == column.name)
            .count();
        if uses > 1 || names.claim(&column.name) != column.name {
            let key = column.named_by.clone().unwrap_or_default();
            let message = if uses > 1 {
                format!(
                    "there is another column {}: rename or exclude it",
                    column.name
                )
            } else {
                format!(
                    "a column can't be called '{}' here: choose another name",
                    column.name
                )
            };
            return Err(MappingError::new(key, message));
        }
    }
    for column in columns
        .iter_mut()
        .filter(|column| column.named_by.is_none())
    {
        column.name = names.claim(&column.name);
    }
    Ok(columns)
}

#[cfg(test)]
#[path = "mapped_table_tests.rs"]
mod tests;
