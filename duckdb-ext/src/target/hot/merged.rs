//! A table of which some ranges of keys are read from the lake: one name for three tables (merge on read).
//!
//! ```text
//!   _maniac_hot_7      every row whose key is not in the ranges ─────────────────────┐
//!   _maniac_delta_7    keys in the ranges that changed since the snapshot, and rows ─┼── view shop.orders
//!   lake.shop.orders   at one snapshot: the ranges' other rows ──────────────────────┘
//! ```
//!
//! The view names the snapshot, and is replaced in the transaction that changes what the delta is relative to. So a reader's
//! transaction has a view and a delta that belong together, however far the lake has gone on.
//!
//! That is for rowids. Other keys have `marks`.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::marks;
use crate::error::{Error, Result};
use crate::host::{Session, columns};
use crate::schema::{MirrorTable, STATE_TABLE, Step, TIERS_TABLE, literal, quote, quote_text};
use crate::source::Value;
use crate::target::delta::{self, GONE};
use crate::target::key_filter::KeyFilter;
use crate::target::ranges::Ranges;
use crate::target::tiering::{Axis, LakeTable, READ_FILTER, Survey, time_position, time_within};
use crate::target::{Connection, Target};

/// `_maniac_probe(number, columns)` has no rows, and counts which of its columns a query asks for.
pub const PROBE: &str = "_maniac_probe";

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Merged {
    /// In the names of its native tables.
    number: i64,
    /// The first column of its key.
    key: String,
    /// Unless that is its rowid.
    #[serde(default)]
    marked: Option<Marked>,
    columns: Vec<Column>,
    /// What is read from the lake.
    pub ranges: Ranges,
    /// The table's name there, the snapshot, and the version that this shows.
    lake_table: String,
    pub snapshot: i64,
    version: u64,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
struct Column {
    name: String,
    data_type: String,
    /// What it is at the snapshot: a column, perhaps of another name, or the default of one that was added since.
    in_lake: String,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
struct Marked {
    /// All columns of the key.
    key: Vec<String>,
    /// The column that the ranges are of, as it was when the table was pinned. Without one they are of `Axis::Whole`.
    time: Option<Column>,
}

impl Merged {
    /// Those of a mirror, by their names.
    pub fn read(session: &Session, target: &Target) -> Result<BTreeMap<String, Merged>> {
        if columns(session, &target.catalog, &target.schema, TIERS_TABLE).is_none() {
            return Ok(BTreeMap::new());
        }
        let rows = session.query(&format!("SELECT table_name, parts FROM {}", target.table(TIERS_TABLE)))?;
        let merged = rows.into_iter().map(|row| {
            let mut row = row.into_iter().map(Option::unwrap_or_default);
            let (name, parts) = (row.next().unwrap_or_default(), row.next().unwrap_or_default());
            Ok((name, serde_json::from_str(&parts).map_err(Error::source)?))
        });
        merged.collect()
    }

    /// One that reads nothing from the lake so far, and has yet to be pinned. Makes its delta.
    pub fn begin(connection: &Connection, table: &MirrorTable, number: i64) -> Result<Merged> {
        let Connection { session, target, .. } = connection;
        let key: Vec<String> = table.key_columns().map(|column| column.name.clone()).collect();
        let merged = Merged {
            number,
            key: key[0].clone(),
            marked: (!table.key_is_rowid).then_some(Marked { key, time: None }),
            ..Merged::default()
        };
        let list = target.table(TIERS_TABLE);
        session.run(&format!("CREATE TABLE IF NOT EXISTS {list} (table_name VARCHAR, parts VARCHAR)"))?;
        match merged.marked {
            None => delta::create(session, target, table, &merged.delta())?,
            Some(_) => marks::create(connection, table, &merged.delta())?,
        }
        Ok(merged)
    }

    /// What its ranges are of. `None` if that column has been dropped.
    pub fn axis(&self) -> Option<Axis> {
        match &self.marked {
            None => Some(Axis::Rowid),
            Some(Marked { time: None, .. }) => Some(Axis::Whole),
            Some(Marked { time: Some(time), .. }) => {
                self.columns.iter().position(|column| column.in_lake == time.in_lake).map(Axis::Time)
            }
        }
    }

    pub fn number(&self) -> i64 {
        self.number
    }

    pub fn hot(&self) -> String {
        format!("_maniac_hot_{}", self.number)
    }

    pub fn delta(&self) -> String {
        format!("_maniac_delta_{}", self.number)
    }

    pub fn column_names(&self) -> Vec<String> {
        self.columns.iter().map(|column| column.name.clone()).collect()
    }

    /// The table of its hot rows.
    pub fn hot_table(&self, table: &MirrorTable) -> MirrorTable {
        MirrorTable { name: self.hot(), ..table.clone() }
    }

    /// Reads another snapshot from now on, at which the lake has the table in the same form. `changed`: the keys that have
    /// changed since its version. The axis is the one that it has, unless it has no ranges.
    pub fn pin(
        &mut self,
        connection: &Connection,
        table: &MirrorTable,
        (survey, lake, axis): (&Survey, &LakeTable, Axis),
        changed: &[i64],
    ) -> Result<()> {
        let Connection { session, target, .. } = connection;
        let columns = table.shown().into_iter().zip(lake.table.shown());
        let columns = columns.map(|((name, data_type), (there, _))| Column {
            name: name.into(),
            data_type,
            in_lake: quote(there),
        });
        self.columns = columns.collect();
        (self.lake_table, self.snapshot, self.version) = (lake.table.name.clone(), survey.snapshot, survey.version.0);
        if let Some(marked) = &mut self.marked {
            marked.time = if let Axis::Time(place) = axis { Some(self.columns[place].clone()) } else { None };
            marks::forget_up_to(connection, &self.delta(), survey.version)?;
            return self.evict(connection, table, &self.ranges.clone(), changed);
        }
        // A new table, since deleted rows keep their room.
        let (delta, filter) = (target.table(&self.delta()), filter_of(session, changed));
        let kept = filter.as_ref().map_or("false".to_string(), |filter| filter.condition(&quote(&self.key)));
        session.run(&format!("CREATE OR REPLACE TABLE {delta} AS FROM {delta} WHERE {kept}")).map(drop)
    }

    /// Reads more from the lake, to which it has been pinned in this form. `changed`: as for `pin`.
    pub fn evict(
        &mut self,
        connection: &Connection,
        table: &MirrorTable,
        ranges: &Ranges,
        changed: &[i64],
    ) -> Result<()> {
        let Connection { session, target, .. } = connection;
        self.ranges = self.ranges.with(ranges);
        if let Some(marked) = &self.marked {
            let old = marked.within(ranges, |time| quote(&time.name));
            return marks::evict(connection, &self.hot_table(table), &self.delta(), &old);
        }
        let (hot, delta, key) = (target.table(&self.hot()), target.table(&self.delta()), quote(&self.key));
        let changed: Vec<i64> = changed.iter().copied().filter(|key| ranges.contains(*key)).collect();
        if let Some(filter) = filter_of(session, &changed) {
            let keys: Vec<[Value; 1]> = changed.iter().map(|key| [Value::Integer(*key)]).collect();
            let keys: Vec<&[Value]> = keys.iter().map(|key| &key[..]).collect();
            delta::hide(session, target, table, &self.delta(), &keys)?;
            session.run(&format!("INSERT INTO {delta} SELECT false, * FROM {hot} WHERE {}", filter.condition(&key)))?;
        }
        session.run(&format!("DELETE FROM {hot} WHERE {}", ranges.condition(&key))).map(drop)
    }

    /// Makes ranges hot that were read from the lake, and returns how many rows they have.
    pub fn fetch(
        &mut self,
        Connection { session, target, .. }: &Connection,
        lake: &Target,
        ranges: &Ranges,
    ) -> Result<u64> {
        let rows = self.not_hot(target, lake, ranges, "true");
        let rows = session.run(&format!("INSERT INTO {} FROM ({rows})", target.table(&self.hot())))?;
        if self.marked.is_none() {
            let (delta, within) = (target.table(&self.delta()), ranges.condition(&quote(&self.key)));
            session.run(&format!("DELETE FROM {delta} WHERE {within}"))?;
        }
        self.ranges = self.ranges.without(ranges);
        Ok(rows)
    }

    /// Takes a step of a changed schema that is about one of its columns, and gives the same for its native tables.
    pub fn alter(&mut self, step: &Step) -> [Step; 2] {
        match step {
            Step::RenameColumn { from, to, .. } => {
                let names = self.columns.iter_mut().map(|column| &mut column.name).chain([&mut self.key]);
                let names = names.chain(self.marked.iter_mut().flat_map(|marked| &mut marked.key));
                names.filter(|name| *name == from).for_each(|name| name.clone_from(to));
            }
            Step::DropColumn { column, .. } => self.columns.retain(|known| known.name != *column),
            Step::AddColumn { column, default, .. } => {
                let value = literal(default, column.column_type).unwrap_or_else(|| "NULL".to_string());
                let (name, data_type) = (column.name.clone(), column.column_type.to_string());
                self.columns.push(Column { in_lake: format!("CAST({value} AS {data_type})"), name, data_type });
            }
            Step::Drop { .. } | Step::RenameTable { .. } => {}
        }
        [self.hot(), self.delta()].map(|part| step.of_table(part))
    }

    /// Whether the lake has the snapshot, and this is what it was. Somebody may have expired it, or put another lake there.
    pub fn has_its_lake(&self, Connection { session, branch, .. }: &Connection, lake: &Target) -> bool {
        let shown = format!(
            "SELECT 'yes' FROM {} AT (VERSION => {}) WHERE store = {} AND branch_id = {} AND version = {}",
            lake.table(STATE_TABLE),
            self.snapshot,
            quote_text(&branch.store),
            branch.branch_id,
            self.version
        );
        self.ranges.is_empty() || matches!(session.value(&shown), Ok(Some(_)))
    }

    /// Writes it down, and makes its view. `reads`: the number by which queries are counted, if they are.
    pub fn show(&self, connection: &Connection, lake: &Target, name: &str, reads: Option<i64>) -> Result<()> {
        let Connection { session, target, .. } = connection;
        let counted = reads.zip(self.position()).map(|(reads, at)| format!("{}({at}, {reads})", READ_FILTER.name));
        let counted = counted.unwrap_or_else(|| "true".to_string());
        let mut parts =
            vec![format!("SELECT {} FROM {} WHERE {counted}", self.listed(), target.table_in_view(&self.hot()))];
        parts.extend((!self.ranges.is_empty()).then(|| self.not_hot(target, lake, &self.ranges, &counted)));
        parts.extend(reads.map(|reads| {
            let columns =
                self.columns.iter().enumerate().map(|(place, column)| format!("c{place}::{}", column.data_type));
            format!("SELECT {} FROM {PROBE}({reads}, {})", columns.collect::<Vec<_>>().join(", "), self.columns.len())
        }));
        session.run(&format!("CREATE OR REPLACE VIEW {} AS {}", target.table(name), parts.join(" UNION ALL ")))?;
        let (list, name) = (target.table(TIERS_TABLE), quote_text(name));
        let parts = quote_text(&serde_json::to_string(self).map_err(Error::source)?);
        if session.run(&format!("UPDATE {list} SET parts = {parts} WHERE table_name = {name}"))? == 0 {
            session.run(&format!("INSERT INTO {list} VALUES ({name}, {parts})"))?;
        }
        Ok(())
    }

    /// Where a row is on its axis, if that differs from row to row.
    fn position(&self) -> Option<String> {
        match self.axis()? {
            Axis::Rowid => Some(quote(&self.key)),
            Axis::Time(place) => Some(time_position(&quote(&self.columns[place].name), &self.columns[place].data_type)),
            Axis::Whole => None,
        }
    }

    /// Takes back what `show` has done.
    pub fn hide(Connection { session, target, .. }: &Connection, name: &str) -> Result<()> {
        session.run(&format!("DROP VIEW IF EXISTS {}", target.table(name)))?;
        session
            .run(&format!("DELETE FROM {} WHERE table_name = {}", target.table(TIERS_TABLE), quote_text(name)))
            .map(drop)
    }

    /// The query for the rows of ranges that are not hot.
    fn not_hot(&self, target: &Target, lake: &Target, ranges: &Ranges, counted: &str) -> String {
        let (names, key, delta) = (self.listed(), quote(&self.key), target.table_in_view(&self.delta()));
        let there = self.columns.iter().map(|column| format!("{} AS {}", column.in_lake, quote(&column.name)));
        let there = there.collect::<Vec<_>>().join(", ");
        let (table, snapshot) = (lake.table(&self.lake_table), self.snapshot);
        if let Some(marked) = &self.marked {
            let within = marked.within(ranges, |time| format!("there.{}", time.in_lake));
            let key = marked.key.iter().map(|name| quote(name)).collect::<Vec<_>>().join(", ");
            let rows = format!("SELECT {there} FROM {table} AS there AT (VERSION => {snapshot}) WHERE {within}");
            return format!("SELECT {names} FROM (FROM ({rows}) WHERE {counted}) ANTI JOIN {delta} USING ({key})");
        }
        let within = ranges.condition(&key);
        format!(
            "SELECT {names} FROM (FROM (SELECT {there} FROM {table} AT (VERSION => {snapshot})) WHERE {within} AND {counted}) \
             ANTI JOIN {delta} USING ({key}) UNION ALL SELECT {names} FROM {delta} WHERE NOT {GONE} AND {within}"
        )
    }

    fn listed(&self) -> String {
        self.columns.iter().map(|column| quote(&column.name)).collect::<Vec<_>>().join(", ")
    }
}

impl Marked {
    /// The condition that a row is in the ranges. `named` gives the column of times.
    fn within(&self, ranges: &Ranges, named: impl Fn(&Column) -> String) -> String {
        match &self.time {
            Some(time) => time_within(ranges, &named(time), &time.data_type),
            None => ranges.contains(0).to_string(),
        }
    }
}

/// `None` without keys.
fn filter_of(session: &Session, keys: &[i64]) -> Option<KeyFilter> {
    let keys: Vec<[Value; 1]> = keys.iter().map(|key| [Value::Integer(*key)]).collect();
    KeyFilter::new(session, &keys.iter().map(|key| &key[..]).collect::<Vec<_>>())
}
