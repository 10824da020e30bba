//! Merges a materialized view with the lake's copy of it, by the rowid of the view's first table.
//!
//! The delta has only tombstones. Each hides the lake's rows of a key, whose current rows are in the
//! hot table.
//!
//! The lake may have the version of a commit in the middle of a batch, and so rows that the hot tier
//! has never computed. The tiers are therefore compared by their rows, and not by their versions: a
//! key is left to the lake only if both have the same rows for it.

use maniac_duckdb_host::Row;
use maniac_model::error::Result;
use maniac_model::schema::MirrorTable;
use maniac_model::sql::{Joined, Sql, ident, literal, sql};

use super::merged::MergedTable;
use crate::delta::GONE;
use crate::ranges::Ranges;
use crate::{Connection, Target};

/// The keys whose rows differ between the tiers.
const DIFFERING: &str = "temp.main._maniac_differing";

impl MergedTable {
    /// Hides the lake's rows of the keys in the column `r0` of `keys`.
    pub(super) fn hide(&self, connection: &Connection, keys: &Sql) -> Result<()> {
        let delta = connection.target.table(&self.delta());
        let key = ident(&self.key);
        connection.session.run(&sql!(
            "INSERT INTO {delta} ({GONE}, {key}) SELECT DISTINCT true, k.r0 FROM {keys} AS k \
             ANTI JOIN {delta} AS d ON d.{key} = k.r0 WHERE {}",
            self.ranges.condition(&Sql::new("k.r0"))
        ))?;
        Ok(())
    }

    /// Prepares the native tables for the definition `next`, which has a later snapshot or more
    /// ranges. The view's rows stay the same.
    pub(super) fn advance(
        &self,
        connection @ Connection {
            session, target, ..
        }: &Connection,
        lake: &Target,
        table: &MirrorTable,
        next: &MergedTable,
    ) -> Result<()> {
        let hot = target.table(&self.hot());
        let delta = target.table(&self.delta());
        let key = ident(&self.key);
        let columns = self.column_list();

        let mut doubtful = Ranges::default();
        if !self.ranges.is_empty() && next.snapshot != self.snapshot {
            doubtful = self.doubtful_keys(connection, lake)?;
        }
        let compared = next.ranges.without(&self.ranges).with(&doubtful);
        // A hidden key that is not compared is in no file of a new snapshot.
        let checked = if next.snapshot == self.snapshot {
            compared.condition(&key)
        } else {
            next.ranges.condition(&key)
        };
        let earlier = self.lake_rows_query(&delta, lake, &doubtful, "true");
        let mut weighted = sql!("SELECT {columns}, 1 AS {GONE} FROM {hot} WHERE {checked}");
        if !doubtful.is_empty() {
            weighted.push(sql!(" UNION ALL SELECT *, 1 FROM ({earlier})"));
        }
        if !compared.is_empty() {
            weighted.push(sql!(
                " UNION ALL SELECT {columns}, -1 FROM {} AT (VERSION => {}) WHERE {}",
                lake.table(&next.lake_table),
                next.snapshot,
                compared.condition(&key)
            ));
        }
        let differing = session.run(&sql!(
            "CREATE OR REPLACE TEMP TABLE {DIFFERING} AS SELECT DISTINCT {key} \
             FROM ({weighted}) GROUP BY {} HAVING sum({GONE}) <> 0",
            comparable_columns(table)
        ))?;

        let differs = sql!("{key} IN (FROM {DIFFERING})");
        if differing > 0 && !doubtful.is_empty() {
            session.run(&sql!("INSERT INTO {hot} FROM ({earlier}) WHERE {differs}"))?;
        }
        session.run(&sql!("DELETE FROM {hot} WHERE {checked} AND NOT {differs}"))?;
        // The delta is created again, because DELETE would not free space.
        session.run(&sql!(
            "CREATE OR REPLACE TABLE {delta} AS FROM {delta} WHERE NOT {checked}"
        ))?;
        session.run(&sql!(
            "INSERT INTO {delta} ({GONE}, {key}) SELECT true, {key} FROM {DIFFERING}"
        ))?;
        session.run(&sql!("DROP TABLE {DIFFERING}"))?;
        Ok(())
    }

    /// Returns the ranges to compare for a new snapshot: those of the files that have changed since
    /// the pinned one, and of the files that may have a hidden key.
    fn doubtful_keys(
        &self,
        Connection {
            session, target, ..
        }: &Connection,
        lake: &Target,
    ) -> Result<Ranges> {
        let hidden = session.query(&sql!(
            "SELECT {0}::VARCHAR FROM {1} AS d ORDER BY d.{0}",
            ident(&self.key),
            target.table(&self.delta())
        ))?;
        let hidden = hidden.into_iter().map(|row| Row::from(row).get());
        let hidden = hidden.collect::<Result<Vec<i64>>>()?;
        let catalog = lake.metadata();
        let snapshot = self.snapshot;
        // A file with the changes of several snapshots names the last of them in `partial_max`.
        let is_new = |file: &'static str| {
            sql!(
                "greatest({file}.begin_snapshot, {file}.end_snapshot, {file}.partial_max) > {snapshot}"
            )
        };
        let files = session.query(&sql!(
            "WITH tables AS (SELECT table_id FROM {catalog}.ducklake_table \
               WHERE schema_id = {} AND lower(table_name) = lower({})), \
             keys AS (SELECT data_file_id, min_value, max_value \
               FROM {catalog}.ducklake_file_column_stats SEMI JOIN tables USING (table_id) \
               SEMI JOIN (FROM {catalog}.ducklake_column WHERE end_snapshot IS NULL \
                 AND parent_column IS NULL AND lower(column_name) = lower({})) USING (table_id, column_id)) \
             SELECT TRY_CAST(min_value AS BIGINT)::VARCHAR, TRY_CAST(max_value AS BIGINT)::VARCHAR, \
               ({} OR f.data_file_id IN (SELECT data_file_id FROM {catalog}.ducklake_delete_file AS d WHERE {}))::VARCHAR \
             FROM {catalog}.ducklake_data_file AS f SEMI JOIN tables USING (table_id) \
               LEFT JOIN keys USING (data_file_id) \
             WHERE f.end_snapshot IS NULL OR f.end_snapshot > {snapshot}",
            lake.schema_id(),
            literal(&self.lake_table),
            literal(&self.key),
            is_new("f"),
            is_new("d"),
        ))?;

        let mut doubtful = Vec::new();
        for mut file in files.into_iter().map(Row::from) {
            let min = file.optional()?.unwrap_or(i64::MIN);
            let max = file.optional()?.unwrap_or(i64::MAX);
            let has_changed: bool = file.get()?;
            let next_hidden = hidden.get(hidden.partition_point(|key| *key < min));
            if has_changed || next_hidden.is_some_and(|key| *key <= max) {
                doubtful.push((min, max));
            }
        }
        Ok(Ranges::from_iter(doubtful).without(&self.ranges.complement()))
    }

    /// Copies the hot table if most of its rows are dead.
    pub(super) fn shrink(&self, connection: &Connection) -> Result<()> {
        let hot = connection.target.table(&self.hot());
        let is_bloated =
            sql!("SELECT 'yes' FROM {hot} HAVING count(*) = 0 OR max(rowid) >= 2 * count(*)");
        if connection.session.value(&is_bloated)?.is_some() {
            connection.session.run(&sql!(
                "CREATE OR REPLACE TABLE {hot} AS FROM {hot} ORDER BY {}",
                ident(&self.key)
            ))?;
        }
        Ok(())
    }
}

/// Returns the expressions by which rows are compared. The tiers add floating-point numbers in
/// different orders, so the last digits of a computed one do not count.
fn comparable_columns(table: &MirrorTable) -> Sql {
    let columns = table.projection.iter().flat_map(|view| &view.outputs);
    let comparable = columns.map(|column| {
        let name = ident(&column.name);
        if column.is_computed && column.data_type == "DOUBLE" {
            sql!("printf('%.13e', {name})")
        } else {
            name
        }
    });
    comparable.joined(", ")
}
