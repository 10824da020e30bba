//! Samples the lag of each mirror in the background, so that the dashboard can show its past.

use std::collections::{HashMap, VecDeque};
use std::io;
use std::sync::Arc;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::Duration;

use maniac_disk::threads;
use parking_lot::Mutex;

use crate::observation::Observer;

/// The time between two samples.
pub(crate) const SAMPLE_INTERVAL: Duration = Duration::from_secs(2);
/// The samples of 15 minutes.
const MAX_SAMPLES: usize = 450;

type Series = HashMap<String, VecDeque<u32>>;

/// The recent lag of each mirror. Dropping it ends its thread.
pub(crate) struct LagHistory {
    series: Arc<Mutex<Series>>,
    _stop: mpsc::Sender<()>,
}

impl LagHistory {
    pub(crate) fn start(observer: Arc<dyn Observer>) -> io::Result<LagHistory> {
        let series = Arc::new(Mutex::new(Series::new()));
        let (stop, stopped) = mpsc::channel();
        let shared = series.clone();
        threads::spawn("maniac-lag", move || {
            loop {
                record(&*observer, &shared);
                // Nothing is ever sent, so the wait ends early only when the history is dropped.
                if stopped.recv_timeout(SAMPLE_INTERVAL) != Err(RecvTimeoutError::Timeout) {
                    return;
                }
            }
        })?;
        Ok(LagHistory {
            series,
            _stop: stop,
        })
    }

    /// Returns a mirror's samples in milliseconds, oldest first.
    pub(crate) fn of(&self, mirror: &str) -> Vec<u32> {
        self.series
            .lock()
            .get(mirror)
            .map(|samples| samples.iter().copied().collect())
            .unwrap_or_default()
    }
}

/// Appends a sample for each mirror, and drops the series of detached ones.
fn record(observer: &dyn Observer, series: &Mutex<Series>) {
    let mirrors = observer.mirrors();
    let mut series = series.lock();
    let mut previous = std::mem::take(&mut *series);
    for status in &mirrors {
        let name = status.name();
        let mut samples = previous.remove(name).unwrap_or_default();
        if samples.len() == MAX_SAMPLES {
            samples.pop_front();
        }
        let lag_ms = status.lag_ms.unwrap_or(0);
        samples.push_back(u32::try_from(lag_ms).unwrap_or(u32::MAX));
        series.insert(name.to_owned(), samples);
    }
}
