//! The subcommands `merge`, `revert` and `reset`.
//!
//! A followed file can only be changed by SQL statements on the file itself, which `maniac_undo`
//! runs for a merge as well as for a revert.

use std::path::{Path, PathBuf};

use maniac_base::Kind;
use serde::Deserialize;
use serde_json::{Value, json};

use super::advice;
use super::later_commits;
use super::undo;
use crate::args::Selection;
use crate::args::{Merge, Policy, Reset, Revert, Undo};
use crate::context::{Context, RunMode, Session};
use crate::extensions;
use crate::failure::{Failure, FailureKind, Result};
use crate::output::conflicts::{ConflictState, Conflicts, list_conflicts};
use crate::output::diff_view;
use crate::results::{Members, Verbatim};
use crate::times;

/// For a table with more new ids, only their number is printed. The JSON summary has all of them.
const MAX_LISTED_IDS: usize = 100;
const REFUSAL: &str = "nothing changed, because of these conflicts";

/// The result of `maniac_merge`, `maniac_pull` or `maniac_undo`.
#[derive(Deserialize)]
pub(crate) struct MergeSummary {
    #[serde(flatten)]
    target: MergeTarget,
    /// It is `None` after a fast-forward.
    rows: Option<u64>,
    conflicts: u64,
    #[serde(default)]
    renumbered: NewIds,
    #[serde(default)]
    renumbered_source: NewIds,
    /// The foreign keys that are invalid, and were not checked.
    #[serde(default)]
    unchecked: Vec<String>,
}

/// Where a merge has put its result.
#[derive(Deserialize)]
#[serde(rename_all = "lowercase")]
enum MergeTarget {
    Version(u64),
    /// A followed file, whose change gets a version only when the capture reads it.
    File(String),
}

/// The new ids of the rows that had to be renumbered, by table and by old id.
type NewIds = Members<Members<i64>>;

/// Calls the SQL function of a merge or a pull.
type MergeCall<'m> = &'m dyn Fn(&Policy, RunMode) -> Result<Verbatim<MergeSummary>>;

/// Opens the branch to change. The store of a followed file stands for the file beside it.
fn open(
    context: &Context,
    store: &Path,
    branch: Option<&str>,
    flags: &Undo,
) -> Result<(Session, PathBuf)> {
    let mut session = context.write(store, branch)?;
    let mut path = store.to_owned();
    // `app.db.maniac` is the store of `app.db`. Opening it by the file's name first records the
    // file's newest commits.
    let beside = store.with_extension("");
    let is_namesake = |file: String| Path::new(&file).file_name() == beside.file_name();
    if store.is_dir() && beside.is_file() && undo::followed_file(&session)?.is_some_and(is_namesake)
    {
        session = context.write(&beside, branch)?;
        path = beside;
    }
    extensions::load_everywhere(session.connection(), &flags.load)?;
    Ok((session, path))
}

pub(crate) fn merge(context: &Context, args: &Merge) -> Result {
    let flags = &args.undo;
    let done = &format!("Merged {}", args.source);
    let (session, store) = &open(context, &args.store, args.into.as_deref(), flags)?;
    if undo::followed_file(session)?.is_some() {
        let request = json!({"merge": args.source});
        let command = UndoCommand {
            context,
            session,
            store,
            flags,
            request,
            is_confirmed: false,
        };
        return command.run(&args.policy, done);
    }
    if flags.sql {
        return Err(Failure::new(
            FailureKind::Usage,
            "a merge takes --sql only into a followed file",
        ));
    }

    let renames = flags.renames.to_json().to_string();
    let merge = |policy: &Policy, mode: RunMode| {
        let options = policy.with(&[
            (flags.renumber, "renumber"),
            (flags.ignore_foreign_keys, "ignore foreign keys"),
            (mode == RunMode::DryRun, "dry run"),
        ]);
        session.json(
            "SELECT maniac_merge(?, ?, ?)",
            [&args.source, &options, &renames],
        )
    };
    if flags.dry_run {
        let options = args.policy.with(&[(flags.renumber, "renumber")]);
        let arguments = (&args.source, options, &renames, !flags.ignore_foreign_keys);
        let changes = "SELECT * FROM maniac_merge_diff(?, ?, ?, ?)";
        if let Err(failure) = diff_view::print(context.output, session, changes, arguments) {
            return refuse_merge(context, session, failure, &args.policy, &merge);
        }
        // As JSON, the changes are the whole output, as those of an undo are.
        if context.output.json {
            return print_resolved(context, session);
        }
    }
    let mode = RunMode::from_dry_run(flags.dry_run);
    run(context, session, done, &args.policy, mode, &merge)
}

/// Fails, after printing the conflicts of a merge or a pull, and the ways to resolve them.
fn refuse_merge<T>(
    context: &Context,
    session: &Session,
    failure: Failure,
    policy: &Policy,
    merge: MergeCall<'_>,
) -> Result<T> {
    let preview = |policy: &Policy| -> Result {
        merge(policy, RunMode::DryRun)?;
        Ok(())
    };
    refuse(context, session, failure, &|| {
        advice::print(session, policy, &preview)
    })
}

/// Runs a merge of branches or a pull, and prints its summary or its conflicts.
pub(crate) fn run(
    context: &Context,
    session: &Session,
    done: &str,
    policy: &Policy,
    mode: RunMode,
    merge: MergeCall<'_>,
) -> Result {
    let summary = match merge(policy, mode) {
        Ok(summary) => summary,
        Err(failure) => return refuse_merge(context, session, failure, policy, merge),
    };
    let prefix = match mode {
        RunMode::DryRun => "Dry run, nothing changed. ",
        RunMode::Apply => "",
    };
    report(context, session, &format!("{prefix}{done}"), &summary)
}

/// Fails, after printing the conflicts of `session`. For a person, it also calls `advise`.
fn refuse<T>(
    context: &Context,
    session: &Session,
    failure: Failure,
    advise: &dyn Fn() -> Result,
) -> Result<T> {
    list_conflicts(context, session, failure, REFUSAL).or_else(|failure| {
        if matches!(failure.kind, FailureKind::Conflict) && !context.output.json {
            advise()?;
        }
        Err(failure)
    })
}

pub(crate) fn revert(context: &Context, args: &Revert) -> Result {
    let flags = &args.undo;
    let done = &format!("Reverted {}", args.version);
    let (session, store) = &open(context, &args.store, args.branch.as_deref(), flags)?;
    let is_preview = !flags.sql && (flags.dry_run || !flags.apply);
    let request = json!({"revert": args.version, "table": args.rows.table, "key": args.rows.key});
    let command = UndoCommand {
        context,
        session,
        store,
        flags,
        request,
        is_confirmed: args.yes,
    };
    let needs_confirmation = || {
        session.value(
            "SELECT _maniac_needs_confirmation(?)",
            [command.request(&args.policy)],
        )
    };
    match command.run(&args.policy, done) {
        // A preview changes nothing, so it only warns of the missing confirmation.
        Err(Failure {
            kind: FailureKind::Shared(Kind::Input),
            message,
        }) if is_preview && needs_confirmation()? == 1 => {
            if context.output.json {
                eprintln!("{}", json!({"warning": message}))
            } else {
                eprintln!("maniac: warning: {message}")
            }
            let confirmed = UndoCommand {
                is_confirmed: true,
                ..command
            };
            confirmed.run(&args.policy, done)
        }
        outcome => outcome,
    }
}

/// A revert, or a merge into a followed file.
struct UndoCommand<'c> {
    context: &'c Context,
    session: &'c Session,
    store: &'c Path,
    flags: &'c Undo,
    /// The fields that select the changes.
    request: Value,
    /// True if the user has agreed to undo a version that may stand for several transactions.
    is_confirmed: bool,
}

impl UndoCommand<'_> {
    /// Returns the JSON argument of `maniac_undo` and its related functions.
    fn request(&self, policy: &Policy) -> String {
        let mut request = self.request.clone();
        let flags = self.flags;
        request["on_conflict"] = policy
            .with(&[
                (flags.renumber, "renumber"),
                (self.is_confirmed, "several"),
                (flags.force, "force"),
            ])
            .into();
        request["renames"] = flags.renames.to_json();
        request["foreign_keys"] = json!(!flags.ignore_foreign_keys);
        request.to_string()
    }

    /// Makes the changes with `--apply`, and otherwise prints them.
    fn run(&self, policy: &Policy, done: &str) -> Result {
        let UndoCommand {
            context,
            session,
            store,
            flags,
            ..
        } = *self;
        let request = self.request(policy);
        let file = undo::followed_file(session)?;
        if flags.sql {
            return undo::print_sql(context, session, &request);
        }
        if flags.apply && !flags.dry_run {
            // A followed file is changed through a connection of its own.
            let file_session = if file.is_some() {
                Some(undo::open_file(context, session, store, flags)?)
            } else {
                None
            };
            let client = file_session.as_ref().unwrap_or(session);
            let summary = match client.json("SELECT maniac_undo(?)", [request]) {
                Ok(summary) => summary,
                Err(failure) => return self.refuse(client, policy, failure),
            };
            return report(context, client, done, &summary);
        }

        // Print a preview, and say why nothing has changed.
        let changes = "SELECT * FROM maniac_undo_diff(?)";
        if let Err(failure) = diff_view::print(context.output, session, changes, [request]) {
            return self.refuse(session, policy, failure);
        }
        print_resolved(context, session)?;
        if let Some(versions) = self.request["revert"].as_str() {
            later_commits::print(context, session, versions)?;
        }
        // A script that expects a store to change must not go on as if it had.
        if file.is_none() && !flags.dry_run {
            return Err(Failure::new(
                FailureKind::Usage,
                "nothing has changed: add --apply to make these changes, or --dry-run to only see them",
            ));
        }
        if context.output.json {
            return Ok(());
        }
        match file {
            Some(file) if !flags.dry_run => {
                eprintln!("Nothing has changed. Add --apply to make these changes in {file}.");
                // Warn now if `--apply` would be refused because the application's locks may be
                // invisible.
                if let Some(risk) = undo::lock_risk(session, &file)? {
                    eprintln!("{risk}.");
                }
            }
            _ => eprintln!("Dry run, nothing changed."),
        }
        Ok(())
    }

    /// Fails, after printing the conflicts of `client` and the options that resolve them.
    fn refuse<T>(&self, client: &Session, policy: &Policy, failure: Failure) -> Result<T> {
        let preview = |policy: &Policy| -> Result {
            let sql = "SELECT 1 FROM maniac_undo_diff(?) LIMIT 1";
            self.session.records(sql, [self.request(policy)])?;
            Ok(())
        };
        refuse(self.context, client, failure, &|| {
            advice::print(self.session, policy, &preview)
        })
    }
}

pub(crate) fn reset(context: &Context, args: &Reset) -> Result {
    let session = context.write(&args.store, args.branch.as_deref())?;
    // Refuse a time that is in the future, or whose zone is uncertain.
    times::check_unless_branch(&session, &args.version)?;
    let version = session.value("SELECT maniac_reset(?)", [&args.version])?;
    if !times::is_branch(&session, &args.version)? {
        // If the target is a time, log the version that it has chosen.
        let target = Selection {
            branch: args.branch.clone(),
            at: Some(args.version.clone()),
        };
        times::report_selection(context, &args.store, &target);
    }
    context.output.done(
        &format!("Reset to {}: version {version}.", args.version),
        &json!({"version": version}),
    )
}

/// Prints what has lost to a policy or a rule. As JSON, it goes to standard error.
fn print_resolved(context: &Context, session: &Session) -> Result {
    let conflicts = Conflicts::read(session)?;
    if !context.output.json {
        return conflicts.print(
            Some(
                "These conflicts are resolved, and the losing values are missing from the result:",
            ),
            ConflictState::Resolved,
        );
    }
    for conflict in conflicts.0.iter() {
        eprintln!("{}", json!({"resolved": conflict}));
    }
    Ok(())
}

/// Prints the summary of a merge, and the conflicts that it has resolved.
fn report(
    context: &Context,
    session: &Session,
    done: &str,
    summary: &Verbatim<MergeSummary>,
) -> Result {
    context
        .output
        .done(&describe(done, summary), &summary.json)?;
    print_resolved(context, session)
}

fn describe(done: &str, summary: &MergeSummary) -> String {
    let conflicts = summary.conflicts;
    let mut text = match (&summary.target, summary.rows) {
        (MergeTarget::File(file), rows) => {
            format!(
                "{done} in {file}: {} rows, {conflicts} conflicts resolved.",
                json!(rows)
            )
        }
        (MergeTarget::Version(version), None) => {
            format!("{done}: version {version}, fast-forward.")
        }
        (MergeTarget::Version(version), Some(rows)) => {
            format!("{done}: version {version}, {rows} rows, {conflicts} conflicts resolved.")
        }
    };

    for (Members(tables), whose) in [
        (&summary.renumbered, ""),
        (&summary.renumbered_source, "their "),
    ] {
        for (table, Members(ids)) in tables {
            if ids.len() > MAX_LISTED_IDS {
                text += &format!("\n{table}: {} rows have new ids.", ids.len());
                continue;
            }
            for (old, new) in ids {
                text += &format!("\n{table}: {whose}id {old} is now {new}.");
            }
        }
    }
    for key in &summary.unchecked {
        text += &format!("\nThe foreign key {key} is invalid, and was not checked.");
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::results::parse;

    #[test]
    fn a_summary_is_described_and_keeps_its_json() {
        let cases = [
            (
                r#"{"version":4,"ancestor":2,"source":4,"rows":null,"conflicts":0}"#,
                "Merged: version 4, fast-forward.",
            ),
            (
                r#"{"file":"app.db","ancestor":2,"rows":3,"conflicts":1,"locked_ms":0.25}"#,
                "Merged in app.db: 3 rows, 1 conflicts resolved.",
            ),
            (
                r#"{"version":5,"rows":2,"conflicts":0,"renumbered_source":{"t":{"9":12,"10":11}},"unchecked":["k"]}"#,
                "Merged: version 5, 2 rows, 0 conflicts resolved.\n\
                 t: their id 9 is now 12.\n\
                 t: their id 10 is now 11.\n\
                 The foreign key k is invalid, and was not checked.",
            ),
        ];
        for (json, expected) in cases {
            let summary: Verbatim<MergeSummary> = parse(json.parse().unwrap()).unwrap();
            assert_eq!(describe("Merged", &summary), expected);
            assert_eq!(summary.json.to_string(), json);
        }
    }

    #[test]
    fn a_summary_without_a_count_is_an_error() {
        assert!(parse::<MergeSummary>(json!({"version": 4, "rows": 1})).is_err());
    }
}
