//! Names the schema objects that a transaction has created, altered or dropped.

use std::collections::{BTreeMap, HashMap};

use maniac_base::PageNo;
use maniac_diff::changed_rows;
use maniac_sqlite_format::{Database, FormatError, RecordFields, full_payload};
use maniac_store::Snapshot;

// The positions of fields in a row of `sqlite_schema`.
const TYPE_FIELD: usize = 0;
const NAME_FIELD: usize = 1;
const TABLE_FIELD: usize = 2;
const SQL_FIELD: usize = 4;

/// A change of one schema object.
pub(crate) struct ObjectChange {
    /// The table or view that the object belongs to.
    pub table: String,
    /// A text such as `drop index by_name`.
    pub summary: String,
}

struct SchemaObject {
    rowid: i64,
    table: String,
    sql: String,
}

/// Summarises a changeset of `sqlite_schema`. Objects that have only moved are omitted.
pub(crate) fn summarise(
    changeset: &[u8],
    [before, after]: [&Snapshot; 2],
) -> Result<Vec<ObjectChange>, FormatError> {
    let rowids = changed_rows(changeset);
    let mut old = objects(before, &rowids)?;
    let mut new = objects(after, &rowids)?;
    let mut changes = Vec::new();
    let mut add = |object: &SchemaObject, summary| {
        changes.push(ObjectChange {
            table: object.table.clone(),
            summary,
        })
    };

    // Take out the objects that both snapshots have.
    new.retain(|id @ (kind, name), object| {
        let Some(earlier) = old.remove(id) else {
            return true;
        };
        if earlier.sql != object.sql {
            add(object, format!("alter {kind} {name}"));
        }
        false
    });

    // A renamed table keeps its rowid and its columns, so recognize it by those.
    let identity = |object: &SchemaObject| {
        (
            object.rowid,
            object.sql.split_once('(').map(|(_, rest)| rest.to_owned()),
        )
    };
    let created: HashMap<_, _> = new
        .iter()
        .map(|((_, name), object)| (identity(object), name.clone()))
        .collect();
    for ((kind, name), object) in &old {
        match created.get(&identity(object)) {
            Some(new_name) if kind == "table" => {
                add(object, format!("rename table {name} to {new_name}"))
            }
            _ => add(object, format!("drop {kind} {name}")),
        }
    }
    for ((kind, name), object) in &new {
        add(object, format!("create {kind} {name}"));
    }
    Ok(changes)
}

/// Returns the application's objects among these rows, by type and name. Nothing is parsed, so an
/// invalid definition is no error.
fn objects(
    snapshot: &Snapshot,
    rowids: &[i64],
) -> Result<BTreeMap<(String, String), SchemaObject>, FormatError> {
    let mut objects = BTreeMap::new();
    let mut fields = RecordFields::default();
    let Some(db) = Database::open(snapshot)? else {
        return Ok(objects);
    };
    for &rowid in rowids {
        // The root of `sqlite_schema` is page 1. A row is missing if only the other snapshot has
        // it.
        let Some((page, index)) = db.seek(PageNo(1), rowid)? else {
            continue;
        };
        let cell = page.cell(index)?;
        let payload = full_payload(&db, &cell)?;
        fields
            .parse(&payload)
            .map_err(|what| FormatError::malformed(cell.page, cell.offset, what))?;
        let text_of = |field| {
            // `false` means that the column has no REAL affinity.
            let value = fields
                .get(field, &payload)
                .map(|(serial, bytes)| serial.value(bytes, db.header().encoding, false));
            value
                .unwrap_or_default()
                .as_str()
                .unwrap_or_default()
                .to_owned()
        };
        let kind = text_of(TYPE_FIELD);
        let name = text_of(NAME_FIELD);
        let table = text_of(TABLE_FIELD);
        let sql = text_of(SQL_FIELD);
        if !name.starts_with("sqlite_") {
            objects.insert((kind, name), SchemaObject { rowid, table, sql });
        }
    }
    Ok(objects)
}
