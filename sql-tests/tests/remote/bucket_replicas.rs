//! Readers of a bucket, who never talk to its writer: they see whole transactions in order, catch
//! up, and continue when any of them or the writer is killed and the network fails.
//!
//! `MANIAC_SEED` sets the first case, `MANIAC_CASES` how many there are, `MANIAC_STEPS` how long
//! each is.

use std::time::{Duration, Instant};

use maniac_sql_tests::bucket::{Bucket, write_profile};
use maniac_sql_tests::dice::Dice;
use maniac_sql_tests::faulty::Proxy;
use maniac_sql_tests::{Expect, Kind, Session, Tools, lakes, number};

/// A watchdog: nothing here takes anywhere near as long.
const TIMEOUT: Duration = Duration::from_secs(80);

/// Repeats a query until it returns `expected`.
fn becomes(session: &mut Session, sql: &str, expected: &str) {
    let start = Instant::now();
    loop {
        let actual = session.text(sql);
        if actual == expected {
            return;
        }
        assert!(
            start.elapsed() < TIMEOUT,
            "{sql}: {actual}, and not {expected}"
        );
        std::thread::sleep(Duration::from_millis(20));
    }
}

/// Every transaction keeps the sum.
const SUM: &str = "SELECT sum(amount) FROM accounts";
const SHOWN: &str =
    "SELECT count(*), sum(id * amount), hex(substr(max(note), 1, 20)) FROM accounts";

#[test]
fn replicas_follow_the_writer() {
    let first = number("MANIAC_SEED", 1);
    let cases = number("MANIAC_CASES", 1);
    let steps = number("MANIAC_STEPS", 40);
    let tools = Tools::find();
    let (server, bucket) = lakes::s3().unwrap();
    for seed in first..first + cases {
        println!(
            "bucket_replicas: MANIAC_SEED={seed} MANIAC_CASES=1 MANIAC_STEPS={steps} runs this case alone"
        );
        let mut dice = Dice::seeded(seed);
        let directory = tempfile::tempdir().unwrap();
        let directory = directory.path();
        let proxy = Proxy::before(server, seed).unwrap();
        write_profile(directory, &proxy.address).unwrap();
        let url = format!("s3://{bucket}/replicas/{}-{seed}", std::process::id());

        let mut writer = Session::new(Kind::Sqlite, &tools, directory);
        writer.open("file:bank.maniac?vfs=maniac").unwrap();
        writer.text(&format!(
            "CREATE TABLE accounts(id INTEGER PRIMARY KEY, amount INTEGER, note BLOB); SELECT maniac_retain(0); \
                 INSERT INTO accounts WITH RECURSIVE g(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM g WHERE i < 1000) \
                   SELECT i, 100, randomblob(500) FROM g; \
                 SELECT maniac_remote('{url}', '{{\"upload_interval\": \"20ms\"}}'); SELECT maniac_wait_remote()"
        ));
        let mut readers =
            [Kind::Sqlite, Kind::Sqlite].map(|kind| Session::new(kind, &tools, directory));
        for reader in &mut readers {
            // Less than the table has, so that pages go while they are read.
            reader.set_variable("MANIAC_CACHE_MB", "8");
            reader
                .open(&format!("file:{url}?vfs=maniac&mode=ro"))
                .unwrap();
        }

        // Whatever happens, each reader sees whole transactions and never goes back.
        let mut last_version = [0; 2];
        proxy.fail(10);
        for step in 0..steps {
            let a = 1 + dice.below(1000);
            let b = 1 + dice.below(1000);
            let moved = dice.below(50);
            match dice.below(12) {
                // It starts again with its next statement, unless that was to be this one.
                0 => drop(writer.kill()),
                1 => drop(readers[dice.below(2) as usize].kill()),
                2 => {
                    writer.text("SELECT maniac_gc() IS NOT NULL");
                }
                // Enough for a checkpoint to be copied, and for the log to go that a reader may be
                // about to take.
                3 => {
                    writer.text(
"UPDATE accounts SET note = randomblob(110000) WHERE id % 3 = 0; SELECT maniac_gc() IS NOT NULL",
);
                }
                4 => {
                    let now = writer.text("SELECT maniac_wait_remote(); SELECT maniac_head()");
                    let shown = writer.text(SHOWN);
                    println!("step {step}: version {now}");
                    for reader in readers.iter_mut() {
                        becomes(reader, SHOWN, &shown);
                    }
                }
                _ => drop(writer.text(&format!(
                    "BEGIN; UPDATE accounts SET amount = amount - {moved} WHERE id = {a}; \
                         UPDATE accounts SET amount = amount + {moved} WHERE id = {b}; COMMIT"
                ))),
            }
            for (reader, last_version) in readers.iter_mut().zip(&mut last_version) {
                assert_eq!(reader.text(SUM), "100000");
                let head: u64 = reader.text("SELECT maniac_head()").parse().unwrap();
                assert!(
                    head >= *last_version,
                    "a reader has gone from version {last_version} back to {head}"
                );
                *last_version = head;
            }
        }

        // Without faults, the readers catch up. They cannot write.
        proxy.end_faults();
        writer.text("SELECT maniac_wait_remote()");
        let shown = writer.text(SHOWN);
        for reader in readers.iter_mut() {
            becomes(reader, SHOWN, &shown);
        }
        let refused = readers[0]
            .run("DELETE FROM accounts")
            .unwrap_err()
            .to_string();
        assert!(refused.contains("readonly database"), "{refused}");

        // A mirror has its initial load and all that follows from the bucket alone.
        let mut duckdb = Session::new(Kind::Duckdb, &tools, directory);
        duckdb.text(&format!("CALL maniac_attach('{url}', schema := 'bank')"));
        let sum = "SELECT count(*)::BIGINT, sum(id * amount)::BIGINT FROM bank.accounts";
        becomes(
            &mut duckdb,
            sum,
            &writer.text("SELECT count(*), sum(id * amount) FROM accounts"),
        );
        writer.text("UPDATE accounts SET amount = amount + id; SELECT maniac_wait_remote()");
        becomes(
            &mut duckdb,
            sum,
            &writer.text("SELECT count(*), sum(id * amount) FROM accounts"),
        );
    }
}

#[test]
fn a_mirror_says_that_its_bucket_is_out_of_reach() {
    let tools = Tools::find();
    let directory = tempfile::tempdir().unwrap();
    let (server, bucket) = lakes::s3().unwrap();
    let proxy = Proxy::before(server, 1).unwrap();
    write_profile(directory.path(), &proxy.address).unwrap();
    let url = format!("s3://{bucket}/out-of-reach/{}", std::process::id());
    let mut writer = Session::new(Kind::Sqlite, &tools, directory.path());
    writer.open("file:shop.maniac?vfs=maniac").unwrap();
    writer.text(&format!(
        "CREATE TABLE t(x); SELECT maniac_remote('{url}'); SELECT maniac_wait_remote()"
    ));
    // One follows the bucket, and the other one only reads the cache.
    let mut mirrors =
        [Kind::Duckdb, Kind::Duckdb].map(|kind| Session::new(kind, &tools, directory.path()));
    for mirror in mirrors.iter_mut() {
        mirror.text(&format!("CALL maniac_attach('{url}', schema := 'shop')"));
    }

    let status = "SELECT state, ifnull(last_error LIKE '%is currently not being replicated%', false) FROM maniac_status()";
    for (is_closed, expected) in [(true, "Error|true"), (false, "Streaming|false")] {
        proxy.close(is_closed);
        for mirror in mirrors.iter_mut() {
            becomes(mirror, status, expected);
        }
    }
    for (rows, mirror) in ["1", "2"].into_iter().zip(&mut mirrors) {
        writer.text("INSERT INTO t VALUES (1); SELECT maniac_wait_remote()");
        mirror.text("CALL maniac_wait('shop')");
        assert_eq!(mirror.text("SELECT count(*) FROM shop.t"), rows);
    }

    // One that begins after an outage knows nothing of it.
    proxy.close(true);
    for mirror in &mut mirrors {
        becomes(mirror, status, "Error|true");
        mirror.refuses("CALL maniac_wait('shop')", "refreshing the cache failed");
    }
    for mirror in mirrors.iter_mut() {
        mirror.kill().unwrap();
    }
    proxy.close(false);
    mirrors[0].text(&format!("CALL maniac_attach('{url}', schema := 'shop')"));
    assert_eq!(mirrors[0].text(status), "Streaming|false");
}

#[test]
fn a_stale_reader_fails_unless_it_accepts_the_cache() {
    let tools = Tools::find();
    let directory = tempfile::tempdir().unwrap();
    let (server, bucket) = lakes::s3().unwrap();
    let proxy = Proxy::before(server, 1).unwrap();
    write_profile(directory.path(), &proxy.address).unwrap();
    let url = format!("s3://{bucket}/stale/{}", std::process::id());
    let [mut writer, mut polling, mut other] =
        [(); 3].map(|()| Session::new(Kind::Sqlite, &tools, directory.path()));
    writer.open("file:shop.maniac?vfs=maniac").unwrap();
    writer.text(&format!(
        "CREATE TABLE t(x); SELECT maniac_remote('{url}'); SELECT maniac_wait_remote()"
    ));

    let count = "SELECT count(*) FROM t";
    for (rows, reader) in ["1", "2"].into_iter().zip([&mut polling, &mut other]) {
        reader
            .open(&format!("file:{url}?vfs=maniac&mode=ro"))
            .unwrap();
        assert_eq!(reader.text("PRAGMA maniac_read"), "60000");
        reader.text("PRAGMA maniac_read = 'linearizable'");
        writer.text("INSERT INTO t VALUES (1); SELECT maniac_wait_remote()");
        assert_eq!(reader.text(count), rows);
    }

    // Without the bucket, a fresh read fails, and one that accepts the cache succeeds.
    proxy.close(true);
    for reader in [&mut polling, &mut other] {
        assert!(
            reader
                .run(count)
                .unwrap_err()
                .to_string()
                .contains("disk I/O error")
        );
        let reason = reader.text("SELECT maniac_last_error()");
        assert!(reason.contains(&url), "{reason}");
        assert!(reason.contains("maniac_read=local"), "{reason}");
        for accepted in ["1 day", "local"] {
            reader.text(&format!("PRAGMA maniac_read = '{accepted}'"));
            assert_eq!(reader.text(count), "2");
        }
    }

    // The same holds for a level that is given in the URI.
    let attach =
        |parameters| format!("ATTACH 'file:{url}?vfs=maniac&mode=ro&{parameters}' AS cached");
    for parameters in [
        "maniac_read=0",
        "maniac_read=0&immutable=1",
        "maniac_read=0&at=0%20seconds%20ago",
    ] {
        other.run(&attach(parameters)).unwrap_err();
        assert!(
            other
                .text("SELECT maniac_last_error()")
                .contains("maniac_read=local"),
            "{parameters}"
        );
    }
    for (parameters, rows) in [("maniac_read=local", "2"), ("maniac_read=0&at=1", "0")] {
        other.text(&attach(parameters));
        assert_eq!(
            other.text("SELECT count(*) FROM cached.t; DETACH cached"),
            rows
        );
    }
}

#[test]
fn an_unwritable_directory_is_not_blamed_on_the_bucket() {
    let tools = Tools::find();
    let directory = tempfile::tempdir().unwrap();
    let mut session = Session::new(Kind::Sqlite, &tools, directory.path());
    let url = format!("file://{}/bucket", directory.path().display());
    session.open("file:shop.maniac?vfs=maniac").unwrap();
    session.text(&format!(
        "CREATE TABLE t(x); SELECT maniac_remote('{url}'); SELECT maniac_wait_remote()"
    ));

    if cfg!(target_os = "linux") {
        // Not even root may create a directory there.
        session.refuses(
            &format!("SELECT maniac_restore('{url}', '/sys/restored.maniac')"),
            "maniac: unavailable:",
        );
    }

    std::fs::write(directory.path().join("file"), "").unwrap();
    let error = session
        .open(&format!(
            "file:{url}?vfs=maniac&mode=ro&cache_dir=file/cache"
        ))
        .unwrap_err()
        .to_string();
    assert!(error.contains("maniac: unavailable:"), "{error}");
    assert!(error.contains("MANIAC_CACHE_DIR"), "{error}");
}

#[test]
fn smoke_a_bucket_is_only_read() {
    let tools = Tools::find();
    let directory = tempfile::tempdir().unwrap();
    let mut session = Session::new(Kind::Sqlite, &tools, directory.path());
    let url = format!("file://{}/bucket", directory.path().display());

    let error = session
        .open(&format!("file:{url}?vfs=maniac"))
        .unwrap_err()
        .to_string();
    assert!(
        error.contains("a bucket can only be read: open it with mode=ro"),
        "{error}"
    );

    let error = session
        .open(&format!("file:{url}?vfs=maniac&mode=ro"))
        .unwrap_err()
        .to_string();
    assert!(
        error.contains("has no store: check the bucket and the prefix"),
        "{error}"
    );
}

#[test]
fn buckets_of_one_name_on_two_servers_have_a_cache_each() {
    let one = Bucket::new("namesakes");
    let other = Bucket::new("namesakes");
    one.open("shop.maniac", "").text(&format!(
        "CREATE TABLE t(x); {}; SELECT maniac_wait_remote()",
        one.connect()
    ));

    let cache = one.home().join("cache");
    let cache_paths = [&one, &other].map(|machine| {
        let mut reader = Session::new(Kind::Sqlite, &Tools::find(), machine.home());
        reader.set_variable("MANIAC_CACHE_DIR", cache.to_str().unwrap());
        reader
            .open(&format!("file:{}?vfs=maniac&mode=ro", machine.url))
            .unwrap();
        reader.text("SELECT path FROM maniac_store")
    });

    assert_ne!(cache_paths[0], cache_paths[1]);
}
