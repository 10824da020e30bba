//! Encrypted stores: only the right key opens them, no plaintext is stored, and tampering is
//! detected.
#![allow(
    clippy::disallowed_methods,
    reason = "tests access the real file system and clock"
)]

use std::path::{Path, PathBuf};
use std::sync::Arc;

use crate::common::{at, commit, copy, fills, last_segment, strided};
use maniac_base::{BranchId, Version};
use maniac_store::{KeyChoice, MasterKey, OpenOptions, Store, StoreError};

/// What must not be found in any file: data, names, the key, its digits and the name of its file.
const MARKS: [&[u8]; 7] = [
    b"rows",
    b"schema",
    b"secret-branch",
    b"renamed-branch",
    &[7; 8],
    b"07070707",
    b"/key",
];

/// A directory with two key files, and the place of a store that is encrypted with the
/// first.
struct Fixture {
    dir: tempfile::TempDir,
}

impl Fixture {
    fn new() -> Fixture {
        let dir = tempfile::tempdir().unwrap();
        std::fs::write(dir.path().join("key"), [7; 32]).unwrap();
        std::fs::write(dir.path().join("other"), "ab".repeat(32)).unwrap();
        Fixture { dir }
    }

    fn path(&self) -> PathBuf {
        self.dir.path().join("s.maniac")
    }

    fn key(&self) -> KeyChoice {
        KeyChoice::File(self.dir.path().join("key"))
    }

    fn other_key(&self) -> KeyChoice {
        KeyChoice::File(self.dir.path().join("other"))
    }

    fn open_at(&self, path: &Path) -> Result<Arc<Store>, StoreError> {
        Store::open_with(
            path,
            OpenOptions {
                create: true,
                ..OpenOptions::default()
            },
            &self.key(),
        )
    }

    fn open(&self) -> Arc<Store> {
        self.open_at(&self.path()).unwrap()
    }

    /// Pages, differences of pages, changesets, names of branches, merges.
    fn fill(&self) {
        let store = self.open();
        commit(&store, BranchId::MAIN, &[(1, b'A'), (2, b'B'), (3, b'C')]).unwrap();
        let branch = store
            .refs()
            .create_branch("secret-branch", "main", None)
            .unwrap();
        commit(&store, branch.id, &[(2, b'D')]).unwrap();
        store
            .refs()
            .rename_branch("secret-branch", "renamed-branch")
            .unwrap();
        commit(&store, BranchId::MAIN, &[(3, b'E'), (4, b'F')]).unwrap();
        commit(&store, BranchId::MAIN, &[(1, b'G')]).unwrap();
    }
}

/// All that a store shows, or the first error.
fn read_all(store: &Arc<Store>) -> Result<Vec<Vec<u8>>, String> {
    let to_message = |error: StoreError| error.to_string();
    let mut all = Vec::new();
    for branch in store.refs().branches().map_err(to_message)? {
        all.push(branch.name.clone().into_bytes());
        for version in 1..=store.head().0 {
            if let Ok(snapshot) = store.snapshot(branch.id, Version(version)) {
                all.push(fills(&snapshot)?);
            }
        }
        for entry in store.entries(branch.id, Version(0)).map_err(to_message)? {
            let entry = entry.map_err(to_message)?;
            all.push([entry.schema, entry.changeset].concat());
        }
    }
    Ok(all)
}

/// Returns the sorted paths of all files below a directory.
fn files(dir: &Path) -> Vec<PathBuf> {
    let mut paths = Vec::new();
    for file in std::fs::read_dir(dir).unwrap() {
        let path = file.unwrap().path();
        if path.is_dir() {
            paths.extend(files(&path))
        } else {
            paths.push(path)
        }
    }
    paths.sort();
    paths
}

/// Returns all files below a directory, with their bytes.
fn contents(dir: &Path) -> Vec<(PathBuf, Vec<u8>)> {
    files(dir)
        .into_iter()
        .map(|path| (path.clone(), std::fs::read(path).unwrap()))
        .collect()
}

fn copy_all(from: &Path, to: &Path) {
    for (path, bytes) in contents(from) {
        let place = to.join(path.strip_prefix(from).unwrap());
        std::fs::create_dir_all(place.parent().unwrap()).unwrap();
        std::fs::write(place, bytes).unwrap();
    }
}

/// Whether eight bytes in a row are the same and not zero. The pages of these tests repeat one
/// letter, so that would be a piece of a page in the clear.
fn has_plain_page(bytes: &[u8]) -> bool {
    bytes
        .windows(8)
        .any(|piece| piece[0] != 0 && piece.iter().all(|byte| *byte == piece[0]))
}

/// A copy of a closed encrypted store, without its `HEAD`.
fn copy_of(fixture: &Fixture, name: &str) -> PathBuf {
    let to = copy(&fixture.path(), &fixture.dir.path().join(name), false);
    std::fs::copy(fixture.path().join("KEY"), to.join("KEY")).unwrap();
    to
}

#[test]
fn only_its_key_opens_a_store() {
    let fixture = Fixture::new();
    fixture.fill();
    let before = contents(&fixture.path());
    let refused = |key: &KeyChoice| {
        let opened = Store::open_with(
            &fixture.path(),
            OpenOptions {
                create: true,
                ..OpenOptions::default()
            },
            key,
        );
        let error = opened.err().expect("no such key").to_string();
        assert_eq!(contents(&fixture.path()), before, "nothing is touched");
        assert!(error.contains("s.maniac"), "{error}");
        error
    };
    let id = MasterKey::parse(&[7; 32]).unwrap().id().to_string();

    let error = refused(&KeyChoice::None);
    assert!(
        error.contains(&format!("is encrypted with key {id}")),
        "{error}"
    );
    assert!(error.contains("keyfile="), "{error}");

    let error = refused(&fixture.other_key());
    assert!(error.contains(&id), "{error}");
    assert!(error.contains("other gave key"), "{error}");

    let error = refused(&KeyChoice::File("/nowhere/key".into()));
    assert!(error.contains("/nowhere/key cannot be read"), "{error}");

    assert_eq!(
        at(&fixture.open(), BranchId::MAIN, 6),
        [b'G', b'B', b'E', b'F']
    );
}

#[test]
fn a_plain_store_takes_no_key() {
    let fixture = Fixture::new();
    let store = Store::open_with(
        &fixture.path(),
        OpenOptions {
            create: true,
            ..OpenOptions::default()
        },
        &KeyChoice::None,
    )
    .unwrap();
    commit(&store, BranchId::MAIN, &[(1, 1)]).unwrap();

    // Also where the process has it open.
    let error = fixture.open_at(&fixture.path()).err().unwrap().to_string();
    assert!(
        error.contains("is not encrypted, but the key file"),
        "{error}"
    );
    let rekeyed = store
        .key_rotation()
        .rekey(&MasterKey::parse(&[1; 32]).unwrap());
    assert!(rekeyed.is_err());

    drop(store);
    let before = contents(&fixture.path());
    let error = fixture.open_at(&fixture.path()).err().unwrap().to_string();
    assert!(
        error.contains("is not encrypted, but the key file"),
        "{error}"
    );
    assert_eq!(contents(&fixture.path()), before, "nothing is touched");
}

#[test]
fn a_process_that_has_a_store_open_has_its_key() {
    let fixture = Fixture::new();
    let store = fixture.open();
    let again = |key: &KeyChoice| Store::open_with(&fixture.path(), OpenOptions::default(), key);

    assert!(Arc::ptr_eq(&again(&KeyChoice::None).unwrap(), &store));
    assert!(Arc::ptr_eq(&again(&fixture.key()).unwrap(), &store));
    assert!(again(&fixture.other_key()).is_err());
}

#[test]
fn nothing_is_in_the_clear() {
    let fixture = Fixture::new();
    fixture.fill();

    for (path, bytes) in contents(&fixture.path()) {
        for mark in MARKS {
            assert!(
                !bytes.windows(mark.len()).any(|piece| piece == mark),
                "{mark:?} in {}",
                path.display()
            );
        }
        assert!(!has_plain_page(&bytes), "a page in {}", path.display());
    }
}

/// Equal content gives different ciphertext, within a store and across stores with one master key.
#[test]
fn the_same_content_is_never_encrypted_alike() {
    let fixture = Fixture::new();
    let segment = |name: &str| {
        let path = fixture.dir.path().join(name);
        let store = fixture.open_at(&path).unwrap();
        for _ in 0..2 {
            commit(&store, BranchId::MAIN, &[(1, b'A')]).unwrap();
            commit(&store, BranchId::MAIN, &[(1, b'B')]).unwrap();
        }
        drop(store);
        std::fs::read(last_segment(&path)).unwrap()
    };

    let one = segment("one");
    let other = segment("two");
    let pieces = |bytes: &[u8]| -> Vec<[u8; 16]> {
        let pieces = bytes
            .chunks_exact(16)
            .map(|piece| piece.try_into().unwrap());
        pieces
            .filter(|piece: &[u8; 16]| piece.iter().filter(|byte| **byte != 0).count() > 12)
            .collect()
    };

    let mut all = [pieces(&one), pieces(&other)].concat();
    assert!(all.len() > 100);
    all.sort();
    assert!(all.windows(2).all(|pair| pair[0] != pair[1]));
}

/// A byte of any file that holds data is changed: opening or reading says so, and names the file.
/// `HEAD` and `LOCK` hold none.
#[test]
fn any_changed_byte_is_noticed_and_named() {
    let fixture = Fixture::new();
    fixture.fill();
    let whole = read_all(&fixture.open()).unwrap();

    for file in ["KEY", "log/0000000000000001.wals"] {
        let bytes = std::fs::read(fixture.path().join(file)).unwrap();
        let used = bytes.iter().rposition(|byte| *byte != 0).unwrap() + 1;
        for place in strided(0..used) {
            let to = copy_of(&fixture, "changed");
            std::fs::copy(fixture.path().join("HEAD"), to.join("HEAD")).unwrap();
            let mut changed = bytes.clone();
            changed[place] ^= 0x04;
            std::fs::write(to.join(file), &changed).unwrap();

            let read = fixture
                .open_at(&to)
                .map_err(|error| error.to_string())
                .and_then(|store| read_all(&store));
            let error = read
                .err()
                .unwrap_or_else(|| panic!("byte {place} of {file} is changed unnoticed"));
            assert!(error.contains("changed"), "byte {place} of {file}: {error}");
            std::fs::remove_dir_all(&to).unwrap();
        }
    }

    assert_eq!(read_all(&fixture.open()).unwrap(), whole);
}

/// The attacker can recompute checksums, but has no key.
#[test]
fn tampering_is_detected_despite_valid_checksums() {
    let fixture = Fixture::new();
    let store = fixture.open();
    commit(&store, BranchId::MAIN, &[(1, b'A')]).unwrap();
    drop(store);
    let path = last_segment(&fixture.path());
    let bytes = std::fs::read(&path).unwrap();

    // Header of the segment; header, list and checksum of the entry; a page, its tag, its checksum.
    let entry = 64;
    let frame = 64 + 128 + 8 + 8;
    let page_end = frame + 512 + 16;
    let body = frame + 512 + 16 + 8;
    let length = u64::from_le_bytes(bytes[entry + 8..][..8].try_into().unwrap()) as usize;
    let repaired = |mut bytes: Vec<u8>| {
        let put = |bytes: &mut Vec<u8>, at: usize, sum: u64| {
            bytes[at..at + 8].copy_from_slice(&sum.to_le_bytes())
        };
        let sum = maniac_base::checksum(&bytes[entry..frame - 8]);
        put(&mut bytes, frame - 8, sum);
        let sum = maniac_base::checksum(&bytes[frame..page_end]);
        put(&mut bytes, page_end, sum);
        let sum = maniac_base::checksum(&bytes[page_end..entry + length - 8]);
        put(&mut bytes, entry + length - 8, sum);
        bytes
    };
    assert_eq!(repaired(bytes.clone()), bytes, "the places are right");
    let parts = body..body + 6 + 16 + 4 + 16;

    // Time, branch, nonce and tag of the head; the page, its tag; the changesets.
    for place in (entry + 40..entry + 52)
        .chain(entry + 96..entry + 128)
        .chain(frame..page_end)
        .chain(parts)
    {
        let mut changed = bytes.clone();
        changed[place] ^= 1;
        std::fs::write(&path, repaired(changed)).unwrap();
        let opened = fixture
            .open_at(&fixture.path())
            .map_err(|error| error.to_string());
        let error = opened
            .and_then(|store| read_all(&store))
            .expect_err(&format!("byte {place}"));
        assert!(
            error.contains("0001.wals is corrupt"),
            "byte {place}: {error}"
        );
    }
}

#[test]
fn misplaced_data_is_reported() {
    let fixture = Fixture::new();
    fixture.fill();
    let plain = fixture.dir.path().join("plain");
    let other = fixture.dir.path().join("two");
    let store = Store::open_with(
        &plain,
        OpenOptions {
            create: true,
            ..OpenOptions::default()
        },
        &KeyChoice::None,
    )
    .unwrap();
    commit(&store, BranchId::MAIN, &[(1, 1)]).unwrap();
    drop(store);
    let store = fixture.open_at(&other).unwrap();
    commit(&store, BranchId::MAIN, &[(1, 1)]).unwrap();
    drop(store);

    let error_with_file_of = |from: &Path, file: &str| {
        let to = copy_of(&fixture, "swapped");
        std::fs::copy(from.join(file), to.join(file)).unwrap();
        let error = fixture
            .open_at(&to)
            .map(|store| read_all(&store))
            .err()
            .map(|error| error.to_string());
        std::fs::remove_dir_all(&to).unwrap();
        error.unwrap_or_else(|| panic!("{file} of another store"))
    };

    let log = "log/0000000000000001.wals";
    assert!(
        error_with_file_of(&plain, log).contains("is not encrypted, and its store is encrypted")
    );
    assert!(
        error_with_file_of(&other, log)
            .contains("KEY is corrupt at byte 8: the file belongs to another store")
    );
    assert!(
        error_with_file_of(&other, "KEY")
            .contains("KEY is corrupt at byte 8: the file belongs to another store")
    );

    let without = copy_of(&fixture, "without");
    std::fs::remove_file(without.join("KEY")).unwrap();
    for key in [fixture.key(), KeyChoice::None] {
        let opened = Store::open_with(&without, OpenOptions::default(), &key);
        let error = opened.err().unwrap().to_string();
        assert!(error.contains("KEY is corrupt"), "{error}");
        assert!(error.contains("missing"), "{error}");
    }
}

/// Packs and manifests hold no plaintext. A changed byte causes an error or a fallback to the log.
#[test]
fn checkpoints_are_encrypted() {
    let fixture = Fixture::new();
    fixture.fill();
    let store = fixture.open();
    store
        .refs()
        .create_tag("secret-tag", BranchId::MAIN, None)
        .unwrap();
    let whole = read_all(&store).unwrap();

    let checkpoint = store.checkpointer().run().unwrap().unwrap();
    assert_eq!(checkpoint.version, Version(7));
    drop(store);
    assert_eq!(read_all(&fixture.open()).unwrap(), whole);

    // No file shows names, structure or pages.
    for (path, bytes) in contents(&fixture.path()) {
        for mark in MARKS
            .into_iter()
            .chain([&b"secret-tag"[..], b"main", b"CHNK", b"NODE"])
        {
            assert!(
                !bytes.windows(mark.len()).any(|piece| piece == mark),
                "{mark:?} in {}",
                path.display()
            );
        }
        assert!(!has_plain_page(&bytes), "a page in {}", path.display());
    }

    // Change the checkpoint's files byte by byte.
    let mut refused = 0;
    let mut passed_over = 0;
    let rest: Vec<PathBuf> = ["chunks", "catalog"]
        .iter()
        .flat_map(|dir| files(&fixture.path().join(dir)))
        .collect();
    assert_eq!(rest.len(), 3, "a pack, a manifest and its copy");
    for file in rest {
        let bytes = std::fs::read(&file).unwrap();
        for place in (0..bytes.len()).filter(|place| *place < 128 || place % 3 == 0) {
            let mut changed = bytes.clone();
            changed[place] ^= 0x04;
            std::fs::write(&file, &changed).unwrap();
            let read = fixture
                .open_at(&fixture.path())
                .map_err(|error| error.to_string());
            match read.and_then(|store| read_all(&store)) {
                Ok(read) => assert!(read == whole, "byte {place} of {}", file.display()),
                Err(error) => {
                    assert!(
                        error.contains(".pack is corrupt"),
                        "byte {place} of {}: {error}",
                        file.display()
                    )
                }
            }
            match fixture
                .open()
                .snapshot(BranchId::MAIN, Version(6))
                .map(|snapshot| fills(&snapshot))
            {
                Ok(Err(_)) => refused += 1,
                _ => passed_over += 1,
            }
        }
        std::fs::write(&file, &bytes).unwrap();
    }
    assert!(refused > 300, "{refused} {passed_over}");
    assert!(passed_over > 100, "{refused} {passed_over}");

    assert_eq!(read_all(&fixture.open()).unwrap(), whole);
}

/// After a machine rollback, two histories have packs with equal numbers and addresses. One must
/// not be accepted for the other.
#[test]
fn a_pack_of_another_history_is_not_taken() {
    let fixture = Fixture::new();
    let store = fixture.open();
    commit(&store, BranchId::MAIN, &[(1, b'A'), (2, b'A')]).unwrap();
    drop(store);
    let own = copy_of(&fixture, "own-history");
    let other = copy_of(&fixture, "other-history");

    let continue_history = |path: &Path, fill: u8| {
        let store = fixture.open_at(path).unwrap();
        commit(&store, BranchId::MAIN, &[(1, fill), (2, fill)]).unwrap();
        store.checkpointer().run().unwrap().unwrap();
        let files = [files(&path.join("chunks")), files(&path.join("catalog"))].concat();
        assert_eq!(files.len(), 3, "a pack, a manifest and its copy");
        files
    };
    let ours = continue_history(&own, b'B');
    let theirs = continue_history(&other, b'C');

    for (from, to) in theirs.iter().zip(&ours) {
        let original = std::fs::read(to).unwrap();
        let foreign = std::fs::read(from).unwrap();
        assert_eq!(original.len(), foreign.len());
        std::fs::write(to, foreign).unwrap();
        let read = fixture
            .open_at(&own)
            .map(|store| at(&store, BranchId::MAIN, 2));
        // The log has what the checkpoint has.
        assert_eq!(read.unwrap(), *b"BB");
        std::fs::write(to, original).unwrap();
    }
}

/// A file is replaced by an older one, or by one from another store with the same master key. That
/// causes an error or a fallback to the log.
#[test]
fn older_files_and_those_of_other_stores_are_noticed() {
    let fixture = Fixture::new();
    let other = fixture.dir.path().join("two");
    for (path, fill) in [(&fixture.path(), b'A'), (&other, b'B')] {
        let store = fixture.open_at(path).unwrap();
        commit(&store, BranchId::MAIN, &[(1, fill), (2, fill)]).unwrap();
        store.checkpointer().run().unwrap().unwrap();
    }

    let older = fixture.dir.path().join("older");
    copy_all(&fixture.path(), &older);
    let store = fixture.open();
    commit(&store, BranchId::MAIN, &[(1, b'C')]).unwrap();
    drop(store);
    let now: Vec<u8> = at(&fixture.open(), BranchId::MAIN, 2);
    assert_eq!(now, b"CA");

    for from in [&older, &other] {
        for (place, original) in contents(&fixture.path()) {
            let name = place.strip_prefix(fixture.path()).unwrap();
            let foreign = std::fs::read(from.join(name)).unwrap();
            if ["HEAD", "LOCK"].iter().any(|hint| name == Path::new(hint)) || foreign == original {
                continue;
            }
            std::fs::write(&place, foreign).unwrap();
            let read = fixture
                .open_at(&fixture.path())
                .map_err(|error| error.to_string());
            let read = read.and_then(|store| {
                store
                    .snapshot(BranchId::MAIN, Version(2))
                    .map_err(|error| error.to_string())
            });
            match read.and_then(|snapshot| fills(&snapshot)) {
                Ok(read) => assert_eq!(read, now, "{} of {}", name.display(), from.display()),
                Err(error) => assert!(
                    error.contains("s.maniac") && error.contains("corrupt"),
                    "{error}"
                ),
            }
            std::fs::write(&place, original).unwrap();
        }
    }

    assert_eq!(at(&fixture.open(), BranchId::MAIN, 2), now);
}

/// Returns the salt and nonce of each entry, and the salt of each pack and manifest.
fn nonces(store: &Path) -> Vec<Vec<u8>> {
    let mut nonces = Vec::new();
    for (path, bytes) in contents(store) {
        match path.extension().and_then(|extension| extension.to_str()) {
            Some("manifest") if path.starts_with(store.join("chunks")) => {
                let original = store.join("catalog").join(path.file_name().unwrap());
                assert!(
                    bytes == std::fs::read(original).unwrap(),
                    "a copy has the same bytes"
                );
            }
            Some("pack" | "manifest") => nonces.push(bytes[32..48].to_vec()),
            Some("wals") => {
                let mut at = 64;
                while at + 128 <= bytes.len() && bytes[at..at + 4] == *b"MENT" {
                    nonces.push([&bytes[48..56], &bytes[at + 96..at + 108]].concat());
                    at += u64::from_le_bytes(bytes[at + 8..][..8].try_into().unwrap()) as usize;
                }
            }
            _ => (),
        }
    }
    nonces
}

/// After a machine rollback, versions, offsets and lengths repeat with other content. Nonces must
/// not.
#[test]
fn a_machine_that_was_rolled_back_repeats_no_nonce() {
    let fixture = Fixture::new();
    fixture.fill();
    let before = nonces(&fixture.path());

    let histories: Vec<PathBuf> = (0..3)
        .map(|n| fixture.dir.path().join(format!("history-{n}")))
        .collect();
    let mut all = before.clone();
    for (path, fill) in histories.iter().zip(b'X'..) {
        copy_all(&fixture.path(), path);
        let store = fixture.open_at(path).unwrap();
        for n in 0..20 {
            commit(&store, BranchId::MAIN, &[(1, fill), (2, n)]).unwrap();
        }
        store.checkpointer().run().unwrap().unwrap();
        drop(store);
        let after = nonces(path);
        assert!(before.iter().all(|nonce| after.contains(nonce)));
        // Twenty entries, a pack and a manifest are new.
        assert_eq!(after.len(), before.len() + 22);
        all.extend(after.into_iter().filter(|nonce| !before.contains(nonce)));
    }

    let count = all.len();
    assert_eq!(count, before.len() + 3 * 22);
    all.sort();
    all.dedup();
    assert_eq!(all.len(), count, "a nonce came twice");
}

/// An entry that was moved is refused, even with valid checksums.
#[test]
fn entries_do_not_move() {
    let fixture = Fixture::new();
    let store = fixture.open();
    for fill in [b'A', b'B', b'A', b'B'] {
        commit(&store, BranchId::MAIN, &[(1, fill)]).unwrap();
    }
    drop(store);

    let path = last_segment(&fixture.path());
    let mut bytes = std::fs::read(&path).unwrap();
    let length = |bytes: &[u8], at: usize| {
        u64::from_le_bytes(bytes[at + 8..][..8].try_into().unwrap()) as usize
    };
    let second = 64 + length(&bytes, 64);
    let third = second + length(&bytes, second);
    assert_eq!(length(&bytes, second), length(&bytes, third));
    let moved = bytes[third..third + length(&bytes, third)].to_vec();
    bytes[second..second + moved.len()].copy_from_slice(&moved);
    std::fs::write(&path, bytes).unwrap();

    let error = fixture.open_at(&fixture.path()).err().unwrap().to_string();
    assert!(
        error.contains(&format!("corrupt at byte {second}")),
        "{error}"
    );
    assert!(error.contains("elsewhere"), "{error}");
}

/// Without a `HEAD`, the log ends with the last whole entry, wherever it is cut off.
#[test]
fn a_torn_tail_is_cut_off() {
    let fixture = Fixture::new();
    let store = fixture.open();
    for fill in 1..=3 {
        commit(&store, BranchId::MAIN, &[(1, fill)]).unwrap();
    }
    let whole = read_all(&store).unwrap();
    drop(store);
    let bytes = std::fs::read(last_segment(&fixture.path())).unwrap();
    let used = bytes.iter().rposition(|byte| *byte != 0).unwrap() + 1;
    let length = |at: usize| u64::from_le_bytes(bytes[at + 8..][..8].try_into().unwrap()) as usize;
    let ends: Vec<usize> =
        std::iter::successors(Some(64), |at| (*at < used).then(|| at + length(*at))).collect();

    for cut in (64..=ends[3]).filter(|cut| cut % 4 == 0 || ends.contains(cut)) {
        let to = copy_of(&fixture, "torn");
        std::fs::write(last_segment(&to), &bytes[..cut]).unwrap();
        let store = fixture.open_at(&to).unwrap();
        assert_eq!(
            store.head().0 as usize,
            ends[1..].iter().filter(|end| **end <= cut).count(),
            "cut at {cut}"
        );
        // The entry that replaces it at the same offset gets new ciphertext.
        if cut == ends[2] + 8 {
            commit(&store, BranchId::MAIN, &[(1, 3)]).unwrap();
            assert_eq!(read_all(&store).unwrap(), whole);
            assert_ne!(
                std::fs::read(last_segment(&to)).unwrap()[ends[2]..ends[3]],
                bytes[ends[2]..ends[3]]
            );
        }
        drop(store);
        std::fs::remove_dir_all(&to).unwrap();
    }
}

/// A large transaction has a segment of its own, whose pages are written before its version is
/// known.
#[test]
fn segments_and_backups_are_encrypted_too() {
    let fixture = Fixture::new();
    let store = fixture.open();
    commit(&store, BranchId::MAIN, &[(1, b'A')]).unwrap();
    let pages: Vec<(u32, u8)> = (1..=131_000)
        .map(|no| (no, b'a' + (no % 26) as u8))
        .collect();
    commit(&store, BranchId::MAIN, &pages).unwrap();
    commit(&store, BranchId::MAIN, &[(1, b'Z')]).unwrap();
    assert_eq!(files(&fixture.path().join("log")).len(), 3);
    let whole = at(&store, BranchId::MAIN, 3);

    let target = fixture.dir.path().join("backup");
    store.backup().create(&target, &mut |_, _| true).unwrap();
    drop(store);

    for path in [&fixture.path(), &target] {
        let store = fixture.open_at(path).unwrap();
        assert_eq!(at(&store, BranchId::MAIN, 3), whole);
        for (path, bytes) in contents(path) {
            assert!(!has_plain_page(&bytes), "a page in {}", path.display());
        }
    }
}
