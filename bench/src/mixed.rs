//! A mixed load: one client commits without pause, another asks a mirror without pause. What each
//! of them does in a second, by the kind of the mirror.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use maniac_sql_tests::{Kind, Session, Tools, Value};
use rusqlite::{Connection, params};

use crate::engine::{Engine, scratch};
use crate::figures::{Table, number, percentile, spread};
use crate::{Outcome, scale};

const ROWS: u64 = 1_000_000;
const MILLISECONDS: u64 = 12_000;
const ROUNDS: usize = 3;
const QUESTION: &str = "SELECT c % 10 AS g, count(*), sum(a), avg(d) FROM orders GROUP BY 1 ORDER BY 3 DESC";
const QUICK: &str = ", batch_interval := '20 ms'";
const SLOW: &str = ", batch_interval := '100 ms'";
const LAKE: &str = ", lake := 'lake'";

/// Their names, DuckDB's threads (0 for the writer alone), and the parameters of `maniac_attach`.
const MIRRORS: [(&str, u32, &[&str]); 9] = [
    ("none", 0, &[]),
    ("native", 1, &[]),
    ("native, 2 threads", 2, &[]),
    ("native, batches of 20 ms", 1, &[QUICK]),
    ("native, batches of 100 ms", 1, &[SLOW]),
    ("tiered, all rows hot", 1, &[LAKE, ", hot_for := '24 hours'"]),
    ("tiered, all rows hot, batches of 20 ms", 1, &[LAKE, ", hot_for := '24 hours'", QUICK]),
    ("tiered, no row hot", 1, &[LAKE, ", hot_for := '0 seconds'"]),
    ("DuckLake", 1, &[LAKE]),
];

pub fn run() -> Outcome<String> {
    let (rows, time) = (ROWS / scale(), Duration::from_millis(MILLISECONDS / scale().min(4)));
    let mut rounds = MIRRORS.map(|_| Vec::new());
    for round in 1..=ROUNDS {
        for ((name, threads, parameters), measured) in MIRRORS.iter().zip(&mut rounds) {
            eprintln!("mixed: {name}, round {round} of {ROUNDS}");
            measured.push(measure(&parameters.concat(), *threads, rows, time)?);
        }
    }
    let mut table =
        Table::new(&["mirror", "transactions/s", "commit p99, ms", "queries/s", "lag p50, ms", "lag p99, ms"]);
    let seconds = (1..=time.as_secs()).map(|second| second.to_string());
    let mut course = Table::of(std::iter::once("greatest lag in ms, in second".to_string()).chain(seconds));
    for ((name, threads, _), rounds) in MIRRORS.iter().zip(&rounds) {
        let of = |figure: &dyn Fn(&Measured) -> f64| spread(&rounds.iter().map(figure).collect::<Vec<_>>());
        let asked = |figure: &dyn Fn(&Measured) -> f64| if *threads > 0 { of(figure) } else { String::new() };
        let lag = |measured: &Measured, percent| percentile(&measured.lags.concat(), percent);
        table.row(&[
            name,
            &of(&|measured| measured.commits.len() as f64 / time.as_secs_f64()),
            &of(&|measured| percentile(&measured.commits, 99.0)),
            &asked(&|measured| measured.lags.concat().len() as f64 / time.as_secs_f64()),
            &asked(&|measured| lag(measured, 50.0)),
            &asked(&|measured| lag(measured, 99.0)),
        ]);
        if *threads > 0 {
            let greatest = |lags: &Vec<f64>| lags.iter().copied().reduce(f64::max).map(number).unwrap_or_default();
            course.add(std::iter::once(name.to_string()).chain(rounds[0].lags.iter().map(greatest)));
        }
    }
    Ok(format!(
        "## A mixed load on two cores\n\nOne client commits transactions of an INSERT and an UPDATE into a table of {} rows \
         for {} s, synchronous FULL; another asks `{QUESTION}` without pause, and after each answer for `lag_ms`. DuckDB has \
         one thread unless it says so. Medians of {ROUNDS} rounds, with the least and the greatest.\n\n{}\nThe first round:\n\n{}\n",
        number(rows as f64),
        time.as_secs_f64(),
        table.finish(),
        course.finish()
    ))
}

#[derive(Default)]
struct Measured {
    /// Milliseconds of each transaction.
    commits: Vec<f64>,
    /// In milliseconds after each answer, second by second.
    lags: Vec<Vec<f64>>,
}

fn measure(parameters: &str, threads: u32, rows: u64, time: Duration) -> Outcome<Measured> {
    let directory = scratch()?;
    let writer = Engine::Maniac.open(directory.path(), "shop")?;
    writer.execute_batch(&format!(
        "PRAGMA synchronous = FULL; CREATE TABLE orders(id INTEGER PRIMARY KEY, c INT, a REAL, d INT); \
         WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < {rows}) \
         INSERT INTO orders SELECT i, i % 1000, i * 0.5, i % 365 FROM n"
    ))?;
    let mut duckdb = if threads > 0 { Some(attach(directory.path(), parameters, threads)?) } else { None };
    let stop = AtomicBool::new(false);
    let measured = std::thread::scope(|scope| -> Outcome<Measured> {
        let stop = &stop;
        let writing = scope.spawn(move || write(&writer, rows, time, stop));
        let mut measured = Measured::default();
        let asked = duckdb.as_mut().map(|(duckdb, question)| ask(duckdb, question, time, &mut measured));
        if asked.as_ref().is_some_and(Result::is_err) {
            stop.store(true, Ordering::Relaxed);
        }
        measured.commits = writing.join().map_err(|_| "the writer panicked")??;
        asked.transpose()?;
        Ok(measured)
    })?;
    if let Some((duckdb, _)) = &mut duckdb {
        duckdb.exit()?;
    }
    Ok(measured)
}

fn attach(directory: &std::path::Path, parameters: &str, threads: u32) -> Outcome<(Session, String)> {
    let tools = Tools::find();
    let mut duckdb = Session::new(Kind::Duckdb, &tools, directory);
    duckdb.open("olap.db")?;
    if parameters.contains(LAKE) {
        let ducklake = tools.ducklake.display();
        duckdb.run(&format!("LOAD '{ducklake}'; ATTACH 'ducklake:lake.ducklake' AS lake (DATA_PATH 'files')"))?;
    }
    let schema = if parameters == LAKE { "lake.shop" } else { "shop" };
    duckdb.run(&format!("SET threads = {threads}; CALL maniac_attach('shop.maniac'{parameters})"))?;
    Ok((duckdb, QUESTION.replace("FROM orders", &format!("FROM {schema}.orders"))))
}

fn ask(duckdb: &mut Session, question: &str, time: Duration, measured: &mut Measured) -> Outcome<()> {
    let start = Instant::now();
    let question = format!("{question}; SELECT lag_ms FROM maniac_status()");
    measured.lags = vec![Vec::new(); time.as_secs() as usize];
    while let Some(lags) = measured.lags.get_mut(start.elapsed().as_secs() as usize) {
        let Some(Value::Integer(lag)) = duckdb.run(&question)?.concat().pop() else {
            return Err("no lag is reported".into());
        };
        lags.push(lag.parse()?);
    }
    Ok(())
}

/// Transactions until the time is over, each with the milliseconds that it took.
fn write(writer: &Connection, rows: u64, time: Duration, stop: &AtomicBool) -> Result<Vec<f64>, rusqlite::Error> {
    let mut insert = writer.prepare("INSERT INTO orders(c, a, d) VALUES (?, ?, ?)")?;
    let mut update = writer.prepare("UPDATE orders SET a = a + 1 WHERE id = ?")?;
    let (mut begin, mut commit) = (writer.prepare("BEGIN IMMEDIATE")?, writer.prepare("COMMIT")?);
    let (start, mut took) = (Instant::now(), Vec::new());
    let mut random = 1_u64;
    while start.elapsed() < time && !stop.load(Ordering::Relaxed) {
        // A multiplicative generator: any spread of keys will do.
        random = random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        let key = (random >> 33) as i64;
        let one = Instant::now();
        begin.execute([])?;
        insert.execute(params![key % 1000, (key % 10_000) as f64 / 100.0, key % 365])?;
        update.execute(params![key % rows as i64 + 1])?;
        commit.execute([])?;
        took.push(one.elapsed().as_secs_f64() * 1000.0);
    }
    Ok(took)
}
