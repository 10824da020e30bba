//! The files that release 0.1.0 wrote open and accept changes.
//! `shared/storage/store/tests/formats.rs` tests that older and newer files are refused.

use std::process::Command;

use maniac_sql_tests::repairs::assert_repaired;
use maniac_sql_tests::{Kind, Session, Tools};

/// Runs a query, and joins its columns with spaces and its rows with commas.
fn text(session: &mut Session, sql: &str) -> String {
    let rows = session
        .run(sql)
        .unwrap_or_else(|error| panic!("{sql}: {error}"));
    let line = |row: &Vec<_>| {
        row.iter()
            .map(ToString::to_string)
            .collect::<Vec<_>>()
            .join(" ")
    };
    rows.iter().map(line).collect::<Vec<_>>().join(", ")
}

#[test]
fn smoke_a_store_a_bucket_and_mirrors_of_0_1_0_open_and_continue() {
    open_and_continue("0.1.0");
}

/// `fixtures/write.sh` shows how the archive of a build was written.
fn open_and_continue(build: &str) {
    const ORDERS: &str = "SELECT id, cents FROM orders";
    let tools = Tools::find();
    let directory = tempfile::tempdir().unwrap();
    let directory = directory.path();
    let archive = format!("{}/fixtures/{build}.tar.gz", env!("CARGO_MANIFEST_DIR"));
    assert!(
        Command::new("tar")
            .args(["-xzf", &archive])
            .current_dir(directory)
            .status()
            .unwrap()
            .success()
    );
    let url = format!("file://{}/bucket", directory.display());
    let open = |store: &str, parameters: &str| {
        let mut session = Session::new(Kind::Sqlite, &tools, directory);
        session
            .open(&format!("file:{store}?vfs=maniac{parameters}"))
            .unwrap();
        session
    };

    // The store, and one restored from the bucket, have every branch and tag.
    let mut main = open("shop.maniac", "");
    text(
        &mut main,
        &format!("SELECT maniac_restore('{url}', 'restored.maniac')"),
    );
    for store in ["shop.maniac", "restored.maniac"] {
        assert_eq!(
            text(&mut open(store, ""), ORDERS),
            "1 1250, 2 4200, 3 1300, 4 1600"
        );
        assert_eq!(
            text(&mut open(store, "&at=opening"), ORDERS),
            "1 1250, 2 4100"
        );
        assert_eq!(text(&mut open(store, "&branch=dev"), ORDERS), "2 4100");
        assert_eq!(text(&mut open(store, ""), "SELECT * FROM maniac_fsck"), "");
    }

    // The store accepts a merge, and uploads it.
    text(
        &mut main,
        &format!(
            "SELECT maniac_remote('{url}'); SELECT maniac_merge('dev'); SELECT maniac_wait_remote()"
        ),
    );
    assert_eq!(
        text(&mut open(&url, "&mode=ro"), ORDERS),
        "2 4200, 3 1300, 4 1600"
    );

    // Both kinds of mirror continue from where they were.
    for (parameter, file) in [
        ("database", "native.duckdb"),
        ("lake", "ducklake:lake.ducklake"),
    ] {
        let mut duckdb = Session::new(Kind::Duckdb, &tools, directory);
        let mut run = |sql: &str| text(&mut duckdb, sql);
        run(&format!(
            "LOAD '{}'; ATTACH '{file}' AS old",
            tools.ducklake.display()
        ));
        run(&format!(
            "CALL maniac_attach('shop.maniac', {parameter} := 'old'); CALL maniac_wait('shop')"
        ));
        assert_eq!(
            run("SELECT id, euros FROM old.shop.orders ORDER BY id"),
            "2 42, 3 13, 4 16",
            "{file}"
        );
        assert_eq!(
            run("SELECT item, cents::INT FROM old.shop.sales ORDER BY item"),
            "chair 4200, lamp 1300, rug 1600"
        );
        // A new initial load would not have the earlier price.
        assert_eq!(
            run("SELECT cents FROM old.shop.past WHERE id = 2 ORDER BY from_version"),
            "4100, 4200"
        );
        assert_eq!(run("SELECT errors FROM maniac_status()"), "0", "{file}");
    }
    // That release inlined rows in the lake's catalog, which only a reload moves into files.
    assert_repaired(&["old.shop.orders"]);
}
