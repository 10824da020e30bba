//! Checks a store in a child process, because an unreadable page ends the process that maps it.

use std::io::{self, Write};
use std::os::unix::process::ExitStatusExt;
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use maniac_base::Kind;
use maniac_disk::threads;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::context::{Context, Session, utf8};
use crate::executable::own_command;
use crate::failure::{Failure, Result};
use crate::output::escaped;
use crate::signals;

const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// The newest version of a store, its settings, and the name and version of each branch and tag.
#[derive(Clone, Default, Deserialize, Serialize)]
pub(crate) struct Inventory {
    pub version: u64,
    /// In bytes. It is `None` or 0 before the first commit.
    pub page_size: Option<u32>,
    /// The argument of `maniac_retain` that sets the same retention.
    pub retention: Option<String>,
    pub branches: Vec<(String, u64)>,
    pub tags: Vec<(String, u64)>,
}

/// A row of `maniac_fsck`.
#[derive(Deserialize)]
struct FsckIssue {
    file: String,
    problem: String,
    kind: String,
}

/// The findings about one store.
pub(crate) struct Inspection {
    /// `None` if the store cannot be opened.
    pub inventory: Option<Inventory>,
    pub corruption: Option<String>,
}

impl Inspection {
    /// Runs [`inspect`] in a child process, and reads its output.
    pub(crate) fn of(context: &Context, store: &Path) -> Result<Inspection> {
        let mut command = own_command();
        if let Some(path) = &context.keyfile {
            command.arg("--keyfile").arg(path);
        }
        command
            .args(["inspect", "--"])
            .arg(store)
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .stderr(Stdio::null());
        let mut child = command.spawn()?;

        // Read the output on another thread, so that this one can react to a signal.
        let output = child.stdout.take().expect("it is a pipe");
        let reader = threads::spawn("maniac-inspect", || io::read_to_string(output));
        if let Ok(reader) = &reader {
            while !reader.is_finished() {
                if signals::sleep(POLL_INTERVAL).is_err() {
                    break;
                }
            }
        }
        // The child has normally ended by now. After a signal, it is killed here.
        child.kill()?;
        let status = child.wait()?;
        signals::check()?;

        let output = reader?.join().unwrap_or_else(|_| Ok(String::new()))?;
        let (inventory_line, corruption_line) = output.split_once('\n').unwrap_or_default();
        // SIGBUS is how an unreadable page of a mapped file ends the child.
        let corruption = match status.signal() {
            Some(libc::SIGBUS) => Some("a page cannot be read".to_owned()),
            _ => serde_json::from_str(corruption_line).map_err(|_| {
                Failure::new(
                    Kind::Unavailable,
                    format!("the check of {} has ended with {status}", store.display()),
                )
            })?,
        };
        Ok(Inspection {
            inventory: serde_json::from_str(inventory_line).ok(),
            corruption,
        })
    }
}

/// Prints the inventory and then the first corruption, each as a line of JSON.
pub(crate) fn inspect(context: &Context, store: &Path) -> Result {
    const INVENTORY: &str = "SELECT json_object('version', latest_version, \
        'page_size', page_size, 'retention', retention, \
        'branches', json((SELECT json_group_array(json_array(name, head_version)) FROM maniac_branches WHERE name != 'main')), \
        'tags', json((SELECT json_group_array(json_array(name, version)) FROM maniac_tags))) FROM maniac_store";
    let inventory =
        || Session::new(context.database(store).read(None, None)?).json::<Value>(INVENTORY, []);
    // A store that cannot be opened has the inventory null, and is still checked below.
    writeln!(io::stdout(), "{}", inventory().unwrap_or_default())?;

    let check = || {
        Session::without_store(context)?
            .rows::<FsckIssue>("SELECT * FROM maniac_fsck(?)", [utf8(store)?])
    };
    let corruption = match check() {
        Ok(issues) => {
            let describe = |issue: &FsckIssue| {
                format!("{}: {}", escaped(&issue.file), escaped(&issue.problem))
            };
            // A new store would not correct a limit, a permission or a newer format, so report
            // corruption only if there is no other kind of issue.
            let is_corrupt = |issue: &FsckIssue| issue.kind == Kind::Corrupt.codes().name;
            if issues.iter().all(is_corrupt) {
                issues.first().map(describe)
            } else {
                None
            }
        }
        Err(failure) => {
            // The check itself has failed. That counts as corruption if its error says so, or if
            // the log's directory is empty.
            let has_lost_log = store
                .join("log")
                .read_dir()
                .is_ok_and(|mut files| files.next().is_none());
            (failure.is(Kind::Corrupt) || has_lost_log).then_some(failure.message)
        }
    };
    Ok(writeln!(io::stdout(), "{}", json!(corruption))?)
}
