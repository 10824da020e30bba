//! Mirrors in a lake that others use too, in ways that DuckLake 1.5.5 does not take by itself
//! (docs/design/lakes.md#schema-pins): another mirror, and a user who has snapshots expire.
//! `python_hosts` has a user who writes meanwhile.

use std::path::Path;

use maniac_sql_tests::repairs::assert_repaired;
use maniac_sql_tests::tools::OLD_HOST;
use maniac_sql_tests::{Kind, Session, Tools, Value, compare};

const STORE: &str = "file:shop.maniac?vfs=maniac";

/// Opens the store, and runs `setup` in it.
fn writer(directory: &Path, setup: &str) -> Session {
    let mut writer = Session::new(Kind::Sqlite, &Tools::of_host(OLD_HOST), directory);
    writer.open(STORE).unwrap();
    writer.run(setup).unwrap();
    writer
}

/// Opens a DuckDB that has the lake attached.
fn duckdb(directory: &Path) -> Session {
    let tools = Tools::of_host(OLD_HOST);
    let mut duckdb = Session::new(Kind::Duckdb, &tools, directory);
    duckdb.open("olap.db").unwrap();
    let lake = "ATTACH 'ducklake:lake.ducklake' AS lake (DATA_PATH 'files')";
    duckdb
        .run(&format!("LOAD '{}'; {lake}", tools.ducklake.display()))
        .unwrap();
    duckdb
}

/// Returns the first value of the query's result, which must be an integer.
fn integer(session: &mut Session, sql: &str) -> i64 {
    match &session.run(sql).unwrap()[0][0] {
        Value::Integer(digits) => digits.parse().unwrap(),
        other => panic!("{sql}: {other:?}"),
    }
}

/// Requires that the mirror equals the store, and that it needed no repair to get there.
fn assert_same(writer: &mut Session, duckdb: &mut Session, mirror: &str) {
    duckdb
        .run(&format!("CALL maniac_wait('{mirror}')"))
        .unwrap();
    compare::all(writer, duckdb, &format!("lake.{mirror}")).unwrap();
    assert_eq!(
        integer(
            duckdb,
            "SELECT sum(repaired_tables)::BIGINT FROM maniac_status()"
        ),
        0
    );
}

/// Returns a transaction that leaves deleted rows behind in the lake's files.
fn churn(round: usize) -> String {
    format!(
        "BEGIN; DELETE FROM t WHERE id % 7 = {round} % 7; INSERT OR REPLACE INTO t WITH RECURSIVE n(i) AS \
         (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < 20) SELECT i, {round} FROM n; COMMIT"
    )
}

/// The mirror has to find out whether a failed batch has committed, from the snapshots that remain.
#[test]
fn a_failed_batch_is_retried_after_the_snapshots_of_others_expired() {
    let directory = tempfile::tempdir().unwrap();
    let mut writer = writer(
        directory.path(),
        "CREATE TABLE t(id INTEGER PRIMARY KEY, v INTEGER)",
    );
    let mut duckdb = duckdb(directory.path());
    duckdb
        .run("CREATE TABLE lake.own (i INTEGER); CALL maniac_attach('shop.maniac', lake := 'lake')")
        .unwrap();
    writer.run(&churn(0)).unwrap();
    duckdb
        .run("CALL maniac_wait('shop'); CALL maniac_pause('shop'); INSERT INTO lake.own VALUES (1)")
        .unwrap();

    // The user's snapshot expires, and the dropped table makes the next batch fail.
    let users_snapshot = integer(&mut duckdb, "SELECT max(snapshot_id) FROM lake.snapshots()");
    duckdb
        .run(&format!(
            "DROP TABLE lake.shop.t; CALL ducklake_expire_snapshots('lake', versions => [{users_snapshot}])"
        ))
        .unwrap();
    writer.run(&churn(1)).unwrap();
    duckdb
        .run("CALL maniac_resume('shop'); CALL maniac_wait('shop')")
        .unwrap();

    compare::all(&mut writer, &mut duckdb, "lake.shop").unwrap();
    assert_repaired(&["lake.shop.t"]);
}

/// A compaction whose commit has to start over because of another one makes the database unusable.
#[test]
fn one_mirror_is_maintained_while_another_follows() {
    let directory = tempfile::tempdir().unwrap();
    let mut writer = writer(
        directory.path(),
        "CREATE TABLE t(id INTEGER PRIMARY KEY, v INTEGER)",
    );
    let mut duckdb = duckdb(directory.path());
    for mirror in ["one", "another"] {
        duckdb
            .run(&format!(
                "CALL maniac_attach('shop.maniac', lake := 'lake', schema := '{mirror}', mode := 'streaming')"
            ))
            .unwrap();
    }

    for round in 0..10 {
        for part in 0..4 {
            writer.run(&churn(4 * round + part)).unwrap();
        }
        duckdb.run("CALL maniac_wait('one')").unwrap();
        writer.run(&churn(round)).unwrap();
        duckdb.run("CALL maniac_maintain('one')").unwrap();
    }

    assert_same(&mut writer, &mut duckdb, "one");
    assert_same(&mut writer, &mut duckdb, "another");
}
