//! Reads the foreign keys that a database declares.
//!
//! The query reads `pragma_foreign_key_list`. A key that names no columns of its parent refers to
//! the parent's primary key, whose columns are looked up by position.

use maniac_sql::{Name, sql};
use maniac_sqlite_format::quote_identifier;
use rusqlite::Result;

use crate::connection::Connection;

/// A foreign key, which need not be valid. Its names are spelled as they were declared.
pub struct ForeignKey {
    /// The referring table.
    pub child: Name,
    /// The referenced table.
    pub parent: Name,
    /// Each referring column, with the referenced one. That is `None` if the key refers to a
    /// primary key that the parent does not have.
    pub columns: Vec<(Name, Option<Name>)>,
    /// The action if the parent row is deleted.
    pub on_delete: ReferentialAction,
    /// The action if the referenced columns change.
    pub on_update: ReferentialAction,
}

/// The effect of a parent row's change on the rows that refer to it.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum ReferentialAction {
    /// `RESTRICT` or `NO ACTION`, which differ only in the time of the check.
    Restrict,
    /// `CASCADE`.
    Cascade,
    /// `SET NULL`.
    SetNull,
    /// `SET DEFAULT`.
    SetDefault,
}

impl ReferentialAction {
    fn named(name: String) -> ReferentialAction {
        match name.as_str() {
            "CASCADE" => ReferentialAction::Cascade,
            "SET NULL" => ReferentialAction::SetNull,
            "SET DEFAULT" => ReferentialAction::SetDefault,
            _ => ReferentialAction::Restrict,
        }
    }
}

impl ForeignKey {
    /// Returns the foreign keys of the database named `schema`, table by table.
    ///
    /// # Errors
    /// Fails if the schema cannot be read.
    pub fn all(db: &Connection, schema: &str) -> Result<Vec<ForeignKey>> {
        // Only ordinary tables are asked for their keys, because other parents may not compile.
        let mut query = db.prepare(&sql!(
            r#"SELECT s.name, f."table", f.seq, f.on_delete, f.on_update, f."from", CASE
                 WHEN f."to" NOT NULL OR lower(f."table") IN
                   (SELECT lower(name) FROM {0}.sqlite_schema WHERE type != 'trigger' AND NOT rootpage) THEN f."to"
                 ELSE (SELECT name FROM main.pragma_table_info(f."table", ?1) WHERE pk = f.seq + 1) END
               FROM {0}.sqlite_schema s, main.pragma_foreign_key_list(s.name, ?1) f
               WHERE s.type = 'table' ORDER BY s.rowid, f.id, f.seq"#,
            quote_identifier(schema)
        ))?;

        // Each row is one column of a key, and position 0 begins the next key.
        let mut keys: Vec<ForeignKey> = Vec::new();
        for row in query.query_map([schema], |row| row.try_into())? {
            let (child, parent, position, on_delete, on_update, from, to): (
                String,
                String,
                u32,
                _,
                _,
                String,
                Option<String>,
            ) = row?;
            let [on_delete, on_update] = [on_delete, on_update].map(ReferentialAction::named);
            let column = (from.into(), to.map(Name::from));
            match keys.last_mut() {
                Some(key) if position > 0 => key.columns.push(column),
                _ => keys.push(ForeignKey {
                    child: child.into(),
                    parent: parent.into(),
                    columns: vec![column],
                    on_delete,
                    on_update,
                }),
            }
        }
        Ok(keys)
    }
}
