//! A large native table gets its primary key in a pause after many small batches, and never within
//! a batch. The database can be opened after a kill whatever happens around that.

use std::path::Path;
use std::thread::sleep;
use std::time::Duration;

use maniac_sql_tests::{Kind, Session, Tools, Value, compare};

const STORE: &str = "file:shop.maniac?vfs=maniac";
/// An idle mirror checks for due indexes within this time.
const IDLE_POLL: Duration = Duration::from_secs(6);

/// Opens the mirror's database, and attaches the store.
fn duckdb(tools: &Tools, directory: &Path) -> Session {
    let mut duckdb = Session::new(Kind::Duckdb, tools, directory);
    duckdb.open("olap.db").unwrap();
    duckdb.run("CALL maniac_attach('shop.maniac')").unwrap();
    duckdb
}

/// Whether each of the mirror's tables has a primary key, in the order of their names.
fn keys(duckdb: &mut Session) -> Vec<bool> {
    let of_tables = "SELECT has_primary_key FROM duckdb_tables() WHERE schema_name = 'shop' \
                     AND NOT starts_with(table_name, '_maniac') ORDER BY table_name";
    duckdb
        .run(of_tables)
        .unwrap()
        .into_iter()
        .map(|row| row[0] == Value::Boolean(true))
        .collect()
}

#[test]
fn a_mirror_with_little_lag_has_its_keys_from_the_start() {
    let tools = Tools::find();
    let directory = tempfile::tempdir().unwrap();
    let mut writer = Session::new(Kind::Sqlite, &tools, directory.path());
    writer.open(STORE).unwrap();
    writer
        .run("CREATE TABLE large AS SELECT value FROM generate_series(1, 150000)")
        .unwrap();

    for (how, has_key) in [
        ("mode := 'streaming'", true),
        ("batch_interval := '20 ms'", true),
        ("batch_interval := '100 ms'", false),
    ] {
        let mut mirror = Session::new(Kind::Duckdb, &tools, directory.path());
        mirror
            .run(&format!("CALL maniac_attach('shop.maniac', {how})"))
            .unwrap();
        assert_eq!(keys(&mut mirror), [has_key], "{how}");
    }
}

#[test]
fn a_table_that_changes_in_small_batches_gets_its_key() {
    let tools = Tools::find();
    let directory = tempfile::tempdir().unwrap();
    let mut writer = Session::new(Kind::Sqlite, &tools, directory.path());
    writer.open(STORE).unwrap();
    writer
        .run(
            "PRAGMA synchronous = OFF; CREATE TABLE keyless(v TEXT, n INTEGER); \
             CREATE TABLE large(v TEXT, id INTEGER PRIMARY KEY, n INTEGER); \
             INSERT INTO large WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < 150000) \
               SELECT 'row ' || i, i * 2, i FROM n; INSERT INTO keyless SELECT v, n FROM large",
        )
        .unwrap();
    let mut mirror = duckdb(&tools, directory.path());
    let mut batch = |mirror: &mut Session, sql: &str| {
        writer.run(sql).unwrap();
        mirror.run("CALL maniac_wait('shop')").unwrap();
    };

    // Neither batches of many rows nor a few small ones earn the table a key.
    for n in 0..50 {
        batch(
            &mut mirror,
            &format!("UPDATE large SET n = n + 1 WHERE id BETWEEN {n} * 100 AND {n} * 100 + 400"),
        );
    }
    let mut small_batch = |mirror: &mut Session, number: u32| {
        let key = number * 1000;
        let row = number * 7;
        batch(
            mirror,
            &format!(
                "BEGIN; DELETE FROM large WHERE id = {key}; INSERT INTO large VALUES ('between', {key} + 1, 0); \
                 UPDATE keyless SET n = -1 WHERE rowid = {row}; UPDATE large SET v = 'again' WHERE id = 2 * {row}; COMMIT"
            ),
        );
    };
    for number in 1..=10 {
        small_batch(&mut mirror, number);
    }
    sleep(IDLE_POLL);
    assert_eq!(
        keys(&mut mirror),
        [false, false],
        "reading all keys has cost less"
    );

    // Many small batches do, but only once the mirror is idle.
    let batches = 99;
    for number in 11..=batches {
        small_batch(&mut mirror, number);
    }
    assert_eq!(
        keys(&mut mirror),
        [false, false],
        "no batch waits for an index"
    );
    let mut has_keys = false;
    for _ in 0..200 {
        sleep(IDLE_POLL / 20);
        has_keys = keys(&mut mirror) == [true, true];
        if has_keys {
            break;
        }
    }
    assert!(has_keys, "an idle mirror adds the keys");

    // What changed in the last batch before the key changes again, and the database has no
    // checkpoint when it is opened.
    let key = batches * 1000;
    let row = batches * 7;
    batch(
        &mut mirror,
        &format!(
            "DELETE FROM large WHERE id = {key} + 1; UPDATE keyless SET n = -2 WHERE rowid = {row}; \
             UPDATE large SET v = 'and again' WHERE id = 2 * {row}"
        ),
    );
    mirror.kill().unwrap();
    let mut mirror = duckdb(&tools, directory.path());
    assert_eq!(keys(&mut mirror), [true, true]);

    // The mirror goes on with its keys.
    writer
        .run("UPDATE large SET n = -3 WHERE id % 1000 = 0; DELETE FROM keyless WHERE n % 500 = 0")
        .unwrap();
    mirror.run("CALL maniac_wait('shop')").unwrap();
    assert_eq!(compare::all(&mut writer, &mut mirror, "shop").unwrap(), 2);
    let status = mirror
        .run("SELECT errors, repaired_tables FROM maniac_status()")
        .unwrap();
    assert_eq!(
        status,
        [["0", "0"].map(|digits| Value::Integer(digits.to_string()))]
    );
    mirror.exit().unwrap();
}
