//! The subcommands that examine and clean a store: `status`, `fsck` and `gc`.

use std::path::Path;

use maniac_base::Kind;
use maniac_status::WriteLockRow;
use serde::{Deserialize, Serialize};
use serde_json::json;

use crate::args::{Fsck, Gc, Store};
use crate::context::{Context, Session, source_name, utf8};
use crate::database::rebuild::RebuildReport;
use crate::database::{bucket_note, kept};
use crate::failure::{Failure, FailureKind, Result};
use crate::monitoring::is_node;
use crate::monitoring::{describe, problems};
use crate::output::{escaped, text};
use crate::results::Verbatim;

pub(crate) fn status(context: &Context, args: &Store) -> Result {
    let database = context.locate(&args.store)?;
    // `read(None, None)` opens the head of `main` read-only.
    let described = describe(&Session::new(database.read(None, None)?), database.path())?;
    let Some(store) = &described.store else {
        return Err(Failure::new(Kind::Internal, "maniac_store has no row"));
    };
    let capture = described.capture.as_ref();
    let remote = described.remote.as_ref();
    // Only an encrypted store has this file.
    let is_encrypted = Path::new(&store.path).join("KEY").exists();
    let rebuilt = RebuildReport::read(database.path());
    // These are the earlier stores and files that were moved aside instead of being deleted.
    let mut kept = kept::list(database.path());
    if let Some(capture) = capture {
        kept.extend(kept::list(capture.file.as_ref()));
    }
    let status = json!({
        "store": store,
        "capture": capture,
        "remote": remote,
        "cluster": described.cluster,
        "write_locks": described.write_locks,
        "encrypted": is_encrypted,
        "rebuilt": rebuilt,
        "kept": kept,
    });

    // Describe the store itself.
    let megabytes = |bytes: i64| format!("{:.1} MB", bytes as f64 / 1e6);
    let oldest = store.oldest_version;
    let since = printable(store.oldest_time);
    let has_bucket =
        source_name(&args.store)?.kind == maniac_base::SourceKind::Bucket || remote.is_some();
    let older = if has_bucket && oldest != 0 {
        " locally; older versions are read from the bucket if it retains any"
    } else {
        ""
    };
    let dropped = match store.dropped_branch_bytes {
        Some(bytes @ 1..) => format!(" (dropped branches hold {})", megabytes(bytes)),
        _ => String::new(),
    };
    let mut lines = vec![
        format!("Store:      {}", printable(&store.path)),
        format!("Version:    {} on main", store.version),
        format!(
            "Size:       {}, of which history {}{dropped}",
            megabytes(store.history_bytes + store.pack_bytes),
            megabytes(store.history_bytes)
        ),
        format!(
            "History:    from version {oldest} at {since}{older}; the retention is {}",
            printable(&store.retention)
        ),
        format!("Encrypted:  {}", if is_encrypted { "yes" } else { "no" }),
    ];

    // Add a line for each optional part, and then the warnings.
    if let Some(capture) = capture {
        let file = printable(&capture.file);
        let state = printable(capture.state);
        let mode = printable(&capture.journal_mode);
        lines.push(format!("Follows:    {file} ({state}, journal mode {mode})"));
    }
    if let Some(remote) = remote {
        let url = printable(&remote.url);
        let version = remote.version;
        let lag = remote.lag_versions;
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
            describe_node(node.node, node.name.as_deref()),
            described.cluster.len(),
            printable(&node.role)
        ));
    }
    lines.extend(described.write_locks.iter().filter_map(describe_write_lock));
    let warnings = [
        store.warning.as_ref(),
        capture.and_then(|capture| capture.warning.as_ref()),
        remote.and_then(|remote| remote.warning.as_ref()),
    ];
    for warning in warnings.into_iter().flatten() {
        lines.push(format!("Warning:    {warning}"));
    }
    for problem in described.unreachable_nodes() {
        lines.push(format!("Warning:    {problem}"));
    }
    context.output.done(&lines.join("\n"), &status)?;

    // A problem also makes the command fail, so that scripts can detect it.
    if capture.is_none() && described.failure.is_none() && args.store.is_file() {
        let file = args.store.display();
        return Err(Failure::new(
            FailureKind::Problem,
            format!("the store does not follow {file}: see `maniac follow --replace`"),
        ));
    }
    let mut problems = problems(&described);
    // The note says that the store is meant to have a bucket, which it has not reached yet.
    if remote.is_none()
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
fn describe_write_lock(lock: &WriteLockRow) -> Option<String> {
    let seconds = lock.held_ms / 1000;
    if seconds == 0 {
        return None;
    }
    let mut holder = format!("process {}", lock.process_id);
    if let Some(node) = lock.node {
        holder += &format!(
            " on node {}",
            describe_node(node, lock.node_name.as_deref())
        );
    }
    Some(format!(
        "Write lock: {holder} has held that of {} for {seconds} s",
        printable(&lock.branch)
    ))
}

/// Formats a column as a printed table would: with control characters escaped, and NULL empty.
fn printable(column: impl Serialize) -> String {
    text(&json!(column))
}

fn describe_node(id: i64, name: Option<&str>) -> String {
    match name {
        Some(name) => format!("{name} ({id})"),
        None => id.to_string(),
    }
}

pub(crate) fn fsck(context: &Context, args: &Fsck) -> Result {
    let database = context.locate(&args.store)?;
    // The functions take a path, so that they also work on a store that cannot be opened.
    let path = utf8(database.path())?;
    let session = Session::without_store(context)?;
    if args.rebuild {
        session.value("SELECT maniac_rebuild(?)", [path])?;
    }
    let issues = session.records("SELECT * FROM maniac_fsck(?)", [path])?;
    let Some(first) = issues.first() else {
        return context.output.done("No corruption was found.", &json!([]));
    };
    let columns: Vec<String> = first.keys().cloned().collect();
    let rows = issues
        .iter()
        .map(|issue| Ok(issue.values().cloned().collect()));
    context.output.rows(&columns, rows)?;

    let advice = if is_node(database.path()) {
        "if the other nodes are healthy, stop this one, move its store away, and let it join again"
    } else if args.rebuild {
        "restore a backup"
    } else {
        "try again with --rebuild, or restore a backup"
    };
    Err(Failure::new(
        FailureKind::Problem,
        format!("the store is corrupt: {advice}"),
    ))
}

/// The result of `maniac_gc` or of `maniac_gc_remote`.
#[derive(Deserialize)]
struct Garbage {
    #[serde(rename = "files", alias = "objects")]
    names: Vec<String>,
    bytes: u64,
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
    let garbage: Verbatim<Garbage> = Session::new(context.locate(&args.store)?.branch("main")?)
        .json(&format!("SELECT {function}({argument})"), [])?;
    let names: Vec<String> = garbage
        .names
        .iter()
        .map(|name| escaped(name) + "\n")
        .collect();
    let message = format!(
        "{}{verb} {} {list}, {} bytes.",
        names.concat(),
        names.len(),
        garbage.bytes
    );
    context.output.done(&message, &garbage.json)
}
