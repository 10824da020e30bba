//! Directories of stores, stores, and connections to their branches.

use std::ffi::OsStr;
use std::ops::{Deref, DerefMut};
use std::path::{Path, PathBuf};

use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_encode};
use rusqlite::{Connection, OpenFlags, ToSql};

use crate::error::{Error, Result};
use crate::library::{load, store_of};

/// A directory of stores, each of which is named `NAME.maniac`.
#[derive(Clone, Debug)]
pub struct DatabaseManager {
    directory: PathBuf,
}

impl DatabaseManager {
    /// Uses an existing directory.
    pub fn new(directory: impl Into<PathBuf>) -> DatabaseManager {
        DatabaseManager {
            directory: directory.into(),
        }
    }

    /// Returns the store with this name, without checking that it exists.
    pub fn database(&self, name: &str) -> Database {
        Database::new(self.directory.join(format!("{name}.maniac")))
    }

    /// Returns the store with this name, and creates it if it does not exist.
    ///
    /// # Errors
    /// As for [`Database::create`].
    pub fn create_database(&self, name: &str) -> Result<Database> {
        let database = self.database(name);
        database.create()?;
        Ok(database)
    }
}

/// The location of a store, and of its key. It holds no resources.
#[derive(Clone, Debug)]
pub struct Database {
    path: PathBuf,
    keyfile: Option<PathBuf>,
}

impl Database {
    /// Refers to the store in a directory, or to the store beside a plain file that has been
    /// followed. A connection to such a file sees its later commits, or its statements fail.
    pub fn new(path: impl Into<PathBuf>) -> Database {
        Database {
            path: path.into(),
            keyfile: None,
        }
    }

    /// Sets the file with the key that opens the store, or encrypts a new one. Without it,
    /// `MANIAC_KEYFILE` and `MANIAC_KEY` apply.
    pub fn with_keyfile(self, keyfile: Option<PathBuf>) -> Database {
        Database { keyfile, ..self }
    }

    /// Returns the store's directory, or the followed file.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Opens the branch `main`, and creates the store if it does not exist.
    ///
    /// # Errors
    /// `Open` with the reason, such as a wrong key or a missing parent directory.
    pub fn create(&self) -> Result<Branch> {
        self.connect(
            self.uri(None, None),
            OpenFlags::SQLITE_OPEN_READ_WRITE | OpenFlags::SQLITE_OPEN_CREATE,
        )
    }

    /// Like `create`, but a new store waits for its cluster. It serves the command.
    #[doc(hidden)]
    pub fn create_joining(&self) -> Result<Branch> {
        // Neither a branch nor a version is given, so this opens the head of `main`.
        let uri = self.uri(None, None) + "&_maniac_joining=1";
        self.connect(
            uri,
            OpenFlags::SQLITE_OPEN_READ_WRITE | OpenFlags::SQLITE_OPEN_CREATE,
        )
    }

    /// Opens a branch for reading and writing.
    ///
    /// # Errors
    /// `Open` with the reason, such as a missing store or branch.
    pub fn branch(&self, name: &str) -> Result<Branch> {
        self.connect(
            self.uri(Some(name), None),
            OpenFlags::SQLITE_OPEN_READ_WRITE,
        )
    }

    /// Opens a branch read-only. The arguments are those of [`Database::uri`].
    ///
    /// # Errors
    /// `Open` with the reason, such as a version that is no longer retained.
    pub fn read(&self, branch: Option<&str>, at: Option<&str>) -> Result<Branch> {
        self.connect(self.uri(branch, at), OpenFlags::SQLITE_OPEN_READ_ONLY)
    }

    /// Returns the URI of a branch, for example for `ATTACH`. `at` is a version number, an ISO 8601
    /// time or a tag. The branch defaults to the tag's, or else to `main`.
    pub fn uri(&self, branch: Option<&str>, at: Option<&str>) -> String {
        const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'.').remove(b'-').remove(b'_');
        let encode = |text: &OsStr| percent_encode(text.as_encoded_bytes(), ESCAPED).to_string();
        let keyfile = self.keyfile.as_deref().map(Path::as_os_str);

        // A plain file stands for the store beside it. `follow` then names the file.
        let beside = if self.path.is_file() {
            store_of(&self.path).unwrap_or(None)
        } else {
            None
        };
        let follow = beside.is_some().then_some(self.path.as_os_str());
        let store = beside.as_ref().unwrap_or(&self.path);

        let mut uri = format!("file:{}?vfs=maniac&quiet=1", encode(store.as_ref()));
        let parameters = [
            ("branch", branch.map(OsStr::new)),
            ("at", at.map(OsStr::new)),
            ("keyfile", keyfile),
            ("follow", follow),
        ];
        for (name, value) in parameters {
            if let Some(value) = value {
                uri += &format!("&{name}={}", encode(value));
            }
        }
        uri
    }

    fn connect(&self, uri: String, mode: OpenFlags) -> Result<Branch> {
        // The extension provides the VFS that the URI names.
        load()?;
        let flags = mode | OpenFlags::SQLITE_OPEN_URI | OpenFlags::SQLITE_OPEN_NO_MUTEX;
        match Connection::open_with_flags(uri, flags) {
            Ok(connection) => Ok(Branch {
                database: self.clone(),
                connection,
            }),
            Err(error) => {
                // SQLite's error does not say why the store cannot be opened, so ask the extension.
                let reason: Option<String> = Connection::open_in_memory()?.query_row(
                    "SELECT maniac_last_error()",
                    [],
                    |row| row.get(0),
                )?;
                // If the extension has recorded no reason, the failure is SQLite's own.
                Err(reason.map_or(Error::Sqlite(error), Error::Open))
            }
        }
    }
}

/// How a merge resolves rows that both branches have changed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OnConflict {
    /// The merge fails, and the table `maniac_conflicts` lists the conflicts.
    Abort,
    /// The row of the branch that receives the merge is kept.
    Ours,
    /// The row of the source branch is taken.
    Theirs,
}

/// One changed row. Keys and values are JSON objects by column name.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Change {
    /// The version of the transaction.
    pub version: i64,
    /// The name of the table.
    pub table: String,
    /// `INSERT`, `UPDATE` or `DELETE`, or another `op` of `maniac_changes`.
    pub op: String,
    /// The row's key.
    pub key: Option<String>,
    /// The previous values of the changed columns.
    pub old: Option<String>,
    /// The new values of the changed columns.
    pub new: Option<String>,
}

/// A [`Connection`] to one branch, to which it dereferences.
///
/// Each method calls one of Maniac's SQL functions. [`Error::kind`] classifies its failure.
#[derive(Debug)]
pub struct Branch {
    database: Database,
    connection: Connection,
}

impl Branch {
    /// Returns the connection.
    pub fn into_connection(self) -> Connection {
        self.connection
    }

    /// Returns the branch's current name.
    ///
    /// # Errors
    /// Returns the error of `maniac_branch`.
    pub fn name(&self) -> Result<String> {
        Ok(self.query_row("SELECT maniac_branch()", [], |row| row.get(0))?)
    }

    /// Returns the version that the connection sees.
    ///
    /// # Errors
    /// Returns the error of `maniac_head`.
    pub fn head(&self) -> Result<i64> {
        self.version_from("SELECT maniac_head()", &[])
    }

    /// Creates a branch at this one's head, and opens it.
    ///
    /// # Errors
    /// Returns the error of `maniac_branch_create`, for example if the name is taken, or fails like
    /// [`Database::branch`].
    pub fn fork(&self, name: &str) -> Result<Branch> {
        self.version_from("SELECT maniac_branch_create(?)", &[&name])?;
        self.database.branch(name)
    }

    /// Merges `source` into this branch, and returns this branch's head.
    ///
    /// # Errors
    /// Returns the error of `maniac_merge`. With [`OnConflict::Abort`], any conflict is one, and
    /// the table `maniac_conflicts` then lists the conflicts.
    pub fn merge(&self, source: &Branch, on_conflict: OnConflict) -> Result<i64> {
        let on_conflict = match on_conflict {
            OnConflict::Abort => "abort",
            OnConflict::Ours => "ours",
            OnConflict::Theirs => "theirs",
        };
        self.query_row(
            "SELECT maniac_merge(?, ?)",
            (source.name()?, on_conflict),
            |_| Ok(()),
        )?;
        self.head()
    }

    /// Tags the head, so that it is retained, and returns its version.
    ///
    /// # Errors
    /// Returns the error of `maniac_tag`.
    pub fn tag(&self, name: &str) -> Result<i64> {
        self.version_from("SELECT maniac_tag(?)", &[&name])
    }

    /// Records the commits of a plain SQLite file in `main` until this connection closes. Returns
    /// the head once the store has the file's current content.
    ///
    /// # Errors
    /// Fails if the path is not UTF-8, and otherwise returns the error of `maniac_follow`.
    pub fn follow(&self, file: &Path) -> Result<i64> {
        let file = file
            .to_str()
            .ok_or_else(|| rusqlite::Error::InvalidPath(file.to_owned()))?;
        self.version_from("SELECT maniac_follow(?)", &[&file])
    }

    /// Returns the rows that have changed after a version, in commit order.
    ///
    /// # Errors
    /// Returns the error of `maniac_changes`, for example if the version is no longer retained.
    pub fn changes(&self, after: i64) -> Result<Vec<Change>> {
        let mut statement =
            self.prepare("SELECT version, table_name, op, key, old, new FROM maniac_changes(?)")?;
        let changes = statement.query_map([after], |row| {
            let (version, table, op, key, old, new) = row.try_into()?;
            Ok(Change {
                version,
                table,
                op,
                key,
                old,
                new,
            })
        })?;
        Ok(changes.collect::<rusqlite::Result<_>>()?)
    }

    /// Runs a query whose only value is a version.
    fn version_from(&self, sql: &str, parameters: &[&dyn ToSql]) -> Result<i64> {
        Ok(self.query_row(sql, parameters, |row| row.get(0))?)
    }
}

impl Deref for Branch {
    type Target = Connection;

    fn deref(&self) -> &Connection {
        &self.connection
    }
}

impl DerefMut for Branch {
    fn deref_mut(&mut self) -> &mut Connection {
        &mut self.connection
    }
}
