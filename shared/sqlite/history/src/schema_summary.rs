//! Names the schema objects that a transaction has created, altered or dropped.

use std::collections::{BTreeMap, HashMap};

use maniac_base::PageNo;
use maniac_diff::changed_rows;
use maniac_sqlite_format::{Database, FormatError, RecordFields, full_payload};
use maniac_store::Snapshot;

/// A change of one schema object.
pub(crate) struct ObjectChange {
    /// The table or view that the object belongs to.
    pub table: String,
    /// A text such as `drop index by_name`.
    pub summary: String,
}

struct Object {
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
    let mut add = |object: &Object, summary| {
        changes.push(ObjectChange {
            table: object.table.clone(),
            summary,
        })
    };
    new.retain(|id @ (kind, name), object| {
        let earlier = old.remove(id);
        if earlier
            .as_ref()
            .is_some_and(|earlier| earlier.sql != object.sql)
        {
            add(object, format!("alter {kind} {name}"));
        }
        earlier.is_none()
    });
    // A renamed table keeps its rowid and its columns.
    let identity = |object: &Object| {
        (
            object.rowid,
            object.sql.split_once('(').map(|(_, rest)| rest.to_owned()),
        )
    };
    let created: HashMap<_, _> = new
        .iter()
        .map(|(id, object)| (identity(object), id.1.clone()))
        .collect();
    for ((kind, name), object) in &old {
        match created.get(&identity(object)).filter(|_| kind == "table") {
            Some(new_name) => add(object, format!("rename table {name} to {new_name}")),
            None => add(object, format!("drop {kind} {name}")),
        }
    }
    for ((kind, name), object) in new.iter() {
        add(object, format!("create {kind} {name}"));
    }
    Ok(changes)
}

/// Returns the application's objects among these rows, by type and name. Nothing is parsed, so an
/// invalid definition is no error.
fn objects(
    snapshot: &Snapshot,
    rowids: &[i64],
) -> Result<BTreeMap<(String, String), Object>, FormatError> {
    let mut objects = BTreeMap::new();
    let mut fields = RecordFields::default();
    let Some(db) = Database::open(snapshot)? else {
        return Ok(objects);
    };
    for &rowid in rowids {
        let Some((page, index)) = db.seek(PageNo(1), rowid)? else {
            continue;
        };
        let cell = page.cell(index)?;
        let payload = full_payload(&db, &cell)?;
        fields
            .parse(&payload)
            .map_err(|what| FormatError::malformed(cell.page, cell.offset, what))?;
        let [kind, name, table, sql] = [0, 1, 2, 4].map(|field| {
            let value = fields
                .get(field, &payload)
                .map(|(serial, bytes)| serial.value(bytes, db.header().encoding, false));
            value
                .unwrap_or_default()
                .as_str()
                .unwrap_or_default()
                .to_owned()
        });
        if !name.starts_with("sqlite_") {
            objects.insert((kind, name), Object { rowid, table, sql });
        }
    }
    Ok(objects)
}
