//! `maniac query`.

use std::fs::File;
use std::io::{IsTerminal, Write, stdout};
use std::os::fd::AsFd;
use std::path::{Path, PathBuf};

use maniac_base::Kind;
use maniac_route::protocol::Format;
use sqlite_maniac::{default_store, store_of};

use super::client::{Mirror, served};
use super::duckdb::find_program;
use super::kept;
use super::progress::with_progress;
use crate::args::Query;
use crate::context::{Context, Session, source_name, utf8};
use crate::failure::{Failure, FailureKind, Result};
use crate::output::service_log::log;
use crate::output::text;

pub(crate) fn run(context: &Context, args: &Query) -> Result {
    let format = match (args.csv, args.parquet, context.output.json) {
        (false, false, false) => Format::Rows,
        (true, false, false) => Format::Csv,
        (false, true, false) if !stdout().is_terminal() => Format::Parquet,
        (false, true, false) => {
            return Err(Failure::new(
                FailureKind::Usage,
                "Parquet is binary: redirect it to a file",
            ));
        }
        (false, false, true) => Format::Json,
        _ => {
            return Err(Failure::new(
                FailureKind::Usage,
                "give only one of --csv, --parquet and --json",
            ));
        }
    };
    let sql = args
        .sql
        .clone()
        .map_or_else(|| std::io::read_to_string(std::io::stdin()), Ok)?;
    // Only a file gets the result at once, because a pager would block the mirror.
    let mut file = File::from(stdout().as_fd().try_clone_to_owned()?);
    let mut buffer = Vec::new();
    let out: &mut dyn Write = if format != Format::Rows && file.metadata()?.is_file() {
        &mut file
    } else {
        &mut buffer
    };
    let warnings = open(context, args)?
        .query(&sql, format, out)
        .map_err(|failure| {
            if failure.is(Kind::Input) {
                Failure {
                    kind: FailureKind::Sql,
                    ..failure
                }
            } else {
                failure
            }
        })?;
    for warning in warnings.iter() {
        log(context, "warning", &args.store.to_string_lossy(), warning);
    }
    if format != Format::Rows {
        return Ok(file.write_all(&buffer)?);
    }
    let rows = serde_json::Deserializer::from_slice(&buffer).into_iter::<Vec<serde_json::Value>>();
    let mut rows = rows.map(|row| row.map_err(|error| Failure::new(Kind::Internal, error)));
    let columns = Vec::from_iter(rows.next().transpose()?.iter().flatten().map(text));
    context.output.rows(&columns, rows)
}

fn open(
    context: &Context,
    Query {
        store: path,
        branch,
        mirror: name,
        no_wait,
        ..
    }: &Query,
) -> Result<Mirror> {
    let branch = &source_name(path)?.branch_or(branch.as_deref());
    let mut mirrors = served(path)?;
    if let Some(store) = store_of(path)? {
        mirrors.extend(served(&store)?);
    }
    let is_wanted = |mirror: &Mirror| {
        name.as_ref()
            .map_or(mirror.branch() == branch, |name| mirror.name() == name)
    };
    match (mirrors.into_iter().find(is_wanted), name) {
        (Some(mirror), _) if *no_wait => Ok(mirror),
        (Some(mirror), _) => {
            // The service's capture may be restarting.
            if path.is_file() {
                let keyfile = context.keyfile.clone().or(mirror.label.keyfile.clone());
                let store = context.database(&mirror.label.store).with_keyfile(keyfile);
                Session::new(store.branch("main")?).follow(path)?;
            }
            mirror.wait().map(|()| mirror)
        }
        (None, Some(name)) => {
            let message = format!(
                "no service of this user runs a mirror {name} of {}: see its log",
                path.display()
            );
            Err(Failure::new(Kind::NotFound, message))
        }
        (None, None) => kept::open(context, &current_store(context, path)?, branch),
    }
}

/// Returns the store with the newest commits. A plain file gets one if it has none.
fn current_store(context: &Context, path: &Path) -> Result<PathBuf> {
    find_program()?;
    if !path.is_file() {
        return Ok(context.locate_current(path)?.path().to_owned());
    }
    let store = store_of(path)?.map_or_else(|| default_store(path), Ok)?;
    let is_new = !store.exists();
    let session = context.create_for(path, &store)?;
    let file = utf8(path)?;
    let followed = with_progress(
        || Some(format!("reading {file}")),
        || session.value("SELECT maniac_follow(?)", [file]),
    );
    if followed.is_err() && is_new {
        session.discard_if_empty(&store);
    }
    followed?;
    Ok(store)
}
