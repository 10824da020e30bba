//! Marks the schemas that a [move](maniac_model::config::Attachment) leaves behind, so that a later
//! process does not resume them if it has not attached their successor.
//!
//! The mark is [`moved_to`](maniac_model::config::Attachment::moved_to) in the options that the old
//! schema stores.

use maniac_duckdb_host::sessions::Lease;
use maniac_model::config::Attachment;
use maniac_model::error::{DatabaseCause, Result};
use maniac_sink::{Target, repeat_aborted, state};

use super::lookup::{Database, databases, find_mirrors};
use super::tenant_sets::{StoredTenants, write_tenants};

/// Marks the earlier schemas of the mirror that is now in `target`, and has moved `generation`
/// times.
///
/// # Errors
/// Fails if DuckDB rejects a statement.
pub fn mark_moved_mirrors(session: &Lease, target: &Target, generation: u32) -> Result<()> {
    for stored in find_mirrors(session, &target.schema)? {
        // A mirror with an unreadable state cannot be resumed anyway, so it needs no mark.
        let Ok(state) = stored.state else {
            continue;
        };
        let Ok(mut attachment) = state.attachment() else {
            continue;
        };
        if !needs_mark(&stored.database, &attachment, generation) {
            continue;
        }
        attachment.moved_to = Some(target.catalog.to_string());
        let old = stored.database.schema(&stored.name);
        let write = || {
            session.with_lakes_paused(|session| state::write_attachment(session, &old, &attachment))
        };
        commit_mark(session, &old, write)?;
    }
    Ok(())
}

/// Like [`mark_moved_mirrors`], for the definitions of a set of tenants.
///
/// # Errors
/// Fails if DuckDB rejects a statement.
pub fn mark_moved_sets(session: &Lease, target: &Target, generation: u32) -> Result<()> {
    for database in databases(session)? {
        let read = || StoredTenants::read(session, &database, &target.schema);
        let Some(mut stored) = database.between_batches(session, read)? else {
            continue;
        };
        if needs_mark(&database, &stored.definition.attachment, generation) {
            stored.definition.attachment.moved_to = Some(target.catalog.to_string());
            let old = database.schema(&stored.name);
            commit_mark(session, &old, || {
                write_tenants(session, &old, &stored.definition)
            })?;
        }
    }
    Ok(())
}

/// Runs `write`, and repeats it in place of DuckLake if another writer commits first.
///
/// A move is the way out of a lake whose other writer starves the mirror, so it must not depend on
/// a commit there. Without the mark, a process that has only that lake can resume the old schema,
/// which is still a correct mirror.
fn commit_mark(session: &Lease, old: &Target, write: impl Fn() -> Result<()>) -> Result<()> {
    if old.as_lake().is_none() {
        return write();
    }
    session.run("SET SESSION ducklake_max_retry_count = 0")?;
    let marked = repeat_aborted(write);
    session.run("RESET SESSION ducklake_max_retry_count")?;
    match marked {
        // `SnapshotTaken` means that another writer has committed first, in the last attempt too.
        Err(error) if error.database_cause() == Some(&DatabaseCause::SnapshotTaken) => {
            tracing::warn!(
                lake = old.catalog.as_str(),
                "another writer of the lake has kept the move from being recorded there: drop the old schema"
            );
            Ok(())
        }
        other => other,
    }
}

/// Returns true for a writable schema from before the latest move that has no mark yet.
fn needs_mark(database: &Database, attachment: &Attachment, generation: u32) -> bool {
    !database.is_read_only && attachment.generation < generation && attachment.moved_to.is_none()
}
