//! Presents a connection to a temporary branch as an SQLite database file.

use maniac_base::Kind;
use maniac_connection::{ConnectionError, Level, ReadLevel, TemporaryDatabase};
use maniac_store::TemporaryBranch;

use super::database::{Database, Pragma, format_read_level, mode_pragma, parse_read_level};
use super::uri::Request;
use crate::errors::{VfsError, VfsResult, print};

/// A temporary branch, as one SQLite connection has it open.
pub(crate) struct TemporaryFile {
    pub database: TemporaryDatabase,
    pub is_read_only: bool,
    /// True until the end of the branch has been printed, unless the URI has `quiet`.
    must_explain: bool,
}

impl TemporaryFile {
    /// Opens the temporary branch `name` of the requested store.
    pub(crate) fn open(request: &Request, name: &str) -> VfsResult<TemporaryFile> {
        if request.at.is_some() {
            return Err(VfsError::input(
                "a temporary branch has no earlier versions: open it without at=",
            ));
        }
        // The branch writes nothing to its store, which may be the replica of a URL.
        let store = Database::open_store(&Request {
            read_only: true,
            ..request.clone()
        })?;
        let mut database = TemporaryDatabase::open(TemporaryBranch::find(&store, name)?)?;
        if request.has_no_locks {
            // SQLite cannot notice later commits, so stay at the current ones.
            database.lock(Level::Shared)?;
        }
        Ok(TemporaryFile {
            database,
            is_read_only: request.read_only,
            must_explain: !request.is_quiet,
        })
    }

    /// Runs a call of SQLite. The end of the branch is printed once, since SQLite hides its text.
    pub(crate) fn run<T>(
        &mut self,
        call: impl FnOnce(&mut TemporaryDatabase) -> Result<T, ConnectionError>,
    ) -> VfsResult<T> {
        let outcome = call(&mut self.database).map_err(VfsError::from);
        if let Err(error) = &outcome
            && error.kind == Kind::NotFound
            && std::mem::take(&mut self.must_explain)
        {
            print(&error.labelled());
        }
        outcome
    }

    /// Answers the pragmas that concern a store as an ordinary branch does.
    pub(crate) fn pragma(&mut self, name: &str, value: Option<&str>) -> VfsResult<Pragma> {
        match (name.to_ascii_lowercase().as_str(), value) {
            // An application may set its usual level. A temporary branch is never behind.
            ("maniac_read", value) => {
                let level = value.map(parse_read_level).transpose()?;
                Ok(Pragma::Row(format_read_level(
                    level.unwrap_or(ReadLevel::Local),
                )))
            }
            ("page_size", Some(_)) if self.database.page_size()?.is_some() => Ok(Pragma::Ignored),
            (name, _) => Ok(mode_pragma(name)),
        }
    }
}
