//! What materialized views cost a mirror, against computing them again at each batch.
//!
//! First a view that joins and sums two tables, under single-row commits. Then five views that sum
//! one large table, under batches of many rows. pg_ivm does the same beside them.

use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use maniac_sql_tests::dice::Dice;
use maniac_sql_tests::{Kind, Session, Tools};
use rusqlite::Connection;

use crate::engine::{Engine, scratch};
use crate::figures::{Table, median, number, percentile};
use crate::pg_ivm::PgIvm;
use crate::{Outcome, scale};

const ORDERS: u64 = 1_000_000;
const ITEMS_PER_ORDER: u64 = 3;
const PER_SECOND: u64 = 200;
const COMMITS: u64 = 2_000;

const FACTS: &str = "SELECT o.id, o.customer_id, sum(i.quantity) AS items, sum(i.quantity * i.price) AS amount \
                     FROM orders o LEFT JOIN order_items i ON i.order_id = o.id GROUP BY ALL";

const SALES: u64 = 5_000_000;
const BATCHES: &[(u64, usize)] = &[(1_000, 9), (20_000, 3)];
const UPDATE_SALES: &str = "UPDATE sales SET amount = amount + 1, region = (region + 1) % 50 WHERE id";
/// What the views over `sales` are grouped by.
const GROUPS: [&str; 5] = ["region", "customer", "product", "day", "region, day"];

const TARGETS: [(&str, &str, &str); 2] = [("native", "shop", ""), ("DuckLake", "lake.shop", ", lake := 'lake'")];

pub fn run() -> Outcome<String> {
    let mut joined = Table::new(&[
        "mirror",
        "tables alone (p50; p99)",
        "with the view (p50; p99)",
        "the view adds (p50)",
        "the view recomputed",
        "ratio",
    ]);
    let mut summed = Table::new(&[
        "mirror",
        "rows in a batch",
        "table alone",
        "with five views",
        "the views add",
        "recomputed",
        "ratio",
    ]);
    let ms = |seconds: f64| format!("{} ms", number(seconds * 1e3));
    for target in TARGETS.map(Some).into_iter().chain([None]) {
        let name = target.map_or("pg_ivm", |(name, ..)| name);
        eprintln!("views: a join, {name}");
        let Joined { alone, viewed, recomputed } =
            target.map_or_else(join_in_peer, |(_, schema, options)| join(schema, options))?;
        let added = median(&viewed) - median(&alone);
        let both = |delays: &[f64]| format!("{}; {}", ms(median(delays)), ms(percentile(delays, 99.0)));
        joined.row(&[name, &both(&alone), &both(&viewed), &ms(added), &ms(recomputed), &ratio(recomputed, added)]);
        eprintln!("views: five sums, {name}");
        let batches = target.map_or_else(sums_in_peer, |(_, schema, options)| sums(schema, options))?;
        for Summed { rows, alone, viewed, recomputed } in batches {
            let added = viewed - alone;
            let cells = [alone, viewed, added, recomputed].map(ms);
            let rows = number(rows as f64);
            summed.row(&[name, &rows, &cells[0], &cells[1], &cells[2], &cells[3], &ratio(recomputed, added)]);
        }
    }
    let (orders, items, sales) = (orders(), orders() * ITEMS_PER_ORDER, sales());
    let [orders, items, sales] = [orders, items, sales].map(|rows| number(rows as f64));
    Ok(format!(
        "## Incremental materialized views\n\nA view of {orders} orders joined with {items} items, and summed by order. One writer, \
         {PER_SECOND} single-row commits per second; the time from a commit until `maniac_wait` for it returns, in a streaming mirror.\n\n\
         {}\nFive views of counts and sums over a table of {sales} rows, by {}. Random rows updated in one transaction; the median time \
         from its commit until `maniac_wait` returns.\n\n{}\npg_ivm runs in PGlite (PostgreSQL as WebAssembly, without fsync) and keeps \
         views inside the writer's transaction: its figures are that transaction's time. It refuses sums over a LEFT JOIN, and has \
         an inner one. Its batches are one statement each.\n",
        joined.finish(),
        GROUPS.join("; "),
        summed.finish()
    ))
}

/// How many times as long as the view's maintenance it takes to compute the view again.
fn ratio(recomputed: f64, added: f64) -> String {
    if added <= 0.0 { "-".to_string() } else { format!("{}x", number(recomputed / added)) }
}

fn orders() -> u64 {
    (ORDERS / scale()).max(1_000)
}

fn sales() -> u64 {
    (SALES / scale()).max(1_000)
}

/// Begins a query over the numbers `i` from 1 on, in SQLite and in PostgreSQL.
fn numbers(last: u64) -> String {
    format!("WITH RECURSIVE s(i) AS (SELECT CAST(1 AS BIGINT) UNION ALL SELECT i + 1 FROM s WHERE i < {last})")
}

fn fill_orders() -> String {
    format!(
        "CREATE TABLE orders(id INTEGER PRIMARY KEY, customer_id INTEGER); \
         CREATE TABLE order_items(id INTEGER PRIMARY KEY, order_id INTEGER, quantity INTEGER, price INTEGER); \
         INSERT INTO orders {} SELECT i, i * 7919 % 10000 FROM s; \
         INSERT INTO order_items {} SELECT i, (i - 1) / {ITEMS_PER_ORDER} + 1, i % 5 + 1, i * 31 % 900 + 100 FROM s",
        numbers(orders()),
        numbers(orders() * ITEMS_PER_ORDER)
    )
}

fn fill_sales() -> String {
    format!(
        "CREATE TABLE sales(id INTEGER PRIMARY KEY, region INTEGER, customer INTEGER, product INTEGER, day INTEGER, amount INTEGER); \
         INSERT INTO sales {} SELECT i, i % 50, i * 7919 % 10000, i * 31 % 1000, i / 10000, i % 900 FROM s",
        numbers(sales())
    )
}

/// The single-row change of that number. A new item gets the key after the last one.
fn change(dice: &mut Dice, n: u64) -> String {
    let (order, item) = (dice.below(orders()) + 1, dice.below(orders() * ITEMS_PER_ORDER) + 1);
    match n % 2 {
        0 => format!("INSERT INTO order_items SELECT max(id) + 1, {order}, 2, 250 FROM order_items"),
        _ => format!("UPDATE order_items SET quantity = quantity + 1 WHERE id = {item}"),
    }
}

fn sums_by(by: &str) -> String {
    format!("SELECT {by}, count(*) AS sales, sum(amount) AS amount FROM sales GROUP BY {by}")
}

/// A mirror of what `fill` makes.
fn mirror(directory: &std::path::Path, fill: &str, options: &str) -> Outcome<(Connection, Session)> {
    let tools = Tools::find();
    let writer = Engine::Maniac.open(directory, "shop")?;
    writer.execute_batch(&format!("PRAGMA synchronous = OFF; {fill}"))?;
    let mut duckdb = Session::new(Kind::Duckdb, &tools, directory);
    duckdb.set_timeout(Duration::from_secs(600));
    duckdb.open("olap.db")?;
    duckdb.run(&format!(
        "LOAD '{}'; ATTACH 'ducklake:lake.ducklake' AS lake (DATA_PATH 'files'); \
         CALL maniac_attach('shop.maniac', mode := 'streaming'{options}); CALL maniac_wait('shop')",
        tools.ducklake.display()
    ))?;
    Ok((writer, duckdb))
}

/// Seconds that queries take whose results are kept.
fn time_recomputation(duckdb: &mut Session, schema: &str, queries: &[String]) -> Outcome<f64> {
    let mut times = Vec::new();
    let database = if schema.starts_with("lake.") { "lake" } else { "olap" };
    for _ in 0..3 {
        let start = Instant::now();
        for query in queries {
            duckdb.run(&format!(
                "SET search_path = '{schema}'; CREATE OR REPLACE TABLE {database}.main.anew AS {query}"
            ))?;
        }
        times.push(start.elapsed().as_secs_f64());
    }
    Ok(median(&times))
}

struct Joined {
    /// Seconds from each commit until the mirror showed it, without and with the view.
    alone: Vec<f64>,
    viewed: Vec<f64>,
    recomputed: f64,
}

fn join(schema: &str, options: &str) -> Outcome<Joined> {
    let directory = scratch()?;
    let (writer, mut duckdb) = mirror(directory.path(), &fill_orders(), options)?;
    writer.execute_batch("PRAGMA synchronous = FULL")?;
    let (writer, alone) = delays(writer, &mut duckdb)?;
    let recomputed = time_recomputation(&mut duckdb, schema, &[FACTS.to_string()])?;
    duckdb.run(&format!("CALL maniac_view('shop', 'facts', '{FACTS}')"))?;
    let (_, viewed) = delays(writer, &mut duckdb)?;
    check(&mut duckdb)?;
    duckdb.exit()?;
    Ok(Joined { alone, viewed, recomputed })
}

/// Commits single rows on schedule, in a thread, and waits for the newest again and again.
fn delays(writer: Connection, duckdb: &mut Session) -> Outcome<(Connection, Vec<f64>)> {
    let commits = (COMMITS / scale()).max(50);
    let first: i64 = writer.query_row("SELECT maniac_head() + 1", [], |row| row.get(0))?;
    let committed = Arc::new(Mutex::new(Vec::new()));
    let times = committed.clone();
    let thread = std::thread::spawn(move || -> Result<Connection, rusqlite::Error> {
        let mut dice = Dice::seeded(1);
        let start = Instant::now();
        for n in 1..=commits {
            writer.execute_batch(&change(&mut dice, n))?;
            times.lock().expect("the reader doesn't panic with it").push(Instant::now());
            let next = start + Duration::from_micros(1_000_000 / PER_SECOND * n);
            std::thread::sleep(next.saturating_duration_since(Instant::now()));
        }
        Ok(writer)
    });
    let (mut delays, mut seen) = (Vec::new(), 0);
    while !thread.is_finished() {
        let newest =
            committed.lock().expect("the writer doesn't panic with it").iter().copied().enumerate().next_back();
        let Some((index, at)) = newest.filter(|(index, _)| *index >= seen) else {
            std::thread::sleep(Duration::from_micros(100));
            continue;
        };
        duckdb.run(&format!("CALL maniac_wait('shop', version := {})", first + index as i64))?;
        delays.push(at.elapsed().as_secs_f64());
        seen = index + 1;
    }
    Ok((thread.join().map_err(|_| "the writer panicked")??, delays))
}

struct Summed {
    rows: u64,
    /// Seconds from a commit until the mirror showed it, without and with the views.
    alone: f64,
    viewed: f64,
    recomputed: f64,
}

fn sums(schema: &str, options: &str) -> Outcome<Vec<Summed>> {
    let directory = scratch()?;
    let (writer, mut duckdb) = mirror(directory.path(), &fill_sales(), options)?;
    let mut dice = Dice::seeded(1);
    let mut update = writer.prepare(&format!("{UPDATE_SALES} = ?1"))?;
    let mut measure = |duckdb: &mut Session| -> Outcome<Vec<f64>> {
        let mut medians = Vec::new();
        for (rows, rounds) in BATCHES {
            let mut times = Vec::new();
            for _ in 0..*rounds {
                writer.execute_batch("BEGIN")?;
                for _ in 0..*rows / scale() {
                    update.execute([dice.below(sales()) as i64 + 1])?;
                }
                writer.execute_batch("COMMIT")?;
                let start = Instant::now();
                duckdb.run("CALL maniac_wait('shop')")?;
                times.push(start.elapsed().as_secs_f64());
            }
            medians.push(median(&times));
        }
        Ok(medians)
    };
    let alone = measure(&mut duckdb)?;
    let queries = GROUPS.map(sums_by);
    let recomputed = time_recomputation(&mut duckdb, schema, &queries)?;
    for (index, query) in queries.iter().enumerate() {
        duckdb.run(&format!("CALL maniac_view('shop', 'sums_{index}', '{query}')"))?;
    }
    let viewed = measure(&mut duckdb)?;
    check(&mut duckdb)?;
    duckdb.exit()?;
    Ok(summed(alone, viewed, recomputed))
}

fn summed(alone: Vec<f64>, viewed: Vec<f64>, recomputed: f64) -> Vec<Summed> {
    let batches = BATCHES.iter().zip(alone.into_iter().zip(viewed));
    batches.map(|((rows, _), (alone, viewed))| Summed { rows: rows / scale(), alone, viewed, recomputed }).collect()
}

fn join_in_peer() -> Outcome<Joined> {
    let (directory, mut dice) = (scratch()?, Dice::seeded(1));
    let mut peer = PgIvm::start(directory.path())?;
    peer.seconds(&format!("{}; ANALYZE", fill_orders()))?;
    let mut measure = |peer: &mut PgIvm| -> Outcome<Vec<f64>> {
        (1..=(COMMITS / scale()).max(50)).map(|n| peer.seconds(&change(&mut dice, n))).collect()
    };
    let alone = measure(&mut peer)?;
    let recomputed = peer.view("facts", &FACTS.replace("LEFT ", "").replace("ALL", "o.id, o.customer_id"))?;
    let viewed = measure(&mut peer)?;
    peer.check("facts", "SELECT sum(quantity * price) FROM order_items")?;
    Ok(Joined { alone, viewed, recomputed })
}

fn sums_in_peer() -> Outcome<Vec<Summed>> {
    let (directory, mut dice) = (scratch()?, Dice::seeded(1));
    let mut peer = PgIvm::start(directory.path())?;
    peer.seconds(&format!("{}; ANALYZE", fill_sales()))?;
    let mut measure = |peer: &mut PgIvm| -> Outcome<Vec<f64>> {
        let mut batch = |rows: u64| {
            let keys: Vec<String> = (0..rows / scale()).map(|_| (dice.below(sales()) + 1).to_string()).collect();
            peer.seconds(&format!("{UPDATE_SALES} IN ({})", keys.join(", ")))
        };
        let mut times = |rows, rounds| (0..rounds).map(|_| batch(rows)).collect::<Outcome<Vec<f64>>>();
        BATCHES.iter().map(|(rows, rounds)| Ok(median(&times(*rows, *rounds)?))).collect()
    };
    let (alone, mut recomputed) = (measure(&mut peer)?, 0.0);
    for (index, by) in GROUPS.iter().enumerate() {
        recomputed += peer.view(&format!("sums_{index}"), &sums_by(by))?;
    }
    let viewed = measure(&mut peer)?;
    (0..GROUPS.len()).try_for_each(|index| peer.check(&format!("sums_{index}"), "SELECT sum(amount) FROM sales"))?;
    Ok(summed(alone, viewed, recomputed))
}

/// Fails unless the views show what their queries do.
fn check(duckdb: &mut Session) -> Outcome<()> {
    let wrong = duckdb.run("SELECT count(*) FROM maniac_view_check('shop') WHERE missing + extra > 0")?;
    match wrong[0][0].to_string().as_str() {
        "0" => Ok(()),
        count => Err(format!("{count} views are not what their queries are").into()),
    }
}
