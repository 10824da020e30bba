//! Works around [`Fault::AlterLosesSchema`], so that a detached mirror can be dropped safely.
//!
//! Most kinds of ALTER TABLE make DuckDB forget that the table depends on its schema, until the
//! database is next opened. A table also depends on each sequence that it owns, and ALTER TABLE
//! keeps that. DuckDB does not report which tables are affected, so each gets an *anchor*: an unused
//! sequence in the same schema, through which `DROP SCHEMA ... CASCADE` reaches the table.

use std::collections::{BTreeSet, HashMap};

use maniac_duckdb_host::sessions::Lease;
use maniac_duckdb_host::{Fault, Row, Session};
use maniac_model::error::Result;
use maniac_model::sql::{Name, ident, sql};

use crate::Target;

const ANCHOR_PREFIX: &str = "_maniac_anchor_";

/// Anchors the tables in the schemas of mirrors that have just been detached.
///
/// # Errors
/// Fails if DuckDB rejects a statement.
pub fn anchor_altered_tables(session: &Lease, targets: &[&Target]) -> Result<()> {
    if !Fault::AlterLosesSchema.is_present() {
        return Ok(());
    }
    // The tenants of a set share one database.
    let Some(&first) = targets.first() else {
        return Ok(());
    };
    // A database in memory has no log.
    if first.is_lake() || first.file(session)?.is_none() {
        return Ok(());
    }

    // DuckDB lists the dependencies of the current database only.
    session.run(&sql!("USE {}.main", ident(&first.catalog)))?;
    let anchored = session
        .with_lakes_paused(|session| session.in_transaction(|| anchor_all(session, targets)));
    session.run("RESET search_path")?;
    anchored
}

/// The tables or the sequences of one schema.
#[derive(Default)]
struct Objects {
    /// The names of those that take part in no ownership.
    free: BTreeSet<String>,
    all: BTreeSet<String>,
}

/// Lists the tables or the sequences of the current database, by schema. `end` is the column of
/// `duckdb_dependencies()` that has such an object if it takes part in an ownership.
fn list(
    session: &Session,
    kind: &'static str,
    end: &'static str,
) -> Result<HashMap<Name, Objects>> {
    let rows = session.query(&sql!(
        "SELECT schema_name, {kind}_name, ({kind}_oid IN (SELECT {end} FROM duckdb_dependencies()))::VARCHAR \
         FROM duckdb_{kind}s() WHERE database_name = current_database()"
    ))?;
    let mut schemas: HashMap<Name, Objects> = HashMap::new();
    for mut row in rows.into_iter().map(Row::from) {
        let objects = schemas.entry(row.get()?).or_default();
        let name: String = row.get()?;
        let is_in_ownership: bool = row.get()?;
        if !is_in_ownership {
            objects.free.insert(name.clone());
        }
        objects.all.insert(name);
    }
    Ok(schemas)
}

fn anchor_all(session: &Session, targets: &[&Target]) -> Result<()> {
    let mut tables = list(session, "table", "refobjid")?;
    let mut sequences = list(session, "sequence", "objid")?;
    for target in targets {
        let tables = tables.remove(&target.schema).unwrap_or_default();
        let sequences = sequences.remove(&target.schema).unwrap_or_default();
        anchor(session, target, &tables.free, &sequences)?;
    }
    Ok(())
}

/// Gives each table an anchor. An ownership lasts only until the database closes, so the sequences
/// of earlier processes are free again, and are used first.
fn anchor(
    session: &Session,
    target: &Target,
    tables: &BTreeSet<String>,
    sequences: &Objects,
) -> Result<()> {
    let anchors = (1..)
        .map(|number| format!("{ANCHOR_PREFIX}{number}"))
        .filter(|name| !sequences.all.contains(name) || sequences.free.contains(name));
    for (table, name) in tables.iter().zip(anchors) {
        let anchor = target.table(&name);
        if !sequences.all.contains(&name) {
            session.run(&sql!("CREATE SEQUENCE {anchor}"))?;
        }
        // The owner's name cannot have a database.
        let owner = sql!("{}.{}", ident(&target.schema), ident(table));
        session.run(&sql!("ALTER SEQUENCE {anchor} OWNED BY {owner}"))?;
    }
    Ok(())
}
