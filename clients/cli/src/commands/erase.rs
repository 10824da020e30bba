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
    let database = context.locate_current(&args.store)?;
    let session = Session::new(database.branch("main")?);
    let store = database.path();
    let sql = if args.yes {
        "SELECT maniac_erase(?)"
    } else {
        "SELECT maniac_erase(?, 'dry run')"
    };
    let mut report = session.json(sql, [args.before.as_deref().unwrap_or("all history")])?;
    let item = |kind, path: &Path, remedy| json!({"kind": kind, "name": path.to_string_lossy(), "remedy": remedy});
    let mut remaining = Vec::new();
    if report["bucket"].is_null() && bucket_note::read(store).is_some() {
        remaining.push(item(
            "unreached bucket",
            store,
            "erase again when the service has connected",
        ));
    }
    for path in mirror::discard_kept(store, !args.yes)? {
        remaining.push(item(
            "mirror",
            &path,
            "stop the process that uses it, and delete it",
        ));
    }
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
    if args.yes {
        for target in files.into_iter().chain([store.to_owned()]) {
            Staging::discard(&target);
            let left = Some(staging::directory_for(&target)).filter(|path| path.exists());
            remaining.extend(left.map(|path| item("unfinished restore", &path, "delete it")));
        }
    }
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
    let message = format!(
        "{verb} the history before version {} from {}{}.\nOld data may remain in:{}{advice}",
        report["before"],
        store.display(),
        report["bucket"]
            .as_str()
            .map(|url| format!(" and {url}"))
            .unwrap_or_default(),
        remaining.iter().map(line).collect::<String>()
    );
    report["remaining"] = remaining.into();
    context.output.done(&message, &report)
}
