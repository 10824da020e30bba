//! Decides whether a version may still have deleted rows in the free space of its pages.

use maniac_base::{Kind, PageNo, PageSource, Version};
use maniac_history::sound_schema_of;
use maniac_sqlite_format::{Database, FormatError, Remains, remains};
use maniac_store::Snapshot;

use crate::errors::{VfsError, VfsResult};

/// The offset of the schema cookie in SQLite's header. Each VACUUM increments it.
const SCHEMA_COOKIE: usize = 40;

/// Returns true if a snapshot's free space is clear, or is as a VACUUM has just left it.
pub(super) fn is_vacuumed(snapshot: &Snapshot) -> VfsResult<bool> {
    let malformed = |error: FormatError| VfsError::new(Kind::Corrupt, error.to_string());
    let Some(db) = Database::open(snapshot).map_err(malformed)? else {
        return Ok(true);
    };
    let schema = sound_schema_of(snapshot)?;
    let roots = schema.rows.iter().map(|row| PageNo(row.root));
    match remains(&db, roots.filter(|root| root.0 != 0)).map_err(malformed)? {
        Remains::Nothing => Ok(true),
        Remains::Deleted => Ok(false),
        // The copies that a VACUUM leaves become remains when a later commit deletes their rows.
        Remains::AsAfterVacuum => {
            match earlier(snapshot, snapshot.version().0.saturating_sub(1))? {
                Some(previous) => may_be_vacuum(&previous, snapshot),
                None => Ok(true),
            }
        }
    }
}

/// Returns the newest version up to a snapshot's at which the branch was vacuumed, if no schema
/// change has followed. An application that keeps writing has left that state at once.
pub(super) fn last_vacuum(snapshot: &Snapshot) -> VfsResult<Option<Version>> {
    let current = cookie(snapshot)?;
    let mut candidate = snapshot.clone();
    let mut other = 0;
    while other + 1 < candidate.version().0 {
        let middle = other.midpoint(candidate.version().0);
        match earlier(snapshot, middle)? {
            Some(version) if cookie(&version)? == current => candidate = version,
            _ => other = middle,
        }
    }
    let Some(previous) = earlier(snapshot, other)? else {
        return Ok(None);
    };
    let is_vacuum = has_same_statements(&previous, &candidate)? && is_vacuumed(&candidate)?;
    Ok(is_vacuum.then(|| candidate.version()))
}

/// Returns true if the step between two snapshots has changed the cookie. It may stand for several
/// commits of a followed file, and so may have changed the schema too.
fn may_be_vacuum(before: &Snapshot, after: &Snapshot) -> VfsResult<bool> {
    Ok(cookie(before)? != cookie(after)?)
}

fn has_same_statements(before: &Snapshot, after: &Snapshot) -> VfsResult<bool> {
    let statements = |snapshot| -> VfsResult<Vec<Option<String>>> {
        let schema = sound_schema_of(snapshot)?;
        let mut statements = Vec::from_iter(schema.rows.iter().map(|row| row.sql.clone()));
        statements.sort();
        Ok(statements)
    };
    Ok(statements(before)? == statements(after)?)
}

/// Returns the same branch at an earlier version, or `None` if that is no longer retained.
fn earlier(snapshot: &Snapshot, version: u64) -> VfsResult<Option<Snapshot>> {
    Ok(snapshot.ancestor((snapshot.branch(), Version(version)))?)
}

fn cookie(snapshot: &Snapshot) -> VfsResult<[u8; 4]> {
    let mut cookie = [0; 4];
    if snapshot.page_count() > 0 {
        snapshot
            .read(PageNo(1), SCHEMA_COOKIE, &mut cookie)
            .map_err(|error| VfsError::new(Kind::Corrupt, error.to_string()))?;
    }
    Ok(cookie)
}
