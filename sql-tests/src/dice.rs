//! Generates repeatable random numbers. A test prints its seed, and `MANIAC_SEED` sets one.

/// SplitMix64 (Steele, Lea, Flood: "Fast splittable pseudorandom number generators", 2014).
#[derive(Debug, Clone)]
pub struct Dice {
    state: u64,
}

impl Dice {
    /// Uses `MANIAC_SEED`, or else `seed`, and prints it so that a failure can be repeated.
    pub fn new(test: &str, seed: u64) -> Self {
        let seed = number("MANIAC_SEED", seed);
        println!("{test}: MANIAC_SEED={seed}");
        Self::seeded(seed)
    }

    pub fn seeded(seed: u64) -> Self {
        Self { state: seed }
    }

    /// Returns a number below `limit`, which must be at least 1. The remainder has a slight bias,
    /// which does not matter for tests.
    pub fn below(&mut self, limit: u64) -> u64 {
        self.state = self.state.wrapping_add(0x9E37_79B9_7F4A_7C15);
        let mut mixed = self.state;
        mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xBF58_476D_1CE4_E5B9);
        mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94D0_49BB_1331_11EB);
        (mixed ^ (mixed >> 31)) % limit
    }

    /// Returns true with a probability of `percent` in a hundred.
    pub fn chance(&mut self, percent: u64) -> bool {
        self.below(100) < percent
    }

    pub fn pick<'a, T>(&mut self, items: &'a [T]) -> &'a T {
        &items[self.below(items.len() as u64) as usize]
    }
}

/// Returns the number in an environment variable such as `MANIAC_CASES`, or else `default`.
pub fn number(name: &str, default: u64) -> u64 {
    let Ok(text) = std::env::var(name) else {
        return default;
    };
    text.parse()
        .unwrap_or_else(|_| panic!("{name} is no number: {text}"))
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
    let limit = if is_torture() { usize::MAX } else { count };
    configurations.into_iter().take(limit)
}

/// Returns every `MANIAC_STRIDE`th positive number. `offset` and `MANIAC_SEED` select the first.
pub fn strided(default_stride: u64, offset: u64) -> impl Iterator<Item = u64> {
    let stride = number("MANIAC_STRIDE", default_stride);
    let first = 1 + (offset + number("MANIAC_SEED", 0)) % stride;
    (first..).step_by(stride as usize)
}
