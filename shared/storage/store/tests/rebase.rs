//! Rebases a checkpoint onto an older one.
#![allow(
    clippy::disallowed_methods,
    reason = "tests access the real file system"
)]

use std::fs;

use maniac_base::BranchId;
use maniac_store::{Compression, Method};

use crate::common::{at, close, commit, open};

#[test]
fn rebased_branches_share_the_pages_of_their_fork_point() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(&dir);
    let fill_main = |offset: u8| {
        commit(
            &store,
            BranchId::MAIN,
            &Vec::from_iter((1..=192).map(|no| (u32::from(no), no + offset))),
        )
        .unwrap()
    };
    store
        .settings()
        .set_compression(Compression::new(Method::None))
        .unwrap();

    // Put the files of a first checkpoint into the directory in which a rebase works.
    let onto = fill_main(0);
    store.checkpointer().run().unwrap();
    let path = store.path().to_owned();
    let theirs = store.upload_state().rebase_directory();
    for part in ["catalog", "chunks"] {
        fs::create_dir_all(theirs.join(part)).unwrap();
        for file in fs::read_dir(path.join(part)).unwrap().map(Result::unwrap) {
            fs::copy(file.path(), theirs.join(part).join(file.file_name())).unwrap();
        }
    }

    // Seven branches change a few pages of that version, and `main` changes all.
    for n in 1..8 {
        let branch = store
            .refs()
            .create_branch(&format!("b{n}"), "main", None)
            .unwrap();
        commit(
            &store,
            branch.id,
            &[(n, 250), (64 + n, 250), (128 + n, 250)],
        )
        .unwrap();
    }
    let version = fill_main(1);
    let contents = |store: &_| Vec::from_iter((0..8).map(|id| at(store, BranchId(id), version.0)));
    let expected = contents(&store);
    store.checkpointer().run().unwrap();

    store
        .rebaser()
        .rebase(version, onto, store.disk(), &|| true)
        .unwrap();

    // The pages of the fork point are not stored again for each branch.
    let files = fs::read_dir(theirs.join("chunks")).unwrap();
    let bytes: u64 = files
        .map(|file| file.unwrap().metadata().unwrap().len())
        .sum();
    assert!(bytes < 3 * 192 * 512, "{bytes}");

    // With the rebased files in place of its own, the store shows the same.
    close(store);
    for part in ["catalog", "chunks"] {
        fs::remove_dir_all(path.join(part)).unwrap();
        fs::rename(theirs.join(part), path.join(part)).unwrap();
    }
    assert_eq!(contents(&open(&dir)), expected);
}
