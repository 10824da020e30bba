//! `maniac_remote`: the store's bucket and upload progress. It is empty if there is no bucket.

use std::collections::BTreeSet;
use std::sync::Arc;

use maniac_base::Version;
use maniac_status::{RemoteRow, Time};
use maniac_store::{DivergedCount, LogPosition, PossibleLoss, Store, StoreError, Task, TaskLock};

use super::{Relation, Rows, Type};
use crate::HistoryError;

/// The declaration of `maniac_remote`.
pub const REMOTE: Relation = Relation {
    name: "maniac_remote",
    description: "Reports the progress of uploads to object storage.",
    columns: &[
        ("url", Type::Text),
        ("version", Type::Integer),
        ("committed_at", Type::Time),
        ("lag_versions", Type::Integer),
        ("lag_bytes", Type::Integer),
        ("lag_ms", Type::Integer),
        ("requests", Type::Integer),
        ("sent_bytes", Type::Integer),
        ("failures", Type::Integer),
        ("last_error", Type::Text),
        ("upload_interval_ms", Type::Integer),
        ("store_corruption", Type::Text),
        ("warning", Type::Text),
        ("diverged_histories", Type::Integer),
        ("unfinished_owners", Type::Text),
    ],
};

/// A commit is overdue if it is not in the bucket this long after the flush interval.
const OVERDUE_MS: i64 = 60_000;

/// Returns the row of `maniac_remote` from local files, without contacting the bucket.
///
/// # Errors
/// `Store` if these files cannot be read.
pub fn remote(store: &Arc<Store>) -> Result<Rows, HistoryError> {
    let Some(remote) = store.upload_state().remote()? else {
        return Ok(Box::new(std::iter::empty()));
    };
    let head = store.refresh()?;
    let progress = store.upload_state().progress()?;
    let versions = head.0.saturating_sub(progress.version.0);

    // The lag is the age of the oldest commit not yet uploaded, or else an upper bound of it.
    let oldest_ms = match store.replication_source().end_of(progress.version.next()) {
        // The first entries of a cluster that was founded empty have no time.
        Ok(Some((_, time_ms))) if time_ms != 0 => time_ms,
        _ => progress.time_ms.max(store.created_ms()),
    };
    let lag_ms = if versions == 0 {
        0
    } else {
        store.now_ms() - oldest_ms
    };
    // An uploading process holds this lock.
    let is_idle =
        || !TaskLock::is_taken(&**store.disk(), store.path(), Task::Upload).unwrap_or(false);
    let is_overdue = lag_ms > OVERDUE_MS + progress.interval_ms as i64;
    let stopped = (is_overdue && is_idle()).then(|| {
        let advice = if store.is_replica() {
            "See maniac_remote on the leader"
        } else {
            "No process is uploading: open the store in SQLite and call maniac_wait_remote()"
        };
        format!(
            "a commit from {} s ago is not in the bucket. {advice}",
            lag_ms / 1000
        )
    });

    // A checkpoint may be pruned while it is read, which must not fail the status.
    let pack_bytes = if versions == 0 {
        0
    } else {
        bulk_bytes(store, progress.version, head).unwrap_or(0)
    };
    // The flag says that the last error concerns a file of the store itself, and not the bucket.
    let store_corruption = if progress.is_store_corrupt {
        progress.error.clone()
    } else {
        None
    };
    let warning = progress
        .gc_error
        .iter()
        .chain(&progress.warning)
        .cloned()
        .reduce(|one, other| format!("{one}; {other}"));

    let row = RemoteRow {
        url: remote.url,
        version: progress.version.0 as i64,
        committed_at: match progress.time_ms {
            0 => None,
            unix_ms => Some(Time { unix_ms }),
        },
        lag_versions: versions as i64,
        lag_bytes: (store.upload_state().bytes_behind(&progress)? + pack_bytes) as i64,
        lag_ms: lag_ms.max(0),
        requests: progress.requests as i64,
        sent_bytes: progress.bytes as i64,
        failures: progress.failures as i64,
        last_error: progress.corruption.or(progress.error).or(stopped),
        upload_interval_ms: match progress.interval_ms {
            0 => None,
            interval_ms => Some(interval_ms as i64),
        },
        store_corruption,
        warning,
        // These are the bucket's diverged histories that no operator has acknowledged yet.
        diverged_histories: DivergedCount::read(&**store.disk(), store.path()).0 as i64,
        unfinished_owners: PossibleLoss::read(&**store.disk(), store.path()).0,
    };
    Ok(Box::new(std::iter::once(Ok(REMOTE.row(&row)))))
}

/// Returns the size of the packs that the bulk transactions after `uploaded` have added.
fn bulk_bytes(store: &Store, uploaded: Version, head: Version) -> Result<u64, StoreError> {
    // The checkpoint of a bulk transaction precedes its entry, so look one version earlier.
    // Only the version limits the search, so the segment lies beyond the end of the log.
    let before = |version: Version| LogPosition {
        version: Version(version.0.saturating_sub(1)),
        segment: head.next(),
        offset: 0,
    };
    let source = store.replication_source();
    let mut packs = BTreeSet::new();
    let mut after = before(uploaded).version;
    while let Some(next) = source
        .next_checkpoint(after, before(head))?
        .filter(|next| next.has_bulk_tree && next.version > after)
    {
        after = next.version;
        packs.extend(next.packs);
    }
    // A checkpoint also lists older packs, which the bucket already has.
    if !packs.is_empty()
        && let Some(base) = source.newest_checkpoint(before(uploaded))?
    {
        packs.retain(|pack| !base.packs.contains(pack));
    }
    Ok(packs
        .into_iter()
        .filter_map(|pack| store.disk().stat(&source.pack_path(pack)).ok())
        .map(|stat| stat.length)
        .sum())
}
