//! Several writers on a machine in memory that goes wrong by a seed: processes are killed at any
//! call, the machine stops, fsyncs fail, writes are lost or come in another order, the clock jumps.
//! A third of the stores are encrypted, and get other keys now and then.
//!
//! `MANIAC_SEED` sets the first case, `MANIAC_CASES` how many there are. A failure prints its seed.

use std::collections::{BTreeSet, HashMap};
use std::path::Path;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use maniac_base::{BranchId, PageNo, PageSource, Version};
use maniac_crypto::{GivenKey, KeyChoice, MasterKey};
use maniac_disk::sim::{Chances, Sim, World, each_seed, each_seed_with_faults};
use maniac_store::{
    Commit, Durability, EntryKind, Limits, LogError, OpenOptions, Payload, Retention, Store,
    StoreError, Transaction,
};

const PATH: &str = "/s.maniac";
const PAGES: u64 = 6;

/// The outcome that a writer received for a transaction.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Reported {
    /// Nothing: it was killed first.
    Nothing,
    /// It has this version.
    Committed(Version, Durability),
    Failed(String),
}

/// What an observer from outside knows.
#[derive(Default)]
struct Ledger {
    /// By the number that each transaction fills its pages with.
    transactions: HashMap<u64, (BranchId, Vec<PageNo>, Reported)>,
    /// By the same number: how many pages the database had before, and has with it.
    lengths: HashMap<u64, (u32, u32)>,
    last: u64,
    /// The keys that an encrypted store may have: that of a rekey that was cut short, or the one
    /// before.
    keys: Vec<u8>,
}

fn key(byte: u8) -> GivenKey {
    let key = MasterKey::parse(&[byte; 32]).unwrap();
    GivenKey {
        key,
        from: format!("key {byte}"),
        choice: KeyChoice::None,
    }
}

impl Ledger {
    /// Notes a new transaction, and returns its number.
    fn begin(&mut self, branch: BranchId, pages: &[PageNo], lengths: (u32, u32)) -> u64 {
        self.last += 1;
        self.lengths.insert(self.last, lengths);
        self.transactions
            .insert(self.last, (branch, pages.to_vec(), Reported::Nothing));
        self.last
    }

    fn report(&mut self, id: u64, reported: Reported) {
        self.transactions.get_mut(&id).expect("it has begun").2 = reported;
    }
}

/// Opens the store in a simulated process, with whichever of the ledger's keys fits.
fn open(
    world: &Arc<World>,
    process: usize,
    ledger: &Mutex<Ledger>,
) -> Result<Arc<Store>, StoreError> {
    // Small segments allow the log to be pruned.
    // Every other process writes all but the first page of a transaction to packs.
    let transaction_bytes = if process % 2 == 1 { 1 } else { u64::MAX };
    let limits = Limits {
        segment_bytes: 2_000,
        transaction_bytes,
        ..Limits::default()
    };
    let options = OpenOptions {
        create: true,
        limits,
        ..OpenOptions::default()
    };
    let open = |key: Option<&GivenKey>| {
        Store::open_on_with(Sim::process(world, process), Path::new(PATH), options, key)
    };

    let mut tried = Vec::new();
    loop {
        let keys = ledger.lock().unwrap().keys.clone();
        for byte in keys.iter().rev() {
            match open(Some(&key(*byte))) {
                Err(StoreError::Log(LogError::WrongKey { .. })) => (),
                opened => return opened,
            }
        }
        if keys.is_empty() {
            return open(None);
        }
        // Another process may have rotated the key between two attempts, so retry with the new
        // keys.
        assert_ne!(tried, keys, "none of the keys opens the store");
        tried = keys;
    }
}

/// Rotates the key, and sometimes re-encrypts the files.
fn change_key(world: &World, store: &Arc<Store>, ledger: &Mutex<Ledger>) -> Result<(), StoreError> {
    let new = {
        let keys = &mut ledger.lock().unwrap().keys;
        keys.push(keys.last().expect("the store has a key") + 1);
        keys[keys.len() - 1]
    };
    store.key_rotation().rekey(&key(new).key)?;
    if world.below(2) == 0 {
        store.key_rotation().reencrypt()
    } else {
        Ok(())
    }
}

/// Returns the page that the transaction with this number writes.
fn image(id: u64) -> [u8; 512] {
    let mut page = [0; 512];
    page[..8].copy_from_slice(&id.to_le_bytes());
    // Now and then a page changes all over, so that it is stored as a whole.
    if id.is_multiple_of(3) {
        page[8..].fill(id as u8);
    }
    page
}

/// Whether an error comes from a fault that the simulation has injected into the disk.
fn is_disk_failure(error: &StoreError) -> bool {
    matches!(
        error,
        StoreError::Log(LogError::Io { .. } | LogError::Lost { .. })
    )
}

/// Passes on any error but a failure of the disk, after which a writer continues.
fn tolerate_disk_failure(result: Result<(), StoreError>) -> Result<(), StoreError> {
    match result {
        Err(error) if is_disk_failure(&error) => Ok(()),
        result => result,
    }
}

/// A process that commits some transactions, and ends when the store refuses one for good.
fn write(world: &Arc<World>, process: usize, ledger: &Mutex<Ledger>) -> Result<(), StoreError> {
    let store = open(world, process, ledger)?;
    let mut seen = Version(0);

    for _ in 0..4 + world.below(8) {
        let branches = store.refs().branches()?;
        if branches.len() < 3 && world.below(6) == 0 {
            let name = format!("b{}", world.below(1000));
            match store.refs().create_branch(&name, "main", None) {
                Err(StoreError::BranchExists { .. }) | Ok(_) => (),
                Err(error) => return Err(error),
            }
            continue;
        }
        if world.below(20) == 0 {
            // Retain few versions, so that much is pruned.
            let retention = Retention::Versions(world.below(8));
            tolerate_disk_failure(store.settings().set_retention(retention))?;
            continue;
        }
        if store.is_encrypted() && world.below(12) == 0 {
            tolerate_disk_failure(change_key(world, &store, ledger))?;
            continue;
        }
        if world.below(5) == 0 {
            let maintained = match world.below(8) {
                0 | 1 => store.garbage_collector().collect().map(drop),
                // Concurrent operations never look like corruption.
                2 => store.fsck().check().map(|issues| assert_eq!(issues, [])),
                3 => store.rebuilder().rebuild().map(drop),
                4 | 5 => store
                    .checkpointer()
                    .run()
                    .and_then(|_| store.checkpointer().compress_history(&|| true)),
                _ => store.checkpointer().run().map(drop),
            };
            tolerate_disk_failure(maintained)?;
            continue;
        }

        let branch = branches[world.below(branches.len() as u64) as usize].id;
        let mut lock = store.write_lock(branch)?;
        while !lock.try_acquire()? {
            lock.ticket().wait(Duration::from_secs(10), &|| false);
        }
        store.appender().publish_abandoned(branch)?;
        let base = store.appender().snapshot_to_write(branch)?;
        assert!(base.version() >= Version(0));
        let mut pages: Vec<PageNo> = (0..1 + world.below(3))
            .map(|_| PageNo(1 + world.below(PAGES) as u32))
            .collect();
        pages.sort_unstable();
        pages.dedup();
        // The database shrinks, and grows by pages that are not written.
        let length = pages[pages.len() - 1].0.max(1 + world.below(PAGES) as u32);
        let id = ledger
            .lock()
            .unwrap()
            .begin(branch, &pages, (base.page_count(), length));
        let durability = if world.below(4) == 0 {
            Durability::Off
        } else {
            Durability::Full
        };

        let outcome = (|| {
            let mut transaction = Transaction::new(base);
            for page in &pages {
                transaction.write(*page, &image(id))?;
            }
            transaction.truncate(length);
            let changed = transaction.changed()?;
            let payload = Payload {
                changeset: id.to_le_bytes().to_vec(),
                ..Payload::default()
            };
            let commit = Commit {
                transaction: &transaction,
                lock: &lock,
                changed: &changed,
                payload: &payload,
            };
            store.commit(&[commit], durability, &mut |_, _| ())
        })();
        lock.release();

        match outcome {
            Ok(versions) => ledger
                .lock()
                .unwrap()
                .report(id, Reported::Committed(versions[0], durability)),
            Err(error) => {
                ledger
                    .lock()
                    .unwrap()
                    .report(id, Reported::Failed(error.to_string()));
                // The disk has failed; the next one tries again.
                if !is_disk_failure(&error) {
                    return Err(error);
                }
            }
        }

        let head = store.refresh()?;
        assert!(head >= seen, "the head went back from {seen} to {head}");
        seen = head;
    }
    Ok(())
}

/// Compares the store with the ledger, and removes permitted losses from the ledger.
fn check(world: &Arc<World>, shared: &Mutex<Ledger>, stopped: bool) {
    let store = open(world, 0, shared).unwrap();
    let ledger = &mut *shared.lock().unwrap();
    // Entries that a killed process has written are committed.
    for branch in store.refs().branches().unwrap() {
        store.appender().publish_abandoned(branch.id).unwrap();
    }
    assert_eq!(store.fsck().check().unwrap(), []);

    // Each transaction in the log has the pages that the ledger says.
    let mut present: HashMap<u64, Version> = HashMap::new();
    // Versions before this one may have been pruned.
    let mut oldest = Version(0);
    for branch in store.refs().branches().unwrap() {
        let mut visible: HashMap<PageNo, u64> = HashMap::new();
        let entries = |after| {
            store
                .entries(branch.id, after)
                .unwrap()
                .collect::<Result<Vec<_>, StoreError>>()
        };
        let entries = match entries(Version(0)) {
            Err(StoreError::HistoryPruned { oldest: first, .. }) => {
                oldest = first;
                entries(oldest).unwrap()
            }
            entries => entries.unwrap(),
        };

        let head = store.snapshot(branch.id, store.head()).unwrap();
        for page in (1..=head.page_count()).map(PageNo) {
            let bytes = head.page(page).unwrap();
            let id = u64::from_le_bytes(bytes[..8].try_into().unwrap());
            let is_right = (id == 0 && bytes.iter().all(|byte| *byte == 0))
                || (bytes[..] == image(id) && ledger.transactions[&id].1.contains(&page));
            assert!(is_right, "page {page} of the head of {}", branch.name);
        }

        for entry in entries {
            if entry.kind != EntryKind::Transaction {
                continue;
            }
            let id = u64::from_le_bytes(entry.changeset[..].try_into().unwrap());
            let (of, pages, _) = &ledger.transactions[&id];
            let (before, length) = ledger.lengths[&id];
            let new = || (before + 1..=length).map(PageNo);
            let stored: BTreeSet<PageNo> = pages
                .iter()
                .copied()
                .chain(new())
                .filter(|_| !entry.fast_forward)
                .collect();
            assert_eq!(
                (*of, &Vec::from_iter(stored)),
                (entry.branch, &entry.pages),
                "version {}",
                entry.version
            );
            visible.retain(|page, _| page.0 <= length);
            // The image of 0 is zeroes.
            visible.extend(new().map(|page| (page, 0)));
            visible.extend(pages.iter().map(|page| (*page, id)));
            present.insert(id, entry.version);
            let snapshot = store.snapshot(branch.id, entry.version).unwrap();
            assert_eq!(
                (snapshot.version(), snapshot.page_count()),
                (entry.version, length)
            );
            for (page, id) in &visible {
                assert!(
                    snapshot.page(*page).unwrap()[..] == image(*id),
                    "page {page} of version {}",
                    entry.version
                );
            }
        }
    }

    // What was acknowledged is there, and what failed is not.
    for (id, (branch, _, reported)) in &ledger.transactions {
        match reported {
            Reported::Committed(_, durability) if stopped && *durability != Durability::Full => (),
            Reported::Committed(version, _) if *version <= oldest => (),
            Reported::Committed(version, _) => {
                assert_eq!(
                    present.get(id),
                    Some(version),
                    "transaction {id} on branch {branch} is gone"
                );
            }
            // A failed commit can survive a power loss if its truncation was not durable yet.
            Reported::Failed(_) if stopped => (),
            Reported::Failed(reason) => {
                assert_eq!(
                    present.get(id),
                    None,
                    "transaction {id} on branch {branch} is there: {reason}"
                );
            }
            Reported::Nothing => (),
        }
    }

    // Whatever is there has been seen, and after a stop it is on disk.
    for (id, (_, _, reported)) in &mut ledger.transactions {
        *reported = match (present.get(id), &reported) {
            (None, Reported::Committed(version, durability)) if *version <= oldest => {
                Reported::Committed(*version, *durability)
            }
            // It may be gone because it is old.
            (None, Reported::Nothing) if oldest > Version(0) => Reported::Nothing,
            (None, _) => Reported::Failed("it was not there before".into()),
            (Some(version), Reported::Committed(_, Durability::Full)) => {
                Reported::Committed(*version, Durability::Full)
            }
            (Some(version), _) if stopped => Reported::Committed(*version, Durability::Full),
            (Some(version), _) => Reported::Committed(*version, Durability::Off),
        };
    }
}

/// Runs three rounds of writers with a check after each, and returns the number of system
/// calls.
fn case(seed: u64) -> u64 {
    let world = World::new(seed);
    let keys = if seed.is_multiple_of(3) {
        vec![1]
    } else {
        Vec::new()
    };
    let shared = Mutex::new(Ledger {
        keys,
        ..Ledger::default()
    });

    for _ in 0..3 {
        let chances = Chances {
            kill: [0, 0, 800, 3_000][world.below(4) as usize],
            stop: [0, 300, 1_500][world.below(3) as usize],
            sync_fails: [0, 0, 30_000][world.below(3) as usize],
            clock_jumps: [0, 5_000][world.below(2) as usize],
            ..Chances::default()
        };
        let count = 1 + world.below(4);
        let writers = (0..count).map(|_| {
            let world = &world;
            let shared = &shared;
            Box::new(move |n| {
                if let Err(error) = write(world, n, shared) {
                    assert!(is_disk_failure(&error), "{error}");
                }
            }) as Box<dyn FnOnce(usize) + Send>
        });
        let ended = world.run(chances, writers.collect());
        check(&world, &shared, ended.stopped);
    }
    world.calls()
}

#[test]
fn smoke_acknowledged_commits_survive() {
    let calls: u64 = each_seed_with_faults("simulation", 100, case).iter().sum();
    println!("simulation: {calls} calls of the machine");
}

#[test]
fn the_same_seed_gives_the_same_run() {
    for seed in 1..=20 {
        assert_eq!(case(seed), case(seed), "seed {seed}");
    }
}

#[test]
fn writers_are_served_in_arrival_order() {
    each_seed("arrival order", 20, |seed| {
        let world = World::new(seed);
        let ledger = Mutex::default();
        let served = Mutex::new(Vec::new());
        let write = |process: usize| {
            let disk = Sim::process(&world, process);
            disk.sleep(Duration::from_millis(47) * process as u32);
            let mut lock = open(&world, process, &ledger)
                .unwrap()
                .write_lock(BranchId::MAIN)
                .unwrap();
            while !lock.try_acquire().unwrap() {
                lock.ticket().wait(Duration::from_secs(10), &|| false);
            }
            served.lock().unwrap().push(process);
            // The first writer holds the lock until all others wait.
            let held_ms = if process == 0 { 600 } else { world.below(30) };
            disk.sleep(Duration::from_millis(held_ms));
            lock.release();
        };

        world.run(
            Chances::default(),
            (0..9).map(|_| Box::new(write) as _).collect(),
        );

        assert_eq!(*served.lock().unwrap(), Vec::from_iter(0..9));
        world.calls()
    });
}
