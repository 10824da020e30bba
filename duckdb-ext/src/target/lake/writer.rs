//! Writes batches into a lake.

use std::sync::Arc;
use std::time::{Duration, Instant};

use maniac_base::Version;

use super::applied_version::{self, AppliedVersion};
use super::catalog_writer::{CatalogWriter, Insertions, insertions};
use super::connection::LakeConnection;
use super::ducklake_1_5::{Faults, FlushCheck, SchemaPin, may_round, put_tables_back, refresh_schema, was_stale};
use super::fold::{FILE_BYTES, has_layout, is_by_rowids, order_by};
use super::inlining::{Inlining, are_for_files, is_for_file, is_for_files};
use super::maintenance::{self, Upkeep};
use crate::error::{Error, Result};
use crate::host::Session;
use crate::schema::{MirrorTable, Step, Tables, quote_text};
use crate::source::{Source, TableScan};
use crate::target::netting::{Net, NetTable};
use crate::target::ranges::{Ranges, rowid};
use crate::target::shared::SharedTables;
use crate::target::state::{self, Moved};
use crate::target::tiering::Link;
use crate::target::upsert::{self, Outcome, Search};
use crate::target::{
    Batch, Committed, Connection, Costs, Damage, Done, Fork, LAKE, Order, Prepared, Target, Writer, versions,
};

/// How often forks and overlays are looked after, which in a lake takes milliseconds for each.
const LOOK: Duration = Duration::from_secs(5);

pub struct LakeWriter {
    lake: LakeConnection,
    /// Whether batches may go past DuckLake, or why not.
    direct_writes: String,
    inlining: Inlining,
    upkeep: Upkeep,
    /// Of the transaction under way.
    pin: SchemaPin,
    flushes: FlushCheck,
    shared: SharedTables,
    /// The same before the transaction under way.
    shared_before: SharedTables,
    looked: Option<Instant>,
}

impl LakeWriter {
    /// With a `link` it is the lake of a tiered mirror. Its batches are few and large, so that nothing is inlined.
    pub fn new(connection: Connection, direct_writes: bool, link: Option<Arc<Link>>) -> Result<LakeWriter> {
        let Connection { session, target, .. } = &connection;
        let inlining = Inlining::new(session, link.is_none())?;
        if link.is_some() && has_schema(session, target)? {
            set_for_tiers(session, target)?;
        }
        let (direct, direct_writes) = CatalogWriter::new(session, target, direct_writes && link.is_none());
        let faults = Faults::of(&session.value("SELECT version()")?.unwrap_or_default());
        let mut shared = SharedTables::default();
        shared.read(&connection)?;
        Ok(LakeWriter {
            lake: LakeConnection {
                connection,
                applied: AppliedVersion::default(),
                direct,
                faults,
                unknown_bounds: Default::default(),
            },
            direct_writes,
            inlining,
            upkeep: Upkeep::new(link),
            pin: SchemaPin::default(),
            flushes: FlushCheck::default(),
            shared,
            shared_before: SharedTables::default(),
            looked: None,
        })
    }

    fn is_tiered(&self) -> bool {
        self.upkeep.link.is_some()
    }

    fn upsert(&mut self, table: &MirrorTable, changes: &NetTable) -> Result<Outcome> {
        let Connection { session, target, .. } = &self.lake.connection;
        let (inlining, faults) = (&mut self.inlining, self.lake.faults);
        upsert::apply(session, target, table, Search::Statistics, changes, &mut |completed, statement| {
            if inlining.is_on() && are_for_files(faults, session, table, completed)? {
                inlining.set(session, false)?;
            }
            session.run(statement).map(drop)
        })
    }

    /// Makes, alters or drops tables, which others may stand on. Rows that are copied for those go into files.
    fn change<T>(&mut self, change: impl FnOnce(&mut SharedTables, &Connection) -> Result<T>) -> Result<T> {
        self.pin_schema();
        let (connection, inlines) = (&self.lake.connection, self.inlining.is_on());
        self.inlining.set(&connection.session, inlines && self.shared.forks.tables().is_empty())?;
        let changed = change(&mut self.shared, connection)?;
        self.inlining.set(&connection.session, inlines)?;
        self.pin_schema();
        Ok(changed)
    }

    fn remove_idle_forks(&mut self, version: Version) -> Result<()> {
        let idle = self.shared.forks.idle(&self.lake.connection.session, &self.lake.connection.target);
        if idle.is_empty() {
            return Ok(());
        }
        self.begin()?;
        let removed = self.check_owner().and_then(|()| {
            self.change(|shared, to| shared.forks.remove(&to.session, &to.target, &idle))?;
            self.mark("forks removed", Some(version))
        });
        self.end(removed.is_ok()).and(removed)?;
        self.forget();
        self.changed_tables(version);
        Ok(())
    }

    /// Adds new rows to the lake directly, if that can be done; see `catalog_writer`.
    fn add(&mut self, rows: &Insertions<'_>, batch: &Batch<'_>) -> Result<Prepared> {
        let lake = &mut self.lake;
        let (Some(base), Some(last)) = (lake.applied.own(), batch.commits.last()) else { return Ok(Prepared::Ready) };
        if rows.iter().any(|(place, _)| (batch.has_more)(&batch.tables[*place].name)) {
            return Ok(Prepared::Ready);
        }
        let Connection { session, target, .. } = &lake.connection;
        let Some(added) = lake.direct.prepare(session, target, batch.tables, rows, base)? else {
            return Ok(Prepared::Ready);
        };
        let (message, extra) = lake.labels(&versions(batch.commits), Some(last.version));
        match lake.transaction(|lake| lake.direct.write(&lake.connection.session, &added, &message, &extra)) {
            Ok(true) => {
                lake.direct.wrote(added);
                lake.applied.added(base);
                self.upkeep.is_due = true;
                Ok(Prepared::Written(rows.iter().map(|(_, changes)| changes.changes.len() as u64).sum()))
            }
            Ok(false) => {
                lake.direct.give_way();
                Ok(Prepared::Ready)
            }
            // Somebody else has changed the lake meanwhile, or the connection has failed, perhaps after the commit. DuckLake's own way
            // tells more.
            Err(_) => {
                lake.direct.give_way();
                Ok(Prepared::Unsure)
            }
        }
    }
}

impl Writer for LakeWriter {
    fn connection(&self) -> &Connection {
        &self.lake.connection
    }

    fn costs(&self) -> &'static Costs {
        &LAKE
    }

    fn learn(&mut self, tables: &Tables) -> Result<()> {
        self.upkeep.note_all(tables);
        self.shared.read(&self.lake.connection)
    }

    fn forget(&mut self) {
        self.lake.applied = AppliedVersion::default();
        self.lake.direct.forget();
    }

    /// On its own, since DuckLake sets nothing for a schema that is not committed.
    fn make_schema(&mut self) -> Result<bool> {
        let Connection { session, target, .. } = &self.lake.connection;
        session.look_around(|session| {
            session.run("BEGIN")?;
            let made = session.run(&format!("CREATE SCHEMA {}", target.schema_name()));
            let made = made.and_then(|_| self.lake.mark("schema made", None)).and_then(|()| session.run("COMMIT"));
            if made.is_err() {
                drop(session.run("ROLLBACK"));
            }
            made?;
            // Numbers are stored as differences, in a quarter to about half of the room. A lake that refuses has larger files.
            drop(prefer(session, target, "parquet_version", "2"));
            if self.is_tiered() {
                set_for_tiers(session, target)?;
            }
            Ok(true)
        })
    }

    fn prepare(&mut self, batch: &Batch<'_>) -> Result<Prepared> {
        self.upkeep.note(batch.commits, batch.tables);
        let is_shared = |place: usize| self.shared.has(&batch.tables[place].name);
        let rows = insertions(batch).filter(|rows| !rows.iter().any(|(place, _)| is_shared(*place)));
        let prepared = rows.as_ref().map_or(Ok(Prepared::Ready), |rows| self.add(rows, batch))?;
        if !matches!(prepared, Prepared::Written(_)) {
            self.lake.direct.offer(self.lake.faults, rows.as_ref(), batch.tables);
        }
        Ok(prepared)
    }

    fn begin(&mut self) -> Result<()> {
        self.shared_before = self.shared.clone();
        self.lake.prepare_inserts()?;
        self.lake.connection.begin()
    }

    fn end(&mut self, commit: bool) -> Result<()> {
        let Connection { session, .. } = &self.lake.connection;
        let ended = self.lake.connection.end(commit);
        if !commit || ended.is_err() {
            drop(self.inlining.set(session, true));
            self.shared = std::mem::take(&mut self.shared_before);
        }
        self.pin.release();
        self.flushes.ended(commit && ended.is_ok());
        ended
    }

    fn committed(&mut self, batch: &Committed<'_>) {
        let lake = &mut self.lake;
        // The row of a tiered mirror changes with every batch.
        lake.applied.committed(batch.rows || self.upkeep.link.is_some());
        if lake.applied.has_others() {
            lake.direct.give_way();
        }
        match batch.altered {
            true => lake.direct.forget(),
            false => lake.direct.saw(lake.applied.last()),
        }
        self.upkeep.is_due = true;
        if batch.altered {
            self.upkeep.note_changed(batch.before, batch.tables);
            self.changed_tables(batch.version);
        }
    }

    fn committed_views(&mut self) {
        self.lake.direct.forget();
        self.lake.applied.renewed();
    }

    /// Without this a transaction of somebody else's may read too little later, or fail, so that the mirror is none the worse
    /// when it fails.
    fn changed_tables(&mut self, version: Version) {
        let since = self.lake.applied.last().map_or(0, |last| last - 1);
        drop(put_tables_back(&mut self.lake, since));
        drop(refresh_schema(&mut self.lake, version));
    }

    fn mend(&mut self, error: &Error, version: Version) -> Result<bool> {
        let stale = was_stale(&self.lake, error);
        if stale {
            refresh_schema(&mut self.lake, version)?;
        }
        Ok(stale)
    }

    fn check_owner(&mut self) -> Result<()> {
        self.lake.check_owner()
    }

    fn fence(&mut self, tables: &Tables) -> Result<()> {
        self.pin_schema();
        let Connection { session, target, .. } = &self.lake.connection;
        session.look_around(|session| applied_version::bar(session, target, tables, &self.shared.tables()))?;
        self.pin_schema();
        Ok(())
    }

    fn pin_schema(&mut self) {
        self.pin.hold(&self.lake);
    }

    fn alter(&mut self, step: &Step) -> Result<()> {
        self.change(|shared, connection| shared.alter(connection, step))
    }

    fn drop_table(&mut self, table: &str, is_right: bool) -> Result<()> {
        self.change(|shared, connection| shared.drop_table(connection, table, is_right))
    }

    fn fork(&mut self, table: &MirrorTable, reader: &str, begun: &Arc<()>) -> Result<Fork> {
        self.change(|shared, to| shared.forks.add(&to.session, &to.target, table, reader, begun))
    }

    fn lay_over(&mut self, fork: &Fork, table: &MirrorTable) -> Result<()> {
        self.change(|shared, to| shared.overlays.add(&to.session, &to.target, table, fork))
    }

    fn is_intact(&self, table: &MirrorTable) -> bool {
        self.shared.is_intact(&self.lake.connection, table)
    }

    fn can_alter(&self, table: &str) -> bool {
        !self.shared.is_overlay(table)
    }

    fn is_in_parts(&self, table: &str) -> bool {
        self.shared.is_overlay(table)
    }

    fn is_bloated(&mut self, table: &MirrorTable, _: &NetTable) -> Result<bool> {
        self.shared.is_far(&self.lake.connection, &table.name)
    }

    fn create_table(&mut self, table: &MirrorTable, _: &Arc<dyn TableScan>) -> Result<()> {
        self.pin_schema();
        let Connection { session, target, .. } = &self.lake.connection;
        session.run(&target.create_table(table, &[]))?;
        for layout in table.projection.iter().flat_map(|projection| projection.lake_layout()) {
            session.run(&format!("ALTER TABLE {} {layout}", target.table(&table.name)))?;
        }
        self.pin_schema();
        Ok(())
    }

    fn fill(&mut self, table: &MirrorTable, source: &dyn Source, at: Version, statement: &str) -> Result<u64> {
        let session = &self.lake.connection.session;
        if let Some(link) = self.upkeep.link.as_ref().filter(|_| !has_layout(table)) {
            return session.run(&format!("{statement}{}", order_by(&link.rules, table)));
        }
        // What a mapping computes is not known before.
        let is_for_file = table.projection.is_some() || is_for_file(self.lake.faults, source, at, table)?;
        self.inlining.set(session, !is_for_file)?;
        let rows = session.run(statement)?;
        self.inlining.set(session, true)?;
        Ok(rows)
    }

    /// The rejects of the same rows may be as large.
    fn choose_storage(&mut self, table: &MirrorTable, changes: &NetTable) -> Result<()> {
        self.inlining.set(&self.lake.connection.session, !is_for_files(self.lake.faults, table, changes))
    }

    /// The rows of a view come by a statement too.
    fn choose_view_storage(&mut self, has_fractions: bool) -> Result<()> {
        self.inlining.set(&self.lake.connection.session, !may_round(self.lake.faults, has_fractions))
    }

    fn write(&mut self, table: &MirrorTable, changes: &NetTable) -> Result<Outcome> {
        let session = &self.lake.connection.session;
        let (inlining, faults) = (&mut self.inlining, self.lake.faults);
        if self.shared.has(&table.name) {
            let inlines = inlining.is_on();
            inlining.set(session, inlines && !may_round(faults, table.has_fractions()))?;
            if let Some(outcome) = self.shared.write(&self.lake.connection, table, changes)? {
                return Ok(outcome);
            }
            inlining.set(session, inlines)?;
        }
        if !self.is_tiered() || !is_by_rowids(table) {
            return self.upsert(table, changes);
        }
        // New keys make a base file of their own, and changed rows a delta.
        let known = changes.changes.iter().filter(|(_, net)| !matches!(net, Net::Insert(_)));
        let old = Ranges::up_to(known.filter_map(|(key, _)| rowid(key)).max());
        for part in [old.others(), old].iter().rev().filter_map(|ranges| ranges.part_of(table, changes)) {
            if self.upsert(table, &part)? != Outcome::Applied {
                return Ok(Outcome::Diverged);
            }
        }
        Ok(Outcome::Applied)
    }

    fn advance(&mut self, moved: Moved, altered: bool) -> Result<()> {
        let Connection { session, target, owner, .. } = &self.lake.connection;
        if self.is_tiered() {
            return state::close(session, target, owner, moved);
        }
        self.inlining.set(session, true)?;
        self.lake.applied.advance(session, target, owner, moved, altered)
    }

    fn mark(&self, what: &str, version: Option<Version>) -> Result<()> {
        self.lake.mark(what, version)
    }

    fn damage(&mut self, tables: &Tables, version: Version) -> Result<Damage> {
        let mut lost = Default::default();
        if self.looked.is_none_or(|looked| looked.elapsed() >= LOOK) {
            self.looked = Some(Instant::now());
            self.remove_idle_forks(version)?;
            lost = self.shared.lost(&self.lake.connection, tables, true)?;
        }
        let mut damage = self.flushes.look(&mut self.lake, tables, version)?;
        damage.tables.extend(lost);
        Ok(damage)
    }

    fn is_open(&self) -> bool {
        self.lake.applied.is_open()
    }

    fn settle(&mut self, version: Version) -> Result<()> {
        self.lake.settle(version, false)
    }

    fn due(&self) -> Option<Order> {
        Some(self.upkeep.due())
    }

    fn maintain(
        &mut self,
        order: &Order,
        keep: Duration,
        (tables, others): (&Tables, &[String]),
        version: Version,
    ) -> Result<Vec<Done>> {
        let (mut stored, others) = (tables.clone(), [others, &self.shared.tables()].concat());
        for overlay in tables.iter().filter(|table| self.shared.is_overlay(&table.name)) {
            stored.take(&overlay.source);
        }
        maintenance::run(&mut self.lake, &mut self.upkeep, order, keep, (&stored, &others), version)
    }

    fn renames_altered(&self) -> bool {
        !self.lake.faults.forgets_alterations
    }

    fn direct_writes(&self) -> Option<String> {
        Some(self.direct_writes.clone())
    }
}

/// Sets an option for a mirror's own schema, unless the lake's owner has chosen.
fn prefer(session: &Session, target: &Target, option: &str, value: &str) -> Result<()> {
    let (schema, options, set) =
        (quote_text(&target.schema), target.function("options"), target.function("set_option"));
    let chosen = session.value(&format!(
        "SELECT value FROM {options}() WHERE option_name = '{option}' AND (scope = 'GLOBAL' OR scope_entry = {schema})"
    ))?;
    if chosen.is_none() {
        session.run(&format!("CALL {set}('{option}', {value}, schema => {schema})"))?;
    }
    Ok(())
}

fn set_for_tiers(session: &Session, target: &Target) -> Result<()> {
    // With a limit, each form of a table gets a table for inlined rows, be it never used. Any flush in the lake drops the former
    // ones, and then queries of the snapshots that views name may fail for good (design note 035).
    let (schema, set) = (quote_text(&target.schema), target.function("set_option"));
    session.run(&format!("CALL {set}('data_inlining_row_limit', 0, schema => {schema})"))?;
    prefer(session, target, "parquet_compression", "'zstd'")?;
    prefer(session, target, "target_file_size", &format!("'{FILE_BYTES}B'"))
}

fn has_schema(session: &Session, target: &Target) -> Result<bool> {
    let (lake, schema) = (quote_text(&target.catalog), quote_text(&target.schema));
    let sql = format!(
        "SELECT 'yes' FROM duckdb_schemas() WHERE database_name = {lake} AND lower(schema_name) = lower({schema})"
    );
    Ok(session.value(&sql)?.is_some())
}
