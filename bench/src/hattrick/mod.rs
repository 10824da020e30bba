//! HATtrick (Milkai et al., SIGMOD 2022): clients that write and clients that ask, beside each other and alone, and how old the
//! answers are. Its tables are the Star Schema Benchmark's, its transactions like those of TPC-C.

mod analysts;
mod data;
mod queries;
mod systems;
mod writers;

use std::iter::once;
use std::sync::atomic::AtomicU64;
use std::thread;
use std::time::Duration;

use maniac_sql_tests::dice::Dice;
use rusqlite::Connection;
use rusqlite::types::ValueRef;

use self::analysts::{Analysts, Answer};
use self::data::{Size, WRITERS};
use self::systems::{System, systems};
use self::writers::Writer;
use crate::engine::scratch;
use crate::figures::{Table, number, percentile};
use crate::{Outcome, scale};

const ORDERS: u64 = 150_000;
const SECONDS: u64 = 6;

/// Clients that write, and that ask.
const POINTS: [(usize, usize); 8] = [(1, 0), (2, 0), (0, 1), (0, 2), (1, 1), (1, 2), (2, 1), (2, 2)];
const BALANCED: usize = 4;
const PERCENTS: [f64; 6] = [5.0, 25.0, 50.0, 75.0, 95.0, 99.0];

/// What was done at one of the points.
struct Measured {
    transactions: f64,
    queries: f64,
    /// In milliseconds, of each query. HATtrick's score is the 95th percentile.
    ages: Vec<f64>,
}

pub fn run(orders: Option<u64>) -> Outcome<String> {
    let size = Size::of(orders.unwrap_or(ORDERS / scale()));
    let seconds = (SECONDS / scale()).max(1);
    let points = POINTS.map(|(writers, asking)| format!("{writers} : {asking}"));
    let mut work = Table::of(once(String::new()).chain(points));
    let percents = PERCENTS.map(|percent| format!("p{percent}"));
    let mut ages = Table::of(once("age, ms".to_string()).chain(percents).chain(["HyBench's H".to_string()]));
    for system in systems() {
        eprintln!("hattrick: {}", system.name);
        let measured = measure(&system, size, seconds)?;
        let cells = measured.iter().map(|at| match (at.transactions, at.queries) {
            (transactions, 0.0) => number(transactions),
            (0.0, queries) => number(queries),
            (transactions, queries) => format!("{} / {}", number(transactions), number(queries)),
        });
        work.add(once(system.name.to_string()).chain(cells));
        let figures = PERCENTS.map(|percent| percentile(&measured[BALANCED].ages, percent));
        ages.add(once(system.name.to_string()).chain(figures.into_iter().chain([hybench(&measured)]).map(number)));
    }
    Ok(format!(
        "## HATtrick\n\n{} orders (scale factor {:.2}), {seconds} s at each point, synchronous FULL, one thread of DuckDB's.\n\n\
         Transactions and queries a second, by clients that write and clients that ask:\n\n{}\n\
         How old an answer is, with one client of each: the time between the query's begin and the first commit that it doesn't \
         show.\n\nH is (QPS x TPS x (QPS + TPS of both together))^(1/3) / (1 + age in seconds).\n\n{}\n\
         Before and after, each system gave SQLite's own answers to all thirteen queries.\n",
        number(size.orders as f64),
        size.orders as f64 / 1.5e6,
        work.finish(),
        ages.finish()
    ))
}

/// HyBench's measure (Zhang et al., VLDB 2024), of one client of each kind.
fn hybench(measured: &[Measured]) -> f64 {
    let (transactions, queries, both) = (measured[0].transactions, measured[2].queries, &measured[BALANCED]);
    let oldest = percentile(&both.ages, 100.0) / 1e3;
    (queries * transactions * (both.queries + both.transactions)).cbrt() / (1.0 + oldest)
}

fn measure(system: &System, size: Size, seconds: u64) -> Outcome<Vec<Measured>> {
    let directory = scratch()?;
    let connection = system.store.open(directory.path(), "shop")?;
    connection.pragma_update(None, "synchronous", "full")?;
    data::fill(&connection, size)?;
    let mut analysts = Analysts::start(system.engine.0, directory.path(), system.engine.1)?;
    let queries =
        queries::queries().iter().map(|query| format!("query {}", queries::with_freshness(query))).collect::<Vec<_>>();
    system.commands.iter().chain(&queries).try_for_each(|command| analysts.tell(command))?;
    check(system, &connection, &mut analysts)?;

    let writer = |number: usize| -> Outcome<Writer> {
        let connection = system.store.open(directory.path(), "shop")?;
        connection.pragma_update(None, "synchronous", "full")?;
        connection.busy_timeout(Duration::from_secs(60))?;
        Ok(Writer { connection, number: number as i64, dice: Dice::seeded(number as u64), size, commits: Vec::new() })
    };
    let mut writers = (0..WRITERS).map(writer).collect::<Outcome<Vec<Writer>>>()?;
    let orders = AtomicU64::new(size.orders);
    let mut measured = Vec::new();
    for (writing, asking) in POINTS {
        let before: usize = writers.iter().map(|writer| writer.commits.len()).sum();
        let answers = thread::scope(|scope| -> Outcome<Vec<Answer>> {
            let orders = &orders;
            let work = |writer: &'_ mut Writer| {
                writer.work(Duration::from_secs(seconds), orders).map_err(|error| error.to_string())
            };
            let threads: Vec<_> =
                writers[..writing].iter_mut().map(|writer| scope.spawn(move || work(writer))).collect();
            let answers = if asking > 0 { analysts.work(asking, seconds)? } else { Vec::new() };
            threads.into_iter().try_for_each(|thread| thread.join().map_err(|_| "a writer panicked".to_string())?)?;
            Ok(answers)
        })?;
        let transactions = writers.iter().map(|writer| writer.commits.len()).sum::<usize>() - before;
        measured.push(Measured {
            transactions: transactions as f64 / seconds as f64,
            queries: answers.len() as f64 / seconds as f64,
            ages: answers.iter().map(|answer| age(answer, &writers)).collect(),
        });
    }
    check(system, &connection, &mut analysts)?;
    analysts.end()?;
    Ok(measured)
}

/// Milliseconds from the first commit that an answer does not show to the query's begin; 0 if it shows all.
fn age(answer: &Answer, writers: &[Writer]) -> f64 {
    let unseen = writers.iter().zip(&answer.seen).filter_map(|(writer, seen)| writer.commits.get(*seen as usize));
    unseen.map(|commit| answer.start.saturating_sub(*commit) as f64 / 1e6).fold(0.0, f64::max)
}

/// Whether all queries have SQLite's answers.
fn check(system: &System, connection: &Connection, analysts: &mut Analysts) -> Outcome<()> {
    analysts.ask(&format!("answer {}", system.settle))?;
    for query in queries::queries() {
        let mut statement = connection.prepare(&query)?;
        let columns = statement.column_count();
        let mut rows = statement.query([])?;
        let mut wanted = Vec::new();
        while let Some(row) = rows.next()? {
            let value = |column: usize| -> Outcome<String> {
                Ok(match row.get_ref(column)? {
                    ValueRef::Null => "None".into(),
                    ValueRef::Integer(number) => number.to_string(),
                    other => other.as_str()?.to_string(),
                })
            };
            wanted.push((0..columns).map(value).collect::<Outcome<Vec<_>>>()?.join("|"));
        }
        let found = analysts.ask(&format!("answer {query}"))?;
        if found != wanted {
            return Err(format!("{}: {query}: {found:?}, and not {wanted:?}", system.name).into());
        }
    }
    Ok(())
}
