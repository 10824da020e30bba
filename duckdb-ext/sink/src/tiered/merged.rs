//! Maintains [merged tables](crate::tiered), which combine hot rows with ranges from the lake
//! (merge on read).
//!
//! ```text
//!   _maniac_hot_7      rows outside the ranges ───────────────────────┐
//!   _maniac_delta_7    changes within the ranges since the snapshot ──┼── view shop.orders
//!   lake.shop.orders   other rows within the ranges, at the snapshot ─┘
//! ```
//!
//! The view is pinned to a fixed snapshot, which comes from a [`LakeInventory`]. It is replaced in
//! the same transaction that trims the delta. A reader therefore always sees a matching view and
//! delta, however far the lake has advanced.
//!
//! This describes rowid tables. See [`marks`] for other keys.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::marks;
use crate::delta::{self, GONE};
use crate::key_filter::KeyFilter;
use crate::ranges::Ranges;
use crate::tiered::{
    LakeInventory, LakeTable, READ_FILTER, TieringKey, time_position, time_within,
};
use crate::{Connection, Target};
use maniac_duckdb_host::Row;
use maniac_model::error::{Error, Result};
use maniac_model::schema::{MirrorTable, STATE_TABLE, Step, TIERS_TABLE, typed_literal};
use maniac_model::source::Value;
use maniac_model::sql::{AsSql, Joined, Name, Sql, ident, literal, sql};

/// The name of the table function `_maniac_probe(handle, columns)`, which returns no rows and
/// counts the columns that a query reads.
pub const PROBE: &str = "_maniac_probe";

/// The definition of a merged table. It is stored as JSON, so the field names must not change.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct MergedTable {
    /// The suffix of the native tables' names.
    number: i64,
    /// The first key column.
    pub(super) key: String,
    /// True for a [materialized view](super::merged_view).
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(super) is_view: bool,
    /// Present unless the key is the rowid.
    marked: Option<MarkedKey>,
    columns: Vec<Column>,
    /// The ranges that are read from the lake.
    pub ranges: Ranges,
    /// The table's name in the lake at `snapshot`, whose applied version is `version`.
    pub(super) lake_table: String,
    pub snapshot: i64,
    version: u64,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
struct Column {
    name: String,
    data_type: Sql,
    /// The column's expression at the snapshot: its name there, or its default if it was added
    /// later.
    in_lake: Sql,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
struct MarkedKey {
    /// All columns of the key.
    key: Vec<String>,
    /// The time column when the snapshot was pinned, or `None` for `TieringKey::Whole`.
    time: Option<Column>,
}

impl MergedTable {
    /// Reads the mirror's merged tables, by name.
    pub(crate) fn read(
        Connection {
            session, target, ..
        }: &Connection,
    ) -> Result<BTreeMap<Name, MergedTable>> {
        // The list is created with the first merged table.
        if target.columns(session, TIERS_TABLE).is_none() {
            return Ok(BTreeMap::new());
        }
        let rows = session.query(&sql!(
            "SELECT table_name, parts FROM {}",
            target.table(TIERS_TABLE)
        ))?;
        let mut tables = BTreeMap::new();
        for mut row in rows.into_iter().map(Row::from) {
            let name = row.get()?;
            let definition: String = row.get()?;
            tables.insert(
                name,
                serde_json::from_str(&definition).map_err(Error::source)?,
            );
        }
        Ok(tables)
    }

    /// Creates the delta of a new merged table, which has no ranges and must be pinned next.
    pub(crate) fn begin(
        connection: &Connection,
        table: &MirrorTable,
        number: i64,
    ) -> Result<MergedTable> {
        let key: Vec<String> = table
            .key_columns()
            .map(|column| column.name.to_string())
            .collect();
        let merged = MergedTable {
            number,
            key: key[0].clone(),
            marked: (!table.key_is_rowid).then_some(MarkedKey { key, time: None }),
            ..MergedTable::default()
        };
        let list = connection.target.table(TIERS_TABLE);
        connection.session.run(&sql!(
            "CREATE TABLE IF NOT EXISTS {list} (table_name VARCHAR, parts VARCHAR)"
        ))?;
        match merged.marked {
            None => delta::create(connection, table, &merged.delta())?,
            Some(_) => marks::create(connection, table, &merged.delta())?,
        }
        Ok(merged)
    }

    /// Returns the tiering key, or `None` if its column has been dropped.
    pub(crate) fn tiering_key(&self) -> Option<TieringKey> {
        match &self.marked {
            None => Some(TieringKey::Rowid),
            Some(MarkedKey { time: None, .. }) => Some(TieringKey::Whole),
            Some(MarkedKey {
                time: Some(time), ..
            }) => self
                .columns
                .iter()
                .position(|column| column.in_lake == time.in_lake)
                .map(TieringKey::Time),
        }
    }

    pub(crate) fn number(&self) -> i64 {
        self.number
    }

    pub(crate) fn hot(&self) -> Name {
        format!("_maniac_hot_{}", self.number).into()
    }

    pub(crate) fn delta(&self) -> Name {
        format!("_maniac_delta_{}", self.number).into()
    }

    pub(crate) fn column_names(&self) -> Vec<String> {
        self.columns
            .iter()
            .map(|column| column.name.to_string())
            .collect()
    }

    /// Returns the definition of the hot table.
    pub(crate) fn hot_table(&self, table: &MirrorTable) -> MirrorTable {
        MirrorTable {
            name: self.hot(),
            ..table.clone()
        }
    }

    /// Names the inventory's snapshot in the definition, and changes no native table.
    pub(super) fn point_at(
        &mut self,
        table: &MirrorTable,
        inventory: &LakeInventory,
        lake: &LakeTable,
    ) {
        let columns = table
            .output_columns()
            .into_iter()
            .zip(lake.table.output_columns());
        let columns = columns.map(|((name, data_type), (name_in_lake, _))| Column {
            name: name.to_string(),
            data_type,
            in_lake: ident(name_in_lake),
        });
        self.columns = columns.collect();
        self.lake_table = lake.table.name.to_string();
        self.snapshot = inventory.snapshot;
        self.version = inventory.version.0;
    }

    /// Switches to the inventory's snapshot, at which the lake's table must have the same columns.
    /// `changed` lists the keys changed after its version. The tiering key may change only while
    /// there are no ranges.
    pub(crate) fn pin(
        &mut self,
        connection: &Connection,
        table: &MirrorTable,
        (inventory, lake, tiering_key): (&LakeInventory, &LakeTable, TieringKey),
        changed: &[i64],
    ) -> Result<()> {
        self.point_at(table, inventory, lake);
        if let Some(marked) = &mut self.marked {
            marked.time = if let TieringKey::Time(index) = tiering_key {
                Some(self.columns[index].clone())
            } else {
                None
            };
            // The new snapshot has the changes up to its version. Their marks can go, and so can
            // the hot rows that only those marks have kept.
            marks::forget_up_to(connection, &self.delta(), inventory.version)?;
            return self.evict(connection, table, &self.ranges.clone(), changed);
        }

        // Recreate the delta, because DELETE would not free space.
        let delta = connection.target.table(&self.delta());
        // Keep only the keys that are newer than the snapshot. Without any, there is no filter.
        let filter = KeyFilter::of_numbers(&connection.session, changed.to_vec());
        let kept = filter.as_ref().map_or(Sql::new("false"), |filter| {
            filter.condition(&ident(&self.key))
        });
        connection.session.run(&sql!(
            "CREATE OR REPLACE TABLE {delta} AS FROM {delta} WHERE {kept}"
        ))?;
        Ok(())
    }

    /// Removes `ranges` from the hot table and reads them from the lake instead. The table must
    /// have been pinned with its current columns. `changed` is as for `pin`.
    pub(crate) fn evict(
        &mut self,
        connection @ Connection {
            session, target, ..
        }: &Connection,
        table: &MirrorTable,
        ranges: &Ranges,
        changed: &[i64],
    ) -> Result<()> {
        self.ranges = self.ranges.with(ranges);
        if let Some(marked) = &self.marked {
            let old = marked.within(ranges, |time| ident(&time.name));
            return marks::evict(connection, &self.hot_table(table), &self.delta(), &old);
        }

        // The lake has outdated versions of the changed rows. Move those to the delta, with
        // tombstones for the ones that no longer exist.
        let hot = target.table(&self.hot());
        let delta = target.table(&self.delta());
        let key = ident(&self.key);
        let changed: Vec<i64> = changed
            .iter()
            .copied()
            .filter(|key| ranges.contains(*key))
            .collect();
        if let Some(filter) = KeyFilter::of_numbers(session, changed.clone()) {
            let keys: Vec<[Value; 1]> = changed.iter().map(|key| [Value::Integer(*key)]).collect();
            let keys: Vec<&[Value]> = keys.iter().map(|key| &key[..]).collect();
            delta::hide(connection, table, &self.delta(), &keys)?;
            session.run(&sql!(
                "INSERT INTO {delta} SELECT false, * FROM {hot} WHERE {}",
                filter.condition(&key)
            ))?;
        }

        session.run(&sql!("DELETE FROM {hot} WHERE {}", ranges.condition(&key)))?;
        Ok(())
    }

    /// Copies `ranges` from the lake to the hot table. Returns the number of rows.
    pub(crate) fn fetch(
        &mut self,
        Connection {
            session,
            target,
            locators,
            ..
        }: &Connection,
        lake: &Target,
        ranges: &Ranges,
    ) -> Result<u64> {
        // The cached index from keys to rowids is discarded, because deleted rows return.
        locators.forget(&self.hot());
        // The predicate `true` takes the place of the read counter, since this is no user's query.
        let rows = self.lake_rows_query(&target.table(&self.delta()), lake, ranges, "true");
        let rows = session.run(&sql!(
            "INSERT INTO {} FROM ({rows})",
            target.table(&self.hot())
        ))?;
        // The fetched rows include those of the delta. Marks stay, because they still hide the
        // lake's rows.
        if self.marked.is_none() {
            let delta = target.table(&self.delta());
            let within = ranges.condition(&ident(&self.key));
            session.run(&sql!("DELETE FROM {delta} WHERE {within}"))?;
        }
        self.ranges = self.ranges.without(ranges);
        Ok(rows)
    }

    /// Applies a column change to the definition. Returns the steps for the two native tables.
    pub(crate) fn alter(&mut self, step: &Step) -> [Step; 2] {
        match step {
            Step::RenameColumn { from, to, .. } => {
                let columns = self.columns.iter_mut().map(|column| &mut column.name);
                let marked_key = self.marked.iter_mut().flat_map(|marked| &mut marked.key);
                for name in columns.chain([&mut self.key]).chain(marked_key) {
                    if *name == *from {
                        *name = to.to_string();
                    }
                }
            }
            Step::DropColumn { column, .. } => {
                self.columns.retain(|existing| existing.name != *column)
            }
            Step::AddColumn {
                column, default, ..
            } => {
                let value =
                    typed_literal(default, column.column_type).unwrap_or_else(|| "NULL".into());
                let name = column.name.to_string();
                let data_type = sql!("{}", column.column_type);
                // The pinned snapshot lacks the column, so its rows show the default.
                self.columns.push(Column {
                    in_lake: sql!("CAST({value} AS {data_type})"),
                    name,
                    data_type,
                });
            }
            Step::Drop { .. } | Step::RenameTable { .. } => {}
        }
        [self.hot(), self.delta()].map(|part| step.of_table(part))
    }

    /// Returns true if the pinned snapshot is unused, or still holds the expected version. A user
    /// may have expired it or replaced the lake.
    pub(crate) fn has_valid_snapshot(
        &self,
        Connection {
            session, branch, ..
        }: &Connection,
        lake: &Target,
    ) -> bool {
        let query = sql!(
            "SELECT 'yes' FROM {} AT (VERSION => {}) WHERE store = {} AND branch_id = {} AND version = {}",
            lake.table(STATE_TABLE),
            self.snapshot,
            literal(&branch.store),
            branch.branch_id,
            self.version
        );
        self.ranges.is_empty() || matches!(session.value(&query), Ok(Some(_)))
    }

    /// Stores the definition and creates or replaces the view. `reads` is the handle of the read
    /// counter, if any.
    pub(crate) fn create_view(
        &self,
        connection @ Connection {
            session, target, ..
        }: &Connection,
        lake: &Target,
        name: &str,
        reads: Option<i64>,
    ) -> Result<()> {
        // The view is the union of the hot rows, the lake's rows, and a probe without rows.
        // `counted` is always true. It counts the positions of the rows that a query reads.
        let counted = match (reads, self.position()) {
            (Some(reads), Some(position)) => sql!("{}({position}, {reads})", READ_FILTER.name),
            _ => Sql::new("true"),
        };
        let mut parts = vec![sql!(
            "SELECT {} FROM {} WHERE {counted}",
            self.column_list(),
            target.table_in_view(&self.hot())
        )];
        if !self.ranges.is_empty() {
            let delta = target.table_in_view(&self.delta());
            parts.push(self.lake_rows_query(&delta, lake, &self.ranges, &counted));
        }
        if let Some(reads) = reads {
            let columns = self
                .columns
                .iter()
                .enumerate()
                .map(|(index, column)| sql!("c{index}::{}", column.data_type));
            parts.push(sql!(
                "SELECT {} FROM {PROBE}({reads}, {})",
                columns.joined(", "),
                self.columns.len()
            ));
        }
        session.run(&sql!(
            "CREATE OR REPLACE VIEW {} AS {}",
            target.table(name),
            parts.iter().joined(" UNION ALL ")
        ))?;
        connection.comment_on_view(name)?;
        self.store(connection, name)
    }

    /// Inserts or replaces the definition in the list of merged tables.
    fn store(
        &self,
        Connection {
            session, target, ..
        }: &Connection,
        name: &str,
    ) -> Result<()> {
        let list = target.table(TIERS_TABLE);
        let name = literal(name);
        let parts = literal(&serde_json::to_string(self).map_err(Error::source)?);
        let updated = session.run(&sql!(
            "UPDATE {list} SET parts = {parts} WHERE table_name = {name}"
        ))?;
        if updated == 0 {
            session.run(&sql!("INSERT INTO {list} VALUES ({name}, {parts})"))?;
        }
        Ok(())
    }

    /// Returns the expression for a row's position, unless it is constant or unavailable.
    fn position(&self) -> Option<Sql> {
        match self.tiering_key()? {
            TieringKey::Rowid => Some(ident(&self.key)),
            TieringKey::Time(index) => Some(time_position(
                &ident(&self.columns[index].name),
                &self.columns[index].data_type,
            )),
            TieringKey::Whole => None,
        }
    }

    /// Drops the view and deletes the stored definition.
    pub(crate) fn drop_view(
        Connection {
            session, target, ..
        }: &Connection,
        name: &str,
    ) -> Result<()> {
        session.run(&sql!("DROP VIEW IF EXISTS {}", target.table(name)))?;
        session.run(&sql!(
            "DELETE FROM {} WHERE table_name = {}",
            target.table(TIERS_TABLE),
            literal(name)
        ))?;
        Ok(())
    }

    /// Returns the query for the rows in `ranges` that are not in the hot table. `delta` is the
    /// name by which it reads the delta. `counted` is a predicate that counts the reads, or `true`.
    pub(super) fn lake_rows_query(
        &self,
        delta: &Sql,
        lake: &Target,
        ranges: &Ranges,
        counted: impl AsSql,
    ) -> Sql {
        let names = self.column_list();
        let key = ident(&self.key);
        let lake_columns = self
            .columns
            .iter()
            .map(|column| sql!("{} AS {}", column.in_lake, ident(&column.name)))
            .joined(", ");
        let table = lake.table(&self.lake_table);
        let snapshot = self.snapshot;
        // The delta of a marked table only hides rows. Any other delta also supplies new ones.
        if let Some(marked) = &self.marked {
            let within = marked.within(ranges, |time| sql!("there.{}", time.in_lake));
            let key = marked.key.iter().map(|name| ident(name)).joined(", ");
            let rows = sql!(
                "SELECT {lake_columns} FROM {table} AS there AT (VERSION => {snapshot}) WHERE {within}"
            );
            return sql!(
                "SELECT {names} FROM (FROM ({rows}) WHERE {counted}) ANTI JOIN {delta} USING ({key})"
            );
        }
        let within = ranges.condition(&key);
        sql!(
            "SELECT {names} FROM (FROM (SELECT {lake_columns} FROM {table} AT (VERSION => {snapshot})) WHERE {within} AND {counted}) \
             ANTI JOIN {delta} USING ({key}) UNION ALL SELECT {names} FROM {delta} WHERE NOT {GONE} AND {within}"
        )
    }

    pub(super) fn column_list(&self) -> Sql {
        self.columns
            .iter()
            .map(|column| ident(&column.name))
            .joined(", ")
    }
}

impl MarkedKey {
    /// Returns a predicate for the rows in `ranges`. `named` returns the time column's expression.
    fn within(&self, ranges: &Ranges, named: impl Fn(&Column) -> Sql) -> Sql {
        match &self.time {
            Some(time) => time_within(ranges, &named(time), &time.data_type),
            // Without a time column, every row has the position 0.
            None => sql!("{}", ranges.contains(0)),
        }
    }
}
