//! The subcommands `merge`, `revert` and `reset`.

use std::path::Path;

use serde_json::{Value, json};

use crate::args::{Merge, Repair, Reset, Revert};
use crate::context::{Context, Session};
use crate::failure::{Failure, FailureKind, Result};
use crate::{extensions, repair};

/// The end of the extension's message about a version that needs confirmation.
const CONFIRMATION: &str = "add 'several' to on_conflict";
const CONFLICT_ADVICE: &str = "nothing changed, because of these conflicts. Name a counter with --counter TABLE.COLUMN, \
     keep the later rows with --on-conflict ours, or overwrite them with --on-conflict theirs";

pub fn merge(context: &Context, args: &Merge) -> Result {
    let (session, flags) = (context.write(&args.store, args.into.as_deref())?, &args.repair);
    let options = args.policy.with(&[(args.renumber, "renumber"), (flags.dry_run, "dry run")]);
    let done = format!("Merged {}", args.source);
    if repair::followed_file(&session)?.is_some() {
        let request = json!({"merge": args.source, "on_conflict": options});
        return run_repair(context, &session, &args.store, flags, request, &done);
    } else if flags.sql || !flags.counters.is_empty() {
        return Err(Failure::new(FailureKind::Usage, "a merge takes --sql and --counter only into a followed file"));
    }
    extensions::load(session.connection(), &flags.load)?;
    if flags.ignore_foreign_keys {
        session.connection().pragma_update(None, "foreign_keys", false)?;
    }
    let outcome = session.json("SELECT maniac_merge(?, ?)", [&args.source, &options]);
    report(context, &session, &done, flags.dry_run, outcome)
}

pub fn revert(context: &Context, args: &Revert) -> Result {
    let (session, flags) = (context.write(&args.store, args.branch.as_deref())?, &args.repair);
    let is_preview = !flags.sql && (flags.dry_run || !flags.apply && repair::followed_file(&session)?.is_some());
    let run = |is_confirmed| {
        let options = args.policy.with(&[(flags.dry_run, "dry run"), (is_confirmed, "several")]);
        let request =
            json!({"revert": args.version, "table": args.rows.table, "key": args.rows.key, "on_conflict": options});
        run_repair(context, &session, &args.store, flags, request, &format!("Reverted {}", args.version))
    };
    match run(args.yes) {
        Err(failure) if failure.message.ends_with(CONFIRMATION) => {
            let message = failure.message.replace(CONFIRMATION, "confirm with --yes");
            if !is_preview {
                return Err(Failure { message, ..failure });
            }
            match context.output.json {
                true => eprintln!("{}", json!({"warning": message})),
                false => eprintln!("maniac: warning: {message}"),
            }
            run(true)
        }
        outcome => outcome,
    }
}

/// Changes a branch at once, and a followed file only with `--apply`.
fn run_repair(
    context: &Context,
    session: &Session,
    store: &Path,
    flags: &Repair,
    mut request: Value,
    done: &str,
) -> Result {
    request["counters"] = json!(flags.counters);
    request["foreign_keys"] = json!(!flags.ignore_foreign_keys);
    let apply = |session: &Session| session.json("SELECT maniac_repair(?)", [request.to_string()]);
    if flags.sql {
        // The output may be piped to a client, which must not get the conflicting rows' text.
        return repair::print_sql(context, session, &request).map_err(|failure| {
            match session.value("SELECT 1 FROM maniac_conflicts WHERE resolution = 'aborted'", []) {
                Ok(_) => Failure::new(FailureKind::Conflict, "there are conflicts: omit --sql to list them"),
                Err(_) => failure,
            }
        });
    }
    let Some(file) = repair::followed_file(session)? else {
        extensions::load(session.connection(), &flags.load)?;
        return report(context, session, done, flags.dry_run, apply(session));
    };
    if !flags.apply {
        repair::print_diff(context, session, &request).or_else(|failure| match failure.kind {
            FailureKind::BrokenPipe => Err(failure),
            _ => list_conflicts(context, session, failure, CONFLICT_ADVICE),
        })?;
        if !context.output.json {
            eprintln!("Nothing has changed. Add --apply to make these changes in {file}.");
            if !repair::has_posix_locks(session, &file)? {
                eprintln!("If the application is stopped or uses SQLite's default locks, also add --assume-locks.");
            }
        }
        return Ok(());
    }
    let client = repair::open_file(context, session, store, flags)?;
    let summary = apply(&client).or_else(|mut failure| {
        if ["is not loaded", "no such", "unknown function"].iter().any(|text| failure.message.contains(text))
            && !failure.message.contains("no such table")
        {
            failure.message +=
                ". Give the extension with --load, or run the output of --sql in the application's SQLite";
        }
        list_conflicts(context, &client, failure, CONFLICT_ADVICE)
    })?;
    let prefix = if flags.dry_run { "Dry run, nothing changed. " } else { "" };
    let resolved = if summary["conflicts"] == 0 {
        String::new()
    } else {
        format!(", {} conflicts resolved", summary["conflicts"])
    };
    context.output.done(&format!("{prefix}{done} in {file}: {} rows{resolved}.", summary["rows"]), &summary)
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
    for (field, whose) in [("renumbered", ""), ("renumbered_source", "the source's ")] {
        for (table, ids) in summary[field].as_object().into_iter().flatten() {
            ids.as_object()
                .into_iter()
                .flatten()
                .for_each(|(old, new)| text += &format!("\n{table}: {whose}id {old} is now {new}."));
        }
    }
    for key in summary["unchecked"].as_array().into_iter().flatten().filter_map(Value::as_str) {
        text += &format!("\nThe foreign key {key} is invalid, and was not checked.");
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
