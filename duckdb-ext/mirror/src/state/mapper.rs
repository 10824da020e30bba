//! Keeps a mirror's mappings, and the state of its mapped tables, in memory and in the sink.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use maniac_base::Version;
use maniac_duckdb_host::Session;
use maniac_model::config::{mappings_from_text, mappings_to_text};
use maniac_model::error::{Error, Result};
use maniac_model::schema::{
    AdmissionRules, Lineage, Mapping, Mappings, NextSchema, Selection, Tables,
};
use maniac_model::source::SourceTable;
use maniac_model::sql::Name;
use maniac_sink::{Connection, Sink, Target, state};
use maniac_views::{OLD, SHADOW};
use serde::{Deserialize, Serialize};

use crate::state::evolution::{Evolution, Stage};
use crate::state::stopped::{ErrorView, StopCause, StoppedTable};

/// Pairs of source table names: a table, and the table that succeeds it after a schema change.
pub(crate) type Successors = Vec<(Name, Name)>;

/// The mappings of a mirror and their state. Clones share them until one changes.
#[derive(Clone, Default)]
pub(crate) struct Mapper(Arc<StoredMapper>);

/// The field names are part of the stored format. Skipped fields are stored separately.
#[derive(Clone, Default, Serialize, Deserialize)]
struct StoredMapper {
    #[serde(skip)]
    mappings: Mappings,
    stopped: BTreeMap<Name, StoppedTable>,
    /// The views that exist in place of stopped tables, by their names. No planner changes them.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    error_views: BTreeMap<Name, ErrorView>,
    #[serde(skip)]
    evolutions: Vec<Evolution>,
    lineage: Lineage,
    histories_at: u64,
    resynced_ms: i64,
    #[serde(default)]
    gaps: Vec<HistoryGap>,
    /// The number of the mirror's definition.
    #[serde(default)]
    number: u64,
}

/// A range of versions of which a history table has only the net change.
#[derive(Clone, PartialEq, Serialize, Deserialize)]
pub(crate) struct HistoryGap {
    /// The name of the history table.
    pub history: Name,
    /// The name that its table had in the source. An earlier release did not store it.
    #[serde(default)]
    pub table: Option<Name>,
    /// The last version that it has before the gap.
    pub after: u64,
    /// The first version that it has after the gap, or `None` while its table is stopped.
    pub until: Option<u64>,
}

impl Mapper {
    pub(crate) fn new(mappings: Mappings) -> Mapper {
        Mapper(Arc::new(StoredMapper {
            mappings,
            ..StoredMapper::default()
        }))
    }

    /// Sets the number and the evolutions of an inherited definition.
    pub(crate) fn set_inherited(&mut self, number: u64, evolutions: Vec<Evolution>) {
        let stored = self.edit();
        stored.number = number;
        stored.evolutions = evolutions;
    }

    /// Returns the mapper of a new lake tier, which leaves histories and evolutions to its hot
    /// tier.
    pub(crate) fn for_lake_tier(&self) -> Mapper {
        Mapper(Arc::new(StoredMapper {
            mappings: self.mappings().without_histories(),
            lineage: self.lineage().clone(),
            ..StoredMapper::default()
        }))
    }

    /// Takes over the stopped tables of the mapper that this one replaces, which still exist.
    pub(crate) fn keep_stopped_of(&mut self, former: &Mapper) {
        let stored = self.edit();
        stored.stopped = former.stopped().clone();
        stored.error_views = former.error_views().clone();
    }

    /// Takes the failed rows, which are not stored, from the mapper that was in memory before.
    pub(crate) fn keep_failed_rows_of(&mut self, former: &Mapper) {
        for (source, stopped) in &mut self.edit().stopped {
            if let Some(known) = former.stopped().get(source)
                && known.cause.reason == stopped.cause.reason
            {
                stopped.cause = known.cause.clone();
            }
        }
    }

    /// Reads the stored state. Returns `None` if the mirror has never been configured.
    pub(crate) fn read(session: &Session, target: &Target) -> Result<Option<Mapper>> {
        let Some((config, stored_json)) = state::read_config(session, target)? else {
            return Ok(None);
        };
        let stored: StoredMapper = serde_json::from_str(&stored_json).map_err(Error::source)?;
        let evolutions = match state::read_evolutions(session, target)? {
            Some(text) => serde_json::from_str(&text).map_err(Error::source)?,
            None => Vec::new(),
        };
        Ok(Some(Mapper(Arc::new(StoredMapper {
            mappings: mappings_from_text(&config)?,
            evolutions,
            ..stored
        }))))
    }

    /// Writes everything except the evolutions. The applier calls this at the end of each
    /// transaction that has changed the mapper.
    pub(crate) fn write(&self, sink: &Sink) -> Result<()> {
        let stored_json = serde_json::to_string(&*self.0).map_err(Error::source)?;
        state::write_config(
            sink.session(),
            sink.target(),
            &mappings_to_text(&self.0.mappings),
            &stored_json,
        )?;
        Ok(())
    }

    /// Returns true if the mirror has never had anything to store here.
    pub(crate) fn is_empty(&self) -> bool {
        self.mappings().is_empty()
            && *self.lineage() == Lineage::default()
            && self.number() == 0
            && self.stopped().is_empty()
    }

    /// Returns true if nothing has been modified since `earlier` was cloned from this mapper.
    pub(crate) fn is_unchanged_since(&self, earlier: &Mapper) -> bool {
        Arc::ptr_eq(&self.0, &earlier.0)
    }

    /// Makes the current transaction store the mapper, for changes that were made before it.
    pub(crate) fn mark_changed(&mut self) {
        self.edit();
    }

    /// Returns true if both have the same part of the mirror's definition.
    pub(crate) fn has_same_definition(&self, other: &Mapper) -> bool {
        self.is_unchanged_since(other)
            || (self.mappings() == other.mappings()
                && self.evolutions() == other.evolutions()
                && self.resynced_ms() == other.resynced_ms())
    }

    /// Returns the number of the mirror's definition, which rises with each change.
    pub(crate) fn number(&self) -> u64 {
        self.0.number
    }

    /// Gives the definition the number after `stored`, which is that of the owner's definition.
    pub(crate) fn raise_number(&mut self, stored: u64) {
        let number = &mut self.edit().number;
        *number = (*number).max(stored + 1);
    }

    fn edit(&mut self) -> &mut StoredMapper {
        Arc::make_mut(&mut self.0)
    }

    pub(crate) fn mappings_mut(&mut self) -> &mut Mappings {
        &mut self.edit().mappings
    }

    pub(crate) fn mappings(&self) -> &Mappings {
        &self.0.mappings
    }

    /// Returns the mapping of a source table, which is empty if it has none.
    pub(crate) fn mapping_of(&self, table: &str) -> Mapping {
        self.mappings().get(table).cloned().unwrap_or_default()
    }

    pub(crate) fn lineage(&self) -> &Lineage {
        &self.0.lineage
    }

    pub(crate) fn set_lineage(&mut self, lineage: Lineage) {
        self.edit().lineage = lineage;
    }

    /// Changes the lineage. The mapper counts as changed only if the lineage then differs.
    pub(crate) fn edit_lineage(&mut self, edit: impl FnOnce(&mut Lineage)) {
        let mut lineage = self.lineage().clone();
        edit(&mut lineage);
        if lineage != *self.lineage() {
            self.set_lineage(lineage);
        }
    }

    /// Forgets the lost tables of `former` whose mappings have been removed since.
    pub(crate) fn forget_unmapped_lost_tables(&mut self, former: &Mapper) {
        for table in former.lineage().lost(former.mappings()) {
            if self.mappings().get(table).is_none() {
                self.edit().lineage.forget(table);
            }
        }
    }

    /// Returns false for a mirror that shows its tables as they are, and has no lineage to end.
    pub(crate) fn keeps_lineage(&self, selection: &Selection) -> bool {
        self.lineage().is_started() || self.lineage().is_needed(self.mappings(), selection)
    }

    /// Starts the lineage, if the mirror needs one and has none. Only then does it call
    /// `seen_tables`, which returns the source's tables as the user has seen them.
    pub(crate) fn start_lineage(
        &mut self,
        selection: &Selection,
        seen_tables: impl FnOnce() -> Result<Vec<SourceTable>>,
    ) -> Result<()> {
        if !self.lineage().is_started() && self.keeps_lineage(selection) {
            self.set_lineage(Lineage::start(selection, &seen_tables()?, self.lineage()));
        }
        Ok(())
    }

    /// Applies the present mappings and options to the lineage, which it starts or ends if
    /// necessary. `tables` returns those of the source at the mirror's `version`.
    pub(crate) fn update_lineage(
        &mut self,
        rules: AdmissionRules<'_>,
        version: Version,
        tables: impl Fn() -> Result<Vec<SourceTable>>,
    ) -> Result<()> {
        if self.keeps_lineage(rules.selection) {
            self.start_lineage(rules.selection, &tables)?;
            self.follow(rules, NextSchema::of(&tables()?), version);
        }
        Ok(())
    }

    /// Returns those of the source's tables that the mirror includes.
    pub(crate) fn select(
        &self,
        selection: &Selection,
        mut tables: Vec<SourceTable>,
    ) -> Vec<SourceTable> {
        tables.retain(|table| self.lineage().selects(selection, table));
        tables
    }

    /// Returns the mapping of a mirrored table, which also excludes its waiting columns.
    pub(crate) fn applied_mapping(&self, table: &str) -> Option<Mapping> {
        self.0.lineage.recorded_mapping(self.mappings(), table)
    }

    /// Takes a started lineage and the mappings through a schema change after the version `after`.
    /// See [`Lineage::follow`].
    pub(crate) fn follow(
        &mut self,
        rules: AdmissionRules<'_>,
        next: NextSchema<'_>,
        after: Version,
    ) -> Successors {
        if !self.lineage().is_started() {
            return Vec::new();
        }
        let mut lineage = self.lineage().clone();
        let mut mappings = self.mappings().clone();
        let moves = lineage.follow(&mut mappings, rules, next);
        if !lineage.is_needed(&mappings, rules.selection) {
            lineage = Lineage::default();
        }
        if lineage == *self.lineage() && mappings == *self.mappings() {
            return moves;
        }

        let was_lost = |table: &str| self.lineage().lost(&mappings).any(|lost| lost == table);
        let interrupted: Vec<String> = (lineage.lost(&mappings))
            .filter(|table| !was_lost(table) && lineage.may_have_successor(table))
            .map(String::from)
            .collect();
        let stored = self.edit();
        stored.lineage = lineage;
        stored.mappings = mappings;
        // Until the user names a lost table's successor, its history is interrupted.
        for table in interrupted {
            self.open_gap(&table, after);
        }
        moves
    }

    /// Returns the stopped tables by their source names, which are stored in lower case.
    pub(crate) fn stopped(&self) -> &BTreeMap<Name, StoppedTable> {
        &self.0.stopped
    }

    pub(crate) fn is_stopped(&self, source: &Name) -> bool {
        self.0.stopped.contains_key(source)
    }

    /// Stops a table of `tables`, which have the rows of `version`: it keeps them, and receives no
    /// more changes. `before` and `after` are its source names around the commit that stops it.
    pub(crate) fn stop(
        &mut self,
        tables: &mut Tables,
        version: Version,
        [before, after]: [&Name; 2],
        cause: &StopCause,
    ) {
        let stopped_name = self.take_stopped(before);
        self.open_gap(after, version);
        let live_name = tables.take(before).map(|table| table.name.clone());
        self.set_stopped(after, live_name.or(stopped_name), cause);
    }

    /// Records that a source table has stopped. `table` is its name in the mirror, if it exists
    /// there.
    pub(crate) fn set_stopped(&mut self, source: &Name, table: Option<Name>, cause: &StopCause) {
        self.edit().stopped.insert(
            source.folded().into(),
            StoppedTable {
                table,
                cause: cause.clone(),
            },
        );
    }

    /// Removes a table from the stopped ones. Returns its name in the mirror, if it has one.
    pub(crate) fn take_stopped(&mut self, source: &Name) -> Option<Name> {
        if !self.is_stopped(source) {
            return None;
        }
        self.edit().stopped.remove(source)?.table
    }

    /// Keeps other tables from taking the names of stopped ones, which still exist in the mirror.
    pub(crate) fn reserve_stopped_names(&self, tables: &mut Tables) {
        for stopped in self.0.stopped.values() {
            if let Some(name) = &stopped.table {
                tables.names().keep(name);
            }
        }
        for view in self.error_views().values() {
            if let Some(rows) = &view.rows {
                tables.names().keep(rows);
            }
        }
    }

    /// Sets the name that a stopped table has in the mirror.
    pub(crate) fn name_stopped(&mut self, source: &Name, name: Name) {
        if let Some(stopped) = self.edit().stopped.get_mut(source) {
            stopped.table = Some(name);
        }
    }

    pub(crate) fn error_views(&self) -> &BTreeMap<Name, ErrorView> {
        &self.0.error_views
    }

    pub(crate) fn error_views_mut(&mut self) -> &mut BTreeMap<Name, ErrorView> {
        &mut self.edit().error_views
    }

    pub(crate) fn has_histories(&self) -> bool {
        self.mappings()
            .iter()
            .any(|(_, mapping)| mapping.has_history())
    }

    pub(crate) fn gaps(&self) -> &[HistoryGap] {
        &self.0.gaps
    }

    pub(crate) fn gaps_mut(&mut self) -> &mut Vec<HistoryGap> {
        &mut self.edit().gaps
    }

    /// Records that all histories skip the versions between two others, if there are any.
    pub(crate) fn add_gaps(&mut self, after: Version, until: Version) {
        if until > after.next() {
            self.add_unrecorded(after, until);
        }
    }

    /// Records that all histories lack what has happened between two versions.
    pub(crate) fn add_unrecorded(&mut self, after: Version, until: Version) {
        for (table, _) in self.mappings().clone().iter() {
            let table = Name::from(table);
            // The history of a lost table has an open gap, or no more rows to miss.
            let is_lost = self
                .lineage()
                .lost(self.mappings())
                .any(|lost| table == lost);
            if is_lost {
                continue;
            }
            let Some(history) = self.mappings().history_of(&table) else {
                continue;
            };
            // Each run of a short job adds a gap, so join those that meet.
            let meets =
                |gap: &&mut HistoryGap| gap.history == history.name && gap.until == Some(after.0);
            if let Some(gap) = self.gaps_mut().iter_mut().find(meets) {
                gap.until = Some(until.0);
                continue;
            }
            self.gaps_mut().push(HistoryGap {
                history: history.name,
                table: Some(table),
                after: after.0,
                until: Some(until.0),
            });
        }
    }

    /// Records that the history of a source table ends at a version, unless it has none, or has
    /// ended before.
    pub(crate) fn open_gap(&mut self, source: &str, after: Version) {
        let Some(history) = self.mappings().history_of(source) else {
            return;
        };
        let is_open =
            |gap: &HistoryGap| gap.history.is_spelled(&history.name) && gap.until.is_none();
        if self.gaps().iter().any(is_open) {
            return;
        }
        self.gaps_mut().push(HistoryGap {
            history: history.name,
            table: Some(source.into()),
            after: after.0,
            until: None,
        });
    }

    /// Returns the last version that an interrupted history has.
    pub(crate) fn interrupted_after(&self, history: &Name) -> Option<Version> {
        let mut gaps = self.gaps().iter();
        let open = gaps.find(|gap| gap.history == *history && gap.until.is_none())?;
        Some(Version(open.after))
    }

    /// Records that a history continues at a version, or begins there if it `is_new`.
    pub(crate) fn close_gap(&mut self, history: &str, at: Version, is_new: bool) {
        let is_affected =
            |gap: &HistoryGap| gap.history == history && (is_new || gap.until.is_none());
        if !self.gaps().iter().any(is_affected) {
            return;
        }
        self.gaps_mut().retain_mut(|gap| {
            if !is_affected(gap) {
                return true;
            }
            // The gaps of an earlier history with this name do not apply to a new one.
            if is_new {
                return false;
            }
            gap.until = Some(at.0);
            // Keep the gap only if it contains a version.
            at.0 > gap.after + 1
        });
    }

    /// Returns the version up to which inherited histories already contain the changes.
    pub(crate) fn histories_at(&self) -> u64 {
        self.0.histories_at
    }

    /// Returns the time of the last resync in ms since 1970. No new history row is older.
    pub(crate) fn resynced_ms(&self) -> i64 {
        self.0.resynced_ms
    }

    /// Sets the values of `histories_at` and `resynced_ms`.
    pub(crate) fn set_history_start(&mut self, histories_at: u64, resynced_ms: i64) {
        let stored = self.edit();
        stored.histories_at = histories_at;
        stored.resynced_ms = resynced_ms;
    }

    /// Returns the latest evolution (online change of a mapping or query) of each table or view,
    /// ordered by their last update.
    pub(crate) fn evolutions(&self) -> &[Evolution] {
        &self.0.evolutions
    }

    pub(crate) fn evolution_of(&self, table: &str) -> Option<Evolution> {
        self.0
            .evolutions
            .iter()
            .find(|evolution| evolution.table == table)
            .cloned()
    }

    /// Returns a new record whose shadow names are not in use. `keep` is how long the old table is
    /// kept after the swap.
    pub(crate) fn new_evolution(
        &self,
        tables: &mut Tables,
        table: &str,
        keep: Duration,
    ) -> Evolution {
        let numbers_in_use = self.evolutions().iter().map(|other| other.number);
        let mut number = numbers_in_use.max().unwrap_or(0) + 1;
        while [SHADOW, OLD]
            .iter()
            .any(|name| !tables.names().is_free(&format!("{name}{number}")))
        {
            number += 1;
        }

        Evolution {
            number,
            table: table.into(),
            is_view: false,
            is_copy: false,
            stage: Stage::Building,
            mapping: Mapping::default(),
            keep_ms: keep.as_millis().try_into().unwrap_or(i64::MAX),
            exchanged: None,
        }
    }

    /// Replaces the evolution of a table or view in memory. See [`Mapper::write_evolutions`].
    pub(crate) fn set_evolution(&mut self, evolution: Evolution) {
        let evolutions = &mut self.edit().evolutions;
        evolutions.retain(|other| other.table != evolution.table);
        evolutions.push(evolution);
    }

    /// Forgets all evolutions, in memory and in the current transaction.
    pub(crate) fn clear_evolutions(&mut self, connection: &Connection) -> Result<()> {
        self.edit().evolutions.clear();
        self.write_evolutions(connection)
    }

    /// Writes the evolutions in the current transaction.
    pub(crate) fn write_evolutions(&self, connection: &Connection) -> Result<()> {
        let json = serde_json::to_string(self.evolutions()).map_err(Error::source)?;
        state::write_evolutions(&connection.session, &connection.target, &json)
    }
}
