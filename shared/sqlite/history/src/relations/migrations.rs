//! `maniac_migrations`: a row per online migration.

use std::sync::Arc;

use maniac_status::MigrationRow;
use maniac_store::{Snapshot, Store};

use super::{Relation, Row, Rows, Type};
use crate::migration::{MigrationRecord, MigrationState};
use crate::{HistoryError, Stream};

/// The declaration of `maniac_migrations`.
pub const MIGRATIONS: Relation = Relation {
    name: "maniac_migrations",
    description: "Lists the store's online migrations, with their states, progress and lag.",
    columns: &[
        ("name", Type::Text),
        ("branch", Type::Text),
        ("state", Type::Text),
        ("percent", Type::Integer),
        ("lag_versions", Type::Integer),
        ("lag_ms", Type::Integer),
        ("cutover_version", Type::Integer),
        ("error", Type::Text),
        ("script", Type::Text),
        ("warnings", Type::Text),
    ],
};

/// Returns the rows of `maniac_migrations`.
///
/// # Errors
/// Fails if the store or a migration's record cannot be read.
pub fn migrations(store: &Arc<Store>) -> Result<Rows, HistoryError> {
    let rows = MigrationRecord::all(store)?
        .into_iter()
        .map(row)
        .collect::<Result<Vec<_>, _>>()?;
    Ok(Box::new(rows.into_iter().map(Ok)))
}

/// Returns the number of the source's transactions that `work` lacks, and the time of the first.
/// They are unknown if a part of the source's log has been pruned.
fn lag_of(record: &MigrationRecord, work: &Snapshot) -> Option<(usize, Option<i64>)> {
    let replayed = record.replayed(work).ok()?;
    let stream = Stream::new(&record.store, record.source);
    // `usize::MAX` counts all of them.
    stream.pending(replayed.version(), usize::MAX).ok()
}

fn row(record: MigrationRecord) -> Result<Row, HistoryError> {
    let lag = match record.migrated()? {
        Some(work) if record.state < MigrationState::Completed => lag_of(&record, &work),
        _ => None,
    };
    Ok(MIGRATIONS.row(&MigrationRow {
        name: record.name.clone(),
        branch: record.store.refs().branch_by_id(record.source)?.name,
        state: record.state.name().to_owned(),
        percent: record.percent.into(),
        lag_versions: lag.map(|(count, _)| count as i64),
        lag_ms: lag
            .map(|(_, since)| since.map_or(0, |since| (record.store.now_ms() - since).max(0))),
        cutover_version: record.cutover_version()?.map(|version| version.0 as i64),
        error: record.error,
        script: record.script,
        warnings: if record.warnings.is_empty() {
            None
        } else {
            Some(record.warnings.join("\n"))
        },
    }))
}
