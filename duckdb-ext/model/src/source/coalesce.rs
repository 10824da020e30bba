//! Decides which consecutive commits can form one batch.
//!
//! A batch applies all schema changes first, then table loads, then row changes. Row changes that
//! precede an ALTER of their table would have the wrong columns, so the batch ends before that
//! ALTER. Tables that the batch creates or drops are exempt: they are loaded at the batch's last
//! version, or have no rows.
//!
//! The sink may also be unable to rename a table that the same transaction has altered.

use std::collections::HashSet;

use super::{Commit, TableChange};
use crate::sql::Name;

/// The tables that the commits of a growing batch have changed.
#[derive(Default)]
pub struct Coalesce {
    /// Whether the target can rename a table in the transaction that has altered it.
    renames_altered: bool,
    /// Tables that the batch creates, by their latest names.
    created: HashSet<Name>,
    /// Existing tables whose rows the batch changes.
    written: HashSet<Name>,
    /// Existing tables that the batch renames or alters.
    altered: HashSet<Name>,
}

impl Coalesce {
    /// Starts an empty batch. `renames_altered` is the target's property of that name.
    pub fn new(renames_altered: bool) -> Coalesce {
        Coalesce {
            renames_altered,
            ..Coalesce::default()
        }
    }

    /// Adds the commit and returns true, or returns false if it must start a new batch.
    pub fn takes(&mut self, commit: &Commit) -> bool {
        let changes = commit.schema.as_deref().unwrap_or_default();
        let fits = |change: &TableChange| match (&change.before, &change.after) {
            // The commit alters or renames an existing table.
            (Some(before), Some(after)) => {
                let is_rename_after_alter = *before != after.name && self.altered.contains(before);
                (self.renames_altered || !is_rename_after_alter) && !self.written.contains(before)
            }
            // Creating or dropping a table never ends a batch.
            _ => true,
        };
        if !changes.iter().all(fits) {
            return false;
        }

        // Remove all old names before adding new ones, because tables may swap names.
        let mut created = Vec::new();
        for change in changes {
            // A table that the batch has created stays a created one when it is altered or renamed.
            let is_created = match &change.before {
                Some(before) => {
                    self.written.remove(before);
                    self.altered.remove(before);
                    self.created.remove(before)
                }
                None => true,
            };
            created.push(is_created);
        }
        for (change, is_created) in changes.iter().zip(created) {
            if let Some(after) = &change.after {
                let names = if is_created {
                    &mut self.created
                } else {
                    &mut self.altered
                };
                names.insert(after.name.clone());
            }
        }

        for name in commit.changed_tables() {
            if !self.created.contains(name) {
                self.written.insert(name.clone());
            }
        }
        true
    }
}

/// Splits commits so that each one with a schema change is alone in its slice.
pub fn split_at_schema_changes(commits: &[Commit]) -> impl Iterator<Item = &[Commit]> {
    commits.chunk_by(|a, b| a.schema.is_none() && b.schema.is_none())
}

#[cfg(test)]
mod tests {
    use maniac_base::Version;

    use super::*;
    use crate::source::{SourceTable, TableChanges};

    /// Builds a commit: `a>b` renames or alters, `>b` creates, `a>` drops, and `a` changes rows.
    fn commit(what: &str) -> Commit {
        let table = |name: &str| SourceTable {
            name: name.into(),
            columns: Vec::new(),
            key: Vec::new(),
            key_is_rowid: true,
            is_virtual: false,
            schema_rowid: 0,
        };
        let some = |name: &str| (!name.is_empty()).then(|| Name::from(name));
        let change = |(before, after): (&str, &str)| TableChange {
            before: some(before),
            after: some(after).as_deref().map(table),
        };
        let schema: Vec<TableChange> = what
            .split(' ')
            .filter_map(|word| word.split_once('>'))
            .map(change)
            .collect();
        let rows = |name: &str| TableChanges {
            table: name.into(),
            key: Vec::new(),
            rows: Vec::new(),
        };
        Commit {
            version: Version(1),
            first: Version(1),
            transactions: 1,
            time_ms: 0,
            spans_gap: false,
            is_resync: false,
            schema: (!schema.is_empty()).then_some(schema),
            unreadable: None,
            tables: what
                .split(' ')
                .filter(|word| !word.contains('>'))
                .map(rows)
                .collect(),
            unkeyed: Vec::new(),
            left_out: Vec::new(),
            in_pieces: Vec::new(),
        }
    }

    /// Returns the length of the first batch.
    fn taken(commits: &[&str]) -> usize {
        let mut joining = Coalesce::new(false);
        commits
            .iter()
            .take_while(|what| joining.takes(&commit(what)))
            .count()
    }

    #[test]
    fn rows_in_an_older_shape_end_a_batch() {
        assert_eq!(taken(&["a", "b>b", "b", "a>a"]), 3);
        assert_eq!(taken(&["a", "a>c"]), 1);
        assert_eq!(
            taken(&["a a>a", "a>a"]),
            1,
            "the commit's own rows are in the shape after it"
        );
    }

    #[test]
    fn a_table_that_was_altered_is_not_renamed() {
        assert_eq!(taken(&["a>a", "a>a", "b>c", "c>c", "a>b"]), 4);
        assert_eq!(taken(&["a>a", "a>", "b>a", "a>c"]), 3);
        assert_eq!(
            taken(&[">a", "a>a", "a>b", "b>a"]),
            4,
            "it is made when its last name is known"
        );
        let mut joining = Coalesce::new(true);
        assert!(
            ["a>a", "a>b"]
                .iter()
                .all(|what| joining.takes(&commit(what))),
            "unless the target can do that"
        );
    }

    #[test]
    fn what_a_batch_makes_or_drops_may_change() {
        assert_eq!(
            taken(&[">a", "a", "a>a", "a", "a>b", "b", "b>", ">b", "b"]),
            9
        );
        assert_eq!(taken(&["a", "a>", ">a", "a", "a>c"]), 5);
        assert_eq!(taken(&[">a", "b", "a>b b>a", "b"]), 2, "b had rows");
        assert_eq!(
            taken(&[">a", "a", "a>b b>a", "b", "b>b", "a", "a>a"]),
            6,
            "a is what was b"
        );
    }

    #[test]
    fn parts_are_runs_or_changes_of_the_schema() {
        let commits: Vec<Commit> = ["a", "b", ">c", ">d", "c", "a"].map(commit).into();
        assert_eq!(
            split_at_schema_changes(&commits)
                .map(<[_]>::len)
                .collect::<Vec<_>>(),
            [2, 1, 1, 2]
        );
    }
}
