//! Whatever is kept of a store's past is what it was: branches, tags and versions answer as copies
//! of plain files do that took the same statements.
//!
//! `MANIAC_SEED` sets the first case, `MANIAC_CASES` how many there are, `MANIAC_STEPS` how long
//! each is.

use maniac_torture::oracle::run_past;

fn number(variable: &str, default: u64) -> u64 {
    std::env::var(variable).map_or(default, |value| {
        value
            .parse()
            .unwrap_or_else(|_| panic!("{variable}: {value}"))
    })
}

#[test]
fn retained_versions_never_change() {
    let first = number("MANIAC_SEED", 1);
    let cases = number("MANIAC_CASES", 3);
    let steps = number("MANIAC_STEPS", 300);
    println!("past: MANIAC_SEED={first} MANIAC_CASES={cases} MANIAC_STEPS={steps}");

    let mut done = 0;
    for seed in first..first + cases {
        let stats = run_past(seed, steps).unwrap_or_else(|difference| panic!("{difference}"));
        done += stats.steps;
    }
    println!("{done} steps");
}
