//! Derives the tables that a mirror would have at an earlier version.

use std::collections::HashSet;
use std::sync::Arc;

use maniac_base::Version;
use maniac_duckdb_host::Session;
use maniac_model::error::{Error, Result};
use maniac_model::schema::{
    History, Mapping, MirrorTable, Names, OnMismatch, Tables, keep_widened,
};
use maniac_model::source::Source;
use maniac_model::sql::{Name, Sql};
use maniac_sink::{Target, state};
use parking_lot::Mutex;

use crate::convert::expressions::form;
use crate::convert::transform::Failure;
use crate::execute::copy::{CopyJob, widen};
use crate::mirror::Mirror;
use crate::time_travel::history;

/// The tables that a mirror would have at the version `at`.
pub(crate) struct PastTables {
    source: Arc<dyn Source>,
    target: Target,
    pub at: Version,
    on_mismatch: OnMismatch,
    tables: Tables,
    /// The names of the mirror's current tables and views.
    present: HashSet<Name>,
    /// The mirror's histories, each with its current table.
    histories: Vec<(History, Arc<MirrorTable>)>,
    applied: Version,
}

/// A table at an earlier version, which `_maniac_copy` can scan several times.
pub struct PastTable {
    /// The table's names, types and projection.
    pub table: MirrorTable,
    source: Arc<dyn Source>,
    at: Version,
    on_mismatch: OnMismatch,
    /// The scans so far, which record their type mismatches.
    reads: Mutex<Vec<Arc<CopyJob>>>,
}

impl PastTable {
    /// Starts a scan.
    ///
    /// # Errors
    /// Fails if the version has been pruned or the table cannot be read.
    pub fn read(&self) -> Result<Arc<CopyJob>> {
        let scan = self.source.scan(self.at, &self.table.source)?;
        let job = Arc::new(CopyJob::of_rows(scan, &self.table, self.on_mismatch));
        self.reads.lock().push(job.clone());
        Ok(job)
    }

    /// Fails if an expression of the mapping fails on a row, unless the policy accepts that.
    pub(crate) fn check_expressions(&self, session: &Session) -> Result<()> {
        if !matches!(self.on_mismatch, OnMismatch::Stop | OnMismatch::Error) {
            return Ok(());
        }
        match Failure::find(session, &self.table, &|| Ok(self.read()?.register(session)))? {
            Some(failure) => failure.check(&self.table, self.on_mismatch),
            None => Ok(()),
        }
    }
}

impl PastTables {
    /// Applies the mirror's current column types and mappings to the source tables at `at`. Omits
    /// the tables that their mappings do not fit.
    pub(crate) fn of(session: &Session, mirror: &Mirror, at: Version) -> Result<PastTables> {
        let source = &mirror.source;
        let target = &mirror.target;
        let report = mirror.report();
        let state = state::read(session, target)?;
        let current_tables = state::read_tables(session, target)?;
        let mut tables = Tables::default();
        let mut chosen: Vec<_> = source
            .tables(at)?
            .into_iter()
            .filter(|table| report.lineage.selects(&state.selection, table))
            .collect();

        // Assign names as the mirror does: existing tables first, then mapped tables.
        chosen.sort_by_key(|table| {
            (
                current_tables.position(&table.name).is_none(),
                report.mappings.get(&table.name).is_none(),
            )
        });

        for table in &chosen {
            let is_mapped = report.mappings.get(&table.name).is_some();
            // If both names existed then, they were two tables.
            let existed = |name: &str| chosen.iter().any(|other| other.name == name);
            let current_name: &str = match report.lineage.current_name(&table.name) {
                Some(name) if !is_mapped && !existed(name) => name,
                _ => &table.name,
            };
            let names = (table, current_name);
            let Some(mut mapping) =
                (report.lineage).past_mapping(&report.mappings, &state.selection, names)
            else {
                continue;
            };
            // A table that was renamed since has the mapping, and then the name, that it has now.
            if report.mappings.get(current_name).is_some() {
                mapping.target.get_or_insert(current_name.into());
            }
            // An indexed column need not have existed then.
            mapping.indexes.clear();
            let mapping = Some(mapping).filter(|mapping| *mapping != Mapping::default());

            let former = current_tables
                .position(&table.name)
                .map(|index| &*current_tables[index]);
            let past = match form(session, target, mapping, table, former) {
                Ok(Some(mapped)) => mapped,
                // The table has no mapping.
                Ok(None) => {
                    let mut past = target.define(table, &mut Names::default());
                    if let Some(former) = former {
                        keep_widened(former, &mut past);
                    }
                    past
                }
                // Without its mapping, the table might show concealed columns, so it is omitted.
                Err(Error::Mapping { .. }) => continue,
                Err(error) => return Err(error),
            };
            // A table that still exists has the name that it has now.
            let name = tables
                .names()
                .claim(former.map_or(&past.name, |former| &former.name));
            tables.add(MirrorTable { name, ..past });
        }

        let present = current_tables.iter().map(|table| &table.name);
        let present = present.chain(report.views.iter().map(|view| &view.name));
        let present = present.chain(report.materialized_views.iter().map(|view| &view.name));
        // The mappings also name the stopped tables.
        let mapped = report
            .mappings
            .iter()
            .map(|(source, mapping)| mapping.target.as_deref().unwrap_or(source));
        let present = present.cloned().chain(mapped.map(Name::from)).collect();
        let with_history = |table: &Arc<MirrorTable>| {
            Some((
                report.mappings.get(&table.source)?.history().ok()??,
                table.clone(),
            ))
        };
        let histories = current_tables.iter().filter_map(with_history).collect();
        let source = source.clone();
        let target = target.clone();
        Ok(PastTables {
            source,
            target,
            at,
            on_mismatch: state.on_mismatch,
            tables,
            present,
            histories,
            applied: report.complete,
        })
    }

    /// Returns true if the mirror currently has a table or view with this name.
    pub(crate) fn is_present(&self, name: &Name) -> bool {
        self.present.contains(name)
    }

    /// Finds a table by its name in the mirror, or else by a source name that no history has.
    pub(crate) fn table(&self, name: &str) -> Option<Arc<PastTable>> {
        let named =
            |of: fn(&MirrorTable) -> &Name| self.tables.iter().find(|table| of(table) == name);
        let table = match named(|table| &table.name) {
            Some(table) => table,
            None if self.history_named(name).is_some() => return None,
            None => named(|table| &table.source)?,
        };
        let table = (**table).clone();
        let source = self.source.clone();
        Some(Arc::new(PastTable {
            table,
            source,
            at: self.at,
            on_mismatch: self.on_mismatch,
            reads: Mutex::default(),
        }))
    }

    fn history_named(&self, name: &str) -> Option<&(History, Arc<MirrorTable>)> {
        self.histories
            .iter()
            .find(|(history, _)| history.name == name)
    }

    /// Returns a FROM clause for the history with this name, if there is one.
    pub(crate) fn history(&self, session: &Session, name: &str) -> Result<Option<Sql>> {
        let Some((history, table)) = self.history_named(name) else {
            history::refuse_ended(session, &self.target, name)?;
            return Ok(None);
        };
        let rows = history::rows_at(&self.target, table, history, self.at, self.applied)?;
        Ok(Some(rows))
    }

    pub(crate) fn names(&self) -> String {
        let mut names: Vec<&str> = self
            .tables
            .iter()
            .map(|table| table.name.as_str())
            .collect();
        names.sort_unstable();
        if names.is_empty() {
            "none".to_string()
        } else {
            names.join(", ")
        }
    }

    /// Widens the columns in which the scans of `read` found mismatches. Returns true if the query
    /// must run again.
    pub(crate) fn widen(&mut self, session: &Session, read: &PastTable) -> Result<bool> {
        let Some(index) = self.tables.position(&read.table.source) else {
            return Ok(false);
        };
        let mut columns = Vec::new();
        for job in read.reads.lock().iter() {
            job.take_failure()?;
            columns.extend(job.columns_to_widen());
        }
        columns.sort_unstable();
        columns.dedup();
        // Another reference to the table may have widened it already.
        columns.retain(|column| self.tables[index].columns[*column] == read.table.columns[*column]);
        if columns.is_empty() {
            // The query must still run again if it has read the narrower types.
            return Ok(self.tables[index].columns != read.table.columns);
        }
        let table = self.tables.table(index);
        widen(
            session,
            &self.target,
            &*self.source,
            self.at,
            table,
            &columns,
            self.on_mismatch,
        )?;
        Ok(true)
    }
}
