//! Reads the constraints that a merge needs in order to renumber rows.

use maniac_history::{Constraints, ForeignKey};
use rusqlite::Connection;

const FOREIGN_KEYS: &str = "SELECT lower(s.name), lower(f.\"from\"), lower(f.\"table\"), lower(ifnull(f.\"to\", \
     (SELECT name FROM main.pragma_table_info(f.\"table\", 'main') WHERE pk = f.seq + 1))) \
     FROM main.sqlite_schema s, main.pragma_foreign_key_list(s.name, 'main') f WHERE s.type = 'table' AND s.rootpage";
const UNIQUE_TABLES: &str = "SELECT lower(s.name) FROM main.sqlite_schema s, main.pragma_index_list(s.name, 'main') i \
     WHERE s.type = 'table' AND s.rootpage AND i.\"unique\" AND NOT i.partial";

pub fn read(db: &Connection) -> rusqlite::Result<Constraints> {
    let foreign_key = |row: &rusqlite::Row<'_>| {
        let (child, column, parent, key) = <(String, String, String, Option<String>)>::try_from(row)?;
        Ok(ForeignKey { child: (child, column), parent: (parent, key.unwrap_or_default()) })
    };
    Ok(Constraints {
        foreign_keys: db.prepare(FOREIGN_KEYS)?.query_map([], foreign_key)?.collect::<Result<_, _>>()?,
        unique_tables: db.prepare(UNIQUE_TABLES)?.query_map([], |row| row.get(0))?.collect::<Result<_, _>>()?,
    })
}
