//! A store whose catalog is not what it should be.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::{Arc, LazyLock};

use maniac_base::{BranchId, PageNo, PageSource, Version, checksum};
use maniac_disk::os::Os;
use maniac_store::{KeyChoice, OpenOptions, Retention, Store, StoreError};

use crate::edit::Input;
use crate::log::{commit, create, encrypted_key};

// The first byte of an input says how to treat the store. Its lowest two bits choose a manifest.
/// The manifest's copy beside the packs is edited too.
const EDIT_COPY: u8 = 0x04;
/// With either of these bits, the checksum of an edited file is made right again.
const REPAIR_CHECKSUM: u8 = 0x30;
const USE_ENCRYPTED: u8 = 0x40;
/// In the encrypted store, the packs are edited instead of a manifest.
const EDIT_PACKS: u8 = 0x80;

/// The files of a small store, whose log has lost its beginning: two checkpoints, a branch, one
/// that was dropped, and a tag. The second one is encrypted.
static VALID: LazyLock<[Files; 2]> = LazyLock::new(|| {
    let directory = tempfile::tempdir().expect("a scratch directory");
    let key = directory.path().join("key");
    fs::write(&key, [7; 32]).expect("disk space for a key");
    [KeyChoice::None, KeyChoice::File(key)]
        .each_ref()
        .map(valid)
});

/// The contents of a store's files, by their paths in the store.
type Files = Vec<(PathBuf, Vec<u8>)>;

fn valid(key: &KeyChoice) -> Files {
    let directory = tempfile::tempdir().expect("a scratch directory");
    let store = create(directory.path(), key);
    commit(&store, &[BranchId::MAIN], 1);
    store
        .refs()
        .create_tag("one", BranchId::MAIN, None)
        .expect("a tag");
    let dev = store
        .refs()
        .create_branch("dev", "main", None)
        .expect("a branch")
        .id;
    store
        .refs()
        .create_branch("gone", "dev", None)
        .and_then(|_| store.refs().drop_branch("gone"))
        .expect("it has no children");
    commit(&store, &[BranchId::MAIN, dev], 2);
    store
        .settings()
        .set_retention(Retention::Versions(0))
        .and_then(|()| store.garbage_collector().collect())
        .expect("disk space for a checkpoint");
    commit(&store, &[dev], 3);
    store
        .checkpointer()
        .run()
        .expect("disk space for a checkpoint");
    commit(&store, &[BranchId::MAIN], 4);
    drop(store);

    let mut files = Vec::new();
    for folder in ["", "log", "catalog", "chunks"] {
        for file in fs::read_dir(directory.path().join(folder)).expect("a directory of the store") {
            let path = file.expect("a directory that can be read").path();
            if path.is_file() {
                let name = path
                    .strip_prefix(directory.path())
                    .expect("it is in there")
                    .to_owned();
                files.push((name, fs::read(&path).expect("a store's file")));
            }
        }
    }
    files.sort_unstable();
    files
}

/// Opens a store with an edited manifest, or an encrypted one with an edited pack or manifest,
/// reads all of it, checks it for corruption, and repairs it.
pub fn catalog(data: &[u8]) {
    let Some((how, rest)) = data.split_first() else {
        return;
    };
    let is_encrypted = how & USE_ENCRYPTED != 0;
    let mut files = VALID[usize::from(is_encrypted)].clone();
    let is_manifest = |name: &Path| {
        name.extension()
            .is_some_and(|extension| extension == "manifest")
    };
    let manifests: Vec<PathBuf> = files
        .iter()
        .filter(|(name, _)| name.starts_with("catalog"))
        .map(|(name, _)| name.clone())
        .collect();
    let edited = manifests[usize::from(how & 3) % manifests.len()]
        .file_name()
        .expect("a file")
        .to_owned();

    for (name, bytes) in &mut files {
        // Its copy beside the packs is edited alike, or is sound.
        let is_edited = name.file_name() == Some(&*edited)
            && (how & EDIT_COPY != 0 || name.starts_with("catalog"));
        let is_pack = name
            .extension()
            .is_some_and(|extension| extension == "pack");
        let is_edited = if is_encrypted && how & EDIT_PACKS != 0 {
            is_pack
        } else {
            is_edited && is_manifest(name)
        };
        if !is_edited {
            continue;
        }
        let _ = Input(rest).apply(bytes);
        if how & REPAIR_CHECKSUM != 0
            && let Some(end) = bytes.len().checked_sub(8)
        {
            let sum = checksum(&bytes[..end]).to_le_bytes();
            bytes[end..].copy_from_slice(&sum);
        }
    }

    let directory = tempfile::tempdir().expect("a scratch directory");
    for (name, bytes) in &files {
        let path = directory.path().join(name);
        fs::create_dir_all(path.parent().expect("a directory"))
            .expect("disk space for a directory");
        fs::write(path, bytes).expect("disk space for a store");
    }
    let key = is_encrypted.then(encrypted_key);
    let Ok(store) = Store::open_on_with(
        Arc::new(Os),
        directory.path(),
        OpenOptions::default(),
        key.as_ref(),
    ) else {
        return;
    };

    // Any of the following may fail, but none may panic.
    let read = || -> Result<(), StoreError> {
        let heads = store
            .refs()
            .branches()?
            .into_iter()
            .map(|branch| (branch.id, branch.head));
        let tags = store
            .refs()
            .tags()?
            .into_iter()
            .map(|tag| (tag.branch, tag.version));
        for (branch, at) in heads.chain(tags).chain([(BranchId::MAIN, Version(2))]) {
            let Ok(snapshot) = store.snapshot(branch, at) else {
                continue;
            };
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
        Ok(())
    };
    let _ = read();
    let _ = store.fsck().check();
    let _ = store.rebuilder().rebuild();
    let _ = store.garbage_collector().collect();
    let _ = read();
}
