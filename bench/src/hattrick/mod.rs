//! HATtrick (Milkai et al., SIGMOD 2022): clients that write and clients that ask, beside each other and alone, and how old the
//! answers are. Its tables are the Star Schema Benchmark's, its transactions like those of TPC-C.

mod analysts;
mod answers;
mod data;
mod queries;
mod systems;
mod writers;

use std::iter::once;
use std::path::Path;
use std::process::Command;
use std::sync::atomic::AtomicU64;
use std::thread;
use std::time::Duration;

use maniac_sql_tests::dice::Dice;

use self::analysts::{Analysts, Answer};
use self::answers::{Answers, side_by_side};
use self::data::{Size, WRITERS};
use self::systems::{System, systems};
use self::writers::Writer;
use crate::engine::{Engine, scratch};
use crate::figures::{Table, number, percentile};
use crate::{Outcome, scale};

/// Scale factor 1.
const ORDERS: u64 = 1_500_000;
/// At each point.
const MILLISECONDS: u64 = 6_000;
/// The balanced point takes so many times as long, since its ages make percentiles.
const LONGER: u32 = 4;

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
    let size = Size::of(orders.unwrap_or(ORDERS / scale().pow(2)));
    let time = Duration::from_millis(MILLISECONDS / scale());
    let filled = scratch()?;
    fill(filled.path(), size)?;
    let first = Answers::of(Engine::Stock, filled.path())?;
    let points = POINTS.map(|(writers, asking)| format!("{writers} : {asking}"));
    let mut work = Table::of(once(String::new()).chain(points));
    let percents = PERCENTS.map(|percent| format!("p{percent}"));
    let mut ages =
        Table::of(once("age, ms".to_string()).chain(percents).chain(["answers", "HyBench's H"].map(String::from)));
    for system in systems() {
        eprintln!("hattrick: {}", system.name);
        let measured = measure(&system, (filled.path(), &first), size, time)?;
        let cells = measured.iter().map(|at| match (at.transactions, at.queries) {
            (transactions, 0.0) => number(transactions),
            (0.0, queries) => number(queries),
            (transactions, queries) => format!("{} / {}", number(transactions), number(queries)),
        });
        work.add(once(system.name.to_string()).chain(cells));
        let figures = PERCENTS.map(|percent| percentile(&measured[BALANCED].ages, percent));
        let more = [measured[BALANCED].ages.len().to_string(), number(hybench(&measured))];
        ages.add(once(system.name.to_string()).chain(figures.map(number)).chain(more));
    }
    Ok(format!(
        "## HATtrick\n\n{} orders (scale factor {:.2}), {time:?} at each point and {:?} at 1 : 1, synchronous FULL, \
         one thread of DuckDB's.\n\n\
         Transactions and queries a second, by clients that write and clients that ask:\n\n{}\n\
         How old an answer is, with one client of each: the time between the query's begin and the first commit that it doesn't \
         show.\n\nH is (QPS x TPS x (QPS + TPS of both together))^(1/3) / (1 + age in seconds).\n\n{}\n\
         Before and after, each system gave SQLite's own answers to all thirteen queries.\n",
        number(size.orders as f64),
        size.orders as f64 / ORDERS as f64,
        time * LONGER,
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

/// Makes the database that each system gets a copy of: as a plain file, and as a store.
fn fill(directory: &Path, size: Size) -> Outcome<()> {
    let fill = |engine: Engine| -> Outcome<()> {
        let connection = engine.open(directory, "shop")?;
        data::fill(&connection, size)?;
        if engine == Engine::Maniac {
            connection.query_row("SELECT maniac_checkpoint()", [], |_| Ok(()))?;
        }
        Ok(())
    };
    side_by_side(Engine::BOTH, fill).map(drop)
}

/// `filled` is the directory of `fill`, and `first` has the answers there.
fn measure(system: &System, (filled, first): (&Path, &Answers), size: Size, time: Duration) -> Outcome<Vec<Measured>> {
    let directory = scratch()?;
    let copy = Command::new("cp").arg("-a").arg(system.store.path(filled, "shop")).arg(directory.path()).status()?;
    if !copy.success() {
        return Err("the database could not be copied".into());
    }
    let _open = system.store.open(directory.path(), "shop")?;
    let mut analysts = Analysts::start(system.engine.0, directory.path(), system.engine.1)?;
    let queries =
        queries::queries().iter().map(|query| format!("query {}", queries::with_freshness(query))).collect::<Vec<_>>();
    system.commands.iter().chain(&queries).try_for_each(|command| analysts.tell(command))?;
    first.check(system, &mut analysts)?;
    // The copy is not written to the disk beside the first commits.
    rustix::fs::sync();

    let writer = |number: usize| -> Outcome<Writer> {
        let connection = system.store.open(directory.path(), "shop")?;
        connection.pragma_update(None, "synchronous", "full")?;
        connection.busy_timeout(Duration::from_secs(60))?;
        Ok(Writer { connection, number: number as i64, dice: Dice::seeded(number as u64), size, commits: Vec::new() })
    };
    let mut writers = (0..WRITERS).map(writer).collect::<Outcome<Vec<Writer>>>()?;
    let orders = AtomicU64::new(size.orders);
    let mut measured = Vec::new();
    for (point, (writing, asking)) in POINTS.into_iter().enumerate() {
        let time = if point == BALANCED { time * LONGER } else { time };
        let before: usize = writers.iter().map(|writer| writer.commits.len()).sum();
        let answers = thread::scope(|scope| -> Outcome<Vec<Answer>> {
            let orders = &orders;
            let work = |writer: &'_ mut Writer| writer.work(time, orders).map_err(|error| error.to_string());
            let threads: Vec<_> =
                writers[..writing].iter_mut().map(|writer| scope.spawn(move || work(writer))).collect();
            let answers = if asking > 0 { analysts.work(asking, time)? } else { Vec::new() };
            threads.into_iter().try_for_each(|thread| thread.join().map_err(|_| "a writer panicked".to_string())?)?;
            Ok(answers)
        })?;
        // A slow query ends long after the writers.
        let asked = answers.iter().map(|answer| answer.after).fold(time, Duration::max);
        let transactions = writers.iter().map(|writer| writer.commits.len()).sum::<usize>() - before;
        measured.push(Measured {
            transactions: transactions as f64 / time.as_secs_f64(),
            queries: answers.len() as f64 / asked.as_secs_f64(),
            ages: answers.iter().map(|answer| age(answer, &writers)).collect(),
        });
    }
    Answers::of(system.store, directory.path())?.check(system, &mut analysts)?;
    analysts.end()?;
    Ok(measured)
}

/// Milliseconds from the first commit that an answer does not show to the query's begin; 0 if it shows all.
fn age(answer: &Answer, writers: &[Writer]) -> f64 {
    let unseen = writers.iter().zip(&answer.seen).filter_map(|(writer, seen)| writer.commits.get(*seen as usize));
    unseen.map(|commit| answer.start.saturating_sub(*commit) as f64 / 1e6).fold(0.0, f64::max)
}
