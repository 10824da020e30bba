//! Limits the number of open sources, and looks for commits to the closed ones.
//!
//! A closed source is not opened for that, unless its fingerprint shows that it may have a new
//! commit.

use std::sync::{Arc, Weak};
use std::thread;
use std::time::Duration;

use maniac_disk::os::thread_cpu_time;
use maniac_disk::threads;
use maniac_model::error::{Error, Result};
use maniac_model::source::Source;
use parking_lot::Mutex;

use super::closable::{ClosableSource, Opener};

/// An open store has about 5 descriptors, and the capture of a plain file has 5 more and a thread.
const MAX_OPEN: usize = 32;
/// A source is closed when it has not been read for this long.
const IDLE_TIMEOUT: Duration = Duration::from_secs(10);
/// The pause between two rounds over all sources is this multiple of a round's CPU time.
const PAUSE_PER_CPU_TIME: u32 = 100;
const MIN_PAUSE: Duration = Duration::from_millis(50);
const MAX_PAUSE: Duration = Duration::from_secs(5);

/// The sources of one set of tenants. Its thread ends when the cache and its sources are dropped.
#[derive(Default)]
pub struct SourceCache {
    sources: Mutex<Vec<Weak<ClosableSource>>>,
}

impl SourceCache {
    /// Creates an empty cache.
    ///
    /// # Errors
    /// Fails if its thread cannot be started.
    pub fn start() -> Result<Arc<SourceCache>> {
        let cache = Arc::<SourceCache>::default();
        let weak = Arc::downgrade(&cache);
        let monitor = move || {
            while let Some(cache) = weak.upgrade() {
                let cpu_time = cache.poll();
                // Release the cache before the pause, so that it can be dropped meanwhile.
                drop(cache);
                thread::sleep((cpu_time * PAUSE_PER_CPU_TIME).clamp(MIN_PAUSE, MAX_PAUSE));
            }
        };
        threads::spawn("maniac-sources", threads::restarting(monitor)).map_err(Error::source)?;
        Ok(cache)
    }

    /// Opens a branch of the local store at `location`, as a source that is closed while it is
    /// idle. `file` is the plain file that the store follows, if there is one.
    ///
    /// # Errors
    /// Fails if the store or the branch cannot be opened, or if the file cannot be followed.
    pub fn open(
        self: &Arc<Self>,
        location: &str,
        branch: &str,
        keyfile: Option<&str>,
        file: Option<&str>,
    ) -> Result<Arc<dyn Source>> {
        let cache = self.clone();
        let opener = Opener {
            location: location.to_owned(),
            keyfile: keyfile.map(str::to_owned),
            file: file.map(str::to_owned),
            before_open: Box::new(move || cache.evict()),
        };
        let source = Arc::new(ClosableSource::open(opener, branch)?);
        self.sources.lock().push(Arc::downgrade(&source));
        Ok(source)
    }

    fn sources(&self) -> Vec<Arc<ClosableSource>> {
        let mut sources = self.sources.lock();
        sources.retain(|source| source.strong_count() > 0);
        sources.iter().filter_map(Weak::upgrade).collect()
    }

    /// Closes the least recently used sources, so that another one can be opened.
    fn evict(&self) {
        // A closed source has no time of last use, and is left out.
        let mut open: Vec<_> = self
            .sources()
            .into_iter()
            .filter_map(|source| Some((source.last_use()?, source)))
            .collect();
        let mut excess = (open.len() + 1).saturating_sub(MAX_OPEN);
        open.sort_by_key(|(last_use, _)| *last_use);
        for (_, source) in &open {
            if excess == 0 {
                break;
            }
            // The `true` closes even a source whose file is being written. One that is in use stays
            // open.
            if source.close(true) {
                excess -= 1;
            }
        }
    }

    /// Checks the closed sources, and closes the idle ones. Returns the CPU time of the checks.
    fn poll(&self) -> Duration {
        let start = thread_cpu_time();
        let mut sources = self.sources();
        for source in &sources {
            source.check_fingerprint();
        }
        sources.retain(|source| {
            source
                .last_use()
                .is_some_and(|last_use| last_use.elapsed() >= IDLE_TIMEOUT)
        });
        let cpu_time = thread_cpu_time().saturating_sub(start);
        for source in sources {
            // The `false` leaves a source open if its file is being written.
            source.close(false);
        }
        cpu_time
    }
}
