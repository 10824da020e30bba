//! The subcommands that examine and clean a store: `status`, `fsck` and `gc`.

use std::path::Path;

use serde_json::{Value, json};

use crate::args::{Gc, Store};
use crate::context::{Context, Session, source_name, utf8};
use crate::database::rebuild::RebuildReport;
use crate::database::{bucket_note, kept};
use crate::failure::{Failure, FailureKind, Result};
use crate::monitoring::is_node;
use crate::monitoring::{describe, problems};
use crate::output::text;

pub(crate) fn status(context: &Context, args: &Store) -> Result {
    let database = context.locate(&args.store)?;
    let described = describe(&Session::new(database.read(None, None)?), database.path())?;
    let is_encrypted = Path::new(described.store["path"].as_str().unwrap_or_default())
        .join("KEY")
        .exists();
    let rebuilt = RebuildReport::read(database.path());
    let mut kept = kept::list(database.path());
    if let Some(file) = described.capture["file"].as_str() {
        kept.extend(kept::list(file.as_ref()));
    }
    let status = json!({"store": described.store, "capture": described.capture, "remote": described.remote, "cluster": described.cluster, "write_locks": described.write_locks, "encrypted": is_encrypted, "rebuilt": rebuilt, "kept": kept});

    // Describe the store itself.
    let field = |table: &str, column: &str| text(&status[table][column]);
    let megabytes = |columns: &[&str]| {
        let bytes: f64 = columns
            .iter()
            .filter_map(|column| status["store"][column].as_f64())
            .sum();
        format!("{:.1} MB", bytes / 1e6)
    };
    let oldest = field("store", "oldest_version");
    let since = field("store", "oldest_time");
    let has_bucket = source_name(&args.store)?.kind == maniac_base::SourceKind::Bucket
        || !status["remote"].is_null();
    let older = if has_bucket && status["store"]["oldest_version"] != 0 {
        " locally, and older retained versions are read from the bucket"
    } else {
        ""
    };
    let mut lines = vec![
        format!("Store:      {}", field("store", "path")),
        format!("Version:    {} on main", field("store", "version")),
        format!(
            "Size:       {}, of which history {}",
            megabytes(&["history_bytes", "pack_bytes"]),
            megabytes(&["history_bytes"])
        ),
        format!(
            "History:    from version {oldest} at {since}{older}; the retention is {}",
            field("store", "retention")
        ),
        format!("Encrypted:  {}", if is_encrypted { "yes" } else { "no" }),
    ];

    // Add a line for each optional part, and then the warnings.
    if !status["capture"].is_null() {
        let file = field("capture", "file");
        let state = field("capture", "state");
        let mode = field("capture", "journal_mode");
        lines.push(format!("Follows:    {file} ({state}, journal mode {mode})"));
    }
    if !status["remote"].is_null() {
        let url = field("remote", "url");
        let version = field("remote", "version");
        let lag = field("remote", "lag_versions");
        lines.push(format!(
            "Bucket:     {url} has version {version}, {lag} behind"
        ));
    }
    if let Some(report) = rebuilt {
        lines.push(format!("Rebuilt:    {report}"));
    }
    for kept in &kept {
        lines.push(format!(
            "Kept:       {} ({}); delete it when you no longer need it",
            kept.path.display(),
            kept.reason.word()
        ));
    }
    if let Some(node) = described.local_node() {
        lines.push(format!(
            "Cluster:    node {} of {} members, {}",
            describe_node(&node["node"], &node["name"]),
            described.cluster.len(),
            text(&node["role"])
        ));
    }
    lines.extend(described.write_locks.iter().filter_map(describe_write_lock));
    for table in ["capture", "remote"] {
        if let Some(warning) = status[table]["warning"].as_str() {
            lines.push(format!("Warning:    {warning}"));
        }
    }
    for problem in described.unreachable_nodes() {
        lines.push(format!("Warning:    {problem}"));
    }
    context.output.done(&lines.join("\n"), &status)?;

    // A problem also makes the command fail, so that scripts can detect it.
    if status["capture"].is_null() && described.failure.is_none() && args.store.is_file() {
        let file = args.store.display();
        return Err(Failure::new(
            FailureKind::Problem,
            format!("the store does not follow {file}: see `maniac follow --replace`"),
        ));
    }
    let mut problems = problems(&described);
    if described.remote.is_null()
        && let Some(note) = bucket_note::read(database.path())
    {
        problems.push(note);
    }
    let message = problems.join("; ");
    if !message.is_empty() {
        return Err(Failure::new(FailureKind::Problem, message));
    }
    Ok(())
}

/// Returns a line for a row of `maniac_write_locks`, unless its transaction is an ordinary short
/// one.
fn describe_write_lock(lock: &Value) -> Option<String> {
    let seconds = lock["held_ms"].as_u64()? / 1000;
    if seconds == 0 {
        return None;
    }
    let mut holder = format!("process {}", lock["process_id"]);
    if !lock["node"].is_null() {
        holder += &format!(
            " on node {}",
            describe_node(&lock["node"], &lock["node_name"])
        );
    }
    Some(format!(
        "Write lock: {holder} has held that of {} for {seconds} s",
        text(&lock["branch"])
    ))
}

fn describe_node(id: &Value, name: &Value) -> String {
    match name.as_str() {
        Some(name) => format!("{name} ({id})"),
        None => id.to_string(),
    }
}

pub(crate) fn fsck(context: &Context, args: &Store) -> Result {
    let database = context.locate(&args.store)?;
    let issues = Session::without_store(context)?
        .records("SELECT * FROM maniac_fsck(?)", [utf8(database.path())?])?;
    let Some(first) = issues.first() else {
        return context.output.done("No corruption was found.", &json!([]));
    };
    let columns: Vec<String> = first.keys().cloned().collect();
    let rows = issues
        .iter()
        .map(|issue| Ok(issue.values().cloned().collect()));
    context.output.rows(&columns, rows)?;

    let advice = if is_node(database.path()) {
        "if the other nodes are healthy, stop this one, delete its store, and let it join again"
    } else {
        "try SELECT maniac_rebuild(), or restore a backup"
    };
    Err(Failure::new(
        FailureKind::Problem,
        format!("the store is corrupt: {advice}"),
    ))
}

pub(crate) fn gc(context: &Context, args: &Gc) -> Result {
    let (function, list) = if args.remote {
        ("maniac_gc_remote", "objects")
    } else {
        ("maniac_gc", "files")
    };
    let (argument, verb) = if args.dry_run {
        ("'dry run'", "Would delete")
    } else {
        ("", "Deleted")
    };
    let garbage = Session::new(context.locate(&args.store)?.branch("main")?)
        .json(&format!("SELECT {function}({argument})"), [])?;
    let names: Vec<String> = garbage[list]
        .as_array()
        .into_iter()
        .flatten()
        .map(|name| text(name) + "\n")
        .collect();
    let message = format!(
        "{}{verb} {} {list}, {} bytes.",
        names.concat(),
        names.len(),
        garbage["bytes"]
    );
    context.output.done(&message, &garbage)
}
