//! The age and the schedule of a refreshed view.

use std::time::{Duration, Instant};

use maniac_base::Version;

/// How current the rows of a refreshed view are. The view is *stale* if an input has changed since
/// it was computed. A volatile view is always stale.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Freshness {
    /// The version at which the rows were computed. `None` for an incremental view, and for a
    /// deferred view whose present query has not run yet.
    pub version: Option<Version>,
    /// True if an input may have changed since the last refresh began.
    pub is_stale: bool,
    /// The start of the running refresh.
    pub running_since: Option<Instant>,
    /// The earliest start of the next refresh.
    pub next: Instant,
}

impl Freshness {
    /// Describes rows of `version` that may be refreshed after `delay`.
    pub(crate) fn fresh(version: Option<Version>, delay: Duration) -> Freshness {
        Freshness {
            version,
            is_stale: false,
            running_since: None,
            next: Instant::now() + delay,
        }
    }

    /// Describes stale rows of `version` that are refreshed after `delay`.
    pub(crate) fn stale(version: Option<Version>, delay: Duration) -> Freshness {
        Freshness {
            is_stale: true,
            ..Freshness::fresh(version, delay)
        }
    }

    /// Returns true if no input has changed since the rows were computed.
    pub(crate) fn is_current(&self) -> bool {
        !self.is_stale && self.running_since.is_none()
    }
}

/// The progress of the refresh that an attach waits for.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum OverdueRefresh {
    /// It starts as soon as the views that it reads have had theirs.
    Waiting,
    Running,
}
