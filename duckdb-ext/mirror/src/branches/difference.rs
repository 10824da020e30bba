//! Compares a table between the mirrors of two branches. The store finds the keys that differ from
//! the pages of the two versions; the rows are read from the mirrors.

use std::sync::Arc;

use maniac_base::Version;
use maniac_duckdb_host::sessions::Sessions;
use maniac_duckdb_host::{BoundQuery, Fetch, QueryResult, Session};
use maniac_model::error::{Error, Result};
use maniac_model::schema::{ColumnType, MirrorTable, Names, Tables, fit};
use maniac_model::source::Value;
use maniac_model::sql::{Joined, Sql, ident, sql};
use maniac_sink::netting::net;
use maniac_sink::{state, upsert};
use parking_lot::Mutex;

use super::view_difference;
use crate::mirror::Mirror;

/// The first mirror's rows, until the transaction is rolled back.
const BEFORE: &str = "temp.main._maniac_before";

/// A query for the rows of one table that differ between two mirrors of a store.
pub struct BranchDifference {
    /// The pool that supplies the query's connection.
    pub sessions: Arc<Sessions>,
    /// The mirror with the old rows.
    pub from: Arc<Mirror>,
    /// The mirror with the new rows.
    pub to: Arc<Mirror>,
    /// The table's name in the first mirror or in the source.
    pub table: String,
}

impl BoundQuery for BranchDifference {
    fn execute(&self, fetch: Fetch) -> Result<QueryResult> {
        let BranchDifference {
            sessions, from, to, ..
        } = self;
        let session = sessions.lease()?;
        // DuckDB is only binding the call, and needs the columns without any rows.
        if fetch == Fetch::Columns {
            // Do not take the lake's lock: the worker may hold it while it binds a view that calls
            // this.
            if let Some(query) = view_difference::query(&session, from, to, &self.table)? {
                return session.query_result(&sql!("FROM ({query}) LIMIT 0"));
            }
            let ((_, old), (_, new)) = self.sides(&session)?;
            return session.query_result(&self.no_rows(&old, &new));
        }

        // Keep mirrors from changing the lakes' tables during the comparison.
        let _lake = from.lake_lock.as_deref().map(Mutex::lock);
        // Both mirrors may be in one lake, whose lock must not be taken twice.
        let is_another = |lake_lock: &&Arc<Mutex<()>>| {
            from.lake_lock
                .as_ref()
                .is_none_or(|first| !Arc::ptr_eq(first, lake_lock))
        };
        let _other = to
            .lake_lock
            .as_ref()
            .filter(is_another)
            .map(|lake_lock| lake_lock.lock());
        session.run("BEGIN")?;
        let answer = self.compare(&session);
        // The transaction has created only temporary tables.
        drop(session.run("ROLLBACK"));
        answer
    }
}

impl BranchDifference {
    /// Compares the tables. The caller's transaction provides a consistent snapshot of both.
    fn compare(&self, session: &Session) -> Result<QueryResult> {
        let BranchDifference {
            from, to, table, ..
        } = self;
        if let Some(query) = view_difference::query(session, from, to, table)? {
            return session.query_result(&query);
        }
        let ((before, old), (after, new)) = self.sides(session)?;
        // `u64::MAX` sets no limit on the pages that may differ.
        let differing = to
            .source
            .differing((&from.source.identity(), before), after, u64::MAX)?;
        // `None` means that the old version has been pruned. An unfollowed table's changed rows are
        // unknown.
        let Some(differing) =
            differing.filter(|commit| !commit.unfollowed().any(|name| *name == new.source))
        else {
            return Err(Error::input(format!(
                "which rows of {table} differ cannot be determined: the store does not keep version {before} any more, keys hold \
                 NULL, or the table has another key. Compare them all: FROM {} EXCEPT ALL FROM {}",
                from.target.table(&old.name),
                to.target.table(&new.name)
            )));
        };
        // Only the keys are needed. A table that is absent from the changes has none.
        let (_, changes) = net(&[differing])
            .into_iter()
            .find(|(name, _)| *name == new.source)
            .unwrap_or_default();
        let keys: Vec<&[Value]> = changes
            .changes
            .iter()
            .map(|(key, _)| key.as_slice())
            .collect();

        // The key types may differ, and both sides may use the same temporary table for their keys,
        // so the first side is materialized.
        rows_of(session, from, &old, &keys, |old_rows| {
            session.run(&sql!(
                "CREATE TEMP TABLE {BEFORE} AS SELECT t.* FROM {old_rows}"
            ))?;
            Ok(())
        })?;
        rows_of(session, to, &new, &keys, |new_rows| {
            session.query_result(&statement((&old, &sql!("{BEFORE} AS t")), (&new, new_rows)))
        })
    }

    /// Returns the applied version and the table of each mirror.
    fn sides(&self, session: &Session) -> Result<((Version, MirrorTable), (Version, MirrorTable))> {
        let BranchDifference {
            from, to, table, ..
        } = self;
        let (before, old) = version_and_tables(session, from)?;
        let (after, new) = version_and_tables(session, to)?;
        let old = self.table_of(from, &old, |old| {
            old.name == *table || old.source.is_spelled(table)
        })?;
        let new = self.table_of(to, &new, |new| new.source.is_spelled(&old.source))?;
        Ok(((before, old), (after, new)))
    }

    /// Returns a query with the columns of the result, and no rows.
    fn no_rows(&self, old: &MirrorTable, new: &MirrorTable) -> Sql {
        statement(
            (old, &no_row(&self.from, old)),
            (new, &no_row(&self.to, new)),
        )
    }

    fn table_of(
        &self,
        mirror: &Mirror,
        tables: &Tables,
        is_match: impl Fn(&MirrorTable) -> bool,
    ) -> Result<MirrorTable> {
        let table = tables
            .iter()
            .find(|table| is_match(table))
            .map(|table| (**table).clone());
        table.ok_or_else(|| {
            let mut names: Vec<&str> = tables.iter().map(|table| table.name.as_str()).collect();
            names.sort_unstable();
            Error::not_found(format!(
                "mirror {} has no table {} (tables: {})",
                mirror.name,
                self.table,
                names.join(", ")
            ))
        })
    }
}

/// Passes `read` a FROM clause, with the alias `t`, for the rows of those keys that fit the table.
fn rows_of<T>(
    session: &Session,
    mirror: &Mirror,
    table: &MirrorTable,
    keys: &[&[Value]],
    read: impl FnOnce(&Sql) -> Result<T>,
) -> Result<T> {
    // A key that does not fit the key's type cannot be in this mirror.
    let fits =
        |(value, index): (&Value, &usize)| fit(value, table.columns[*index].column_type).is_some();
    let keys: Vec<&[Value]> = keys
        .iter()
        .copied()
        .filter(|key| key.iter().zip(&table.key).all(fits))
        .collect();
    if keys.is_empty() {
        read(&no_row(mirror, table))
    } else {
        upsert::of_keys(session, &mirror.target, table, &keys, |rows| read(rows))
    }
}

fn no_row(mirror: &Mirror, table: &MirrorTable) -> Sql {
    sql!("{} AS t WHERE false", mirror.target.table(&table.name))
}

fn version_and_tables(session: &Session, mirror: &Mirror) -> Result<(Version, Tables)> {
    let state = state::read(session, &mirror.target)?;
    Ok((state.version, state::read_tables(session, &mirror.target)?))
}

/// Returns the query that labels the old and the new rows with their kinds of change, by key. Each
/// side is a table with the FROM clause of its rows.
fn statement((old, old_rows): (&MirrorTable, &Sql), (new, new_rows): (&MirrorTable, &Sql)) -> Sql {
    let key_of = |table: &MirrorTable| -> Vec<Sql> {
        table
            .key_columns()
            .map(|column| ident(&column.name))
            .collect()
    };
    let old_key = key_of(old);
    let new_key = key_of(new);
    let is_text = |table: &MirrorTable, at: usize| {
        table.columns[table.key[at]].column_type.physical() == ColumnType::Varchar
    };
    let same = old_key
        .iter()
        .zip(&new_key)
        .enumerate()
        .map(|(at, (old_column, new_column))| {
            // If only one key is text, compare both as text. DuckDB would otherwise cast the text
            // to the other type, which may fail.
            let cast = if is_text(old, at) == is_text(new, at) {
                ""
            } else {
                "::VARCHAR"
            };
            sql!("o.{old_column}{cast} IS NOT DISTINCT FROM n.{new_column}{cast}")
        });
    let same = same.joined(" AND ");

    let mut names = Names::default();
    for (name, _) in old.output_columns().into_iter().chain(new.output_columns()) {
        names.keep(name);
    }
    let change_type = ident(&names.claim("change_type"));
    // A row is labelled `both` if the other side has its key, and `alone` otherwise.
    let part = |rows: &'static str,
                other: &'static str,
                alone: &'static str,
                both: &'static str| {
        sql!(
            "SELECT CASE WHEN EXISTS (FROM {other} WHERE {same}) THEN '{both}' ELSE '{alone}' END AS {change_type}, * FROM {rows}"
        )
    };

    // A key column that was renamed appears as two columns of the result.
    let is_old = sql!("{change_type} IN ('delete', 'update_preimage')");
    let order = old_key.iter().zip(&new_key).zip(new.key_columns()).map(
        |((old_column, new_column), column)| {
            if old_column == new_column {
                old_column.clone()
            } else {
                sql!(
                    "if({is_old}, TRY_CAST({old_column} AS {0}), TRY_CAST({new_column} AS {0}))",
                    column.column_type
                )
            }
        },
    );
    // The descending order of the labels puts the old row of an update before the new one.
    sql!(
        "WITH _maniac_old AS MATERIALIZED (SELECT t.* FROM {old_rows}), \
         _maniac_new AS MATERIALIZED (SELECT t.* FROM {new_rows}) FROM ({} UNION ALL BY NAME {}) \
         ORDER BY {}, {change_type} DESC",
        part(
            "_maniac_old AS o",
            "_maniac_new AS n",
            "delete",
            "update_preimage"
        ),
        part(
            "_maniac_new AS n",
            "_maniac_old AS o",
            "insert",
            "update_postimage"
        ),
        order.joined(", "),
    )
}
