//! `maniac_flush`, `maniac_tiers` and `maniac_temperature`, and `_maniac_probe`, with which the
//! views of a [tiered mirror](maniac_sink::tiered) count column reads.

use std::sync::Arc;
use std::time::Duration;

use maniac_duckdb_host::{
    Args, Field, Function, Kind, Parameter, Row, Rows, Scan, ScanFunction, ScanPlan, Session,
};
use maniac_mirror::{InventoryTrigger, Mirror};
use maniac_model::error::{Error, Result};
use maniac_model::schema::{ColumnType, MirrorTable};
use maniac_model::source::now_ms;
use maniac_model::sql::{Joined, ident, sql};
use maniac_sink::tiered::{AccessStats, DataFile, LakeTable, ReadCounter, TierLink, TieringKey};
use maniac_sink::{PROBE, Target};

use crate::instance::Instance;

/// This is long because a flush may have to load a large table.
const TIMEOUT: Duration = Duration::from_secs(60 * 60);

pub(crate) static FLUSH: Function<Instance> = Function {
    name: "maniac_flush",
    description: "Writes a tiered mirror's pending changes to its lake.",
    parameters: &[Parameter::Positional("mirror", Kind::Text)],
    columns: &[
        ("mirror", Kind::Text),
        ("version", Kind::Integer),
        ("snapshot", Kind::Integer),
    ],
    is_long: |_, _| true,
    start: flush,
};

pub(crate) static TIERS: Function<Instance> = Function {
    name: "maniac_tiers",
    description: "Reports the size of each table in each tier.",
    parameters: &[Parameter::Positional("mirror", Kind::Text)],
    columns: &[
        ("table_name", Kind::Text),
        ("tier", Kind::Text),
        ("rows", Kind::Integer),
        ("bytes", Kind::Integer),
        ("files", Kind::Integer),
        ("min_key", Kind::Integer),
        ("max_key", Kind::Integer),
        ("min_time", Kind::Timestamp),
        ("max_time", Kind::Timestamp),
        ("flushed_bytes", Kind::Integer),
        ("compacted_bytes", Kind::Integer),
    ],
    is_long: |_, _| true,
    start: tiers,
};

pub(crate) static TEMPERATURE: Function<Instance> = Function {
    name: "maniac_temperature",
    description: "Reports how often a tiered mirror's ranges and columns are used.",
    parameters: &[Parameter::Positional("mirror", Kind::Text)],
    columns: &[
        ("table_name", Kind::Text),
        ("column_name", Kind::Text),
        ("min_key", Kind::Integer),
        ("max_key", Kind::Integer),
        ("reads", Kind::Integer),
        ("changes", Kind::Integer),
        ("last_used_at", Kind::Timestamp),
        ("temperature", Kind::Double),
        ("kept_hot", Kind::Boolean),
        ("min_time", Kind::Timestamp),
        ("max_time", Kind::Timestamp),
    ],
    is_long: |_, _| false,
    start: temperature,
};

pub(crate) static PROBING: ScanFunction<Instance> = ScanFunction {
    name: PROBE,
    description: "Counts the columns that a query reads. Returns no rows.",
    parameters: &[
        Parameter::Positional("handle", Kind::Integer),
        Parameter::Positional("column_count", Kind::Integer),
    ],
    bind: probe,
};

/// Returns the tiered mirror that a call names, and the link between its tiers.
fn tiered(instance: &Instance, args: &Args) -> Result<(Arc<Mirror>, Arc<TierLink>)> {
    let mirror = instance.mirror(&args.text_at(0, "the mirror's name")?)?;
    let Some((link, _)) = mirror.tiers() else {
        let name = &mirror.name;
        return Err(Error::input(format!(
            "mirror {name} has no tiers: attach it with lake := '...' and tiered := true"
        )));
    };
    let link = link.clone();
    Ok((mirror, link))
}

/// Waits until the mirror has its source's head. A tiered mirror then flushes it to its lake.
pub(crate) fn catch_up(mirror: &Mirror) -> Result<()> {
    mirror
        .source
        .catch_up(super::wait_options::DEFAULT_TIMEOUT)?;
    let head = mirror.source.head()?;
    mirror.wait(head, TIMEOUT)?;
    maniac_mirror::restart_corrected(mirror)?;
    flush_lake_tier(mirror, TIMEOUT)
}

/// Waits until a mirror's tables, and those of its lake tier, have the source's head. Fails if a
/// tier makes no progress for `timeout`.
pub(crate) fn wait_for_both_tiers(mirror: &Mirror, timeout: Duration) -> Result<()> {
    let head = mirror.source.head()?;
    mirror.wait_while_advancing(head, timeout)?;
    match mirror.tiers() {
        Some((_, lake)) if lake.report().applied < head => flush_lake_tier(mirror, timeout),
        Some((_, lake)) => maniac_mirror::restart_corrected(lake),
        None => Ok(()),
    }
}

/// Brings the lake tier, if there is one, to the version of the hot tier.
fn flush_lake_tier(mirror: &Mirror, timeout: Duration) -> Result<()> {
    let Some((_, lake)) = mirror.tiers() else {
        return Ok(());
    };
    let version = mirror.with_applier(|applier| Ok(applier.version()))?;
    lake.wait_while_advancing(version, timeout)?;
    maniac_mirror::restart_corrected(lake)?;
    maniac_mirror::tiers::commit_definition(mirror)?;
    lake.with_pipeline(|pipeline| {
        pipeline.sync_tiers()?;
        pipeline.store_hot_tier()?;
        pipeline.publish_inventory(InventoryTrigger::Call)
    })
}

fn flush(instance: &Arc<Instance>, args: &Args) -> Result<Rows> {
    let (mirror, link) = tiered(instance, args)?;
    catch_up(&mirror)?;
    let inventory = link
        .inventory()
        .ok_or_else(|| Error::input("the lake's inventory is not available yet"))?;
    // The hot tier can give up rows only once it has the inventory's version itself.
    mirror.wait(inventory.version, TIMEOUT)?;
    finish_tier_moves(&mirror)?;
    let row = vec![
        Field::text(mirror.name.clone()),
        Field::Integer(inventory.version.0 as i64),
        Field::Integer(inventory.snapshot),
    ];
    Ok(Box::new(std::iter::once(Ok(row))))
}

/// Runs the pending moves of rows into and out of the hot tier. Batches continue between moves.
pub(crate) fn finish_tier_moves(mirror: &Mirror) -> Result<()> {
    loop {
        let has_tier_move = mirror.with_pipeline(|pipeline| {
            pipeline.sync_tiers()?;
            Ok(maniac_mirror::tiers::has_tier_move(&pipeline.applier))
        })?;
        if !has_tier_move {
            return Ok(());
        }
    }
}

fn tiers(instance: &Arc<Instance>, args: &Args) -> Result<Rows> {
    let (mirror, link) = tiered(instance, args)?;
    let mut tables =
        mirror.with_applier(|applier| Ok(maniac_mirror::tiers::native_parts(applier)))?;
    tables.sort_by(|(one, _), (other, _)| one.name.as_str().cmp(&other.name));

    let session = instance.sessions.lease()?;
    let inventory = link.inventory();
    let rules = link.rules();
    let views = mirror.report().materialized_views;
    let mut rows = Vec::new();
    for (table, parts) in tables {
        // The option may name a column that the table does not have at present.
        let age = rules
            .age_column
            .get(&table.name)
            .filter(|age| table.output_columns().iter().any(|(name, _)| *name == age));
        // A table that does not read the lake is entirely hot, and has no delta.
        let native = parts.map_or_else(|| vec![table.name.clone()], Vec::from);
        for (tier, part) in ["hot", "delta"].into_iter().zip(native) {
            rows.push(row(
                &table,
                tier,
                native_stats(&session, &mirror.target, &table, &part, age)?,
            ));
        }

        let is_view = views.iter().any(|view| view.name == table.name);
        let lake = match &inventory {
            Some(inventory) if is_view => inventory.views.get(&table.name),
            Some(inventory) => inventory.table(&table.source),
            None => None,
        };
        let Some(lake) = lake else {
            continue;
        };
        let (cold, warm) = cold_and_warm(&link, lake);
        rows.push(row(&table, "warm", file_stats(&warm, Some(lake))));
        if !cold.is_empty() {
            rows.push(row(&table, "cold", file_stats(&cold, None)));
        }
    }
    Ok(Box::new(rows.into_iter().map(Ok)))
}

/// Divides a table's files into the *cold* ones, which have moved to the mirror's `cold_path`, and
/// the *warm* ones, which have not.
pub(crate) fn cold_and_warm<'t>(
    link: &TierLink,
    table: &'t LakeTable,
) -> (Vec<&'t DataFile>, Vec<&'t DataFile>) {
    table.files.iter().partition(|file| {
        link.rules()
            .cold
            .as_ref()
            .is_some_and(|(directory, _)| file.is_in(directory))
    })
}

/// The size and the ranges of one table in one tier. Times are in microseconds since 1970.
#[derive(Default)]
struct TierStats {
    rows: Option<i64>,
    bytes: Option<i64>,
    files: Option<i64>,
    min_key: Option<i64>,
    max_key: Option<i64>,
    min_time: Option<i64>,
    max_time: Option<i64>,
    flushed_bytes: Option<i64>,
    compacted_bytes: Option<i64>,
}

fn row(table: &MirrorTable, tier: &str, stats: TierStats) -> Vec<Field> {
    let number = |value: Option<i64>| value.map_or(Field::Null, Field::Integer);
    vec![
        Field::text(table.name.clone()),
        Field::text(tier),
        number(stats.rows),
        number(stats.bytes),
        number(stats.files),
        number(stats.min_key),
        number(stats.max_key),
        number(stats.min_time),
        number(stats.max_time),
        number(stats.flushed_bytes),
        number(stats.compacted_bytes),
    ]
}

/// Measures a native table. Bytes are uncompressed, and count 8 for each value other than text or a
/// blob.
fn native_stats(
    session: &Session,
    target: &Target,
    table: &MirrorTable,
    part: &str,
    age: Option<&str>,
) -> Result<TierStats> {
    let columns = table.output_columns();
    let bytes = columns
        .iter()
        .map(|(name, data_type)| match data_type.as_str() {
            "VARCHAR" | "JSON" => sql!("ifnull(sum(strlen({})), 0)", ident(name)),
            "BLOB" => sql!("ifnull(sum(octet_length({})), 0)", ident(name)),
            _ => "8 * count(*)".into(),
        });
    // Only a rowid key has a range of integers to report.
    let key = if table.key_is_rowid {
        ident(columns[table.output_key_index()].0)
    } else {
        "NULL::BIGINT".into()
    };
    let age = sql!(
        "epoch_us(TRY_CAST({} AS TIMESTAMP))",
        age.map_or("NULL".into(), ident)
    );
    // The NULL is the number of files, which a native table does not have.
    let result = session.query(&sql!(
        "SELECT count(*)::VARCHAR, ({})::VARCHAR, NULL::VARCHAR, min({key})::VARCHAR, max({key})::VARCHAR, \
         min({age})::VARCHAR, max({age})::VARCHAR FROM {}",
        bytes.joined(" + "),
        target.table(part)
    ))?;
    let mut row = Row::from(result.concat());
    Ok(TierStats {
        rows: row.optional()?,
        bytes: row.optional()?,
        files: row.optional()?,
        min_key: row.optional()?,
        max_key: row.optional()?,
        min_time: row.optional()?,
        max_time: row.optional()?,
        ..TierStats::default()
    })
}

/// Measures lake files. If `table` is given, includes the bytes that were written for it.
fn file_stats(files: &[&DataFile], table: Option<&LakeTable>) -> TierStats {
    let sum =
        |of: fn(&DataFile) -> u64| Some(files.iter().map(|file| of(file)).sum::<u64>() as i64);
    let keys = files.iter().filter_map(|file| file.keys);
    let times = files.iter().filter_map(|file| file.times);
    TierStats {
        rows: sum(DataFile::live),
        bytes: sum(|file| file.bytes),
        files: Some(files.len() as i64),
        min_key: keys.clone().map(|(min, _)| min).min(),
        max_key: keys.map(|(_, max)| max).max(),
        min_time: times
            .clone()
            .map(|(oldest, _)| oldest.saturating_mul(1000))
            .min(),
        max_time: times.map(|(_, newest)| newest.saturating_mul(1000)).max(),
        flushed_bytes: table.map(|table| table.written.by_flushes as i64),
        compacted_bytes: table.map(|table| table.written.by_compactions as i64),
    }
}

fn temperature(instance: &Arc<Instance>, args: &Args) -> Result<Rows> {
    let (mirror, link) = tiered(instance, args)?;
    let Some(tracker) = &link.tracker else {
        return Err(Error::input(format!(
            "mirror {} does not track temperature: attach it with temperature_half_life := '1 hour'",
            mirror.name
        )));
    };
    let readings = tracker.lock().stats(now_ms());
    let inventory = link.inventory();
    let rows = readings.into_iter().map(move |reading| {
        let AccessStats {
            table,
            column,
            slice,
            reads,
            changes,
            last_ms,
            temperature,
            is_hot,
        } = reading;
        // The statistics name a table as the source does, and the result as the mirror does.
        let name = inventory
            .as_ref()
            .and_then(|inventory| inventory.table(&table))
            .map(|lake| lake.table.name.to_string());
        // A reading describes a column, or a range of rowids or of times in milliseconds. A table
        // that moves between the tiers as a whole has no bounds.
        let (keys, times) = match slice {
            Some((TieringKey::Rowid, keys)) => (Some(keys), None),
            Some((TieringKey::Time(_), (oldest, newest))) => {
                (None, oldest.checked_mul(1000).zip(newest.checked_mul(1000)))
            }
            Some((TieringKey::Whole, _)) | None => (None, None),
        };
        Ok(vec![
            Field::text(name.unwrap_or_else(|| table.folded())),
            Field::optional(column),
            keys.map_or(Field::Null, |(min, _)| Field::Integer(min)),
            keys.map_or(Field::Null, |(_, max)| Field::Integer(max)),
            Field::Integer(reads as i64),
            Field::Integer(changes as i64),
            Field::Integer(last_ms * 1000),
            Field::Double(temperature),
            slice.map_or(Field::Null, |_| Field::Boolean(is_hot)),
            times.map_or(Field::Null, |(oldest, _)| Field::Integer(oldest)),
            times.map_or(Field::Null, |(_, newest)| Field::Integer(newest)),
        ])
    });
    Ok(Box::new(rows))
}

/// A bound above SQLite's limit on the number of columns.
const MAX_COLUMNS: i64 = 1 << 16;

/// Binds a scan without rows, which counts the columns that DuckDB asks it for.
fn probe(instance: &Arc<Instance>, args: &Args) -> Result<ScanPlan> {
    let count = args
        .integer_at(1)
        .filter(|count| (1..=MAX_COLUMNS).contains(count));
    let count = count.ok_or_else(|| Error::input(format!("{PROBE} is an internal function")))?;
    // A stored view may name a handle that no longer exists, and then counts into a throwaway
    // counter.
    let reads = args
        .integer_at(0)
        .and_then(|number| instance.handles.get::<ReadCounter>(number))
        .unwrap_or_default();
    let start = move |projection: &[usize]| {
        reads.count_query(projection);
        Ok(Scan::new(1, || Box::new(|_, _| Ok(0))))
    };
    Ok(ScanPlan {
        columns: (0..count)
            .map(|index| (format!("c{index}"), ColumnType::Varchar))
            .collect(),
        start: Box::new(start),
    })
}
