//! Tables of a branch's mirror that are views over forks of another mirror's, so that they take time and room for what differs
//! alone.
//!
//! ```text
//!   a fork of shop.orders         rows whose keys are not below ──┐
//!   shop__dev._maniac_own_3_shop  the branch's own rows, and      ├── view shop__dev.orders
//!                                 keys that it has no row of ─────┘
//! ```
//!
//! A table whose columns change is copied as any other that can't be followed, and one that has diverged far by an evolution.

use std::collections::{HashMap, HashSet};

use crate::error::Result;
use crate::host::{Session, columns};
use crate::schema::{FORKS_TABLE, MirrorTable, OVERLAYS_TABLE, quote_text};
use crate::target::delta::{self, GONE};
use crate::target::fork::Fork;
use crate::target::netting::{Net, NetTable};
use crate::target::upsert::{Outcome, Search};
use crate::target::{Target, upsert};

/// So many rows of a table may differ, whatever its size.
const TOLERATED: u64 = 100_000;
/// Of a larger table, one row in so many may.
const ROWS_PER_DIFFERING: u64 = 10;

/// The forks that the mirror's overlays stand on, by the names of their tables.
#[derive(Clone, Debug, Default)]
pub struct Overlays(HashMap<String, Fork>);

impl Overlays {
    /// Learns which there are.
    pub fn read(session: &Session, target: &Target) -> Result<Overlays> {
        if columns(session, &target.catalog, &target.schema, OVERLAYS_TABLE).is_none() {
            return Ok(Overlays::default());
        }
        let rows = session.query(&format!(
            "SELECT table_name, fork_schema, fork_number::VARCHAR, fork_rows::VARCHAR FROM {}",
            target.table(OVERLAYS_TABLE)
        ))?;
        let overlays = rows.into_iter().filter_map(|row| {
            let [table, schema, number, rows] = <[Option<String>; 4]>::try_from(row).ok()?;
            Some((table?, Fork { schema: schema?, number: number?.parse().ok()?, rows: rows?.parse().ok()? }))
        });
        Ok(Overlays(overlays.collect()))
    }

    /// The fork that a table stands on, if it is an overlay.
    pub fn fork(&self, table: &str) -> Option<&Fork> {
        self.0.get(table)
    }

    pub fn tables(&self) -> Vec<String> {
        self.0.values().map(Fork::own).collect()
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// The tables whose forks are gone and, if `thoroughly`, those whose views can't be read.
    pub fn lost(&self, session: &Session, target: &Target, thoroughly: bool) -> Result<HashSet<&str>> {
        let mut forks: HashMap<&str, HashSet<String>> = HashMap::new();
        for fork in self.0.values().filter(|fork| !forks.contains_key(fork.schema.as_str())).collect::<Vec<_>>() {
            let known = match columns(session, &target.catalog, &fork.schema, FORKS_TABLE) {
                Some(_) => {
                    let list = target.beside(&fork.schema).table(FORKS_TABLE);
                    session.query(&format!("SELECT number::VARCHAR FROM {list}"))?
                }
                None => Vec::new(),
            };
            forks.insert(&fork.schema, known.into_iter().flatten().flatten().collect());
        }
        let is_known =
            |fork: &Fork| forks.get(fork.schema.as_str()).is_some_and(|known| known.contains(&fork.number.to_string()));
        let is_lost =
            |(table, fork): &(&String, &Fork)| !is_known(fork) || thoroughly && !is_whole(session, target, table);
        Ok(self.0.iter().filter(is_lost).map(|(table, _)| table.as_str()).collect())
    }

    /// Makes a table over a fork.
    pub fn add(&mut self, session: &Session, target: &Target, table: &MirrorTable, fork: &Fork) -> Result<()> {
        let list = target.table(OVERLAYS_TABLE);
        session.run(&format!(
            "CREATE TABLE IF NOT EXISTS {list} (table_name VARCHAR, fork_schema VARCHAR, fork_number BIGINT, \
             fork_rows BIGINT)"
        ))?;
        session.run(&format!(
            "INSERT INTO {list} VALUES ({}, {}, {}, {})",
            quote_text(&table.name),
            quote_text(&fork.schema),
            fork.number,
            fork.rows
        ))?;
        delta::create(session, target, table, &fork.own())?;
        session.run(&format!("CREATE VIEW {} AS {}", target.table(&table.name), view(target, table, fork)))?;
        self.0.insert(table.name.clone(), fork.clone());
        Ok(())
    }

    /// Drops a table if it is an overlay, and returns whether it was.
    pub fn remove(&mut self, session: &Session, target: &Target, table: &str) -> Result<bool> {
        let Some(fork) = self.0.remove(table) else { return Ok(false) };
        session.run(&format!("DROP VIEW IF EXISTS {}", target.table(table)))?;
        session.run(&format!("DROP TABLE IF EXISTS {}", target.table(&fork.own())))?;
        let list = target.table(OVERLAYS_TABLE);
        session.run(&format!("DELETE FROM {list} WHERE table_name = {}", quote_text(table)))?;
        Ok(true)
    }
}

/// Writes the changes of an overlay.
pub fn write(
    session: &Session,
    target: &Target,
    table: &MirrorTable,
    fork: &Fork,
    changes: &NetTable,
) -> Result<Outcome> {
    match table.keys_may_clash() && hides_others(session, target, table, changes)? {
        true => Ok(Outcome::Clashed),
        false => delta::write(session, target, table, &fork.own(), Search::Scan, changes),
    }
}

/// Whether the key of a change is that of another row too, which it would hide.
fn hides_others(session: &Session, target: &Target, table: &MirrorTable, changes: &NetTable) -> Result<bool> {
    let found = |keys: &[&_]| if keys.is_empty() { Ok(0) } else { upsert::count(session, target, table, keys) };
    let (new, old) = (changes.keys(|net| !net.was_there()), changes.keys(Net::was_there));
    Ok(found(&new)? > 0 || found(&old)? > old.len() as u64)
}

/// A text that is another one after any schema or view of any database was made or dropped.
pub fn schemas_and_views(session: &Session) -> Result<Option<String>> {
    session.value(
        "SELECT concat((SELECT sum(hash(database_name, oid)) FROM duckdb_schemas()), ' ', \
         (SELECT sum(hash(database_name, view_oid)) FROM duckdb_views()))",
    )
}

/// Whether the view of an overlay is there, and all that it reads, however many mirrors are below.
pub fn is_whole(session: &Session, target: &Target, table: &str) -> bool {
    session.bind(&format!("FROM {}", target.table(table))).is_ok()
}

/// Whether so much differs that a copy is worth its time and room.
pub fn is_far(session: &Session, target: &Target, fork: &Fork) -> Result<bool> {
    let kept = target.beside(&fork.schema).table(&fork.kept());
    let own = target.table(&fork.own());
    let differing =
        session.value(&format!("SELECT ((SELECT count(*) FROM {own}) + (SELECT count(*) FROM {kept}))::VARCHAR"))?;
    let differing = differing.and_then(|count| count.parse().ok()).unwrap_or(0);
    Ok(differing > (fork.rows / ROWS_PER_DIFFERING).max(TOLERATED))
}

/// The query of the view. One join finds the rows of the fork that others hide.
fn view(target: &Target, table: &MirrorTable, fork: &Fork) -> String {
    let key = table.key_list();
    let names = delta::columns_of(table);
    let below = target.beside(&fork.schema);
    let (unchanged, kept) = (below.table_in_view(&fork.unchanged()), below.table_in_view(&fork.kept()));
    let own = target.table_in_view(&fork.own());
    format!(
        "SELECT {names} FROM {unchanged} \
         ANTI JOIN (SELECT {key} FROM {kept} UNION ALL SELECT {key} FROM {own}) USING ({key}) \
         UNION ALL SELECT {names} FROM {kept} ANTI JOIN {own} USING ({key}) WHERE NOT {GONE} \
         UNION ALL SELECT {names} FROM {own} WHERE NOT {GONE}"
    )
}
