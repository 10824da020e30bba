//! Reads the result of `_maniac_remote_histories`.

use serde::Deserialize;

use crate::context::Session;
use crate::failure::Result;

/// One history of a prefix.
///
/// Besides its `current` history, a prefix keeps those that were `replaced` by another store's, and
/// those that have `diverged`. A diverged history is a separate backup of commits that the prefix
/// cannot accept.
#[derive(Deserialize)]
pub(crate) struct History {
    pub url: String,
    kind: String,
    /// The newest version. It is `None` if the root is unreadable.
    version: Option<i64>,
    /// The oldest restorable version. It is `None` if the index is unreadable.
    pub oldest_version: Option<i64>,
    /// Names the root to `_maniac_remote_replace`.
    pub root_checksum: Option<String>,
    pub key_id: Option<String>,
}

/// Returns the prefix's own history, if that has a version.
pub(crate) fn current_history(
    session: &Session,
    url: &str,
    options: Option<&str>,
) -> Result<Option<History>> {
    let mut histories = list(session, url, options)?.into_iter();
    Ok(histories.find(|history| history.kind == "current" && history.version.is_some()))
}

/// Returns the histories that the prefix had before its current one.
pub(crate) fn replaced_histories(
    session: &Session,
    url: &str,
    options: Option<&str>,
) -> Result<Vec<History>> {
    let mut histories = list(session, url, options)?;
    // A history without an oldest version cannot be restored, so it is omitted.
    histories.retain(|history| history.kind == "replaced" && history.oldest_version.is_some());
    Ok(histories)
}

fn list(session: &Session, url: &str, options: Option<&str>) -> Result<Vec<History>> {
    session.json("SELECT _maniac_remote_histories(?, ?)", (url, options))
}
