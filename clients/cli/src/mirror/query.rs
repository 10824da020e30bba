//! `maniac query`.
//!
//! The command asks a served [`Mirror`] if there is one, and otherwise starts a cached one.

use std::fs::File;
use std::io::{IsTerminal, Write, stdout};
use std::os::fd::AsFd;
use std::path::Path;
use std::time::{Duration, Instant};

use maniac_base::Kind;
use maniac_route::protocol::Format;
use rustix::fs::{Access, access};
use sqlite_maniac::{default_store, store_of};

use super::cached;
use super::client::{Mirror, served};
use super::duckdb::find_program;
use super::inherited::Inherited;
use super::progress::with_progress;
use super::serving_lock::{Serving, ServingLock};
use super::socket::POLL_INTERVAL;
use crate::args::Query;
use crate::context::{Context, Session, source_name, utf8};
use crate::failure::{Failure, FailureKind, Result};
use crate::output::service_log::log;
use crate::output::text;
use crate::signals;

const MAIN: &str = "main";
/// A query waits this long for a served mirror whose process is starting.
const RESTART_TIMEOUT: Duration = Duration::from_secs(10);

fn output_format(context: &Context, args: &Query) -> Result<Format> {
    let chosen = [args.csv, args.parquet, context.output.json];
    if chosen.iter().filter(|is_set| **is_set).count() > 1 {
        let message = "give only one of --csv, --parquet and --json";
        return Err(Failure::new(FailureKind::Usage, message));
    }
    if args.parquet && stdout().is_terminal() {
        let message = "Parquet is binary: redirect it to a file";
        return Err(Failure::new(FailureKind::Usage, message));
    }
    Ok(if args.csv {
        Format::Csv
    } else if args.parquet {
        Format::Parquet
    } else if context.output.json {
        Format::Json
    } else {
        Format::Rows
    })
}

pub(crate) fn run(context: &Context, args: &Query) -> Result {
    let format = output_format(context, args)?;
    let sql = match &args.sql {
        Some(sql) => sql.clone(),
        None => std::io::read_to_string(std::io::stdin())?,
    };

    // Only a file gets the result at once. Other output is buffered, because a pager would block
    // the mirror.
    let mut file = File::from(stdout().as_fd().try_clone_to_owned()?);
    let mut buffer = Vec::new();
    let out: &mut dyn Write = if format != Format::Rows && file.metadata()?.is_file() {
        &mut file
    } else {
        &mut buffer
    };
    let warnings = open(context, args, &sql)?
        .query(&sql, format, out)
        .map_err(blame_sql)?;
    for warning in warnings.iter() {
        log(context, "warning", &args.store.to_string_lossy(), warning);
    }

    if format != Format::Rows {
        return Ok(file.write_all(&buffer)?);
    }
    // The result is a sequence of JSON arrays, of which the first has the column names.
    let rows = serde_json::Deserializer::from_slice(&buffer).into_iter::<Vec<serde_json::Value>>();
    let mut rows = rows.map(|row| row.map_err(|error| Failure::new(Kind::Internal, error)));
    let columns: Vec<String> = match rows.next() {
        Some(header) => header?.iter().map(text).collect(),
        None => Vec::new(),
    };
    context.output.rows(&columns, rows)
}

/// Reports invalid input as an error in the user's SQL.
fn blame_sql(mut failure: Failure) -> Failure {
    if failure.is(Kind::Input) {
        failure.kind = FailureKind::Sql;
    }
    failure
}

/// Returns the served mirror that the arguments select. Waits for one that is starting.
fn find_served(args: &Query, branch: &str) -> Result<Option<Mirror>> {
    let path = &args.store;
    if args.unserved {
        return Ok(None);
    }
    let store = store_of(path)?;
    let start = Instant::now();
    loop {
        // A service listens under the names of both a followed file and its store.
        let mut mirrors = served(path)?;
        if let Some(store) = &store {
            mirrors.extend(served(store)?);
        }
        let is_branch_served = mirrors.iter().any(|mirror| mirror.branch() == branch);
        let selected = mirrors.into_iter().find(|mirror| match &args.mirror {
            Some(name) => mirror.name() == name,
            None => mirror.branch() == branch,
        });
        if selected.is_some() {
            return Ok(selected);
        }
        match ServingLock::find(store.as_deref().unwrap_or(path), branch) {
            Serving::Never => return Ok(None),
            // Another mirror of the branch explains the lock, so the name may be mistyped.
            Serving::Now if is_branch_served && start.elapsed() > RESTART_TIMEOUT => {
                return Ok(None);
            }
            Serving::Now => {}
            Serving::Earlier(lock) => {
                let message = format!(
                    "the service that mirrors {} is not running: start it, or add --unserved to query without its \
                     mappings and views. If it is gone for good, delete {}",
                    path.display(),
                    lock.display()
                );
                return Err(Failure::new(Kind::Unavailable, message));
            }
        }

        // The service cannot start its mirror without DuckDB either, so report that at once.
        find_program()?;
        if start.elapsed() > RESTART_TIMEOUT {
            let message = format!(
                "a service mirrors {}, but that mirror is not running: see the service's log. To query \
                 without its mappings and views, add --unserved",
                path.display()
            );
            return Err(Failure::new(Kind::Unavailable, message));
        }
        signals::sleep(POLL_INTERVAL)?;
    }
}

/// Returns the served mirror that the arguments select, or else starts the one of this command. Its
/// tables that `sql` reads have the newest commit.
fn open(context: &Context, args: &Query, sql: &str) -> Result<Mirror> {
    let path = &args.store;
    let branch = &source_name(path)?.branch_or(args.branch.as_deref());
    let mut found = find_served(args, branch)?;
    if found.is_none() && args.mirror.is_none() && branch != MAIN {
        found = find_served(args, MAIN)?;
    }
    let Some(mirror) = found else {
        if let Some(name) = &args.mirror {
            let message = format!(
                "no service of this user runs a mirror {name} of {}: see its log",
                path.display()
            );
            return Err(Failure::new(Kind::NotFound, message));
        }
        return open_own(context, args, branch, sql, None);
    };
    if args.time_zone.is_some() || args.on_mismatch.is_some() {
        let message = "a served mirror has the options of its configuration: leave --time-zone and \
                       --on-mismatch out, or add --unserved";
        return Err(Failure::new(FailureKind::Usage, message));
    }
    // Another branch is read from a cache that has the served mirror's mappings and views.
    if args.mirror.is_none() && mirror.branch() != branch {
        let inherited = Inherited::read(&mirror, sql)?;
        return open_own(context, args, branch, sql, Some(&inherited)).map_err(|mut failure| {
            if failure.is(Kind::Input) {
                failure.message += &format!(
                    ". To query without the mappings and views of {}, use --unserved",
                    mirror.name()
                );
            }
            failure
        });
    }
    if args.no_wait {
        return Ok(mirror);
    }

    // The service's capture may be restarting, so this command follows the file too.
    let keyfile = mirror.label.keyfile.as_ref();
    let context = context.with_key(context.keyfile.as_ref().or(keyfile));
    let _capture = if path.is_file() && !args.allow_stale {
        follow(&context, path, &mirror.label.store)?
    } else {
        None
    };
    mirror.wait_for(Some(sql), args.allow_stale)?;
    Ok(mirror)
}

/// Starts this command's own mirror. A plain file gets a store if it has none.
fn open_own(
    context: &Context,
    args: &Query,
    branch: &str,
    sql: &str,
    inherited: Option<&Inherited>,
) -> Result<Mirror> {
    // Without DuckDB the query cannot run, so fail before a store is created.
    find_program()?;
    let path = &args.store;
    let store = match store_of(path)? {
        None if path.is_file() => default_store(path)?,
        _ => context.locate(path)?.path().to_owned(),
    };
    let is_accepted = args.allow_stale && store.exists();
    let _capture = if path.is_file() && !is_accepted {
        follow(context, path, &store)?
    } else {
        None
    };
    let options = cached::Options {
        time_zone: args.time_zone.as_deref(),
        on_mismatch: args.on_mismatch.as_deref(),
        inherited,
    };
    let mirror = cached::open(context, &store, branch, options)?;
    mirror.wait_for(Some(sql), args.allow_stale)?;
    Ok(mirror)
}

/// Records the newest commits of a file, and returns the session that keeps following it. There is
/// none if this user may only read the store, which the mirror's wait then compares with the file.
fn follow(context: &Context, file: &Path, store: &Path) -> Result<Option<Session>> {
    let is_new = !store.exists();
    if !is_new && access(store, Access::WRITE_OK).is_err() {
        let session = context.read_store(store)?;
        if session
            .records("SELECT 1 FROM maniac_capture", [])?
            .is_empty()
        {
            let message = format!(
                "{} is no longer followed. To use its store as it is, name {}",
                file.display(),
                store.display()
            );
            return Err(Failure::new(Kind::Input, message));
        }
        return Ok(None);
    }

    let session = context.create_for(file, store)?;
    let name = utf8(file)?;
    let followed = with_progress(|| Some(format!("reading {name}")), || session.follow(file));
    match followed {
        Ok(_) => Ok(Some(session)),
        Err(failure) => {
            // A failure must not leave behind the empty store that was created for the file.
            if is_new {
                session.discard_if_empty(store);
            }
            Err(failure)
        }
    }
}
