//! The subcommands for clones: `clone`, `pull`, `push` and `sync`.

use std::path::Path;
use std::time::Duration;

use serde_json::{Value, json};

use super::merge;
use crate::args::{CloneArgs, Pull, Push, SyncArgs};
use crate::context::options_text;
use crate::context::{Context, Session, utf8};
use crate::failure::Result;
use crate::output::text;
use crate::signals;

const STATUS_INTERVAL: Duration = Duration::from_millis(200);

/// Opens `main`. A pull must not leave rows without their parents.
fn open(context: &Context, store: &Path) -> Result<Session> {
    let session = context.write(store, None)?;
    session
        .connection()
        .pragma_update(None, "foreign_keys", true)?;
    Ok(session)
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
    let session = open(context, &args.store)?;
    merge::run(
        context,
        &session,
        "Pulled",
        &args.policy,
        args.dry_run,
        &|policy, is_dry_run| {
            let options = policy.with(&[
                (args.renumber, "renumber"),
                (args.merge_schemas, "merge schemas"),
                (is_dry_run, "dry run"),
            ]);
            session.json(
                "SELECT maniac_pull(?, ?)",
                [options, args.renames.to_json().to_string()],
            )
        },
    )
}

pub(crate) fn push(context: &Context, args: Push) -> Result {
    let summary = open(context, &args.store)?.json(
        "SELECT maniac_push(?, ?)",
        (&args.url, options_text(args.options.as_ref())),
    )?;
    for warning in summary["warnings"].as_array().into_iter().flatten() {
        eprintln!("maniac: warning: {}", text(warning));
    }
    let text = if summary["pushed"] == true {
        format!("Pushed {} bytes.", summary["bytes"])
    } else {
        "There is nothing to push.".into()
    };
    context.output.done(&text, &summary)
}

fn check(context: &Context, session: &Session) -> Result {
    let warnings = session.records("SELECT * FROM maniac_sync_check", [])?;
    let lines = warnings
        .iter()
        .map(|row| ["target", "problem", "remedy"].map(|name| text(&row[name])));
    let mut lines = Vec::from_iter(
        lines.map(|[target, problem, remedy]| format!("{target}: {problem}\n  {remedy}")),
    );
    lines.extend(
        warnings
            .is_empty()
            .then(|| "The schema shows no cause of conflicts between unrelated edits.".into()),
    );
    context
        .output
        .done(&lines.join("\n"), &json!({"warnings": warnings}))
}

/// Syncs until a signal arrives, and reports each new error on standard error.
pub(crate) fn run(context: &Context, args: &SyncArgs) -> Result {
    let session = open(context, &args.store)?;
    if args.check {
        return check(context, &session);
    }
    session.value(
        "SELECT maniac_sync(?, ?)",
        [&args.interval, &args.policy.with(&[])],
    )?;
    eprintln!(
        "maniac: info: syncing {} every {}",
        args.store.display(),
        args.interval
    );
    let mut reported = Value::Null;
    while signals::sleep(STATUS_INTERVAL).is_ok() {
        let error = match session.value("SELECT last_error FROM maniac_origin", []) {
            Err(_) if signals::check().is_err() => break,
            error => error?,
        };
        if error != reported {
            eprintln!(
                "{}",
                error.as_str().unwrap_or("maniac: info: syncing again")
            );
            reported = error;
        }
    }
    Ok(())
}
