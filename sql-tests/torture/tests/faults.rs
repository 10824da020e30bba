//! Every call that changes a file fails once: with a full disk, a broken one, a write cut short.
//! The transaction fails with the right code, nothing of it is there, and the store continues, in
//! the same process and in the next one.
//!
//! `MANIAC_STRIDE=1` takes each call; by default it is one in 13, and not the same ones in each
//! test.

use std::path::Path;

use maniac_sql_tests::dice::{number, strided};
use maniac_torture::engine::scratch;
use maniac_torture::faults::{ALL, EIO, ENOSPC, Fault, Faults, WRITES};
use maniac_torture::host::{Host, HostKind, Refusal};

const STORE: &str = "file:shop.maniac?vfs=maniac";
const ENCRYPTED: &str = "file:shop.maniac?vfs=maniac&keyfile=key";
const FULL: i32 = 13;
const IOERR: i32 = 10;
const CANTOPEN: i32 = 14;

/// Statements that commit once each; each puts a number into a table of its branch, and some pages
/// beside it.
const WORKLOAD: &[&str] = &[
    "CREATE TABLE log(n INTEGER PRIMARY KEY, filler)",
    "INSERT INTO log VALUES (1, zeroblob(100))",
    "INSERT INTO log VALUES (2, hex(randomblob(30000)))",
    "SELECT maniac_branch_create('dev')",
    "ATTACH 'file:shop.maniac?vfs=maniac&branch=dev' AS dev",
    "BEGIN; INSERT INTO log VALUES (5, 'both'); INSERT INTO dev.log VALUES (5, 'both'); COMMIT",
    "INSERT INTO dev.log VALUES (6, randomblob(100000))",
    "UPDATE log SET filler = randomblob(9000)",
    // More than 4,096 pages: a segment of its own.
    "INSERT INTO log VALUES (8, randomblob(2300000))",
    "INSERT INTO dev.log VALUES (9, 'end')",
    "SELECT maniac_checkpoint()",
    "INSERT INTO log VALUES (11, 'behind the checkpoint')",
    "SELECT maniac_retain(0)",
    "SELECT maniac_gc()",
    "INSERT INTO log VALUES (14, 'behind the collection')",
    "SELECT maniac_rebuild()",
];
/// Which of them leave a number in `main` and in `dev`.
const IN_MAIN: &[usize] = &[1, 2, 5, 8, 11, 14];
const IN_DEV: &[usize] = &[1, 2, 5, 6, 9];

/// Runs the statements of a step; a transaction that fails is rolled back.
fn step(host: &mut Host, sql: &str) -> Result<(), Refusal> {
    let mut result = Ok(());
    for part in sql.split("; ") {
        result = host.run(part).map(drop);
        if result.is_err() {
            // SQLite has done so itself where the error left no choice.
            let _ = host.run("ROLLBACK");
            break;
        }
    }
    result
}

/// The numbers that must be there after the first `done` steps.
fn expected(which: &[usize], done: usize) -> String {
    let numbers: Vec<String> = which
        .iter()
        .filter(|n| **n < done)
        .map(ToString::to_string)
        .collect();
    if numbers.is_empty() {
        "NULL".into()
    } else {
        numbers.join(",")
    }
}

/// Returns the numbers in a table, in order and separated by commas.
fn numbers(host: &mut Host, table: &str) -> String {
    host.value(&format!(
        "SELECT group_concat(n) FROM (SELECT n FROM {table} ORDER BY n)"
    ))
}

/// Asserts that the store is sound, and holds what the first `done` steps have written.
fn check(host: &mut Host, done: usize, what: &str) {
    if done > 0 {
        assert_eq!(numbers(host, "main.log"), expected(IN_MAIN, done), "{what}");
    }
    if done > 4 {
        assert_eq!(numbers(host, "dev.log"), expected(IN_DEV, done), "{what}");
    }
    assert_eq!(host.value("PRAGMA integrity_check"), "ok", "{what}");
    assert_eq!(
        host.value("SELECT count(*) FROM maniac_fsck"),
        "0",
        "{what}"
    );
}

/// Opens what step 5 has opened in the connection that is gone.
fn open(directory: &Path, wrapper: &[&str], done: usize, level: &str) -> Result<Host, Refusal> {
    let mut host = Host::start_under(HostKind::Rust, directory, wrapper);
    host.open(if directory.join("key").exists() {
        ENCRYPTED
    } else {
        STORE
    })?;
    host.run(&format!("PRAGMA synchronous = {level}"))?;
    host.run("PRAGMA page_size = 512")?;
    host.run("PRAGMA cache_size = 20")?;
    if done > 4 {
        host.run(WORKLOAD[4])?;
        host.run(&format!("PRAGMA dev.synchronous = {level}"))?;
    }
    Ok(host)
}

/// One run with a failure at the n-th call. False when the workload ended before that.
fn run(n: u64, counted: u64, fault: Fault, level: &str, encrypted: bool) -> bool {
    let directory = scratch();
    if encrypted {
        std::fs::write(directory.path().join("key"), "ab".repeat(32)).unwrap();
    }
    let faults = Faults::new(directory.path(), "shop.maniac");
    let wrapper = faults.wrapper();
    let wrapper: Vec<&str> = wrapper.iter().map(String::as_str).collect();
    faults.arm(n, counted, fault);
    let what = |done: usize| format!("call {n}, {fault:?}, step {done}");
    let has_expected_code = |error: &Refusal| match fault.errno {
        ENOSPC => error.code == FULL,
        _ => error.code & 0xff == IOERR,
    };

    // The fault may strike as early as the opening.
    let mut host = open(directory.path(), &wrapper, 0, level).unwrap_or_else(|error| {
        assert!(
            has_expected_code(&error) || error.code == CANTOPEN,
            "{}: {error:?}",
            what(0)
        );
        faults.disarm();
        open(directory.path(), &wrapper, 0, level)
            .unwrap_or_else(|error| panic!("{}, again: {error:?}", what(0)))
    });

    // A step that fails leaves nothing behind, and succeeds when it is repeated.
    for (done, sql) in WORKLOAD.iter().enumerate() {
        if done == 5 {
            host.run(&format!("PRAGMA dev.synchronous = {level}"))
                .unwrap();
        }
        let Err(error) = step(&mut host, sql) else {
            continue;
        };
        let reason = host.value("SELECT maniac_last_error()");
        // An SQL function's errors have no codes, and say what happened.
        let by_function = sql.starts_with("SELECT") && error.message.contains("os error");
        assert!(
            has_expected_code(&error) || by_function,
            "{}: {error:?}, {reason}",
            what(done)
        );
        check(&mut host, done, &what(done));

        faults.disarm();
        if let Err(error) = step(&mut host, sql) {
            panic!(
                "{}: the store is not usable afterwards: {error:?}",
                what(done)
            );
        }
        check(&mut host, done + 1, &what(done));
    }

    faults.disarm();
    check(&mut host, WORKLOAD.len(), &what(WORKLOAD.len()));
    let head = host.value("SELECT maniac_head()");
    drop(host);

    // A new process finds the same, with `HEAD` and without.
    for without_head in [false, true] {
        if without_head {
            std::fs::remove_file(directory.path().join("shop.maniac/HEAD")).unwrap();
        }
        let mut host = open(directory.path(), &[], WORKLOAD.len(), level).unwrap();
        check(
            &mut host,
            WORKLOAD.len(),
            &format!(
                "{}, reopened, HEAD gone: {without_head}",
                what(WORKLOAD.len())
            ),
        );
        assert_eq!(
            host.value("SELECT maniac_head()"),
            head,
            "{}",
            what(WORKLOAD.len())
        );
    }
    faults.failed() > 0
}

/// `first`: with which call to begin, so that the tests don't all skip the same ones.
fn every_call(first: u64, encrypted: bool, counted: u64, fault: Fault, level: &str) {
    const STRIDE: u64 = 13;
    let failures = strided(STRIDE, first)
        .take_while(|n| run(*n, counted, fault, level, encrypted))
        .count() as u64;
    println!("{failures} calls failed, one after the other, with {fault:?}");
    assert!(
        failures * number("MANIAC_STRIDE", STRIDE) >= 60,
        "the workload makes more calls than that"
    );
}

/// A step that meets a full disk fails as a whole, and can be repeated.
#[test]
fn a_full_disk() {
    every_call(
        1,
        false,
        WRITES,
        Fault {
            errno: ENOSPC,
            persistent: false,
            short: false,
        },
        "FULL",
    );
}

/// A step leaves nothing behind even if a write is cut short and all later ones fail.
#[test]
fn a_disk_that_stays_full_and_takes_the_half_of_a_write() {
    every_call(
        2,
        false,
        WRITES,
        Fault {
            errno: ENOSPC,
            persistent: true,
            short: true,
        },
        "FULL",
    );
}

/// A step that meets an I/O error, in a write or in a sync, fails as a whole and can be repeated.
#[test]
fn a_broken_disk() {
    every_call(
        3,
        false,
        ALL,
        Fault {
            errno: EIO,
            persistent: false,
            short: false,
        },
        "FULL",
    );
}

/// A step leaves nothing behind even if every call after the first I/O error fails too.
#[test]
fn a_disk_that_breaks_for_a_while() {
    every_call(
        4,
        false,
        ALL,
        Fault {
            errno: EIO,
            persistent: true,
            short: false,
        },
        "FULL",
    );
}

/// An encrypted store survives an I/O error as a plain one does.
#[test]
fn a_broken_disk_below_an_encrypted_store() {
    every_call(
        6,
        true,
        ALL,
        Fault {
            errno: EIO,
            persistent: false,
            short: false,
        },
        "FULL",
    );
}

/// SQLite itself takes less care of several databases with OFF.
#[test]
fn a_broken_disk_without_synchronous_commits() {
    every_call(
        5,
        false,
        WRITES,
        Fault {
            errno: EIO,
            persistent: false,
            short: false,
        },
        "OFF",
    );
}
