//! Writes batches into a lake.
//!
//! A table that a transaction retires and creates again is emptied and reused, so that DuckLake's
//! change feed continues.

use std::collections::HashMap;
use std::fs::File;
use std::sync::Arc;
use std::time::{Duration, Instant};

use maniac_base::Version;

use super::compaction::{has_layout, is_by_rowids, order_of_load};
use super::connection::LakeConnection;
use super::erasure;
use super::layout::{self, has_partitions, partitioned_tables};
use super::maintenance::{self, MaintainedTables, MaintenanceState};
use super::reuse::{ColumnDefinition, clear_table, has_deletable_rows};
use super::{process_lock, settings};
use crate::forking::{OverlayCheck, SharedTables};
use crate::netting::{Net, NetTable};
use crate::ranges::{Ranges, rowid};
use crate::state::{self, VersionChange};
use crate::tiered::TierLink;
use crate::upsert::{self, Outcome, Search};
use crate::{
    Batch, Changes, Connection, Drift, Locators, MaintenanceRequest, MaintenanceSettings, OldRows,
    Operation, Sharing, SinkOperations, StepReport, Storage, TransactionEnd,
};
use maniac_duckdb_host::sessions::Lease;
use maniac_model::error::Result;
use maniac_model::reload::ReloadReason;
use maniac_model::schema::{MirrorTable, STATE_TABLE, Step, Tables};
use maniac_model::source::Value;
use maniac_model::sql::{Name, Sql, sql};

/// Deletes the rows with some keys, and returns their number.
type DeleteKeys<'f> = &'f mut dyn FnMut(&Connection, &[&[Value]]) -> Result<u64>;

/// The interval between checks of forks and overlays, each of which takes milliseconds in a lake.
const FORK_CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// The sink for a DuckLake, including the lake tier of a tiered mirror.
pub struct DuckLakeSink {
    lake: LakeConnection,
    maintenance: MaintenanceState,
    shared: SharedTables,
    /// The value of `shared` to restore on rollback.
    shared_before: SharedTables,
    last_check: Option<Instant>,
    /// The committed names of the tables that the current transaction has renamed.
    committed_names: HashMap<Name, Name>,
    /// The tables that the current transaction drops, unless it creates them again.
    retired: Vec<Name>,
    /// The reused tables whose partitions the current transaction removes when it commits.
    losing_partitions: Vec<Name>,
    /// The rowids that the pieces of a table's changes have deleted so far. One statement deletes
    /// them all, because DuckLake rewrites a file's whole list of deletions for each, and its feed
    /// repeats deletions if two statements empty a file
    /// (findings/ducklake-feed-repeats-deletions.sh).
    postponed_deletions: Vec<i64>,
    /// True if the current transaction has deleted rows by their keys.
    has_deleted: bool,
    _process_lock: Option<Arc<File>>,
}

impl DuckLakeSink {
    /// Opens the sink, which must be [reset](DuckLakeSink::reset) before it writes. With a `link`
    /// it is a lake tier.
    pub(crate) fn new(connection: Connection, link: Option<Arc<TierLink>>) -> Result<DuckLakeSink> {
        Ok(DuckLakeSink {
            _process_lock: process_lock::acquire(&connection)?,
            lake: LakeConnection::new(connection),
            maintenance: MaintenanceState::new(link),
            shared: SharedTables::default(),
            shared_before: SharedTables::default(),
            last_check: None,
            committed_names: HashMap::new(),
            retired: Vec::new(),
            losing_partitions: Vec::new(),
            postponed_deletions: Vec::new(),
            has_deleted: false,
        })
    }

    fn is_tiered(&self) -> bool {
        self.maintenance.link.is_some()
    }

    /// Returns the name under which the lake's catalog lists a table until the transaction commits.
    fn committed_name<'n>(&'n self, table: &'n Name) -> &'n Name {
        self.committed_names.get(table).unwrap_or(table)
    }

    /// Creates an empty table with the columns and the layout of `table`, or empties a retired one.
    fn create_or_reuse(&mut self, table: &MirrorTable) -> Result<()> {
        let layout = layout::clauses(table);
        if !self.try_reuse(table, &layout)? {
            self.release_name(&table.name)?;
            let Connection {
                session, target, ..
            } = &self.lake.connection;
            session.run(&target.create_table(table))?;
            for clause in layout {
                session.run(&sql!("ALTER TABLE {} {clause}", target.table(&table.name)))?;
            }
        }
        self.lake.connection.comment_on_table(&table.name)
    }

    /// Empties the retired table that has this one's name. Returns false if there is none, or if it
    /// cannot become this table.
    fn try_reuse(&mut self, table: &MirrorTable, layout: &[Sql]) -> Result<bool> {
        // A reused table would keep its spelling.
        if !self.retired.iter().any(|name| name.is_spelled(&table.name)) {
            return Ok(false);
        }
        let connection = &self.lake.connection;
        let mut columns = Vec::new();
        for (name, data_type) in table.output_columns() {
            let name = name.to_string();
            columns.push(ColumnDefinition { name, data_type });
        }
        // DuckLake cannot insert into a table whose partitions the transaction has removed.
        // They stay until the commit, so the columns that they may use must stay too.
        if !has_partitions(layout)
            && partitioned_tables(connection)?.contains(self.committed_name(&table.name))
        {
            let present =
                ColumnDefinition::describe(connection, &connection.target.table(&table.name))?;
            if !columns.starts_with(&present) {
                return Ok(false);
            }
            self.losing_partitions.push(table.name.clone());
        }
        self.retired.retain(|name| *name != table.name);
        clear_table(connection, &table.name, &columns, layout)?;
        Ok(true)
    }

    /// Runs the statements that have waited for the end of the transaction.
    fn prepare_commit(&mut self) -> Result<()> {
        self.drop_retired()?;
        for table in std::mem::take(&mut self.losing_partitions) {
            let name = self.connection().target.table(&table);
            self.connection()
                .session
                .run(&sql!("ALTER TABLE {name} RESET PARTITIONED BY"))?;
        }
        Ok(())
    }

    /// Drops a retired table that has this name in any case of its letters.
    fn release_name(&mut self, name: &Name) -> Result<()> {
        if self.is_retired(name) {
            self.drop_table(name, OldRows::Valid)?;
        }
        Ok(())
    }

    /// Writes changes, and leaves their deletions to `delete`.
    fn write_with(
        &mut self,
        table: &MirrorTable,
        changes: &NetTable,
        delete: DeleteKeys<'_>,
    ) -> Result<Outcome> {
        self.has_deleted |= changes.deleted() > 0;
        let connection = &self.lake.connection;
        // This saves the old rows for the table's forks. It returns an outcome only for an overlay,
        // whose changes it has written too.
        if let Some(outcome) = self.shared.write(connection, table, changes)? {
            return Ok(outcome);
        }
        let mut upsert = |changes: &NetTable| {
            upsert::apply_with(connection, table, changes, |keys| delete(connection, keys))
        };
        if !self.is_tiered() || !is_by_rowids(table) {
            return upsert(changes);
        }

        // Write appended keys and updated rows separately. The appended ones then form a file with
        // a key range of its own, which a compaction can distinguish from scattered updates.
        let last_existing_rowid = changes
            .changes
            .iter()
            .filter(|(_, net)| !matches!(net, Net::Insert(_)))
            .filter_map(|(key, _)| rowid(key))
            .max();
        let existing = Ranges::up_to(last_existing_rowid);
        let appended = existing.complement();
        for ranges in [&existing, &appended] {
            let Some(part) = ranges.part_of(table, changes) else {
                continue;
            };
            // The table did not have the rows that the changes expect, and must be reloaded.
            if upsert(&part)? != Outcome::Applied {
                return Ok(Outcome::Diverged);
            }
        }
        Ok(Outcome::Applied)
    }

    /// Drops the forks that no mirror reads any more, in a transaction that is labelled with
    /// `version`.
    fn remove_idle_forks(&mut self, version: Version) -> Result<()> {
        let idle = self.shared.forks.idle(&self.lake.connection);
        if idle.is_empty() {
            return Ok(());
        }
        // The transaction may fail or be repeated, so each attempt changes a fresh copy.
        let mut forks = self.shared.forks.clone();
        self.lake
            .transaction("forks removed", Some(version), |connection| {
                forks.clone_from(&self.shared.forks);
                forks.remove(connection, &idle)
            })?;
        self.shared.forks = forks;
        Ok(())
    }

    fn alter(&mut self, step: &Step) -> Result<()> {
        match step {
            // A drop is postponed, because the transaction may create the table again.
            Step::Drop { table } => return self.retire_table(table, OldRows::Valid),
            // A retired table may still occupy the new name.
            Step::RenameTable { from, to } => {
                self.release_name(to)?;
                let committed = self.committed_names.remove(from);
                let committed = committed.unwrap_or_else(|| from.clone());
                self.committed_names.insert(to.clone(), committed);
            }
            _ => {}
        }
        self.shared.alter(&self.lake.connection, step)
    }

    fn drop_table(&mut self, table: &Name, rows: OldRows) -> Result<()> {
        self.retired.retain(|name| name != table);
        self.losing_partitions.retain(|name| name != table);
        self.committed_names.remove(table);
        self.shared.drop_table(&self.lake.connection, table, rows)
    }

    fn retire_table(&mut self, table: &Name, rows: OldRows) -> Result<()> {
        let connection = &self.lake.connection;
        // Deletions that earlier pieces have postponed are void once the table's rows are replaced.
        self.postponed_deletions.clear();
        // An overlay is a view, and a table with missing files or inlined rows cannot be emptied.
        let is_table = !self.shared.is_overlay(table) && connection.has_table(table);
        if !is_table || !has_deletable_rows(connection, self.committed_name(table))? {
            return self.drop_table(table, rows);
        }
        // The forks must stop reading the table, whose rows are about to be replaced.
        self.shared.forks.detach(connection, table, rows)?;
        self.retired.push(table.clone());
        Ok(())
    }

    fn is_retired(&self, table: &Name) -> bool {
        self.retired.contains(table)
    }

    fn drop_retired(&mut self) -> Result<()> {
        while let Some(table) = self.retired.pop() {
            self.drop_table(&table, OldRows::Valid)?;
        }
        Ok(())
    }

    /// Copies the rows instead of renaming the table, so that the change feeds of both names
    /// continue.
    fn move_rows(&mut self, table: &MirrorTable, to: &Name) -> Result<()> {
        let copy = MirrorTable {
            name: to.clone(),
            ..table.clone()
        };
        self.create_or_reuse(&copy)?;
        let target = &self.connection().target;
        let insert = sql!(
            "INSERT INTO {} FROM {}",
            target.table(to),
            target.table(&table.name)
        );
        self.fill(&copy, &insert)?;
        self.retire_table(&table.name, OldRows::Valid)
    }

    fn upsert(&mut self, table: &MirrorTable, changes: &NetTable) -> Result<Outcome> {
        self.write_with(table, changes, &mut |connection, keys| {
            // A single integer key is found through the files' statistics. Other keys are first
            // translated to rowids by an index in memory.
            if !Locators::suit(table) {
                return upsert::delete_by(connection, table, Search::Statistics, keys);
            }
            let Connection {
                session,
                target,
                locators,
                ..
            } = connection;
            let rowids = upsert::lake_rowids(connection, table, keys)?;
            locators
                .lake
                .delete_rowids(session, target, &table.name, rowids)
        })
    }

    fn write_piece(&mut self, table: &MirrorTable, changes: &NetTable) -> Result<Outcome> {
        // A column named `rowid` hides the rowids by which deletions are postponed.
        if Locators::is_rowid_shadowed(table) {
            return self.upsert(table, changes);
        }
        let mut rowids = Vec::new();
        let outcome = self.write_with(table, changes, &mut |connection, keys| {
            let matches = upsert::lake_rowids(connection, table, keys)?;
            rowids.extend(&matches);
            Ok(matches.len() as u64)
        })?;
        self.postponed_deletions.append(&mut rowids);
        Ok(outcome)
    }

    fn finish_pieces(&mut self, table: &MirrorTable) -> Result<Outcome> {
        let Connection {
            session,
            target,
            locators,
            ..
        } = &self.lake.connection;
        let rowids = std::mem::take(&mut self.postponed_deletions);
        let expected = rowids.len() as u64;
        let _bulk = session.activity().bulk_work();
        let deleted = locators
            .lake
            .delete_rowids(session, target, &table.name, rowids)?;
        // Any other count means that the table did not have the expected rows, so it must be
        // reloaded.
        if deleted == expected {
            Ok(Outcome::Applied)
        } else {
            Ok(Outcome::Diverged)
        }
    }

    fn advance(&mut self, change: VersionChange) -> Result<()> {
        // Without a schema change, the state table is the only metadata table that a batch writes,
        // so the commit need not look for new files of the others.
        if !change.is_altered {
            self.lake
                .connection
                .with_continuity(|continuity| continuity.files().writes_only(STATE_TABLE));
        }
        state::advance_in_lake(&self.lake.connection, change)
    }

    pub(crate) fn sharing(&mut self) -> Sharing<'_> {
        Sharing {
            connection: &self.lake.connection,
            tables: &mut self.shared,
        }
    }
}

/// The work that only a lake needs. Apart from `mark_insert_only`, it runs between transactions.
impl DuckLakeSink {
    /// Discards everything that the sink knows about its target, which may have gone back.
    ///
    /// # Errors
    /// Fails if a lake's catalog cannot be read, or if its format or settings make writing unsafe.
    pub fn reset(&mut self) -> Result<()> {
        self.lake.reset();
        self.shared = SharedTables::default();
        self.last_check = None;
        let connection @ Connection {
            session, target, ..
        } = &self.lake.connection;
        settings::check(connection)?;
        let schema_id = session.value(&sql!("SELECT {}::VARCHAR", target.schema_id()))?;
        // Before the first load, the schema does not exist. `create_schema` then sets its options.
        if schema_id.is_some() {
            settings::configure_schema(connection, self.is_tiered())?;
        }
        self.shared.read(connection)
    }

    /// Creates the mirror's schema in a transaction of its own, because DuckLake cannot set options
    /// on an uncommitted schema.
    ///
    /// # Errors
    /// Fails if the schema exists already, or if its options cannot be set.
    pub fn create_schema(&mut self) -> Result<()> {
        let Connection {
            session, target, ..
        } = &self.lake.connection;
        session.with_writers_paused(|session| {
            session.in_transaction(|| {
                session.run(&sql!("CREATE SCHEMA {}", target.schema_name()))?;
                self.lake.set_commit_message("schema made", None)
            })?;
            // Parquet version 2 delta-encodes integers, which then take a quarter to a half of the
            // space. A failure only results in larger files.
            if let Err(error) = settings::set_default(&self.lake.connection, "parquet_version", "2")
            {
                tracing::warn!(kind = ?error.kind(), "could not set parquet_version");
            }
            settings::configure_schema(&self.lake.connection, self.is_tiered())
        })
    }

    /// Declares that the transaction deletes no committed rows. DuckLake may then retry its commit
    /// after a conflict, which saves the caller from repeating it.
    pub fn mark_insert_only(&mut self) {
        self.lake.is_insert_only = true;
    }

    /// Gives the tables the partitions and the sort order of their mappings, if they lack
    /// them. Call it between transactions. `version` is the applied version.
    ///
    /// # Errors
    /// Fails if the catalog cannot be read or written.
    pub fn restore_layouts(&mut self, tables: &Tables, version: Version) -> Result<()> {
        let mut with_layouts = Vec::new();
        for table in tables.iter() {
            // An overlay is a view, which has no files.
            if has_layout(table) && !self.shared.is_overlay(&table.name) {
                with_layouts.push(&**table);
            }
        }
        layout::restore(&mut self.lake, &with_layouts, version)
    }

    /// Returns the steps that scheduled maintenance should run now.
    pub fn due_maintenance(&self) -> MaintenanceRequest {
        self.maintenance.due()
    }

    /// Returns true if files should be compacted before the next scheduled maintenance.
    pub fn needs_compaction(&self) -> bool {
        self.maintenance.needs_compaction()
    }

    /// Estimates from the stored state how long ago maintenance has last run, in any process.
    ///
    /// # Errors
    /// Fails if DuckDB rejects a statement.
    pub fn time_since_maintenance(&self, settings: MaintenanceSettings) -> Result<Duration> {
        super::expiry::time_since_maintenance(self.connection(), settings.keep)
    }

    /// Runs the requested steps on the mirrored tables and the named auxiliary tables.
    ///
    /// # Errors
    /// The error names the first step that failed. The other steps still run.
    pub fn run_maintenance(
        &mut self,
        request: &MaintenanceRequest,
        settings: MaintenanceSettings,
        MaintainedTables {
            tables,
            views,
            others,
        }: MaintainedTables<'_>,
        version: Version,
    ) -> Result<Vec<StepReport>> {
        // An overlay is a view, which has no files. Its deltas are maintained in its place.
        let mut stored = tables.clone();
        let others = [others, &self.shared.tables()].concat();
        for table in tables.iter() {
            if self.shared.is_overlay(&table.name) {
                stored.take(&table.source);
            }
        }
        maintenance::run(
            &mut self.lake,
            &mut self.maintenance,
            request,
            settings,
            MaintainedTables {
                tables: &stored,
                views,
                others: &others,
            },
            version,
        )
    }

    /// Rewrites the files that have deleted rows or dropped columns. Returns their number, and the
    /// first snapshot without them.
    ///
    /// # Errors
    /// Fails if a rewrite does. Those before it stay committed.
    pub fn rewrite_for_erasure(&mut self, tables: &Tables, version: Version) -> Result<(u64, i64)> {
        erasure::rewrite(&mut self.lake, tables, version)
    }

    /// Expires all snapshots before `before` that have files of the mirror, apart from those that
    /// the views of a hot tier read. Returns their number.
    ///
    /// # Errors
    /// Fails if the catalog cannot be written, or if the mirror has another owner.
    pub fn expire_for_erasure(&self, before: i64) -> Result<u64> {
        let link = self.maintenance.link.as_ref();
        let in_use = link.map(|link| link.snapshots_in_use()).unwrap_or_default();
        erasure::expire(&self.lake.connection, before, &in_use)
    }
}

impl SinkOperations for DuckLakeSink {
    fn connection(&self) -> &Connection {
        &self.lake.connection
    }

    fn session_mut(&mut self) -> &mut Lease {
        &mut self.lake.connection.session
    }

    fn storage(&self, table: &Name) -> Storage {
        Storage {
            is_retired: self.is_retired(table),
            ..self.shared.storage(table)
        }
    }

    fn is_intact(&self, table: &MirrorTable) -> bool {
        self.shared.is_intact(&self.lake.connection, table)
    }

    fn advise(&mut self, table: &MirrorTable, _: &NetTable) -> Result<Option<ReloadReason>> {
        self.shared.advise(&self.lake.connection, &table.name)
    }

    fn find_drift(&mut self, tables: &Tables, version: Version) -> Result<Drift> {
        match self.last_check {
            Some(last_check) if last_check.elapsed() < FORK_CHECK_INTERVAL => {
                return Ok(Drift::default());
            }
            Some(_) => {}
            // The first check also repairs the tables that DuckLake may have put into another
            // schema before this attach.
            None => self.lake.repair_misplaced_tables()?,
        }
        self.last_check = Some(Instant::now());
        self.remove_idle_forks(version)?;
        self.shared
            .lost(&self.lake.connection, tables, OverlayCheck::ViewIsReadable)
    }

    fn begin(&mut self) -> Result<()> {
        self.shared_before = self.shared.clone();
        self.committed_names.clear();
        self.retired.clear();
        self.losing_partitions.clear();
        self.postponed_deletions.clear();
        self.has_deleted = false;
        self.lake.begin()
    }

    fn execute(&mut self, operation: Operation<'_>) -> Result<()> {
        match operation {
            Operation::Create(table, _) => self.create_or_reuse(table),
            // A lake has no indexes.
            Operation::FinishLoad(..) | Operation::Reindex(_) => Ok(()),
            Operation::Alter(step) => self.alter(step),
            Operation::Move(table, to) => self.move_rows(table, to),
            Operation::Drop(table, rows) => self.drop_table(table, rows),
            Operation::Retire(table, rows) => self.retire_table(table, rows),
            Operation::DropRetired => self.drop_retired(),
            Operation::Advance(change) => self.advance(change),
            Operation::Label(message, version) => self.lake.set_commit_message(message, version),
        }
    }

    fn fill(&mut self, table: &MirrorTable, statement: &Sql) -> Result<u64> {
        let order = match &self.maintenance.link {
            Some(link) => order_of_load(&link.rules(), table),
            None => Sql::default(),
        };
        // The load may take minutes without being reported as stuck.
        let _bulk = self.connection().session.activity().bulk_work();
        self.connection().session.run(&sql!("{statement}{order}"))
    }

    fn write(&mut self, table: &MirrorTable, changes: Changes<'_>) -> Result<Outcome> {
        match changes {
            Changes::All(changes) => self.upsert(table, changes),
            Changes::Piece(changes) => self.write_piece(table, changes),
            Changes::EndOfPieces => self.finish_pieces(table),
        }
    }

    fn end(&mut self, end: TransactionEnd) -> Result<()> {
        let prepared = if end.is_commit() {
            self.prepare_commit()
        } else {
            Ok(())
        };
        let has_run_ddl = self.connection().session.has_guarded_ddl();
        let actual_end = if prepared.is_ok() {
            end
        } else {
            TransactionEnd::RollBack
        };
        let ended = self.lake.end(actual_end).and(prepared);

        if end == TransactionEnd::RollBack || ended.is_err() {
            self.shared = std::mem::take(&mut self.shared_before);
        } else if self.has_deleted {
            self.maintenance.deleting_batches += 1;
        }
        self.maintenance.is_due = true;

        // A failure is only logged, because the mirror's own change has already been committed.
        let has_changed_schema = has_run_ddl && end.is_commit() && ended.is_ok();
        if has_changed_schema && let Err(error) = self.lake.repair_misplaced_tables() {
            tracing::warn!(kind = ?error.kind(), "could not check for misplaced tables");
        }
        ended
    }

    fn refresh(&mut self, _: &Tables) -> Result<()> {
        self.maintenance.expiry = Default::default();
        self.shared.read(&self.lake.connection)
    }

    fn prepare(&mut self, batch: &Batch<'_>) -> Result<()> {
        self.shared.batch_version = batch.commits.last().map(|last| last.version);
        Ok(())
    }

    /// Does nothing, because a lake's maintenance has a schedule. See `run_maintenance`.
    fn maintain(&mut self, _: &Tables, _: &(dyn Fn() -> bool + Sync)) {}
}
