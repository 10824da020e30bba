//! Tests that need a process of their own, because they depend on its descriptors and locks.

use std::fs::{self, File};

use maniac_disk::os::{ForeignFile, LockMode};
use rustix::fs::{FlockOperation, fcntl_lock};

#[test]
fn many_foreign_files_are_closed_without_releasing_posix_locks() {
    let directory = tempfile::tempdir().unwrap();
    let descriptors = || fs::read_dir("/proc/self/fd").unwrap().count();
    let before = descriptors();
    for number in 0..300 {
        let path = directory.path().join(number.to_string());
        fs::write(&path, b"data").unwrap();
        let own = File::options().read(true).write(true).open(&path).unwrap();
        fcntl_lock(&own, FlockOperation::LockExclusive).unwrap();
        let lock = || ForeignFile::open(&path).unwrap().other_lock(0..1).unwrap();

        let mut bytes = [0; 8];
        assert_eq!(ForeignFile::open(&path).unwrap().read(&mut bytes, 1).unwrap(), 3);
        assert_eq!(&bytes[..3], b"ata");
        assert_eq!(lock(), Some(LockMode::Exclusive), "file {number}");

        // An ordinary close does release the lock.
        drop(File::open(&path).unwrap());
        assert_eq!(lock(), None);
    }
    assert!(descriptors() < before + 100);
}
