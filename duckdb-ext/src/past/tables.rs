//! The tables of a mirror as it would have them at a version, whatever has become of them since.

use std::collections::HashSet;
use std::sync::Arc;

use maniac_base::Version;
use parking_lot::Mutex;

use super::history;
use crate::error::{Error, Result};
use crate::host::Session;
use crate::load::copy::{CopyJob, widen};
use crate::load::expressions::{bind, form};
use crate::mirror::Mirror;
use crate::schema::{History, Mapping, MirrorTable, Names, OnMismatch, Tables, keep_widened};
use crate::source::Source;
use crate::target::{Target, state};

pub struct PastTables {
    source: Arc<dyn Source>,
    target: Target,
    pub at: Version,
    on_mismatch: OnMismatch,
    tables: Tables,
    /// What the mirror has now, views too, in lower case.
    present: HashSet<String>,
    /// Its histories with the tables that they are of now, and the version that they have come to.
    histories: Vec<(History, Arc<MirrorTable>)>,
    shown: Version,
}

/// One of them, as statements read it.
pub struct PastTable {
    pub table: MirrorTable,
    source: Arc<dyn Source>,
    at: Version,
    on_mismatch: OnMismatch,
    /// Each time that it was read.
    reads: Mutex<Vec<Arc<CopyJob>>>,
}

impl PastTable {
    pub fn read(&self) -> Result<Arc<CopyJob>> {
        let scan = self.source.scan(self.at, &self.table.source)?;
        let job = Arc::new(CopyJob::of_rows(scan, &self.table, self.on_mismatch));
        self.reads.lock().push(job.clone());
        Ok(job)
    }
}

impl PastTables {
    /// Columns that the mirror still has are as wide as they are there now, and tables have the forms that their mappings give
    /// them now. Those whose mappings don't fit what they were are left out.
    pub fn of(session: &Session, mirror: &Mirror, at: Version) -> Result<PastTables> {
        let (source, target, report) = (&mirror.source, &mirror.target, mirror.report());
        let (state, now) = (state::read(session, target)?, state::read_tables(session, target)?);
        let reserved = target.reserved_names();
        let mut tables = Tables::default();
        let mut chosen: Vec<_> =
            source.tables(at)?.into_iter().filter(|table| state.selection.has(&table.name)).collect();
        // As the mirror does it: names that are in use stay, and those that a user has chosen come before others.
        chosen.sort_by_key(|table| (now.place(&table.name).is_none(), report.mappings.get(&table.name).is_none()));
        // A table that was renamed since has the mapping, and the name, that it has now.
        let mut mappings = report.mappings.clone();
        for table in chosen.iter().filter(|table| report.mappings.get(&table.name).is_none()) {
            let current = report
                .lineage
                .current_name(&table.name)
                .filter(|name| chosen.iter().all(|other| !other.name.eq_ignore_ascii_case(name)));
            if let Some((name, mapping)) = current.and_then(|name| Some((name, report.mappings.get(name)?.clone()))) {
                mappings.set(&table.name, Mapping { target: mapping.target.clone().or(Some(name.into())), ..mapping });
            }
        }
        for table in chosen.iter().filter(|table| report.lineage.leak(&mappings, table).is_none()) {
            let former = now.place(&table.name).map(|place| &*now[place]);
            let past = match form(session, target, &mappings, table, former) {
                Ok(Some(form)) => form,
                Ok(None) => {
                    let mut past = MirrorTable::of_source(table, &mut Names::default(), &reserved);
                    former.into_iter().for_each(|former| keep_widened(former, &mut past));
                    past
                }
                Err(Error::Mapping { .. }) => continue,
                Err(error) => return Err(error),
            };
            let name = tables.names().claim(former.map_or(&past.name, |former| &former.name));
            tables.add(MirrorTable { name, ..past });
        }
        let present = now.iter().map(|table| &table.name);
        let present = present.chain(report.views.iter().map(|view| &view.name));
        let present = present.chain(report.maintained_views.iter().map(|view| &view.name));
        // Also those that have stopped.
        let mapped = report.mappings.iter().map(|(source, mapping)| mapping.target.as_deref().unwrap_or(source));
        let present = present.map(String::as_str).chain(mapped).map(str::to_ascii_lowercase).collect();
        let with_history =
            |table: &Arc<MirrorTable>| Some((report.mappings.get(&table.source)?.history().ok()??, table.clone()));
        let histories = now.iter().filter_map(with_history).collect();
        let (source, target) = (source.clone(), target.clone());
        Ok(PastTables {
            source,
            target,
            at,
            on_mismatch: state.on_mismatch,
            tables,
            present,
            histories,
            shown: report.complete,
        })
    }

    /// Whether the mirror has a table or view of that name now.
    pub fn is_present(&self, name: &str) -> bool {
        self.present.contains(&name.to_ascii_lowercase())
    }

    /// The table of that name in the mirror, or else in the source, unless a history has the name.
    pub fn table(&self, name: &str) -> Option<Arc<PastTable>> {
        let named =
            |of: fn(&MirrorTable) -> &str| self.tables.iter().find(|table| of(table).eq_ignore_ascii_case(name));
        let table = named(|table| &table.name)
            .or_else(|| named(|table| &table.source).filter(|_| self.kept(name).is_none()))?;
        let (table, source) = ((**table).clone(), self.source.clone());
        Some(Arc::new(PastTable { table, source, at: self.at, on_mismatch: self.on_mismatch, reads: Mutex::default() }))
    }

    fn kept(&self, name: &str) -> Option<&(History, Arc<MirrorTable>)> {
        self.histories.iter().find(|(history, _)| history.name.eq_ignore_ascii_case(name))
    }

    /// What to select the history of that name from, if the mirror has one.
    pub fn history(&self, session: &Session, name: &str) -> Result<Option<String>> {
        match self.kept(name) {
            Some((history, table)) => history::rows_at(&self.target, table, history, self.at, self.shown).map(Some),
            None => history::refuse_ended(session, &self.target, name).map(|()| None),
        }
    }

    pub fn names(&self) -> String {
        let mut names: Vec<&str> = self.tables.iter().map(|table| table.name.as_str()).collect();
        names.sort_unstable();
        if names.is_empty() { "none".to_string() } else { names.join(", ") }
    }

    /// Widens the columns in which a table had values, when it was read, that they cannot hold. Returns whether there were any.
    pub fn widen(&mut self, session: &Session, read: &PastTable) -> Result<bool> {
        let Some(place) = self.tables.place(&read.table.source) else { return Ok(false) };
        let mut columns = Vec::new();
        for job in read.reads.lock().iter() {
            job.refusal()?;
            columns.extend(job.misfits());
        }
        columns.retain(|column| !self.on_mismatch.rejects(read.table.in_key(*column)));
        columns.sort_unstable();
        columns.dedup();
        // Another reference to the table may have widened it already.
        columns.retain(|column| self.tables[place].columns[*column] == read.table.columns[*column]);
        if columns.is_empty() {
            return Ok(self.tables[place].columns != read.table.columns);
        }
        let table = self.tables.table(place);
        widen(&self.target, &*self.source, self.at, table, &columns, self.on_mismatch)?;
        bind(session, &self.target, table)?;
        Ok(true)
    }
}
