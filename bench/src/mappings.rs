//! What mappings cost a mirror that follows a writer which never rests, and how long it stands
//! still when one changes.

use std::time::{Duration, Instant};

use maniac_sql_tests::{Kind, Session, Tools};
use rusqlite::Connection;

use crate::engine::{Engine, scratch};
use crate::figures::{Table, median, number, percentile};
use crate::{Outcome, scale};

const TABLES: usize = 5;
const ROUNDS: usize = 3;
const WRITING_MS: u64 = 3_000;
const ROWS: u64 = 5_000_000;
const MAPPING: &str = "exclude_columns := ['note'], rename := {id: 'order_id'}, computed := {day: 'created::DATE'}, \
                       filter := 'amount > 0'";
const ROW: &str = "NULL, 'a note of some length', '2026-01-31 10:15', abs(random() % 100)";

pub fn run() -> Outcome<String> {
    let mut rates = Table::new(&["mirror", "plain, rows/s", "mapped, rows/s", "ratio"]);
    let mut changes =
        Table::new(&["mirror", "`maniac_map`, ms", "`maniac_evolve`, ms", "delay p50, ms", "longest, ms"]);
    for (name, options) in [("native", ""), ("DuckLake", ", lake := 'lake'")] {
        eprintln!("mappings: {name}");
        let (mut plain, mut mapped) = (Vec::new(), Vec::new());
        for _ in 0..ROUNDS {
            plain.push(rate(options, 0)?);
            mapped.push(rate(options, TABLES)?);
        }
        let (plain, mapped) = (median(&plain), median(&mapped));
        rates.row(&[name, &number(plain), &number(mapped), &format!("{:.2}", mapped / plain)]);
        let [at_once, evolving, usual, longest] = change(options)?.map(|seconds| number(seconds * 1e3));
        changes.row(&[name, &at_once, &evolving, &usual, &longest]);
    }
    Ok(format!(
        "## Mappings\n\nOne writer, synchronous NORMAL, each transaction a row in each of {TABLES} tables; until the mirror has \
         them all. Each table is mapped with `{MAPPING}`. Medians of {ROUNDS}.\n\n{}\nAnother mapping for {} rows. During \
         `maniac_map` nothing is applied. The delays are those of commits during `maniac_evolve`.\n\n{}\n",
        rates.finish(),
        number((ROWS / scale()) as f64),
        changes.finish()
    ))
}

fn mirror(directory: &std::path::Path, options: &str, rows: u64) -> Outcome<(Connection, Session)> {
    let (tools, writer) = (Tools::find(), Engine::Maniac.open(directory, "shop")?);
    for n in 0..TABLES {
        writer.execute_batch(&format!(
            "CREATE TABLE t{n}(id INTEGER PRIMARY KEY, note TEXT, created TEXT, amount INTEGER)"
        ))?;
    }
    writer.execute_batch(&format!(
        "PRAGMA synchronous = NORMAL; \
         INSERT INTO t0 WITH n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < {rows}) SELECT {ROW} FROM n"
    ))?;
    let mut duckdb = Session::new(Kind::Duckdb, &tools, directory);
    duckdb.open("olap.db")?;
    duckdb.run(&format!("LOAD '{}'; ATTACH 'ducklake:lake.ducklake' AS lake", tools.ducklake.display()))?;
    duckdb.run(&format!("CALL maniac_attach('shop.maniac'{options})"))?;
    Ok((writer, duckdb))
}

/// Rows in a second, with so many mapped tables.
fn rate(options: &str, mapped: usize) -> Outcome<f64> {
    let directory = scratch()?;
    let (writer, mut duckdb) = mirror(directory.path(), options, 1)?;
    for n in 0..mapped {
        duckdb.run(&format!("CALL maniac_map('shop', 't{n}', {MAPPING})"))?;
    }
    let inserts = (0..TABLES).map(|n| format!("INSERT INTO t{n} VALUES ({ROW})"));
    let statements = ["BEGIN".to_string()].into_iter().chain(inserts).chain(["COMMIT".to_string()]);
    let mut statements = statements.map(|sql| writer.prepare(&sql)).collect::<Result<Vec<_>, _>>()?;
    let (start, mut rows) = (Instant::now(), 0);
    while start.elapsed() < Duration::from_millis(WRITING_MS / scale()) {
        statements.iter_mut().try_for_each(|statement| statement.execute([]).map(drop))?;
        rows += TABLES;
    }
    duckdb.run("CALL maniac_wait('shop')")?;
    Ok(rows as f64 / start.elapsed().as_secs_f64())
}

/// Seconds of `maniac_map`, of an evolution, and of the median and the longest delay meanwhile.
fn change(options: &str) -> Outcome<[f64; 4]> {
    let directory = scratch()?;
    let (writer, mut duckdb) = mirror(directory.path(), options, ROWS / scale())?;
    let start = Instant::now();
    duckdb.run(&format!("CALL maniac_map('shop', 't0', {MAPPING})"))?;
    let (at_once, start, mut delays) = (start.elapsed(), Instant::now(), Vec::new());
    duckdb.run(&format!("CALL maniac_evolve('shop', 't0', target := 'facts', {MAPPING})"))?;
    loop {
        // The status waits for a step too, and so it counts.
        writer.execute_batch(&format!("INSERT INTO t0 VALUES ({ROW})"))?;
        let committed = Instant::now();
        let state = duckdb.run("SELECT state FROM maniac_evolve_status('shop')")?[0][0].to_string();
        duckdb.run("CALL maniac_wait('shop')")?;
        delays.push(committed.elapsed().as_secs_f64());
        match state.as_str() {
            "Done" => break,
            "Failed" => return Err("the evolution has failed".into()),
            _ => {}
        }
    }
    Ok([at_once.as_secs_f64(), start.elapsed().as_secs_f64(), median(&delays), percentile(&delays, 100.0)])
}
