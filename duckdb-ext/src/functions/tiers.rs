//! `maniac_flush`, `maniac_tiers` and `maniac_temperature`, and `_maniac_probe`, with which the
//! views of a tiered mirror count column reads.

use std::sync::Arc;
use std::time::Duration;

use crate::instance::Instance;
use maniac_duckdb_host::{
    Args, Field, Function, Kind, Parameter, Rows, Scan, ScanFunction, ScanPlan, Session,
};
use maniac_mirror::{InventoryTrigger, Mirror};
use maniac_model::error::{Error, Result};
use maniac_model::schema::{ColumnType, MirrorTable};
use maniac_model::source::now_ms;
use maniac_model::sql::{Joined, ident, sql};
use maniac_sink::tiered::{AccessStats, DataFile, LakeTable, ReadCounter, TierLink, TieringKey};
use maniac_sink::{PROBE, Target};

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

/// Returns the tiered mirror that a call names, the link between its tiers, and its lake tier.
fn tiered(instance: &Instance, args: &Args) -> Result<(Arc<Mirror>, Arc<TierLink>, Arc<Mirror>)> {
    let mirror = instance.mirror(&args.text_at(0, "the mirror's name")?)?;
    let Some((link, lake)) = mirror
        .tiers()
        .map(|(link, lake)| (link.clone(), lake.clone()))
    else {
        let name = &mirror.name;
        return Err(Error::input(format!(
            "mirror {name} has no tiers: attach it with lake := '...' and tiered := true"
        )));
    };
    Ok((mirror, link, lake))
}

/// Waits until the mirror has its source's head. A tiered mirror then flushes it to its lake.
pub(crate) fn catch_up(mirror: &Mirror) -> Result<()> {
    mirror.source.catch_up(super::control::DEFAULT_TIMEOUT)?;
    let head = mirror.source.head()?;
    mirror.wait(head, TIMEOUT)?;
    flush_lake_tier(mirror, TIMEOUT)
}

/// Waits until a mirror's tables, and those of its lake tier, have every commit that preceded the
/// call. Fails if a tier makes no progress for `timeout`.
pub(crate) fn wait_for_both_tiers(mirror: &Mirror, timeout: Duration) -> Result<()> {
    mirror.source.catch_up(timeout)?;
    let head = mirror.source.head()?;
    mirror.wait_while_advancing(head, timeout)?;
    match mirror.tiers() {
        Some((_, lake)) if lake.report().applied < head => flush_lake_tier(mirror, timeout),
        _ => Ok(()),
    }
}

/// Brings the lake tier, if there is one, to the version of the hot tier.
fn flush_lake_tier(mirror: &Mirror, timeout: Duration) -> Result<()> {
    let Some((link, lake)) = mirror.tiers() else {
        return Ok(());
    };
    // The hot tier publishes its mappings only between batches, so publish the current ones now.
    let (mappings, version) =
        mirror.with_applier(|applier| Ok((applier.mappings().clone(), applier.version())))?;
    link.set_mappings(&mappings, version);
    lake.wait_while_advancing(version, timeout)?;
    lake.with_pipeline(|pipeline| {
        pipeline
            .sync_tiers()
            .and_then(|()| pipeline.back_up_hot_tier())
            .and_then(|()| pipeline.publish_inventory(InventoryTrigger::Call))
    })
}

fn flush(instance: &Arc<Instance>, args: &Args) -> Result<Rows> {
    let (mirror, link, _) = tiered(instance, args)?;
    catch_up(&mirror)?;
    let inventory = link
        .inventory()
        .ok_or_else(|| Error::input("the lake's inventory is not available yet"))?;
    mirror.wait(inventory.version, TIMEOUT)?;
    finish_moves(&mirror)?;
    let row = vec![
        Field::text(mirror.name.clone()),
        Field::Integer(inventory.version.0 as i64),
        Field::Integer(inventory.snapshot),
    ];
    Ok(Box::new(std::iter::once(Ok(row))))
}

/// Runs the pending moves of rows into and out of the hot tier. Batches continue between moves.
pub(crate) fn finish_moves(mirror: &Mirror) -> Result<()> {
    while mirror.with_pipeline(|pipeline| {
        pipeline
            .sync_tiers()
            .map(|()| maniac_mirror::tiers::has_move(&pipeline.applier))
    })? {}
    Ok(())
}

fn tiers(instance: &Arc<Instance>, args: &Args) -> Result<Rows> {
    let (mirror, link, _) = tiered(instance, args)?;
    let mut tables =
        mirror.with_applier(|applier| Ok(maniac_mirror::tiers::native_parts(applier)))?;
    tables.sort_by(|one, other| one.0.name.cmp(&other.0.name));
    let session = instance.sessions.lease()?;
    let inventory = link.inventory();
    let mut rows = Vec::new();
    for (table, parts) in tables {
        let age = link.rules.age_column.get(&table.name).filter(|age| {
            table
                .output_columns()
                .iter()
                .any(|(name, _)| name.eq_ignore_ascii_case(age))
        });
        let native = parts.map_or_else(|| vec![table.name.clone()], Vec::from);
        for (tier, part) in ["hot", "delta"].into_iter().zip(native) {
            rows.push(row(
                &table,
                tier,
                native_stats(&session, &mirror.target, &table, &part, age)?,
            ));
        }
        let Some(lake) = inventory
            .as_ref()
            .and_then(|inventory| inventory.table(&table.source))
        else {
            continue;
        };
        let (cold, warm) = cold_and_warm(&link, lake);
        rows.push(row(&table, "warm", file_stats(&warm, Some(lake))));
        rows.extend((!cold.is_empty()).then(|| row(&table, "cold", file_stats(&cold, None))));
    }
    Ok(Box::new(rows.into_iter().map(Ok)))
}

/// Divides a table's files into those under the mirror's `cold_path` and the others.
pub(crate) fn cold_and_warm<'t>(
    link: &TierLink,
    table: &'t LakeTable,
) -> (Vec<&'t DataFile>, Vec<&'t DataFile>) {
    table.files.iter().partition(|file| {
        link.rules
            .cold
            .as_ref()
            .is_some_and(|(directory, _)| file.is_in(directory))
    })
}

/// The values of `maniac_tiers`, from the column `rows` on.
type TierStats = [Option<i64>; 9];

fn row(table: &MirrorTable, tier: &str, stats: TierStats) -> Vec<Field> {
    let stats = stats.map(|value| value.map_or(Field::Null, Field::Integer));
    [Field::text(table.name.clone()), Field::text(tier)]
        .into_iter()
        .chain(stats)
        .collect()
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
    let key = if table.key_is_rowid {
        ident(columns[table.output_key_index()].0)
    } else {
        "NULL::BIGINT".into()
    };
    let age = sql!(
        "epoch_us(TRY_CAST({} AS TIMESTAMP))",
        age.map_or("NULL".into(), ident)
    );
    let found = session.query(&sql!(
        "SELECT count(*)::VARCHAR, ({})::VARCHAR, NULL::VARCHAR, min({key})::VARCHAR, max({key})::VARCHAR, \
         min({age})::VARCHAR, max({age})::VARCHAR FROM {}",
        bytes.joined(" + "),
        target.table(part)
    ))?;
    Ok(std::array::from_fn(|index| {
        found.first()?.get(index)?.as_ref()?.parse().ok()
    }))
}

/// Measures lake files. If `table` is given, includes the bytes that were written for it.
fn file_stats(files: &[&DataFile], table: Option<&LakeTable>) -> TierStats {
    let sum =
        |of: fn(&DataFile) -> u64| Some(files.iter().map(|file| of(file)).sum::<u64>() as i64);
    let keys = files.iter().filter_map(|file| file.keys);
    let times = files.iter().filter_map(|file| file.times);
    [
        sum(DataFile::live),
        sum(|file| file.bytes),
        Some(files.len() as i64),
        keys.clone().map(|(min, _)| min).min(),
        keys.map(|(_, max)| max).max(),
        times
            .clone()
            .map(|(oldest, _)| oldest.saturating_mul(1000))
            .min(),
        times.map(|(_, newest)| newest.saturating_mul(1000)).max(),
        table.map(|table| table.written.by_flushes as i64),
        table.map(|table| table.written.by_compactions as i64),
    ]
}

fn temperature(instance: &Arc<Instance>, args: &Args) -> Result<Rows> {
    let (mirror, link, _) = tiered(instance, args)?;
    let Some(tracker) = &link.tracker else {
        return Err(Error::input(format!(
            "mirror {} does not track temperature: attach it with temperature_half_life := '1 hour'",
            mirror.name
        )));
    };
    let (readings, inventory) = (tracker.lock().stats(now_ms()), link.inventory());
    let rows = readings.into_iter().map(
        move |AccessStats {
                  table,
                  column,
                  slice,
                  reads,
                  changes,
                  last_ms,
                  temperature,
                  is_hot,
              }| {
            let name = inventory
                .as_ref()
                .and_then(|inventory| inventory.table(&table))
                .map(|lake| lake.table.name.clone());
            let (keys, times) = match slice {
                Some((TieringKey::Rowid, keys)) => (Some(keys), None),
                Some((TieringKey::Time(_), (oldest, newest))) => {
                    (None, oldest.checked_mul(1000).zip(newest.checked_mul(1000)))
                }
                Some((TieringKey::Whole, _)) | None => (None, None),
            };
            Ok(vec![
                Field::text(name.unwrap_or(table)),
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
        },
    );
    Ok(Box::new(rows))
}

/// A bound above SQLite's limit on the number of columns.
const MAX_COLUMNS: i64 = 1 << 16;

fn probe(instance: &Arc<Instance>, args: &Args) -> Result<ScanPlan> {
    let count = args
        .integer_at(1)
        .filter(|count| (1..=MAX_COLUMNS).contains(count));
    let count = count.ok_or_else(|| Error::input(format!("{PROBE} is an internal function")))?;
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
