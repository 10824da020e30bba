//! Tells a time from the name of a branch, and reports which version a time has chosen.

use std::path::Path;

use maniac_base::Kind;

use crate::args::Selection;
use crate::context::{Context, Session};
use crate::failure::{Failure, Result};
use crate::output::service_log::log;
use crate::time_argument::{Time, past_version};

/// Like [`past_version`], for an argument that may also be the name of a branch.
pub(crate) fn check_unless_branch(session: &Session, text: &str) -> Result {
    let Err(reason) = past_version(text) else {
        return Ok(());
    };
    if is_branch(session, text)? {
        return Ok(());
    }
    Err(Failure::new(Kind::Input, format!("'{text}': {reason}")))
}

/// Returns true if a branch has this name.
pub(crate) fn is_branch(session: &Session, text: &str) -> Result<bool> {
    let count = session.value(
        "SELECT count(*) FROM maniac_branches WHERE name = ?",
        [text],
    )?;
    Ok(count == 1)
}

/// Logs the version of a store that a selection means, if it is a time.
pub(crate) fn report_selection(context: &Context, store: &Path, selection: &Selection) {
    let Some(at) = selection.at.as_deref() else {
        return;
    };
    if Time::parse(at).is_none() {
        return;
    }
    // If the version cannot be opened, the command itself reports why.
    if let Ok(database) = context.locate(store)
        && let Ok(branch) = database.read(selection.branch.as_deref(), Some(at))
    {
        let session = Session::new(branch);
        if let Ok(version) = session.head() {
            report(
                context,
                &store.display().to_string(),
                at,
                version,
                Some(&session),
            );
        }
    }
}

/// Logs the newest version of a `store` that was restored from `source`, if `at` is a time.
pub(crate) fn report_restore(
    context: &Context,
    source: &str,
    at: &str,
    store: &Path,
    version: i64,
) {
    if Time::parse(at).is_some() {
        // A store can be restored without its key, but not read. The message then lacks the time of
        // the commit.
        let session = context.read_store(store).ok();
        report(context, source, at, version, session.as_ref());
    }
}

/// Logs that the time `at` has chosen `version`. With a session, it adds the time of that commit.
fn report(context: &Context, subject: &str, at: &str, version: i64, session: Option<&Session>) {
    const COMMIT_TIME: &str = "SELECT time FROM maniac_log WHERE version = ?";
    let Some(time) = Time::parse(at).and_then(|time| time.timestamp()) else {
        return;
    };
    let mut message = format!("the newest version at {time:.3} is {version}");
    if let Some(session) = session
        && let Ok(serde_json::Value::String(committed_at)) = session.value(COMMIT_TIME, [version])
    {
        message += &format!(", which was committed at {committed_at}");
    }
    log(context, "info", subject, &message);
}
