//! `maniac erase`: calls `maniac_erase`, and removes the caches that only the command knows.

use std::path::{Path, PathBuf};

use serde_json::{Value, json};

use crate::args::Erase;
use crate::context::{Context, Session};
use crate::database::bucket_note;
use crate::database::kept::{self, KeptReason};
use crate::database::staging::{self, Staging};
use crate::failure::Result;
use crate::mirror;
use crate::output::text;

pub(crate) fn run(context: &Context, args: &Erase) -> Result {
    // The store of a followed file first records the file's newest commits.
    let database = context.locate_current(&args.store)?;
    let session = Session::new(database.branch("main")?);
    let store = database.path();
    let sql = if args.yes {
        "SELECT maniac_erase(?)"
    } else {
        "SELECT maniac_erase(?, 'dry run')"
    };
    let mut report = session.json(sql, [args.before.as_deref().unwrap_or("all history")])?;

    let mut remaining = remaining_copies(&session, store, &report, args.yes)?;
    remaining.extend(
        report["remaining"]
            .as_array()
            .into_iter()
            .flatten()
            .cloned(),
    );

    let line = |item: &Value| {
        format!(
            "\n  {} ({})\n      {}",
            text(&item["kind"]),
            text(&item["name"]),
            text(&item["remedy"])
        )
    };
    let (verb, advice) = if args.yes {
        ("Erased", "")
    } else {
        (
            "Would erase",
            "\nThis cannot be undone. Add --yes to do it.",
        )
    };
    let bucket = match report["bucket"].as_str() {
        Some(url) => format!(" and {url}"),
        None => String::new(),
    };
    let message = format!(
        "{verb} the history before version {} from {}{}.\nOld data may remain in:{}{advice}",
        report["before"],
        store.display(),
        bucket,
        remaining.iter().map(line).collect::<String>()
    );
    report["remaining"] = remaining.into();
    context.output.done(&message, &report)
}

/// Lists the copies of old data that only the command knows, each with its remedy. With
/// `is_confirmed`, it first deletes the cached mirrors and the unfinished restores that it can.
fn remaining_copies(
    session: &Session,
    store: &Path,
    report: &Value,
    is_confirmed: bool,
) -> Result<Vec<Value>> {
    let item = |kind, path: &Path, remedy| json!({"kind": kind, "name": path.to_string_lossy(), "remedy": remedy});
    let mut remaining = Vec::new();
    // The note says that the store is meant to have a bucket, which it has not reached yet.
    if report["bucket"].is_null() && bucket_note::read(store).is_some() {
        let remedy = "erase again when the service has connected";
        remaining.push(item("unreached bucket", store, remedy));
    }
    // The second argument asks for a dry run. The result lists the mirrors that stay.
    for path in mirror::discard_cached(store, !is_confirmed)? {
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
    let captures = session.records("SELECT file FROM maniac_capture", [])?;
    let files: Vec<PathBuf> = captures
        .iter()
        .map(|row| text(&row["file"]).into())
        .collect();
    for kept in files.iter().flat_map(|file| kept::list(file)) {
        let remedy = "delete it, with its -wal, -shm and -journal";
        remaining.push(item("replaced file", &kept.path, remedy));
    }

    if is_confirmed {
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
