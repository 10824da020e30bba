//! HATtrick (Milkai et al., SIGMOD 2022): clients that write and clients that ask, beside each
//! other and alone, and how old the answers are. Its tables are the Star Schema Benchmark's, its
//! transactions like those of TPC-C.

mod analysts;
mod answers;
mod data;
mod queries;
mod systems;
mod trial;
mod writers;

use std::iter::once;
use std::path::Path;
use std::time::Duration;

use self::answers::{Answers, side_by_side};
use self::data::Size;
use self::systems::systems;
use self::trial::{Measured, Trial};
use crate::engine::{Engine, scratch};
use crate::figures::{Table, median, number, percentile, spread};
use crate::{Outcome, scale};

/// Scale factor 1.
const ORDERS: u64 = 1_500_000;
/// The systems alternate for this many rounds, because the speed of a machine drifts.
const ROUNDS: usize = 3;
/// At each point, in each round.
const MILLISECONDS: u64 = 2_500;
/// The balanced point takes so many times as long, since its ages make percentiles.
const LONGER: u32 = 3;
/// The unmeasured warm-up before each round, as a multiple of the measured time.
const WARM_UP: u32 = 2;

/// Clients that write, and that ask.
const POINTS: [(usize, usize); 8] = [(0, 1), (0, 2), (1, 0), (1, 1), (1, 2), (2, 0), (2, 1), (2, 2)];
const ASKING_ALONE: usize = 0;
const WRITING_ALONE: usize = 2;
const BALANCED: usize = 3;
const PERCENTS: [f64; 6] = [5.0, 25.0, 50.0, 75.0, 95.0, 99.0];

/// What was measured of a system: by rounds, and then by points.
struct Figures {
    name: &'static str,
    rounds: Vec<Vec<Measured>>,
}

impl Figures {
    /// A figure of each round.
    fn at(&self, point: usize, figure: impl Fn(&Measured) -> f64) -> Vec<f64> {
        self.rounds.iter().map(|round| figure(&round[point])).collect()
    }

    /// Of all rounds, at the balanced point.
    fn ages(&self) -> Vec<f64> {
        self.rounds.iter().flat_map(|round| round[BALANCED].ages.clone()).collect()
    }

    /// HyBench's measure (Zhang et al., VLDB 2024), of one client of each kind.
    fn hybench(&self) -> f64 {
        let queries = median(&self.at(ASKING_ALONE, |at| at.queries));
        let transactions = median(&self.at(WRITING_ALONE, |at| at.transactions));
        let both = median(&self.at(BALANCED, |at| at.queries + at.transactions));
        (queries * transactions * both).cbrt() / (1.0 + percentile(&self.ages(), 100.0) / 1e3)
    }
}

pub fn run(orders: Option<u64>) -> Outcome<String> {
    let size = Size::of(orders.unwrap_or(ORDERS / scale().pow(2)));
    let time = Duration::from_millis(MILLISECONDS / scale());
    let points = POINTS.map(|clients| (clients, if clients == POINTS[BALANCED] { time * LONGER } else { time }));
    let mut trials = begin(size)?;
    let mut all: Vec<Figures> =
        trials.iter().map(|trial| Figures { name: trial.system.name, rounds: Vec::new() }).collect();
    for round in 1..=ROUNDS {
        for (trial, figures) in trials.iter_mut().zip(&mut all) {
            eprintln!("hattrick: {}, round {round} of {ROUNDS}", figures.name);
            figures.rounds.push(trial.turn(time * WARM_UP, &points)?);
        }
    }
    let checked = trials.into_iter().map(Trial::end).sum::<Outcome<usize>>()?;
    Ok(format!(
        "## HATtrick\n\n\
         {} orders (scale factor {:.2}), synchronous FULL, one thread of DuckDB's.\n\
         The systems take turns for {ROUNDS} rounds, of {time:?} at each point and {:?} at 1 : 1.\n\
         Each turn begins with {:?} of writing that don't count.\n\
         Figures are medians of the rounds, with the least and the greatest.\n\
         The paused mirror is a control: DuckDB asks tables that rest, beside writers of a store.\n\n\
         By clients that write and clients that ask:\n\n{}\n{}\n\
         With one client of each kind. The writer's share is its rate by that without a client that asks.\n\
         H is (QPS x TPS x (QPS + TPS of both together))^(1/3) / (1 + the greatest age in seconds).\n\n{}\n\
         An answer's age is the time from the first commit that it doesn't show to the query's begin.\n\
         Those of all rounds at 1 : 1:\n\n{}\n\
         At first each system gave SQLite's own answers to all thirteen queries.\n\
         Those on a plain file did so again at the end.\n\
         Of the mirrors, {checked} answers that were given under load are SQLite's at the same version:\n\
         the last one to each query.\n",
        number(size.orders as f64),
        size.orders as f64 / ORDERS as f64,
        time * LONGER,
        time * WARM_UP,
        rates(&all, "transactions/s", |(writing, _)| writing > 0, |at| at.transactions),
        rates(&all, "queries/s", |(_, asking)| asking > 0, |at| at.queries),
        balanced(&all),
        ages(&all),
    ))
}

fn begin(size: Size) -> Outcome<Vec<Trial>> {
    let filled = scratch()?;
    fill(filled.path(), size)?;
    let first = Answers::of(Engine::Stock, filled.path())?;
    systems().into_iter().map(|system| Trial::begin(system, (filled.path(), &first), size)).collect()
}

/// A table of one kind of work, at the points that have it.
fn rates(all: &[Figures], title: &str, has: fn((usize, usize)) -> bool, rate: fn(&Measured) -> f64) -> String {
    let points = || POINTS.into_iter().enumerate().filter(|(_, clients)| has(*clients));
    let names = points().map(|(_, (writing, asking))| format!("{writing} : {asking}"));
    let mut table = Table::of(once(title.to_string()).chain(names));
    for figures in all {
        table.add(once(figures.name.to_string()).chain(points().map(|(point, _)| spread(&figures.at(point, rate)))));
    }
    table.finish()
}

fn balanced(all: &[Figures]) -> String {
    let mut table = Table::new(&["at 1 : 1", "the writer's share, %", "age p95, ms", "HyBench's H"]);
    for figures in all {
        let share = |round: &Vec<Measured>| 100.0 * round[BALANCED].transactions / round[WRITING_ALONE].transactions;
        let shares: Vec<f64> = figures.rounds.iter().map(share).collect();
        let scores = figures.at(BALANCED, |at| percentile(&at.ages, 95.0));
        table.row(&[figures.name, &spread(&shares), &spread(&scores), &number(figures.hybench())]);
    }
    table.finish()
}

fn ages(all: &[Figures]) -> String {
    let percents = PERCENTS.map(|percent| format!("p{percent}"));
    let mut table = Table::of(once("age, ms".to_string()).chain(percents).chain(once("answers".to_string())));
    for figures in all {
        let ages = figures.ages();
        let cells = PERCENTS.map(|percent| number(percentile(&ages, percent)));
        table.add(once(figures.name.to_string()).chain(cells).chain(once(ages.len().to_string())));
    }
    table.finish()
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
