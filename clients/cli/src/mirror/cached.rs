//! Opens the mirror that `maniac query` keeps beside a store. It is a cache, and can be deleted.

use std::fs::{self, File, TryLockError};
use std::path::{Path, PathBuf};

use serde_json::json;

use super::cache::Cache;
use super::client::{Label, Mirror};
use super::duckdb::{DuckDb, find_program};
use super::files::{
    create_private, database_name, default_name, directory_of, is_encrypted, resolved,
};
use super::inherited::Inherited;
use super::progress::with_progress;
use super::socket::POLL_INTERVAL;
use super::sql::call;
use crate::context::{Context, RunMode, Session, is_url, utf8};
use crate::failure::{Result, at_path};
use crate::signals;

/// The start of the names of these databases.
const PREFIX: &str = "query";
/// Each table takes at least two blocks, so the default of 256 KiB would inflate small ones. In
/// blocks below 64 KiB, DuckDB does not pack integers, which would inflate large ones.
const BLOCK_BYTES: u32 = 64 << 10;

/// The variable with which DuckDB's extension omits the comparison of an attach.
const COMPARE_AT_ATTACH: &str = "MANIAC_COMPARE_AT_ATTACH";

/// The options of a cached mirror that a query can choose.
#[derive(Clone, Copy)]
pub(crate) struct Options<'o> {
    pub time_zone: Option<&'o str>,
    pub on_mismatch: Option<&'o str>,
    pub inherited: Option<&'o Inherited>,
}

/// What a cache is opened for.
#[derive(Clone, Copy)]
enum Purpose<'p> {
    /// A cache that another client may have changed is loaded again. A comparison would miss the
    /// client's own tables, views and macros, which can hide those that a query means.
    Query(Options<'p>),
    /// The cache is attached as it is, so that the verification can report the differences.
    Verification,
}

impl Purpose<'_> {
    /// Returns the start of the database's name. Each choice of options has a cache of its own.
    fn prefix(self) -> String {
        let mut parts = vec![PREFIX.to_owned()];
        if let Purpose::Query(options) = self {
            parts.extend(options.time_zone.map(str::to_owned));
            parts.extend(options.on_mismatch.map(str::to_owned));
            parts.extend(
                options
                    .inherited
                    .map(|config| format!("{:x}", config.checksum)),
            );
        }
        parts.join("_")
    }
}

/// Starts the mirror of a branch for a query, after any other command has finished with it.
pub(crate) fn open(
    context: &Context,
    store: &Path,
    branch: &str,
    options: Options<'_>,
) -> Result<Mirror> {
    start(context, store, branch, Purpose::Query(options))
}

/// Starts the mirrors that earlier queries have left for a file or store.
pub(crate) fn existing(context: &Context, path: &Path) -> Result<Vec<Mirror>> {
    let store = context.locate(path)?;
    let Ok(directory) = directory_of(store.path()) else {
        return Ok(Vec::new());
    };
    let mut branches: Vec<String> =
        Session::new(store.read(None, None)?).column("SELECT name FROM maniac_branches", [])?;
    branches.retain(|name| directory.join(database_name(PREFIX, name)).exists());
    branches
        .iter()
        .map(|name| start(context, store.path(), name, Purpose::Verification))
        .collect()
}

/// Deletes this user's idle mirrors of `maniac query`, except in a dry run. Returns the other
/// mirrors beside the store.
pub(crate) fn discard(store: &Path, mode: RunMode) -> Result<Vec<PathBuf>> {
    let user_directory = directory_of(store).map_err(at_path(store))?;
    let prefix = format!("{}-mirrors", resolved(store).display());
    let mut remaining = list_directory(user_directory.parent().unwrap_or(store))?;
    remaining.retain(|path| path.to_string_lossy().starts_with(&prefix));
    // A directory that this user does not own is only reported.
    if !remaining.contains(&user_directory) || create_private(&user_directory).is_err() {
        return Ok(remaining);
    }

    // Replace this user's directory in the list by those of its mirrors that must stay.
    remaining.retain(|path| *path != user_directory);
    for path in list_directory(&user_directory)? {
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        // Besides a database, its log, fingerprint and temporary directory have this in their
        // names.
        let Some((stem, _)) = name.split_once(".duckdb") else {
            continue;
        };
        // This database is a service's, and not a cache.
        if !stem.starts_with(PREFIX) {
            remaining.push(path);
            continue;
        }
        let lock = File::create(user_directory.join(format!("{stem}.lock")))?;
        // A running query holds the lock.
        if lock.try_lock().is_err() {
            remaining.push(path);
            continue;
        }
        if mode == RunMode::DryRun {
            continue;
        }
        if path.is_dir() {
            fs::remove_dir_all(&path).map_err(at_path(&path))?;
        } else {
            fs::remove_file(&path).map_err(at_path(&path))?;
        }
    }
    Ok(remaining)
}

fn list_directory(directory: &Path) -> Result<Vec<PathBuf>> {
    let mut paths = Vec::new();
    for entry in directory.read_dir().map_err(at_path(directory))? {
        paths.push(entry.map_err(at_path(directory))?.path());
    }
    Ok(paths)
}

/// Starts the mirror of a branch, after any other command has finished with it.
fn start(context: &Context, store: &Path, branch: &str, purpose: Purpose<'_>) -> Result<Mirror> {
    // A failed attach discards the database. These failures must not, so check for them first.
    find_program()?;
    if !is_url(utf8(store)?) {
        context.database(store).read(Some(branch), None)?;
    }

    let store = resolved(store);
    // Without a cache, the mirror is built in memory.
    let mut cache = lock_cache(&store, &database_name(&purpose.prefix(), branch))?;
    if let Some(cache) = &mut cache
        && !cache.is_trusted
        && matches!(purpose, Purpose::Query(_))
    {
        cache.clear()?;
    }

    let name = default_name(&store, branch);
    let keyfile = context.keyfile.clone();
    let label = Label {
        name,
        branch: branch.into(),
        store,
        keyfile,
        is_ready: true,
    };

    let is_existing = cache.as_ref().is_some_and(|cache| cache.database.exists());
    let duckdb = match (attach(cache.as_ref(), &label, purpose), &mut cache) {
        // The store may have been restored, or the file may be corrupt or of a newer DuckDB. Start
        // again with a new file.
        (Err(_), Some(cache)) if is_existing => {
            signals::check()?;
            cache.clear()?;
            attach(Some(cache), &label, purpose)?
        }
        (outcome, _) => outcome?,
    };
    Ok(Mirror {
        label,
        socket: duckdb.socket.clone(),
        _duckdb: Some(duckdb),
        _cache: cache,
    })
}

/// Starts DuckDB, and attaches the mirror. For a verification, it waits for the store's head.
fn attach(cache: Option<&Cache>, label: &Label, purpose: Purpose<'_>) -> Result<DuckDb> {
    let database = cache.map(|cache| cache.database.as_path());
    let duckdb = DuckDb::start(database, Some(BLOCK_BYTES), |command| {
        // A trusted cache needs no comparison with the store.
        if cache.is_some_and(|cache| cache.is_trusted) {
            command.env(COMPARE_AT_ATTACH, "off");
        }
    })?;

    let keyfile = label.keyfile.as_deref().map(utf8).transpose()?;
    let mut options = json!({
        "schema": label.name,
        "branch": label.branch,
        "keyfile": keyfile,
    });
    // A failed attach discards the cache, so the caller proves that the store is current.
    match purpose {
        // A wait here would fail for a stopped table that the query does not read.
        Purpose::Query(chosen) => {
            options["time_zone"] = chosen.time_zone.into();
            options["on_mismatch"] = chosen.on_mismatch.into();
            if let Some(config) = chosen.inherited {
                options["config"] = config.text.as_str().into();
            }
            options["wait"] = false.into();
        }
        Purpose::Verification => {
            options["timeout"] = "1 day".into();
            options["allow_stale"] = true.into();
        }
    }
    let socket = &duckdb.socket;
    let statement = call("maniac_attach", Some(utf8(&label.store)?), &options);
    with_progress(
        || socket.progress(&label.name),
        || socket.execute(&statement),
    )?;
    Ok(duckdb)
}

/// Waits for the lock of the cache `name`. Returns `None` if the rows must not or cannot be written
/// beside the store.
fn lock_cache(store: &Path, name: &str) -> Result<Option<Cache>> {
    let Ok(directory) = directory_of(store) else {
        return Ok(None);
    };
    // The rows of an encrypted store must not reach the disk as plain text.
    if is_encrypted(store) || create_private(&directory).is_err() {
        return Ok(None);
    }
    let database = directory.join(name);
    let Ok(lock) = File::create(database.with_extension("lock")) else {
        return Ok(None);
    };

    loop {
        match lock.try_lock() {
            Ok(()) => break,
            Err(TryLockError::WouldBlock) => signals::sleep(POLL_INTERVAL)?,
            Err(TryLockError::Error(error)) => return Err(at_path(&database)(error)),
        }
    }
    Ok(Some(Cache::new(database, lock)))
}
