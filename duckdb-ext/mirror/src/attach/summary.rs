//! Reads a running mirror's stored options and row counts without involving its worker.

use maniac_duckdb_host::Session;
use maniac_model::error::Result;
use maniac_model::schema::Tables;
use maniac_sink::Target;
use maniac_sink::state::{self, StateRow};

use crate::execute::stats::{LoadedTable, WriteStats};

/// A consistent snapshot of a mirror's stored options, version and table sizes.
pub struct MirrorSummary {
    /// The state row, which has the options and the applied version.
    pub state: StateRow,
    /// The tables and their row counts, ordered by name.
    pub tables: Vec<LoadedTable>,
}

impl MirrorSummary {
    /// Reads the summary in one transaction. In a lake, the caller must hold the lake's lock.
    ///
    /// # Errors
    /// Fails if the mirror's metadata or one of its tables cannot be read.
    pub fn read(session: &Session, target: &Target) -> Result<MirrorSummary> {
        session.run("BEGIN")?;
        let summary = MirrorSummary::read_in_transaction(session, target);
        // The transaction is read-only, so a failed rollback loses nothing.
        drop(session.run("ROLLBACK"));
        summary
    }

    fn read_in_transaction(session: &Session, target: &Target) -> Result<MirrorSummary> {
        let state = state::read(session, target)?;
        let tables = state::read_tables(session, target)?;
        let tables = count_rows(session, target, &tables)?;
        Ok(MirrorSummary { state, tables })
    }
}

pub(crate) fn count_rows(
    session: &Session,
    target: &Target,
    tables: &Tables,
) -> Result<Vec<LoadedTable>> {
    let mut counted = Vec::new();
    for table in tables.iter() {
        let rows = session.count(&target.table(&table.name))?;
        counted.push(LoadedTable {
            table: table.name.clone(),
            copied: WriteStats {
                rows,
                ..WriteStats::default()
            },
        });
    }
    counted.sort_by(|a, b| a.table.as_str().cmp(&b.table));
    Ok(counted)
}
