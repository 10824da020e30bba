//! Seeded test cases and random numbers.

use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

/// The number of random kills, power failures and failed fsyncs in this process.
static FAULTS: AtomicU64 = AtomicU64::new(0);

/// Runs `case` for each seed, and returns the results. `MANIAC_SEED` sets the first seed, and
/// `MANIAC_CASES` their number. A failure prints its seed.
pub fn each_seed(name: &str, cases: u64, case: impl Fn(u64) -> u64) -> Vec<u64> {
    let first = number("MANIAC_SEED", 1);
    let cases = number("MANIAC_CASES", cases);
    println!("{name}: MANIAC_SEED={first} MANIAC_CASES={cases}");
    let run = |seed| {
        catch_unwind(AssertUnwindSafe(|| case(seed))).unwrap_or_else(|panic| {
            eprintln!("{name}: failed with MANIAC_SEED={seed} MANIAC_CASES=1");
            resume_unwind(panic)
        })
    };
    (first..first + cases).map(run).collect()
}

/// Like [`each_seed`], but panics if no case had a random kill, power failure or failed fsync.
/// A replay of fewer than `cases` seeds may have none.
pub fn each_seed_with_faults(name: &str, cases: u64, case: impl Fn(u64) -> u64) -> Vec<u64> {
    let before = FAULTS.load(Relaxed);
    let results = each_seed(name, cases, case);
    assert!(
        (results.len() as u64) < cases || FAULTS.load(Relaxed) > before,
        "{name}: no fault was injected"
    );
    results
}

fn number(variable: &str, default: u64) -> u64 {
    std::env::var(variable).map_or(default, |value| {
        value
            .parse()
            .unwrap_or_else(|_| panic!("{variable}: {value}"))
    })
}

/// SplitMix64.
pub(super) struct Random(pub u64);

impl Random {
    pub(crate) fn next(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9E37_79B9_7F4A_7C15);
        let mut mixed = self.0;
        mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xBF58_476D_1CE4_E5B9);
        mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94D0_49BB_1331_11EB);
        mixed ^ (mixed >> 31)
    }

    pub(crate) fn below(&mut self, bound: u64) -> u64 {
        self.next() % bound
    }

    pub(crate) fn happens(&mut self, in_a_million: u64) -> bool {
        self.below(1_000_000) < in_a_million
    }

    /// Like [`Random::happens`], and counts the fault for [`each_seed_with_faults`].
    pub(crate) fn injects_fault(&mut self, in_a_million: u64) -> bool {
        let happens = self.happens(in_a_million);
        FAULTS.fetch_add(happens.into(), Relaxed);
        happens
    }
}
