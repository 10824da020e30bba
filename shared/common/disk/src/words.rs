//! The layout of `HEAD`, the shared memory through which the processes of a store coordinate.

use std::sync::atomic::{AtomicU32, AtomicU64};

/// The words of a mapped `HEAD`, the small file through which the processes of a store coordinate.
/// Every field is changed by several processes and therefore atomic.
#[repr(C)]
#[derive(Default)]
pub struct HeadWords {
    /// `MANIHEAD`, stored last when the file is initialised.
    pub magic: AtomicU64,
    /// The version of this layout and its protocol.
    pub format: AtomicU64,
    /// The store's id.
    pub store: [AtomicU64; 2],
    /// The boot id at the time the file was created.
    pub boot: [AtomicU64; 2],
    /// The file's own inode, which detects a copy.
    pub inode: AtomicU64,
    /// Newest version that readers may see.
    pub visible: AtomicU64,
    /// The newest version that is completely written.
    pub written: AtomicU64,
    /// The first version of the active segment.
    pub segment: AtomicU64,
    /// The byte offset of the next entry in that segment.
    pub position: AtomicU64,
    /// Newest version that is known to be on disk.
    pub durable: AtomicU64,
    /// Flags: 1 during an append, 2 during a key rotation, and 4 while a copy of a node's log has
    /// entries that may or may not be committed.
    pub appending: AtomicU32,
    /// A futex that is incremented to wake the threads that wait for new versions.
    pub wakeups: AtomicU32,
    /// The number of threads that wait on `wakeups`.
    pub waiters: AtomicU32,
    /// 1 after a failed fsync, until the affected entries have been rewritten.
    pub unsynced: AtomicU32,
    /// The number of truncations since the file was created.
    pub truncations: AtomicU64,
    /// A ring buffer of the last version that each recent truncation kept.
    pub cuts: [AtomicU64; CUTS],
    /// Newest version that was written with `Durability::Full`.
    pub full: AtomicU64,
    /// The newest version that the current or last fsync covers.
    pub syncing: AtomicU64,
    /// Two futexes, for the waiters of the current fsync and of the next. They swap roles each
    /// time.
    pub synced: [AtomicU32; 2],
    /// How many fsyncs have begun.
    pub syncs: AtomicU32,
    /// The number of threads that wait on `synced`.
    pub sync_waiters: AtomicU32,
    /// The number of occupied slots in the write queue.
    pub queued: AtomicU32,
    /// A futex that identifies the holder of the append lock.
    pub append_lock: AtomicU32,
    /// The last ticket issued. Tickets are increasing numbers, which order the queued writers and
    /// identify open logs.
    pub tickets: AtomicU64,
    /// The write queue.
    pub slots: WaiterSlots,
    /// In a cluster, the time until which default reads may use the visible version, in nanoseconds
    /// of the monotonic clock. A past time is the start of an outage, and 0 an unknown one.
    pub current_until: AtomicU64,
    /// The processes that hold the write locks of branches.
    pub holders: [HolderSlot; HOLDERS],
}

/// The number of recent truncations that `HEAD` records.
pub const CUTS: usize = 8;
/// The capacity of the write queue, over all branches. Further writers poll, as in SQLite.
pub const WAITER_SLOTS: usize = 120;
/// The number of write locks whose holders `HEAD` can name at one time.
pub const HOLDERS: usize = 32;

/// Describes the holder of a branch's write lock. It serves messages and metrics, and is no lock.
#[repr(C)]
#[derive(Default)]
pub struct HolderSlot {
    /// The time of the acquisition in nanoseconds of the monotonic clock, or 0 if the slot is free.
    pub since: AtomicU64,
    /// The id of the branch.
    pub branch: AtomicU32,
    /// The id of the process.
    pub process: AtomicU32,
}

/// The slots of the write queue.
#[repr(transparent)]
pub struct WaiterSlots(pub [WaiterSlot; WAITER_SLOTS]);

impl Default for WaiterSlots {
    fn default() -> WaiterSlots {
        WaiterSlots(std::array::from_fn(|_| WaiterSlot::default()))
    }
}

/// One waiting writer.
#[repr(C)]
#[derive(Default)]
pub struct WaiterSlot {
    /// The writer's ticket, or 0 if the slot is free.
    pub ticket: AtomicU64,
    /// The time of the last update, in nanoseconds of the monotonic clock.
    pub since: AtomicU64,
    /// The id of the branch that the writer waits for.
    pub branch: AtomicU32,
    /// The futex that the writer sleeps on.
    pub state: AtomicU32,
}

/// The length of a `HEAD` file in bytes.
pub const HEAD_BYTES: usize = size_of::<HeadWords>();

/// The number of leading 64-bit words that the simulation reflects in the file.
#[cfg(feature = "sim")]
const FIRST: usize = 14;

#[cfg(feature = "sim")]
impl HeadWords {
    /// Returns the leading words as a read of the file would see them.
    pub(crate) fn first_words(&self) -> [u64; FIRST] {
        use std::sync::atomic::Ordering::SeqCst;
        let long = |word: &AtomicU64| word.load(SeqCst);
        let pair = |a: &AtomicU32, b: &AtomicU32| {
            u64::from(a.load(SeqCst)) | u64::from(b.load(SeqCst)) << 32
        };
        [
            long(&self.magic),
            long(&self.format),
            long(&self.store[0]),
            long(&self.store[1]),
            long(&self.boot[0]),
            long(&self.boot[1]),
            long(&self.inode),
            long(&self.visible),
            long(&self.written),
            long(&self.segment),
            long(&self.position),
            long(&self.durable),
            pair(&self.appending, &self.wakeups),
            pair(&self.waiters, &self.unsynced),
        ]
    }

    /// Initialises the words from the file's contents.
    pub(crate) fn from_bytes(bytes: &[u8]) -> HeadWords {
        let word = |n: usize| {
            AtomicU64::new(u64::from_le_bytes(
                bytes[8 * n..8 * n + 8].try_into().expect("eight"),
            ))
        };
        let half = |n: usize| {
            AtomicU32::new(u32::from_le_bytes(
                bytes[4 * n..4 * n + 4].try_into().expect("four"),
            ))
        };
        HeadWords {
            magic: word(0),
            format: word(1),
            store: [word(2), word(3)],
            boot: [word(4), word(5)],
            inode: word(6),
            visible: word(7),
            written: word(8),
            segment: word(9),
            position: word(10),
            durable: word(11),
            // `half` counts 32-bit words, so 24 follows the twelve 64-bit words above.
            appending: half(24),
            wakeups: half(25),
            waiters: half(26),
            unsynced: half(27),
            ..HeadWords::default()
        }
    }
}
