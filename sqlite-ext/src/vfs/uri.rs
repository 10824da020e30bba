//! Parses a database name into a store path and options.
//!
//! For `maniac-default`, it also recognizes stores by their names.

use std::borrow::Cow;
use std::path::PathBuf;

use maniac_base::{SourceKind, SourceName};
use maniac_disk::os::path_from_bytes;
use maniac_sqlite_host::private_connection::INTERNAL;
use maniac_store::{Compression, KeyChoice, RESERVED_PREFIX, Store, TEMPORARY_PREFIX, VersionRef};
use percent_encoding::percent_decode;
use rusqlite::ffi;

use crate::errors::{VfsError, VfsResult};

/// The store, the branch and the options that a database name asks for.
#[derive(Clone)]
pub(crate) struct Request {
    pub path: PathBuf,
    /// Defaults to the branch of the requested tag, or else to `main`.
    pub branch: Option<String>,
    /// Opens the branch read-only at this point in history.
    pub at: Option<VersionRef>,
    /// True for `nolock` or `immutable`. Without lock calls the VFS cannot see transactions begin,
    /// so the connection stays at the version that it opened.
    pub has_no_locks: bool,
    pub read_only: bool,
    pub create: bool,
    /// True if a new store waits for its cluster. Only the command's services ask for that.
    pub is_joining: bool,
    /// True if the reasons of errors are not printed.
    pub is_quiet: bool,
    pub key: KeyChoice,
    /// The directory for the local replica, if the path is a URL.
    pub cache_dir: Option<String>,
    /// The initial value of `PRAGMA maniac_read`.
    pub maniac_read: Option<String>,
    /// The plain file with which the connection stays current.
    pub follow: Option<PathBuf>,
    /// Applies only if the store is created.
    pub compression: Option<Compression>,
}

/// The value of the parameter `mode`.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Mode {
    ReadOnly,
    ReadWrite,
    Create,
}

/// Parameters of a store, and those that SQLite itself knows.
const PARAMETERS: [&str; 15] = [
    "branch",
    "at",
    "keyfile",
    "cache_dir",
    "maniac_read",
    "compression",
    "follow",
    "quiet",
    "mode",
    "vfs",
    "cache",
    "immutable",
    "modeof",
    "nolock",
    "psow",
];

impl Request {
    /// Validates the options. `keys` lists the URI's parameters, and `parameter` returns a value.
    pub(crate) fn new(
        path: PathBuf,
        flags: i32,
        keys: &[String],
        parameter: impl Fn(&str) -> Option<String>,
    ) -> VfsResult<Request> {
        // Drivers have parameters of their own, which begin with an underscore. Ignore those.
        let unknown = keys
            .iter()
            .find(|key| !key.starts_with('_') && !PARAMETERS.contains(&key.as_str()));
        if let Some(key) = unknown {
            let message =
                format!("no such URI parameter: {key}; use branch, at, keyfile, compression, mode");
            return Err(VfsError::input(message));
        }

        let at = match parameter("at") {
            Some(text) => Some(VersionRef::parse(&text)?),
            None => None,
        };
        let is_on = |value: String| {
            !["0", "no", "off", "false"].contains(&value.to_ascii_lowercase().as_str())
        };
        let has_no_locks = ["nolock", "immutable"]
            .into_iter()
            .filter_map(&parameter)
            .any(is_on);
        // SQLite translates a URI's mode into flags, but not the mode in a plain name, so read the
        // parameter too.
        let mode = match parameter("mode").as_deref() {
            None | Some("rwc") => Mode::Create,
            Some("rw") => Mode::ReadWrite,
            Some("ro") => Mode::ReadOnly,
            Some(other) => {
                let message = format!("no such access mode: {other}; use ro, rw or rwc");
                return Err(VfsError::input(message));
            }
        };
        let url = match path.to_str() {
            Some(text) if SourceKind::of(text).is_remote() => {
                Some(SourceName::parse(text).map_err(VfsError::input)?)
            }
            _ => None,
        };
        // The parameter takes precedence over a branch in the URL.
        let branch = parameter("branch").or(url.and_then(|url| url.branch));

        // Only the extension itself may write to the branches of migrations and clones.
        let is_reserved = branch.as_ref().is_some_and(|name| {
            name.starts_with(RESERVED_PREFIX) && !name.starts_with(TEMPORARY_PREFIX)
        }) && parameter(INTERNAL).is_none();
        let read_only = at.is_some()
            || has_no_locks
            || mode == Mode::ReadOnly
            || is_reserved
            || flags & ffi::SQLITE_OPEN_READONLY != 0;
        // A new store has only `main` and no history, so a request for anything else must not
        // create one.
        let create = flags & ffi::SQLITE_OPEN_CREATE != 0
            && !read_only
            && mode == Mode::Create
            && branch.as_deref().is_none_or(|branch| branch == "main");

        let key = KeyChoice::of_parameter(parameter("keyfile").as_deref());
        let compression = match parameter("compression") {
            // `None` selects the method's default level.
            Some(method) => Some(Compression::parse(&method, None).map_err(VfsError::input)?),
            None => None,
        };
        Ok(Request {
            path,
            branch,
            at,
            has_no_locks,
            read_only,
            create,
            // With this, a new store accepts no commit before it has joined its cluster.
            is_quiet: parameter("quiet").is_some(),
            is_joining: parameter("_maniac_joining").is_some(),
            key,
            cache_dir: parameter("cache_dir"),
            maniac_read: parameter("maniac_read"),
            follow: parameter("follow").map(PathBuf::from),
            compression,
        })
    }

    /// Returns the path, if it is the URL of a bucket or a cluster.
    pub(crate) fn url(&self) -> Option<&str> {
        self.path
            .to_str()
            .filter(|text| SourceKind::of(text).is_remote())
    }
}

/// A store name for `maniac-default`, such as `shop.maniac?branch=dev`, from a host that has URIs
/// disabled. A `file:` URI is accepted too.
pub(crate) struct PlainName<'a> {
    pub path: Cow<'a, [u8]>,
    /// The query including its question mark, or empty.
    pub query: &'a [u8],
}

impl<'a> PlainName<'a> {
    /// Splits the name at the first question mark that follows a store's path. Returns `None` if
    /// the name is not a store's.
    pub(crate) fn parse(name: &'a [u8]) -> Option<PlainName<'a>> {
        let after_scheme = name.strip_prefix(b"file:");
        let name = match after_scheme {
            // A URI may end with a fragment, which is ignored.
            Some(rest) => rest.split(|byte| *byte == b'#').next().unwrap_or(rest),
            None => name,
        };

        // A path may contain question marks, so try each of them, and then the whole name.
        let question_marks = (0..name.len()).filter(|at| name[*at] == b'?');
        for at in question_marks.chain([name.len()]) {
            let (path, query) = name.split_at(at);
            let path = if after_scheme.is_none() {
                Cow::Borrowed(path)
            } else if path.starts_with(b"//localhost/") {
                Cow::Owned(decode(&path["//localhost".len()..]))
            } else {
                Cow::Owned(decode(path))
            };
            if is_store(&path) {
                return Some(PlainName { path, query });
            }
        }
        None
    }

    pub(crate) fn parameter(&self, key: &str) -> Option<String> {
        self.parameters()
            .find(|(name, _)| name == key)
            .map(|(_, value)| value)
    }

    /// Returns the decoded names and values, including repeated ones.
    pub(crate) fn parameters(&self) -> impl Iterator<Item = (String, String)> {
        let text = |bytes: &[u8]| String::from_utf8_lossy(&decode(bytes)).into_owned();
        let pairs = self
            .query
            .strip_prefix(b"?")
            .unwrap_or_default()
            .split(|byte| *byte == b'&');
        pairs.filter(|pair| !pair.is_empty()).map(move |pair| {
            let equals_sign = pair.iter().position(|byte| *byte == b'=');
            let (name, value) = pair.split_at(equals_sign.unwrap_or(pair.len()));
            (text(name), text(value.strip_prefix(b"=").unwrap_or(value)))
        })
    }
}

/// Returns true if `maniac-default` opens this name as a store.
pub(crate) fn names_a_store(name: &[u8]) -> bool {
    PlainName::parse(name).is_some()
}

/// Returns true if the path ends in `.maniac`, apart from slashes, or if a store exists there.
fn is_store(path: &[u8]) -> bool {
    let trimmed = path
        .iter()
        .rposition(|byte| *byte != b'/')
        .map_or(path, |last| &path[..=last]);
    trimmed.ends_with(b".maniac") || Store::is_at(path_from_bytes(path))
}

/// Decodes percent escapes. As in SQLite, a `%` without two hexadecimal digits is kept.
fn decode(text: &[u8]) -> Vec<u8> {
    percent_decode(text).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parsed(name: &str) -> Option<(String, String)> {
        let plain = PlainName::parse(name.as_bytes())?;
        let text = |bytes: &[u8]| String::from_utf8(bytes.to_vec()).unwrap();
        Some((text(&plain.path), text(plain.query)))
    }

    fn some(path: &str, query: &str) -> Option<(String, String)> {
        Some((path.into(), query.into()))
    }

    #[test]
    fn store_names_are_recognized() {
        assert_eq!(parsed("/a/shop.maniac"), some("/a/shop.maniac", ""));
        assert_eq!(parsed("shop.maniac/"), some("shop.maniac/", ""));
        assert_eq!(
            parsed("shop.maniac?branch=dev"),
            some("shop.maniac", "?branch=dev")
        );
        assert_eq!(
            parsed("what?shop.maniac?at=3"),
            some("what?shop.maniac", "?at=3")
        );
        assert_eq!(
            parsed("shop.maniac?branch=a.maniac"),
            some("shop.maniac", "?branch=a.maniac")
        );
        assert_eq!(parsed("100%25.maniac"), some("100%25.maniac", ""));
        assert_eq!(
            parsed("file:a%20b.maniac?branch=x#y"),
            some("a b.maniac", "?branch=x")
        );
        assert_eq!(parsed("file://localhost/a.maniac"), some("/a.maniac", ""));
        assert_eq!(parsed("file:///a.maniac"), some("///a.maniac", ""));
        for other in [
            "shop.db",
            "shop.maniac.db",
            "shop.db?branch=dev",
            "",
            "shop.maniac-journal",
            ":memory:",
        ] {
            assert_eq!(parsed(other), None, "{other}");
        }
    }

    #[test]
    fn parameters_are_read_as_those_of_a_uri() {
        let plain = PlainName::parse(b"s.maniac?mode=ro&branch=a%26b%2&at&at=7").unwrap();
        assert_eq!(plain.parameter("mode").as_deref(), Some("ro"));
        assert_eq!(plain.parameter("branch").as_deref(), Some("a&b%2"));
        assert_eq!(plain.parameter("at").as_deref(), Some(""));
        assert_eq!(plain.parameter("cache"), None);
    }
}
