//! Writes fail in the middle of a transaction that is too large for memory: the file that its old
//! pages are set aside in, the packs of its new pages, the file that rewritten pages spill to, and
//! its checkpoint. Nothing of it is there afterwards, and the next one works.

use maniac_sql_tests::dice::Dice;
use maniac_torture::engine::scratch;
use maniac_torture::faults::{DATA, EIO, ENOSPC, Fault, Faults, MAIN_THREAD, WRITES};
use maniac_torture::host::{Host, HostKind, Refusal};

const STORE: &str = "file:shop.maniac?vfs=maniac";
const FULL: i32 = 13;
const IOERR: i32 = 10;

/// About a page each: more than the 16 MiB of a journal that are kept in memory, and, with the new
/// ones, more than the 64 MiB of a transaction.
const OLD_ROWS: u32 = 6_000;
const NEW_ROWS: u32 = 15_000;

/// Returns a statement that inserts `count` rows whose text starts with `what`.
fn rows(count: u32, what: &str) -> String {
    format!(
        "INSERT INTO t(x) WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < {count}) \
         SELECT '{what}' || hex(zeroblob(1900)) FROM n"
    )
}

/// Runs the large transaction. If it fails, rolls it back and returns the error's code.
fn large_transaction(host: &mut Host, before_commit: impl FnOnce()) -> Result<(), i32> {
    let rewrite = format!(
        "UPDATE t SET x = 'new' || x WHERE id > {}",
        OLD_ROWS + NEW_ROWS - 3_000
    );
    let sql = [
        "BEGIN".into(),
        "UPDATE t SET x = 'new' || x".into(),
        rows(NEW_ROWS, "new"),
        rewrite,
    ];
    let run = || -> Result<(), Refusal> {
        for statement in &sql {
            host.run(statement)?;
        }
        before_commit();
        host.run("COMMIT")?;
        Ok(())
    };

    if let Err(error) = run() {
        // SQLite has rolled back by itself where the error left no choice.
        let _ = host.run("ROLLBACK");
        return Err(error.code);
    }
    Ok(())
}

/// Asserts that the table is sound, and is entirely as before or as after the transaction.
fn check(host: &mut Host, rows: u32, what: &str) {
    let beginning = if rows == OLD_ROWS { "old" } else { "new" };
    assert_eq!(
        host.value("SELECT count(*) FROM t"),
        rows.to_string(),
        "{what}"
    );
    assert_eq!(
        host.value(&format!(
            "SELECT count(*) FROM t WHERE x NOT GLOB '{beginning}*'"
        )),
        "0",
        "{what}"
    );
    assert_eq!(host.value("PRAGMA integrity_check"), "ok", "{what}");
}

/// Whichever of its writes fails, the transaction leaves nothing behind, and a later one succeeds.
#[test]
fn a_transaction_larger_than_memory() {
    let mut dice = Dice::new("faults_of_large", 5);
    let directory = scratch();
    let faults = Faults::new(directory.path(), "shop.maniac");
    let wrapper = faults.wrapper();
    let wrapper: Vec<&str> = wrapper.iter().map(String::as_str).collect();
    let connect = || {
        let mut host = Host::start_under(HostKind::Rust, directory.path(), &wrapper);
        host.open(STORE).unwrap();
        host.run("PRAGMA cache_size = 100").unwrap();
        host
    };
    let mut host = connect();
    host.run("CREATE TABLE t(id INTEGER PRIMARY KEY, x)")
        .unwrap();
    host.run(&rows(OLD_ROWS, "old")).unwrap();

    // Nothing fails: how many calls there are, on a scratch branch.
    host.value("SELECT maniac_branch_create('counted')");
    host.open(&format!("{STORE}&branch=counted")).unwrap();
    host.run("PRAGMA cache_size = 100").unwrap();
    faults.arm(
        u64::MAX,
        WRITES | MAIN_THREAD,
        Fault {
            errno: EIO,
            persistent: false,
            short: false,
        },
    );
    let mut calls = 0;
    large_transaction(&mut host, || calls = faults.seen()).unwrap();
    println!("{calls} calls");
    assert!(
        calls > 5_000,
        "a transaction larger than memory writes to files"
    );
    check(&mut host, OLD_ROWS + NEW_ROWS, "nothing failed");

    // Let calls before the commit fail, spread over the whole transaction.
    host = connect();
    let parts = 12;
    for part in 0..parts {
        // A write that was cut short is retried, and fails only when the disk has not recovered.
        let (persistent, short) =
            [(false, false), (true, false), (true, true)][dice.below(3) as usize];
        let fault = Fault {
            errno: if part % 2 == 0 { ENOSPC } else { EIO },
            persistent,
            short,
        };
        // The first and the last calls, and some of each part in between.
        let n = match part {
            0 => 1,
            1 => calls,
            _ => calls / parts * part + dice.below(calls / parts),
        };
        let what = format!("call {n} of {calls}, {fault:?}");

        faults.arm(n, WRITES | MAIN_THREAD, fault);
        let code = large_transaction(&mut host, || ()).expect_err(&what);
        assert!(faults.failed() > 0, "{what}");
        if fault.errno == ENOSPC {
            assert_eq!(code, FULL, "{what}");
        } else {
            assert_eq!(code & 0xff, IOERR, "{what}: {code}");
        }
        check(&mut host, OLD_ROWS, &what);

        faults.disarm();
        host.run("UPDATE t SET x = 'old' || x WHERE id = 1")
            .unwrap_or_else(|error| panic!("{what}, after: {error:?}"));
        check(&mut host, OLD_ROWS, &what);
        if part % 4 == 3 {
            host = connect();
            check(&mut host, OLD_ROWS, &format!("{what}, opened again"));
        }
    }

    // Let calls of the commit fail, until it succeeds. Their number depends on the checkpoints
    // before it.
    let fault = Fault {
        errno: ENOSPC,
        persistent: true,
        short: false,
    };
    let mut n = 1;
    while let Err(code) =
        large_transaction(&mut host, || faults.arm(n, WRITES | MAIN_THREAD, fault))
    {
        assert_eq!(code, FULL, "call {n} of the commit");
        assert!(faults.failed() > 0, "call {n} of the commit: {code}");
        faults.disarm();
        check(&mut host, OLD_ROWS, &format!("call {n} of the commit"));
        n *= 3;
    }
    assert!(n > 9);
    assert_eq!(faults.failed(), 0);
    faults.disarm();
    check(&mut host, OLD_ROWS + NEW_ROWS, "in the end");
}

#[test]
fn gc_succeeds_without_space_for_a_checkpoint() {
    let directory = scratch();
    let faults = Faults::new(directory.path(), "shop.maniac");
    let wrapper = faults.wrapper();
    let mut host = Host::start_under(
        HostKind::Rust,
        directory.path(),
        &wrapper.iter().map(String::as_str).collect::<Vec<_>>(),
    );
    host.open(STORE).unwrap();
    host.run("CREATE TABLE t(x)").unwrap();
    host.run(&rows(1000, "old")).unwrap();
    host.value("SELECT maniac_checkpoint()");
    host.value("SELECT maniac_retain(0)");
    let first_segment = directory
        .path()
        .join("shop.maniac/log/0000000000000001.wals");
    assert!(first_segment.exists());

    faults.arm(
        1,
        DATA,
        Fault {
            errno: ENOSPC,
            persistent: true,
            short: false,
        },
    );
    // The call fails on the full disk, but has removed the old segment.
    host.run("SELECT maniac_gc()").unwrap_err();
    assert!(!first_segment.exists());

    faults.disarm();
    host.value("SELECT maniac_gc()");
    assert_eq!(host.value("SELECT count(*) FROM t"), "1000");
}
