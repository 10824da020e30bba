//! Loads the extensions that a schema needs, and keeps queries off the indexes of missing ones.

use std::ffi::{c_char, c_int};
use std::path::PathBuf;
use std::sync::OnceLock;

use maniac_base::Kind;
use sqlite_maniac::rusqlite::{self, Connection, LoadExtensionGuard, Statement, ffi};

use crate::context::Session;
use crate::failure::{Failure, Result};

/// Loads SQLite extensions into one connection.
#[allow(unsafe_code)]
pub(crate) fn load(db: &Connection, libraries: &[PathBuf]) -> Result {
    for library in libraries {
        let cannot_load = |reason: &str| {
            Failure::new(
                Kind::Input,
                format!("cannot load {}: {reason}", library.display()),
            )
        };
        if cfg!(feature = "static") {
            return Err(cannot_load(
                "this maniac is linked statically, and has no dynamic loader. Use the one in the tarball",
            ));
        }

        // The dynamic loader does not look for a bare name in the working directory, so give it the
        // absolute path of a file that is there.
        let path = if library.is_file() {
            std::path::absolute(library)?
        } else {
            library.clone()
        };
        // SAFETY: the user has named the library, and no SQL of theirs runs while loading is
        // allowed.
        let loaded = unsafe {
            LoadExtensionGuard::new(db).and_then(|_guard| db.load_extension(path, None::<&str>))
        };
        loaded.map_err(|error| cannot_load(&error.to_string()))?;
    }
    Ok(())
}

/// Also loads the libraries into each later connection, such as the private ones of a preview.
#[allow(unsafe_code)]
pub(crate) fn load_everywhere(db: &Connection, libraries: &[PathBuf]) -> Result {
    static LIBRARIES: OnceLock<Vec<PathBuf>> = OnceLock::new();
    unsafe extern "C" fn on_open(
        db: *mut ffi::sqlite3,
        _: *mut *mut c_char,
        _: *const ffi::sqlite3_api_routines,
    ) -> c_int {
        // SAFETY: SQLite passes an open connection, which this wrapper does not close.
        let db = unsafe { Connection::from_handle(db) };
        let is_loaded =
            db.is_ok_and(|db| load(&db, LIBRARIES.get().map_or(&[], Vec::as_slice)).is_ok());
        if is_loaded {
            ffi::SQLITE_OK
        } else {
            ffi::SQLITE_ERROR
        }
    }
    load(db, libraries)?;
    // The callback is registered only once, and only if there is something to load.
    if !libraries.is_empty() && LIBRARIES.set(libraries.to_vec()).is_ok() {
        // SAFETY: the callback opens no connection, and registers no other callback.
        unsafe { rusqlite::auto_extension::register_auto_extension(on_open) }?;
    }
    Ok(())
}

/// Identifies the b-tree of a table or an index.
#[derive(PartialEq)]
struct Tree {
    /// The number of the database in `PRAGMA database_list`.
    database: i64,
    root_page: i64,
}

/// An index whose entries this SQLite cannot compute. Its writer may keep them elsewhere, as libSQL
/// does for vectors, and SQLite would still count the table's rows in it.
struct ForeignIndex {
    tree: Tree,
    name: String,
    reason: String,
}

/// Refuses the statements that would read a [`ForeignIndex`].
#[derive(Default)]
pub(crate) struct IndexGuard {
    /// True if the databases have no such index. This SQLite cannot create one.
    is_clear: bool,
}

impl IndexGuard {
    pub(crate) fn check(&mut self, session: &Session, statement: &Statement<'_>) -> Result {
        let db = session.connection();
        let sql = statement.expanded_sql().unwrap_or_default();
        let starts_with = |word: &str| first_word(&sql).eq_ignore_ascii_case(word);
        if starts_with("attach") {
            // The attached database may have such an index.
            self.is_clear = false;
        }
        // Preparing a pragma again could execute it, so it is not checked.
        if self.is_clear || ["attach", "explain", "pragma"].into_iter().any(starts_with) {
            return Ok(());
        }

        // A statement that has compiled although the schema is unreadable uses no table, and is
        // safe.
        let indexes = match foreign_indexes(db) {
            Err(error)
                if error.sqlite_error_code() == Some(rusqlite::ErrorCode::DatabaseCorrupt) =>
            {
                return Ok(());
            }
            indexes => indexes.map_err(|error| session.explain(error))?,
        };
        self.is_clear = indexes.is_empty();
        if self.is_clear {
            return Ok(());
        }

        // Look for an instruction of the statement's program that opens one of the indexes.
        let mut program = db.prepare(&format!("EXPLAIN {}", skip_comments(&sql)))?;
        let instructions = program.query_map([], |row| {
            // These are positions among the columns of EXPLAIN. An instruction that opens a b-tree
            // has its root page in P2, and its database in P3.
            const OPCODE: usize = 1;
            const P2: usize = 3;
            const P3: usize = 4;
            let opcode: String = row.get(OPCODE)?;
            let tree = Tree {
                database: row.get(P3)?,
                root_page: row.get(P2)?,
            };
            Ok((opcode, tree))
        })?;
        for step in instructions {
            let (opcode, tree) = step?;
            if matches!(opcode.as_str(), "OpenRead" | "ReopenIdx")
                && let Some(ForeignIndex { name, reason, .. }) =
                    indexes.iter().find(|index| index.tree == tree)
            {
                let message = format!(
                    "the statement would read the index {name}, which this SQLite cannot evaluate ({reason}). Write \
                     NOT INDEXED after the table's name, or give the extension with --load"
                );
                return Err(Failure::new(Kind::Input, message));
            }
        }
        Ok(())
    }
}

/// Skips leading white space, semicolons, byte order marks and comments.
fn skip_comments(mut sql: &str) -> &str {
    loop {
        sql = sql.trim_start_matches(|letter: char| {
            letter.is_whitespace() || matches!(letter, ';' | '\u{feff}')
        });
        let comment = |(start, end)| sql.strip_prefix(start)?.split_once(end);
        let Some((_, rest)) = [("--", "\n"), ("/*", "*/")].into_iter().find_map(comment) else {
            return sql;
        };
        sql = rest;
    }
}

fn first_word(sql: &str) -> &str {
    skip_comments(sql)
        .split(|letter: char| !letter.is_ascii_alphabetic())
        .next()
        .unwrap_or_default()
}

/// Finds the indexes for which this SQLite cannot compile a REINDEX.
fn foreign_indexes(db: &Connection) -> rusqlite::Result<Vec<ForeignIndex>> {
    let pairs = |sql: &str| -> rusqlite::Result<Vec<(i64, String)>> {
        let quoted = |name: String| format!("\"{}\"", name.replace('"', "\"\""));
        db.prepare(sql)?
            .query_map([], |row| Ok((row.get(0)?, quoted(row.get(1)?))))?
            .collect()
    };
    let mut indexes = Vec::new();
    for (database, schema) in pairs("PRAGMA database_list")? {
        let sql = format!("SELECT rootpage, name FROM {schema}.sqlite_schema WHERE type = 'index'");
        for (root_page, name) in pairs(&sql)? {
            // The statement is only prepared. That fails if a function or a collation is missing.
            if let Err(error) = db.prepare(&format!("REINDEX {schema}.{name}")) {
                indexes.push(ForeignIndex {
                    tree: Tree {
                        database,
                        root_page,
                    },
                    name,
                    reason: Failure::from(error).message,
                });
            }
        }
    }
    Ok(indexes)
}
