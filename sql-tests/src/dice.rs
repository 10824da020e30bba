//! Randomness that can be repeated: a test prints its seed, `MANIAC_SEED` takes one.

/// SplitMix64 (Steele, Lea, Flood: "Fast splittable pseudorandom number generators", 2014).
#[derive(Debug, Clone)]
pub struct Dice {
    state: u64,
}

impl Dice {
    /// From `MANIAC_SEED`, or from the given seed; says which, so that a failure can be run again.
    pub fn new(test: &str, seed: u64) -> Self {
        let seed = number("MANIAC_SEED", seed);
        println!("{test}: MANIAC_SEED={seed}");
        Self::seeded(seed)
    }

    pub fn seeded(seed: u64) -> Self {
        Self { state: seed }
    }

    /// Below `limit`, which is at least 1. The slight bias of the remainder doesn't matter here.
    pub fn below(&mut self, limit: u64) -> u64 {
        self.state = self.state.wrapping_add(0x9E37_79B9_7F4A_7C15);
        let mut mixed = self.state;
        mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xBF58_476D_1CE4_E5B9);
        mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94D0_49BB_1331_11EB);
        (mixed ^ (mixed >> 31)) % limit
    }

    /// True `percent` times of a hundred.
    pub fn chance(&mut self, percent: u64) -> bool {
        self.below(100) < percent
    }

    pub fn pick<'a, T>(&mut self, items: &'a [T]) -> &'a T {
        &items[self.below(items.len() as u64) as usize]
    }
}

/// What a variable of the environment says, such as `MANIAC_CASES`.
pub fn number(name: &str, default: u64) -> u64 {
    std::env::var(name).map_or(default, |given| {
        given
            .parse()
            .unwrap_or_else(|_| panic!("{name} is no number: {given}"))
    })
}

/// Returns true if `make torture` runs this test.
pub(crate) fn is_torture() -> bool {
    std::env::var("NEXTEST_PROFILE").is_ok_and(|profile| profile == "torture")
}

/// Returns the first `count` configurations of a sweep, or all of them in `make torture`. The test
/// needs a suite in `tools/torture.py`.
pub fn sample<T>(
    count: usize,
    configurations: impl IntoIterator<Item = T>,
) -> impl Iterator<Item = T> {
    configurations
        .into_iter()
        .take(if is_torture() { usize::MAX } else { count })
}

/// Returns every `MANIAC_STRIDE`th positive number. `offset` and `MANIAC_SEED` select the first.
pub fn strided(default_stride: u64, offset: u64) -> impl Iterator<Item = u64> {
    let stride = number("MANIAC_STRIDE", default_stride);
    (1 + (offset + number("MANIAC_SEED", 0)) % stride..).step_by(stride as usize)
}
