//! Crashes uploads and restores on a simulated disk, with the bucket in memory.
//!
//! Each seed picks a disk call at which the process is killed or the power is cut, and the unsynced
//! writes that survive. `MANIAC_SEED` and `MANIAC_CASES` select the seeds.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::SeqCst;

use maniac_base::{BranchId, PageNo, PageSource, Version, checksum};
use maniac_disk::sim::{Chances, Last, Sim, World, each_seed};
use maniac_disk::{Disk, Open};
use maniac_store::{
    Commit, Durability, Limits, OpenOptions, Payload, Store, StoreError, Transaction, VersionRef,
};
use tracing::span;

use crate::RemoteError;
use crate::cache::{Purpose, fetch_missing, restored_disk};
use crate::client::bucket::Bucket;
use crate::client::location::FetchMode;
use crate::client::state::BucketState;
use crate::files;
use crate::restore::staging::restore_from;
use crate::upload::background::{connect_bucket, finish_on};
use crate::upload::uploader::Uploader;

const SOURCE: &str = "/source.maniac";
const TARGET: &str = "/target.maniac";
const PAGES: u64 = 4;
/// The version at which the workload ends.
const LAST: Version = Version(16);
/// This version creates a branch of an old version, which forces the upload of a checkpoint.
const BRANCHING: Version = Version(13);

/// Returns the incompressible page that a version writes.
fn page(version: u64) -> Vec<u8> {
    (0..64)
        .flat_map(|word| checksum(&(version << 8 | word).to_le_bytes()).to_le_bytes())
        .collect()
}

fn page_number(version: u64) -> PageNo {
    PageNo(((version - 1) % PAGES + 1) as u32)
}

fn commit(store: &Arc<Store>, version: Version) {
    let mut lock = store.write_lock(BranchId::MAIN).unwrap();
    lock.acquire().unwrap();
    let mut transaction =
        Transaction::new(store.appender().snapshot_to_write(BranchId::MAIN).unwrap());
    transaction
        .write(page_number(version.0), &page(version.0))
        .unwrap();
    let changed = transaction.changed().unwrap();
    let payload = Payload::default();
    let commit = Commit {
        transaction: &transaction,
        lock: &lock,
        changed: &changed,
        payload: &payload,
    };
    let versions = store
        .commit(&[commit], Durability::Normal, &mut |_, _| ())
        .unwrap();
    assert_eq!(versions[0], version);
}

fn assert_pages(store: &Arc<Store>, branch: &str, version: Version) {
    let branch = store.refs().branch(branch).unwrap();
    let snapshot = store.snapshot(branch.id, branch.head).unwrap();
    assert_eq!(u64::from(snapshot.page_count()), version.0.min(PAGES));
    for number in (1..=snapshot.page_count()).map(PageNo) {
        let writer = (1..=version.0)
            .rfind(|writer| *writer != BRANCHING.0 && page_number(*writer) == number);
        assert_eq!(
            snapshot.page(number).unwrap(),
            page(writer.unwrap()),
            "{number:?} at {version}"
        );
    }
}

/// A simulated machine with access to one bucket.
struct Machine {
    world: Arc<World>,
    disk: Arc<dyn Disk>,
    url: String,
}

impl Machine {
    fn new(seed: u64, url: &str) -> Machine {
        let world = World::new(seed);
        Machine {
            disk: Sim::process(&world, 0),
            world,
            url: url.to_owned(),
        }
    }

    fn bucket(&self) -> Bucket {
        Bucket::open_on(self.disk.clone(), &self.url, "").unwrap()
    }

    /// Runs `work` without a fault, and returns the number of its disk calls.
    fn count_calls(&self, work: impl FnOnce(&Machine) + Send) -> u64 {
        let before = self.world.calls();
        self.world
            .run(Chances::default(), vec![Box::new(|_| work(self))]);
        self.world.calls() - before
    }

    /// Runs `work` and crashes at one of its first `calls` disk calls, or right after it.
    fn crash(&self, calls: u64, work: impl FnOnce() + Send) {
        let last = if self.world.below(4) == 0 {
            Last::OfProcess
        } else {
            Last::OfMachine
        };
        let chances = Chances {
            last_call: Some((1 + self.world.below(calls + calls / 8), last)),
            ..Chances::default()
        };
        let process = |_| {
            work();
            loop {
                self.disk.now_ms();
            }
        };
        assert!(self.world.run(chances, vec![Box::new(process)]).killed[0]);
    }

    fn source(&self) -> Arc<Store> {
        let limits = Limits {
            segment_bytes: 2_000,
            transaction_bytes: 1,
            ..Limits::default()
        };
        let options = OpenOptions {
            create: true,
            limits,
            ..OpenOptions::default()
        };
        Store::open_on(self.disk.clone(), Path::new(SOURCE), options).unwrap()
    }

    /// Commits, checkpoints and uploads up to `LAST`, continuing from whatever a crash has left.
    fn run_workload(&self, acknowledged: &mut Version) {
        let store = self.source();
        if store.upload_state().remote().unwrap().is_none() {
            assert_eq!(*acknowledged, Version(0), "the bucket setting was lost");
            connect_bucket(&store, self.bucket(), false, &|| true).unwrap();
        }
        loop {
            if store.head().0.is_multiple_of(2) {
                finish_on(&self.disk, &store).unwrap();
                *acknowledged = store.head();
            }
            match store.head().next() {
                version if version > LAST => return,
                // A killed process may have written this entry without making it visible.
                BRANCHING => match store.refs().create_branch(
                    "old",
                    "main",
                    Some(VersionRef::Version(Version(2))),
                ) {
                    Ok(_) | Err(StoreError::BranchExists { .. }) => {
                        assert_eq!(store.refresh().unwrap(), BRANCHING)
                    }
                    Err(error) => panic!("{error}"),
                },
                version => commit(&store, version),
            }
            if store.head().0.is_multiple_of(5) {
                store.checkpointer().run().unwrap();
                store.checkpointer().compress_history(&|| true).unwrap();
                // This makes the checkpoint due for upload, and replaced objects due for deletion.
                self.disk.sleep(std::time::Duration::from_secs(24 * 3600));
            }
        }
    }

    fn restore(&self, at: Option<Version>, fetch: FetchMode) -> Result<Version, RemoteError> {
        let at = at.map(VersionRef::Version);
        restore_from(
            &Arc::new(self.bucket()),
            Path::new(TARGET),
            at.as_ref(),
            fetch,
            Purpose::Store,
            &|_, _| true,
        )
    }

    fn has_target(&self) -> bool {
        self.disk.stat(Path::new(TARGET)).is_ok()
    }
}

/// Asserts that the restored store has exactly the workload's commits up to `version`.
fn assert_restored(disk: Arc<dyn Disk>, version: Version) {
    let store = Store::open_on(disk, Path::new(TARGET), OpenOptions::default()).unwrap();
    assert_eq!(store.head(), version);
    assert_pages(&store, "main", version);
    if version >= BRANCHING {
        assert_pages(&store, "old", Version(2));
    }
    assert_eq!(store.fsck().check().unwrap(), []);
}

/// Restores a bucket on a new machine, checks the result, and returns its version.
fn restorable_version(url: &str) -> Version {
    let machine = Machine::new(0, url);
    match machine.restore(None, FetchMode::Now) {
        Err(
            RemoteError::Empty { .. }
            | RemoteError::OutOfRange {
                newest: Version(0), ..
            },
        ) => Version(0),
        restored => {
            let version = restored.unwrap();
            assert_restored(machine.disk, version);
            version
        }
    }
}

/// Uploads the whole workload, and returns the number of disk calls that this took.
fn fill_bucket(url: &str) -> u64 {
    let machine = Machine::new(0, url);
    let calls = machine.count_calls(|machine| machine.run_workload(&mut Version(0)));
    let index = BucketState::read(&machine.bucket(), &|| true)
        .unwrap()
        .unwrap()
        .index;
    assert!(
        index.checkpoints.len() > 1 && index.slices.len() > 1,
        "the workload must cover both kinds of object"
    );
    calls
}

/// Asserts that the seeds reached `count` distinct outcomes, unless only a few were replayed.
fn assert_outcomes(outcomes: &[u64], count: usize) {
    assert!(
        outcomes.len() < 100 || BTreeSet::from_iter(outcomes).len() >= count,
        "{outcomes:?}"
    );
}

#[test]
fn a_crashed_upload_leaves_a_prefix_and_resumes() {
    let calls = fill_bucket("memory:///upload");
    let outcomes = each_seed("upload", 100, |seed| {
        let machine = Machine::new(seed, &format!("memory:///upload-{seed}"));
        let mut acknowledged = Version(0);
        let mut uploaded = Version(0);
        // The second crash hits recovery or the resumed upload.
        for calls in [calls, calls / 4] {
            machine.crash(calls, || machine.run_workload(&mut acknowledged));
            let version = restorable_version(&machine.url);
            assert!(
                version >= acknowledged.max(uploaded),
                "the bucket went back to {version}"
            );
            uploaded = version;
        }
        assert!(
            uploaded <= machine.source().head(),
            "the bucket has commits that the store lost"
        );

        // Without a further crash, the upload completes.
        machine.count_calls(|machine| machine.run_workload(&mut acknowledged));
        assert_eq!(restorable_version(&machine.url), LAST);
        uploaded.0
    });
    assert_outcomes(&outcomes, 5);
}

/// Replaces all the slices that the store has compressed, and returns the number of compressed
/// objects.
fn compact(machine: &Machine) -> usize {
    let store = machine.source();
    let writer = store.upload_state().remote().unwrap().unwrap().writer;
    let mut uploader = Uploader::new(machine.bucket(), writer);
    let (end, _) = uploader.flush(&store, Version(0), &|| true).unwrap();
    while uploader.has_compaction_due(&store) {
        uploader.compact(&store, end.version, &|| true).unwrap();
    }
    let state = BucketState::read(&machine.bucket(), &|| true)
        .unwrap()
        .unwrap();
    state
        .slices()
        .filter(|stored| stored.compressed_bytes.is_some())
        .count()
}

#[test]
fn a_crashed_compaction_keeps_every_version() {
    let filled = |seed, url: &str| {
        let machine = Machine::new(seed, url);
        machine.count_calls(|machine| machine.run_workload(&mut Version(0)));
        machine
    };
    let first = filled(0, "memory:///compaction");
    let mut segments = 0;
    let calls = first.count_calls(|machine| segments = compact(machine));
    assert!(segments > 1, "the workload must close several segments");

    let outcomes = each_seed("compaction", 20, |seed| {
        let machine = filled(seed, &format!("memory:///compaction-{seed}"));
        let mut compacted = None;

        machine.crash(calls, || compacted = Some(compact(&machine)));
        assert_eq!(restorable_version(&machine.url), LAST);

        // A second compaction finishes the work, and earlier versions can still be restored.
        machine.count_calls(|machine| assert_eq!(compact(machine), segments));
        let other = Machine::new(seed, &machine.url);
        let version = Version(1 + seed % LAST.0);
        assert_eq!(
            other.restore(Some(version), FetchMode::Now).unwrap(),
            version
        );
        assert_restored(other.disk, version);
        compacted.is_some().into()
    });
    assert!(
        outcomes.len() < 20 || outcomes.contains(&0),
        "no compaction was interrupted"
    );
}

#[test]
fn a_crashed_restore_is_complete_or_absent() {
    let url = "memory:///restore";
    fill_bucket(url);
    let calls = Machine::new(0, url)
        .count_calls(|machine| _ = machine.restore(None, FetchMode::Now).unwrap());
    let outcomes = each_seed("restore", 200, |seed| {
        let machine = Machine::new(seed, url);
        let pick = || Version(1 + machine.world.below(2 * LAST.0)).min(LAST);
        let mut version = pick();
        let mut is_acknowledged = false;

        // A crash on a download thread reaches the caller as an error.
        machine.crash(calls, || {
            is_acknowledged = machine.restore(Some(version), FetchMode::Now).is_ok()
        });

        let is_complete = machine.has_target();
        assert!(
            is_complete || !is_acknowledged,
            "a finished restore was lost"
        );
        if !is_complete {
            // The retry reuses the staging directory, possibly for another version.
            version = pick();
            assert_eq!(
                machine.restore(Some(version), FetchMode::Now).unwrap(),
                version
            );
        }
        assert_restored(machine.disk, version);
        is_complete.into()
    });
    assert_outcomes(&outcomes, 2);
}

#[test]
fn a_lazy_restore_stays_readable_through_a_crash() {
    let url = "memory:///lazy";
    fill_bucket(url);
    let download = |machine: &Machine| {
        if !machine.has_target() {
            machine.restore(None, FetchMode::OnDemand)?;
        }
        fetch_missing(&machine.disk, Path::new(TARGET), &|_, _| true)
    };
    let calls = Machine::new(0, url).count_calls(|machine| _ = download(machine).unwrap());
    let outcomes = each_seed("lazy restore", 100, |seed| {
        let machine = Machine::new(seed, url);

        machine.crash(calls, || _ = download(&machine));

        let is_visible = machine.has_target();
        if is_visible {
            assert_restored(
                restored_disk(Arc::new(machine.bucket()), Purpose::Store),
                LAST,
            );
        }

        download(&machine).unwrap();
        assert_restored(machine.disk, LAST);
        is_visible.into()
    });
    assert_outcomes(&outcomes, 2);
}

#[test]
fn a_restore_replaces_a_manifest_that_lost_its_trailer() {
    let machine = Machine::new(0, "memory:///trailer");
    fill_bucket(&machine.url);
    machine.restore(None, FetchMode::Now).unwrap();
    let staging = Path::new("/.target.maniac.restore");
    machine.disk.rename(Path::new(TARGET), staging).unwrap();

    // Cut the end off each manifest in the staging directory.
    for path in files::list(&*machine.disk, &staging.join("catalog")).unwrap() {
        let file = machine.disk.open(&path, Open::Write).unwrap();
        file.set_length(file.stat().unwrap().length - 4).unwrap();
    }

    assert_eq!(machine.restore(None, FetchMode::Now).unwrap(), LAST);
    assert_restored(machine.disk, LAST);
}

/// Makes the upload thread panic at its next log event, while `PANICS` is set.
struct PanickingLog;

static PANICS: AtomicBool = AtomicBool::new(true);

impl tracing::Subscriber for PanickingLog {
    fn enabled(&self, metadata: &tracing::Metadata<'_>) -> bool {
        metadata.is_event() && *metadata.level() == tracing::Level::INFO
    }
    fn event(&self, _: &tracing::Event<'_>) {
        assert!(
            std::thread::current().name() != Some("maniac-upload") || !PANICS.load(SeqCst),
            "injected"
        );
    }
    fn new_span(&self, _: &span::Attributes<'_>) -> span::Id {
        unreachable!("spans are disabled")
    }
    fn record(&self, _: &span::Id, _: &span::Record<'_>) {}
    fn record_follows_from(&self, _: &span::Id, _: &span::Id) {}
    fn enter(&self, _: &span::Id) {}
    fn exit(&self, _: &span::Id) {}
}

/// This test needs the real disk, because the simulation runs no background threads.
#[test]
fn an_upload_that_panics_is_reported_and_starts_again() {
    tracing::subscriber::set_global_default(PanickingLog).unwrap();
    let directory = tempfile::tempdir().unwrap();
    let options = OpenOptions {
        create: true,
        ..OpenOptions::default()
    };
    let store = Store::open_on(
        files::host_disk(),
        &directory.path().join("s.maniac"),
        options,
    )
    .unwrap();
    commit(&store, Version(1));
    crate::connect(
        &store,
        &format!("file://{}/bucket", directory.path().display()),
        "",
        false,
        &|| true,
    )
    .unwrap();
    let error = || store.upload_state().progress().unwrap().error;
    let timeout = std::time::Duration::from_secs(60);

    // The panic ends the wait, and appears in the status.
    assert!(crate::wait(&store, Version(1), timeout, &|| error().is_none()).is_err());
    assert!(error().unwrap().contains("\"maniac-upload\" has panicked"));
    assert!(store.status().unwrap().thread_error.is_some());

    // Once the cause is gone, the restarted thread uploads the commit and clears the error.
    PANICS.store(false, SeqCst);
    assert_eq!(
        crate::wait(&store, Version(1), timeout, &|| true).unwrap(),
        Version(1)
    );
    assert_eq!(error(), None);
}

/// Commits all pages as a bulk transaction. Each holds the number of such commits.
fn commit_bulk(store: &Arc<Store>, count: u64) -> Version {
    let mut lock = store.write_lock(BranchId::MAIN).unwrap();
    lock.acquire().unwrap();
    let mut transaction =
        Transaction::new(store.appender().snapshot_to_write(BranchId::MAIN).unwrap());
    for no in 1..=PAGES {
        transaction.write(page_number(no), &page(count)).unwrap();
    }
    let changed = transaction.changed().unwrap();
    let payload = Payload::default();
    let commit = Commit {
        transaction: &transaction,
        lock: &lock,
        changed: &changed,
        payload: &payload,
    };
    store
        .commit(&[commit], Durability::Normal, &mut |_, _| ())
        .unwrap()[0]
}

/// Restores a version, and returns the count of `commit_bulk` that a branch has.
fn restored_count(url: &str, at: Option<Version>, branch: &str) -> Result<u64, RemoteError> {
    let machine = Machine::new(0, url);
    machine.restore(at, FetchMode::Now)?;
    let store = Store::open_on(machine.disk, Path::new(TARGET), OpenOptions::default()).unwrap();
    assert_eq!(store.fsck().check().unwrap(), []);
    let (_, snapshot) = store
        .newest_snapshot(store.refs().branch(branch).unwrap().id)
        .unwrap();
    let has_pages_of = |count: &u64| {
        (1..=snapshot.page_count()).all(|no| snapshot.page(PageNo(no)).unwrap() == page(*count))
    };
    Ok((0..9)
        .find(has_pages_of)
        .expect("the pages are those of one commit"))
}

#[test]
fn bulk_transactions_are_published_with_their_packs() {
    let workload = |machine: &Machine, versions: &mut Vec<Version>, uploaded: &mut u64| {
        let store = machine.source();
        connect_bucket(&store, machine.bucket(), false, &|| true).unwrap();
        for count in 1..=4 {
            versions.push(commit_bulk(&store, count));
            if count != 2 {
                finish_on(&machine.disk, &store).unwrap();
                *uploaded = count;
            }
        }
    };
    let first = Machine::new(0, "memory:///bulk");
    let mut versions = Vec::new();
    let calls = first.count_calls(|machine| workload(machine, &mut versions, &mut 0));
    let outcomes = each_seed("bulk upload", 100, |seed| {
        let machine = Machine::new(seed, &format!("memory:///bulk-{seed}"));
        let mut uploaded = 0;
        machine.crash(calls, || workload(&machine, &mut Vec::new(), &mut uploaded));
        let count = match restored_count(&machine.url, None, "main") {
            Err(
                RemoteError::Empty { .. }
                | RemoteError::OutOfRange {
                    newest: Version(0), ..
                },
            ) => 0,
            count => count.unwrap(),
        };
        assert!(count >= uploaded);
        count
    });
    assert_outcomes(&outcomes, 4);

    // The version of this branch needs an old checkpoint, and those of all later bulk transactions.
    let store = first.source();
    store
        .refs()
        .create_branch("old", "main", Some(VersionRef::Version(versions[0])))
        .unwrap();
    let branching = store.head();
    store
        .refs()
        .create_tag("later", BranchId::MAIN, None)
        .unwrap();
    finish_on(&first.disk, &store).unwrap();
    assert_eq!(
        restored_count(&first.url, Some(branching), "old").unwrap(),
        1
    );
    for (version, count) in versions.iter().zip(1..) {
        assert_eq!(
            restored_count(&first.url, Some(*version), "main").unwrap(),
            count
        );
    }

    // The log cannot replace a lost bulk checkpoint.
    let checkpoints = BucketState::read(&first.bucket(), &|| true)
        .unwrap()
        .unwrap()
        .index
        .checkpoints;
    let lost = checkpoints
        .iter()
        .rfind(|at| at.version < versions[3])
        .unwrap();
    first.bucket().delete(&lost.name(), &|| true).unwrap();
    let error = restored_count(&first.url, Some(versions[3]), "main").unwrap_err();
    assert!(
        matches!(error, RemoteError::Incomplete { newest_intact, .. } if newest_intact == lost.version),
        "{error}"
    );
}

/// Returns each length and offset of a bucket's metadata that a restore may use.
fn sizes_of(state: &mut BucketState) -> Vec<&mut u64> {
    let mut sizes = Vec::new();
    for checkpoint in &mut state.index.checkpoints {
        sizes.push(&mut checkpoint.length);
        sizes.extend(checkpoint.packs.iter_mut().map(|pack| &mut pack.length));
    }
    for stored in state.index.slices.iter_mut().chain(&mut state.root.slices) {
        sizes.push(&mut stored.slice.end);
        sizes.extend(&mut stored.compressed_bytes);
    }
    sizes
}

/// Publishes the state as it is, with valid checksums.
fn forge(bucket: &Bucket, mut state: BucketState) {
    state.write_index(bucket, &|| true).unwrap();
    bucket.put("root", state.root.encode(), &|| true).unwrap();
}

fn length_of_largest_file(path: &Path) -> u64 {
    match std::fs::read_dir(path) {
        Ok(entries) => entries
            .map(|entry| length_of_largest_file(&entry.unwrap().path()))
            .max()
            .unwrap_or(0),
        Err(_) => path.metadata().unwrap().len(),
    }
}

/// Restores the first and the newest version to the real disk, and checks the sizes of its files.
fn assert_restores_stay_small(url: &str) {
    const MAX_BYTES: u64 = 1 << 20;
    let bucket = Arc::new(Bucket::open(url, "").unwrap());
    for at in [Some(VersionRef::Version(Version(1))), None] {
        for fetch in [FetchMode::Now, FetchMode::OnDemand] {
            let directory = tempfile::tempdir().unwrap();
            let target = directory.path().join("store");
            // A forged object that the restore does not need leaves it successful.
            let _ = restore_from(
                &bucket,
                &target,
                at.as_ref(),
                fetch,
                Purpose::Store,
                &|_, _| true,
            );
            assert!(length_of_largest_file(directory.path()) < MAX_BYTES);
        }
    }
}

#[test]
fn a_false_size_in_the_bucket_makes_no_large_file_or_allocation() {
    let url = "memory:///forged";
    fill_bucket(url);
    let bucket = Bucket::open(url, "").unwrap();
    let (root, _) = bucket.get("root", &|| true).unwrap().unwrap();
    let read_original = || {
        bucket.put("root", root.to_vec(), &|| true).unwrap();
        BucketState::read(&bucket, &|| true).unwrap().unwrap()
    };

    for size in [1 << 31, 1 << 62] {
        for field in 0..sizes_of(&mut read_original()).len() {
            let mut state = read_original();
            *sizes_of(&mut state)[field] = size;
            forge(&bucket, state);
            assert_restores_stay_small(url);
        }

        // The slices keep their lengths, and move to a false offset.
        let mut state = read_original();
        let inline = state.root.inline.iter_mut().map(|(slice, _)| slice);
        let stored = state.index.slices.iter_mut().chain(&mut state.root.slices);
        let uncompressed = stored.filter(|stored| stored.compressed_bytes.is_none());
        for slice in uncompressed.map(|stored| &mut stored.slice).chain(inline) {
            slice.start += size;
            slice.end += size;
        }
        forge(&bucket, state);
        assert_restores_stay_small(url);
    }
}
