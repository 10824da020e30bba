//! Describes how a call waits for the commits that preceded it.

use std::time::Duration;

use maniac_model::error::Result;
use maniac_model::source::Source;

pub(crate) const DEFAULT_TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Clone, Copy)]
pub(crate) struct WaitOptions {
    pub timeout: Duration,
    /// The caller accepts the source as it is, without a proof that it has the newest commits.
    pub allows_stale: bool,
}

impl WaitOptions {
    /// Waits until a source has all commits that preceded the call, unless it may be stale.
    pub(crate) fn catch_up(self, source: &dyn Source) -> Result<()> {
        if self.allows_stale {
            return Ok(());
        }
        source.catch_up(self.timeout)
    }
}
