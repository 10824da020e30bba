//! Writes batches to the [hot tier](crate::tiered), and moves rows between it and the lake.
//!
//! The [`LakeInventory`] says which ranges may leave the hot tier, and each [`MergedTable`] records
//! which have.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet, VecDeque};
use std::sync::Arc;

use maniac_base::Version;

use super::marks;
use super::merged::MergedTable;
use super::recent::RecentChanges;
use crate::native::NativeSink;
use crate::netting::{Net, NetTable};
use crate::plain_keys::{changes_plain_keys, has_plain_keys};
use crate::ranges::{Ranges, rowid};
use crate::tiered::{LakeInventory, LakeTable, ReadCounter, TierLink, TieringKey};
use crate::upsert::{Outcome, Search};
use crate::{
    Batch, Changes, Connection, Drift, OldRows, Operation, SinkOperations, Storage, TransactionEnd,
    delta,
};
use maniac_duckdb_host::Handle;
use maniac_duckdb_host::sessions::Lease;
use maniac_model::error::{Error, Result};
use maniac_model::reload::ReloadReason;
use maniac_model::schema::{MirrorTable, Step, Tables, fit};
use maniac_model::source::{Commit, Row, RowChange, Source, now_ms};
use maniac_model::sql::{Name, Sql, sql};

/// Says whether a table needs another step of moving rows.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum TierMoveProgress {
    Finished,
    MayHaveMore,
}

/// Says where a hot tier gets the rows of a large table that it loads.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub enum LoadSource {
    /// From the lake, but only once that has the version to load.
    AwaitLake,
    /// From the lake as it is.
    #[default]
    Lake,
    /// From the store, because the lake is failing.
    Store,
}

/// The sink for a hot tier. Tables that are not merged with the lake are plain native tables.
pub struct TieredSink {
    pub(super) native: NativeSink,
    link: Arc<TierLink>,
    /// The merged tables by mirror name. `before` is the value to restore on rollback.
    pub(super) merged: Arc<BTreeMap<Name, MergedTable>>,
    before: Arc<BTreeMap<Name, MergedTable>>,
    /// The number of the lake's losses when the pinned snapshots were last found usable.
    checked_at: Option<u64>,
    recent: RecentChanges,
    /// The last version of the current batch.
    at: Version,
    /// The inventory being applied. `due` has the source names of the tables that may need a move.
    inventory: Option<Arc<LakeInventory>>,
    due: VecDeque<Name>,
    /// The same for materialized views, which move after the tables.
    due_views: BTreeSet<Name>,
    pub(super) lost_views: Vec<Name>,
    /// The merged tables whose hot tables may have many dead rows.
    bloated: HashSet<Name>,
    /// The tables whose keys may collide in the mirror's column types (see `marks`). They stay hot
    /// until they are reloaded.
    unmarkable: HashSet<Name>,
    load_source: LoadSource,
    /// The read counters, by merged table number.
    reads: HashMap<i64, Handle>,
}

impl TieredSink {
    pub(crate) fn new(
        native: NativeSink,
        merged: BTreeMap<Name, MergedTable>,
        link: Arc<TierLink>,
    ) -> TieredSink {
        let sink = TieredSink {
            native,
            link,
            merged: Arc::new(merged),
            before: Arc::default(),
            checked_at: None,
            recent: RecentChanges::default(),
            at: Version(0),
            inventory: None,
            due: VecDeque::new(),
            due_views: BTreeSet::new(),
            lost_views: Vec::new(),
            bloated: HashSet::new(),
            unmarkable: HashSet::new(),
            load_source: LoadSource::default(),
            reads: HashMap::new(),
        };
        sink.publish_pinned_snapshots();
        sink
    }

    /// Tells the lake tier which snapshots the views read, so that it does not expire them.
    fn publish_pinned_snapshots(&self) {
        let reading = self
            .merged
            .values()
            .filter(|merged| !merged.ranges.is_empty());
        self.link
            .pin(reading.map(|merged| merged.snapshot).collect());
    }

    /// Returns `tables` with each merged table replaced by its hot table.
    fn native_tables(&self, tables: &Tables) -> Tables {
        let mut native = tables.clone();
        for table in tables.iter() {
            if let Some(merged) = self.merged.get(&table.name) {
                native.add(merged.hot_table(table));
            }
        }
        native
    }

    /// Stores a merged table and creates its view. Reads are counted only if `source` is given.
    /// That is the table's name in the source.
    pub(super) fn create_view(
        &mut self,
        name: &Name,
        source: Option<&Name>,
        merged: MergedTable,
    ) -> Result<()> {
        let connection = self.native.connection();
        let read_counter = match source {
            Some(source) if self.link.tracker.is_some() => {
                let counter = ReadCounter {
                    link: Arc::downgrade(&self.link),
                    table: source.clone(),
                    columns: merged.column_names(),
                    is_whole: merged.tiering_key() == Some(TieringKey::Whole),
                };
                Some(connection.session.register(Arc::new(counter)))
            }
            _ => None,
        };
        let handle_number = read_counter.as_ref().map(|handle| handle.number);
        merged.create_view(connection, &self.link.lake, name, handle_number)?;

        if let Some(handle) = read_counter {
            self.reads.insert(merged.number(), handle);
        }
        Arc::make_mut(&mut self.merged).insert(name.clone(), merged);
        Ok(())
    }

    /// Drops a merged table's view and delta. Returns the name of the remaining hot table. Returns
    /// `None` if the table is not merged.
    pub(super) fn unmerge(&mut self, name: &Name) -> Result<Option<Name>> {
        let Some(merged) = Arc::make_mut(&mut self.merged).remove(name) else {
            return Ok(None);
        };
        self.reads.remove(&merged.number());
        MergedTable::drop_view(self.native.connection(), name)?;
        self.native.drop_table(&merged.delta(), OldRows::Valid)?;
        Ok(Some(merged.hot()))
    }

    /// Starts a merged table. Returns `None` if its keys at version `at` may collide in the
    /// mirror's column types (see `marks`).
    fn begin_merged(
        &mut self,
        table: &MirrorTable,
        source: &dyn Source,
        at: Version,
    ) -> Result<Option<MergedTable>> {
        if self.unmarkable.contains(&table.name) || !has_plain_keys(source, table, at)? {
            self.unmarkable.insert(table.name.clone());
            return Ok(None);
        }
        MergedTable::begin(self.native.connection(), table, self.next_number()).map(Some)
    }

    /// Returns the number of a new merged table. A timestamp makes a collision of its names with a
    /// source table unlikely.
    pub(super) fn next_number(&self) -> i64 {
        let numbers = self.merged.values().map(|merged| merged.number() + 1);
        numbers.fold(now_ms(), i64::max)
    }

    /// Creates the view of a merged table again, because the lake may be attached under another
    /// name. Returns false if its snapshot is unusable.
    fn restore(&mut self, name: &Name, source: Option<&Name>, first_readable: i64) -> bool {
        let Some(merged) = self.merged.get(name).cloned() else {
            return true;
        };
        let has_all_files = merged.ranges.is_empty() || merged.snapshot >= first_readable;
        let is_usable = has_all_files
            && merged.has_valid_snapshot(self.connection(), &self.link.lake)
            && self.create_view(name, source, merged).is_ok();
        if !is_usable {
            tracing::warn!(
                table = name.as_str(),
                "the lake snapshot of a tiered table is unusable"
            );
        }
        is_usable
    }

    /// Returns the lake's table and the tiering key, if rows may be read from the lake. That
    /// excludes tables with a history table, which would read the lake in every batch. If the
    /// tiering key has changed, all rows must first return to the hot tier.
    fn in_lake<'s>(
        &self,
        inventory: &'s LakeInventory,
        table: &MirrorTable,
    ) -> Option<(&'s LakeTable, TieringKey)> {
        let lake = inventory
            .table(&table.source)
            .filter(|lake| has_same_rows(table, &lake.table))?;
        let reading = self
            .merged
            .get(&table.name)
            .filter(|merged| !merged.ranges.is_empty());
        // If the rules give no tiering key any more, a table that reads the lake keeps its present
        // one.
        let tiering_key =
            TieringKey::of(&self.link.rules(), table).or_else(|| reading?.tiering_key())?;
        let keeps_key = reading.is_none_or(|merged| merged.tiering_key() == Some(tiering_key));
        let can_read_lake =
            keeps_key && table.history().is_none() && !self.native.is_shared(&table.name);
        can_read_lake.then_some((lake, tiering_key))
    }

    /// Returns an unprocessed inventory, unless it is ahead of `version`.
    fn new_inventory(&self, version: Version) -> Option<Arc<LakeInventory>> {
        let inventory = self.link.inventory()?;
        let is_processed = self
            .inventory
            .as_ref()
            .is_some_and(|current| Arc::ptr_eq(current, &inventory));
        if inventory.version > version || is_processed {
            return None;
        }
        Some(inventory)
    }

    /// Moves one slice of a table as the inventory requires, in the caller's transaction.
    fn step(
        &mut self,
        inventory: &LakeInventory,
        table: &MirrorTable,
        source: &dyn Source,
        at: Version,
    ) -> Result<TierMoveProgress> {
        let before = self.merged.get(&table.name).cloned();
        // If the keys that changed after the lake's version are unknown, no row can move safely, so
        // only reclaim the space of evicted rows.
        let Some(changed) = self.recent.changed_after(&table.name, inventory.version) else {
            return self.shrink(table);
        };

        // Find the ranges that should be read from the lake. `lake` is `None` if no row may be.
        // If the inventory lists no old ranges for the table yet, the ranges stay as they are.
        let lake = self.in_lake(inventory, table);
        let desired_ranges = match lake {
            Some((lake, _)) => {
                let current = before.as_ref().map(|before| &before.ranges);
                lake.old.as_ref().or(current).cloned().unwrap_or_default()
            }
            None => Ranges::default(),
        };
        // Only a merged table counts its reads, so it stays merged for a temperature policy.
        let stays_merged =
            !desired_ranges.is_empty() || (lake.is_some() && self.link.tracker.is_some());

        let mut merged = match &before {
            Some(before) => before.clone(),
            None if !stays_merged => return Ok(TierMoveProgress::Finished),
            None => {
                // A table cannot be merged if its keys may collide in the mirror's column types.
                let Some(merged) = self.begin_merged(table, source, at)? else {
                    return Ok(TierMoveProgress::Finished);
                };
                self.native.alter(&Step::RenameTable {
                    from: table.name.clone(),
                    to: merged.hot(),
                })?;
                merged
            }
        };

        // Switch to the inventory's snapshot. Always do so for a table without ranges: its snapshot
        // id may come from a different lake.
        let connection = self.native.connection();
        let needs_pin = merged.ranges.is_empty() || merged.snapshot != inventory.snapshot;
        if needs_pin && let Some((lake, tiering_key)) = lake {
            merged.pin(connection, table, (inventory, lake, tiering_key), &changed)?;
            // With marks, pinning also evicts the rows that the lake now has. `bloated` lists the
            // tables whose space `shrink` should then reclaim.
            if tiering_key != TieringKey::Rowid {
                self.bloated.insert(table.name.clone());
            }
        }

        // Earlier changes have no marks, so no row can be evicted until the lake has them.
        if before.is_none() && !table.key_is_rowid && !changed.is_empty() {
            self.recent.forget(&table.name);
            self.create_view(&table.name, Some(&table.source), merged)?;
            return Ok(TierMoveProgress::Finished);
        }

        // Move one slice towards the desired ranges.
        let to_evict = desired_ranges.without(&merged.ranges);
        let to_fetch = merged.ranges.without(&desired_ranges);
        if !to_evict.is_empty() {
            tracing::debug!(
                table = table.name.as_str(),
                "evicting a slice from the hot tier"
            );
            let slice = first_slice(to_evict, inventory.table(&table.source), &merged);
            merged.evict(connection, table, &slice, &changed)?;
            self.bloated.insert(table.name.clone());
        } else if !to_fetch.is_empty() {
            tracing::debug!(
                table = table.name.as_str(),
                "fetching a slice from the lake"
            );
            let slice = first_slice(to_fetch, inventory.table(&table.source), &merged);
            merged.fetch(connection, &self.link.lake, &slice)?;
        } else if !stays_merged {
            // No row is read from the lake any more, so the hot table replaces the view.
            let hot = self.unmerge(&table.name)?.unwrap_or_default();
            self.native.alter(&Step::RenameTable {
                from: hot,
                to: table.name.clone(),
            })?;
            // The next step may merge the table again with another tiering key.
            return Ok(TierMoveProgress::MayHaveMore);
        }

        // Nothing has changed, so the table has reached its desired ranges.
        if before.as_ref() == Some(&merged) {
            return self.shrink(table);
        }
        self.create_view(&table.name, Some(&table.source), merged)?;
        Ok(TierMoveProgress::MayHaveMore)
    }

    /// Reclaims the space of evicted rows. This is a table's last step.
    fn shrink(&mut self, table: &MirrorTable) -> Result<TierMoveProgress> {
        if let Some(merged) = self.merged.get(&table.name) {
            let was_bloated = self.bloated.remove(&table.name);
            if was_bloated {
                self.native.shrink(&merged.hot_table(table))?;
            }
        }
        Ok(TierMoveProgress::Finished)
    }

    /// Records the changed keys, and updates the access statistics.
    fn record_changes(&mut self, table: &MirrorTable, changes: &NetTable) {
        let changes = changes.changes.iter();
        if table.key_is_rowid {
            let rowids = changes.clone().filter_map(|(key, _)| rowid(key));
            self.recent.add(&table.name, self.at, rowids);
        } else {
            // Other keys are not tracked. The key 0 only shows that something has changed.
            let placeholder = changes.clone().take(1).map(|_| 0);
            self.recent.add(&table.name, self.at, placeholder);
        }

        if let Some(tracker) = &self.link.tracker
            && let Some(tiering_key) = TieringKey::of(&self.link.rules(), table)
        {
            let positions = changes.filter_map(|change| tiering_key.position_of(table, change));
            // The `true` counts these accesses as changes, as opposed to reads.
            tracker
                .lock()
                .count_rows(&table.source, positions, true, now_ms());
        }
    }

    /// Counts one change in the access statistics for each column that the commits update.
    fn count_changed_columns(&self, commits: &[Commit], tables: &Tables) {
        let Some(tracker) = &self.link.tracker else {
            return;
        };
        let mut changed = HashSet::new();
        for changes in commits.iter().flat_map(|commit| &commit.tables) {
            let Some(table) = tables.position(&changes.table) else {
                continue;
            };
            for row in &changes.rows {
                let RowChange::Update { new, .. } = row else {
                    continue;
                };
                let columns = (0..new.len())
                    .filter(|index| new[*index].is_some() && !changes.key.contains(index));
                changed.extend(columns.map(|column| (table, column)));
            }
        }

        for (table, column) in changed {
            if let Some(column) = tables[table].columns.get(column) {
                // The `true` counts the access as a change, and not as a read.
                tracker
                    .lock()
                    .count_column(&tables[table].source, &column.name, true, now_ms());
            }
        }
    }

    fn alter(&mut self, step: &Step) -> Result<()> {
        let name = step.table();
        self.recent.forget(name);
        let Some(mut merged) = self.merged.get(name).cloned() else {
            return self.native.alter(step);
        };
        // The new view has no read counter until the next flush.
        match step {
            Step::Drop { .. } => self.drop_table(name, OldRows::Valid),
            Step::RenameTable { to, .. } => {
                MergedTable::drop_view(self.connection(), name)?;
                Arc::make_mut(&mut self.merged).remove(name);
                self.create_view(to, None, merged)
            }
            _ => {
                for step in &merged.alter(step) {
                    self.native.alter(step)?;
                }
                self.create_view(name, None, merged)
            }
        }
    }

    fn drop_table(&mut self, table: &Name, rows: OldRows) -> Result<()> {
        self.recent.forget(table);
        let hot = self.unmerge(table)?;
        self.native.drop_table(hot.as_ref().unwrap_or(table), rows)
    }

    fn upsert(&mut self, table: &MirrorTable, changes: &NetTable) -> Result<Outcome> {
        // The lake may be at a version inside this batch, and so hold rows that the batch inserts
        // and deletes again. Those keys are therefore written as deletions.
        let transient = transient(table, changes);
        for changes in [&transient, changes] {
            self.record_changes(table, changes);
        }
        let Some(merged) = self.merged.get(&table.name) else {
            return self.native.write(table, Changes::All(changes));
        };

        // Write the changes that concern the lake's rows to the delta. For a table without a rowid
        // key, that covers the hot table too.
        let connection = self.native.connection();
        let hot = merged.hot_table(table);
        let delta = merged.delta();
        for changes in [&transient, changes] {
            let outcome = if !table.key_is_rowid {
                marks::write(connection, &hot, &delta, changes, self.at)?
            } else if let Some(in_lake) = merged.ranges.part_of(table, changes) {
                delta::write(connection, table, &delta, Search::Recurring, &in_lake)?
            } else {
                Outcome::Applied
            };
            if outcome != Outcome::Applied {
                return Ok(outcome);
            }
        }

        // The changes outside the lake's ranges go to the hot table.
        if table.key_is_rowid
            && let Some(hot_changes) = merged.ranges.complement().part_of(table, changes)
        {
            return self.native.write(&hot, Changes::All(&hot_changes));
        }
        Ok(Outcome::Applied)
    }
}

/// Returns the first slice of `ranges`, or all of them if the table cannot be divided into slices.
pub(super) fn first_slice(
    ranges: Ranges,
    lake: Option<&LakeTable>,
    merged: &MergedTable,
) -> Ranges {
    if merged.tiering_key() != Some(TieringKey::Whole)
        && let Some(lake) = lake
        && let Some(span) = lake.span()
    {
        return ranges.prefix(1 << lake.slice_bits(), span);
    }
    ranges
}

/// Returns deletions for the keys that the batch inserted and deleted again, omitting those that do
/// not fit the key's types.
fn transient(table: &MirrorTable, changes: &NetTable) -> NetTable {
    let fits = |key: &&Row| {
        key.iter()
            .zip(table.key_columns())
            .all(|(part, column)| fit(part, column.column_type).is_some())
    };
    let changes = changes
        .transient
        .iter()
        .filter(fits)
        .map(|key| (key.clone(), Net::Delete));
    NetTable {
        changes: changes.collect(),
        ..NetTable::default()
    }
}

/// Returns true if two tables at the same version have the same rows, ignoring names. The tiers
/// apply different intermediate versions, so only one of them may have widened a column.
fn has_same_rows(one: &MirrorTable, other: &MirrorTable) -> bool {
    let mapping_of = |table: &MirrorTable| {
        table.projection.as_ref().map(|projection| {
            let visible = projection
                .outputs
                .iter()
                .map(|column| (column.expression.clone(), column.data_type.clone()));
            (
                projection.inputs.clone(),
                projection.condition.clone(),
                visible.collect::<Vec<_>>(),
            )
        })
    };
    // Equal inputs and an equal mapping give equal rows. Two mapped tables may also agree although
    // their definitions differ.
    let are_alike = one.key == other.key
        && one.types() == other.types()
        && mapping_of(one) == mapping_of(other);
    one.key_is_rowid == other.key_is_rowid && (are_alike || one.has_same_output(other))
}

impl SinkOperations for TieredSink {
    fn connection(&self) -> &Connection {
        self.native.connection()
    }

    fn session_mut(&mut self) -> &mut Lease {
        self.native.session_mut()
    }

    fn storage(&self, table: &Name) -> Storage {
        Storage {
            is_composite: self.merged.contains_key(table),
            ..Storage::TABLE
        }
    }

    fn is_intact(&self, table: &MirrorTable) -> bool {
        match self.merged.get(&table.name) {
            Some(merged) => self.native.is_intact(&merged.hot_table(table)),
            None => self.native.is_intact(table),
        }
    }

    /// For a merged table, schedules a rebuild of only the hot table after the batch. A full reload
    /// is requested only for a key that cannot be marked.
    fn advise(&mut self, table: &MirrorTable, changes: &NetTable) -> Result<Option<ReloadReason>> {
        let Some(merged) = self.merged.get(&table.name) else {
            return self.native.advise(table, changes);
        };
        // Only the changes outside the lake's ranges reach the hot table of a rowid table.
        let hot = if table.key_is_rowid {
            merged.ranges.complement().part_of(table, changes)
        } else if changes_plain_keys(table, changes) {
            Some(Cow::Borrowed(changes))
        } else {
            return Ok(Some(ReloadReason::AmbiguousKey));
        };
        if let Some(hot) = hot
            && self
                .native
                .advise(&merged.hot_table(table), &hot)?
                .is_some()
            && self.bloated.insert(table.name.clone())
        {
            self.due.push_back(table.source.clone());
        }
        Ok(None)
    }

    /// After an attach or a loss in the lake, also reports the tables whose snapshots are unusable.
    fn find_drift(&mut self, tables: &Tables, version: Version) -> Result<Drift> {
        let mut drift = self.native.find_drift(tables, version)?;
        // `losses` counts how often the lake has lost commits or files. A snapshot before
        // `first_readable` may lack files.
        let (losses, first_readable) = self.link.losses();
        // Nothing is left to do if the snapshots have been checked since the last loss.
        if self.checked_at == Some(losses) {
            return Ok(drift);
        }

        // The inventory may describe a snapshot that is lost, so its moves are abandoned.
        self.inventory = None;
        self.due.clear();
        self.due_views.clear();
        for table in tables.iter() {
            if !self.restore(&table.name, Some(&table.source), first_readable) {
                drift.insert(table.source.clone());
            }
        }
        let merged = self.merged.clone();
        for (name, _) in merged.iter().filter(|(_, merged)| merged.is_view) {
            if !self.restore(name, None, first_readable) {
                self.lost_views.push(name.clone());
            }
        }
        // After drift, no check is recorded, so that the next call checks the repaired tables.
        self.checked_at = drift.is_empty().then_some(losses);
        Ok(drift)
    }

    fn begin(&mut self) -> Result<()> {
        self.before = self.merged.clone();
        self.native.begin()
    }

    fn execute(&mut self, operation: Operation<'_>) -> Result<()> {
        match operation {
            Operation::Create(table, _) => {
                self.recent.forget(&table.name);
                self.unmarkable.remove(&table.name);
                self.native.execute(operation)
            }
            Operation::Alter(step) => self.alter(step),
            Operation::Move(table, to) => self.alter(&Step::RenameTable {
                from: table.name.clone(),
                to: to.clone(),
            }),
            Operation::Drop(table, rows) | Operation::Retire(table, rows) => {
                self.drop_table(table, rows)
            }
            _ => self.native.execute(operation),
        }
    }

    fn fill(&mut self, table: &MirrorTable, statement: &Sql) -> Result<u64> {
        self.native.fill(table, statement)
    }

    fn write(&mut self, table: &MirrorTable, changes: Changes<'_>) -> Result<Outcome> {
        match changes {
            Changes::All(changes) | Changes::Piece(changes) => self.upsert(table, changes),
            Changes::EndOfPieces => Ok(Outcome::Applied),
        }
    }

    fn end(&mut self, end: TransactionEnd) -> Result<()> {
        let ended = self.native.end(end);
        let before = std::mem::take(&mut self.before);
        if end == TransactionEnd::RollBack || ended.is_err() {
            self.merged = before;
        } else if !Arc::ptr_eq(&before, &self.merged) {
            self.publish_pinned_snapshots();
        }
        ended
    }

    fn refresh(&mut self, tables: &Tables) -> Result<()> {
        self.merged = Arc::new(MergedTable::read(self.native.connection())?);
        self.publish_pinned_snapshots();
        self.native.refresh(&self.native_tables(tables))
    }

    fn prepare(&mut self, batch: &Batch<'_>) -> Result<()> {
        self.at = batch.commits.last().map_or(self.at, |last| last.version);
        for commit in batch.commits {
            // A commit may stand for several versions, at which the changed keys are then unknown.
            self.recent.skip(commit.first..commit.version);
        }

        // Inventories use source names, which can change without a schema step in the mirror. So
        // any schema change of a table in the source restarts its tracking.
        let schema_changes = batch
            .commits
            .iter()
            .flat_map(|commit| commit.schema.as_deref().unwrap_or_default());
        for change in schema_changes {
            if let Some(before) = &change.before
                && let Some(index) = batch.tables.position(before)
            {
                self.recent.forget(&batch.tables[index].name);
            }
        }

        self.count_changed_columns(batch.commits, batch.tables);
        self.native.prepare(&Batch {
            tables: &self.native_tables(batch.tables),
            ..*batch
        })
    }

    fn maintain(&mut self, tables: &Tables, is_cancelled: &(dyn Fn() -> bool + Sync)) {
        self.native
            .maintain(&self.native_tables(tables), is_cancelled);
    }
}

/// Moves rows between the hot tier and the lake.
impl TieredSink {
    /// Returns the state that the two tiers share.
    pub fn link(&self) -> &TierLink {
        &self.link
    }

    /// Sets where the following transactions get the rows of large tables that they load.
    pub fn set_load_source(&mut self, source: LoadSource) {
        self.load_source = source;
    }

    /// Returns the inventory from which a table that is loaded at version `at` should get its rows,
    /// or `None` if it should get them from the source.
    ///
    /// # Errors
    /// Returns `LakeBehind` if [`LoadSource::AwaitLake`] is set, and the lake has yet to reach that
    /// version. Also fails if the source cannot be read.
    pub fn inventory_for_load(
        &self,
        table: &MirrorTable,
        source: &dyn Source,
        at: Version,
    ) -> Result<Option<Arc<LakeInventory>>> {
        // A table with a history table would read the lake in every batch, and one without a
        // tiering key has no ranges.
        let stays_hot =
            table.history().is_some() || TieringKey::of(&self.link.rules(), table).is_none();
        if stays_hot || self.load_source == LoadSource::Store {
            return Ok(None);
        }
        let inventory = self.link.inventory();
        let flushed = inventory.as_ref().map(|inventory| inventory.version);
        // The native tables take this many rows between two flushes anyway, so a small table is not
        // worth waiting for the lake.
        if source.estimate_rows(at, &table.source)? <= self.link.rules().flush_rows {
            return Ok(inventory.filter(|inventory| inventory.version == at));
        }
        // Even a lake that has the version may not have applied the tiering rules to a new table,
        // so the ranges are awaited too.
        let has_ranges = inventory
            .as_ref()
            .and_then(|inventory| inventory.table(&table.source))
            .is_some_and(|lake| lake.old.is_some());
        if self.load_source == LoadSource::AwaitLake && (flushed < Some(at) || !has_ranges) {
            return Err(Error::LakeBehind(at));
        }
        Ok(inventory)
    }

    /// Creates a table that shows the inventory's rows, inside the caller's transaction, and adopts
    /// the lake's column types. The caller must then write the changes from the inventory's version
    /// to `at`. Returns the row count, or `None` if the table must be loaded from the source.
    ///
    /// # Errors
    /// Fails if the lake or the source cannot be read, or if DuckDB rejects a statement.
    pub fn load_from_lake(
        &mut self,
        inventory: &LakeInventory,
        table: &mut MirrorTable,
        source: &dyn Source,
        at: Version,
    ) -> Result<Option<u64>> {
        // If all rows must be hot, the lake would save nothing.
        let Some(lake) = inventory.table(&table.source).filter(|lake| lake.has_old()) else {
            return Ok(None);
        };
        // The marks of the changes that the caller writes next carry this version.
        self.at = at;
        // `unmarkable` lists the tables whose keys may collide. A reload decides that again.
        self.unmarkable.remove(&table.name);

        // Adopt the lake's column types, which may have been widened.
        if table.projection.is_none() && lake.table.projection.is_none() {
            for (column, lake_column) in table.columns.iter_mut().zip(&lake.table.columns) {
                column.column_type = lake_column.column_type;
                column.narrower.clone_from(&lake_column.narrower);
                column.has_numeric_times = lake_column.has_numeric_times;
            }
        }
        // Rows may be read from the lake only if the table qualifies, and if its keys cannot
        // collide. Otherwise the caller loads it from the source.
        let Some((_, tiering_key)) = self.in_lake(inventory, table) else {
            return Ok(None);
        };
        let Some(mut merged) = self.begin_merged(table, source, at)? else {
            return Ok(None);
        };

        // Begin with all rows in the lake, and then fetch those that must be hot.
        let hot = merged.hot_table(table);
        let connection = self.native.connection();
        connection
            .session
            .run(&connection.target.create_table(&hot))?;
        let changed_keys = [];
        merged.pin(
            connection,
            table,
            (inventory, lake, tiering_key),
            &changed_keys,
        )?;
        merged.ranges = Ranges::default().complement();
        let hot_ranges = lake.old.clone().unwrap_or_default().complement();
        let fetched = merged.fetch(connection, &self.link.lake, &hot_ranges)?;

        let lake_table = sql!(
            "{} AT (VERSION => {})",
            self.link.lake.table(&lake.table.name),
            inventory.snapshot
        );
        let rows = connection.session.count(&lake_table)?;
        self.native.finish_load(&hot, fetched)?;
        // The keys that were recorded as changed belong to the table that this load replaces.
        self.recent.forget(&table.name);
        self.create_view(&table.name, Some(&table.source), merged)?;
        Ok(Some(rows))
    }

    /// Returns true if the lake has lost commits or files, and [`SinkOperations::find_drift`] must
    /// run.
    pub fn has_unchecked_loss(&self) -> bool {
        self.checked_at.unwrap_or(0) != self.link.losses().0
    }

    /// Returns true if `make_tier_move` may have work to do for a mirror at `version`.
    pub fn has_tier_move(&self, version: Version) -> bool {
        let is_due = !self.due.is_empty() || !self.due_views.is_empty();
        !self.has_unchecked_loss() && (is_due || self.new_inventory(version).is_some())
    }

    /// Moves at most one slice of one table, in its own transaction. Call it after each batch. A
    /// move that fails may have been committed, so call [`SinkOperations::refresh`] after an error.
    /// `views` describes the partitioned views.
    ///
    /// # Errors
    /// Fails if the lake or the source cannot be read, or if the transaction fails.
    pub fn make_tier_move(
        &mut self,
        tables: &Tables,
        views: impl FnOnce() -> Vec<MirrorTable>,
        source: &dyn Source,
        version: Version,
    ) -> Result<()> {
        self.recent.watch(tables, version);
        // No rows may be fetched from a snapshot that the lake may have lost.
        if self.has_unchecked_loss() {
            return Ok(());
        }

        // A new inventory makes every table due that is merged, or may become so.
        if let Some(inventory) = self.new_inventory(version) {
            self.recent.forget_up_to(inventory.version);
            let may_merge = |lake: &LakeTable| lake.has_old() || self.link.tracker.is_some();
            for table in tables.iter() {
                let is_due = self.merged.contains_key(&table.name)
                    || inventory.table(&table.source).is_some_and(may_merge);
                if is_due && !self.due.contains(&table.source) {
                    self.due.push_back(table.source.clone());
                }
            }
            self.due_views = self.movable_views(&inventory);
            self.inventory = Some(inventory);
        }
        let Some(inventory) = self.inventory.clone() else {
            return Ok(());
        };

        if let Some(name) = self.due.pop_front() {
            // The table may have been dropped since it became due.
            if let Some(index) = tables.position(&name)
                && self.in_move(|tier| tier.step(&inventory, &tables[index], source, version))?
            {
                self.due.push_back(name);
            }
        } else if let Some(name) = self.due_views.pop_first() {
            let view = views().into_iter().find(|view| view.name == name);
            if self.in_move(|tier| tier.step_view(&inventory, &name, view.as_ref()))? {
                self.due_views.insert(name);
            }
        }
        Ok(())
    }

    /// Runs one step in a transaction. Returns true if another may be needed.
    fn in_move(
        &mut self,
        step: impl FnOnce(&mut Self) -> Result<TierMoveProgress>,
    ) -> Result<bool> {
        self.begin()?;
        let stepped = step(self);
        let ended = self.end(TransactionEnd::after(&stepped));
        // A move runs DDL, which invalidates the cached plans.
        self.connection().session.forget_plans();
        let progress = stepped?;
        ended?;
        Ok(progress == TierMoveProgress::MayHaveMore)
    }

    /// Returns the names of a merged table's hot table and delta table, or `None` for other tables.
    pub fn native_parts(&self, table: &Name) -> Option<[Name; 2]> {
        self.merged
            .get(table)
            .map(|merged| [merged.hot(), merged.delta()])
    }
}
