//! `maniac query`.

use std::path::{Path, PathBuf};

use maniac_base::Kind;
use sqlite_maniac::{default_store, store_of};

use super::client::{Mirror, served};
use super::duckdb::find_program;
use super::kept;
use crate::args::Query;
use crate::context::{Context, Session, utf8};
use crate::failure::{Failure, FailureKind, Result};
use crate::output::print_csv;

pub fn run(context: &Context, args: &Query) -> Result {
    if args.csv && context.output.json {
        return Err(Failure::new(FailureKind::Usage, "give either --csv or --json"));
    }
    let sql = args.sql.clone().map_or_else(|| std::io::read_to_string(std::io::stdin()), Ok)?;
    // The mirror is released before printing, so that a pager does not block other commands.
    let reply = open(context, args)?.query(&sql).map_err(|failure| {
        let is_of_query = failure.is(Kind::Input) || failure.message.starts_with("Catalog Error");
        if is_of_query { Failure { kind: FailureKind::Sql, ..failure } } else { failure }
    })?;
    match args.csv {
        true => print_csv(&reply.columns(), reply.rows()),
        false => context.output.rows(&reply.columns(), reply.rows()),
    }
}

fn open(context: &Context, Query { store: path, branch, mirror: name, no_wait, .. }: &Query) -> Result<Mirror> {
    let mut mirrors = served(path)?;
    if let Some(store) = store_of(path)? {
        mirrors.extend(served(&store)?);
    }
    let is_wanted = |mirror: &Mirror| name.as_ref().map_or(mirror.branch() == branch, |name| mirror.name() == name);
    match (mirrors.into_iter().find(is_wanted), name) {
        (Some(mirror), _) if *no_wait => Ok(mirror),
        (Some(mirror), _) => {
            // The service's follower may be restarting.
            if path.is_file() {
                let keyfile = context.keyfile.clone().or(mirror.label.keyfile.clone());
                let store = context.database(&mirror.label.store).with_keyfile(keyfile);
                Session::new(store.branch("main")?).value("SELECT maniac_follow(?)", [utf8(path)?])?;
            }
            mirror.wait().map(|()| mirror)
        }
        (None, Some(name)) => {
            let message = format!("no service of this user runs a mirror {name} of {}: see its log", path.display());
            Err(Failure::new(Kind::NotFound, message))
        }
        (None, None) => kept::open(context, &current_store(context, path)?, branch),
    }
}

/// Returns the store with the newest commits. A plain file gets one if it has none.
fn current_store(context: &Context, path: &Path) -> Result<PathBuf> {
    find_program()?;
    if !path.is_file() {
        return Ok(context.locate(path)?.path().to_owned());
    }
    let store = store_of(path)?.map_or_else(|| default_store(path), Ok)?;
    let (is_new, session) = (!store.exists(), context.create_for(path, &store)?);
    let followed = session.value("SELECT maniac_follow(?)", [utf8(path)?]);
    if followed.is_err() && is_new {
        session.discard_if_empty(&store);
    }
    followed.map(|_| store)
}
