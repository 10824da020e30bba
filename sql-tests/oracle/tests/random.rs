//! Random histories. A failure names its seed; `MANIAC_SEED=n MANIAC_CASES=1` runs that one alone.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread;

use maniac_oracle::history::History;

fn number(name: &str) -> Option<u64> {
    std::env::var(name)
        .ok()
        .map(|value| value.parse().expect("a number"))
}

/// What some histories have exercised.
#[derive(Default)]
struct Totals {
    changes: usize,
    spans: usize,
    /// The spans for which it was enough to compare the tables that their transactions name.
    parts: usize,
}

impl Totals {
    fn plus(self, other: Totals) -> Totals {
        Totals {
            changes: self.changes + other.changes,
            spans: self.spans + other.spans,
            parts: self.parts + other.parts,
        }
    }
}

/// Runs the history of one seed.
fn run(seed: u64, steps: u64) -> Totals {
    let directory = tempfile::tempdir().unwrap();
    let outcome = catch_unwind(AssertUnwindSafe(|| {
        let mut history = History::new(seed, directory.path());
        for _ in 0..steps {
            history.step();
        }
        Totals {
            changes: history.changes,
            spans: history.spans_compared,
            parts: history.spans_compared_in_part,
        }
    }));
    outcome.unwrap_or_else(|_| {
        panic!("seed {seed} failed: MANIAC_SEED={seed} MANIAC_CASES=1 runs it alone")
    })
}

#[test]
fn captured_changes_match_the_session_extension() {
    let steps = number("MANIAC_STEPS").unwrap_or(30);
    let first = number("MANIAC_SEED").unwrap_or(1);
    let seeds = first..first + number("MANIAC_CASES").unwrap_or(8);
    println!("seeds {seeds:?}, {steps} transactions each");

    // Each thread takes the next seed until none is left.
    let next = AtomicU64::new(seeds.start);
    let work = || {
        let mine = std::iter::repeat_with(|| next.fetch_add(1, Ordering::Relaxed));
        mine.take_while(|seed| seeds.contains(seed))
            .map(|seed| run(seed, steps))
            .fold(Totals::default(), Totals::plus)
    };
    let Totals {
        changes,
        spans,
        parts,
    } = thread::scope(|scope| {
        let threads = thread::available_parallelism().map_or(1, usize::from);
        let workers: Vec<_> = (0..threads).map(|_| scope.spawn(work)).collect();
        let done = workers
            .into_iter()
            .map(|worker| worker.join().expect("the message above names the seed"));
        done.fold(Totals::default(), Totals::plus)
    });

    println!(
        "{changes} changes in {} transactions",
        (seeds.end - seeds.start) * steps
    );
    println!("{spans} spans compared, {parts} by the tables that their transactions name");
    assert!(changes > 0);
    assert!(parts > 0 || seeds.end - seeds.start == 1);
}
