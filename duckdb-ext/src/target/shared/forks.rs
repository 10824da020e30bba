//! Tables of a mirror as they were at a version, for the mirror of another branch to stand on while this one goes on.
//!
//! ```text
//!   shop.orders    rows up to the greatest key of then ── view   _maniac_fork_3 ──┐
//!                  rows that have changed since, as they were ── _maniac_kept_3 ──┴── shop__dev.orders, see overlays
//! ```
//!
//! Before a row changes, it is kept. Before the table is dropped or altered, the view becomes a table. Only the mirror's own
//! thread writes here, and it writes nowhere else: the two mirrors never conflict.

use std::sync::{Arc, Weak};

use crate::error::Result;
use crate::host::{Session, columns};
use crate::schema::{ColumnType, FORKS_TABLE, MirrorTable, quote, quote_text};
use crate::source::Value;
use crate::target::fork::Fork;
use crate::target::netting::{Net, NetTable};
use crate::target::{Target, delta, upsert};

#[derive(Clone, Debug, Default)]
pub struct Forks {
    list: Vec<Forked>,
    /// Forks, by their numbers, and whether the mirrors that they were made for are still to be made.
    begun: Vec<(i64, Weak<()>)>,
}

#[derive(Clone, Debug)]
struct Forked {
    fork: Fork,
    /// The schema of the mirror that reads it.
    reader: String,
    /// The table that it is a view of, unless it is one itself by now.
    table: Option<String>,
    /// The greatest key of then, by its first column. `i64::MAX` if that is no integer.
    bound: i64,
}

impl Forks {
    /// Learns which there are.
    pub fn read(&mut self, session: &Session, target: &Target) -> Result<()> {
        self.list.clear();
        if columns(session, &target.catalog, &target.schema, FORKS_TABLE).is_none() {
            return Ok(());
        }
        let rows = session.query(&format!(
            "SELECT number::VARCHAR, reader, table_name, bound::VARCHAR FROM {}",
            target.table(FORKS_TABLE)
        ))?;
        for row in rows {
            if let Ok([Some(number), Some(reader), table, Some(bound)]) = <[Option<String>; 4]>::try_from(row)
                && let (Ok(number), Ok(bound)) = (number.parse(), bound.parse())
            {
                let fork = Fork { schema: target.schema.clone(), number, rows: 0 };
                self.list.push(Forked { fork, reader, table, bound });
            }
        }
        Ok(())
    }

    /// Makes one of a table. It stays at least until `begun` is dropped.
    pub fn add(
        &mut self,
        session: &Session,
        target: &Target,
        table: &MirrorTable,
        reader: &str,
        begun: &Arc<()>,
    ) -> Result<Fork> {
        let list = target.table(FORKS_TABLE);
        session.run(&format!(
            "CREATE TABLE IF NOT EXISTS {list} (number BIGINT, reader VARCHAR, table_name VARCHAR, bound BIGINT)"
        ))?;
        let first = table.key_columns().next().filter(|first| first.column_type == ColumnType::BigInt);
        let (first, name) = (first.map(|first| quote(&first.name)), target.table(&table.name));
        let number = |sql: &str| -> Result<Option<i64>> { Ok(session.value(sql)?.and_then(|text| text.parse().ok())) };
        let number_of_rows = number(&format!("SELECT count(*)::VARCHAR FROM {name}"))?.unwrap_or(0);
        let (bound, within) = match first {
            None => (i64::MAX, "true".to_string()),
            Some(first) => {
                let bound = number(&format!("SELECT max({first})::VARCHAR FROM {name}"))?.unwrap_or(i64::MIN);
                let or_null = if table.key_is_rowid { String::new() } else { format!(" OR {first} IS NULL") };
                (bound, format!("{first} <= {bound}{or_null}"))
            }
        };
        // Never one that was used before, also in a schema of the same name that was dropped: a mirror may still stand on that.
        let unused = format!("SELECT greatest(max(number) + 1, epoch_us(now()))::VARCHAR FROM {list}");
        let unused = number(&unused)?.unwrap_or_default();
        let fork = Fork { schema: target.schema.clone(), number: unused, rows: number_of_rows as u64 };
        session.run(&format!(
            "INSERT INTO {list} VALUES ({}, {}, {}, {bound})",
            fork.number,
            quote_text(reader),
            quote_text(&table.name)
        ))?;
        delta::create(session, target, table, &fork.kept())?;
        let names = delta::columns_of(table);
        let rows = format!("SELECT {names} FROM {} WHERE {within}", target.table_in_view(&table.name));
        session.run(&format!("CREATE VIEW {} AS {rows}", target.table(&fork.unchanged())))?;
        self.begun.push((fork.number, Arc::downgrade(begun)));
        let (reader, table) = (reader.to_string(), Some(table.name.clone()));
        self.list.push(Forked { fork: fork.clone(), reader, table, bound });
        Ok(fork)
    }

    pub fn has(&self, table: &str) -> bool {
        self.list.iter().any(|forked| forked.table.as_deref() == Some(table))
    }

    pub fn tables(&self) -> Vec<String> {
        let filled = self.list.iter().filter(|forked| forked.table.is_none()).map(|forked| forked.fork.unchanged());
        self.list.iter().map(|forked| forked.fork.kept()).chain(filled).collect()
    }

    /// Those that nobody reads any more.
    pub fn idle(&mut self, session: &Session, target: &Target) -> Vec<Fork> {
        // Asked first: a mirror that has come to be by now is seen below.
        self.begun.retain(|(_, begun)| begun.strong_count() > 0);
        let is_idle = |forked: &&Forked| {
            let is_begun = self.begun.iter().any(|(number, _)| *number == forked.fork.number);
            !is_begun && columns(session, &target.catalog, &forked.reader, &forked.fork.own()).is_none()
        };
        self.list.iter().filter(is_idle).map(|forked| forked.fork.clone()).collect()
    }

    pub fn remove(&mut self, session: &Session, target: &Target, forks: &[Fork]) -> Result<()> {
        let mut removed = self.list.extract_if(.., |forked| forks.contains(&forked.fork));
        removed.try_for_each(|forked| forked.remove(session, target))
    }

    /// Keeps the rows that are about to change.
    pub fn keep(&self, session: &Session, target: &Target, table: &MirrorTable, changes: &NetTable) -> Result<()> {
        let mut forks = self.list.iter().filter(|forked| forked.table.as_ref() == Some(&table.name));
        forks.try_for_each(|forked| forked.keep(session, target, table, changes))
    }

    /// To be called before a table is dropped or altered. `is_right`: it has the rows that it should; if not, nobody can stand on
    /// it any more.
    pub fn leave(&mut self, session: &Session, target: &Target, table: &str, is_right: bool) -> Result<()> {
        let mut left = Vec::new();
        for mut forked in std::mem::take(&mut self.list) {
            if forked.table.as_deref() == Some(table) {
                if !is_right || !forked.fill(session, target)? {
                    forked.remove(session, target)?;
                    continue;
                }
                forked.table = None;
            }
            left.push(forked);
        }
        self.list = left;
        Ok(())
    }
}

impl Forked {
    fn keep(&self, session: &Session, target: &Target, table: &MirrorTable, changes: &NetTable) -> Result<()> {
        let keys = |wanted: &dyn Fn(&Net) -> bool| {
            let mut keys = changes.keys(wanted);
            keys.retain(|key| key.first().and_then(Value::as_integer).is_none_or(|first| first <= self.bound));
            keys
        };
        // A new key may be that of an old row too.
        let (with_rows, kept) = (keys(&|net| net.was_there() || table.keys_may_clash()), self.fork.kept());
        if !with_rows.is_empty() {
            // Those behind `GONE`. Others may have been added to the table since.
            let columns = columns(session, &target.catalog, &target.schema, &kept).unwrap_or_default();
            let columns: Vec<String> = columns.into_iter().skip(1).map(|(name, _)| quote(&name)).collect();
            let (names, key, kept) = (columns.join(", "), table.key_list(), target.table(&kept));
            // What was there when the fork was made, and not what has come since.
            upsert::of_keys(session, target, table, &with_rows, |rows| {
                session.run(&format!(
                    "INSERT INTO {kept} SELECT false, {names} FROM (SELECT t.* FROM {rows}) ANTI JOIN {kept} USING ({key})"
                ))
            })?;
        }
        delta::hide_new(session, target, table, &kept, &keys(&|net| !net.was_there() || delta::lacks_rows(table)))
    }

    /// Makes the view a table. Returns whether it could: somebody may have dropped the one that it reads.
    fn fill(&self, session: &Session, target: &Target) -> Result<bool> {
        let (name, filled) = (target.table(&self.fork.unchanged()), target.table("_maniac_filled"));
        if session.run(&format!("CREATE TABLE {filled} AS FROM {name}")).is_err() {
            return Ok(false);
        }
        session.run(&format!("DROP VIEW {name}"))?;
        session.run(&format!("ALTER TABLE {filled} RENAME TO {}", quote(&self.fork.unchanged())))?;
        let list = target.table(FORKS_TABLE);
        session.run(&format!("UPDATE {list} SET table_name = NULL WHERE number = {}", self.fork.number))?;
        Ok(true)
    }

    fn remove(&self, session: &Session, target: &Target) -> Result<()> {
        let kind = if self.table.is_some() { "VIEW" } else { "TABLE" };
        session.run(&format!("DROP {kind} IF EXISTS {}", target.table(&self.fork.unchanged())))?;
        session.run(&format!("DROP TABLE IF EXISTS {}", target.table(&self.fork.kept())))?;
        session.run(&format!("DELETE FROM {} WHERE number = {}", target.table(FORKS_TABLE), self.fork.number))?;
        Ok(())
    }
}
