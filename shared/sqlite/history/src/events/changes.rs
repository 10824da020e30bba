//! Lists the changes of one step, in the order in which a consumer applies them.
//!
//! The [`Publication`] says which tables the consumer receives.

use std::collections::VecDeque;
use std::sync::Arc;

use maniac_diff::match_changed;
use maniac_sqlite_format::Table;

use super::position::StepOrigin;
use super::publication::Publication;
use super::rows::{Change, ChangeKind, ChangesetRows};
use super::scan::{DatabaseVersion, TableScan};
use super::selection::TableSelection;
use super::table::EventTable;
use crate::HistoryError;
use crate::pieces::Pieces;

/// A source of changes within a step.
enum ChangeSource {
    One(Change),
    Scan(TableScan),
    Changeset(ChangesetRows),
}

/// Returns the change of a table's definition. `members` is its part of the event's JSON.
fn schema_change(table: &Arc<EventTable>, members: String) -> ChangeSource {
    ChangeSource::One(Change {
        table: table.clone(),
        kind: ChangeKind::Schema(members),
    })
}

/// The remaining changes of a step. Rows are read on demand.
#[derive(Default)]
pub(crate) struct Changes {
    /// The changes that have been read, but not returned yet.
    ready: VecDeque<Change>,
    /// The sources that have further changes, in order.
    parts: VecDeque<ChangeSource>,
}

impl Changes {
    /// Returns the definitions of all tables, and then their rows.
    pub(crate) fn of_snapshot(
        publication: &mut Publication,
        state: &DatabaseVersion,
        origin: &StepOrigin,
    ) -> Changes {
        let tables: Vec<_> = state
            .schema
            .tables
            .iter()
            .filter_map(|table| publication.table(table))
            .collect();
        // `defined(None)` describes a CREATE, because there is no earlier table to alter.
        let mut parts: VecDeque<_> = tables
            .iter()
            .map(|table| schema_change(table, table.defined(None)))
            .collect();
        // A snapshot of the schema alone has no rows.
        let tables_with_rows = if *origin == StepOrigin::Schema {
            &[]
        } else {
            &tables[..]
        };
        for table in tables_with_rows {
            // The consumer still has outdated rows, so truncate the table first.
            if *origin == StepOrigin::Replacement {
                let kind = ChangeKind::Data {
                    op: "t",
                    key: table.empty_key(),
                    before: None,
                    after: None,
                };
                parts.push_back(ChangeSource::One(Change {
                    table: table.clone(),
                    kind,
                }));
            }
            parts.push_back(ChangeSource::Scan(TableScan::new(state, table, "r")));
        }
        Changes {
            parts,
            ..Changes::default()
        }
    }

    /// Drops the tables that only the `previous` selection has, and creates those that it lacks.
    /// With `has_rows`, their rows are deleted or sent too.
    pub(crate) fn of_selection(
        publication: &Publication,
        state: &DatabaseVersion,
        previous: &TableSelection,
        has_rows: bool,
    ) -> Changes {
        let mut parts = VecDeque::new();
        let is_selected = |table: &Table| publication.selection().includes(&table.name);
        let changed = state
            .schema
            .tables
            .iter()
            .filter(|table| is_selected(table) != previous.includes(&table.name));
        for table in changed.filter_map(|table| publication.describe(table)) {
            if is_selected(&table.definition) {
                parts.push_back(schema_change(&table, table.defined(None)));
                if has_rows {
                    parts.push_back(ChangeSource::Scan(TableScan::new(state, &table, "r")));
                }
            } else {
                if has_rows {
                    parts.push_back(ChangeSource::Scan(TableScan::new(state, &table, "d")));
                }
                parts.push_back(schema_change(&table, table.dropped()));
            }
        }
        Changes {
            parts,
            ..Changes::default()
        }
    }

    /// Returns the changes of a transaction. `before` is given if the schema has changed.
    ///
    /// The rows of a dropped table are deleted, so that its topic has no stale keys. A table that
    /// moves to another topic or to other keys is dropped and created with all its rows.
    pub(crate) fn of_transaction(
        publication: &mut Publication,
        before: Option<&DatabaseVersion>,
        after: DatabaseVersion,
        mut pieces: Pieces,
    ) -> Changes {
        // The order is: deletions and drops, new definitions, scanned rows, and the changeset.
        let mut parts = VecDeque::new();
        let mut definitions = Vec::new();
        let mut scans = Vec::new();
        let mut skipped = Vec::new();
        if let Some(before) = before {
            for pair in match_changed(&before.schema, &after.schema) {
                let mut published = |table: &Option<Arc<Table>>| {
                    table.as_ref().and_then(|table| publication.table(table))
                };
                let old = published(&pair.old);
                let new = published(&pair.new);
                // The table keeps its topic and its keys, so its messages can be updated.
                if let (Some(old), Some(new)) = (&old, &new)
                    && new.continues(old, &pair)
                {
                    if old.definition.sql != new.definition.sql {
                        definitions.push(schema_change(new, new.defined(Some(&pair))));
                    }
                    // The rows' JSON has other members now, so send every row again. `except`
                    // concerns the rows that both versions have: the first scan skips them and
                    // deletes the rest, and the second updates them and creates the rest.
                    if new.reshapes(old) {
                        parts.push_back(ChangeSource::Scan(
                            TableScan::new(before, old, "d").except(&after, new),
                        ));
                        scans.push(ChangeSource::Scan(
                            TableScan::new(&after, new, "c").except(before, old),
                        ));
                        skipped.push(new.definition.name.to_string());
                    }
                    continue;
                }
                if let Some(old) = &old {
                    parts.push_back(ChangeSource::Scan(TableScan::new(before, old, "d")));
                    parts.push_back(schema_change(old, old.dropped()));
                }
                if let Some(new) = &new {
                    definitions.push(schema_change(new, new.defined(None)));
                    scans.push(ChangeSource::Scan(TableScan::new(&after, new, "c")));
                    skipped.push(new.definition.name.to_string());
                }
            }
        }
        parts.extend(definitions.into_iter().chain(scans));

        // Leave out the rows of tables that are scanned, or are not published.
        pieces.narrow(|name| {
            !skipped.iter().any(|skipped| skipped == name)
                && after
                    .schema
                    .table(name)
                    .is_none_or(|table| publication.table(table).is_some())
        });
        parts.push_back(ChangeSource::Changeset(ChangesetRows::new(
            pieces,
            after.snapshot,
            after.schema,
            skipped,
        )));
        Changes {
            parts,
            ..Changes::default()
        }
    }

    /// Returns true if another change follows.
    pub(crate) fn has_next(&mut self, publication: &mut Publication) -> Result<bool, HistoryError> {
        while self.ready.is_empty() {
            let has_more = match self.parts.front_mut() {
                None => return Ok(false),
                // A single change needs no reading, and is queued below.
                Some(ChangeSource::One(_)) => false,
                Some(ChangeSource::Scan(scan)) => scan.read(&mut self.ready)?,
                Some(ChangeSource::Changeset(rows)) => rows.read(publication, &mut self.ready)?,
            };
            if !has_more {
                let finished = self.parts.pop_front();
                if let Some(ChangeSource::One(change)) = finished {
                    self.ready.push_back(change);
                }
            }
        }
        Ok(true)
    }

    pub(crate) fn next(
        &mut self,
        publication: &mut Publication,
    ) -> Result<Option<Change>, HistoryError> {
        self.has_next(publication)?;
        Ok(self.ready.pop_front())
    }
}
