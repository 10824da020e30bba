//! Reads the constraints that renumbering needs.

use maniac_sqlite_host::ForeignKey;
use maniac_store::Snapshot;
use rusqlite::Connection;

use crate::error::Result;
use crate::planner::{Constraints, Reference};
use crate::rules::Rules;
use crate::schema_cache::schema_of;

const UNIQUE_KEYS: &str = "SELECT lower(s.name), \
     (SELECT group_concat(lower(ifnull(name, '')), char(31)) FROM main.pragma_index_info(i.name, 'main')) \
     FROM main.sqlite_schema s, main.pragma_index_list(s.name, 'main') i \
     WHERE s.type = 'table' AND s.rootpage AND i.\"unique\" AND NOT i.partial";

/// `db` has the content of `snapshot`.
pub fn read(db: &Connection, snapshot: &Snapshot, rules: &Rules) -> Result<Constraints> {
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
        foreign_keys: rules.foreign_keys(db, &*schema_of(snapshot)?)?.into_iter().flat_map(references).collect(),
        unique_keys: db.prepare(UNIQUE_KEYS)?.query_map([], unique_key)?.collect::<rusqlite::Result<_>>()?,
        ..Constraints::default()
    })
}
