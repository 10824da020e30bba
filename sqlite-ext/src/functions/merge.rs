//! Implements the functions for changesets, merges and reverts. `catalog` describes each of them.

use maniac_merge::{Conflict, Merged, Options, Policy};
use maniac_sqlite_host::Connection;
use serde_json::{Value, json};

use super::call::Call;
use crate::connection::{StoreVfs, schema_of, with_session};
use crate::errors::{VfsError, VfsResult};

/// Applies a changeset to the connection's store, and returns the number of changed rows.
pub(crate) fn apply(call: &Call<'_>) -> VfsResult<i64> {
    let changeset = call
        .raw(0)
        .as_blob_or_null()
        .map_err(rusqlite::Error::from)?
        .unwrap_or_default();
    let on_conflict = call.optional(1)?.map(|word| word.to_ascii_lowercase());
    // The changeset is "theirs", and the database is "ours".
    let policy = match on_conflict.as_deref() {
        None | Some("abort") => Policy::Abort,
        Some("replace") => Policy::Theirs,
        Some("omit") => Policy::Ours,
        Some(other) => {
            return Err(VfsError::input(format!(
                "on_conflict must be 'abort', 'replace' or 'omit', not '{other}'"
            )));
        }
    };
    let db = call.db;
    let applied = maniac_merge::apply(db, &StoreVfs, &schema_of(db)?, changeset, policy)?;
    // Record the conflicts before returning a failure, so that the user can list them.
    let rows = applied.outcome("on_conflict 'replace' or 'omit' may resolve this");
    set_conflicts(db, applied.conflicts)?;
    Ok(rows? as i64)
}

/// Merges the branch in the first argument into this connection's branch.
pub(crate) fn merge(call: &Call<'_>) -> VfsResult<String> {
    let source: String = call.get(0)?;
    let words = call.optional(1)?;
    let renames = call.optional(2)?;
    let branch = call.branch()?;
    let options = Options::parse(words.as_deref())?.with_renames(renames.as_deref())?;
    let merged = maniac_merge::merge(call.db, &branch, &source, &options)?;
    report(call.db, merged).map(to_json)
}

pub(crate) fn rule(call: &Call<'_>) -> VfsResult<i64> {
    let target: String = call.get(0)?;
    let rule = call.optional(1)?;
    let db = call.db;
    if call.is_store_attached()? {
        return Err(VfsError::input(
            "maniac_merge_rule needs the store as the main database, and not attached",
        ));
    }
    Ok(maniac_merge::declare_rule(db, &StoreVfs, &target, rule.as_deref())? as i64)
}

pub(crate) fn revert(call: &Call<'_>) -> VfsResult<String> {
    let version = call.get(0)?;
    let words = call.optional(1)?;
    let branch = call.branch()?;
    let options = Options::parse(words.as_deref())?;
    let merged = maniac_merge::revert(call.db, &branch, version, &options)?;
    report(call.db, merged).map(to_json)
}

pub(crate) fn reset(call: &Call<'_>) -> VfsResult<i64> {
    let at = call.point(0)?;
    let branch = call.branch()?;
    Ok(maniac_merge::reset(call.db, &branch, &at)?.0 as i64)
}

/// Makes `maniac_conflicts` list these conflicts.
pub(crate) fn set_conflicts(db: &Connection, conflicts: Vec<Conflict>) -> VfsResult<()> {
    with_session(db, |session| {
        session.conflicts = conflicts;
        Ok(())
    })
}

/// Returns the fields of a merge's summary, and lists its conflicts. Fails if they prevented it.
pub(crate) fn report(db: &Connection, merged: Merged) -> VfsResult<Vec<(&'static str, Value)>> {
    // This is an error if conflicts have rolled the merge back, and `None` after a fast-forward.
    let rows = merged.outcome();
    let count = merged.applied.conflicts.len();
    set_conflicts(db, merged.applied.conflicts)?;

    let version = with_session(db, |session| session.database.version())?;
    let mut fields = vec![
        ("version", json!(version.0)),
        ("ancestor", json!(merged.ancestor.0)),
        ("source", json!(merged.source.0)),
        ("rows", json!(rows?)),
        ("conflicts", json!(count)),
    ];
    // List the rows of either side that the merge has given new ids, as old and new id by table.
    let moved = [
        ("renumbered", &merged.applied.renumbered),
        ("renumbered_source", &merged.applied.renumbered_source),
    ];
    for (name, rows) in moved.into_iter().filter(|(_, rows)| !rows.is_empty()) {
        let mut tables = json!({});
        for row in rows.iter() {
            tables[&row.table][row.old.to_string()] = json!(row.new);
        }
        fields.push((name, tables));
    }
    // These are the foreign keys that the merge could not check.
    if !merged.applied.unchecked.is_empty() {
        fields.push(("unchecked", json!(merged.applied.unchecked)));
    }
    Ok(fields)
}

/// Returns a JSON object that has the fields in this order.
pub(crate) fn to_json(fields: Vec<(&str, Value)>) -> String {
    let fields: Vec<String> = fields
        .iter()
        .map(|(name, value)| format!("\"{name}\":{value}"))
        .collect();
    format!("{{{}}}", fields.join(","))
}
