//! What a million changes cost the lake of a tiered mirror: bytes that are written, and requests to
//! S3.

use std::time::{Duration, Instant};

use maniac_sql_tests::dice::Dice;
use maniac_sql_tests::faulty::Proxy;
use maniac_sql_tests::{Kind, Session, Tools, lakes};

use crate::engine::{Engine, scratch};
use crate::figures::{Table, number};
use crate::{Outcome, scale};

const ROWS: u64 = 5_000_000;
const FLUSHES: u64 = 50;
/// As many as make a flush due.
const ROWS_OF_FLUSH: u64 = 20_000;
const FLUSHES_OF_MAINTENANCE: u64 = 10;
const ROWID: &str = "INTEGER PRIMARY KEY";
const TEXT: &str = "TEXT PRIMARY KEY DEFAULT (hex(randomblob(8)))";

struct Case {
    changes: &'static str,
    /// The declaration of the key.
    key: &'static str,
    updates: bool,
    /// Only cold files are in S3.
    is_cold: bool,
}

const CASES: [Case; 5] = [
    Case { changes: "new rows", key: ROWID, updates: false, is_cold: false },
    Case { changes: "new rows", key: ROWID, updates: false, is_cold: true },
    Case { changes: "random updates", key: ROWID, updates: true, is_cold: false },
    Case { changes: "random updates", key: ROWID, updates: true, is_cold: true },
    Case { changes: "random updates, a text as the key", key: TEXT, updates: true, is_cold: false },
];

pub fn run() -> Outcome<String> {
    let (rows, flushes) = (ROWS / scale(), FLUSHES / scale().min(5));
    let head =
        ["changes", "in S3", "s", "flushed, MB", "compacted, MB", "amplification", "files", "PUT, POST", "GET, HEAD"];
    let mut table = Table::new(&head);
    for (folder, case) in CASES.iter().enumerate() {
        let place = if case.is_cold { "files that maintenance finds" } else { "the whole lake" };
        eprintln!("tiers: {}, {place}", case.changes);
        let figures = measure(rows, flushes, case, folder)?;
        table.add([case.changes.to_string(), place.to_string()].into_iter().chain(figures.map(number)));
    }
    Ok(format!(
        "## The lake of a tiered mirror\n\nA table of {} rows, of which none is hot, and {} changes.\n\
         A flush comes after each {}, and maintenance after each {FLUSHES_OF_MAINTENANCE} flushes.\n\
         Amplification is all bytes that are written by those that flushes write.\n\
         The S3 server is on the same machine. Files are those of rows at the end.\n\n{}",
        number(rows as f64),
        number((flushes * ROWS_OF_FLUSH) as f64),
        number(ROWS_OF_FLUSH as f64),
        table.finish()
    ))
}

fn measure(rows: u64, flushes: u64, case: &Case, folder: usize) -> Outcome<[f64; 7]> {
    let Case { key, updates, is_cold, .. } = *case;
    let (directory, tools, (server, bucket)) = (scratch()?, Tools::find(), lakes::s3()?);
    let proxy = Proxy::before(server, 0)?;
    let writer = Engine::Maniac.open(directory.path(), "shop")?;
    let insert = |count: u64| {
        format!(
            "INSERT INTO t(n, payload) WITH RECURSIVE s(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM s WHERE i < {count}) \
             SELECT abs(random() % 1000), hex(randomblob(8)) FROM s"
        )
    };
    writer.execute_batch(&format!(
        "PRAGMA synchronous = OFF; PRAGMA cache_size = -500000; CREATE TABLE t(id {key}, n INTEGER, payload TEXT)"
    ))?;
    writer.execute_batch(&insert(rows))?;
    let url = format!("s3://{bucket}/tiers-{folder}");
    let (data, cold) = if is_cold {
        ("files", format!(", cold_after := '0 seconds', cold_path := '{url}'"))
    } else {
        (&*url, String::new())
    };
    let mut duckdb = Session::new(Kind::Duckdb, &tools, directory.path());
    duckdb.set_timeout(Duration::from_secs(600));
    duckdb.open("olap.db")?;
    duckdb.run(&format!(
        "LOAD '{}'; LOAD '{}'; CREATE SECRET (TYPE s3, KEY_ID 'test', SECRET 'test', ENDPOINT '{}', USE_SSL false, \
         URL_STYLE 'path', REGION 'us-east-1'); ATTACH 'ducklake:lake.ducklake' AS lake (DATA_PATH '{data}/'); \
         CALL maniac_attach('shop.maniac', lake := 'lake', hot_for := '0 seconds', maintenance_interval := 0{cold}); \
         CALL maniac_maintain('shop')",
        tools.ducklake.display(),
        tools.duckdb_tool("httpfs").display(),
        proxy.address
    ))?;
    drop(proxy.requests());
    let (mut dice, mut took) = (Dice::seeded(1), Duration::ZERO);
    let mut update = writer.prepare("UPDATE t SET n = n + 1 WHERE rowid = ?1")?;
    for flush in 1..=flushes {
        writer.execute_batch("BEGIN")?;
        match updates {
            true => (0..ROWS_OF_FLUSH).try_for_each(|_| update.execute([dice.below(rows) as i64 + 1]).map(drop))?,
            false => writer.execute_batch(&insert(ROWS_OF_FLUSH))?,
        }
        writer.execute_batch("COMMIT")?;
        let start = Instant::now();
        duckdb.run("CALL maniac_flush('shop')")?;
        if flush % FLUSHES_OF_MAINTENANCE == 0 {
            duckdb.run("CALL maniac_maintain('shop')")?;
        }
        took += start.elapsed();
    }
    let requests = proxy.requests();
    let count = |methods: [&str; 2]| {
        requests.iter().filter(|line| methods.iter().any(|name| line.starts_with(name))).count() as f64
    };
    let sums =
        duckdb.run("SELECT sum(flushed_bytes), sum(compacted_bytes), sum(files) FROM maniac_tiers('shop')")?.concat();
    let sums = sums.iter().map(|sum| sum.to_string().parse()).collect::<Result<Vec<f64>, _>>()?;
    duckdb.exit()?;
    let [flushed, compacted, files] = sums[..] else { return Err("maniac_tiers returns nothing".into()) };
    let (written, read) = (count(["PUT", "POST"]), count(["GET", "HEAD"]));
    Ok([took.as_secs_f64(), flushed / 1e6, compacted / 1e6, (flushed + compacted) / flushed, files, written, read])
}
