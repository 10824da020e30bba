//! Reads from a table's triggers how they compute the documents of an index.
//!
//! A merge runs no triggers, so it evaluates their expressions itself.

use maniac_changeset::Op;
use maniac_sql::{Name, Sql, sql};

use super::index::ROWID;
use crate::trigger::{InsertedRow, InsertedValue, Trigger};

/// A statement in a trigger that inserts a document.
pub(crate) struct Insert {
    /// True if an INSERT fires the trigger.
    pub is_on_insert: bool,
    /// The trigger's WHEN clause.
    when: Option<Sql>,
    /// The columns that the statement names.
    targets: Vec<Name>,
    /// The expression for each of them.
    values: Vec<InsertedValue>,
    /// The clauses of a SELECT after its expressions.
    clauses: Sql,
}

/// Returns [`ROWID`] for any name of a rowid, and any other name as it is.
pub(crate) fn canonical(name: &str) -> Name {
    let name = Name::from(name);
    if name == "rowid" || name == "oid" {
        ROWID.into()
    } else {
        name
    }
}

/// Returns the statements of a trigger that insert documents into `index`, which has `columns`.
pub(crate) fn inserts(trigger: &Trigger, index: &str, columns: &[String]) -> Vec<Insert> {
    let all = Vec::from_iter(columns.iter().map(|name| canonical(name)));
    // FTS3 and FTS4 call the rowid `docid`, unless a column has that name.
    let target = |name: &Name| {
        if name == "docid" && !all.contains(name) {
            ROWID.into()
        } else {
            canonical(name)
        }
    };
    let mut inserts = Vec::new();
    for write in &trigger.writes {
        if write.table != index {
            continue;
        }
        // Only a statement with a single list of expressions can be evaluated for one row.
        let Some(InsertedRow {
            columns,
            values,
            clauses,
        }) = write.row.clone()
        else {
            continue;
        };
        let targets = match columns {
            Some(names) => names.iter().map(target).collect(),
            None => all.clone(),
        };
        // A value for the column that has the index's name is a command, and not a document.
        if targets.contains(&canonical(index)) || values.len() != targets.len() {
            continue;
        }
        inserts.push(Insert {
            is_on_insert: trigger.event == Some(Op::Insert),
            when: trigger.when.clone(),
            targets,
            values,
            clauses,
        });
    }
    inserts
}

impl Insert {
    /// Returns the expression that the statement gives for `target`.
    pub(crate) fn value(&self, target: &str) -> Option<&InsertedValue> {
        self.targets
            .iter()
            .position(|name| *name == canonical(target))
            .map(|at| &self.values[at])
    }

    /// Returns an expression for the value of `target`.
    pub(crate) fn formula(&self, target: &str) -> Sql {
        sql!(
            "(SELECT {} {})",
            self.value(target)
                .map_or(Sql::new("NULL"), |value| value.sql.clone()),
            self.clauses
        )
    }

    /// Returns an expression that is true if a new row gets a document.
    pub(crate) fn condition(&self) -> Sql {
        // The WHEN clause of another trigger is about the change, and may read `old`.
        let when = match &self.when {
            Some(when) if self.is_on_insert => when.clone(),
            _ => Sql::new("1"),
        };
        sql!("({when}) AND EXISTS (SELECT 1 {})", self.clauses)
    }

    /// Returns true if both statements give a row's document the same values.
    pub(crate) fn has_values_of(&self, other: &Insert, columns: &[String]) -> bool {
        columns.iter().all(|column| {
            let [one, other] = [self, other].map(|insert| {
                insert
                    .value(column)
                    .map(|value| value.sql.to_ascii_lowercase())
            });
            one == other
        })
    }
}
