//! Transactions whose pages go directly to packs.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;

use maniac_base::{BranchId, PageNo, PageSource, Version};
use maniac_chunk::{Compression, Method};
use maniac_crypto::{GivenKey, KeyChoice, MasterKey};
use maniac_disk::sim::{Chances, Last, Sim, World, each_seed};
use maniac_store::{
    Commit, Durability, Limits, OpenOptions, Payload, Retention, Store, Transaction,
};

use crate::common::{commit, fills};

const PATH: &str = "/s.maniac";

fn key(n: u8) -> GivenKey {
    GivenKey {
        key: MasterKey::parse(&[n; 32]).unwrap(),
        from: format!("key {n}"),
        choice: KeyChoice::None,
    }
}

/// A transaction keeps eight pages in memory.
fn open(world: &Arc<World>, path: &str, key: Option<&GivenKey>) -> Arc<Store> {
    let limits = Limits {
        transaction_bytes: 8 * 512,
        ..Limits::NEVER
    };
    let options = OpenOptions {
        create: true,
        limits,
        ..OpenOptions::default()
    };
    Store::open_on_with(Sim::process(world, 0), Path::new(path), options, key).unwrap()
}

/// Commits so many pages to `main`, each filled with `byte`.
fn fill(store: &Arc<Store>, pages: u32, byte: u8) -> Version {
    commit(
        store,
        BranchId::MAIN,
        &Vec::from_iter((1..=pages).map(|no| (no, byte))),
    )
    .unwrap()
}

/// Returns the fill of each page at the head of `main`.
fn head(store: &Arc<Store>) -> Vec<u8> {
    fills(&store.newest_snapshot(BranchId::MAIN).unwrap().1).unwrap()
}

/// Commits a transaction.
fn finish(store: &Arc<Store>, mut transaction: Transaction) -> Version {
    let mut lock = store.write_lock(transaction.base().branch()).unwrap();
    lock.acquire().unwrap();
    let changed = transaction.changed().unwrap();
    let payload = Payload::default();
    let commit = Commit {
        transaction: &transaction,
        lock: &lock,
        changed: &changed,
        payload: &payload,
    };
    store
        .commit(&[commit], Durability::Full, &mut |_, _| ())
        .unwrap()[0]
}

/// Returns the bytes in `chunks`, which must have nothing unfinished.
fn pack_bytes(store: &Store) -> u64 {
    let directory = store.path().join("chunks");
    let length = |name| {
        let stat = store.disk().stat(&directory.join(name)).unwrap();
        assert!(!stat.is_directory);
        stat.length
    };
    store
        .disk()
        .list(&directory)
        .unwrap_or_default()
        .into_iter()
        .map(length)
        .sum()
}

#[test]
fn the_pages_are_stored_once() {
    let store = open(&World::new(1), PATH, None);

    fill(&store, 1000, 7);
    store.garbage_collector().collect().unwrap();

    let entry = store
        .entries(BranchId::MAIN, Version(0))
        .unwrap()
        .last()
        .unwrap()
        .unwrap();
    assert!(entry.bytes < 512);
    assert!(pack_bytes(&store) < 1000 * 600);
    assert_eq!(head(&store), [7; 1000]);
}

/// Transactions on two branches are open at once, rewrite and truncate their pages, and roll back.
#[test]
fn every_version_equals_a_model() {
    each_seed("bulk", 20, |seed| {
        let world = World::new(seed);
        let key = (seed % 3 == 0).then(|| key(1));
        let [store, reader] = [0; 2].map(|_| open(&world, PATH, key.as_ref()));
        let method = [Method::None, Method::Lz4, Method::Zstd][world.below(3) as usize];
        store
            .settings()
            .set_compression(Compression::new(method))
            .unwrap();
        let mut versions = vec![(BranchId::MAIN, fill(&store, 70, 1), vec![1; 70])];
        store.refs().create_branch("dev", "main", None).unwrap();

        let mut open_transactions = [None, None];
        for _ in 0..40 {
            // Continue the branch's open transaction, or begin one.
            let branch = BranchId(world.below(2) as u32);
            let (mut transaction, mut model) = match open_transactions[branch.0 as usize].take() {
                Some(open_transaction) => open_transaction,
                None => {
                    let (_, _, newest) = versions
                        .iter()
                        .rfind(|(of, ..)| *of == branch)
                        .unwrap_or(&versions[0]);
                    let base = store.appender().snapshot_to_write(branch).unwrap();
                    (Transaction::new(base), newest.clone())
                }
            };

            let first = world.below(model.len().min(200) as u64 + 9) as usize;
            let byte = world.below(5) as u8;
            for index in (first..)
                .step_by(1 + world.below(2) as usize)
                .take([3, 20, 140][world.below(3) as usize])
            {
                transaction
                    .write(PageNo(index as u32 + 1), &[byte; 512])
                    .unwrap();
                model.resize(model.len().max(index + 1), 0);
                model[index] = byte;
            }

            assert_eq!(
                Vec::from_iter(
                    (1..=model.len()).map(|no| transaction.page(PageNo(no as u32)).unwrap()[9])
                ),
                model
            );

            // Roll it back, truncate and commit it, or leave it open.
            match world.below(8) {
                0 => drop(transaction),
                1..4 => {
                    model.truncate(1 + world.below(3 * model.len() as u64) as usize);
                    transaction.truncate(model.len() as u32);
                    versions.push((branch, finish(&store, transaction), model));
                }
                _ => open_transactions[branch.0 as usize] = Some((transaction, model)),
            }
            match world.below(10) {
                0 => drop(reader.garbage_collector().collect().unwrap()),
                1 => drop(reader.refresh().unwrap()),
                _ => (),
            }
        }

        // The writer, the reader and a backup all show every version as the model has it.
        store
            .disk()
            .create_directory(Path::new("/backups"))
            .unwrap();
        store
            .backup()
            .create(Path::new("/backups/b"), &mut |_, _| true)
            .unwrap();
        for store in [store, reader, open(&world, "/backups/b", key.as_ref())] {
            for pair in versions.windows(2) {
                let [old, new] = [0, 1].map(|n| store.snapshot(pair[n].0, pair[n].1).unwrap());
                assert_eq!(fills(&new).unwrap(), pair[1].2);
                let differing = old.differing_pages(&new).unwrap();
                let mut others = (0..pair[1].2.len())
                    .filter(|index| !differing.contains(&PageNo(*index as u32 + 1)));
                assert!(others.all(|index| pair[0].2[index] == pair[1].2[index]));
            }
            assert_eq!(store.fsck().check().unwrap(), []);
        }
        0
    });
}

#[test]
fn a_kill_or_a_power_loss_at_any_call_leaves_all_or_nothing() {
    for (before, key) in [(vec![], None), (vec![1; 12], Some(key(1)))] {
        let mut outcomes = BTreeSet::new();
        for last in [Last::OfProcess, Last::OfMachine] {
            for call in 1.. {
                let world = World::new(call);
                let open = || open(&world, PATH, key.as_ref());
                if !before.is_empty() {
                    fill(&open(), 12, 1);
                }

                let chances = Chances {
                    last_call: Some((call, last)),
                    ..Chances::default()
                };
                let is_acknowledged = !world
                    .run(chances, vec![Box::new(|_| _ = fill(&open(), 30, 2))])
                    .killed[0];

                let store = open();
                store.appender().publish_abandoned(BranchId::MAIN).unwrap();
                let pages = head(&store);
                assert!(
                    pages == [2; 30] || (pages == before && !is_acknowledged),
                    "{last:?}, call {call}"
                );
                assert_eq!(store.fsck().check().unwrap(), []);
                outcomes.insert((pages, is_acknowledged));

                // The next transaction must not take the abandoned tree, and nothing of that stays.
                fill(&open(), 30, 3);
                assert_eq!(head(&store), [3; 30]);
                store
                    .settings()
                    .set_retention(Retention::Versions(0))
                    .unwrap();
                store.garbage_collector().collect().unwrap();
                assert!(pack_bytes(&store) < 3 * 30 * 700, "{last:?}, call {call}");
                if is_acknowledged {
                    break;
                }
            }
        }
        assert_eq!(outcomes.len(), 3);
    }
}

/// A repair must not restore a pruned manifest whose log needs a bulk tree that is gone.
#[test]
fn an_interrupted_pruning_leaves_no_gap() {
    for call in 1.. {
        let world = World::new(call);
        let open = || open(&world, PATH, None);
        fill(&open(), 3, 1);
        open().garbage_collector().collect().unwrap();
        fill(&open(), 30, 2);
        open()
            .settings()
            .set_retention(Retention::Versions(0))
            .unwrap();

        let chances = Chances {
            last_call: Some((call, Last::OfProcess)),
            ..Chances::default()
        };
        let is_killed = world
            .run(
                chances,
                vec![Box::new(|_| _ = open().garbage_collector().collect())],
            )
            .killed[0];

        let store = open();
        store
            .rebuilder()
            .rebuild()
            .unwrap_or_else(|error| panic!("call {call}: {error}"));
        assert_eq!(head(&store), [2; 30]);
        if !is_killed {
            assert!(call > 1, "no pruning was interrupted");
            break;
        }
    }
}

#[test]
fn a_transaction_goes_through_the_log_after_a_key_rotation() {
    let world = World::new(1);
    let store = open(&world, PATH, Some(&key(1)));
    let old = fill(&store, 30, 1);
    let mut transaction =
        Transaction::new(store.appender().snapshot_to_write(BranchId::MAIN).unwrap());
    for no in 1..=30 {
        transaction.write(PageNo(no), &[2; 512]).unwrap();
    }

    store.key_rotation().rekey(&key(2).key).unwrap();
    finish(&store, transaction);
    store.garbage_collector().collect().unwrap();

    let store = open(&world, PATH, Some(&key(2)));
    let last_entry = store
        .entries(BranchId::MAIN, old)
        .unwrap()
        .last()
        .unwrap()
        .unwrap();
    assert_eq!(last_entry.pages.len(), 30);
    assert_eq!(
        fills(&store.snapshot(BranchId::MAIN, old).unwrap()).unwrap(),
        [1; 30]
    );
    assert_eq!(head(&store), [2; 30]);
}
