//! Records the conflicts that a pull has resolved, in `maniac_resolved_conflicts`.

use std::sync::Arc;

use maniac_base::{BranchId, Version};
use maniac_sqlite_host::Connection;
use maniac_store::{Snapshot, Store, VersionRef};

use crate::conflict::{Conflict, Kind};
use crate::error::Result;
use crate::rules::Rules;

/// The table is part of the database, so it commits with the merge and reaches all clones.
const CREATE_LOG: &str = "CREATE TABLE IF NOT EXISTS main.maniac_resolved_conflicts(id TEXT PRIMARY KEY, time TEXT, \
     table_name TEXT, kind TEXT, key TEXT, base TEXT, origin TEXT, local TEXT, resolution TEXT, reason TEXT, tag TEXT) \
     WITHOUT ROWID";
const INSERT_LOG: &str = "INSERT INTO main.maniac_resolved_conflicts \
     VALUES (lower(hex(randomblob(16))), strftime('%Y-%m-%dT%H:%M:%fZ'), ?, ?, ?, ?, ?, ?, ?, ?, ?)";

/// Records resolved conflicts with both sides' values. Other conflicts than those of one row can
/// remove further rows, so the version before the merge is then tagged. It also keeps the values
/// of local tables, which must not reach other clones.
pub(crate) fn keep_for_review(
    db: &Connection,
    ours: &Snapshot,
    conflicts: &[Conflict],
) -> Result<()> {
    if conflicts.is_empty() {
        return Ok(());
    }
    let rules = Rules::known(ours)?;
    let needs_tag = conflicts.iter().any(|conflict| {
        rules.is_local(&conflict.table) || !matches!(conflict.kind, Kind::Both | Kind::ForeignKey)
    });
    let tag = if needs_tag {
        Some(tag_before_pull(ours.store(), ours.version())?)
    } else {
        None
    };

    db.execute_batch(CREATE_LOG)?;
    let mut insert = db.prepare(INSERT_LOG)?;
    for conflict in conflicts {
        let Conflict {
            table,
            kind,
            key,
            old,
            new,
            current,
            resolution,
            reason,
            ..
        } = conflict;
        // These are the columns `key`, `base`, `origin` and `local` of the log.
        let values = [Some(key), old.as_ref(), new.as_ref(), current.as_ref()];
        let [key, old, new, current] = if rules.is_local(table) {
            [None; 4]
        } else {
            values
        };
        insert.execute((
            table,
            kind.name(),
            key,
            old,
            new,
            current,
            resolution.name(),
            reason,
            &tag,
        ))?;
    }
    Ok(())
}

/// Tags a version of `main`, unless it has that tag already, and returns the tag's name.
fn tag_before_pull(store: &Arc<Store>, version: Version) -> Result<String> {
    let name = format!("before-pull-{version}");
    if store.refs().tags()?.iter().all(|tag| tag.name != name) {
        store
            .refs()
            .create_tag(&name, BranchId::MAIN, Some(VersionRef::Version(version)))?;
    }
    Ok(name)
}
