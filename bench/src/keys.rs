//! What a mirror pays for the kind of a table's key, and for a history table.

use std::path::Path;
use std::time::{Duration, Instant};

use maniac_sql_tests::dice::Dice;
use maniac_sql_tests::{Kind, Session, Tools};

use crate::engine::{Engine, scratch};
use crate::figures::{Table, median, number};
use crate::{Outcome, scale};

const ROWS: u64 = 3_000_000;
/// Each kind of key has a name, column definitions, a table constraint, and its values for row `i`.
const KEYS: [(&str, &str, &str, &str); 3] = [
    ("integer", "id INTEGER PRIMARY KEY", "", "i"),
    ("UUID as text", "id TEXT PRIMARY KEY NOT NULL", "", "lower(hex(randomblob(18)))"),
    (
        "two integers",
        "tenant INT NOT NULL, id INT NOT NULL",
        ", PRIMARY KEY (tenant, id)",
        "i % 997, i * 7919 % 100000007",
    ),
];
const TARGETS: [(&str, &str); 3] =
    [("native", ""), ("tiered", ", lake := 'lake', hot_for := '24 hours'"), ("DuckLake", ", lake := 'lake'")];
const SINGLE_UPDATES: usize = 50;
const COMMITS_PER_SECOND: u32 = 200;
const STREAM_SECONDS: u32 = 3;
const BACKLOG_COMMITS: u64 = 50_000;
const MAPPINGS: [(&str, &str); 3] = [
    ("none", ""),
    ("`history_table`", ", history_table := 'h'"),
    ("`soft_delete_table`", ", soft_delete_table := 'h'"),
];

pub fn run() -> Outcome<String> {
    let rows = ROWS / scale();
    Ok(format!(
        "## Kinds of keys\n\nA table of {} rows, and one DuckDB thread. {SINGLE_UPDATES} commits each update one random\n\
         row. Their times are from the commit until `maniac_wait` returns: the median of the last 10, and the\n\
         maximum. Then a writer makes {COMMITS_PER_SECOND} such commits a second; the lag is the median of `lag_ms`.\n\n{}\n\
         A mapped table of 1,000 rows applies a backlog of {} commits, each of which updates one row.\n\n{}",
        number(rows as f64),
        measure_keys(rows)?,
        number((BACKLOG_COMMITS / scale()) as f64),
        measure_histories()?
    ))
}

fn attach(directory: &Path, name: &str, options: &str) -> Outcome<Session> {
    let tools = Tools::find();
    let mut duckdb = Session::new(Kind::Duckdb, &tools, directory);
    duckdb.set_timeout(Duration::from_secs(600));
    duckdb.open(&format!("host_{name}.db"))?;
    duckdb.run(&format!(
        "SET threads = 1; LOAD '{}'; ATTACH 'ducklake:{name}.ducklake' AS lake (DATA_PATH '{name}_files'); \
         CALL maniac_attach('shop.maniac'{options})",
        tools.ducklake.display()
    ))?;
    Ok(duckdb)
}

fn measure_keys(rows: u64) -> Outcome<String> {
    let mut table = Table::new(&["key", "target", "one row, ms", "of the integer key's", "maximum, ms", "lag, ms"]);
    let mut of_integers = Vec::new();
    for (key, columns, constraint, values) in KEYS {
        let (directory, mut dice) = (scratch()?, Dice::seeded(1));
        let writer = Engine::Maniac.open(directory.path(), "shop")?;
        writer.execute_batch(&format!(
            "PRAGMA cache_size = -500000; CREATE TABLE t({columns}, amount INT, state TEXT, note TEXT{constraint}); \
             INSERT INTO t WITH RECURSIVE s(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM s WHERE i < {rows}) \
               SELECT {values}, i % 1000, 'state' || (i % 5), 'note ' || i FROM s"
        ))?;
        writer.query_row("SELECT maniac_checkpoint()", [], |_| Ok(()))?;
        let mut update =
            || writer.execute("UPDATE t SET amount = amount + 1 WHERE rowid = ?", [dice.below(rows) as i64 + 1]);
        for (index, (target, options)) in TARGETS.into_iter().enumerate() {
            eprintln!("keys: {key}, {target}");
            let (mut duckdb, mut waits, mut lags) =
                (attach(directory.path(), target, options)?, Vec::new(), Vec::new());
            for _ in 0..SINGLE_UPDATES {
                update()?;
                let start = Instant::now();
                duckdb.run("CALL maniac_wait('shop')")?;
                waits.push(start.elapsed().as_secs_f64() * 1e3);
            }
            let start = Instant::now();
            for commit in 1..=COMMITS_PER_SECOND * STREAM_SECONDS {
                update()?;
                std::thread::sleep(
                    (Duration::from_secs(commit.into()) / COMMITS_PER_SECOND).saturating_sub(start.elapsed()),
                );
                if commit % 19 == 0 {
                    lags.push(duckdb.run("SELECT ifnull(lag_ms, 0) FROM maniac_status()")?[0][0].to_string().parse()?);
                }
            }
            duckdb.exit()?;
            let one_row = median(&waits[SINGLE_UPDATES - 10..]);
            of_integers.push(one_row);
            let figures = [one_row, one_row / of_integers[index], waits.into_iter().fold(0.0, f64::max), median(&lags)];
            table.add([key, target].map(String::from).into_iter().chain(figures.map(number)));
        }
    }
    Ok(table.finish())
}

fn measure_histories() -> Outcome<String> {
    let mut table = Table::new(&["history", "target", "commits a second", "of the rate without"]);
    for (target, options) in [TARGETS[0], TARGETS[2]] {
        let mut rates = Vec::new();
        for (history, mapping) in MAPPINGS {
            let (directory, commits) = (scratch()?, BACKLOG_COMMITS / scale());
            let writer = Engine::Maniac.open(directory.path(), "shop")?;
            writer.execute_batch(
                "PRAGMA synchronous = OFF; CREATE TABLE t(id INTEGER PRIMARY KEY, n INT, x INT); \
                 INSERT INTO t WITH RECURSIVE s(i) AS (SELECT 0 UNION ALL SELECT i + 1 FROM s WHERE i < 999) SELECT i, 0, 0 FROM s",
            )?;
            let mut duckdb = attach(directory.path(), target, options)?;
            duckdb.run(&format!(
                "CALL maniac_map('shop', 't', exclude_columns := ['x']{mapping}); CALL maniac_pause('shop')"
            ))?;
            for commit in 0..commits {
                writer.execute("UPDATE t SET n = n + 1 WHERE id = ?", [(commit * 7 % 1000) as i64])?;
            }
            let start = Instant::now();
            duckdb.run("CALL maniac_resume('shop'); CALL maniac_wait('shop', timeout := '600 seconds')")?;
            let rate = commits as f64 / start.elapsed().as_secs_f64();
            duckdb.exit()?;
            rates.push(rate);
            table.row(&[history, target, &number(rate), &number(rate / rates[0])]);
        }
    }
    Ok(table.finish())
}
