//! A rollback advances the kept table without storing its version. After a kill, the next process
//! must not apply the same commits to it again. That would be a repair, which fails the test.

use maniac_sql_tests::{Kind, Session, Tools, Value};

/// The rollback verifies the table in several steps, and the kill must come before the last.
const ROWS: i64 = 500_000;
const MAX_ATTEMPTS: i64 = 10;

fn text(duckdb: &mut Session, query: &str) -> String {
    let rows = duckdb.run(&format!("SELECT ({query})::VARCHAR")).unwrap();
    match &rows[0][0] {
        Value::Text(text) => text.clone(),
        other => panic!("{query}: {other:?}"),
    }
}

#[test]
fn an_interrupted_rollback_needs_no_repair() {
    const STATE: &str = "SELECT state FROM maniac_evolve_status('shop')";
    const FINAL_STATE: &str = "SELECT state FROM maniac_evolve_status('shop', wait := true)";
    const COLUMNS: &str = "SELECT count(*) FROM (DESCRIBE lake.shop.orders)";
    const ATTACH_MIRROR: &str = "CALL maniac_attach('shop.maniac', lake := 'lake')";
    let tools = Tools::find();
    let directory = tempfile::tempdir().unwrap();
    let attach_lake = format!(
        "LOAD '{}'; ATTACH 'ducklake:lake.ducklake' AS lake",
        tools.ducklake.display()
    );
    let mut writer = Session::new(Kind::Sqlite, &tools, directory.path());
    writer.open("file:shop.maniac?vfs=maniac").unwrap();
    writer
        .run(&format!(
            "CREATE TABLE orders(id INTEGER PRIMARY KEY, amount INTEGER);
             INSERT INTO orders SELECT value, 1 FROM generate_series(1, {ROWS})"
        ))
        .unwrap();
    let mut duckdb = Session::new(Kind::Duckdb, &tools, directory.path());
    duckdb.run(&attach_lake).unwrap();
    duckdb.run(ATTACH_MIRROR).unwrap();

    for attempt in 1..=MAX_ATTEMPTS {
        duckdb
            .run("CALL maniac_evolve('shop', 'orders', columns := ['id'], keep_snapshots := true)")
            .unwrap();
        assert_eq!(text(&mut duckdb, FINAL_STATE), "Done");
        writer
            .run(&format!(
                "DELETE FROM orders WHERE id = {attempt}; INSERT INTO orders(amount) VALUES (2)"
            ))
            .unwrap();
        duckdb
            .run("CALL maniac_wait('shop'); CALL maniac_evolve_rollback('shop', 'orders')")
            .unwrap();

        // The verification begins once the kept table has received both commits.
        while matches!(&*text(&mut duckdb, STATE), "Waiting" | "CatchingUp") {}
        duckdb.kill().unwrap();
        duckdb.run(&attach_lake).unwrap();
        let was_interrupted = text(&mut duckdb, COLUMNS) == "1";

        duckdb.run(ATTACH_MIRROR).unwrap();
        assert_eq!(text(&mut duckdb, FINAL_STATE), "RolledBack");
        assert_eq!(
            text(
                &mut duckdb,
                "SELECT [count(*), sum(amount)] FROM lake.shop.orders"
            ),
            format!("[{ROWS}, {}]", ROWS + attempt)
        );
        if was_interrupted {
            return;
        }
    }
    panic!("each rollback had ended before its kill");
}
