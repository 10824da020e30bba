//! A native table whose rows change again and again, a few of them at a time, takes no more space
//! than twice its rows, and some.

use maniac_sql_tests::{Kind, Session, Tools, Value};

const ROWS: i64 = 9_900;
/// So many rows may be overwritten in place before a table is reloaded.
const TOLERATED: i64 = 500_000;
/// So many deleted rows of 17 or 18 bytes fill the 4 MiB that a small table may waste.
const TOLERATED_DELETED: i64 = (4 << 20) / 17;

#[test]
#[ignore = "it measures a cost, and is slow; `make torture` runs it"]
fn a_table_whose_rows_change_again_and_again_is_reloaded() {
    let directory = tempfile::tempdir().unwrap();
    let tools = Tools::find();
    let mut writer = Session::new(Kind::Sqlite, &tools, directory.path());
    writer.open("file:shop.maniac?vfs=maniac").unwrap();
    // A row whose JSON changes is deleted and inserted; one whose text does stays where it is.
    let tables = format!(
        "PRAGMA synchronous = OFF; CREATE TABLE keyed(id INTEGER PRIMARY KEY, n JSON); \
         CREATE TABLE own(rowid TEXT, id INTEGER PRIMARY KEY, n JSON); \
         CREATE TABLE short(id INTEGER PRIMARY KEY, v TEXT); CREATE TABLE long(id INTEGER PRIMARY KEY, v TEXT); \
         INSERT INTO keyed WITH RECURSIVE s(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM s WHERE i < {ROWS}) SELECT i, 0 FROM s; \
         INSERT INTO own SELECT 'row ' || id, id * 1000, 0 FROM keyed; \
         INSERT INTO short SELECT id, '' FROM keyed; INSERT INTO long SELECT id, '' FROM keyed"
    );
    writer.run(&tables).unwrap();
    let mut duckdb = Session::new(Kind::Duckdb, &tools, directory.path());
    duckdb.open("olap.db").unwrap();
    duckdb
        .run("CALL maniac_attach('shop.maniac', mode := 'streaming')")
        .unwrap();

    let number = |duckdb: &mut Session, sql: &str| match &duckdb.run(sql).unwrap()[0][0] {
        Value::Integer(digits) => digits.parse::<i64>().unwrap(),
        other => panic!("{sql}: {other:?}"),
    };
    // A reload replaces a table, which gives it another object id.
    let text_table_oids = |duckdb: &mut Session| {
        ["short", "long"].map(|t| {
            number(
                duckdb,
                &format!("SELECT table_oid FROM duckdb_tables() WHERE table_name = '{t}'"),
            )
        })
    };
    let update_texts = |round| {
        format!("UPDATE short SET v = 'round {round}'; UPDATE long SET v = 'this is round {round}'")
    };
    duckdb.run("CALL maniac_wait('shop')").unwrap();
    let mut row_id_ends = Vec::new();
    let first_oids = text_table_oids(&mut duckdb);

    for round in 1..=TOLERATED / ROWS + 1 {
        writer
            .run(&format!(
                "UPDATE keyed SET n = n + 1; UPDATE own SET n = n + 1; {}",
                update_texts(round)
            ))
            .unwrap();
        duckdb.run("CALL maniac_wait('shop')").unwrap();
        assert_eq!(
            number(&mut duckdb, "SELECT sum(n::INT)::BIGINT FROM shop.keyed"),
            round * ROWS
        );
        row_id_ends.push(number(&mut duckdb, "SELECT max(rowid) + 1 FROM shop.keyed"));
    }

    // A row is written after the deleted ones, until a reload starts again from the beginning.
    let rounds_per_reload = TOLERATED_DELETED / ROWS + 1;
    let first_run = (2..=rounds_per_reload).map(|times| times * ROWS);
    let expected: Vec<i64> = first_run.chain([ROWS]).collect();
    assert_eq!(row_id_ends[..expected.len()], expected);
    let reloads = row_id_ends.iter().filter(|place| **place == ROWS).count();
    assert_eq!(reloads, 2, "{row_id_ends:?}");

    let groups = "SELECT count(DISTINCT row_group_id) FROM pragma_storage_info('shop.own')";
    duckdb.run("CHECKPOINT").unwrap();
    // This table hides DuckDB's row ids. Without reloads, it would have five row groups.
    assert!(number(&mut duckdb, groups) <= 2);
    assert_eq!(
        number(
            &mut duckdb,
            "SELECT repaired_tables + errors FROM maniac_status()"
        ),
        0
    );
    assert_eq!(text_table_oids(&mut duckdb), first_oids);

    // One more round exceeds the limit of overwritten rows.
    writer
        .run(&format!(
            "UPDATE keyed SET n = 7 WHERE id = 9; DELETE FROM own WHERE id > 5000; {}",
            update_texts(0)
        ))
        .unwrap();
    duckdb.run("CALL maniac_wait('shop')").unwrap();
    let [short, long] = text_table_oids(&mut duckdb);
    assert_eq!(short, first_oids[0], "short texts keep no space");
    assert_ne!(long, first_oids[1], "only long texts keep their space");
    assert_eq!(
        number(&mut duckdb, "SELECT n::INT FROM shop.keyed WHERE id = 9"),
        7
    );
    assert_eq!(number(&mut duckdb, "SELECT count(*) FROM shop.own"), 5);

    duckdb.exit().unwrap();
    writer.exit().unwrap();
}

#[test]
fn the_mirror_of_a_queue_of_large_jobs_stays_small() {
    let directory = tempfile::tempdir().unwrap();
    let tools = Tools::find();
    let add_jobs = |count: u32| {
        format!(
            "INSERT INTO jobs(payload) SELECT randomblob(8000) FROM generate_series(1, {count})"
        )
    };
    let mut writer = Session::new(Kind::Sqlite, &tools, directory.path());
    writer.open("file:queue.maniac?vfs=maniac").unwrap();
    writer
        .run("PRAGMA synchronous = OFF; CREATE TABLE jobs(id INTEGER PRIMARY KEY, payload BLOB)")
        .unwrap();
    writer.run(&add_jobs(1000)).unwrap();

    let mut duckdb = Session::new(Kind::Duckdb, &tools, directory.path());
    duckdb.open("olap.db").unwrap();
    let file = directory.path().join("olap.db");
    let file_bytes = || std::fs::metadata(&file).unwrap().len();
    duckdb
        .run("CALL maniac_attach('queue.maniac'); CHECKPOINT")
        .unwrap();
    let fresh_bytes = file_bytes();

    // Ten times as many jobs pass through the queue as it holds.
    for batch in 1..=200 {
        let done = format!("DELETE FROM jobs WHERE id <= {}", batch * 50);
        writer
            .run(&format!("BEGIN; {done}; {}; COMMIT", add_jobs(50)))
            .unwrap();
        duckdb.run("CALL maniac_wait('queue')").unwrap();
    }
    duckdb
        .run("CALL maniac_detach('queue'); CHECKPOINT")
        .unwrap();

    let bytes = file_bytes();
    assert!(
        bytes < 4 * fresh_bytes + (8 << 20),
        "the file has grown from {fresh_bytes} to {bytes} bytes"
    );

    duckdb.exit().unwrap();
    writer.exit().unwrap();
}
