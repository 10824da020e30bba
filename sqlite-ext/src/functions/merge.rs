//! Implements `maniac_merge`.

use std::collections::BTreeMap;

use maniac_base::Value;
use maniac_history::{JsonObject, Rename};
use rusqlite::functions::Context;
use rusqlite::{Connection, Result};

use crate::apply::{Merged, merge};
use crate::conflict_report::{Conflict, Kind, Policy};
use crate::connection::{schema_of, with_database};
use crate::errors::{VfsError, VfsResult, sql};

pub fn call(context: &Context<'_>) -> Result<String> {
    let source: String = context.get(0)?;
    let policy: Option<String> = if context.len() > 1 { context.get(1)? } else { None };
    let renames: Option<String> = if context.len() > 2 { context.get(2)? } else { None };
    let renames = renames.map_or(Ok(Vec::new()), |json| parse_renames(&json)).map_err(sql)?;
    // SAFETY: the connection is the one that is calling the function.
    let db = unsafe { context.get_connection()? };
    run(&db, &source, policy.as_deref(), &renames).map_err(sql)
}

fn parse_renames(json: &str) -> VfsResult<Vec<Rename>> {
    let renames: BTreeMap<String, String> = serde_json::from_str(json).map_err(|error| {
        let message = format!(r#"renames must be a JSON object such as {{"users.city": "town"}}: {error}"#);
        VfsError::input(message)
    })?;
    Ok(renames.into_iter().map(|(from, to)| Rename { from, to }).collect())
}

fn run(db: &Connection, source: &str, policy: Option<&str>, renames: &[Rename]) -> VfsResult<String> {
    let policy = match policy.map(str::to_ascii_lowercase).as_deref() {
        None | Some("abort") => Policy::Abort,
        Some("theirs") => Policy::Replace,
        Some("ours") => Policy::Omit,
        Some(other) => {
            let message = format!("on_conflict must be 'abort', 'ours' or 'theirs', not '{other}'");
            return Err(VfsError::input(message));
        }
    };
    // SAFETY: the connection is the one that is calling the function.
    unsafe {
        if schema_of(db.handle())? != "main" {
            let message = "maniac_merge works on the connection's main database; open the branch itself";
            return Err(VfsError::input(message));
        }
        let Merged { mut applied, viable_policies, ancestor, source } = merge(db, source, policy, renames)?;
        let outcome = applied.outcome(&advice(&applied.conflicts, &viable_policies));
        let conflicts = std::mem::take(&mut applied.conflicts);
        let count = conflicts.len();
        let version = with_database(db.handle(), |database| {
            database.set_conflicts(conflicts);
            database.version()
        })?;
        let rows = outcome?;
        let mut summary = JsonObject::default();
        for (name, value) in [
            ("version", version.0),
            ("ancestor", ancestor.0),
            ("source", source.0),
            ("rows", rows),
            ("conflicts", count as u64),
        ] {
            summary.add(name, &Value::Integer(value as i64));
        }
        Ok(summary.finish())
    }
}

/// Returns advice for the error message. It suggests only policies that were tried successfully.
fn advice(conflicts: &[Conflict], viable_policies: &[&str]) -> String {
    let reason = |kind: Kind| {
        let of_kind = conflicts.iter().find(|conflict| conflict.kind == kind)?;
        Some(of_kind.reason.as_deref().unwrap_or_default())
    };
    if let Some(reason) = reason(Kind::VirtualTable).filter(|_| viable_policies.is_empty()) {
        return reason.to_owned();
    }
    if reason(Kind::ForeignKey).is_some() && viable_policies.is_empty() {
        return "first fix, on one branch, the rows whose parent row would be deleted or replaced".into();
    }
    let which = if conflicts.len() == 1 { "it" } else { "them" };
    let named: Vec<String> = viable_policies.iter().map(|way| format!("'{way}'")).collect();
    let resolves = match &named[..] {
        [] => "change the schema of one branch first".to_owned(),
        [one] => format!("on_conflict {one} resolves {which}, or change the schema of one branch first"),
        _ => format!("on_conflict {} resolves {which}", named.join(" or ")),
    };
    match reason(Kind::Broken).or(reason(Kind::Schema)) {
        Some(reason) => format!("{reason}; {resolves}"),
        None => resolves,
    }
}
