//! Finds later writes to the values that an undo changes.
//!
//! A three-way merge accepts a value that both sides have changed alike. An undo must not: if a
//! mistake lowers a count from 5 to 4, and a later insert raises it to 5, the right count is 6.

use std::collections::HashMap;

use maniac_base::{Value, Version};
use maniac_changeset::{Op, Target};
use maniac_diff::match_tables;
use maniac_history::{columns, difference_in_pieces, row};
use maniac_sqlite_format::Schema;
use maniac_store::{Snapshot, StoreError};

use super::scope::Scope;
use crate::error::Result;
use crate::key_filter::KeyFilter;
use crate::planner::diff::Diff;
use crate::planner::diff::scan::recent_changes;
use crate::planner::rows::reused_keys::{ReusedKeys, RowId};
use crate::rules::Rules;
use crate::schema_cache::schema_of;
use crate::spool::defined;
use crate::spool::{Spool, each};
use crate::three_way::ThreeWay;

/// The last update of one column of a row.
pub(crate) struct ColumnWrite {
    pub column: String,
    pub version: Version,
    pub value: Value<'static>,
}

/// The last version that has written a row in each way.
#[derive(Default)]
pub(crate) struct Writes {
    pub inserted: Option<Version>,
    pub deleted: Option<Version>,
    /// The updated columns with their last values, the most recent one last.
    pub updated: Vec<ColumnWrite>,
    /// The values of the last write, as JSON.
    pub newest: Option<String>,
}

/// The later writes to the rows that an undo may change.
pub(crate) struct LaterWrites {
    /// The rows that the undo changes or refers to. Writes to other rows are skipped.
    relevant: KeyFilter,
    pub rows: HashMap<RowId, Writes>,
    pub reused: ReusedKeys,
    /// The names that renamed tables have in the undo's changes.
    aliases: HashMap<String, String>,
    /// False while changes are read only for their reused keys.
    records_writes: bool,
}

impl LaterWrites {
    /// Reads the writes from the base to our side, for an undo's changes and increments. They come
    /// from the log if the scope asks for that and it is retained, and otherwise from the net
    /// changes.
    /// Returns `None` if nothing has been committed since the base.
    pub(crate) fn read(
        diff: &Diff<'_>,
        increments: &Spool,
        scope: &Scope,
        rules: &Rules,
    ) -> Result<Option<LaterWrites>> {
        let Diff {
            snapshots: ThreeWay { base, ours, theirs },
            schemas,
            ours: net,
            theirs: changes,
            ..
        } = diff;
        if base.version() == ours.version() {
            return Ok(None);
        }

        let mut writes = LaterWrites {
            // Each change also adds the rows that it refers to, so the filter gets twice the room.
            relevant: KeyFilter::with_capacity(2 * changes.rows() + increments.rows()),
            rows: HashMap::new(),
            reused: ReusedKeys::new(theirs, &schemas.theirs, rules)?,
            aliases: HashMap::new(),
            records_writes: false,
        };
        if !scope.ignores_foreign_keys {
            // Also count the columns that have no foreign key, but are named like references.
            writes.reused.guess_references(&schemas.theirs);
        }
        for spool in [changes, increments] {
            spool.for_each(&mut |header, change| {
                writes.relevant.insert(&(header.name, change.key(&header)));
                for parent in writes.reused.parents(&header, &change) {
                    writes.relevant.insert(&parent);
                }
            })?;
        }

        // The undone versions may have renamed tables, and the later writes use the new names.
        writes.follow_renames(&schemas.theirs, &schemas.base);
        if scope.is_revert && scope.table.is_some() {
            // The reverted versions may have deleted a parent row that is not selected, so read
            // them for their reused keys too.
            let (reverted, _) = recent_changes(theirs.original(), base)?;
            writes.add_all(&reverted, &schemas.base, base.version())?;
        }

        // The log is always read for the reused keys, which the net changes do not show. Its writes
        // count too in a followed file, where a value that was changed back is a conflict.
        writes.records_writes = scope.is_of_file;
        let is_logged = writes.add_log(base, ours)?;
        if !is_logged {
            writes.follow_renames(&schemas.base, &schemas.ours);
        }
        // The net changes serve if the log is pruned, or if a value that was changed back is no
        // conflict.
        if !is_logged || !scope.is_of_file {
            writes.records_writes = true;
            writes.add_all(net, &schemas.ours, ours.version())?;
        }
        // Merges and undos move rows between ids in ways that their changes do not show.
        for (table, id) in &scope.reassigned_ids {
            writes.reused.reassign(table, *id, ours.version());
        }
        Ok(Some(writes))
    }

    /// Updates `aliases` for a change of the schema.
    fn follow_renames(&mut self, before: &Schema, after: &Schema) {
        let pairs = match_tables(before, after)
            .into_iter()
            .filter_map(|pair| pair.old.zip(pair.new));
        let names = pairs.map(|(old, new)| {
            let alias = self.aliases.get(old.name.as_str()).map(String::as_str);
            (new.name.to_string(), alias.unwrap_or(&old.name).to_owned())
        });
        self.aliases = names.filter(|(name, alias)| name != alias).collect();
    }

    fn add_all(&mut self, changes: &Spool, schema: &Schema, version: Version) -> Result<()> {
        for piece in changes.pieces() {
            self.add(&changes.read(piece)?, schema, version)?;
        }
        Ok(())
    }

    /// Reads the logged writes from `base` to `ours`. Returns false if the log is pruned.
    fn add_log(&mut self, base: &Snapshot, ours: &Snapshot) -> Result<bool> {
        let store = ours.store();
        let branch = ours.branch();
        let mut schema = schema_of(base)?;
        let entries = match store.entries(branch, base.version()) {
            Err(StoreError::HistoryPruned { .. }) => return Ok(false),
            entries => entries?,
        };
        for entry in entries.up_to(ours.version()).transactions() {
            let entry = match entry {
                Err(StoreError::HistoryPruned { .. }) => return Ok(false),
                entry => entry?,
            };
            // A `derived` entry omits its changesets, and `references` are only positions of rows.
            if entry.schema.is_empty() && !entry.derived && entry.references.is_none() {
                self.add(&entry.changeset, &schema, entry.version)?;
                continue;
            }

            // The entry does not list all its changes, so compare its two versions.
            let before = store.snapshot(branch, entry.base)?;
            let after = store.snapshot(branch, entry.version)?;
            let previous = std::mem::replace(&mut schema, schema_of(&after)?);
            self.follow_renames(&previous, &schema);
            let (_, pieces) = difference_in_pieces(&before, &after)?;
            for piece in pieces {
                self.add(&piece?, &schema, entry.version)?;
            }
        }
        Ok(true)
    }

    /// Records the changes of one version, as far as they concern the undo's rows.
    fn add(&mut self, changeset: &[u8], schema: &Schema, version: Version) -> Result<()> {
        each(changeset, |header, change| {
            let key = change.key(&header);
            // A table that is rebuilt in several transactions gets its old name by a rename, so a
            // change counts under both the alias and the current name.
            let alias = self.aliases.get(header.name).map(String::as_str);
            for name in [alias, Some(header.name)].into_iter().flatten() {
                if !self.relevant.may_contain(&(name, &key)) {
                    continue;
                }
                let id = (name.to_owned(), key.clone());
                self.reused.add(&id, &change, version);
                if !self.records_writes {
                    continue;
                }
                let writes = self.rows.entry(id).or_default();
                let names = columns(schema, &header);
                // This is `None` after a deletion.
                writes.newest = row(Target::of(&header).table, &names, &header, &change).new;
                match change.op {
                    Op::Insert => writes.inserted = Some(version),
                    Op::Delete => writes.deleted = Some(version),
                    Op::Update => {
                        for (n, value) in change.new.into_iter().flat_map(defined) {
                            writes.updated.retain(|write| write.column != names[n]);
                            writes.updated.push(ColumnWrite {
                                column: names[n].clone(),
                                version,
                                value: value.into_owned(),
                            });
                        }
                    }
                }
            }
        })
    }
}
