//! How often a mirror that keeps up applies a batch.
//!
//! A batch costs DuckDB milliseconds however few rows it has, which a busy machine takes from the writers and the queries. So unless
//! the user has chosen, cheap batches follow each other closely and costly ones don't (design note 069).

use std::time::{Duration, Instant};

use maniac_base::Version;
use rustix::time::{ClockId, clock_gettime};

use super::status::{LONGEST_PERIOD, Mirror};
use crate::error::Result;

/// The time from one batch to the next is so many times what the last one took of a processor.
const PERIOD_PER_BATCH: u32 = 3;
const SHORTEST_PERIOD: Duration = Duration::from_millis(20);
/// While commits gather, the mirror looks no more often how many they are. A writer would have to wake it for each.
const BETWEEN_LOOKS: Duration = Duration::from_millis(10);

#[derive(Default)]
pub struct Pace {
    /// When the last batch began, and how long it had a processor.
    last: Option<(Instant, Duration)>,
}

impl Pace {
    /// Applies a batch.
    pub fn batch<T>(&mut self, apply: impl FnOnce() -> T) -> T {
        let (began, before) = (Instant::now(), processor_time());
        let outcome = apply();
        self.last = Some((began, processor_time().saturating_sub(before)));
        outcome
    }

    /// Whether no batch has begun for so long.
    pub fn is_quiet(&self, time: Duration) -> bool {
        self.last.is_none_or(|(began, _)| began.elapsed() >= time)
    }

    /// When the next batch is due, if that is yet to come.
    pub fn due(&self, mirror: &Mirror) -> Option<Instant> {
        let (began, took) = self.last?;
        let due = began + period(mirror.settings().batch_timeout, mirror.target.lake, took);
        (due > Instant::now()).then_some(due)
    }
}

/// Of the calling thread.
fn processor_time() -> Duration {
    clock_gettime(ClockId::ThreadCPUTime).try_into().unwrap_or_default()
}

fn period(chosen: Option<Duration>, in_lake: bool, took: Duration) -> Duration {
    match chosen {
        Some(chosen) => chosen,
        // Each batch leaves a snapshot there, however cheap it is.
        None if in_lake => LONGEST_PERIOD,
        None => (took * PERIOD_PER_BATCH).clamp(SHORTEST_PERIOD, LONGEST_PERIOD),
    }
}

/// Lets the commits after `applied` gather until the batch is due or whole, or until somebody waits or calls.
pub fn wait_for_company(mirror: &Mirror, applied: Version, due: Instant) -> Result<()> {
    let whole = Version(applied.0.saturating_add(mirror.settings().batch_size as u64));
    let is_wanted = || mirror.is_called() || mirror.is_urgent();
    let mut seen = applied;
    loop {
        seen = mirror.source.wait(seen, due.saturating_duration_since(Instant::now()), &is_wanted)?;
        if seen < whole {
            mirror.doze(due.min(Instant::now() + BETWEEN_LOOKS));
        }
        if seen >= whole || Instant::now() >= due || is_wanted() {
            return Ok(());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn costly_batches_are_further_apart_unless_the_user_has_chosen() {
        let periods = |chosen: Option<u64>, in_lake| {
            let chosen = chosen.map(Duration::from_millis);
            [1, 16, 900].map(|took| period(chosen, in_lake, Duration::from_millis(took)).as_millis())
        };
        assert_eq!(periods(None, false), [20, 48, 100]);
        assert_eq!(periods(None, true), [100; 3]);
        assert_eq!(periods(Some(0), false), [0; 3]);
        assert_eq!(periods(Some(5_000), true), [5_000; 3]);
    }
}
