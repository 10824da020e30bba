//! Defines the options with which a mirror is attached.

use std::time::Duration;

use maniac_model::config::{Attachment, Options, ViewConfig};
use maniac_model::schema::{Mappings, OnMismatch, Pairs, Selection};
use maniac_model::sql::Name;
use maniac_sink::MaintenanceChange;

use crate::attach::overlay::ForkTables;

/// The longest interval between two batches, unless the user sets one.
pub(crate) const MAX_BATCH_INTERVAL: Duration = Duration::from_millis(100);

/// The options of one `maniac_attach` call. An option that is not set keeps its stored value.
#[derive(Default)]
pub struct MirrorOptions {
    /// The source and the options that the mirror stores for a later call.
    pub attachment: Attachment,
    /// The source tables to mirror. A selection of all tables counts as not set.
    pub selection: Selection,
    /// The policy for values that do not fit their column's type.
    pub on_mismatch: Option<OnMismatch>,
    /// The maintenance schedule and snapshot retention of a lake.
    pub maintenance: MaintenanceChange,
    /// Whether a mirror in a lake publishes to Iceberg.
    pub iceberg: Option<bool>,
    /// Mappings that replace all stored ones.
    pub mappings: Option<Mappings>,
    /// The views that the caller will create or replace after the attach.
    pub views: Pairs<ViewConfig>,
    /// Forks the mirror that a new mirror overlays. It is not called for an existing mirror.
    pub over: Option<ForkTables>,
    /// Reloads all tables, even if they were loaded from a different source.
    pub resync: bool,
    /// True if a service repeats its attach. Where the mirror can have several replicas, a
    /// configuration that another has stored since then stays.
    pub is_restart: bool,
}

/// Controls how a running mirror groups and writes commits.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct BatchOptions {
    /// The maximum number of commits in a batch, unless the mirror is catching up.
    pub batch_size: usize,
    /// The minimum interval between batches. `None` adapts it to the cost of a batch.
    pub batch_interval: Option<Duration>,
}

impl BatchOptions {
    /// Returns the batch options among a mirror's options.
    pub fn of(options: &Options) -> BatchOptions {
        BatchOptions {
            batch_size: options.batch_size() as usize,
            batch_interval: options.batch_interval(),
        }
    }

    /// Returns true if the user wants less lag than the default, which justifies a slower load.
    pub(crate) fn wants_low_lag(&self) -> bool {
        self.batch_interval
            .is_some_and(|interval| interval < MAX_BATCH_INTERVAL)
    }
}

impl MirrorOptions {
    /// Returns the names of the given views that have partition keys.
    pub(crate) fn partitioned_views(&self) -> impl Iterator<Item = Name> {
        let views = self.views.0.iter();
        let partitioned = views.filter(|(_, view)| !view.partition_by.is_empty());
        partitioned.map(|(name, _)| Name::from(name))
    }
}
