//! Lists the changes of one step, in the order in which a consumer applies them.

use std::collections::VecDeque;
use std::sync::Arc;

use maniac_diff::match_changed;
use maniac_sqlite_format::Table;

use super::position::Origin;
use super::publication::Publication;
use super::rows::{Change, ChangeKind, ChangesetRows};
use super::scan::{State, TableScan};
use super::selection::TableSelection;
use super::table::EventTable;
use crate::HistoryError;
use crate::pieces::Pieces;

enum Part {
    One(Change),
    Scan(TableScan),
    Changeset(ChangesetRows),
}

fn schema_change(table: &Arc<EventTable>, members: String) -> Part {
    Part::One(Change {
        table: table.clone(),
        kind: ChangeKind::Schema(members),
    })
}

/// The remaining changes of a step. Rows are read on demand.
#[derive(Default)]
pub(crate) struct Changes {
    ready: VecDeque<Change>,
    parts: VecDeque<Part>,
}

impl Changes {
    /// Returns the definitions of all tables, and then their rows.
    pub(crate) fn of_snapshot(
        publication: &mut Publication,
        state: &State,
        origin: &Origin,
    ) -> Changes {
        let tables: Vec<_> = state
            .schema
            .tables
            .iter()
            .filter_map(|table| publication.table(table))
            .collect();
        let mut parts: VecDeque<_> = tables
            .iter()
            .map(|table| schema_change(table, table.defined(None)))
            .collect();
        for table in tables.iter().filter(|_| *origin != Origin::Schema) {
            if *origin == Origin::Replacement {
                let kind = ChangeKind::Data {
                    op: "t",
                    key: table.empty_key(),
                    before: None,
                    after: None,
                };
                parts.push_back(Part::One(Change {
                    table: table.clone(),
                    kind,
                }));
            }
            parts.push_back(Part::Scan(TableScan::new(state, table, "r")));
        }
        Changes {
            parts,
            ..Changes::default()
        }
    }

    /// Drops the tables that only the `previous` selection has, and creates those that it lacks.
    pub(crate) fn of_selection(
        publication: &Publication,
        state: &State,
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
            let scan = |op| has_rows.then(|| Part::Scan(TableScan::new(state, &table, op)));
            let both = if is_selected(&table.definition) {
                [Some(schema_change(&table, table.defined(None))), scan("r")]
            } else {
                [scan("d"), Some(schema_change(&table, table.dropped()))]
            };
            parts.extend(both.into_iter().flatten());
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
        before: Option<&State>,
        after: State,
        mut pieces: Pieces,
    ) -> Changes {
        let mut parts = VecDeque::new();
        let mut definitions = Vec::new();
        let mut scans = Vec::new();
        let mut skipped = Vec::new();
        let pairs = before.into_iter().flat_map(|before| {
            match_changed(&before.schema, &after.schema)
                .into_iter()
                .map(move |pair| (before, pair))
        });
        for (before, pair) in pairs {
            let mut published = |table: &Option<Arc<Table>>| {
                table.as_ref().and_then(|table| publication.table(table))
            };
            let old = published(&pair.old);
            let new = published(&pair.new);
            if let (Some(old), Some(new)) = (&old, &new)
                && new.continues(old, &pair)
            {
                if old.definition.sql != new.definition.sql {
                    definitions.push(schema_change(new, new.defined(Some(&pair))));
                }
                if new.reshapes(old) {
                    parts.push_back(Part::Scan(
                        TableScan::new(before, old, "d").except(&after, new),
                    ));
                    scans.push(Part::Scan(
                        TableScan::new(&after, new, "c").except(before, old),
                    ));
                    skipped.push(new.definition.name.clone());
                }
                continue;
            }
            if let Some(old) = &old {
                parts.push_back(Part::Scan(TableScan::new(before, old, "d")));
                parts.push_back(schema_change(old, old.dropped()));
            }
            if let Some(new) = &new {
                definitions.push(schema_change(new, new.defined(None)));
                scans.push(Part::Scan(TableScan::new(&after, new, "c")));
                skipped.push(new.definition.name.clone());
            }
        }
        parts.extend(definitions.into_iter().chain(scans));
        pieces.narrow(|name| {
            !skipped.iter().any(|skipped| skipped == name)
                && after
                    .schema
                    .table(name)
                    .is_none_or(|table| publication.table(table).is_some())
        });
        parts.push_back(Part::Changeset(ChangesetRows::new(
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
                Some(Part::One(_)) => false,
                Some(Part::Scan(scan)) => scan.read(&mut self.ready)?,
                Some(Part::Changeset(rows)) => rows.read(publication, &mut self.ready)?,
            };
            if !has_more && let Some(Part::One(change)) = self.parts.pop_front() {
                self.ready.push_back(change);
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
