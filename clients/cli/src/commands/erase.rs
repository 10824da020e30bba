//! `maniac erase`: calls `maniac_erase`, and removes the caches that only the command knows.

use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};
use serde_json::json;

use crate::args::Erase;
use crate::context::{Context, RunMode, Session};
use crate::database::bucket_note;
use crate::database::kept::{self, KeptReason};
use crate::database::staging::{self, Staging};
use crate::failure::Result;
use crate::mirror;
use crate::output::escaped;
use crate::results::Verbatim;

/// The result of `maniac_erase`.
#[derive(Deserialize)]
struct Erasure {
    /// The oldest version that is kept.
    before: u64,
    bucket: Option<String>,
    remaining: Vec<Verbatim<RemainingCopy>>,
}

/// A place that may still hold erased data.
#[derive(Deserialize, Serialize)]
struct RemainingCopy {
    kind: String,
    name: String,
    remedy: String,
}

impl RemainingCopy {
    fn line(&self) -> String {
        format!(
            "\n  {} ({})\n      {}",
            escaped(&self.kind),
            escaped(&self.name),
            escaped(&self.remedy)
        )
    }
}

pub(crate) fn run(context: &Context, args: &Erase) -> Result {
    // The store of a followed file first records the file's newest commits.
    let database = context.locate_current(&args.store)?;
    let session = Session::new(database.branch("main")?);
    let store = database.path();
    let mode = if args.yes {
        RunMode::Apply
    } else {
        RunMode::DryRun
    };
    let sql = match mode {
        RunMode::Apply => "SELECT maniac_erase(?)",
        RunMode::DryRun => "SELECT maniac_erase(?, 'dry run')",
    };
    let report: Verbatim<Erasure> =
        session.json(sql, [args.before.as_deref().unwrap_or("all history")])?;

    let local_copies = remaining_copies(&session, store, &report, mode)?;
    let mut lines = String::new();
    let mut remaining = Vec::new();
    for copy in &local_copies {
        lines += &copy.line();
        remaining.push(json!(copy));
    }
    for copy in &report.remaining {
        lines += &copy.line();
        remaining.push(json!(copy));
    }

    let (verb, advice) = if args.yes {
        ("Erased", "")
    } else {
        (
            "Would erase",
            "\nThis cannot be undone. Add --yes to do it.",
        )
    };
    let bucket = match &report.bucket {
        Some(url) => format!(" and {url}"),
        None => String::new(),
    };
    let message = format!(
        "{verb} the history before version {} from {}{}.\nOld data may remain in:{}{advice}",
        report.before,
        store.display(),
        bucket,
        lines
    );
    let mut json = report.json;
    json["remaining"] = remaining.into();
    context.output.done(&message, &json)
}

/// Lists the copies of old data that only the command knows, each with its remedy. Except in a
/// dry run, it first deletes the cached mirrors and the unfinished restores that it can.
fn remaining_copies(
    session: &Session,
    store: &Path,
    report: &Erasure,
    mode: RunMode,
) -> Result<Vec<RemainingCopy>> {
    let item = |kind: &str, path: &Path, remedy: &str| RemainingCopy {
        kind: kind.into(),
        name: path.to_string_lossy().into(),
        remedy: remedy.into(),
    };
    let mut remaining = Vec::new();
    // The note says that the store is meant to have a bucket, which it has not reached yet.
    if report.bucket.is_none() && bucket_note::read(store).is_some() {
        let remedy = "erase again when the service has connected";
        remaining.push(item("unreached bucket", store, remedy));
    }
    let undeleted_mirrors = mirror::discard_cached(store, mode)?;
    for path in undeleted_mirrors {
        let remedy = "stop the process that uses it, and delete it";
        remaining.push(item("mirror", &path, remedy));
    }

    // List the stores and the followed files that were set aside.
    for kept in kept::list(&store.canonicalize()?) {
        let kind = match kept.reason {
            KeptReason::Corrupt => "corrupt store",
            KeptReason::Replaced => "replaced store",
        };
        remaining.push(item(kind, &kept.path, "delete it"));
    }
    let captures: Vec<String> = session.column("SELECT file FROM maniac_capture", [])?;
    let files: Vec<PathBuf> = captures.iter().map(|file| escaped(file).into()).collect();
    for kept in files.iter().flat_map(|file| kept::list(file)) {
        let remedy = "delete it, with its -wal, -shm and -journal";
        remaining.push(item("replaced file", &kept.path, remedy));
    }

    if mode == RunMode::Apply {
        for target in files.into_iter().chain([store.to_owned()]) {
            // This removes what an interrupted restore has left, unless another restore is using
            // it.
            Staging::discard(&target);
            let directory = staging::directory_for(&target);
            if directory.exists() {
                remaining.push(item("unfinished restore", &directory, "delete it"));
            }
        }
    }
    Ok(remaining)
}
