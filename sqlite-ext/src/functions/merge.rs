//! Implements the functions for changesets, merges and reverts. `catalog` describes each of them.

use maniac_merge::{Conflict, Merged, Options, Policy};
use rusqlite::functions::Context;
use rusqlite::types::ValueRef;
use rusqlite::{Connection, Result};
use serde_json::{Value, json};

use super::caller::{connection, optional, point, with_own_transaction};
use crate::connection::{StoreVfs, schema_of, with_session};
use crate::errors::{VfsResult, invalid_call, sql};

pub fn apply(context: &Context<'_>) -> Result<i64> {
    let changeset = context.get_raw(0).as_blob_or_null()?.unwrap_or_default();
    let policy = match optional(context, 1)?.map(|word| word.to_ascii_lowercase()).as_deref() {
        None | Some("abort") => Policy::Abort,
        Some("replace") => Policy::Theirs,
        Some("omit") => Policy::Ours,
        Some(other) => {
            return Err(invalid_call(format!("on_conflict must be 'abort', 'replace' or 'omit', not '{other}'")));
        }
    };
    let db = connection(context)?;
    let applied = maniac_merge::apply(&db, &StoreVfs, &schema_of(&db).map_err(sql)?, changeset, policy).map_err(sql)?;
    let rows = applied.outcome("on_conflict 'replace' or 'omit' may resolve this");
    set_conflicts(&db, applied.conflicts).map_err(sql)?;
    Ok(rows.map_err(sql)? as i64)
}

pub fn merge(context: &Context<'_>) -> Result<String> {
    let (source, words, renames): (String, _, _) = (context.get(0)?, optional(context, 1)?, optional(context, 2)?);
    with_own_transaction(context, "maniac_merge", |db, branch| {
        let options = Options::parse(words.as_deref())?.with_renames(renames.as_deref())?;
        report(db, maniac_merge::merge(db, &branch, &source, &options)?).map(to_json)
    })
}

pub fn rule(context: &Context<'_>) -> Result<i64> {
    let (target, rule, db): (String, _, _) = (context.get(0)?, optional(context, 1)?, connection(context)?);
    if schema_of(&db).map_err(sql)? != "main" {
        return Err(invalid_call("maniac_merge_rule needs the store as the main database, and not attached"));
    }
    Ok(maniac_merge::declare_rule(&db, &StoreVfs, &target, rule.as_deref()).map_err(sql)? as i64)
}

pub fn revert(context: &Context<'_>) -> Result<String> {
    let (version, words) = (context.get(0)?, optional(context, 1)?);
    with_own_transaction(context, "maniac_revert", |db, branch| {
        let options = Options::parse(words.as_deref())?;
        report(db, maniac_merge::revert(db, &branch, version, &options)?).map(to_json)
    })
}

pub fn reset(context: &Context<'_>) -> Result<i64> {
    if context.get_raw(0) == ValueRef::Null {
        return Err(invalid_call("argument 1 of maniac_reset cannot be NULL"));
    }
    let at = point(context, 0)?;
    with_own_transaction(context, "maniac_reset", |db, branch| Ok(maniac_merge::reset(db, &branch, &at)?.0 as i64))
}

/// Makes `maniac_conflicts` list these conflicts.
pub fn set_conflicts(db: &Connection, conflicts: Vec<Conflict>) -> VfsResult<()> {
    with_session(db, |session| {
        session.conflicts = conflicts;
        Ok(())
    })
}

/// Returns the fields of a merge's summary, and lists its conflicts. Fails if they prevented it.
pub fn report(db: &Connection, merged: Merged) -> VfsResult<Vec<(&'static str, Value)>> {
    let (rows, count) = (merged.outcome(), merged.applied.conflicts.len());
    set_conflicts(db, merged.applied.conflicts)?;
    let mut fields = vec![
        ("version", json!(with_session(db, |session| session.database.version())?.0)),
        ("ancestor", json!(merged.ancestor.0)),
        ("source", json!(merged.source.0)),
        ("rows", json!(rows?)),
        ("conflicts", json!(count)),
    ];
    let moved = [("renumbered", &merged.applied.renumbered), ("renumbered_source", &merged.applied.renumbered_source)];
    for (name, rows) in moved.into_iter().filter(|(_, rows)| !rows.is_empty()) {
        let mut tables = json!({});
        rows.iter().for_each(|row| tables[&row.table][row.old.to_string()] = json!(row.new));
        fields.push((name, tables));
    }
    if !merged.applied.unchecked.is_empty() {
        fields.push(("unchecked", json!(merged.applied.unchecked)));
    }
    Ok(fields)
}

/// Returns a JSON object that has the fields in this order.
pub fn to_json(fields: Vec<(&str, Value)>) -> String {
    let fields: Vec<String> = fields.iter().map(|(name, value)| format!("\"{name}\":{value}")).collect();
    format!("{{{}}}", fields.join(","))
}
