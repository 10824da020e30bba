//! The subcommands `merge`, `revert` and `reset`.

use serde_json::{Value, json};

use crate::args::{Merge, Reset, Revert};
use crate::context::{Context, Session};
use crate::failure::{Failure, FailureKind, Result};

pub fn merge(context: &Context, args: &Merge) -> Result {
    let session = context.write(&args.store, args.into.as_deref())?;
    let options = args.policy.with(&[(args.renumber, "renumber"), (args.dry_run, "dry run")]);
    let outcome = session.json("SELECT maniac_merge(?, ?)", [&args.source, &options]);
    report(context, &session, &format!("Merged {}", args.source), args.dry_run, outcome)
}

pub fn revert(context: &Context, args: &Revert) -> Result {
    let session = context.write(&args.store, args.branch.as_deref())?;
    let outcome =
        session.json("SELECT maniac_revert(?, ?)", (args.version, args.policy.with(&[(args.dry_run, "dry run")])));
    report(context, &session, &format!("Reverted {}", args.version), args.dry_run, outcome)
}

pub fn reset(context: &Context, args: &Reset) -> Result {
    let version =
        context.write(&args.store, args.branch.as_deref())?.value("SELECT maniac_reset(?)", [&args.version])?;
    context.output.done(&format!("Reset to {}: version {version}.", args.version), &json!({"version": version}))
}

/// Prints the summary of a merge, or its conflicts.
pub fn report(context: &Context, session: &Session, done: &str, is_dry_run: bool, outcome: Result<Value>) -> Result {
    let summary = outcome.or_else(|failure| {
        // The message names only the policies that would succeed.
        let advice = failure.message.replace("on_conflict ", "--on-conflict ");
        list_conflicts(context, session, failure, &advice)
    })?;
    let [version, rows, conflicts] = ["version", "rows", "conflicts"].map(|name| &summary[name]);
    let mut text = match rows {
        Value::Null => format!("{done}: version {version}, fast-forward."),
        _ => format!("{done}: version {version}, {rows} rows, {conflicts} conflicts resolved."),
    };
    for (table, ids) in summary["renumbered"].as_object().into_iter().flatten() {
        ids.as_object()
            .into_iter()
            .flatten()
            .for_each(|(old, new)| text += &format!("\n{table}: id {old} is now {new}."));
    }
    context.output.done(&if is_dry_run { format!("Dry run, nothing changed. {text}") } else { text }, &summary)
}

/// Prints the conflicts that have caused a failure, if any, and fails.
pub fn list_conflicts<T>(context: &Context, session: &Session, failure: Failure, advice: &str) -> Result<T> {
    if session.records("SELECT 1 FROM maniac_conflicts LIMIT 1", [])?.is_empty() {
        return Err(failure);
    }
    session.print(
        context.output,
        "SELECT table_name, kind, key, old, new, current, reason FROM maniac_conflicts",
        [],
    )?;
    Err(Failure::new(FailureKind::Conflict, advice))
}
