//! Stores of older formats open, and continue in the newest one.
//!
//! `fixtures/format-1` is a log that a build of format 1 wrote, without the zeroes after it.
//! `fixtures/encrypted` is a store with a checkpoint, a branch and a tag, from before files said
//! which data key they are encrypted with.

use std::fs;
use std::path::Path;
use std::process::Command;
use std::time::SystemTime;

use maniac_sql_tests::{Kind, Session, Tools};

const NAME: &str = "0000000000000001.wals";

fn text(session: &mut Session, sql: &str) -> String {
    let rows = session.run(sql).unwrap_or_else(|error| panic!("{sql}: {error}"));
    let line = |row: &Vec<_>| row.iter().map(ToString::to_string).collect::<Vec<_>>().join(" ");
    rows.iter().map(line).collect::<Vec<_>>().join(", ")
}

/// A session whose clock shows the day when `fixtures/format-1` was written. By today's clock its
/// past is overdue, and a checkpoint in the background takes it away at some moment after the first
/// commit.
fn back_then(tools: &Tools, directory: &Path) -> Session {
    const WRITTEN: u64 = 1_795_822_604;
    let now = SystemTime::UNIX_EPOCH.elapsed().unwrap().as_secs();
    let mut session = Session::new(Kind::Sqlite, tools, directory);
    session.set_clock(&format!("{:+}", WRITTEN as i64 - now as i64));
    session
}

#[test]
fn a_store_of_format_1_opens_and_continues() {
    let tools = Tools::find();
    let directory = tempfile::tempdir().unwrap();
    let log = directory.path().join("shop.maniac/log");
    fs::create_dir_all(&log).unwrap();
    let fixture = fs::read(Path::new(env!("CARGO_MANIFEST_DIR")).join("fixtures/format-1/log").join(NAME)).unwrap();
    fs::write(log.join(NAME), &fixture).unwrap();
    let open = |parameters: &str| {
        let mut session = back_then(&tools, directory.path());
        session.open(&format!("file:shop.maniac?vfs=maniac{parameters}")).unwrap();
        session
    };
    let shop = "SELECT id, name, price FROM shop ORDER BY id";

    let mut main = open("");
    let first = "2 chair 42.0, 3 table 100.9, 4 shelf 71.0, 5 rug 16.0, 6 vase 8.0";
    assert_eq!(text(&mut main, shop), first);
    assert_eq!(text(&mut open("&at=4"), shop), "1 lamp 12.5, 2 chair 41.0, 3 table 99.9");
    assert_eq!(text(&mut open("&branch=dev"), shop), "2 chair 41.0, 3 table 99.9, 4 shelf 70.0");
    assert_eq!(text(&mut open("&branch=older"), "SELECT count(*) FROM shop"), "3");
    let kinds = "SELECT version, kind, tables FROM maniac_log";
    let log_of_main = "1 schema {}, 2 transaction {\"shop\":3}, 3 schema {}, 4 transaction {\"shop\":1}, \
                       12 transaction {\"shop\":1}, 13 transaction {\"shop\":2}, 14 transaction {\"shop\":5}";
    assert_eq!(text(&mut main, kinds), log_of_main);
    assert!(fs::read(log.join(NAME)).unwrap().starts_with(&fixture), "reading has changed the log");

    main.run("UPDATE shop SET price = 0 WHERE id = 6; DELETE FROM shop WHERE id = 2").unwrap();
    assert_eq!(text(&mut main, "SELECT maniac_head()"), "16");
    // What older builds wrote stays as they wrote it.
    assert_eq!(fs::read(log.join(NAME)).unwrap(), fixture);
    let segments: Vec<_> = fs::read_dir(&log).unwrap().map(|file| file.unwrap().path()).collect();
    let newest = segments.iter().max().unwrap();
    assert!(segments.len() == 2 && newest.ends_with("000000000000000f.wals"), "{segments:?}");
    assert_eq!(fs::read(newest).unwrap()[4], 2, "the format of {newest:?}");

    let last = "3 table 100.9, 4 shelf 71.0, 5 rug 16.0, 6 vase 0.0";
    drop(main);
    fs::remove_file(directory.path().join("shop.maniac/HEAD")).unwrap();
    let mut main = open("");
    assert_eq!(text(&mut main, shop), last);
    assert_eq!(text(&mut main, "PRAGMA integrity_check"), "ok");
    assert_eq!(text(&mut open("&at=14"), shop), first);
    let changes = text(&mut main, "SELECT version, op, old FROM maniac_changes(12, 16) WHERE op = 'DELETE'");
    assert_eq!(
        changes,
        "13 DELETE {\"id\":1,\"name\":\"lamp\",\"price\":12.5}, 16 DELETE {\"id\":2,\"name\":\"chair\",\"price\":42.0}"
    );

    let mut duckdb = Session::new(Kind::Duckdb, &tools, directory.path());
    duckdb.run("CALL maniac_attach('shop.maniac')").unwrap();
    assert_eq!(text(&mut duckdb, "SELECT id, name, price FROM shop.shop ORDER BY id"), last);

    // Once its pages are checkpointed, nothing of format 1 is left.
    main.run("SELECT maniac_retain(0), maniac_gc()").unwrap();
    assert!(!log.join(NAME).exists());
    assert_eq!(text(&mut main, "SELECT count(*) FROM maniac_fsck"), "0");
    assert_eq!(text(&mut open(""), shop), last);
    assert_eq!(text(&mut open("&branch=dev"), shop), "2 chair 41.0, 3 table 99.9, 4 shelf 70.0");
    assert_eq!(text(&mut open("&branch=older"), "SELECT count(*) FROM shop"), "3");
}

fn copy(from: &Path, to: &Path) {
    fs::create_dir_all(to).unwrap();
    for file in fs::read_dir(from).unwrap().map(Result::unwrap) {
        let destination = to.join(file.file_name());
        if file.path().is_dir() {
            copy(&file.path(), &destination);
        } else {
            fs::copy(file.path(), destination).unwrap();
        }
    }
}

#[test]
fn an_older_encrypted_store_opens_and_gets_another_key() {
    let tools = Tools::find();
    let directory = tempfile::tempdir().unwrap();
    copy(&Path::new(env!("CARGO_MANIFEST_DIR")).join("fixtures/encrypted"), &directory.path().join("shop.maniac"));
    let (old, new) = ("ab".repeat(32), "cd".repeat(32));
    fs::write(directory.path().join("old"), &old).unwrap();
    fs::write(directory.path().join("new"), &new).unwrap();
    let open = |key: &str, parameters: &str| {
        let mut session = Session::new(Kind::Sqlite, &tools, directory.path());
        session.open(&format!("file:shop.maniac?vfs=maniac&keyfile={key}{parameters}")).map(|_| session)
    };
    let shop = "SELECT id, name, price FROM shop ORDER BY id";
    let shown = |key: &str| {
        let mut texts = ["", "&at=opening", "&branch=dev"].map(|at| text(&mut open(key, at).unwrap(), shop)).to_vec();
        texts.push(text(&mut open(key, "").unwrap(), "SELECT * FROM maniac_fsck"));
        texts
    };
    let expected = [
        "2 chair 42.0, 3 table 100.9, 4 shelf 70.0",
        "1 lamp 12.5, 2 chair 41.0, 3 table 99.9",
        "1 lamp 13.5, 2 chair 42.0, 3 table 0.0",
        "",
    ];
    assert_eq!(shown("old"), expected);

    let mut main = open("old", "").unwrap();
    main.run("INSERT INTO filler VALUES (7, 'seven')").unwrap();
    main.run(&format!("SELECT maniac_rekey('{new}')")).unwrap();
    main.run("SELECT maniac_compress('lz4'), maniac_checkpoint()").unwrap();
    assert_eq!(text(&mut main, "SELECT older_key_bytes FROM maniac_store"), "0");
    drop(main);
    assert!(open("old", "").is_err());
    assert_eq!(shown("new"), expected);
    let mut duckdb = Session::new(Kind::Duckdb, &tools, directory.path());
    duckdb.run("CALL maniac_attach('shop.maniac', keyfile := 'new')").unwrap();
    assert_eq!(text(&mut duckdb, "SELECT id, name, price FROM shop.shop ORDER BY id"), expected[0]);
}

/// A checkpoint, and the log after it in the root.
#[test]
fn a_bucket_of_format_1_is_restored_and_continues() {
    restore_and_continue("fixtures/bucket");
}

/// The same store, with a piece of the log after the checkpoint.
#[test]
fn a_bucket_of_format_2_is_restored_and_continues() {
    restore_and_continue("fixtures/bucket-2");
}

fn restore_and_continue(fixture: &str) {
    let (tools, directory) = (Tools::find(), tempfile::tempdir().unwrap());
    let directory = directory.path();
    copy(&Path::new(env!("CARGO_MANIFEST_DIR")).join(fixture), &directory.join("bucket"));
    let url = format!("file://{}/bucket", directory.display());
    let mut session = Session::new(Kind::Sqlite, &tools, directory);
    let newest = "1 lamp 1.0, 2 chair 41.0, 3 table 99.9, 4 shelf 70.0";
    let four = "1 lamp 12.5, 2 chair 41.0, 3 table 99.9, 4 shelf 70.0";
    for (name, at, fetch, expected) in
        [("a", "NULL", "now", newest), ("b", "NULL", "on_demand", newest), ("c", "'four'", "now", four)]
    {
        let options = format!(r#"{{"fetch": "{fetch}"}}"#);
        text(&mut session, &format!("SELECT maniac_restore('{url}', '{name}.maniac', {at}, '{options}')"));
        let mut restored = Session::new(Kind::Sqlite, &tools, directory);
        restored.open(&format!("file:{name}.maniac?vfs=maniac")).unwrap();
        assert_eq!(text(&mut restored, "SELECT * FROM shop"), expected, "{name}");
        assert_eq!(text(&mut restored, "SELECT name FROM maniac_branches ORDER BY name"), "dev, main");
    }
    session.open(&format!("file:{url}?vfs=maniac&mode=ro")).unwrap();
    assert_eq!(text(&mut session, "SELECT * FROM shop"), newest);

    let mut writer = Session::new(Kind::Sqlite, &tools, directory);
    writer.open("file:a.maniac?vfs=maniac").unwrap();
    text(
        &mut writer,
        &format!("SELECT maniac_remote('{url}'); DELETE FROM shop WHERE id > 1; SELECT maniac_wait_remote()"),
    );
    text(&mut writer, &format!("SELECT maniac_restore('{url}', 'd.maniac')"));
    session.open("file:d.maniac?vfs=maniac").unwrap();
    assert_eq!(text(&mut session, "SELECT * FROM shop"), "1 lamp 1.0");
}

#[test]
fn a_store_a_bucket_and_mirrors_of_79f61ba7_open_and_continue() {
    open_and_continue("79f61ba7");
}

#[test]
fn smoke_a_store_a_bucket_and_mirrors_of_0_1_0_open_and_continue() {
    open_and_continue("0.1.0");
}

/// `fixtures/write.sh` shows how the archive of a build was written.
fn open_and_continue(build: &str) {
    const ORDERS: &str = "SELECT id, cents FROM orders";
    let (tools, directory) = (Tools::find(), tempfile::tempdir().unwrap());
    let directory = directory.path();
    let archive = format!("{}/fixtures/{build}.tar.gz", env!("CARGO_MANIFEST_DIR"));
    assert!(Command::new("tar").args(["-xzf", &archive]).current_dir(directory).status().unwrap().success());
    let url = format!("file://{}/bucket", directory.display());
    let open = |store: &str, parameters: &str| {
        let mut session = Session::new(Kind::Sqlite, &tools, directory);
        session.open(&format!("file:{store}?vfs=maniac{parameters}")).unwrap();
        session
    };

    let mut main = open("shop.maniac", "");
    text(&mut main, &format!("SELECT maniac_restore('{url}', 'restored.maniac')"));
    for store in ["shop.maniac", "restored.maniac"] {
        assert_eq!(text(&mut open(store, ""), ORDERS), "1 1250, 2 4200, 3 1300, 4 1600");
        assert_eq!(text(&mut open(store, "&at=opening"), ORDERS), "1 1250, 2 4100");
        assert_eq!(text(&mut open(store, "&branch=dev"), ORDERS), "2 4100");
        assert_eq!(text(&mut open(store, ""), "SELECT * FROM maniac_fsck"), "");
    }
    text(&mut main, &format!("SELECT maniac_remote('{url}'); SELECT maniac_merge('dev'); SELECT maniac_wait_remote()"));
    assert_eq!(text(&mut open(&url, "&mode=ro"), ORDERS), "2 4200, 3 1300, 4 1600");

    for (parameter, file) in [("database", "native.duckdb"), ("lake", "ducklake:lake.ducklake")] {
        let mut duckdb = Session::new(Kind::Duckdb, &tools, directory);
        let mut run = |sql: &str| text(&mut duckdb, sql);
        run(&format!("LOAD '{}'; ATTACH '{file}' AS old", tools.ducklake.display()));
        run(&format!("CALL maniac_attach('shop.maniac', {parameter} := 'old'); CALL maniac_wait('shop')"));
        assert_eq!(run("SELECT id, euros FROM old.shop.orders ORDER BY id"), "2 42, 3 13, 4 16", "{file}");
        assert_eq!(run("SELECT item, cents::INT FROM old.shop.sales ORDER BY item"), "chair 4200, lamp 1300, rug 1600");
        // A new initial load would not have the earlier price.
        assert_eq!(run("SELECT cents FROM old.shop.past WHERE id = 2 ORDER BY from_version"), "4100, 4200");
        assert_eq!(run("SELECT errors FROM maniac_status()"), "0", "{file}");
    }
}
