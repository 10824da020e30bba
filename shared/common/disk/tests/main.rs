//! The contract of the system layer. Some tests depend on their process's descriptors and locks.

#![allow(clippy::disallowed_methods, reason = "the tests use the real system")]

use std::fs::{self, File};
use std::io::{self, ErrorKind, Write};
use std::process::Command;
use std::sync::atomic::{AtomicU32, Ordering::SeqCst};
use std::thread;
use std::time::Duration;

use maniac_disk::Disk;
use maniac_disk::os::{
    ForeignFile, LocalListener, LockMode, Os, connect_local, process_start_time,
};
use rustix::fs::{FlockOperation, fcntl_lock};

const DAY: Duration = Duration::from_secs(86_400);

#[test]
fn many_foreign_files_are_closed_without_releasing_posix_locks() {
    let directory = tempfile::tempdir().unwrap();
    let descriptors = || fs::read_dir("/dev/fd").unwrap().count();
    let before = descriptors();
    for number in 0..200 {
        let path = directory.path().join(number.to_string());
        fs::write(&path, b"data").unwrap();
        let locked_file = File::options().read(true).write(true).open(&path).unwrap();
        fcntl_lock(&locked_file, FlockOperation::LockExclusive).unwrap();
        let lock = || ForeignFile::open(&path).unwrap().other_lock(0..1).unwrap();

        let mut bytes = [0; 8];
        let length = ForeignFile::open(&path)
            .unwrap()
            .read(&mut bytes, 1)
            .unwrap();

        assert_eq!(length, 3);
        assert_eq!(&bytes[..3], b"ata");
        assert_eq!(lock(), Some(LockMode::Exclusive), "file {number}");

        // An ordinary close does release the lock.
        drop(File::open(&path).unwrap());
        assert_eq!(lock(), None);
    }
    // Without a second descriptor table, each descriptor stays parked.
    assert_eq!(
        descriptors() < before + 100,
        cfg!(all(target_os = "linux", not(feature = "portable")))
    );
}

#[test]
fn a_socket_name_has_one_listener_and_is_free_afterwards() {
    let name = format!("maniac/test/{}", std::process::id());
    let bind = |timeout| LocalListener::bind(&name, timeout);
    assert_eq!(
        connect_local(&name).unwrap_err().kind(),
        ErrorKind::ConnectionRefused
    );

    let listener = bind(Duration::from_millis(1)).unwrap();
    assert_eq!(
        bind(Duration::ZERO).err().map(|error| error.kind()),
        Some(ErrorKind::AddrInUse)
    );
    assert_eq!(listener.accept().unwrap_err().kind(), ErrorKind::WouldBlock);
    connect_local(&name).unwrap().write_all(b"hello").unwrap();
    assert_eq!(
        io::read_to_string(listener.accept().unwrap()).unwrap(),
        "hello"
    );
    drop(listener);
    assert!(connect_local(&name).is_err());

    // Without the wake-up, the test would not end.
    let listener = bind(DAY).unwrap();
    thread::scope(|scope| {
        scope.spawn(|| listener.accept().map(drop));
        listener.shut_down();
    });
    assert!(connect_local(&name).is_err());
}

#[test]
fn a_wait_ends_at_its_timeout_or_after_a_change() {
    let word = AtomicU32::new(0);
    Os.wait(&word, 0, Duration::from_millis(1));
    Os.wait(&word, 1, DAY);
    thread::scope(|scope| {
        scope.spawn(|| Os.wait(&word, 0, DAY));
        word.store(1, SeqCst);
        Os.wake(&word, 1);
    });
}

#[test]
fn a_hole_has_exactly_its_range() {
    let file = Os.create_unnamed(&std::env::temp_dir()).unwrap();
    let mut bytes = vec![7; 300_000];
    file.write_all_at(&bytes, 0).unwrap();

    file.punch_hole(1000..200_001).unwrap();

    let mut expected = bytes.clone();
    expected[1000..200_001].fill(0);
    file.read_exact_at(&mut bytes, 0).unwrap();
    assert!(bytes == expected);
}

#[test]
fn the_check_of_a_file_system_leaves_no_file() {
    let directory = tempfile::tempdir().unwrap();
    Os.check_file_system(&directory.path().join("scratch"))
        .unwrap();
    assert!(Os.list(directory.path()).unwrap().is_empty());
}

#[test]
fn a_process_and_a_boot_have_identities() {
    assert_ne!(Os.boot(), [0, 0]);

    let mut child = Command::new("sleep").arg("1000").spawn().unwrap();
    let child_start = process_start_time(child.id());
    child.kill().unwrap();
    child.wait().unwrap();

    assert!(child_start.is_some());
    assert!(child_start >= process_start_time(std::process::id()));
    assert_eq!(process_start_time(child.id()), None);
}
