//! `maniac_flush`, `maniac_tiers` and `maniac_temperature`; and `_maniac_probe`, by which views count the columns of queries.

use std::sync::Arc;
use std::time::Duration;

use crate::apply::Occasion;
use crate::error::{Error, Result};
use crate::host::{
    Args, Columns, Field, Function, Kind, Parameter, Producer, Rows, Scan, ScanFunction, ScanPlan, Session,
};
use crate::instance::Instance;
use crate::mirror::Mirror;
use crate::schema::{ColumnType, MirrorTable, quote};
use crate::source::now_ms;
use crate::target::tiering::{Axis, File, LakeTable, Link, Reading, Reads};
use crate::target::{PROBE, Target};

/// A flush may copy a large table.
const PATIENCE: Duration = Duration::from_secs(60 * 60);

pub static FLUSH: Function<Instance> = Function {
    name: "maniac_flush",
    parameters: &[Parameter::Positional(Kind::Text)],
    columns: &[("name", Kind::Text), ("version", Kind::Integer), ("snapshot", Kind::Integer)],
    is_long: |_, _| true,
    start: flush,
};

pub static TIERS: Function<Instance> = Function {
    name: "maniac_tiers",
    parameters: &[Parameter::Positional(Kind::Text)],
    columns: &[
        ("table", Kind::Text),
        ("tier", Kind::Text),
        ("rows", Kind::Integer),
        ("bytes", Kind::Integer),
        ("files", Kind::Integer),
        ("least_key", Kind::Integer),
        ("greatest_key", Kind::Integer),
        ("oldest", Kind::Timestamp),
        ("newest", Kind::Timestamp),
        ("flushed_bytes", Kind::Integer),
        ("compacted_bytes", Kind::Integer),
    ],
    is_long: |_, _| true,
    start: tiers,
};

pub static TEMPERATURE: Function<Instance> = Function {
    name: "maniac_temperature",
    parameters: &[Parameter::Positional(Kind::Text)],
    columns: &[
        ("table", Kind::Text),
        ("column", Kind::Text),
        ("least_key", Kind::Integer),
        ("greatest_key", Kind::Integer),
        ("reads", Kind::Integer),
        ("changes", Kind::Integer),
        ("last_used", Kind::Timestamp),
        ("temperature", Kind::Double),
        ("kept_hot", Kind::Boolean),
        ("oldest", Kind::Timestamp),
        ("newest", Kind::Timestamp),
    ],
    is_long: |_, _| false,
    start: temperature,
};

pub static PROBING: ScanFunction<Instance> = ScanFunction {
    name: PROBE,
    parameters: &[Parameter::Positional(Kind::Integer), Parameter::Positional(Kind::Integer)],
    bind: probe,
};

/// The tiered mirror that a call names, what its halves share, and its lake.
fn tiered(instance: &Instance, args: &Args) -> Result<(Arc<Mirror>, Arc<Link>, Arc<Mirror>)> {
    let mirror = instance.mirror(&args.text_at(0, "the mirror's name")?)?;
    let Some((link, lake)) = mirror.tiers().map(|(link, lake)| (link.clone(), lake.clone())) else {
        let name = &mirror.name;
        return Err(Error::input(format!(
            "mirror {name} has no tiers: attach it with lake := '...' and hot := '24 hours'"
        )));
    };
    Ok((mirror, link, lake))
}

fn flush(instance: &Arc<Instance>, args: &Args) -> Result<Rows> {
    let (mirror, link, lake) = tiered(instance, args)?;
    mirror.source.catch_up()?;
    let head = mirror.source.head()?;
    mirror.wait(head, PATIENCE)?;
    // The hot half tells of its mappings between two batches.
    let (mappings, version) = mirror.on_thread(|applier| Ok((applier.mappings().clone(), applier.version())))?;
    link.map(&mappings, version);
    lake.wait(version, PATIENCE)?;
    lake.on_thread(|applier| {
        applier.tend_tiers().and_then(|()| applier.back_up_hot_tier()).and_then(|()| applier.survey(Occasion::Call))
    })?;
    let survey = link.survey().ok_or_else(|| Error::input("the lake has not told what it has"))?;
    mirror.wait(survey.version, PATIENCE)?;
    finish_moves(&mirror)?;
    let row = vec![
        Field::text(mirror.name.clone()),
        Field::Integer(survey.version.0 as i64),
        Field::Integer(survey.snapshot),
    ];
    Ok(Box::new(std::iter::once(Ok(row))))
}

/// Returns when the hot half of a tiered mirror has the rows that it should. Its batches go on meanwhile.
pub fn finish_moves(mirror: &Mirror) -> Result<()> {
    while mirror.on_thread(|applier| applier.tend_tiers().map(|()| applier.has_move()))? {}
    Ok(())
}

fn tiers(instance: &Arc<Instance>, args: &Args) -> Result<Rows> {
    let (mirror, link, _) = tiered(instance, args)?;
    let mut tables = mirror.on_thread(|applier| Ok(applier.native_parts()))?;
    tables.sort_by(|one, other| one.0.name.cmp(&other.0.name));
    let (session, survey, mut rows) = (instance.sessions.lease()?, link.survey(), Vec::new());
    for (table, parts) in tables {
        let age = link
            .rules
            .age_by
            .get(&table.name)
            .filter(|age| table.shown().iter().any(|(name, _)| name.eq_ignore_ascii_case(age)));
        let native = parts.map_or_else(|| vec![table.name.clone()], Vec::from);
        for (tier, part) in ["hot", "delta"].into_iter().zip(native) {
            rows.push(row(&table, tier, of_native(&session, &mirror.target, &table, &part, age)?));
        }
        let Some(lake) = survey.as_ref().and_then(|survey| survey.table(&table.source)) else { continue };
        let is_cold = |file: &&File| link.rules.cold.as_ref().is_some_and(|(directory, _)| file.is_in(directory));
        let (cold, warm): (Vec<&File>, Vec<&File>) = lake.files.iter().partition(is_cold);
        rows.push(row(&table, "warm", of_files(&warm, Some(lake))));
        rows.extend((!cold.is_empty()).then(|| row(&table, "cold", of_files(&cold, None))));
    }
    Ok(Box::new(rows.into_iter().map(Ok)))
}

/// The columns of `maniac_tiers` from `rows` on.
type Figures = [Option<i64>; 9];

fn row(table: &MirrorTable, tier: &str, figures: Figures) -> Vec<Field> {
    let figures = figures.map(|figure| figure.map_or(Field::Null, Field::Integer));
    [Field::text(table.name.clone()), Field::text(tier)].into_iter().chain(figures).collect()
}

/// Bytes are those of the values before DuckDB compresses them, with eight for each that is no text or blob.
fn of_native(
    session: &Session,
    target: &Target,
    table: &MirrorTable,
    part: &str,
    age: Option<&str>,
) -> Result<Figures> {
    let shown = table.shown();
    let bytes = shown.iter().map(|(name, data_type)| match data_type.as_str() {
        "VARCHAR" | "JSON" => format!("ifnull(sum(strlen({})), 0)", quote(name)),
        "BLOB" => format!("ifnull(sum(octet_length({})), 0)", quote(name)),
        _ => "8 * count(*)".to_string(),
    });
    let key = if table.key_is_rowid { quote(shown[table.shown_key()].0) } else { "NULL::BIGINT".to_string() };
    let age = format!("epoch_us(TRY_CAST({} AS TIMESTAMP))", age.map_or("NULL".to_string(), quote));
    let found = session.query(&format!(
        "SELECT count(*)::VARCHAR, ({})::VARCHAR, NULL::VARCHAR, min({key})::VARCHAR, max({key})::VARCHAR, \
         min({age})::VARCHAR, max({age})::VARCHAR FROM {}",
        bytes.collect::<Vec<_>>().join(" + "),
        target.table(part)
    ))?;
    Ok(std::array::from_fn(|place| found.first()?.get(place)?.as_ref()?.parse().ok()))
}

/// What was written is told with the warm files of the table, if that is given.
fn of_files(files: &[&File], table: Option<&LakeTable>) -> Figures {
    let sum = |of: fn(&File) -> u64| Some(files.iter().map(|file| of(file)).sum::<u64>() as i64);
    let (keys, times) = (files.iter().filter_map(|file| file.keys), files.iter().filter_map(|file| file.times));
    [
        sum(File::live),
        sum(|file| file.bytes),
        Some(files.len() as i64),
        keys.clone().map(|(least, _)| least).min(),
        keys.map(|(_, greatest)| greatest).max(),
        times.clone().map(|(oldest, _)| oldest.saturating_mul(1000)).min(),
        times.map(|(_, newest)| newest.saturating_mul(1000)).max(),
        table.map(|table| table.written.by_flushes as i64),
        table.map(|table| table.written.by_compactions as i64),
    ]
}

fn temperature(instance: &Arc<Instance>, args: &Args) -> Result<Rows> {
    let (mirror, link, _) = tiered(instance, args)?;
    let Some(thermometer) = &link.thermometer else {
        return Err(Error::input(format!(
            "mirror {} counts nothing: attach it with temperature := '1 hour'",
            mirror.name
        )));
    };
    let (readings, survey) = (thermometer.lock().readings(now_ms()), link.survey());
    let rows = readings.into_iter().map(
        move |Reading { table, column, slice, reads, changes, last_ms, temperature, is_hot }| {
            let name = survey.as_ref().and_then(|survey| survey.table(&table)).map(|lake| lake.table.name.clone());
            let (keys, times) = match slice {
                Some((Axis::Rowid, keys)) => (Some(keys), None),
                Some((Axis::Time(_), (oldest, newest))) => {
                    (None, oldest.checked_mul(1000).zip(newest.checked_mul(1000)))
                }
                Some((Axis::Whole, _)) | None => (None, None),
            };
            Ok(vec![
                Field::text(name.unwrap_or(table)),
                Field::optional(column),
                keys.map_or(Field::Null, |(least, _)| Field::Integer(least)),
                keys.map_or(Field::Null, |(_, greatest)| Field::Integer(greatest)),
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

/// More than SQLite can have.
const MOST_COLUMNS: i64 = 1 << 16;

fn probe(instance: &Arc<Instance>, args: &Args) -> Result<ScanPlan> {
    let count = args.integer_at(1).filter(|count| (1..=MOST_COLUMNS).contains(count));
    let count = count.ok_or_else(|| Error::input(format!("{PROBE} is the extension's own")))?;
    let reads = args.integer_at(0).and_then(|number| instance.loans.get::<Reads>(number)).unwrap_or_default();
    let start = move |places: &[usize]| -> Result<Box<dyn Scan>> {
        reads.count_query(places);
        Ok(Box::new(NoRows))
    };
    Ok(ScanPlan {
        columns: (0..count).map(|place| (format!("c{place}"), ColumnType::Varchar)).collect(),
        start: Box::new(start),
    })
}

struct NoRows;

impl Scan for NoRows {
    fn threads(&self) -> usize {
        1
    }

    fn producer(&self) -> Box<dyn Producer> {
        Box::new(NoRows)
    }
}

impl Producer for NoRows {
    fn fill(&mut self, _: usize, _: &mut Columns) -> Result<usize> {
        Ok(0)
    }
}
