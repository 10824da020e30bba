//! `maniac erase`: vacuums a store, calls `maniac_erase`, and removes the caches that only the command knows.

use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};
use serde_json::json;
use sqlite_maniac::Database;

use crate::args::Erase;
use crate::context::{Context, RunMode, Session};
use crate::database::bucket_note;
use crate::database::kept::{self, KeptReason};
use crate::database::staging::{self, Staging};
use crate::failure::{Failure, Result};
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

/// The kind of a copy whose name is that of a branch which must be vacuumed.
const FREE_SPACE: &str = "free space";

impl RemainingCopy {
    /// Returns true if an erasure is refused unless it may keep this copy.
    fn is_holder(&self) -> bool {
        ["tag", "branch", "diverged history"].contains(&self.kind.as_str())
    }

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
    let mut before = args.before.clone().unwrap_or("all history".into());
    let mut report: Verbatim<Erasure> =
        session.json("SELECT maniac_erase(?, 'dry run')", [&before])?;
    // The pages of a followed file are the application's, and a vacuum cannot clear older versions.
    let is_followed = !session
        .records("SELECT 1 FROM maniac_capture", [])?
        .is_empty();
    let vacuums = args.before.is_none() && !is_followed;
    if args.yes {
        let is_refused = !args.keep_holders && report.remaining.iter().any(|copy| copy.is_holder());
        if vacuums
            && !is_refused
            && let Some(version) = vacuum(&database, &report)?
        {
            before = version.to_string();
        }
        let sql = if args.keep_holders {
            "SELECT maniac_erase(?, 'keep holders')"
        } else {
            "SELECT maniac_erase(?)"
        };
        report = session.json(sql, [&before])?;
    }

    let local_copies = remaining_copies(&session, store, &report, mode)?;
    let mut lines = String::new();
    let mut remaining = Vec::new();
    for copy in &local_copies {
        lines += &copy.line();
        remaining.push(json!(copy));
    }
    // A dry run need not ask for the vacuum that the erasure would run itself.
    let needs_user = |copy: &&Verbatim<RemainingCopy>| !vacuums || copy.kind != FREE_SPACE;
    for copy in report.remaining.iter().filter(needs_user) {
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

/// Vacuums the branches that need it. Returns the version of the last vacuum, if there was one.
fn vacuum(database: &Database, report: &Erasure) -> Result<Option<i64>> {
    let copies = report.remaining.iter();
    let mut branches = Vec::from_iter(copies.filter(|copy| copy.kind == FREE_SPACE));
    // Applications write mostly to `main`, so the erasure should begin right at its vacuum.
    branches.sort_by_key(|copy| copy.name == "main");
    let mut version = None;
    for branch in branches {
        let session = Session::new(database.branch(&branch.name)?);
        session.records("VACUUM", []).map_err(|failure| {
            let message = format!(
                "nothing was erased, because {} cannot be vacuumed: {failure}. Run VACUUM in the application",
                branch.name
            );
            Failure::new(failure.kind, message)
        })?;
        version = Some(session.head()?);
    }
    Ok(version)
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
