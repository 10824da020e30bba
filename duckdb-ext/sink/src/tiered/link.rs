//! The state shared by the two [tiers](crate::tiered) of a mirror.

use std::collections::{BTreeSet, VecDeque};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use maniac_base::Version;
use maniac_model::sql::Name;
use parking_lot::Mutex;

use super::inventory::LakeInventory;
use super::temperature::AccessTracker;
use crate::Target;
use maniac_duckdb_host::{FilterFunction, NumberSet};
use maniac_model::config::TierRules;
use maniac_model::source::now_ms;

/// While flushes fail, further batches are counted as part of the last one, to bound the memory.
const MAX_UNFLUSHED_BATCHES: usize = 10_000;

/// Connects the threads of the hot tier and the lake tier.
///
/// The methods hold an internal lock only briefly, and take no other lock while they hold it.
pub struct TierLink {
    rules: Mutex<Arc<TierRules>>,
    /// The location of the lake tier.
    pub lake: Target,
    /// The location of the hot tier.
    pub hot: Target,
    /// The access statistics, if a temperature policy is set.
    pub tracker: Option<Mutex<AccessTracker>>,
    exchange: Mutex<Exchange>,
}

#[derive(Default)]
struct Exchange {
    /// The number of times that the lake has lost commits or files.
    losses: u64,
    /// Snapshots before this one may lack files.
    first_readable: i64,
    /// True if the lake has lost files since the last inventory.
    has_lost_files: bool,
    inventory: Option<Arc<LakeInventory>>,
    /// Superseded inventories that another thread may still use.
    earlier: Vec<Weak<LakeInventory>>,
    /// The lake snapshots that the hot tier's views read.
    pinned: BTreeSet<i64>,
    /// The lake snapshots that the hot tiers of other replicas read.
    pinned_elsewhere: BTreeSet<i64>,
    /// The batches that the lake lacks, oldest first.
    unflushed: VecDeque<UnflushedBatch>,
    unflushed_rows: u64,
    /// The unflushed rows that arrived after the last flush request.
    unrequested_rows: u64,
    /// The number of transactions in which the hot tier has changed its definition.
    definition_changes: u64,
    /// What the lake has stored of them. `None` until the lake tier has compared the definitions.
    stored: Option<StoredDefinition>,
}

struct UnflushedBatch {
    last_version: Version,
    rows: u64,
    applied_at: Instant,
}

/// The hot tier's definition as the lake has stored it.
#[derive(Clone, Copy)]
pub struct StoredDefinition {
    /// The definition's number.
    pub number: u64,
    /// The value of [`TierLink::definition_changes`] before the definition was read.
    pub changes: u64,
}

impl TierLink {
    /// Creates a link that has no inventory yet.
    pub fn new(rules: TierRules, lake: Target, hot: Target) -> TierLink {
        let tracker = rules.temperature.map(AccessTracker::new).map(Mutex::new);
        TierLink {
            rules: Mutex::new(Arc::new(rules)),
            lake,
            hot,
            tracker,
            exchange: Mutex::default(),
        }
    }

    /// Returns the user's tiering options.
    pub fn rules(&self) -> Arc<TierRules> {
        self.rules.lock().clone()
    }

    /// Replaces the tiering options with those that another replica has stored. The temperature
    /// policy stays, because it concerns only the queries of this process.
    pub fn set_rules(&self, rules: TierRules) {
        *self.rules.lock() = Arc::new(rules);
    }

    /// Returns the most recently published inventory.
    pub fn inventory(&self) -> Option<Arc<LakeInventory>> {
        self.exchange.lock().inventory.clone()
    }

    /// Publishes an inventory, and marks the batches up to its version as flushed.
    pub fn publish(&self, inventory: LakeInventory) {
        let exchange = &mut *self.exchange.lock();
        // The first inventory after a loss of files describes the repaired lake.
        if std::mem::take(&mut exchange.has_lost_files) {
            exchange.first_readable = inventory.snapshot;
        }

        while let Some(flushed) = exchange
            .unflushed
            .pop_front_if(|batch| batch.last_version <= inventory.version)
        {
            exchange.unflushed_rows -= flushed.rows;
        }
        exchange.unrequested_rows = exchange.unrequested_rows.min(exchange.unflushed_rows);

        if let Some(superseded) = exchange.inventory.replace(Arc::new(inventory)) {
            exchange.earlier.push(Arc::downgrade(&superseded));
        }
        exchange
            .earlier
            .retain(|earlier| earlier.strong_count() > 0);
    }

    /// Withdraws the inventory, and makes the hot tier check the snapshots that its views read.
    pub fn record_loss(&self, has_lost_files: bool) {
        let exchange = &mut *self.exchange.lock();
        exchange.inventory = None;
        exchange.stored = None;
        exchange.losses += 1;
        exchange.has_lost_files |= has_lost_files;
    }

    /// Returns the number of recorded losses, and the first snapshot that has all of its files.
    /// That is `i64::MAX` until the lake has been repaired.
    pub(crate) fn losses(&self) -> (u64, i64) {
        let exchange = self.exchange.lock();
        let first_readable = if exchange.has_lost_files {
            i64::MAX
        } else {
            exchange.first_readable
        };
        (exchange.losses, first_readable)
    }

    /// Records the snapshots that the hot tier's views read, so that they do not expire.
    pub(crate) fn pin(&self, snapshots: BTreeSet<i64>) {
        self.exchange.lock().pinned = snapshots;
    }

    /// Records the snapshots that the hot tiers of other replicas read.
    pub fn pin_for_others(&self, snapshots: BTreeSet<i64>) {
        self.exchange.lock().pinned_elsewhere = snapshots;
    }

    /// Returns the snapshots that maintenance must not expire, because some replica uses them.
    pub(crate) fn snapshots_to_keep(&self) -> BTreeSet<i64> {
        let mut snapshots = self.snapshots_in_use();
        snapshots.extend(&self.exchange.lock().pinned_elsewhere);
        snapshots
    }

    /// Returns the snapshots that the views of this process read, or soon may.
    pub fn snapshots_in_use(&self) -> BTreeSet<i64> {
        let exchange = self.exchange.lock();
        let inventories = exchange
            .earlier
            .iter()
            .filter_map(Weak::upgrade)
            .chain(exchange.inventory.clone());
        inventories
            .map(|inventory| inventory.snapshot)
            .chain(exchange.pinned.iter().copied())
            .collect()
    }

    /// Records a batch of the hot tier. Returns true if enough rows have changed to request a
    /// flush.
    pub fn record_batch(&self, version: Version, rows: u64) -> bool {
        let flush_rows = self.rules().flush_rows;
        let exchange = &mut *self.exchange.lock();
        // The lake reads the store independently, and may already have this batch.
        let is_flushed = exchange
            .inventory
            .as_ref()
            .is_some_and(|inventory| inventory.version >= version);
        if is_flushed {
            return false;
        }

        // A full queue does not grow. Its last entry then stands for this batch too.
        let is_full = exchange.unflushed.len() >= MAX_UNFLUSHED_BATCHES;
        match exchange.unflushed.back_mut() {
            Some(last) if is_full => {
                last.last_version = version;
                last.rows += rows;
            }
            _ => exchange.unflushed.push_back(UnflushedBatch {
                last_version: version,
                rows,
                applied_at: Instant::now(),
            }),
        }

        exchange.unflushed_rows += rows;
        exchange.unrequested_rows += rows;
        let is_due = exchange.unrequested_rows >= flush_rows;
        if is_due {
            exchange.unrequested_rows = 0;
        }
        is_due
    }

    /// Returns the number of unflushed rows, and the time at which the oldest was applied.
    pub fn unflushed(&self) -> (u64, Option<Instant>) {
        let exchange = self.exchange.lock();
        (
            exchange.unflushed_rows,
            exchange.unflushed.front().map(|batch| batch.applied_at),
        )
    }

    /// Returns the minimum time until `flush_interval` triggers a flush.
    pub fn until_flush(&self) -> Duration {
        let (_, oldest_applied_at) = self.unflushed();
        let waited = oldest_applied_at.map_or(Duration::ZERO, |since| since.elapsed());
        self.rules().flush_interval.saturating_sub(waited)
    }

    /// Records that a transaction of the hot tier has changed its definition, or may have.
    pub fn record_definition_change(&self) {
        self.exchange.lock().definition_changes += 1;
    }

    /// Returns the number of calls of [`TierLink::record_definition_change`].
    pub fn definition_changes(&self) -> u64 {
        self.exchange.lock().definition_changes
    }

    /// Records that the lake has stored the hot tier's definition.
    pub fn record_stored(&self, stored: StoredDefinition) {
        self.exchange.lock().stored = Some(stored);
    }

    /// Returns the number of the definition that the lake has, if it is known.
    pub fn stored_number(&self) -> Option<u64> {
        self.exchange.lock().stored.map(|stored| stored.number)
    }

    /// Returns true if the hot tier may have a definition that the lake lacks.
    pub fn has_unstored_definition(&self) -> bool {
        let exchange = self.exchange.lock();
        exchange
            .stored
            .is_none_or(|stored| stored.changes < exchange.definition_changes)
    }
}

/// The function `_maniac_read(position, handle)`, which counts rows as read and returns true. It
/// ignores unknown handles, because a view outlives the process that created it.
pub static READ_FILTER: FilterFunction<dyn NumberSet> = FilterFunction {
    name: "_maniac_read",
    filter: |handles, number| Some(handles.get::<ReadCounter>(number).unwrap_or_default()),
};

/// Counts the reads of one merged table's view.
#[derive(Default)]
pub struct ReadCounter {
    /// The link that holds the statistics.
    pub link: Weak<TierLink>,
    /// The table's lowercase source name.
    pub table: Name,
    /// The names of the view's columns.
    pub columns: Vec<String>,
    /// True if the table has a single slice, so that reads are counted per query without a filter.
    pub is_whole: bool,
}

impl ReadCounter {
    /// Calls `update` if the mirror is still attached and has a temperature policy.
    fn with_tracker(&self, update: impl FnOnce(&mut AccessTracker)) {
        if let Some(link) = self.link.upgrade()
            && let Some(tracker) = &link.tracker
        {
            update(&mut tracker.lock());
        }
    }

    /// Counts a query that reads the columns with these indexes.
    pub fn count_query(&self, indexes: &[usize]) {
        let columns = indexes.iter().filter_map(|index| self.columns.get(*index));
        self.with_tracker(|tracker| {
            for column in columns {
                // The `false` counts a read, as opposed to a change.
                tracker.count_column(&self.table, column, false, now_ms());
            }
            // A table with a single slice counts as read at position 0.
            let position = self.is_whole.then_some(0);
            tracker.count_rows(&self.table, position.into_iter(), false, now_ms());
        });
    }
}

impl NumberSet for ReadCounter {
    /// Counts one vector of row positions as read, and lets all rows pass.
    fn mark(&self, numbers: &[i64], marks: &mut [bool]) {
        marks.fill(true);
        self.with_tracker(|tracker| {
            tracker.count_rows(&self.table, numbers.iter().copied(), false, now_ms())
        });
    }
}
