//! No acknowledged commit is lost, whatever happens to `HEAD`, `LOCK` or the boot id.

use std::fs;
use std::io::Write;
use std::path::Path;
use std::process::Command;

use maniac_sql_tests::{Expect, Kind, Session, Tools};

const STORE: &str = "file:shop.maniac?vfs=maniac";
const ROWS: &str = "SELECT x FROM t";

fn session(directory: &Path) -> Session {
    Session::new(Kind::Sqlite, &Tools::find(), directory)
}

fn writer(directory: &Path) -> Session {
    let mut writer = session(directory);
    writer.open(STORE).unwrap();
    writer.text("CREATE TABLE t(x INTEGER PRIMARY KEY); INSERT INTO t VALUES (1)");
    writer
}

#[test]
fn an_opener_is_refused_while_a_deleted_or_replaced_file_is_in_use() {
    for change in [
        "rm HEAD",
        "rm LOCK",
        "rm HEAD LOCK",
        "cp HEAD new; mv new HEAD",
        "cp LOCK new; mv new LOCK",
    ] {
        let directory = tempfile::tempdir().unwrap();
        let mut first = writer(directory.path());
        let mut second = session(directory.path());

        let store = directory.path().join("shop.maniac");
        assert!(
            Command::new("sh")
                .args(["-ec", change])
                .current_dir(store)
                .status()
                .unwrap()
                .success()
        );

        let error = second.open(STORE).expect_err(change).to_string();
        assert!(
            error.contains("was deleted, replaced or overwritten"),
            "{change}: {error}"
        );

        // The first process continues, and the store opens again once that has closed it.
        first.text("INSERT INTO t VALUES (2)");
        first.exit().unwrap();
        second.open(STORE).unwrap();
        assert_eq!(
            second.text(&format!("INSERT INTO t VALUES (3); {ROWS}")),
            "1|2|3",
            "{change}"
        );
    }
}

#[test]
fn an_older_head_does_not_let_commits_be_overwritten() {
    for next_segment in ["", "SELECT maniac_gc();"] {
        let directory = tempfile::tempdir().unwrap();
        let mut first = writer(directory.path());
        let head = directory.path().join("shop.maniac/HEAD");
        let mut second = session(directory.path());
        second.open(STORE).unwrap();
        let older = fs::read(&head).unwrap();
        second.text(&format!("{next_segment} INSERT INTO t VALUES (2)"));
        second.exit().unwrap();

        fs::File::options()
            .write(true)
            .open(&head)
            .unwrap()
            .write_all(&older)
            .unwrap();

        first.refuses("INSERT INTO t VALUES (9)", "disk I/O error");
        assert!(
            first
                .last_error()
                .contains("HEAD was deleted, replaced or overwritten"),
            "{}",
            first.last_error()
        );
        first.exit().unwrap();
        assert_eq!(
            first.text(&format!("INSERT INTO t VALUES (3); {ROWS}")),
            "1|2|3"
        );
    }
}

/// Makes the boot id unreadable, as in a chroot without /proc.
const HIDE_BOOT_ID: &str = r#"
#include <fcntl.h>
#include <string.h>
int open64(const char *path, int flags, int mode) {
    return openat(AT_FDCWD, strstr(path, "boot_id") ? "/nonexistent" : path, flags, mode);
}
"#;

#[test]
fn processes_with_and_without_the_boot_id_share_a_store() {
    for hidden_from in [0, 1] {
        let directory = tempfile::tempdir().unwrap();
        let directory = directory.path();
        fs::write(directory.join("hide.c"), HIDE_BOOT_ID).unwrap();
        let compile = ["-shared", "-fPIC", "-o", "hide.so", "hide.c"];
        assert!(
            Command::new("cc")
                .args(compile)
                .current_dir(directory)
                .status()
                .unwrap()
                .success()
        );

        let mut writers = [session(directory), session(directory)];
        writers[hidden_from].set_variable("LD_PRELOAD", "./hide.so");
        for writer in writers.iter_mut() {
            writer.open(STORE).unwrap();
        }
        let boot_id = fs::read(directory.join("shop.maniac/HEAD")).unwrap()[32..48].to_vec();
        assert_eq!(
            boot_id == [0; 16],
            hidden_from == 0,
            "the first opener writes HEAD"
        );

        writers[0].text("CREATE TABLE t(x INTEGER PRIMARY KEY)");
        for x in 1..=6 {
            writers[x % 2].text(&format!("INSERT INTO t VALUES ({x})"));
        }
        for writer in writers.iter_mut() {
            writer.exit().unwrap();
        }

        assert_eq!(writers[hidden_from].text(ROWS), "1|2|3|4|5|6");
    }
}

/// Imitates a file system with one fault, which `FAULT` selects.
const FAULTY_FILE_SYSTEM: &str = r#"
#define _GNU_SOURCE
#include <errno.h>
#include <fcntl.h>
#include <sys/mman.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <unistd.h>
int faulty(int fd, int command, void *argument) __asm__("fcntl");
int faulty(int fd, int command, void *argument) {
    struct stat file;
    if (command >= F_OFD_GETLK && command <= F_OFD_SETLKW) {
        if (FAULT == 0) command += F_GETLK - F_OFD_GETLK;
        if (FAULT == 1 && !fstat(fd, &file) && S_ISDIR(file.st_mode) && command != F_OFD_GETLK) return 0;
    }
    return syscall(SYS_fcntl, fd, command, argument);
}
void *mmap64(void *at, size_t length, int access, int flags, int fd, off64_t offset) {
    if (FAULT == 2 && fd >= 0 && !(access & PROT_WRITE)) fd = -1, flags |= MAP_ANONYMOUS;
    if (FAULT == 3 && fd >= 0 && access & PROT_WRITE) flags = MAP_PRIVATE;
    return (void *)syscall(SYS_mmap, at, length, access, flags, fd, offset);
}
"#;

#[test]
fn a_file_system_with_other_locks_or_mappings_is_refused() {
    let needs = [
        "belong to a descriptor",
        "locks on directories",
        "show later writes",
        "shared memory",
    ];
    for (fault, need) in needs.into_iter().enumerate() {
        let directory = tempfile::tempdir().unwrap();
        let directory = directory.path();
        fs::write(directory.join("fault.c"), FAULTY_FILE_SYSTEM).unwrap();
        let compile = [
            "-shared",
            "-fPIC",
            &format!("-DFAULT={fault}"),
            "-o",
            "fault.so",
            "fault.c",
        ];
        assert!(
            Command::new("cc")
                .args(compile)
                .current_dir(directory)
                .status()
                .unwrap()
                .success()
        );

        let mut refused = session(directory);
        refused.set_variable("LD_PRELOAD", "./fault.so");
        let error = refused.open(STORE).expect_err(need).to_string();
        for words in [need, "shop.maniac", "local disk"] {
            assert!(error.contains(words), "{error}");
        }

        assert_eq!(writer(directory).text(ROWS), "1");
    }
}

#[test]
fn a_reader_closes_the_segments_that_another_process_has_pruned() {
    let directory = tempfile::tempdir().unwrap();
    let mut writer = writer(directory.path());
    let mut reader = session(directory.path());
    // This table keeps the first pack in use. Replacing all packs would empty the reader's cache.
    writer.text("CREATE TABLE large AS SELECT randomblob(2000000); SELECT maniac_checkpoint()");
    writer.text("INSERT INTO t VALUES (2); SELECT maniac_checkpoint(); INSERT INTO t VALUES (3)");
    reader.open(STORE).unwrap();
    assert_eq!(
        reader.text("SELECT count(*) FROM maniac_changes(1, 2)"),
        "1"
    );

    for x in 4..7 {
        writer.text(&format!(
            "INSERT INTO t VALUES ({x}); SELECT maniac_retain(0), maniac_gc()"
        ));
        assert_eq!(reader.text("SELECT max(x) FROM t"), x.to_string());
    }

    let descriptors = fs::read_dir(format!("/proc/{}/fd", reader.process_id().unwrap())).unwrap();
    let files = descriptors.filter_map(|entry| {
        Some(
            fs::read_link(entry.ok()?.path())
                .ok()?
                .display()
                .to_string(),
        )
    });
    assert!(
        !directory
            .path()
            .join("shop.maniac/log/0000000000000001.wals")
            .exists()
    );
    assert_eq!(
        files
            .filter(|file| file.contains("0000000000000001.wals"))
            .count(),
        0
    );
}
