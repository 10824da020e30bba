//! What a store costs in the long run: after a million small commits, beside its checkpoints, and
//! when it is opened.

use std::fs;
use std::iter::once;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Instant;

use maniac_sql_tests::dice::Dice;
use maniac_sql_tests::{Kind, Session, Tools};
use rusqlite::Connection;

use crate::engine::{Engine, scratch};
use crate::figures::{Table, median, number, percentile};
use crate::{Outcome, scale};

const ROUNDS: usize = 9;
/// Fewer than make a checkpoint due.
const COMMITS: u64 = 4_000;
const TAIL: usize = COMMITS as usize;
const UPDATE: &str = "UPDATE t SET v = hex(randomblob(2)) WHERE id = (SELECT 1 + abs(random()) % max(id) FROM t);";

pub fn run() -> Outcome<String> {
    let lives = format!("{}\n{}", long_life("none")?, long_life("lz4")?);
    Ok(format!("## In the long run\n\n{lives}\n{}\n{}\n{}", hours_later()?, beside_checkpoints()?, opening()?))
}

/// The store `long`, closed after 1.1 million commits of one row each.
struct Lived {
    commits: u64,
    rate: f64,
    /// Bytes of the database as a plain file.
    plain: f64,
    /// Commits so far, and the bytes of the directory then.
    course: Vec<(u64, f64)>,
}

fn live(directory: &Path, compression: &str, retention: &str) -> Outcome<Lived> {
    let (inserts, updates) = (1_000_000 / scale(), 100_000 / scale());
    eprintln!("{} commits", inserts + updates);
    let connection = Engine::Maniac.open_with(directory, "long", &format!("&compression={compression}"))?;
    connection.execute_batch(&format!(
        "PRAGMA synchronous = NORMAL; CREATE TABLE t(id INTEGER PRIMARY KEY, v TEXT); SELECT maniac_retain('{retention}')"
    ))?;
    let start = Instant::now();
    let mut insert = connection.prepare("INSERT INTO t(v) VALUES ('abc')")?;
    let (tenth, mut course) = (inserts / 10, Vec::new());
    for tenths in 1..=10 {
        (0..tenth).try_for_each(|_| insert.execute([]).map(drop))?;
        course.push((tenths * tenth, size(&directory.join("long.maniac"))?));
    }
    let mut update = connection.prepare("UPDATE t SET v = ?1 WHERE id = ?2")?;
    (0..updates).try_for_each(|n| update.execute((n.to_string(), (n * 7919 % inserts + 1) as i64)).map(drop))?;
    let rate = (inserts + updates) as f64 / start.elapsed().as_secs_f64();
    let plain = "SELECT page_count * page_size FROM pragma_page_count, pragma_page_size";
    let plain = connection.query_row(plain, [], |row| row.get(0))?;
    Ok(Lived { commits: inserts + updates, rate, plain, course })
}

/// The same commits with a retention of one hour, as a process finds them whose clock is two hours
/// ahead.
fn hours_later() -> Outcome<String> {
    let mut table = Table::new(&[
        "one hour retained",
        "the directory at first",
        "two hours later, after `maniac_gc()`",
        "opening it",
        "its index",
    ]);
    for compression in ["none", "lz4"] {
        let directory = scratch()?;
        let (store, Lived { plain, .. }) =
            (directory.path().join("long.maniac"), live(directory.path(), compression, "1 hour")?);
        let times = |bytes: f64| format!("{} MB, {:.2}x", number(bytes / 1e6), bytes / plain);
        let at_first = times(size(&store)?);
        let mut later = Session::new(Kind::Sqlite, &Tools::find(), directory.path());
        later.set_clock("+2h");
        later.open("file:long.maniac?vfs=maniac")?;
        later.run("SELECT maniac_gc()")?;
        let (opened, index) = open(directory.path(), "long")?;
        let (opened, index) = (format!("{:.1} ms", opened * 1e3), format!("{:.2} MB", index / 1e6));
        table.row(&[compression, &at_first, &times(size(&store)?), &opened, &index]);
    }
    Ok(table.finish())
}

/// Nothing of the commits is retained.
fn long_life(compression: &str) -> Outcome<String> {
    let directory = scratch()?;
    let Lived { commits, rate, plain, course: sizes } = live(directory.path(), compression, "0")?;
    let store = directory.path().join("long.maniac");
    let left = size(&store)?;
    let (opened, index) = open(directory.path(), "long")?;
    let connection = Engine::Maniac.open(directory.path(), "long")?;
    let start = Instant::now();
    connection.query_row("SELECT maniac_gc()", [], |_| Ok(()))?;
    let gc = start.elapsed().as_secs_f64();
    let swept = size(&store)?;
    let start = Instant::now();
    let issues: i64 = connection.query_row("SELECT count(*) FROM maniac_fsck", [], |row| row.get(0))?;
    if issues > 0 {
        return Err(format!("{issues} corrupt locations").into());
    }
    let checked = start.elapsed().as_secs_f64();
    // A killed process leaves at most this much log after a timely checkpoint.
    connection
        .execute_batch(&format!("PRAGMA synchronous = OFF; SELECT maniac_retain('1 hour'); {}", UPDATE.repeat(TAIL)))?;
    drop(connection);
    let (opened_with_tail, index_with_tail) = open(directory.path(), "long")?;
    let times = |bytes: f64| format!("{} MB, {:.2}x", number(bytes / 1e6), bytes / plain);
    let commits = number(commits as f64);
    let mut table = Table::new(&[&format!("after {commits} commits of one row, nothing retained"), compression]);
    table.row(&["commits a second, NORMAL", &number(rate)]);
    table.row(&["the database as a plain file", &format!("{} MB", number(plain / 1e6))]);
    table.row(&["the directory, as the last connection left it", &times(left)]);
    table.row(&["the directory after `maniac_gc()`", &format!("{} (in {gc:.2} s)", times(swept))]);
    table.row(&["opening it, to the first answer", &format!("{:.1} ms", opened * 1e3)]);
    table.row(&["its index in memory", &format!("{:.2} MB", index / 1e6)]);
    let both = format!("{:.1} ms, {:.2} MB", opened_with_tail * 1e3, index_with_tail / 1e6);
    table.row(&[&format!("both, with {} commits after the checkpoint", number(TAIL as f64)), &both]);
    table.row(&["`maniac_fsck`", &format!("{checked:.2} s")]);
    let moments = sizes.iter().map(|(commits, _)| number(*commits as f64)).chain(["closed".to_string()]);
    let mut course = Table::of(once("MB in the directory, after commits".to_string()).chain(moments));
    course.add(
        once(compression.to_string())
            .chain(sizes.iter().map(|(_, bytes)| bytes).chain([&left]).map(|bytes| number(bytes / 1e6))),
    );
    Ok(format!("{}\n{}", table.finish(), course.finish()))
}

/// Bytes that a directory takes on the disk.
fn size(directory: &Path) -> Outcome<f64> {
    use std::os::unix::fs::MetadataExt;
    let mut bytes = 0.0;
    for entry in fs::read_dir(directory)? {
        let entry = entry?;
        bytes += match entry.file_type()?.is_dir() {
            true => size(&entry.path())?,
            // A checkpoint may just have removed it.
            false => entry.metadata().map_or(0.0, |file| file.blocks() as f64 * 512.0),
        };
    }
    Ok(bytes)
}

/// Seconds from nothing to the first answer, and the bytes of the index.
fn open(directory: &Path, name: &str) -> Outcome<(f64, f64)> {
    let (mut times, mut index) = (Vec::new(), 0.0);
    for _ in 0..9 {
        let start = Instant::now();
        let connection = Engine::Maniac.open(directory, name)?;
        connection.query_row("SELECT count(*) FROM sqlite_schema", [], |row| row.get::<_, i64>(0))?;
        times.push(start.elapsed().as_secs_f64());
        index = connection.query_row("SELECT index_bytes FROM maniac_store", [], |row| row.get::<_, i64>(0))? as f64;
    }
    Ok((median(&times), index))
}

/// Random updates, each its own transaction, of 100,000 rows of a kilobyte.
struct Writer {
    connection: Connection,
    rows: u64,
    dice: Dice,
}

impl Writer {
    fn new(engine: Engine, directory: &Path) -> Outcome<Writer> {
        let (connection, rows) = (engine.open(directory, "steady")?, 100_000 / scale());
        connection.execute_batch(&format!(
            "PRAGMA synchronous = FULL; CREATE TABLE t(id INTEGER PRIMARY KEY, n INTEGER, body TEXT);
             WITH RECURSIVE g(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM g WHERE i < {rows})
             INSERT INTO t SELECT i, i, printf('%01000d', i) FROM g;"
        ))?;
        Ok(Writer { connection, rows, dice: Dice::seeded(1) })
    }

    /// Milliseconds of each commit.
    fn commit(&mut self, count: u64) -> Outcome<Vec<f64>> {
        let mut update = self.connection.prepare_cached("UPDATE t SET n = n + 1 WHERE id = ?1")?;
        let mut times = Vec::new();
        for _ in 0..count {
            let start = Instant::now();
            update.execute([self.dice.below(self.rows) as i64 + 1])?;
            times.push(start.elapsed().as_secs_f64() * 1e3);
        }
        Ok(times)
    }
}

fn beside_checkpoints() -> Outcome<String> {
    let directory = scratch()?;
    let mut writer = Writer::new(Engine::Maniac, directory.path())?;
    let checkpoint = |connection: &Connection| connection.query_row("SELECT maniac_checkpoint()", [], |_| Ok(()));
    let (mut alone, mut usual, mut beside, mut made) = (Vec::new(), Vec::new(), Vec::new(), 0);
    for round in 0..ROUNDS {
        eprintln!("commits beside checkpoints, round {} of {ROUNDS}", round + 1);
        checkpoint(&writer.connection)?;
        alone.push(writer.commit(COMMITS / scale().min(10))?);
        // The next one is due in a hundred commits.
        usual.push(writer.commit(COMMITS / scale().min(10))?);
        let done = AtomicBool::new(false);
        let times = std::thread::scope(|scope| -> Outcome<Vec<f64>> {
            let other = Engine::Maniac.open(directory.path(), "steady")?;
            let checkpoints = scope.spawn(|| {
                let other = other;
                let mut made = 0;
                while !done.load(Relaxed) && checkpoint(&other).is_ok() {
                    made += 1;
                }
                made
            });
            let times = writer.commit(COMMITS / scale().min(10));
            done.store(true, Relaxed);
            made += checkpoints.join().expect("it makes checkpoints");
            times
        })?;
        beside.push(times);
    }
    let what = format!("single-row updates of {} MB, FULL", number(writer.rows as f64 / 1e3));
    drop(writer);
    let (count, mut written) = (30_000 / scale(), Vec::new());
    for engine in Engine::BOTH {
        eprintln!("bytes written, {engine:?}");
        let directory = scratch()?;
        let mut writer = Writer::new(engine, directory.path())?;
        let before = bytes_written()?;
        writer.commit(count)?;
        drop(writer);
        written.push((bytes_written()? - before) / count as f64);
    }
    let mut table =
        Table::new(&[&what, "without a checkpoint", "beside one that is due", "beside one after the other"]);
    for (name, percent) in [("median", 50.0), ("p99", 99.0), ("p99.9", 99.9)] {
        let of =
            |rounds: &[Vec<f64>]| median(&rounds.iter().map(|times| percentile(times, percent)).collect::<Vec<_>>());
        let alone = of(&alone);
        let times = |ms: f64| format!("{ms:.2} ms, {:.2}x", ms / alone);
        table.row(&[name, &format!("{alone:.2} ms"), &times(of(&usual)), &times(of(&beside))]);
    }
    Ok(format!(
        "## Beside checkpoints\n\nMedians of {ROUNDS} rounds, each with {} commits of each kind. In the \
         last column another connection makes one checkpoint after the other, {made} in all.\n\n{}\nWrite \
         amplification: such a commit changes a page of 4 KiB, and {} of them with the checkpoints that \
         come by themselves write {} KB each. SQLite in WAL mode writes {} KB each.\n",
        number((COMMITS / scale().min(10)) as f64),
        table.finish(),
        number(count as f64),
        number(written[1] / 1e3),
        number(written[0] / 1e3),
    ))
}

/// Bytes that this process has had written to disks so far.
fn bytes_written() -> Outcome<f64> {
    let text = fs::read_to_string("/proc/self/io")?;
    let line = text.lines().find_map(|line| line.strip_prefix("write_bytes: "));
    Ok(line.ok_or("/proc/self/io has no write_bytes")?.parse()?)
}

fn opening() -> Outcome<String> {
    let directory = scratch()?;
    let mut table = Table::new(&["database", "opening a store, to the first answer", "index in memory"]);
    let mut times = Vec::new();
    for (name, rows) in [("small", 1_000), ("large", 1_000_000 / scale()), ("huge", 10_000_000 / scale())] {
        eprintln!("a store of {} MB", rows / 1000);
        let connection = Engine::Maniac.open(directory.path(), name)?;
        connection.execute_batch("PRAGMA synchronous = OFF; CREATE TABLE t(id INTEGER PRIMARY KEY, body TEXT)")?;
        for first in (0..rows).step_by(500_000) {
            let last = rows.min(first + 500_000);
            connection.execute_batch(&format!(
                "WITH RECURSIVE g(i) AS (SELECT {first} + 1 UNION ALL SELECT i + 1 FROM g WHERE i < {last})
                 INSERT INTO t SELECT i, printf('%01000d', i) FROM g;"
            ))?;
        }
        // Pruning the log halves the disk use.
        connection.query_row("SELECT maniac_retain(0), maniac_gc()", [], |_| Ok(()))?;
        drop(connection);
        let (seconds, index) = open(directory.path(), name)?;
        times.push(seconds);
        let size = format!("{} MB", number(rows as f64 * 1030.0 / 1e6));
        table.row(&[&size, &format!("{:.2} ms", seconds * 1e3), &format!("{} KB", number(index / 1e3))]);
    }
    Ok(format!("## Opening\n\n{}\nThe last by the first: {:.2}x.\n", table.finish(), times[2] / times[0]))
}
