//! Each state of a connection, and each way from one to another, on a machine in memory.

use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, mpsc};
use std::time::Duration;

use crate::common::{Rows, count_change, counter, first_page, read_table, table_page, write_table};
use maniac_base::Version;
use maniac_connection::{
    Committer, ConnectionError, ConnectionId, Database, Level, Process, StoreCommitter, Target,
};
use maniac_disk::sim::{Chances, Sim, World};
use maniac_store::{
    Commit, Durability, OpenOptions, Retention, Store, StoreError, TruncationCount,
};

/// A process with a store open.
struct Host {
    process: Arc<Process>,
    store: Arc<Store>,
}

impl Host {
    fn on(world: &Arc<World>) -> Host {
        let store = Store::open_on(
            Sim::process(world, 0),
            Path::new("/s.maniac"),
            OpenOptions {
                create: true,
                ..OpenOptions::default()
            },
        );
        Host {
            process: Process::new(|_| ()),
            store: store.unwrap(),
        }
    }

    fn open_with(&self, branch: &str, committer: Arc<dyn Committer>) -> Database {
        let branch = self.store.refs().branch(branch).unwrap().id;
        let target = Target {
            branch,
            at: None,
            read_only: false,
        };
        Database::open(&self.process, committer, self.store.clone(), target)
    }

    fn open(&self, branch: &str) -> Database {
        self.open_with(branch, Arc::new(StoreCommitter))
    }

    fn head(&self, branch: &str) -> Version {
        self.store.refs().branch(branch).unwrap().head
    }

    /// A branch with an empty database.
    fn with_database() -> Host {
        Host::with_database_on(&World::new(1))
    }

    fn with_database_on(world: &Arc<World>) -> Host {
        Host::on(world).filled()
    }

    fn filled(self) -> Host {
        let mut database = self.open("main");
        database.lock(Level::Reserved, None).unwrap();
        for n in 0..crate::common::TABLES {
            write_table(&mut database, n, &Rows::new()).unwrap();
        }
        database.write(&first_page(1), 0).unwrap();
        database.commit(None).unwrap();
        database.unlock();
        self
    }
}

fn rows(v: i64) -> Rows {
    Rows::from([(1, v)])
}

/// Writes what will be committed.
fn change(database: &mut Database, v: i64) {
    write_table(database, 0, &rows(v)).unwrap();
    count_change(database).unwrap();
}

/// Returns the change counter from the 16 bytes that SQLite reads to validate its page cache.
fn cache_check_counter(database: &mut Database) -> u32 {
    let mut bytes = [0; 16];
    database.read(&mut bytes, 24).unwrap();
    u32::from_be_bytes(bytes[..4].try_into().unwrap())
}

fn begin(database: &mut Database) {
    database.lock(Level::Reserved, None).unwrap();
}

#[test]
fn a_reader_sees_one_version_until_it_unlocks() {
    let host = Host::with_database();
    let mut reader = host.open("main");
    let mut writer = host.open("main");
    assert_eq!(reader.level(), Level::Unlocked);
    reader.lock(Level::Shared, None).unwrap();
    let before = reader.version().unwrap();

    begin(&mut writer);
    change(&mut writer, 7);
    writer.commit(None).unwrap();

    assert_eq!(reader.level(), Level::Shared);
    assert_eq!(reader.version().unwrap(), before);
    assert_eq!(read_table(&mut reader, 0).unwrap(), Rows::new());

    assert!(reader.unlock().is_none(), "it has not asked to write");
    assert_eq!(
        reader.version().unwrap(),
        before.next(),
        "unlocked, it sees the newest"
    );
    reader.lock(Level::Shared, None).unwrap();
    assert_eq!(read_table(&mut reader, 0).unwrap(), rows(7));
}

#[test]
fn a_second_writer_is_queued() {
    let host = Host::with_database();
    let mut first = host.open("main");
    let mut second = host.open("main");
    begin(&mut first);

    assert!(matches!(
        second.lock(Level::Reserved, None),
        Err(ConnectionError::Busy { .. })
    ));
    assert_eq!(second.level(), Level::Shared, "what it had it has");
    assert!(second.unlock().is_some());
    assert!(second.unlock().is_none(), "the turn is given once");
    assert!(
        second
            .begin(Duration::ZERO, &|| false)
            .unwrap_err()
            .is_busy()
    );

    first.unlock();
    second.begin(Duration::ZERO, &|| false).unwrap();
    assert_eq!(second.level(), Level::Reserved);
}

#[test]
fn a_snapshot_that_is_not_the_head_cannot_be_written_on() {
    let host = Host::with_database();
    let mut late = host.open("main");
    let mut writer = host.open("main");
    late.lock(Level::Shared, None).unwrap();
    let base = late.version().unwrap();

    begin(&mut writer);
    change(&mut writer, 1);
    writer.commit(None).unwrap();
    writer.unlock();

    let error = late.lock(Level::Reserved, None).unwrap_err();
    assert!(
        matches!(error, ConnectionError::Stale { base: b, head } if b == base && head == base.next()),
        "{error}"
    );
    assert_eq!(late.version().unwrap(), base);

    assert!(late.unlock().is_some());
    begin(&mut late);
    assert_eq!(read_table(&mut late, 0).unwrap(), rows(1));
}

#[test]
fn a_write_needs_the_write_lock() {
    let host = Host::with_database();
    let page = table_page(&rows(1));
    let mut database = host.open("main");
    for level in [Level::Unlocked, Level::Shared] {
        database.lock(level, None).unwrap();
        assert!(
            matches!(database.write(&page, 512), Err(ConnectionError::ReadOnly)),
            "{level:?}"
        );
        assert!(
            matches!(database.truncate(512), Err(ConnectionError::ReadOnly)),
            "{level:?}"
        );
    }

    // With the lock, a write must be a whole page within the size limit.
    begin(&mut database);
    assert!(matches!(
        database.write(&page, 100),
        Err(ConnectionError::PartOfPage)
    ));
    assert!(matches!(
        database.write(&page, 512 << 32),
        Err(ConnectionError::TooManyPages)
    ));
    database.unlock();

    // A database that is opened at a version, or as read-only, refuses writes at any level.
    let branch = host.store.refs().branch("main").unwrap().id;
    for (at, read_only) in [(Some(host.head("main")), false), (None, true)] {
        let target = Target {
            branch,
            at,
            read_only,
        };
        let mut reader = Database::open(
            &host.process,
            Arc::new(StoreCommitter),
            host.store.clone(),
            target,
        );
        assert!(reader.is_read_only());
        reader.lock(Level::Reserved, None).unwrap();
        assert!(matches!(
            reader.write(&page, 512),
            Err(ConnectionError::ReadOnly)
        ));
    }
}

#[test]
fn later_readers_see_a_commit() {
    let host = Host::with_database();
    let mut database = host.open("main");
    let base = host.head("main");
    begin(&mut database);
    database.lock(Level::Exclusive, None).unwrap();
    change(&mut database, 3);
    assert_eq!(host.head("main"), base);

    database.commit(None).unwrap();
    assert_eq!(host.head("main"), base.next());
    assert_eq!(database.version().unwrap(), base.next());
    assert_eq!(
        database.level(),
        Level::Exclusive,
        "the host still has its lock"
    );

    database.finish_commit().unwrap();
    database.commit(None).unwrap();
    assert_eq!(host.head("main"), base.next(), "nothing was written since");
    database.stop_writing();
    assert_eq!(database.level(), Level::Shared);
    assert_eq!(read_table(&mut database, 0).unwrap(), rows(3));
}

#[test]
fn exclusive_mode_increments_the_change_counter() {
    let host = Host::with_database();
    let mut database = host.open("main");
    begin(&mut database);
    change(&mut database, 1);
    database.commit(None).unwrap();
    let counted = counter(&mut database).unwrap();

    for n in 1..4 {
        // In exclusive locking mode SQLite counts only once.
        write_table(&mut database, 0, &rows(10 + i64::from(n))).unwrap();
        database.commit(None).unwrap();
        assert_eq!(counter(&mut database).unwrap(), counted + n);
        assert_eq!(database.version().unwrap(), host.head("main"));
    }

    write_table(&mut database, 0, &rows(13)).unwrap();
    let head = host.head("main");
    database.commit(None).unwrap();
    assert_eq!(host.head("main"), head, "the same page again is no change");
}

#[test]
fn a_rollback_leaves_no_version() {
    let host = Host::with_database();
    let mut database = host.open("main");
    let base = host.head("main");
    let first = first_page(counter(&mut database).unwrap());
    begin(&mut database);
    change(&mut database, 5);
    assert_eq!(
        read_table(&mut database, 0).unwrap(),
        rows(5),
        "a writer sees what it has written"
    );

    // SQLite puts back what it has a copy of. A page that was free may keep anything.
    database.write(&first, 0).unwrap();
    write_table(&mut database, 0, &Rows::new()).unwrap();
    database.write(&[9; 512], 4 * 512).unwrap();
    database.commit(None).unwrap();
    assert_eq!(host.head("main"), base);
    assert_eq!(database.level(), Level::Reserved);
    assert_eq!(database.size().unwrap(), 4 * 512);

    // The next transaction commits under the same lock.
    change(&mut database, 6);
    database.commit(None).unwrap();
    assert_eq!(host.head("main"), base.next());
}

#[test]
fn unlocking_discards_uncommitted_writes() {
    let host = Host::with_database();
    let mut database = host.open("main");
    let mut other = host.open("main");
    let base = host.head("main");
    for stop in [Database::stop_writing, |database: &mut Database| {
        drop(database.unlock())
    }] {
        begin(&mut database);
        change(&mut database, 5);
        stop(&mut database);

        assert_eq!(read_table(&mut database, 0).unwrap(), Rows::new());
        assert_eq!(database.version().unwrap(), base);
        begin(&mut other);
        other.unlock();
    }
}

#[test]
fn a_database_ends_where_its_first_page_says() {
    let host = Host::with_database();
    let mut database = host.open("main");
    begin(&mut database);
    change(&mut database, 1);
    database.write(&[0; 512], 6 * 512).unwrap();
    assert_eq!(database.size().unwrap(), 7 * 512);

    database.commit(None).unwrap();
    assert_eq!(database.size().unwrap(), 4 * 512);

    // After the commit SQLite cuts off what is gone already.
    database.truncate(4 * 512).unwrap();
    database.truncate(3 * 512).unwrap();
    assert_eq!(database.size().unwrap(), 3 * 512);
    database.unlock();
    assert_eq!(database.size().unwrap(), 4 * 512);

    let mut beyond = [1; 600];
    assert!(!database.read(&mut beyond, 4 * 512 - 100).unwrap());
    assert!(beyond[100..].iter().all(|byte| *byte == 0));
}

#[test]
fn wal_flags_are_cleared_and_the_cache_is_invalidated() {
    let host = Host::with_database();
    let mut database = host.open("main");
    begin(&mut database);
    let mut page = first_page(9);
    page[18..20].fill(2);
    database.write(&page, 0).unwrap();
    database.commit(None).unwrap();

    let mut bytes = [0; 2];
    database.read(&mut bytes, 18).unwrap();
    assert_eq!(bytes, [1, 1]);

    assert_eq!(
        cache_check_counter(&mut database),
        9 ^ 0x8000_0000,
        "told that its cache doesn't hold"
    );
    assert_eq!(cache_check_counter(&mut database), 9, "told only once");
}

/// Fails as the test specifies.
struct FailingCommitter(fn() -> ConnectionError);

impl Committer for FailingCommitter {
    fn commit(
        &self,
        _: &[Commit<'_>],
        _: Durability,
        _: &mut dyn FnMut(&[Version], TruncationCount),
    ) -> Result<Vec<Version>, ConnectionError> {
        Err((self.0)())
    }
}

fn stale() -> ConnectionError {
    StoreError::Stale {
        branch: "main".into(),
        base: Version(1),
        head: Version(2),
    }
    .into()
}

fn unavailable() -> ConnectionError {
    StoreError::InDoubt {
        reason: "no leader".into(),
    }
    .into()
}

#[test]
fn a_commit_that_is_refused_can_be_rolled_back_and_run_again() {
    let host = Host::with_database();
    let base = host.head("main");
    for (n, (fails, busy)) in [(stale as fn() -> _, true), (unavailable, false)]
        .into_iter()
        .enumerate()
    {
        let mut database = host.open_with("main", Arc::new(FailingCommitter(fails)));
        begin(&mut database);
        change(&mut database, 4);

        assert_eq!(database.commit(None).unwrap_err().is_busy(), busy);
        assert_eq!(database.level(), Level::Reserved);
        assert_eq!(
            read_table(&mut database, 0).unwrap(),
            rows(4),
            "the transaction is still there"
        );

        // The rollback restores the old pages, and leaves no version.
        write_table(&mut database, 0, &Rows::new()).unwrap();
        database.write(&first_page(1), 0).unwrap();
        database.commit(None).unwrap();
        database.unlock();
        assert_eq!(host.head("main"), base, "case {n}");
    }

    // The same change commits when nothing refuses it.
    let mut database = host.open("main");
    begin(&mut database);
    change(&mut database, 4);
    database.commit(None).unwrap();
    let entry = host
        .store
        .entries(host.store.refs().branch("main").unwrap().id, base)
        .unwrap()
        .next()
        .unwrap()
        .unwrap();
    assert_eq!(
        crate::common::changes_of(&entry.changeset),
        [("t0".to_owned(), 1, None, Some(4))]
    );
}

#[test]
fn calls_fail_after_a_panic_until_unlock() {
    let host = Host::with_database();
    let base = host.head("main");
    let mut database = host.open_with("main", Arc::new(FailingCommitter(|| panic!("on purpose"))));
    begin(&mut database);
    change(&mut database, 4);

    let panicked = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| database.commit(None)));
    assert!(panicked.is_err());

    let broken =
        |outcome: Result<(), ConnectionError>| matches!(outcome, Err(ConnectionError::Broken));
    assert!(broken(database.commit(None)));
    assert!(broken(database.finish_commit()));
    assert!(broken(database.write(&[0; 512], 0)));
    assert!(broken(database.truncate(0)));
    assert!(broken(database.read(&mut [0; 4], 0).map(drop)));
    assert!(broken(database.size().map(drop)));
    assert!(broken(database.lock(Level::Shared, None)));

    // Only a full unlock makes the database usable again.
    database.stop_writing();
    assert!(broken(database.lock(Level::Shared, None)));
    database.unlock();
    begin(&mut database);
    assert_eq!(database.version().unwrap(), base);
}

/// Two branches with a database each, open by one connection that has written to both.
fn write_to_both(host: &Host, journalled: [bool; 2]) -> [Database; 2] {
    write_to_both_with(host, journalled, Arc::new(StoreCommitter))
}

fn write_to_both_with(
    host: &Host,
    journalled: [bool; 2],
    committer: Arc<dyn Committer>,
) -> [Database; 2] {
    let mut both = ["main", "dev"].map(|branch| host.open_with(branch, committer.clone()));
    for (n, database) in both.iter_mut().enumerate() {
        database
            .journalled()
            .store(journalled[n], Ordering::Relaxed);
        begin(database);
        change(database, 20 + n as i64);
    }
    for database in &mut both {
        database
            .lock(Level::Exclusive, Some(ConnectionId(1)))
            .unwrap();
    }
    both
}

fn with_branch() -> Host {
    let host = Host::with_database();
    host.store
        .refs()
        .create_branch("dev", "main", None)
        .unwrap();
    host
}

/// Both are versions of one commit, and continue from there.
fn assert_both_committed(host: &Host, both: &mut [Database; 2], base: Version) {
    assert_eq!(
        [host.head("main"), host.head("dev")],
        [base.next(), base.next().next()]
    );
    for (n, database) in both.iter_mut().enumerate() {
        database.finish_commit().unwrap();
        assert_eq!(database.level(), Level::Exclusive);
        assert_eq!(read_table(database, 0).unwrap(), rows(20 + n as i64));
        change(database, 30);
        assert!(database.version().unwrap() > base);
        database.unlock();
    }
}

#[test]
fn a_named_group_commits_when_it_is_told_to() {
    let host = with_branch();
    let base = host.store.head();
    let mut both = write_to_both(&host, [true, true]);
    host.process.open_group(b"all");

    for database in &mut both {
        database.commit(Some(b"all")).unwrap();
        assert_eq!(host.store.head(), base);
        assert_eq!(
            read_table(database, 0).unwrap(),
            Rows::new(),
            "between the sync and the commit"
        );
    }

    host.process.commit_group(b"another").unwrap();
    assert_eq!(host.store.head(), base);
    host.process.commit_group(b"all").unwrap();
    assert_both_committed(&host, &mut both, base);
}

#[test]
fn one_that_rolls_back_has_left_its_group() {
    let host = with_branch();
    let base = host.store.head();
    let mut both = write_to_both(&host, [true, true]);
    host.process.open_group(b"all");
    for database in both.iter_mut() {
        database.commit(Some(b"all")).unwrap();
    }

    write_table(&mut both[0], 0, &Rows::new()).unwrap();
    both[0].commit(None).unwrap();
    host.process.commit_group(b"all").unwrap();

    assert_eq!(host.head("dev"), base.next());
    assert!(host.head("main") < base);

    both[0].finish_commit().unwrap();
    both[0].unlock();
    both[1].unlock();
    begin(&mut both[0]);
}

#[test]
fn a_group_that_is_not_known_here_commits_with_the_connection() {
    let host = with_branch();
    let base = host.store.head();
    let mut both = write_to_both(&host, [true, true]);

    both[0].commit(Some(b"elsewhere")).unwrap();
    assert_eq!(host.store.head(), base);
    both[1].commit(Some(b"elsewhere")).unwrap();
    assert_both_committed(&host, &mut both, base);
}

#[test]
fn databases_of_one_connection_commit_with_the_last_of_them() {
    for journalled in [[true, true], [false, false]] {
        let host = with_branch();
        let base = host.store.head();
        let mut both = write_to_both(&host, journalled);

        both[0].commit(None).unwrap();
        assert_eq!(host.store.head(), base);
        both[1].commit(None).unwrap();
        assert_both_committed(&host, &mut both, base);
    }
}

#[test]
fn a_writer_that_changed_nothing_is_not_waited_for_in_the_end() {
    let host = with_branch();
    let base = host.store.head();
    let mut both = write_to_both(&host, [false, false]);
    // Rolled back to where it began, so that it has nothing to sync.
    both[1].stop_writing();
    both[1]
        .lock(Level::Exclusive, Some(ConnectionId(1)))
        .unwrap();

    both[0].commit(None).unwrap();
    assert_eq!(host.store.head(), base, "it might still come");
    both[1].commit(None).unwrap();
    both[0].finish_commit().unwrap();
    assert_eq!(host.head("main"), base.next());
    both[1].finish_commit().unwrap();

    // With journals it is known from the start.
    both[0].journalled().store(true, Ordering::Relaxed);
    change(&mut both[0], 21);
    both[0].commit(None).unwrap();
    assert_eq!(host.head("main"), base.next().next());
}

#[test]
fn a_failed_group_commit_commits_no_member() {
    let host = with_branch();
    let base = host.store.head();
    let mut both = write_to_both_with(&host, [true, true], Arc::new(FailingCommitter(unavailable)));

    both[0].commit(None).unwrap();
    assert!(matches!(
        both[1].commit(None),
        Err(ConnectionError::Store(StoreError::InDoubt { .. }))
    ));

    // The host rolls both back, and neither is taken up by what comes next.
    for database in &mut both {
        write_table(database, 0, &Rows::new()).unwrap();
        database.commit(None).unwrap();
        database.unlock();
    }
    assert_eq!(host.store.head(), base);

    let mut other = write_to_both(&host, [true, true]);
    for database in other.iter_mut() {
        database.commit(None).unwrap();
    }
    assert_both_committed(&host, &mut other, base);
}

/// The lock continues to a waiter before the commit is on disk, and a host in exclusive locking
/// mode continues without a new one.
#[test]
fn a_lock_that_was_passed_on_is_reacquired() {
    let world = World::new(1);
    let host = Host::with_database_on(&world);
    let base = host.head("main");
    let open = |process: usize| {
        let store = Store::open_on(
            Sim::process(&world, process),
            Path::new("/s.maniac"),
            OpenOptions::default(),
        );
        Host {
            process: Process::new(|_| ()),
            store: store.unwrap(),
        }
        .open("main")
    };
    let sleep =
        |process: usize, ms: u64| Sim::process(&world, process).sleep(Duration::from_millis(ms));

    let exclusive_writer = Box::new(|process: usize| {
        let mut database = open(process);
        begin(&mut database);
        sleep(process, 10);
        change(&mut database, 1);
        database.commit(None).unwrap();
        sleep(process, 10);
        // Another connection of this process may have looked; and the counter is the other's, too.
        database.store().refresh().unwrap();
        change(&mut database, 3);
        let error = database.commit(None).unwrap_err();
        let head = base.next().next();
        let overtaken = ConnectionError::StaleExclusive {
            base: base.next(),
            head,
        };
        assert_eq!(error.to_string(), overtaken.to_string());
        assert_eq!(
            read_table(&mut database, 0).unwrap(),
            rows(3),
            "it can be rolled back"
        );
        write_table(&mut database, 0, &rows(1)).unwrap();
        database.write(&first_page(2), 0).unwrap();
        database.commit(None).unwrap();
        assert_eq!(database.version().unwrap(), base.next());
        database.unlock();
        assert_eq!(read_table(&mut database, 0).unwrap(), rows(2));
    });

    let waiting_writer = Box::new(|process: usize| {
        let mut database = open(process);
        sleep(process, 1);
        database.begin(Duration::from_secs(1), &|| false).unwrap();
        assert_eq!(read_table(&mut database, 0).unwrap(), rows(1));
        change(&mut database, 2);
        database.commit(None).unwrap();
        database.unlock();
    });

    world.run(Chances::default(), vec![exclusive_writer, waiting_writer]);
    assert_eq!(host.head("main"), base.next().next());
}

/// Commits, and records its arguments.
#[derive(Default)]
struct RecordingCommitter(Mutex<Vec<(usize, Durability)>>);

impl Committer for RecordingCommitter {
    fn commit(
        &self,
        commits: &[Commit<'_>],
        durability: Durability,
        written: &mut dyn FnMut(&[Version], TruncationCount),
    ) -> Result<Vec<Version>, ConnectionError> {
        self.0.lock().unwrap().push((commits.len(), durability));
        StoreCommitter.commit(commits, durability, written)
    }
}

#[test]
fn a_commit_of_several_is_as_durable_as_the_strictest_of_them() {
    use Durability::{Full, Normal, Off};
    for (asked, expected) in [
        ([Off, Full], Full),
        ([Normal, Off], Normal),
        ([Off, Off], Off),
        ([Full, Normal], Full),
    ] {
        let host = with_branch();
        let committer = Arc::new(RecordingCommitter::default());
        let mut both = write_to_both_with(&host, [true, true], committer.clone());

        for (database, durability) in both.iter_mut().zip(asked) {
            database.set_durability(durability);
            database.commit(None).unwrap();
        }

        assert_eq!(*committer.0.lock().unwrap(), [(2, expected)], "{asked:?}");
    }
}

/// Fails once.
#[derive(Default)]
struct FailsFirst(AtomicBool);

impl Committer for FailsFirst {
    fn commit(
        &self,
        commits: &[Commit<'_>],
        durability: Durability,
        written: &mut dyn FnMut(&[Version], TruncationCount),
    ) -> Result<Vec<Version>, ConnectionError> {
        if self.0.swap(true, Ordering::Relaxed) {
            StoreCommitter.commit(commits, durability, written)
        } else {
            Err(unavailable())
        }
    }
}

#[test]
fn members_of_a_failed_commit_join_no_later_commit() {
    let host = with_branch();
    let base = host.store.head();
    let mut both = write_to_both_with(&host, [true, true], Arc::new(FailsFirst::default()));

    both[0].commit(None).unwrap();
    assert!(both[1].commit(None).is_err());
    both[0].finish_commit().unwrap();

    assert_eq!(host.store.head(), base);
}

#[test]
fn a_commit_notes_what_it_merges() {
    let host = with_branch();
    let mut dev = host.open("dev");
    begin(&mut dev);
    change(&mut dev, 1);
    dev.commit(None).unwrap();
    let merged = (dev.branch(), dev.version().unwrap());

    let mut main = host.open("main");
    main.set_merged(Some(merged));
    begin(&mut main);
    change(&mut main, 2);
    main.commit(None).unwrap();

    let snapshot = |database: &mut Database| {
        host.store
            .snapshot(database.branch(), host.store.head())
            .unwrap()
    };
    let ancestor = snapshot(&mut main)
        .merge_bases(&snapshot(&mut dev))
        .unwrap()
        .newest;
    assert_eq!((ancestor.branch(), ancestor.version()), merged);
}

#[test]
fn a_truncation_invalidates_the_page_cache() {
    let world = World::new(1);
    let host = Host::with_database_on(&world);
    let base = host.head("main");
    let every_sync_fails = Chances {
        sync_fails: 1_000_000,
        ..Chances::default()
    };
    let run = Box::new(|_: usize| {
        let mut database = host.open("main");
        begin(&mut database);
        change(&mut database, 1);

        database.commit(None).unwrap_err();
        assert_eq!(
            read_table(&mut database, 0).unwrap(),
            rows(1),
            "it can be rolled back"
        );

        database.unlock();
        database.lock(Level::Shared, None).unwrap();
        assert_eq!(database.version().unwrap(), base);
        assert_eq!(cache_check_counter(&mut database), 1 ^ 0x8000_0000);
        assert_eq!(cache_check_counter(&mut database), 1);
    });
    world.run(every_sync_fails, vec![run]);
}

/// A process that died between writing an entry and making it visible blocks no other process.
#[test]
fn a_writer_builds_on_the_commit_of_a_crashed_writer() {
    let mut left_behind = 0;
    for seed in 1..=600 {
        let world = World::new(seed);
        let base = Host::with_database_on(&world).head("main");
        let dies = Box::new(|process: usize| {
            let store = Store::open_on(
                Sim::process(&world, process),
                Path::new("/s.maniac"),
                OpenOptions::default(),
            );
            let host = Host {
                process: Process::new(|_| ()),
                store: store.unwrap(),
            };
            let mut database = host.open("main");
            begin(&mut database);
            change(&mut database, 1);
            database.commit(None).unwrap();
        });

        world.run(
            Chances {
                kill: 40_000,
                ..Chances::default()
            },
            vec![dies],
        );

        let host = Host::on(&world);
        let visible = host.store.head();
        let mut database = host.open("main");
        database.begin(Duration::ZERO, &|| false).unwrap();
        let stored_rows = read_table(&mut database, 0).unwrap();
        let expected = if database.version().unwrap() == base {
            Rows::new()
        } else {
            rows(1)
        };
        assert_eq!(stored_rows, expected);
        left_behind += u32::from(database.version().unwrap() > visible);
        change(&mut database, 2);
        database.commit(None).unwrap();
    }
    assert!(left_behind > 0, "some die at that moment");
}

/// Commits, and does not return before the test releases it.
struct LingeringCommitter(Mutex<mpsc::Receiver<()>>);

impl Committer for LingeringCommitter {
    fn commit(
        &self,
        commits: &[Commit<'_>],
        durability: Durability,
        written: &mut dyn FnMut(&[Version], TruncationCount),
    ) -> Result<Vec<Version>, ConnectionError> {
        let committed = StoreCommitter.commit(commits, durability, written);
        self.0.lock().unwrap().recv().unwrap();
        committed
    }
}

#[test]
#[allow(
    clippy::disallowed_methods,
    reason = "two threads meet, on the machine itself"
)]
fn a_commit_counts_though_its_version_is_forgotten_before_it_returns() {
    let directory = tempfile::tempdir().unwrap();
    let store = Store::open(
        &directory.path().join("s.maniac"),
        OpenOptions {
            create: true,
            ..OpenOptions::default()
        },
    );
    let host = Host {
        process: Process::new(|_| ()),
        store: store.unwrap(),
    }
    .filled();
    let (release, released) = mpsc::channel();
    let mut slow = host.open_with("main", Arc::new(LingeringCommitter(Mutex::new(released))));
    begin(&mut slow);
    change(&mut slow, 1);

    std::thread::scope(|scope| {
        scope.spawn(|| {
            let mut next = host.open("main");
            // A commit that no other writer waits for at that moment keeps its lock.
            let has_overtaken = next.begin(Duration::from_secs(10), &|| false).is_ok();
            if has_overtaken {
                change(&mut next, 2);
                next.commit(None).unwrap();
                host.store
                    .settings()
                    .set_retention(Retention::Versions(0))
                    .unwrap();
                host.store.garbage_collector().collect().unwrap();
            }
            release.send(()).unwrap();
        });
        while host.store.log().head().queued() == 0 {
            std::thread::yield_now();
        }
        slow.commit(None).unwrap();
    });
    assert_eq!(
        read_table(&mut slow, 0).unwrap(),
        rows(1),
        "a query that is under way goes on with that version"
    );
}
