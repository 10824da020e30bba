//! Writers that build on entries of a cluster that are not committed yet.

use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::SeqCst;
use std::time::Duration;

use crate::common::{commit, fills, open};
use maniac_base::{BranchId, PageNo, Term, Version};
use maniac_log::{EntryCopy, ReplicaState, TruncationCount};
use maniac_store::{
    Acknowledged, Cluster, Commit, Durability, Lease, OnWritten, Payload, Store, StoreError,
    Transaction, WRITERS_PER_ROUND,
};

/// Writes an entry, notes whether the next writer could begin then, and commits all that is
/// written.
struct Leader {
    was_free: Arc<AtomicBool>,
}

impl Cluster for Leader {
    fn commit(
        &self,
        store: &Arc<Store>,
        entry: &EntryCopy,
        _: TruncationCount,
        _: Durability,
        written: OnWritten<'_>,
    ) -> Result<Acknowledged, StoreError> {
        let version = append(store, entry.clone());
        written(version);
        self.was_free
            .store(store.write_lock(BranchId::MAIN)?.try_acquire()?, SeqCst);
        assert_eq!(
            newest(store),
            logged(store),
            "the next writer's page is not that of the log"
        );
        Ok(Acknowledged::Committed(version))
    }

    fn timeout(&self, _: &Store) -> Duration {
        Duration::ZERO
    }

    fn lease(
        &self,
        _: &Arc<Store>,
        _: BranchId,
        _: Duration,
        _: Duration,
    ) -> Result<Option<Lease>, StoreError> {
        Ok(Some(Box::new(())))
    }

    fn leads(&self, _: &Store) -> bool {
        true
    }

    fn read_within(&self, _: &Arc<Store>, _: Duration) -> Result<(), StoreError> {
        Ok(())
    }
}

/// A node with one page of zeroes.
fn node(dir: &tempfile::TempDir) -> (Arc<Store>, Arc<AtomicBool>) {
    let store = open(dir);
    let was_free = Arc::new(AtomicBool::new(false));
    commit(&store, BranchId::MAIN, &[(1, 0)]).unwrap();
    store
        .log()
        .replica()
        .save_state(&ReplicaState::default())
        .unwrap();
    store.cluster_or_init(|| {
        Box::new(Leader {
            was_free: was_free.clone(),
        })
    });
    (store, was_free)
}

/// Hands over a transaction that changes the page's first byte, and so stores a difference.
fn with_change<T>(store: &Arc<Store>, byte: u8, take: impl FnOnce(Commit<'_>) -> T) -> T {
    let mut lock = store.write_lock(BranchId::MAIN).unwrap();
    lock.acquire().unwrap();
    let mut transaction =
        Transaction::new(store.appender().snapshot_to_write(BranchId::MAIN).unwrap());
    let mut page = [0; 512];
    page[0] = byte;
    transaction.write(PageNo(1), &page).unwrap();
    let changed = transaction.changed().unwrap();
    take(Commit {
        transaction: &transaction,
        lock: &lock,
        changed: &changed,
        payload: &Payload::default(),
    })
}

/// Returns the entry of such a transaction, without writing it.
fn proposal(store: &Arc<Store>, byte: u8) -> EntryCopy {
    with_change(store, byte, |commit| store.proposal(&commit).unwrap())
}

/// Writes an entry to the log, without committing it.
fn append(store: &Store, entry: EntryCopy) -> Version {
    store
        .log()
        .replica()
        .append_copies(store.last_written(), &[(Term(1), entry)], 0)
        .unwrap()
        .end
        .version
}

/// The first byte as the next writer finds it.
fn newest(store: &Arc<Store>) -> u8 {
    fills(&store.appender().snapshot_to_write(BranchId::MAIN).unwrap()).unwrap()[0]
}

/// Commits all that is written, and gives the first byte as a reader finds it.
fn logged(store: &Arc<Store>) -> u8 {
    store
        .log()
        .replica()
        .publish_committed(store.last_written());
    fills(&store.newest_snapshot(BranchId::MAIN).unwrap().1).unwrap()[0]
}

/// A node with so many entries that are not committed.
fn node_with_tail(dir: &tempfile::TempDir, entries: usize) -> (Arc<Store>, Arc<AtomicBool>) {
    let (store, was_free) = node(dir);
    for byte in 1..=entries as u8 {
        append(&store, proposal(&store, byte));
    }
    (store, was_free)
}

#[test]
fn a_truncated_entry_is_evicted_from_the_cache() {
    let dir = tempfile::tempdir().unwrap();
    let (store, _) = node(&dir);
    let other = proposal(&store, 7);
    append(&store, proposal(&store, 1));
    assert_eq!(newest(&store), 1);

    store.log().replica().truncate_after(Version(1)).unwrap();
    append(&store, other);

    assert_eq!(newest(&store), 7);
}

#[test]
fn the_last_of_many_writers_keeps_no_lock_while_it_waits() {
    for (ahead, is_free) in [(WRITERS_PER_ROUND - 1, false), (WRITERS_PER_ROUND, true)] {
        let dir = tempfile::tempdir().unwrap();
        let (store, was_free) = node_with_tail(&dir, ahead);

        with_change(&store, 99, |commit| {
            store
                .commit(&[commit], Durability::Full, &mut |_, _| ())
                .unwrap()
        });

        assert_eq!(
            (was_free.load(SeqCst), newest(&store)),
            (is_free, 99),
            "behind {ahead} others"
        );
    }
}

#[test]
fn a_writer_leaves_no_page_in_the_entry_that_has_replaced_its_own() {
    let dir = tempfile::tempdir().unwrap();
    let (store, _) = node_with_tail(&dir, WRITERS_PER_ROUND);
    let other = proposal(&store, 77);
    let mut replace = |versions: &[Version], _| {
        store
            .log()
            .replica()
            .truncate_after(Version(versions[0].0 - 1))
            .unwrap();
        append(&store, other.clone());
    };

    with_change(&store, 99, |commit| {
        store
            .commit(&[commit], Durability::Full, &mut replace)
            .unwrap_err()
    });

    assert_eq!(newest(&store), 77);
}

#[test]
fn a_dead_writer_in_the_queue_does_not_hide_an_abandoned_commit() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(&dir);
    commit(&store, BranchId::MAIN, &[(1, 0)]).unwrap();
    let die = || {
        with_change(&store, 1, |commit| {
            store.commit(&[commit], Durability::Full, &mut |_, _| panic!("killed"))
        })
    };

    let died = std::panic::catch_unwind(std::panic::AssertUnwindSafe(die));
    assert!(died.is_err());
    assert!(store.head() < store.last_written());

    // This is the slot of a sleeping writer that has not become stale yet. See docs/format.md.
    let head = store.log().head();
    head.slot(0).ticket.store(head.next_ticket(), SeqCst);
    head.slot(0).since.store(u64::MAX, SeqCst);
    head.slot(0).state.store(2, SeqCst);
    head.count_queued(1);

    store.appender().publish_abandoned(BranchId::MAIN).unwrap();

    assert_eq!(store.head(), store.last_written());
}
