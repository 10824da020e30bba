//! Reads the parts of a lake's catalog that direct writes depend on (see `catalog_writer`).

use std::collections::BTreeMap;

use super::column_stats::ColumnStats;
use crate::{CatalogLocation, Connection, Target};
use maniac_host::{Session, TextRow};
use maniac_model::error::Result;
use maniac_model::schema::{MirrorColumn, STATE_TABLE, Tables};
use maniac_model::sql::{Joined, Sql, literal, sql};

/// Direct writes have been verified only for this catalog format and this DuckDB version.
pub const FORMAT: &str = "1.0";
const DUCKDB: &str = "v1.5.";

/// Returns the query for the catalog's format version.
fn format_query(location: &CatalogLocation) -> Sql {
    sql!("SELECT value FROM {} WHERE key = 'version' AND scope IS NULL", location.table("ducklake_metadata"))
}

/// The catalog's counters and statistics at one snapshot.
#[derive(Clone)]
pub struct CatalogState {
    pub snapshot: i64,
    pub schema_version: i64,
    pub next_catalog: i64,
    pub next_file: i64,
    pub tables: Vec<InlinedTable>,
}

/// The catalog's information about one mirror table.
#[derive(Clone)]
pub struct InlinedTable {
    pub name: String,
    pub id: i64,
    /// The catalog table that stores the inlined rows.
    pub data_table: String,
    /// The row count of the largest insert that DuckLake has inlined (stored in its catalog).
    pub max_rows: usize,
    pub rows: i64,
    pub next_row: i64,
    pub bounds: Vec<ColumnStats>,
}

/// Returns the catalog's location, or the reason why it does not support direct writes. It must be
/// in a DuckDB file, and have the known format.
pub fn find(Connection { session, target, .. }: &Connection) -> std::result::Result<CatalogLocation, String> {
    let asked = |sql: &Sql| session.value(sql).map(Option::unwrap_or_default).map_err(|error| error.to_string());
    let lake = literal(&target.catalog);
    let kind = asked(&sql!("SELECT catalog_type::VARCHAR FROM ducklake_settings({lake})"))?;
    if kind != "duckdb" {
        return Err(format!("the catalog is in {kind}, not in a DuckDB file"));
    }
    let duckdb = asked(&sql!("SELECT version()"))?;
    if !duckdb.starts_with(DUCKDB) {
        return Err(format!("DuckDB is {duckdb}, not {DUCKDB}x"));
    }
    let location = target.location.clone().ok_or("the target is not a lake")?;
    // DuckLake also reports that type for a file that DuckDB has recognized as SQLite's.
    if asked(&sql!("SELECT typeof(snapshot_time) FROM {} LIMIT 1", location.table("ducklake_snapshot")))? == "VARCHAR" {
        return Err("the catalog is in sqlite, not in a DuckDB file".into());
    }
    let format = asked(&format_query(&location))?;
    match format == FORMAT {
        true => Ok(location),
        false => Err(format!("the catalog has version {format}, not {FORMAT}")),
    }
}

/// An insert-only batch that was committed through DuckLake.
pub struct ObservedInsert {
    /// The snapshot that the batch created.
    pub snapshot: i64,
    /// The number of inserted rows, by mirror table name.
    pub rows: Vec<(String, usize)>,
}

/// The result of `inspect`.
pub enum Inspection {
    Ready(CatalogState),
    /// Another client has created a newer snapshot.
    Superseded,
    /// The observed batch was not inlined, or the catalog's format has changed.
    Unsupported,
}

/// Reads the catalog's state at snapshot `base` for the tables in `max_rows`, and verifies that the
/// observed batch was inlined.
pub fn inspect(
    connection: &Connection,
    location: &CatalogLocation,
    tables: &Tables,
    max_rows: &BTreeMap<String, usize>,
    observed: &ObservedInsert,
    base: i64,
) -> Result<Inspection> {
    let snapshots = location.table("ducklake_snapshot");
    let newest = connection.session.query(&sql!(
        "SELECT schema_version::VARCHAR, next_catalog_id::VARCHAR, next_file_id::VARCHAR, changes_made \
         FROM {snapshots} AS s, {} AS made WHERE made.snapshot_id = {} AND s.snapshot_id = {base} \
         AND (SELECT max(snapshot_id) FROM {snapshots}) = {base}",
        location.table("ducklake_snapshot_changes"),
        observed.snapshot,
    ))?;
    let [newest] = newest.as_slice() else { return Ok(Inspection::Superseded) };
    // A lake that was detached and attached again may have been migrated meanwhile.
    if connection.session.value(&sql!("SELECT ({})", format_query(location)))?.as_deref() != Some(FORMAT) {
        return Ok(Inspection::Unsupported);
    }
    let [Some(schema_version), Some(next_catalog), Some(next_file)] = numbers(newest)[..] else {
        return Ok(Inspection::Unsupported);
    };
    let made = newest.get(3).cloned().flatten().unwrap_or_default();
    let mut inlined = read_tables(connection, location, max_rows)?;
    for (name, _) in &observed.rows {
        let Some(table) = inlined.iter().find(|table| table.name == *name) else { return Ok(Inspection::Unsupported) };
        let has = |kind: &str| made.split(',').any(|change| change == format!("{kind}:{}", table.id));
        if !has("inlined_insert") || has("inserted_into_table") {
            return Ok(Inspection::Unsupported);
        }
    }
    read_columns(&connection.session, location, tables, &mut inlined)?;
    Ok(Inspection::Ready(CatalogState { snapshot: base, schema_version, next_catalog, next_file, tables: inlined }))
}

/// Returns the schema version, next catalog id and next file id of snapshot `base`, the state
/// table's id, and the current time in microseconds. Returns `None` if `base` is not the newest
/// snapshot or the catalog was migrated.
pub fn newest(session: &Session, target: &Target, location: &CatalogLocation, base: i64) -> Result<Option<[i64; 5]>> {
    let snapshots = location.table("ducklake_snapshot");
    let rows = session.query(&sql!(
        "SELECT schema_version::VARCHAR, next_catalog_id::VARCHAR, next_file_id::VARCHAR, table_id::VARCHAR, \
         epoch_us(now())::VARCHAR FROM {snapshots}, {} AS t JOIN {} AS s USING (schema_id) \
         WHERE snapshot_id = {base} AND (SELECT max(snapshot_id) FROM {snapshots}) = {base} AND table_name = {} \
         AND lower(schema_name) = lower({}) AND t.end_snapshot IS NULL AND s.end_snapshot IS NULL \
         AND ({}) = '{FORMAT}'",
        location.table("ducklake_table"),
        location.table("ducklake_schema"),
        literal(STATE_TABLE),
        literal(&target.schema),
        format_query(location),
    ))?;
    let numbers = rows.iter().flatten().map(|text| text.as_ref()?.parse().ok()).collect::<Option<Vec<i64>>>();
    Ok(numbers.and_then(|numbers| numbers.try_into().ok()))
}

fn read_tables(
    Connection { session, target, .. }: &Connection,
    location: &CatalogLocation,
    max_rows: &BTreeMap<String, usize>,
) -> Result<Vec<InlinedTable>> {
    let names = max_rows.keys().map(|name| literal(name)).joined(", ");
    let found = session.query(&sql!(
        "SELECT t.table_id::VARCHAR, record_count::VARCHAR, next_row_id::VARCHAR, t.table_name, \
         arg_max(i.table_name, i.schema_version) \
         FROM {} AS t JOIN {} AS s USING (schema_id) JOIN {} AS n USING (table_id) JOIN {} AS i USING (table_id) \
         WHERE t.end_snapshot IS NULL AND s.end_snapshot IS NULL AND lower(schema_name) = lower({}) \
         AND t.table_name IN ({names}) GROUP BY ALL",
        location.table("ducklake_table"),
        location.table("ducklake_schema"),
        location.table("ducklake_table_stats"),
        location.table("ducklake_inlined_data_tables"),
        literal(&target.schema),
    ))?;
    let tables = found.iter().filter_map(|row| {
        let [Some(id), Some(rows), Some(next_row)] = numbers(row)[..] else { return None };
        let [_, _, _, Some(name), Some(data_table)] = row.as_slice() else { return None };
        let (name, data_table, max_rows) = (name.clone(), data_table.clone(), *max_rows.get(name)?);
        Some(InlinedTable { name, id, data_table, max_rows, rows, next_row, bounds: Vec::new() })
    });
    Ok(tables.collect())
}

/// Reads the column statistics. Removes tables with unexpected columns or statistics from
/// `inlined`, so that they are written through DuckLake.
fn read_columns(
    session: &Session,
    location: &CatalogLocation,
    tables: &Tables,
    inlined: &mut Vec<InlinedTable>,
) -> Result<()> {
    let ids = inlined.iter().map(|table| table.id).joined(", ");
    let columns = session.query(&sql!(
        "SELECT table_id::VARCHAR, column_id::VARCHAR, column_name, contains_null::VARCHAR, min_value, max_value, \
         (nulls_allowed AND contains_nan IS NULL AND extra_stats IS NULL)::VARCHAR, \
         (s.column_id IS NOT NULL)::VARCHAR \
         FROM {} AS c LEFT JOIN {} AS s USING (table_id, column_id) \
         WHERE table_id IN ({ids}) AND end_snapshot IS NULL AND parent_column IS NULL ORDER BY table_id, column_order",
        location.table("ducklake_column"),
        location.table("ducklake_table_column_stats"),
    ))?;
    inlined.retain_mut(|known| {
        let id = Some(known.id.to_string());
        let rows: Vec<&TextRow> = columns.iter().filter(|row| row.first() == Some(&id)).collect();
        let Some(table) = tables.iter().find(|table| table.name == known.name) else { return false };
        let bounds = rows.iter().zip(&table.columns).map(|(row, column)| bounds_of(row, column));
        known.bounds = bounds.collect::<Option<Vec<_>>>().unwrap_or_default();
        rows.len() == table.columns.len() && known.bounds.len() == rows.len()
    });
    Ok(())
}

fn bounds_of(row: &TextRow, column: &MirrorColumn) -> Option<ColumnStats> {
    let [_, Some(id), Some(name), has_null, min, max, Some(usual), Some(exists)] = row.as_slice() else {
        return None;
    };
    let bounds = ColumnStats {
        column: id.parse().ok()?,
        column_type: column.column_type.physical(),
        has_null: has_null.as_ref().map(|has_null| has_null == "true"),
        min: min.clone(),
        max: max.clone(),
        // A column that was added to a non-empty table has no statistics.
        exists: exists == "true",
    };
    (usual == "true" && *name == column.name && bounds.are_known()).then_some(bounds)
}

/// Parses the first three columns as integers.
fn numbers(row: &TextRow) -> Vec<Option<i64>> {
    row.iter().take(3).map(|text| text.as_ref()?.parse().ok()).collect()
}

impl InlinedTable {
    /// Returns the statements that update the table's statistics from `before` to `self`.
    pub fn statistics_since(&self, location: &CatalogLocation, before: &InlinedTable) -> Vec<Sql> {
        let mut statements = vec![sql!(
            "UPDATE {} SET record_count = {}, next_row_id = {} WHERE table_id = {}",
            location.table("ducklake_table_stats"),
            self.rows,
            self.next_row,
            self.id
        )];
        let changed: Vec<&ColumnStats> = self
            .bounds
            .iter()
            .zip(&before.bounds)
            .filter(|(after, before)| after != before)
            .map(|(after, _)| after)
            .collect();
        if !changed.is_empty() {
            let text = |text: &Option<String>| text.as_deref().map_or(Sql::new("NULL"), literal);
            let assignment = |name: &'static str, value: &dyn Fn(&ColumnStats) -> Sql| {
                let cases = changed.iter().map(|bounds| sql!("WHEN {} THEN {}", bounds.column, value(bounds)));
                sql!("{name} = CASE column_id {} END", cases.joined(" "))
            };
            let has_null =
                |bounds: &ColumnStats| bounds.has_null.map_or(Sql::new("NULL"), |has_null| sql!("{has_null}"));
            let columns = changed.iter().map(|bounds| bounds.column);
            statements.push(sql!(
                "UPDATE {} SET {}, {}, {} WHERE table_id = {} AND column_id IN ({})",
                location.table("ducklake_table_column_stats"),
                assignment("contains_null", &has_null),
                assignment("min_value", &|bounds| text(&bounds.min)),
                assignment("max_value", &|bounds| text(&bounds.max)),
                self.id,
                columns.joined(", ")
            ));
        }
        statements
    }
}
