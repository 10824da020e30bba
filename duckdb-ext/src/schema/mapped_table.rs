//! The table that a mapping makes of a source's.
//!
//! The columns of the key are always there, whatever the mapping chooses: by them changed rows are found.

use std::collections::BTreeSet;
use std::sync::Arc;

use maniac_changeset::ROWID_COLUMN;

use super::layout::Layout;
use super::mapping::{Complaint, Mapping};
use super::names::{Names, quote};
use super::projection::{Projection, Shown};
use super::{ColumnType, MirrorColumn, MirrorTable};

/// A column on its way into the table.
struct Column {
    name: String,
    /// The key of the mapping that has named it.
    named_by: Option<String>,
    place: Option<usize>,
    expression: String,
}

/// Gives the table the form that a mapping wants. `read` are the names that its expressions use, in lower case; columns get no
/// `reserved` names. Types are still to be found out.
pub fn map_table(
    mapping: &Mapping,
    table: &mut MirrorTable,
    read: &BTreeSet<String>,
    reserved: &Names,
) -> Result<(), Complaint> {
    let mut names = Names::default();
    let inputs: Vec<String> = table.columns.iter().map(|column| names.claim(&column.source)).collect();
    check_names(mapping, &table.source, &inputs)?;
    check_key(mapping, table)?;
    let columns = name_columns(columns(mapping, table, &inputs)?, reserved)?;

    let mut needed = read.clone();
    for (place, input) in inputs.iter().enumerate() {
        let shown = columns.iter().find(|column| column.place == Some(place));
        if shown.is_some() {
            needed.insert(input.to_ascii_lowercase());
        }
        let column = &mut table.columns[place];
        column.name = shown.map_or(input, |shown| &shown.name).clone();
        if !needed.contains(&input.to_ascii_lowercase()) {
            // It holds whatever comes.
            (column.column_type, column.narrower) = (ColumnType::Varchar, Vec::new());
        } else if column.narrower.is_empty() {
            column.column_type = ColumnType::of_declared(&column.declared);
        }
    }
    let shown = columns.into_iter().map(|column| Shown {
        name: column.name,
        expression: column.expression,
        is_computed: column.place.is_none(),
        data_type: String::new(),
    });
    let (shown, condition): (Vec<Shown>, _) = (shown.collect(), mapping.condition.clone());
    let names: Vec<&str> = shown.iter().map(|column| column.name.as_str()).collect();
    let layout = Layout::of(mapping, &names)?;
    table.projection = Some(Arc::new(Projection {
        inputs,
        shown,
        condition,
        needed,
        read: read.clone(),
        layout,
        history: mapping.history()?,
    }));
    Ok(())
}

impl MirrorTable {
    /// Whether a mapped table in this form has the rows that it has in another one.
    pub fn shows_the_same(&self, other: &MirrorTable) -> bool {
        let (Some(one), Some(two)) = (&self.projection, &other.projection) else { return false };
        let needed = |table: &MirrorTable, projection: &Projection| -> BTreeSet<(String, String, Option<usize>)> {
            let columns = table.columns.iter().enumerate().zip(&projection.inputs);
            let columns = columns.map(|((place, column), input)| {
                let key = table.key.iter().position(|key| *key == place);
                (input.to_ascii_lowercase(), column.column_type.to_string(), key)
            });
            columns.filter(|(input, ..)| projection.needed.contains(input)).collect()
        };
        let names = self.name.eq_ignore_ascii_case(&other.name) && self.key_is_rowid == other.key_is_rowid;
        names && (&one.shown, &one.condition) == (&two.shown, &two.condition) && needed(self, one) == needed(other, two)
    }
}

/// Rows are found by their keys, and where a condition leaves some out, a key that is like theirs must not be taken for it.
fn check_key(mapping: &Mapping, table: &MirrorTable) -> Result<(), Complaint> {
    if mapping.soft_deletes.is_some() && table.key_is_rowid && table.key_columns().all(|key| key.source == ROWID_COLUMN)
    {
        let message = "the table has no primary key, so VACUUM may renumber its rows: declare one, or use history";
        return Err(Complaint::new("soft_deletes", message));
    }
    match table.key_columns().find(|column| column.declared.trim().is_empty()) {
        Some(MirrorColumn { source, .. }) if mapping.condition.is_some() && !table.key_is_rowid => {
            let message = format!(
                "the key's column {source} has no type, so that 1 and '1' are two rows in SQLite and one here: leave where out"
            );
            Err(Complaint::new("where", message))
        }
        _ => Ok(()),
    }
}

/// Names that stand for themselves must be those of columns: one that was left out and is called otherwise now would be shown.
fn check_names(mapping: &Mapping, table: &str, inputs: &[String]) -> Result<(), Complaint> {
    let is_known = |name: &str| inputs.iter().any(|input| input.eq_ignore_ascii_case(name));
    let lists = [("columns", &mapping.columns), ("exclude", &mapping.exclude)];
    let listed = lists.into_iter().flat_map(|(key, names)| names.iter().map(move |name| (key.to_string(), name)));
    let listed = listed.filter(|(_, name)| !name.contains(['*', '?']));
    let mut named = listed.chain(mapping.rename.0.iter().map(|(from, _)| (format!("rename.{from}"), from)));
    match named.find(|(_, name)| !is_known(name)) {
        None => Ok(()),
        Some((key, name)) => {
            let known = inputs.join(", ");
            Err(Complaint::new(key, format!("{table} has no column {name}, only {known}")))
        }
    }
}

/// The columns that a mapping chooses and computes.
fn columns(mapping: &Mapping, table: &MirrorTable, inputs: &[String]) -> Result<Vec<Column>, Complaint> {
    let chosen = mapping.chosen();
    let mut columns = Vec::new();
    for (place, input) in inputs.iter().enumerate() {
        let renamed = mapping.rename.get(input);
        let named_by = renamed.map(|_| format!("rename.{input}"));
        if table.in_key(place) || chosen.has(input) {
            let name = renamed.unwrap_or(input).to_string();
            columns.push(Column { name, named_by, place: Some(place), expression: quote(input) });
        } else if let Some(key) = named_by {
            return Err(Complaint::new(
                key,
                format!("columns and exclude leave {input} out: choose it, or don't rename it"),
            ));
        }
    }
    for (name, expression) in &mapping.computed.0 {
        let named_by = Some(format!("computed.{name}"));
        let column = Column { name: name.clone(), named_by, place: None, expression: expression.clone() };
        let same = columns.iter().position(|other| other.name.eq_ignore_ascii_case(name) && other.named_by.is_none());
        match same {
            Some(at) if columns[at].place.is_some_and(|place| table.in_key(place)) => {
                let message = format!(
                    "{name} is in the key of {}, by which changed rows are found, and stays as it is: give the expression \
                     another name",
                    table.source
                );
                return Err(Complaint::new(format!("computed.{name}"), message));
            }
            Some(at) => columns[at] = column,
            None => columns.push(column),
        }
    }
    Ok(columns)
}

/// The columns with names that the table can have. What the user has named is called so, or refused.
fn name_columns(mut columns: Vec<Column>, reserved: &Names) -> Result<Vec<Column>, Complaint> {
    let mut names = reserved.clone();
    for column in columns.iter().filter(|column| column.named_by.is_some()) {
        let others = columns.iter().filter(|other| other.name.eq_ignore_ascii_case(&column.name)).count();
        if others > 1 || names.claim(&column.name) != column.name {
            let key = column.named_by.clone().unwrap_or_default();
            let message = match others {
                ..=1 => format!("a column can't be called '{}' here: choose another name", column.name),
                _ => format!("there is another column {}: rename or exclude it", column.name),
            };
            return Err(Complaint::new(key, message));
        }
    }
    for column in columns.iter_mut().filter(|column| column.named_by.is_none()) {
        column.name = names.claim(&column.name);
    }
    Ok(columns)
}

#[cfg(test)]
#[path = "mapped_table_tests.rs"]
mod tests;
