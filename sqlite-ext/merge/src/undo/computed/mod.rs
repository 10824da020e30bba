//! Checks that this SQLite computes the generated values and index entries that the application's
//! SQLite does, before it writes them to a followed file.
//!
//! Releases of SQLite differ in `round()`, in dates and in the text of a real number. An index
//! entry that the application computes differently is corruption to it. See
//! docs/design/merges.md#undo.

mod formula;
mod operations;
#[cfg(test)]
mod tests;

use maniac_base::Value;
use maniac_changeset::Target;
use maniac_history::columns;
use maniac_sql::Name;
use maniac_sqlite_format::{Schema, TableKind};
use maniac_sqlite_host::Connection;
use maniac_sqlite_host::private_connection::to_snapshot;
use maniac_store::Snapshot;

use self::formula::{Formula, RowKey};
use crate::error::Result;
use crate::planner::changes;
use crate::schema_cache::schema_of;

/// Returns the tables that have a stored generated column, or an index that SQLite must compute.
pub(super) fn tables_with_formulas(snapshot: &Snapshot) -> Result<Vec<Name>> {
    let formulas = Formulas::read(snapshot)?.formulas;
    Ok(formulas.into_iter().map(|formula| formula.table).collect())
}

/// Returns the reason if the change from `old` to `new` needs a value that this SQLite may compute
/// differently. The application has written `old`, and also `restored` if that is given.
pub(super) fn doubt(
    old: &Snapshot,
    new: &Snapshot,
    restored: Option<&Snapshot>,
) -> Result<Option<String>> {
    let comparison = Comparison {
        old: Formulas::read(old)?,
        new: Formulas::read(new)?,
        restored: restored.map(Formulas::read).transpose()?,
    };

    // A new formula, or one of a rebuilt table, has been computed for every row.
    let schemas = [schema_of(old)?, schema_of(new)?];
    for formula in &comparison.new.formulas {
        let [old_table, new_table] = schemas
            .each_ref()
            .map(|schema| schema.table(&formula.table));
        let is_rebuilt = old_table.map(|table| table.root) != new_table.map(|table| table.root);
        if is_rebuilt || comparison.old.find(formula).is_none() {
            for key in formula.keys(&comparison.new.db)? {
                if let Some(reason) = comparison.check_written(formula, &key)? {
                    return Ok(Some(reason));
                }
            }
        }
    }

    let mut doubt = None;
    let (changed, _) = changes(old, new)?;
    changed.try_for_each(&mut |header, change| {
        if doubt.is_none() {
            let mut key = RowKey::default();
            let values = change.keyed().values();
            for (n, (name, value)) in columns(&schemas[1], &header)
                .into_iter()
                .zip(values)
                .enumerate()
            {
                if header.is_key(n) {
                    key.columns.push(name);
                    key.values
                        .push(value.map_or(Value::Null, Value::into_owned));
                }
            }
            doubt = comparison.check_row(Target::of(&header).table, &key)?;
        }
        Ok(())
    })?;
    Ok(doubt)
}

/// A version of the database, and its formulas.
struct Formulas {
    db: Connection,
    formulas: Vec<Formula>,
}

impl Formulas {
    fn read(snapshot: &Snapshot) -> Result<Formulas> {
        Formulas::of_schema(to_snapshot(snapshot)?, &*schema_of(snapshot)?)
    }

    fn of_schema(db: Connection, schema: &Schema) -> Result<Formulas> {
        let mut formulas = Vec::new();
        for table in schema
            .tables
            .iter()
            .filter(|table| table.kind == TableKind::Ordinary)
        {
            formulas.extend(Formula::of_table(&db, table)?);
        }
        Ok(Formulas { db, formulas })
    }

    /// Returns this version's formula with the table and the expressions of `other`.
    fn find(&self, other: &Formula) -> Option<&Formula> {
        self.formulas
            .iter()
            .find(|formula| formula.computes_same(other))
    }

    fn of_table<'f>(&'f self, table: &'f str) -> impl Iterator<Item = &'f Formula> {
        self.formulas
            .iter()
            .filter(move |formula| formula.table.is_spelled(table))
    }
}

/// The versions before and after a change, and the one that an undo restores.
struct Comparison {
    old: Formulas,
    new: Formulas,
    restored: Option<Formulas>,
}

impl Comparison {
    /// Checks the values that a change of one row removes, and those that it writes.
    fn check_row(&self, table: &str, key: &RowKey) -> Result<Option<String>> {
        for formula in self.old.of_table(table) {
            // The rows of a dropped table or index are not removed one by one.
            if self.new.find(formula).is_some() && !formula.is_reproduced(&self.old.db, key)? {
                return Ok(Some(mismatch(formula, key)));
            }
        }
        for formula in self.new.of_table(table) {
            if let Some(reason) = self.check_written(formula, key)? {
                return Ok(Some(reason));
            }
        }
        Ok(None)
    }

    /// Checks a new value against one that the application has computed from the same inputs.
    fn check_written(&self, formula: &Formula, key: &RowKey) -> Result<Option<String>> {
        let Some(inputs) = formula.inputs_of(&self.new.db, key)? else {
            return Ok(None);
        };
        for version in self.restored.iter().chain([&self.old]) {
            if let Some(original) = version.find(formula)
                && original.inputs_of(&version.db, key)?.as_ref() == Some(&inputs)
            {
                let is_reproduced = original.is_reproduced(&version.db, key)?;
                return Ok((!is_reproduced).then(|| mismatch(formula, key)));
            }
        }
        // The application has never computed this value.
        if !formula.is_portable(&self.new.db, key, &inputs)? {
            return Ok(Some(format!(
                "its {} needs a new value for the row {key}, which another release of SQLite may compute \
                 differently",
                formula.description
            )));
        }
        Ok(None)
    }
}

fn mismatch(formula: &Formula, key: &RowKey) -> String {
    format!(
        "SQLite {}, which this program has, computes its {} differently from the application's SQLite for the row \
         {key}",
        rusqlite::version(),
        formula.description
    )
}
