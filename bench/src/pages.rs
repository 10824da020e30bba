//! Checkpointed pages: reading them from packs, however they are stored, against stock SQLite in
//! WAL mode; and what encryption costs those who write. Everything is in the system's cache, and
//! what counts is the processor's time: that of a thread is the same beside others.

use maniac_sql_tests::dice::Dice;
use rusqlite::{Connection, params};
use rustix::time::ClockId;

use crate::engine::{Engine, scratch};
use crate::figures::{Table, median, number, processor_seconds};
use crate::{Outcome, scale};

const ROUNDS: usize = 7;
/// The sides take so many turns at each piece of work: a machine's speed changes from one second to
/// the next.
const TURNS: u64 = 20;
const NOTE: &str = "a note of some sixty bytes, as long as an address or a short comment";

/// What is compared, and which of them it is held against beside stock SQLite.
const SIDES: &[(&str, Engine, &str, usize)] = &[
    ("SQLite WAL", Engine::Stock, "", 0),
    ("plain", Engine::Maniac, "&compression=none", 1),
    ("LZ4", Engine::Maniac, "&compression=lz4", 1),
    ("Zstandard", Engine::Maniac, "&compression=zstd", 1),
    ("plain, encrypted", Engine::Maniac, "&compression=none&keyfile=key", 1),
    ("LZ4, encrypted", Engine::Maniac, "&compression=lz4&keyfile=key", 2),
    ("Zstandard, encrypted", Engine::Maniac, "&compression=zstd&keyfile=key", 3),
];

struct Side {
    name: String,
    stored: f64,
    measured: [Vec<f64>; MEASURED.len()],
}

/// One side in one round.
struct Work {
    reader: Connection,
    writer: Connection,
    rows: u64,
    dice: Dice,
}

/// Does the work of a turn, and gives how many units that was.
type Turn = fn(&mut Work, u64) -> Outcome<u64>;

/// What is measured, in the order of `Side::measured`.
const MEASURED: [(&str, Turn); 6] = [
    ("point reads/s", points),
    ("scanned rows/s", scan),
    ("single-row commits/s, NORMAL", |work, _| commits(work, "NORMAL", 20_000)),
    ("single-row commits/s, FULL", |work, _| commits(work, "FULL", 2_000)),
    ("inserted rows/s", bulk),
    ("single-row updates/s, NORMAL", updates),
];

pub fn run() -> Outcome<String> {
    let directory = scratch()?;
    let rows = 1_000_000 / scale();
    let key = directory.path().join("key");
    std::fs::write(&key, [7; 32])?;
    let open = |side: usize, name: &str| {
        let (_, engine, parameters, _) = SIDES[side];
        engine.open_with(directory.path(), name, &parameters.replace("=key", &format!("={}", key.display())))
    };
    let mut sides = Vec::new();
    for (side, (_, engine, ..)) in SIDES.iter().enumerate() {
        let name = format!("side{side}");
        let connection = open(side, &name)?;
        fill(&connection, "orders", rows)?;
        let stored = match engine {
            Engine::Stock => {
                connection.query_row("PRAGMA wal_checkpoint(TRUNCATE)", [], |_| Ok(()))?;
                std::fs::metadata(directory.path().join(format!("{name}.db")))?.len() as f64
            }
            Engine::Maniac => {
                checkpoint(&connection)?;
                connection.query_row("SELECT pack_bytes FROM maniac_store", [], |row| row.get(0))?
            }
        };
        sides.push(Side { name, stored, measured: [const { Vec::new() }; MEASURED.len()] });
    }
    for round in 0..ROUNDS {
        eprintln!("pages: round {} of {ROUNDS}", round + 1);
        let begin = |side: usize| {
            let (reader, writer) = (open(side, &sides[side].name)?, open(side, &format!("writes{side}-{round}"))?);
            writer.execute_batch("CREATE TABLE t(id INTEGER PRIMARY KEY, customer INTEGER, amount REAL, note TEXT)")?;
            Ok(Work { reader, writer, rows, dice: Dice::seeded(round as u64) })
        };
        let mut works = (0..sides.len()).map(begin).collect::<Outcome<Vec<Work>>>()?;
        for (what, (_, work)) in MEASURED.iter().enumerate() {
            let mut done = vec![(0, 0.0); sides.len()];
            for turn in 0..TURNS {
                // The order changes from turn to turn.
                for side in (0..sides.len()).map(|n| (n + turn as usize) % SIDES.len()) {
                    let start = processor_seconds(ClockId::ThreadCPUTime);
                    done[side].0 += work(&mut works[side], turn)?;
                    done[side].1 += processor_seconds(ClockId::ThreadCPUTime) - start;
                }
            }
            sides
                .iter_mut()
                .zip(done)
                .for_each(|(side, (units, seconds))| side.measured[what].push(units as f64 / seconds));
        }
    }
    let mut table = Table::new(&["", "", "median", "against SQLite", "against the same unencrypted or uncompressed"]);
    for (what, (name, _)) in MEASURED.iter().enumerate() {
        let medians: Vec<f64> = sides.iter().map(|side| median(&side.measured[what])).collect();
        for (side, (label, _, _, against)) in SIDES.iter().enumerate() {
            let ratio = |other: usize| {
                let rounds = sides[side].measured[what].iter().zip(&sides[other].measured[what]);
                format!("{:.2}x", median(&rounds.map(|(own, other)| own / other).collect::<Vec<_>>()))
            };
            table.row(&[name, label, &number(medians[side]), &ratio(0), &ratio(*against)]);
        }
    }
    let mut sizes = Table::new(&["", "MB", "against the plain file"]);
    for (side, (label, ..)) in sides.iter().zip(SIDES) {
        sizes.row(&[label, &number(side.stored / 1e6), &format!("{:.2}", side.stored / sides[0].stored)]);
    }
    Ok(format!(
        "## Pages at rest\n\n{} rows, read from checkpoints in the system's cache; by the working thread's processor time. \
         Medians of {ROUNDS} rounds, in which all sides take turns; higher is better.\n\n{}\n{}\n",
        number(rows as f64),
        table.finish(),
        sizes.finish()
    ))
}

fn fill(connection: &Connection, table: &str, rows: u64) -> Outcome<()> {
    connection.execute_batch(&format!(
        "CREATE TABLE {table}(id INTEGER PRIMARY KEY, customer INTEGER, amount REAL, note TEXT);
         INSERT INTO {table} WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < {rows})
           SELECT i, i * 7919 % 100000, i / 8.0, 'note ' || (i * 7919 % 1000003) || ' of ' || hex(i * 104729) || ', {NOTE}' FROM n"
    ))?;
    Ok(())
}

fn points(work: &mut Work, _: u64) -> Outcome<u64> {
    let count = 100_000 / TURNS / scale();
    let mut select = work.reader.prepare("SELECT amount FROM orders WHERE id = ?1")?;
    for _ in 0..count {
        let id = work.dice.below(work.rows) as i64 + 1;
        let amount: f64 = select.query_row([id], |row| row.get(0))?;
        assert_eq!(amount, id as f64 / 8.0, "the row that was asked for");
    }
    Ok(count)
}

/// All of the table, in every fourth turn.
fn scan(work: &mut Work, turn: u64) -> Outcome<u64> {
    if !turn.is_multiple_of(4) {
        return Ok(0);
    }
    let sum: i64 = work.reader.query_row("SELECT sum(customer) FROM orders", [], |row| row.get(0))?;
    assert!(sum > 0);
    Ok(work.rows)
}

fn commits(work: &mut Work, synchronous: &str, all: u64) -> Outcome<u64> {
    work.writer.pragma_update(None, "synchronous", synchronous)?;
    let count = all / TURNS / scale();
    let mut insert = work.writer.prepare("INSERT INTO t(customer, amount, note) VALUES (?1, ?2, ?3)")?;
    for n in 0..count {
        insert.execute(params![(n % 1000) as i64, n as f64 / 8.0, NOTE])?;
    }
    Ok(count)
}

fn bulk(work: &mut Work, turn: u64) -> Outcome<u64> {
    let rows = work.rows / 5 / TURNS;
    fill(&work.writer, &format!("orders{turn}"), rows).map(|()| rows)
}

/// Of the rows that `bulk` has inserted.
fn updates(work: &mut Work, turn: u64) -> Outcome<u64> {
    work.writer.pragma_update(None, "synchronous", "NORMAL")?;
    let count = 10_000 / TURNS / scale();
    let mut update = work.writer.prepare(&format!("UPDATE orders{turn} SET amount = amount + 1 WHERE id = ?1"))?;
    for _ in 0..count {
        update.execute([work.dice.below(work.rows / 5 / TURNS) as i64 + 1])?;
    }
    Ok(count)
}

/// Waits for a checkpoint of the head. The store may already be writing an older one.
fn checkpoint(store: &Connection) -> Outcome<()> {
    let head: i64 = store.query_row("SELECT latest_version FROM maniac_store", [], |row| row.get(0))?;
    let behind = "SELECT coalesce(checkpoint_version, 0) < ?1 FROM maniac_store";
    while store.query_row(behind, [head], |row| row.get(0))? {
        store.query_row("SELECT maniac_checkpoint()", [], |_| Ok(()))?;
        std::thread::sleep(std::time::Duration::from_millis(20));
    }
    Ok(())
}
