//! The subcommands for clones: `clone`, `pull`, `push` and `sync`.

use std::time::Duration;

use serde::Deserialize;
use serde_json::{Value, json};

use super::merge;
use crate::args::{CloneArgs, Policy, Pull, Push, SyncArgs};
use crate::context::options_text;
use crate::context::{Context, RunMode, Session, utf8};
use crate::failure::Result;
use crate::output::escaped;
use crate::results::Verbatim;
use crate::signals;

const STATUS_INTERVAL: Duration = Duration::from_millis(200);

/// The result of `maniac_push`.
#[derive(Deserialize)]
struct PushSummary {
    pushed: bool,
    bytes: u64,
    #[serde(default)]
    warnings: Vec<String>,
}

/// A row of `maniac_sync_check`.
#[derive(Deserialize)]
struct SyncWarning {
    target: String,
    problem: String,
    remedy: String,
}

pub(crate) fn clone(context: &Context, args: CloneArgs) -> Result {
    let arguments = (
        &args.url,
        utf8(&args.store)?,
        options_text(args.options.as_ref()),
    );
    let version =
        Session::without_store(context)?.value("SELECT maniac_clone(?, ?, ?)", arguments)?;
    context.output.done(
        &format!("Cloned {} into {}.", args.url, args.store.display()),
        &json!({"version": version}),
    )
}

pub(crate) fn pull(context: &Context, args: &Pull) -> Result {
    let session = context.write(&args.store, None)?;
    let pull = |policy: &Policy, mode: RunMode| {
        let options = policy.with(&[
            (args.renumber, "renumber"),
            (args.merge_schemas, "merge schemas"),
            (mode == RunMode::DryRun, "dry run"),
        ]);
        let renames = args.renames.to_json().to_string();
        session.json("SELECT maniac_pull(?, ?)", [options, renames])
    };
    merge::run(
        context,
        &session,
        "Pulled",
        &args.policy,
        RunMode::from_dry_run(args.dry_run),
        &pull,
    )
}

pub(crate) fn push(context: &Context, args: Push) -> Result {
    let summary: Verbatim<PushSummary> = context.write(&args.store, None)?.json(
        "SELECT maniac_push(?, ?)",
        (&args.url, options_text(args.options.as_ref())),
    )?;
    for warning in &summary.warnings {
        eprintln!("maniac: warning: {}", escaped(warning));
    }
    let text = if summary.pushed {
        format!("Pushed {} bytes.", summary.bytes)
    } else {
        "There is nothing to push.".into()
    };
    context.output.done(&text, &summary.json)
}

/// Lists the parts of the schema that will cause conflicts between clones.
fn check(context: &Context, session: &Session) -> Result {
    let warnings: Vec<Verbatim<SyncWarning>> =
        session.rows("SELECT * FROM maniac_sync_check", [])?;
    let mut lines = Vec::new();
    for warning in &warnings {
        let target = escaped(&warning.target);
        let problem = escaped(&warning.problem);
        let remedy = escaped(&warning.remedy);
        lines.push(format!("{target}: {problem}\n  {remedy}"));
    }
    if warnings.is_empty() {
        lines.push("The schema shows no cause of conflicts between unrelated edits.".into());
    }
    context
        .output
        .done(&lines.join("\n"), &json!({"warnings": warnings}))
}

/// Syncs until a signal arrives, and reports each new error on standard error.
pub(crate) fn run(context: &Context, args: &SyncArgs) -> Result {
    let session = context.write(&args.store, None)?;
    if args.check {
        return check(context, &session);
    }
    session.value(
        "SELECT maniac_sync(?, ?)",
        // `with` turns the policy into the function's argument. It needs no further words here.
        [&args.interval, &args.policy.with(&[])],
    )?;
    eprintln!(
        "maniac: info: syncing {} every {}",
        args.store.display(),
        args.interval
    );

    // The extension syncs in the background. This loop only watches its status.
    let mut reported = Value::Null;
    while signals::sleep(STATUS_INTERVAL).is_ok() {
        let error = match session.value("SELECT last_error FROM maniac_origin", []) {
            Ok(error) => error,
            // A signal interrupts the query, which is a normal end and no failure.
            Err(_) if signals::check().is_err() => break,
            Err(failure) => return Err(failure),
        };
        if error != reported {
            // NULL means that the previous error has ended.
            eprintln!(
                "{}",
                error.as_str().unwrap_or("maniac: info: syncing again")
            );
            reported = error;
        }
    }
    Ok(())
}
