//! Caches parsed schemas. The steps of one merge read the same few schemas dozens of times.

use std::cell::RefCell;
use std::sync::Arc;

use maniac_base::PageNo;
use maniac_history::HistoryError;
use maniac_sqlite_format::{Database, FormatError, Schema, TreeWalk, full_payload};
use maniac_store::Snapshot;

/// A merge has a base and two sides.
const MAX_SCHEMAS: usize = 3;

thread_local! {
    /// The schemas by their stored rows, the most recently used first.
    static SCHEMAS: RefCell<Vec<(Vec<u8>, Arc<Schema>)>> = const { RefCell::new(Vec::new()) };
}

/// Returns the same as [`maniac_history::schema_of`].
pub(crate) fn schema_of(snapshot: &Snapshot) -> Result<Arc<Schema>, HistoryError> {
    // Let the uncached function report an unreadable schema, with its version.
    let Ok(rows) = stored_rows(snapshot) else {
        return maniac_history::schema_of(snapshot);
    };
    SCHEMAS.with_borrow_mut(|schemas| {
        let schema = match schemas
            .iter()
            .position(|(cached_rows, _)| *cached_rows == rows)
        {
            Some(position) => schemas.remove(position).1,
            None => maniac_history::schema_of(snapshot)?,
        };
        schemas.insert(0, (rows, schema.clone()));
        schemas.truncate(MAX_SCHEMAS);
        Ok(schema)
    })
}

/// Returns the rowids and the records of `sqlite_schema`. They are the key of the cache, because a
/// version would not identify a draft.
fn stored_rows(snapshot: &Snapshot) -> Result<Vec<u8>, FormatError> {
    let mut rows = Vec::new();
    // An empty database has no header, and no rows. Otherwise the root of `sqlite_schema` is page
    // 1.
    if let Some(database) = Database::open(snapshot)? {
        let mut walk = TreeWalk::new(&database, PageNo(1))?;
        while let Some(cell) = walk.next()? {
            rows.extend(cell.rowid.to_le_bytes());
            rows.extend_from_slice(&full_payload(&database, &cell)?);
        }
    }
    Ok(rows)
}
