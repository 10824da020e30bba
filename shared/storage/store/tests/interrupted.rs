//! Crashes the process or the machine at each system call of commits, recovery, checkpoints,
//! log compression, garbage collection, rebuilds, key rotations and installations. Afterwards no
//! data is lost or corrupt, and a retry succeeds.
//!
//! `MANIAC_STRIDE=1` tests every call; the default is one in nine.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use maniac_base::{BranchId, PageNo, PageSource, Version};
use maniac_disk::Open;
use maniac_disk::sim::{Chances, Last, Sim, World};
use maniac_log::SegmentInfo;
use maniac_store::{
    Commit, Compression, Durability, GivenKey, KeyChoice, Limits, MasterKey, Method, OpenOptions,
    Payload, Retention, Store, StoreError, Transaction, VersionRef,
};

const PATH: &str = "/s.maniac";

fn key(n: u8) -> GivenKey {
    GivenKey {
        key: MasterKey::parse(&[n; 32]).unwrap(),
        from: format!("key {n}"),
        choice: KeyChoice::None,
    }
}

/// Opens the store in a new simulated process, with small segments.
fn open(world: &Arc<World>, key: Option<&GivenKey>) -> Result<Arc<Store>, StoreError> {
    let limits = Limits {
        segment_bytes: 2_000,
        ..Limits::default()
    };
    Store::open_on_with(
        Sim::process(world, 0),
        Path::new(PATH),
        OpenOptions {
            create: true,
            limits,
            ..OpenOptions::default()
        },
        key,
    )
}

/// Commits these pages, each filled with one byte.
fn commit(store: &Arc<Store>, branch: BranchId, pages: &[u32], fill: u8) -> Version {
    let mut lock = store.write_lock(branch).unwrap();
    lock.acquire().unwrap();
    let mut transaction = Transaction::new(store.appender().snapshot_to_write(branch).unwrap());
    for no in pages {
        transaction.write(PageNo(*no), &[fill; 512]).unwrap();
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
        .commit(&[commit], Durability::Full, &mut |_, _| ())
        .unwrap()[0]
}

/// Creates a store with checkpoints, branches, a tag and much garbage.
fn prepare(world: &Arc<World>, key: Option<&GivenKey>) {
    let store = open(world, key).unwrap();
    store
        .settings()
        .set_retention(Retention::Versions(4))
        .unwrap();
    for n in 1..=12u8 {
        commit(
            &store,
            BranchId::MAIN,
            &[1, u32::from(n), 70 + u32::from(n % 3)],
            n,
        );
        match n {
            3 => {
                store
                    .refs()
                    .create_tag("three", BranchId::MAIN, None)
                    .unwrap();
            }
            5 => {
                store.refs().create_branch("dev", "main", None).unwrap();
            }
            4 | 8 => {
                store.checkpointer().run().unwrap().unwrap();
            }
            _ => (),
        }
    }
    let dev = store.refs().branch("dev").unwrap().id;
    commit(&store, dev, &[2, 75], 99);
}

/// Returns the data that must survive: the heads of branches and the tagged versions.
fn visible(store: &Arc<Store>) -> Vec<(String, Vec<u8>)> {
    let heads = store
        .refs()
        .branches()
        .unwrap()
        .into_iter()
        .map(|branch| (branch.name, branch.id, branch.head));
    let tags = store
        .refs()
        .tags()
        .unwrap()
        .into_iter()
        .map(|tag| (tag.name, tag.branch, tag.version));
    let read = |(name, branch, version)| {
        let snapshot = store.snapshot(branch, version).unwrap();
        let pages = (1..=snapshot.page_count()).map(|no| {
            let page = snapshot.page(PageNo(no)).unwrap();
            assert!(
                page.iter().all(|byte| *byte == page[0]),
                "page {no} of {name}"
            );
            page[0]
        });
        let pages = pages.collect();
        (name, pages)
    };
    heads.chain(tags).map(read).collect()
}

/// Returns the calls to interrupt. The seed selects the first one.
fn calls() -> impl Iterator<Item = u64> {
    crate::common::strided(1..)
}

/// Interrupts `operation` at each of its calls. `before` may change anything but what is shown.
fn interrupt(
    keys: Option<&GivenKey>,
    before: impl Fn(&Arc<World>),
    operation: impl Fn(&Arc<Store>) -> Result<(), StoreError> + Sync,
    open_again: impl Fn(&Arc<World>) -> Arc<Store>,
) {
    let mut expected = None;
    for last in [Last::OfProcess, Last::OfMachine] {
        for call in calls() {
            let world = World::new(7);
            prepare(&world, keys);
            let expected = expected.get_or_insert_with(|| visible(&open(&world, keys).unwrap()));
            before(&world);

            let chances = Chances {
                last_call: Some((call, last)),
                ..Chances::default()
            };
            let run = |_| operation(&open(&world, keys).unwrap()).unwrap();
            let ended = world.run(chances, vec![Box::new(run)]);

            // Nothing is lost or corrupt.
            let store = open_again(&world);
            assert_eq!(
                (store.fsck().check().unwrap(), &visible(&store)),
                (vec![], &*expected),
                "{last:?}, call {call}"
            );

            // The operation succeeds when it is repeated.
            operation(&store).unwrap();
            store.garbage_collector().collect().unwrap();
            assert_eq!(
                (store.fsck().check().unwrap(), &visible(&store)),
                (vec![], &*expected),
                "{last:?}, call {call}"
            );

            if !ended.killed[0] {
                assert!(call > 20 && Some(call) != calls().next(), "{call} calls");
                break;
            }
        }
    }
}

/// An interrupted commit is atomic, even if the recovery is interrupted too.
#[test]
fn a_commit_and_the_recovery_after_it() {
    let is_killed_at = |world: &Arc<World>, last_call, what: &(dyn Fn() + Sync)| {
        let chances = Chances {
            last_call: Some(last_call),
            ..Chances::default()
        };
        world.run(chances, vec![Box::new(|_| what())]).killed[0]
    };
    let pages_of_main = |world: &Arc<World>| {
        let store = open(world, None).unwrap();
        assert_eq!(store.fsck().check().unwrap(), []);
        visible(&store)
            .into_iter()
            .find(|(name, _)| name == "main")
            .unwrap()
            .1
    };

    let mut outcomes = BTreeSet::new();
    let mut interrupted_recoveries = 0;
    for last in [Last::OfProcess, Last::OfMachine] {
        'commits: for call in 1.. {
            for next_call in calls() {
                let world = World::new(call + next_call);
                commit(&open(&world, None).unwrap(), BranchId::MAIN, &[1, 2], 1);
                let write =
                    || _ = commit(&open(&world, None).unwrap(), BranchId::MAIN, &[1, 2, 3], 2);
                let is_acknowledged = !is_killed_at(&world, (call, last), &write);
                let has_recovered = !is_killed_at(&world, (next_call, Last::OfMachine), &|| {
                    drop(open(&world, None).unwrap())
                });

                let pages = pages_of_main(&world);
                assert!(
                    pages == [2, 2, 2] || (pages == [1, 1] && !is_acknowledged),
                    "{last:?}, calls {call}, {next_call}"
                );
                outcomes.insert((pages, is_acknowledged));
                match (has_recovered, is_acknowledged) {
                    (true, true) => break 'commits,
                    (true, false) => break,
                    (false, _) => interrupted_recoveries += 1,
                }
            }
        }
    }

    assert_eq!(outcomes.len(), 3, "{outcomes:?}");
    assert!(interrupted_recoveries > 0, "no recovery was interrupted");
}

/// An interrupted checkpoint loses nothing.
#[test]
fn a_checkpoint() {
    interrupt(
        None,
        |_| (),
        |store| store.checkpointer().run().map(drop),
        |world| open(world, None).unwrap(),
    );
}

/// An interrupted checkpoint of an encrypted store loses nothing.
#[test]
fn a_checkpoint_of_an_encrypted_store() {
    let key = key(1);
    interrupt(
        Some(&key),
        |_| (),
        |store| store.checkpointer().run().map(drop),
        |world| open(world, Some(&key)).unwrap(),
    );
}

/// Returns the number of compressed segments.
fn compressed_segments(store: &Store) -> usize {
    let info = |first| {
        SegmentInfo::read(&**store.disk(), store.path(), first)
            .unwrap()
            .unwrap()
    };
    store
        .log()
        .list()
        .unwrap()
        .into_iter()
        .filter(|first| info(*first).is_compressed)
        .count()
}

/// Keeps all history from now on, and closes several segments that a checkpoint then follows.
fn close_segments(store: &Arc<Store>) {
    store
        .settings()
        .set_retention(Retention::Versions(1000))
        .unwrap();
    let side = store.refs().create_branch("side", "main", None).unwrap().id;
    for fill in 100..106 {
        commit(store, side, &[1, 2], fill);
    }
    store.refs().drop_branch("side").unwrap();
    store.checkpointer().run().unwrap().unwrap();
}

/// Returns the first page of `main` at the versions that `prepare` retains.
fn first_pages(store: &Arc<Store>) -> Vec<u8> {
    let page = |version| {
        store
            .snapshot(BranchId::MAIN, Version(version))
            .unwrap()
            .page(PageNo(1))
            .unwrap()[0]
    };
    (11..=15).map(page).collect()
}

/// An interrupted compression of the log keeps every retained version.
#[test]
fn compressing_the_log() {
    let compress = |store: &Arc<Store>| store.checkpointer().compress_history(&|| true);
    for key in [None, Some(&key(1))] {
        let world = World::new(7);
        prepare(&world, key);
        let store = open(&world, key).unwrap();
        let expected = first_pages(&store);
        close_segments(&store);
        compress(&store).unwrap();
        assert!(compressed_segments(&store) > 1);

        let open_again = |world: &Arc<World>| {
            let store = open(world, key).unwrap();
            assert_eq!(first_pages(&store), expected);
            store
        };
        interrupt(
            key,
            |world| close_segments(&open(world, key).unwrap()),
            compress,
            open_again,
        );
    }
}

/// A key rotation that is interrupted on compressed segments loses nothing.
#[test]
fn a_key_rotation_of_a_compressed_log() {
    let old = key(1);
    let new = key(2);
    let compress = |world: &Arc<World>| {
        let store = open(world, Some(&old)).unwrap();
        close_segments(&store);
        store.checkpointer().compress_history(&|| true).unwrap();
        assert!(compressed_segments(&store) > 1);
    };
    interrupt(
        Some(&old),
        compress,
        |store| {
            store.key_rotation().rekey(&new.key)?;
            store.key_rotation().reencrypt()
        },
        |world| {
            open(world, Some(&old))
                .or_else(|_| open(world, Some(&new)))
                .unwrap()
        },
    );
}

/// An interrupted garbage collection removes nothing that is needed.
#[test]
fn garbage_collection() {
    interrupt(
        None,
        |_| (),
        |store| store.garbage_collector().collect().map(drop),
        |world| open(world, None).unwrap(),
    );
}

/// Creates a sparse pack that still has some live data.
fn waste(world: &Arc<World>) {
    let store = open(world, None).unwrap();
    let wide = store.refs().create_branch("wide", "main", None).unwrap().id;
    for fill in 100..=250 {
        commit(
            &store,
            wide,
            &[u32::from(fill), u32::from(fill) + 200],
            fill,
        );
    }
    store.checkpointer().run().unwrap().unwrap();
    store.refs().drop_branch("wide").unwrap();
}

/// An interrupted copy of the live data out of a sparse pack loses nothing.
#[test]
fn copying_out_of_sparse_packs() {
    let world = World::new(1);
    prepare(&world, None);
    waste(&world);
    let store = open(&world, None).unwrap();
    store.garbage_collector().collect().unwrap();
    assert!(
        store.status().unwrap().pack_bytes < 64 << 10,
        "the waste is enough for that"
    );

    interrupt(
        None,
        waste,
        |store| store.garbage_collector().collect().map(drop),
        |world| open(world, None).unwrap(),
    );
}

/// A checkpoint that makes a dictionary loses nothing when it is interrupted.
#[test]
fn compressing_with_a_dictionary() {
    let compress = |world: &Arc<World>| {
        let store = open(world, None).unwrap();
        // A dictionary is made for the largest branch, if that has enough pages.
        let wide = store.refs().create_branch("wide", "main", None).unwrap().id;
        commit(&store, wide, &(1..=200).collect::<Vec<_>>(), 7);
        store
            .settings()
            .set_compression(Compression {
                method: Method::Zstd,
                level: 1,
            })
            .unwrap();
    };
    let open_again = |world: &Arc<World>| {
        let store = open(world, None).unwrap();
        store.refs().drop_branch("wide").unwrap();
        store
    };

    interrupt(
        None,
        compress,
        |store| store.checkpointer().run().map(drop),
        open_again,
    );
}

/// The next rebuild completes an interrupted rebuild of the catalog.
#[test]
fn rebuilding_a_lost_catalog() {
    let lose = |world: &Arc<World>| {
        Sim::process(world, 0)
            .remove_directory(Path::new("/s.maniac/catalog"))
            .unwrap()
    };
    let open_again = |world: &Arc<World>| {
        let store = open(world, None).unwrap();
        store.rebuilder().rebuild().unwrap();
        store
    };

    interrupt(
        None,
        lose,
        |store| store.rebuilder().rebuild().map(drop),
        open_again,
    );
}

/// The next rebuild completes an interrupted rebuild of a pack.
#[test]
fn rebuilding_a_corrupt_pack() {
    let corrupt = |world: &Arc<World>| {
        let disk = Sim::process(world, 0);
        let dir = Path::new("/s.maniac/chunks");
        let mut packs = disk.list(dir).unwrap();
        packs.retain(|name| name.to_string_lossy().ends_with(".pack"));
        let newest = disk
            .open(&dir.join(packs.iter().max().unwrap()), Open::Write)
            .unwrap();
        let mut byte = [0];
        let at = 80;
        newest.read_exact_at(&mut byte, at).unwrap();
        newest.write_all_at(&[byte[0] ^ 1], at).unwrap();
        newest.sync_all().unwrap();
    };
    let open_again = |world: &Arc<World>| {
        let store = open(world, None).unwrap();
        store.rebuilder().rebuild().unwrap();
        store
    };

    interrupt(
        None,
        corrupt,
        |store| store.rebuilder().rebuild().map(drop),
        open_again,
    );
}

/// After an interrupted key rotation, exactly one of the two keys opens the store.
#[test]
fn a_key_rotation() {
    let old = key(1);
    let new = key(2);
    interrupt(
        Some(&old),
        |_| (),
        |store| {
            store.key_rotation().rekey(&new.key)?;
            store.key_rotation().reencrypt()
        },
        // One of them opens it, and not the other.
        |world| match open(world, Some(&old)) {
            Ok(store) => {
                assert!(open(world, Some(&new)).is_err());
                store
            }
            Err(_) => open(world, Some(&new)).unwrap(),
        },
    );
}

/// Once the old master key is refused, no writer uses its data key.
#[test]
fn a_key_rotation_during_writes() {
    let old = key(1);
    let new = key(2);
    for ends_segment in [false, true] {
        for call in 1.. {
            let world = World::new(call);
            let writer = open(&world, Some(&old)).unwrap();
            commit(&writer, BranchId::MAIN, &[1], 1);
            if ends_segment {
                writer.log().end_segment(0).unwrap();
            }

            let chances = Chances {
                last_call: Some((call, Last::OfProcess)),
                ..Chances::default()
            };
            let rekey = |_| {
                open(&world, Some(&old))
                    .unwrap()
                    .key_rotation()
                    .rekey(&new.key)
                    .unwrap()
            };
            let is_killed = world.run(chances, vec![Box::new(rekey)]).killed[0];
            let version = commit(&writer, BranchId::MAIN, &[1], 2);

            let log = writer.log();
            log.keys().unwrap().reload().unwrap();
            let segment = log
                .list()
                .unwrap()
                .into_iter()
                .rfind(|first| *first <= version)
                .unwrap();
            assert!(
                !log.rekeying().with_older_keys().unwrap().contains(&segment),
                "{ends_segment}, call {call}"
            );

            if !is_killed {
                assert!(call > 20 && Some(call) != calls().next(), "{call} calls");
                break;
            }
        }
    }
}

/// An interrupted removal of an old data key from `KEY` loses nothing.
#[test]
fn the_end_of_an_old_data_key() {
    let key = key(1);
    let key_file_length = |world: &Arc<World>| {
        Sim::process(world, 0)
            .stat(Path::new("/s.maniac/KEY"))
            .unwrap()
            .length
    };
    let change = |world: &Arc<World>| {
        let store = open(world, Some(&key)).unwrap();
        store.key_rotation().rekey(&key.key).unwrap();
        store.key_rotation().reencrypt().unwrap();
        drop(store);
        world.run(
            Chances::default(),
            vec![Box::new(|_| {
                Sim::process(world, 0).sleep(Duration::from_secs(61))
            })],
        );
    };

    let world = World::new(1);
    prepare(&world, Some(&key));
    change(&world);
    let with_both = key_file_length(&world);
    open(&world, Some(&key))
        .unwrap()
        .key_rotation()
        .reencrypt()
        .unwrap();
    assert!(
        key_file_length(&world) < with_both,
        "it is time for it to go"
    );

    interrupt(
        Some(&key),
        change,
        |store| store.key_rotation().reencrypt(),
        |world| open(world, Some(&key)).unwrap(),
    );
}

#[test]
fn a_tag_opens_whatever_was_collected() {
    let world = World::new(1);
    prepare(&world, None);
    let store = open(&world, None).unwrap();

    store.garbage_collector().collect().unwrap();

    assert!(matches!(
        store.snapshot(BranchId::MAIN, Version(2)).map(drop),
        Err(StoreError::HistoryPruned { .. })
    ));
    let at = store
        .refs()
        .resolve(BranchId::MAIN, VersionRef::parse("three").unwrap())
        .unwrap();
    assert_eq!(
        store
            .snapshot(BranchId::MAIN, at)
            .unwrap()
            .page(PageNo(1))
            .unwrap()[0],
        3
    );
}

/// A replica keeps its old state, or gets the checkpoint. A reader that sees the checkpoint's
/// version also sees that the earlier history is gone.
#[test]
fn the_installation_of_a_checkpoint() {
    // Both worlds have one seed, and so the replica has the id of the leader's store.
    let leader_world = World::new(7);
    prepare(&leader_world, None);
    let leader = open(&leader_world, None).unwrap();
    leader.checkpointer().run().unwrap().unwrap();
    let image = leader.replication_source().checkpoint_image().unwrap();
    let image = image.unwrap();

    let mut seen_by_readers = BTreeSet::new();
    for last in [Last::OfProcess, Last::OfMachine] {
        for call in 1.. {
            let world = World::new(7);
            let reader = open(&world, None).unwrap();
            let old = commit(&reader, BranchId::MAIN, &[1], 1);
            let replica = reader.log().replica();
            replica.save_state(&Default::default()).unwrap();
            let old_state = visible(&reader);
            let reader = (last == Last::OfProcess).then_some(reader);

            let chances = Chances {
                last_call: Some((call, last)),
                ..Chances::default()
            };
            let install = |_| {
                let store = open(&world, None).unwrap();
                store.replication_target().install(&image).unwrap();
            };
            let ended = world.run(chances, vec![Box::new(install)]);

            if let Some(reader) = &reader {
                seen_by_readers.insert(reader.head());
                if reader.head() == image.version() {
                    let has_old = reader.refs().has_version(BranchId::MAIN, old).unwrap();
                    assert!(!has_old, "call {call}");
                }
            }

            // A process that has the replica open takes over. Otherwise, a new one opens it.
            let store = reader.unwrap_or_else(|| open(&world, None).unwrap());
            let target = store.replication_target();
            target.finish_interrupted_install().unwrap();
            let replica = store.log().replica();
            replica.publish_committed(store.log().head().written());
            if store.refresh().unwrap() == old {
                assert_eq!(visible(&store), old_state, "{last:?}, call {call}");
                target.install(&image).unwrap();
            }
            assert_eq!(visible(&store), visible(&leader), "{last:?}, call {call}");
            assert_eq!(store.log().start().unwrap(), image.version());
            assert_eq!(store.fsck().check().unwrap(), [], "{last:?}, call {call}");

            if !ended.killed[0] {
                break;
            }
        }
    }
    assert_eq!(seen_by_readers.len(), 2, "{seen_by_readers:?}");
}
