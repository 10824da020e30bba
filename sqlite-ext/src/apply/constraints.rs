//! Reads the constraints that renumbering needs, and checks that no third branch has the old ids.

use maniac_history::{Constraints, ForeignKey, Renumbered, schema_of};
use maniac_sqlite_format::Database;
use maniac_store::Snapshot;
use rusqlite::Connection;

use crate::errors::{VfsError, VfsResult};
use crate::vfs::RESERVED_PREFIX;

const FOREIGN_KEYS: &str = "SELECT lower(s.name), lower(f.\"from\"), lower(f.\"table\"), lower(ifnull(f.\"to\", \
     (SELECT name FROM main.pragma_table_info(f.\"table\", 'main') WHERE pk = f.seq + 1))) \
     FROM main.sqlite_schema s, main.pragma_foreign_key_list(s.name, 'main') f WHERE s.type = 'table' AND s.rootpage";
const UNIQUE_KEYS: &str = "SELECT lower(s.name), \
     (SELECT group_concat(lower(ifnull(name, '')), char(31)) FROM main.pragma_index_info(i.name, 'main')) \
     FROM main.sqlite_schema s, main.pragma_index_list(s.name, 'main') i \
     WHERE s.type = 'table' AND s.rootpage AND i.\"unique\" AND NOT i.partial";

pub fn read(db: &Connection) -> rusqlite::Result<Constraints> {
    let foreign_key = |row: &rusqlite::Row<'_>| {
        let (child, column, parent, key) = <(String, String, String, Option<String>)>::try_from(row)?;
        Ok(ForeignKey { child: (child, column), parent: (parent, key.unwrap_or_default()) })
    };
    let unique_key = |row: &rusqlite::Row<'_>| {
        Ok((row.get(0)?, row.get::<_, String>(1)?.split('\x1f').map(str::to_owned).collect()))
    };
    Ok(Constraints {
        foreign_keys: db.prepare(FOREIGN_KEYS)?.query_map([], foreign_key)?.collect::<Result<_, _>>()?,
        unique_keys: db.prepare(UNIQUE_KEYS)?.query_map([], unique_key)?.collect::<Result<_, _>>()?,
    })
}

/// Fails if a third branch shares one of the rows with `ours`. Merging that branch would apply its
/// changes of the row to the one that has taken the id.
pub fn check_not_shared(rows: &[Renumbered], ours: &Snapshot, theirs: &Snapshot) -> VfsResult<()> {
    let store = ours.store();
    for branch in if rows.is_empty() { Vec::new() } else { store.refs().branches()? } {
        if [ours.branch(), theirs.branch()].contains(&branch.id) || branch.name.starts_with(RESERVED_PREFIX) {
            continue;
        }
        let base = ours.merge_bases(&store.newest_snapshot(branch.id)?.1)?.newest;
        let (schema, Some(database)) = (schema_of(&base)?, Database::open(&base).map_err(VfsError::sql)?) else {
            continue;
        };
        for Renumbered { table, old, .. } in rows {
            let root = schema.table(table).filter(|table| table.rowid_alias.is_some()).map(|table| table.root);
            if root.map(|root| database.seek(root, *old)).transpose().map_err(VfsError::sql)?.flatten().is_some() {
                return Err(VfsError::input(format!(
                    "row {old} of {table} needs a new id, but the branch \"{}\" has it too, nothing changed: merge and drop that branch first",
                    branch.name
                )));
            }
        }
    }
    Ok(())
}
