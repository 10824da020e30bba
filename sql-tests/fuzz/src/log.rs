//! A store whose log is not what it should be.

use std::fs;
use std::path::Path;
use std::sync::{Arc, LazyLock};

use maniac_base::{BranchId, PageNo, PageSource, Version, checksum};
use maniac_disk::os::Os;
use maniac_store::{
    Commit, Durability, GivenKey, KeyChoice, MasterKey, OpenOptions, Payload, Store, StoreError,
    Transaction,
};

use crate::edit::Input;

const SEGMENT: &str = "log/0000000000000001.wals";
const SEGMENT_HEADER: usize = 64;

// Flags in the first byte of an input.
/// The checksums of the edited file are made right again.
const REPAIR_CHECKSUMS: u8 = 0x10;
/// The store gets its `HEAD` file.
const WITH_HEAD: u8 = 0x20;

/// The contents of a store's files.
#[derive(Clone)]
struct Files {
    segment: Vec<u8>,
    head: Vec<u8>,
    /// Empty unless the store is encrypted.
    key: Vec<u8>,
}

/// The files of a small store: some transactions on two branches, one of them on both at once, a
/// branch that was renamed and one that was dropped.
static VALID: LazyLock<Files> = LazyLock::new(|| small_store(&KeyChoice::None));

/// The same of an encrypted store, and its `KEY`.
static ENCRYPTED: LazyLock<Files> = LazyLock::new(|| {
    let directory = tempfile::tempdir().expect("a scratch directory");
    let key = directory.path().join("key");
    fs::write(&key, [7; 32]).expect("disk space for a key");
    small_store(&KeyChoice::File(key))
});

/// Returns the key of the encrypted log.
pub(crate) fn encrypted_key() -> GivenKey {
    let key = MasterKey::parse(&[7; 32]).expect("a key of 32 bytes");
    GivenKey {
        key,
        from: "the test".into(),
        choice: KeyChoice::None,
    }
}

fn small_store(key: &KeyChoice) -> Files {
    let directory = tempfile::tempdir().expect("a scratch directory");
    let path = directory.path().join("s.maniac");
    let store = create(&path, key);
    for n in 1..=3 {
        commit(&store, &[BranchId::MAIN], n);
    }
    let dev = store
        .refs()
        .create_branch("dev", "main", None)
        .expect("a branch")
        .id;
    commit(&store, &[BranchId::MAIN, dev], 4);
    store
        .refs()
        .create_branch("gone", "dev", None)
        .expect("a branch");
    store
        .refs()
        .rename_branch("gone", "old")
        .and_then(|()| store.refs().drop_branch("old"))
        .expect("it has no children");
    commit(&store, &[dev], 5);
    drop(store);

    let read = |name| fs::read(path.join(name)).expect("a store's file");
    let key = if matches!(key, KeyChoice::None) {
        Vec::new()
    } else {
        read("KEY")
    };
    Files {
        segment: read(SEGMENT),
        head: read("HEAD"),
        key,
    }
}

pub(crate) fn create(path: &Path, key: &KeyChoice) -> Arc<Store> {
    let options = OpenOptions {
        create: true,
        ..OpenOptions::default()
    };
    Store::open_with(path, options, key).expect("a new store")
}

/// Commits three pages to each of the branches, in one transaction.
pub(crate) fn commit(store: &Arc<Store>, branches: &[BranchId], fill: u8) {
    let transactions: Vec<_> = branches
        .iter()
        .map(|branch| {
            let base = store.snapshot(*branch, store.head()).expect("the head");
            let mut lock = store.write_lock(*branch).expect("a writable store");
            lock.acquire().expect("there is no other writer");
            let mut transaction = Transaction::new(base);
            for no in 1..=3 {
                let mut page = [no as u8; 512];
                page[..20].fill(fill);
                transaction.write(PageNo(no), &page).expect("a page");
            }
            let changed = transaction.changed().expect("the base can be read");
            (transaction, lock, changed)
        })
        .collect();

    let payload = Payload {
        schema: b"schema".to_vec(),
        changeset: b"changeset".to_vec(),
        ..Payload::default()
    };
    let commits: Vec<_> = transactions
        .iter()
        .map(|(transaction, lock, changed)| Commit {
            transaction,
            lock,
            changed,
            payload: &payload,
        })
        .collect();
    store
        .commit(&commits, Durability::Off, &mut |_, _| ())
        .expect("a commit");
}

/// Opens a store with an edited log, or with arbitrary bytes for one, and reads all of it. What
/// opens takes a transaction.
pub fn log(data: &[u8]) {
    let Some((how, rest)) = data.split_first() else {
        return;
    };
    let Files {
        mut segment, head, ..
    } = VALID.clone();
    match how % 16 {
        0 => segment = rest.to_vec(),
        1 => {
            segment.truncate(SEGMENT_HEADER);
            segment.extend_from_slice(rest);
        }
        _ => drop(Input(rest).apply(&mut segment)),
    }
    if how & REPAIR_CHECKSUMS != 0 {
        repair_checksums(&mut segment);
    }

    let directory = tempfile::tempdir().expect("a scratch directory");
    let path = directory.path();
    fs::create_dir(path.join("log"))
        .and_then(|()| fs::write(path.join(SEGMENT), &segment))
        .expect("disk space for a log");
    if how & WITH_HEAD != 0 {
        fs::write(path.join("HEAD"), &head).expect("disk space for a head");
    }

    if let Ok(store) = Store::open(path, OpenOptions::default()) {
        let _ = read(&store);
        write(&store, path);
    }
}

/// The same with an encrypted store: its log is edited, or its `KEY`.
pub fn encrypted(data: &[u8]) {
    let Some((how, rest)) = data.split_first() else {
        return;
    };
    let Files {
        mut segment,
        head,
        mut key,
    } = ENCRYPTED.clone();
    if how & 1 == 0 {
        let _ = Input(rest).apply(&mut segment);
        if how & REPAIR_CHECKSUMS != 0 {
            repair_checksums(&mut segment);
        }
    } else {
        let _ = Input(rest).apply(&mut key);
        if how & REPAIR_CHECKSUMS != 0
            && let Some(end) = key.len().checked_sub(8)
        {
            let sum = checksum(&key[..end]).to_le_bytes();
            key[end..].copy_from_slice(&sum);
        }
    }

    let directory = tempfile::tempdir().expect("a scratch directory");
    let path = directory.path();
    fs::create_dir(path.join("log"))
        .and_then(|()| fs::write(path.join(SEGMENT), &segment))
        .expect("disk space for a log");
    fs::write(path.join("KEY"), &key).expect("disk space for a key");
    if how & WITH_HEAD != 0 {
        fs::write(path.join("HEAD"), &head).expect("disk space for a head");
    }

    if let Ok(store) = Store::open_on_with(
        Arc::new(Os),
        path,
        OpenOptions::default(),
        Some(&encrypted_key()),
    ) {
        let _ = read(&store);
    }
}

/// Makes checksums right where the lengths still let them be found.
fn repair_checksums(segment: &mut [u8]) {
    let number = |bytes: &[u8], at: usize| {
        u32::from_le_bytes(bytes[at..at + 4].try_into().expect("four bytes")) as usize
    };
    if segment.len() < SEGMENT_HEADER {
        return;
    }
    let sum = checksum(&segment[..56]).to_le_bytes();
    segment[56..64].copy_from_slice(&sum);

    let mut at = SEGMENT_HEADER;
    while at + 96 < segment.len() {
        let entry = &mut segment[at..];
        // An encrypted entry has a longer header.
        let header: usize = if entry[5] & 8 != 0 { 128 } else { 96 };
        let end = header.saturating_add(number(entry, 60).saturating_mul(8));
        let length = number(entry, 8);
        if entry.len() < end.saturating_add(8) || length < end {
            return;
        }
        let sum = checksum(&entry[..end]).to_le_bytes();
        entry[end..end + 8].copy_from_slice(&sum);
        at += length.max(8);
    }
}

/// Reads up to 64 pages of every version of every branch.
fn read(store: &Arc<Store>) -> Result<(), StoreError> {
    for branch in store.refs().branches()? {
        for entry in store.entries(branch.id, Version(0))? {
            let entry = entry?;
            let snapshot = store.snapshot(branch.id, entry.version)?;
            for no in (1..=snapshot.page_count()).take(64) {
                if let Ok(page) = snapshot.page(PageNo(no)) {
                    assert_eq!(
                        page.len(),
                        snapshot.page_size(),
                        "a page has the store's size"
                    );
                }
            }
        }
    }
    Ok(())
}

/// A transaction on what was opened: taken or refused, and there again when reopened.
fn write(store: &Arc<Store>, path: &Path) {
    let Ok(base) = store.snapshot(BranchId::MAIN, store.head()) else {
        return;
    };
    if base.page_size() != 512 {
        return;
    }
    let Ok(mut lock) = store.write_lock(BranchId::MAIN) else {
        return;
    };
    let mut transaction = Transaction::new(base);
    let written = lock.acquire().is_ok() && transaction.write(PageNo(1), &[0xab; 512]).is_ok();
    let Ok(changed) = transaction.changed() else {
        return;
    };
    if !written {
        return;
    }

    let payload = Payload::default();
    let commit = Commit {
        transaction: &transaction,
        lock: &lock,
        changed: &changed,
        payload: &payload,
    };
    if let Ok(versions) = store.commit(&[commit], Durability::Off, &mut |_, _| ()) {
        let again = Store::open(path, OpenOptions::default()).expect("it is open");
        assert!(
            again.head() >= versions[0],
            "a commit that was taken is there"
        );
    }
}
