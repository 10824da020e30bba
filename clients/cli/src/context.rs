//! Opens the store that an argument names, and runs statements on it.

use std::fs;
use std::io::{BufWriter, Write, stdout};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use maniac_base::{Kind, SourceName, scheme_of};
use maniac_disk::Disk;
use maniac_disk::os::{Os, access_for_copy};
use serde::de::DeserializeOwned;
use serde_json::Value;
use sqlite_maniac::rusqlite::types::ValueRef;
use sqlite_maniac::rusqlite::{
    self, Connection, ErrorCode, InterruptHandle, Params, Row, Statement,
};
use sqlite_maniac::{Branch, Database, store_of};

use crate::args::{JsonObject, Selection};
use crate::failure::{Failure, Result, at_path};
use crate::output::{Output, object};
use crate::results::parse;
use crate::signals;
use crate::stop::Stop;

/// The columns of Maniac's tables that contain JSON.
const JSON_COLUMNS: [&str; 7] = [
    "tables",
    "operations",
    "rules",
    "key",
    "old",
    "new",
    "current",
];

/// The options that all subcommands share.
#[derive(Clone)]
pub(crate) struct Context {
    pub output: Output,
    pub keyfile: Option<PathBuf>,
}

/// Says whether an operation makes its changes, or only reports them.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum RunMode {
    Apply,
    DryRun,
}

impl RunMode {
    /// Returns the mode that the option `--dry-run` selects.
    pub(crate) fn from_dry_run(dry_run: bool) -> RunMode {
        if dry_run {
            RunMode::DryRun
        } else {
            RunMode::Apply
        }
    }
}

pub(crate) fn is_url(text: &str) -> bool {
    scheme_of(text).is_some()
}

/// Parses an argument that may be a path, or the URL of a bucket or a cluster.
pub(crate) fn source_name(path: &Path) -> Result<SourceName<'_>> {
    SourceName::parse(utf8(path)?).map_err(|reason| Failure::new(Kind::Input, reason))
}

/// Returns the file that a dangling link will name once it is created, and any other path
/// unchanged.
pub(crate) fn link_target(mut path: PathBuf) -> PathBuf {
    // Links may form a cycle, so limit their number.
    const MAX_LINKS: usize = 40;
    for _ in 1..MAX_LINKS {
        let Ok(target) = path.read_link() else {
            break;
        };
        if path.exists() {
            break;
        }
        path = path.with_file_name("").join(target);
    }
    path
}

pub(crate) fn utf8(path: &Path) -> Result<&str> {
    path.to_str().ok_or_else(|| {
        Failure::new(
            Kind::Input,
            format!("the path {} is not UTF-8", path.display()),
        )
    })
}

/// Returns true for an empty file with the name of a store, which a new store may replace.
pub(crate) fn is_placeholder(path: &Path) -> bool {
    let is_empty_file = fs::metadata(path).is_ok_and(|file| file.is_file() && file.len() == 0);
    is_empty_file
        && path
            .extension()
            .is_some_and(|extension| extension == "maniac")
}

/// Reads a key file. A missing one is not `NotFound`, which a restore reserves for an empty bucket.
pub(crate) fn read_key(path: &Path) -> Result<Vec<u8>> {
    let reason = match fs::read(path) {
        Ok(key) if key.trim_ascii().is_empty() => "is empty".to_owned(),
        Ok(key) => return Ok(key),
        Err(error) => format!("cannot be read: {error}"),
    };
    Err(Failure::new(
        Kind::Input,
        format!(
            "the key file {} {reason}. Check that it is mounted",
            path.display()
        ),
    ))
}

impl Context {
    pub(crate) fn database(&self, directory: &Path) -> Database {
        Database::new(directory).with_keyfile(self.keyfile.clone())
    }

    /// Returns the context of a service, whose own key takes precedence.
    pub(crate) fn with_key(&self, keyfile: Option<&PathBuf>) -> Context {
        Context {
            keyfile: keyfile.or(self.keyfile.as_ref()).cloned(),
            ..*self
        }
    }

    /// Opens `main` of the store in a directory for writing.
    pub(crate) fn open_store(&self, directory: &Path) -> Result<Session> {
        Ok(Session::new(self.database(directory).branch("main")?))
    }

    /// Opens `main` of the store in a directory read-only.
    pub(crate) fn read_store(&self, directory: &Path) -> Result<Session> {
        // Without a branch and a version, this reads the head of `main`.
        Ok(Session::new(self.database(directory).read(None, None)?))
    }

    /// Returns the store that `path` names. A followed file names its store even after it is lost.
    pub(crate) fn locate(&self, path: &Path) -> Result<Database> {
        let name = path.display();
        // `store_of` returns the store beside a followed file, and `None` for any other path.
        match store_of(path)? {
            Some(store) => Ok(self.database(&store)),
            None if is_placeholder(path) => {
                let message = format!(
                    "{name} is an empty file: make it a store with `maniac sql --create` or `maniac import`"
                );
                Err(Failure::new(Kind::NotFound, message))
            }
            None if path.is_file() => {
                let message = format!(
                    "{name} has no store beside it: create one with `maniac follow {name}`"
                );
                Err(Failure::new(Kind::NotFound, message))
            }
            None if path.exists() || source_name(path)?.kind.is_remote() => Ok(self.database(path)),
            None => Err(Failure::new(
                Kind::NotFound,
                format!("there is no store or file {name}"),
            )),
        }
    }

    /// Like `locate`, but a plain file's store first gets the file's newest commits. If `path`
    /// names the store itself, that happens only while a capture is running.
    pub(crate) fn locate_current(&self, path: &Path) -> Result<Database> {
        let database = self.locate(path)?;
        if path.is_file() {
            let advice = |error: Failure| Failure {
                message: format!(
                    "{}. To use the store as it is, name {}",
                    error.message,
                    database.path().display()
                ),
                ..error
            };
            let session = Session::new(database.branch("main")?);
            // The table has a row only while the store is set to follow a file.
            if session
                .records("SELECT 1 FROM maniac_capture", [])?
                .is_empty()
            {
                return Err(advice(Failure::new(
                    Kind::Input,
                    format!("{} is no longer followed", path.display()),
                )));
            }
            session.follow(path).map_err(advice)?;
        } else {
            wait_for_running_capture(&database)?;
        }
        Ok(database)
    }

    /// Opens the store for following `file`. A new store is as private as the file.
    pub(crate) fn create_for(&self, file: &Path, directory: &Path) -> Result<Session> {
        // The directory gets the owner and the permissions that follow from the file's.
        let access = access_for_copy(file, directory).map_err(at_path(file))?;
        Os.create_directory_for(directory, access)
            .map_err(at_path(directory))?;
        Ok(Session::new(self.database(directory).create()?))
    }

    /// Opens a branch for writing.
    pub(crate) fn write(&self, path: &Path, branch: Option<&str>) -> Result<Session> {
        let branch = self
            .locate_current(path)?
            .branch(branch.unwrap_or("main"))?;
        Session::new(branch).with_bounded_reads()?.with_schema()
    }

    /// Opens a branch. It is read-only at an earlier version, and at a URL.
    pub(crate) fn open(&self, path: &Path, selection: &Selection) -> Result<Session> {
        self.open_as_it_is(path, selection)?.with_bounded_reads()
    }

    /// Like `open`, but a node that may be behind its cluster is read without waiting.
    pub(crate) fn open_as_it_is(
        &self,
        path: &Path,
        Selection { branch, at }: &Selection,
    ) -> Result<Session> {
        let database = self.locate_current(path)?;
        let branch = if at.is_some() || is_url(utf8(path)?) {
            database.read(branch.as_deref(), at.as_deref())?
        } else {
            database.branch(branch.as_deref().unwrap_or("main"))?
        };
        Ok(Session::new(branch))
    }
}

/// Makes a running capture record the commits that it has left for its next batch.
///
/// Naming the store is also the way to use it as it is. Any failure but a signal is therefore
/// ignored, such as that of a store that this user may only read.
fn wait_for_running_capture(database: &Database) -> Result {
    let wait = || -> Result {
        let session = Session::new(database.branch("main")?);
        let query = "SELECT max(file) FROM maniac_capture WHERE state = 'following'";
        if let Some(file) = session.scalar::<Option<PathBuf>>(query, [])? {
            session.follow(&file)?;
        }
        Ok(())
    };
    // Only the store of a followed file has this file, so other stores are not opened twice.
    if database.path().join("FOLLOWER").exists() {
        let _ = wait();
    }
    signals::check()
}

/// A connection whose statements a signal interrupts, and whose errors have the store's reason.
///
/// It skips the statements of the schema that this SQLite cannot parse, because Maniac's own tables
/// do not depend on them. It also reads a node as it is, because an operator must be able to
/// examine and repair a cluster without a quorum. A caller that uses the application's tables needs
/// `with_schema` and `with_bounded_reads`.
pub(crate) struct Session {
    connection: Connection,
    _interrupt: Option<Arc<InterruptHandle>>,
}

impl Session {
    pub(crate) fn new(branch: Branch) -> Session {
        Session::uninterruptible(branch).watched()
    }

    /// Wraps a connection whose main database is not a store.
    pub(crate) fn of(connection: Connection) -> Session {
        Session {
            connection,
            _interrupt: None,
        }
        .watched()
    }

    /// Makes the stop of this thread interrupt the statements.
    fn watched(self) -> Session {
        Session {
            _interrupt: Some(Stop::current().watch(&self.connection)),
            ..self
        }
    }

    /// Returns a connection for short statements. Nothing of it remains after it is closed.
    pub(crate) fn uninterruptible(branch: Branch) -> Session {
        let session = Session::ignoring_schema(branch.into_connection());
        // If this fails, reads on a node merely wait for its quorum.
        let _ = session.replace_read_level("bounded", "local");
        session
    }

    /// Makes reads on a node wait until it has caught up, as those of an application do.
    pub(crate) fn with_bounded_reads(self) -> Result<Session> {
        self.replace_read_level("local", "bounded")?;
        Ok(self)
    }

    /// Sets the read level to `new` if it is `old`.
    ///
    /// At the level `local`, a node answers from its own copy at once. At `bounded`, it first waits
    /// until that copy is recent. The replica of a URL has neither level, so it keeps its own.
    fn replace_read_level(&self, old: &str, new: &str) -> rusqlite::Result<()> {
        let level: String = self
            .connection
            .pragma_query_value(None, "maniac_read", |row| row.get(0))?;
        if level == old {
            self.connection
                .pragma_update_and_check(None, "maniac_read", new, |_| Ok(()))?;
        }
        Ok(())
    }

    fn ignoring_schema(connection: Connection) -> Session {
        // If this fails, the next statement reports the schema's error.
        let _ = connection.pragma_update(None, "writable_schema", true);
        Session {
            connection,
            _interrupt: None,
        }
    }

    /// Makes statements fail if any part of the schema cannot be parsed.
    pub(crate) fn with_schema(self) -> Result<Session> {
        // `reset` turns the lenient mode off, and makes SQLite read the schema again.
        self.connection
            .pragma_update(None, "writable_schema", "reset")?;
        Ok(self)
    }

    /// Returns a connection for the functions that need neither an open store nor a key.
    pub(crate) fn without_key() -> Result<Session> {
        sqlite_maniac::load()?;
        Ok(Session::of(Connection::open_in_memory()?))
    }

    /// Like `without_key`, but also makes the context's key that of the process.
    pub(crate) fn without_store(context: &Context) -> Result<Session> {
        let session = Session::without_key()?;
        if let Some(path) = &context.keyfile {
            session.value("SELECT maniac_key(?)", [read_key(path)?])?;
        }
        Ok(session)
    }

    /// Returns a connection from which a store can be copied, even if the store is read-only.
    pub(crate) fn for_copying(
        database: &Database,
        Selection { branch, at }: &Selection,
    ) -> Result<Session> {
        sqlite_maniac::load()?;
        let session = Session::ignoring_schema(Connection::open_in_memory()?).watched();

        // SQLite attaches only a database that has the text encoding of the main one, so copy the
        // encoding first.
        let source = Session::uninterruptible(database.read(branch.as_deref(), at.as_deref())?);
        let encoding: String = source.scalar("PRAGMA encoding", [])?;
        session
            .connection
            .pragma_update(None, "encoding", encoding)?;

        // Like any session, the copy does not wait for a node's cluster.
        let mut uri = database.uri(branch.as_deref(), at.as_deref()) + "&mode=ro";
        if !is_url(utf8(database.path())?) {
            uri += "&maniac_read=local";
        }
        session
            .connection
            .execute("ATTACH ? AS source", [uri])
            .map_err(|error| session.explain(error))?;
        Ok(session)
    }

    pub(crate) fn connection(&self) -> &Connection {
        &self.connection
    }

    /// Converts an error, and prefers a signal or the store's own reason to SQLite's message.
    pub(crate) fn explain(&self, error: rusqlite::Error) -> Failure {
        let reason = self.store_failure(&error);
        if let Err(interrupted) = signals::check() {
            return interrupted;
        }
        reason.unwrap_or_else(|| error.into())
    }

    /// Asks the store why a file operation has failed, because SQLite's message does not say that.
    /// Returns `None` for other errors.
    fn store_failure(&self, error: &rusqlite::Error) -> Option<Failure> {
        use ErrorCode::{CannotOpen, DatabaseBusy, DiskFull, ReadOnly, SystemIoFailure};
        let is_of_store = matches!(
            error.sqlite_error_code(),
            Some(CannotOpen | DatabaseBusy | DiskFull | ReadOnly | SystemIoFailure)
        );
        if !is_of_store {
            return None;
        }

        let last_error = self
            .connection
            .query_row("SELECT maniac_last_error()", [], |row| {
                row.get::<_, String>(0)
            });
        match last_error {
            Ok(label) => Failure::from_label(&label),
            // SQLite reads the schema for any SELECT. If that fails, the reason is out of reach
            // too, so name a likely cause.
            Err(error) if error.sqlite_error_code() == Some(SystemIoFailure) => {
                let message = format!(
                    "{error} in the schema. If this is a moved or copied node, start it, or run `maniac cluster recover`"
                );
                Some(Failure::new(Kind::Unavailable, message))
            }
            Err(_) => None,
        }
    }

    /// Returns the first value of a query.
    pub(crate) fn value(&self, sql: &str, parameters: impl Params) -> Result<Value> {
        signals::check()?;
        self.connection
            .query_row(sql, parameters, |row| row.get_ref(0).map(to_json))
            .map_err(|error| self.explain(error))
    }

    /// Parses the first value of a query. Only an `Option` accepts NULL.
    pub(crate) fn scalar<T: DeserializeOwned>(
        &self,
        sql: &str,
        parameters: impl Params,
    ) -> Result<T> {
        parse(self.value(sql, parameters)?)
    }

    /// Returns the version that the connection sees.
    pub(crate) fn head(&self) -> Result<i64> {
        self.scalar("SELECT maniac_head()", [])
    }

    /// Follows a file until the session ends. Returns the version that has its current content.
    pub(crate) fn follow(&self, file: &Path) -> Result<Value> {
        self.value("SELECT maniac_follow(?)", [utf8(file)?])
    }

    /// Parses the result of a function that returns JSON text.
    pub(crate) fn json<T: DeserializeOwned>(
        &self,
        sql: &str,
        parameters: impl Params,
    ) -> Result<T> {
        parse(parsed(self.value(sql, parameters)?))
    }

    /// Waits until the bucket has all commits, and returns its version. Fails if uploads keep
    /// failing.
    pub(crate) fn wait_for_upload(&self) -> Result<Value> {
        const MAX_FAILED_WAITS: u32 = 3;
        const FAILURES: &str =
            "SELECT CASE WHEN last_error IS NOT NULL THEN failures END FROM maniac_remote";
        let mut failed_waits = 0;
        let mut failures = Value::Null;
        loop {
            // NULL stands for the newest version.
            match self.value("SELECT maniac_wait_remote(NULL, '10 seconds')", []) {
                // `Busy` means that the wait has timed out.
                Err(failure) if failure.is(Kind::Busy) => {
                    // The error remains during a long retry, so only a new failure counts.
                    let before = std::mem::replace(&mut failures, self.value(FAILURES, [])?);
                    if failures.is_null() {
                        failed_waits = 0;
                    } else if failures != before {
                        failed_waits += 1;
                    }
                    if failed_waits == MAX_FAILED_WAITS {
                        return Err(failure);
                    }
                }
                outcome => return outcome,
            }
        }
    }

    /// Closes the connection, and removes its store if that has no version. The caller has just
    /// created the store, and reports why it stayed empty.
    pub(crate) fn discard_if_empty(self, directory: &Path) {
        const MAX_ATTEMPTS: usize = 10;
        // After a signal, the statement may be interrupted, so try it several times.
        let head = (0..MAX_ATTEMPTS).find_map(|_| {
            self.connection
                .query_row("SELECT maniac_head()", [], |row| row.get::<_, i64>(0))
                .ok()
        });
        drop(self);
        if head == Some(0) {
            let _ = fs::remove_dir_all(directory);
        }
    }

    /// Parses all rows of a query. The fields of `T` have the names of the columns.
    pub(crate) fn rows<T: DeserializeOwned>(
        &self,
        sql: &str,
        parameters: impl Params,
    ) -> Result<Vec<T>> {
        let records = self.records(sql, parameters)?;
        records.into_iter().map(|row| parse(row.into())).collect()
    }

    /// Like `rows`, but the JSON columns of Maniac's tables are nested values instead of texts.
    pub(crate) fn nested_rows<T: DeserializeOwned>(
        &self,
        sql: &str,
        parameters: impl Params,
    ) -> Result<Vec<T>> {
        let mut records = self.records(sql, parameters)?;
        for (column, value) in records.iter_mut().flatten() {
            *value = nested(column, value.take());
        }
        records.into_iter().map(|row| parse(row.into())).collect()
    }

    /// Parses the values of a query that has one column.
    pub(crate) fn column<T: DeserializeOwned>(
        &self,
        sql: &str,
        parameters: impl Params,
    ) -> Result<Vec<T>> {
        let records = self.records(sql, parameters)?;
        records
            .into_iter()
            .flat_map(JsonObject::into_values)
            .map(parse)
            .collect()
    }

    /// Returns all rows of a query, for a caller that only counts them or passes them on.
    pub(crate) fn records(&self, sql: &str, parameters: impl Params) -> Result<Vec<JsonObject>> {
        let mut statement = self
            .connection
            .prepare(sql)
            .map_err(|error| self.explain(error))?;
        let columns = names(&statement);
        let rows = statement.query_map(parameters, |row| Ok(object(&columns, values(row))))?;
        rows.map(|row| row.map_err(|error| self.explain(error)))
            .collect()
    }

    /// Prints the rows of one of Maniac's tables. In JSON, its JSON columns are nested.
    pub(crate) fn print(&self, output: Output, sql: &str, parameters: impl Params) -> Result {
        let mut statement = self
            .connection
            .prepare(sql)
            .map_err(|error| self.explain(error))?;
        let columns = names(&statement);
        let nest = |(name, value): (&String, Value)| {
            if output.json {
                nested(name, value)
            } else {
                value
            }
        };
        let rows = statement.query_map(parameters, |row| {
            Ok(columns.iter().zip(values(row)).map(nest).collect())
        })?;
        output.rows(
            &columns,
            rows.map(|row| row.map_err(|error| self.explain(error))),
        )
    }

    /// Prints a query whose rows are the lines of an SQL script.
    pub(crate) fn print_script(
        &self,
        output: Output,
        sql: &str,
        parameters: impl Params,
    ) -> Result {
        if output.json {
            return self.print(output, sql, parameters);
        }
        let mut out = BufWriter::new(stdout().lock());
        for line in self
            .connection
            .prepare(sql)?
            .query_map(parameters, |row| row.get::<_, String>(0))?
        {
            writeln!(out, "{}", line.map_err(|error| self.explain(error))?)?;
        }
        Ok(out.flush()?)
    }

    /// Runs a statement of the user, and prints its rows if it has columns.
    pub(crate) fn run(&self, output: Output, mut statement: Statement<'_>) -> Result {
        signals::check()?;
        let columns = names(&statement);
        let rows = statement
            .query_map([], |row| Ok(values(row)))?
            .map(|row| row.map_err(|error| self.explain(error)));
        if !columns.is_empty() {
            return output.rows(&columns, rows);
        }
        // There is nothing to print, but only stepping through the rows runs the statement.
        for row in rows {
            row?;
        }
        Ok(())
    }
}

fn names(statement: &Statement<'_>) -> Vec<String> {
    statement.column_names().map(String::from).collect()
}

fn values(row: &Row<'_>) -> Vec<Value> {
    (0..row.as_ref().column_count())
        .map(|index| to_json(row.get_ref_unwrap(index)))
        .collect()
}

/// Parses the value of one of the [`JSON_COLUMNS`], and returns that of any other unchanged.
fn nested(column: &str, value: Value) -> Value {
    if JSON_COLUMNS.contains(&column) {
        parsed(value)
    } else {
        value
    }
}

/// Parses a text that contains JSON, and returns any other value unchanged.
fn parsed(value: Value) -> Value {
    value
        .as_str()
        .and_then(|text| serde_json::from_str(text).ok())
        .unwrap_or(value)
}

/// Spells a value as Maniac's own tables do.
fn to_json(value: ValueRef<'_>) -> Value {
    // The other types have an obvious form in JSON. Reals and blobs are left to `push_json`.
    let value = match value {
        ValueRef::Null => return Value::Null,
        ValueRef::Integer(number) => return number.into(),
        ValueRef::Text(text) => return String::from_utf8_lossy(text).into(),
        ValueRef::Real(number) => maniac_base::Value::Real(number),
        ValueRef::Blob(bytes) => maniac_base::Value::Blob(bytes.into()),
    };
    let mut text = String::new();
    maniac_base::push_json(&mut text, &value);
    parsed(text.into())
}

/// Returns options as the text that SQL functions take.
pub(crate) fn options_text(options: Option<&JsonObject>) -> Option<String> {
    options.map(|options| Value::from(options.clone()).to_string())
}

/// Returns the version that a session reads. Fails before the first transaction, because an empty
/// file would pass for a copy of the database.
pub(crate) fn committed_version(session: &Session, source: &str) -> Result<Value> {
    let version = session.head()?;
    if version == 0 {
        let message = format!(
            "{source} has no transaction up to this version. The first copy of a large file is version 2: \
             choose a later version, or wait for the first backup to finish"
        );
        return Err(Failure::new(Kind::NotFound, message));
    }
    Ok(version.into())
}
