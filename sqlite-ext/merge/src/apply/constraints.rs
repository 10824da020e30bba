//! Reads the constraints that renumbering needs, and checks that no third branch has the old ids.

use maniac_history::schema_of;
use maniac_sqlite_format::Database;
use maniac_sqlite_host::ForeignKey;
use maniac_sqlite_host::private_connection::RESERVED_PREFIX;
use maniac_store::Snapshot;
use rusqlite::Connection;

use crate::error::{MergeError, Result};
use crate::planner::{Constraints, Reference, Renumbered};

const UNIQUE_KEYS: &str = "SELECT lower(s.name), \
     (SELECT group_concat(lower(ifnull(name, '')), char(31)) FROM main.pragma_index_info(i.name, 'main')) \
     FROM main.sqlite_schema s, main.pragma_index_list(s.name, 'main') i \
     WHERE s.type = 'table' AND s.rootpage AND i.\"unique\" AND NOT i.partial";

pub fn read(db: &Connection) -> rusqlite::Result<Constraints> {
    let references = |ForeignKey { child, parent, columns, .. }| {
        columns.into_iter().map(move |(from, to)| Reference {
            child: (child.to_ascii_lowercase(), from.to_ascii_lowercase()),
            parent: (parent.to_ascii_lowercase(), to.unwrap_or_default().to_ascii_lowercase()),
        })
    };
    let unique_key = |row: &rusqlite::Row<'_>| {
        Ok((row.get(0)?, row.get::<_, String>(1)?.split('\x1f').map(str::to_owned).collect()))
    };
    Ok(Constraints {
        foreign_keys: ForeignKey::all(db, "main")?.into_iter().flat_map(references).collect(),
        unique_keys: db.prepare(UNIQUE_KEYS)?.query_map([], unique_key)?.collect::<rusqlite::Result<_>>()?,
        ..Constraints::default()
    })
}

/// Fails if a third branch shares one of the rows with `ours`. Merging that branch would apply its
/// changes of the row to the one that has taken the id.
pub fn check_not_shared(rows: &[Renumbered], ours: &Snapshot, theirs: &Snapshot) -> Result<()> {
    let store = ours.store();
    for branch in if rows.is_empty() { Vec::new() } else { store.refs().branches()? } {
        if [ours.branch(), theirs.branch()].contains(&branch.id) || branch.name.starts_with(RESERVED_PREFIX) {
            continue;
        }
        let base = ours.merge_bases(&store.newest_snapshot(branch.id)?.1)?.newest;
        let (schema, Some(database)) = (schema_of(&base)?, Database::open(&base)?) else {
            continue;
        };
        for Renumbered { table, old, .. } in rows {
            let root = schema.table(table).filter(|table| table.rowid_alias.is_some()).map(|table| table.root);
            if root.map(|root| database.seek(root, *old)).transpose()?.flatten().is_some() {
                return Err(MergeError::SharedRow { table: table.clone(), id: *old, branch: branch.name });
            }
        }
    }
    Ok(())
}
