//! Turns the result of a merge into a summary or an error, and publishes its conflicts.

use rusqlite::Connection;
use serde_json::{Value, json};

use super::merge::Merged;
use crate::conflict_report::{Conflict, Kind};
use crate::connection::with_database_of;
use crate::errors::VfsResult;

/// The fields of a JSON object, in their order.
pub struct Summary(pub Vec<(&'static str, Value)>);

impl Summary {
    pub fn to_json(&self) -> String {
        let fields: Vec<String> = self.0.iter().map(|(name, value)| format!("\"{name}\":{value}")).collect();
        format!("{{{}}}", fields.join(","))
    }
}

/// Makes `maniac_conflicts` list the conflicts. Fails if they have prevented the merge.
pub fn report(db: &Connection, merged: Merged) -> VfsResult<Summary> {
    let Merged { applied, viable_policies, ancestor, source, is_fast_forward } = merged;
    let (outcome, count) = (applied.outcome(&advice(&applied.conflicts, &viable_policies)), applied.conflicts.len());
    let version = with_database_of(db, |database| {
        database.set_conflicts(applied.conflicts);
        database.version()
    })?;
    let rows = Some(outcome?).filter(|_| !is_fast_forward);
    let mut fields = vec![
        ("version", json!(version.0)),
        ("ancestor", json!(ancestor.0)),
        ("source", json!(source.0)),
        ("rows", json!(rows)),
        ("conflicts", json!(count)),
    ];
    if !applied.renumbered.is_empty() {
        let mut tables = json!({});
        applied.renumbered.iter().for_each(|row| tables[&row.table][row.old.to_string()] = json!(row.new));
        fields.push(("renumbered", tables));
    }
    Ok(Summary(fields))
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
    if let Some(reason) = reason(Kind::Constraint).filter(|reason| !reason.is_empty()) {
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
