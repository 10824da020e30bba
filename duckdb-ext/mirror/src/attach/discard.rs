//! Empties a schema whose definition is out of date, so that the mirror can be created there again.
//!
//! The user's own tables stay, and so do the histories that the newest definition does not have.

use maniac_base::Presence;
use maniac_duckdb_host::sessions::Lease;
use maniac_duckdb_host::{Row, Session};
use maniac_model::error::{Error, Result};
use maniac_model::source::Source;
use maniac_model::sql::{Name, Sql, ident, sql};
use maniac_sink::{repeat_aborted, state};
use maniac_views::ViewDefinitions;

use crate::attach::predecessor::Predecessor;
use crate::history::rows::{recorded_changes, run_all};
use crate::source_views::SourceViews;
use crate::state::mapper::Mapper;

/// The prefix of all names that a mirror gives to tables and views of its own.
const INTERNAL_PREFIX: &str = "_maniac_";

/// Fails if the outdated schema has the only copy of a history's rows.
pub(crate) fn check(
    session: &Lease,
    source: &dyn Source,
    outdated: &Predecessor,
    newest: &Predecessor,
) -> Result<()> {
    for name in replaced_histories(session, outdated, newest) {
        let mut missing = sql!(
            "FROM ({}) EXCEPT FROM ({})",
            recorded_changes(session, &outdated.target, &name),
            recorded_changes(session, &newest.target, &name)
        );
        if newest.definition.records(&name) && can_replay(source, newest, outdated)? {
            missing = sql!("FROM ({missing}) WHERE version <= {}", newest.version());
        }
        let first = sql!("SELECT min(version)::VARCHAR FROM ({missing})");
        if let Some(version) = session.with_lakes_paused(|session| session.value(&first))? {
            let table = outdated.target.table(&name);
            return Err(Error::input(format!(
                "{} is out of date and must be rebuilt from {}, but its history {name} has the only copy of \
                 some rows, the first of version {version}. Keep them with ALTER TABLE {table} RENAME TO {}, or \
                 drop that table, and then attach the mirror again",
                outdated.target.display_name(),
                newest.target.display_name(),
                ident(&format!("{name}_old"))
            )));
        }
    }
    Ok(())
}

/// Returns true if the source still has each commit that `ahead` has applied after `behind`.
fn can_replay(source: &dyn Source, behind: &Predecessor, ahead: &Predecessor) -> Result<bool> {
    if !source.is_cached(behind.version()) {
        source.fetch_history()?;
    }
    let presence = source.find_commit(ahead.version(), ahead.definition.committed_ms)?;
    if presence != Presence::Present || ahead.version() <= behind.version() {
        return Ok(false);
    }
    match source.pending(behind.version(), 1) {
        // A pruned range counts as one commit, which has no time.
        Ok((_, time_ms)) => Ok(time_ms.is_some()),
        Err(Error::HistoryPruned(_)) => Ok(false),
        Err(error) => Err(error),
    }
}

/// Returns the histories of the outdated schema whose names the newest definition uses.
fn replaced_histories(session: &Lease, outdated: &Predecessor, newest: &Predecessor) -> Vec<Name> {
    let inherited = newest.definition.histories(session, &newest.target);
    let is_replaced = |name: &Name| {
        let mut inherited = inherited.iter();
        newest.definition.records(name) || inherited.any(|other| other.name == *name)
    };
    let histories = outdated.definition.histories(session, &outdated.target);
    let names = histories.into_iter().map(|history| history.name);
    names.filter(is_replaced).collect()
}

/// Drops the mirror's tables and views from the outdated schema, in one transaction.
pub(crate) fn run(session: &Lease, outdated: &Predecessor, newest: &Predecessor) -> Result<()> {
    tracing::info!(
        schema = outdated.target.display_name(),
        owner = newest.target.display_name(),
        "rebuilding a schema that is out of date"
    );
    let histories = replaced_histories(session, outdated, newest);
    session.with_lakes_paused(|session| {
        let statements = drop_statements(session, outdated, histories)?;
        repeat_aborted(|| {
            session.run("BEGIN")?;
            let drop_and_commit = || {
                run_all(session, &statements)?;
                session.run("COMMIT")
            };
            let dropped = drop_and_commit();
            if dropped.is_err() {
                // A commit that has failed has ended the transaction already.
                drop(session.run("ROLLBACK"));
            }
            dropped.map(drop)
        })
    })
}

fn drop_statements(
    session: &Session,
    outdated: &Predecessor,
    histories: Vec<Name>,
) -> Result<Vec<Sql>> {
    let target = &outdated.target;
    let mut names = histories;
    for table in state::read_tables(session, target)?.iter() {
        names.push(table.name.clone());
    }
    let mapper = Mapper::read(session, target)?.unwrap_or_default();
    for stopped in mapper.stopped().values() {
        names.extend(stopped.table.clone());
    }
    for (view, _) in ViewDefinitions::read(session, target)?.queries() {
        names.push(view.into());
    }
    let is_own = |name: &Name| name.starts_with(INTERNAL_PREFIX) || names.contains(name);

    let mut statements = SourceViews::find(session, target)?.drop_statements(target);
    let relations = session.query(&sql!(
        "SELECT view_name, true::VARCHAR FROM {} UNION ALL SELECT table_name, false::VARCHAR FROM {}",
        target.listing("views"),
        target.listing("tables")
    ))?;
    for mut row in relations.into_iter().map(Row::from) {
        let name: Name = row.get()?;
        let is_view: bool = row.get()?;
        if is_own(&name) {
            let kind = if is_view { "VIEW" } else { "TABLE" };
            statements.push(sql!("DROP {kind} IF EXISTS {}", target.table(&name)));
        }
    }
    Ok(statements)
}
