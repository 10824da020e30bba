//! Stores that are restored at once and have most of their pages in a bucket: they show what whole
//! ones do, take what is written to them, and bear that they are killed and corrupted while pages
//! arrive over a network that fails.
//!
//! `MANIAC_SEED` sets the first case, `MANIAC_CASES` how many there are, `MANIAC_STEPS` how long
//! each is.

use std::fs;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use maniac_sql_tests::dice::Dice;
use maniac_sql_tests::faulty::Proxy;
use maniac_sql_tests::{Kind, Session, Tools, Value, lakes, number};

fn rows(session: &mut Session, sql: &str) -> Vec<Vec<Value>> {
    session
        .run(sql)
        .unwrap_or_else(|error| panic!("{sql}: {error}"))
}

fn open(tools: &Tools, directory: &Path, name: &str) -> Session {
    let mut session = Session::new(Kind::Sqlite, tools, directory);
    session.open(name).unwrap();
    session
}

const STORE: &str = "file:part.maniac?vfs=maniac";

/// Puts a store into a bucket, which has its log only after the newest checkpoint.
fn upload(tools: &Tools, directory: &Path, url: &str) -> i64 {
    let mut writer = open(tools, directory, "file:shop.maniac?vfs=maniac");
    rows(
        &mut writer,
        "CREATE TABLE t(n INTEGER PRIMARY KEY, x, y); CREATE INDEX by_y ON t(y); SELECT maniac_retain(0); \
         INSERT INTO t(x, y) WITH RECURSIVE g(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM g WHERE i < 20000) \
           SELECT randomblob(300 + i % 1000), i * 7919 % 20011 FROM g; \
         SELECT maniac_branch_create('dev'); SELECT maniac_gc();",
    );
    rows(
        &mut writer,
        &format!("SELECT maniac_remote('{url}'); UPDATE t SET y = 0 WHERE n % 5000 = 0"),
    );
    match &rows(&mut writer, "SELECT maniac_wait_remote()")[0][0] {
        Value::Integer(version) => version.parse().unwrap(),
        other => panic!("{other:?}"),
    }
}

/// Writes an AWS profile with this endpoint, which the processes in `directory` use.
fn write_aws_profile(directory: &Path, endpoint: &str) {
    fs::create_dir_all(directory.join(".aws")).unwrap();
    let text = format!(
        "[default]\nregion = us-east-1\nendpoint_url = http://{endpoint}\naws_access_key_id = test\n\
         aws_secret_access_key = test\n"
    );
    fs::write(directory.join(".aws/config"), text).unwrap();
}

/// Returns the files of a directory whose names end with `end`.
fn files(directory: &Path, end: &str) -> Vec<PathBuf> {
    let names = fs::read_dir(directory)
        .unwrap()
        .map(|name| name.unwrap().path());
    names
        .filter(|path| path.to_string_lossy().ends_with(end))
        .collect()
}

/// Zeroes a range of a partial pack or of its table, as a power failure might.
fn corrupt(chunks: &Path, dice: &mut Dice) {
    let files = files(chunks, if dice.chance(50) { ".part" } else { ".blocks" });
    let Some(path) = files.first() else { return };
    let file = fs::File::options().write(true).open(path).unwrap();
    let length = file.metadata().unwrap().len();
    // After the table's header, which is on disk when the store is there.
    let at = 32 + dice.below(length - 32);
    let zeroes = vec![0; dice.below(100_000).min(length - at) as usize];
    file.write_all_at(&zeroes, at).unwrap();
}

#[test]
fn smoke_partial_stores_match_complete_ones() {
    let first = number("MANIAC_SEED", 1);
    let cases = number("MANIAC_CASES", 1);
    let steps = number("MANIAC_STEPS", 60);
    let tools = Tools::find();
    let (server, bucket) = lakes::s3().unwrap();
    for seed in first..first + cases {
        println!(
            "partial_stores: MANIAC_SEED={seed} MANIAC_CASES=1 MANIAC_STEPS={steps} runs this case alone"
        );
        let mut dice = Dice::seeded(seed);
        let directory = tempfile::tempdir().unwrap();
        let directory = directory.path();
        let proxy = Proxy::before(server, seed).unwrap();
        write_aws_profile(directory, &proxy.address);
        let url = format!("s3://{bucket}/partial/{}-{seed}", std::process::id());
        let version = upload(&tools, directory, &url);

        // Restore one store completely, and one without its packs.
        let mut whole = open(&tools, directory, ":memory:");
        let restored = format!("SELECT maniac_restore('{url}', 'whole.maniac')");
        assert_eq!(
            rows(&mut whole, &restored)[0][0].to_string(),
            version.to_string()
        );
        whole.open("file:whole.maniac?vfs=maniac").unwrap();
        let mut part = open(&tools, directory, ":memory:");
        let fetch = *dice.pick(&["on_demand", "background"]);
        rows(
            &mut part,
            &format!(
                "SELECT maniac_restore('{url}', 'part.maniac', NULL, '{{\"fetch\": \"{fetch}\"}}')"
            ),
        );
        let chunks = directory.join("part.maniac/chunks");
        assert!(files(&chunks, ".pack").is_empty(), "{fetch}");
        assert!(!files(&chunks, ".part").is_empty(), "{fetch}");
        proxy.fail(15);
        part.open(STORE).unwrap();

        // Both answer alike, while the partial one is killed and corrupted.
        for _ in 0..steps {
            let n = dice.below(20_000);
            let y = dice.below(20_011);
            let sql = match dice.below(12) {
                0 => {
                    // In the middle of its work.
                    part.send("SELECT sum(length(x)), max(hex(x)) FROM t WHERE n > 5000")
                        .unwrap();
                    std::thread::sleep(std::time::Duration::from_millis(dice.below(100)));
                    part.kill().unwrap();
                    continue;
                }
                1 => {
                    part.exit().unwrap();
                    corrupt(&chunks, &mut dice);
                    continue;
                }
                2 => format!(
                    "UPDATE t SET x = hex({y}) WHERE n BETWEEN {n} AND {}",
                    n + dice.below(50)
                ),
                3 => format!("DELETE FROM t WHERE y = {y}"),
                4 => "SELECT maniac_checkpoint() > 0".to_owned(),
                5 => format!(
                    "SELECT count(*), sum(length(x)) FROM t WHERE n BETWEEN {n} AND {}",
                    n + 3000
                ),
                6 => format!("SELECT max(hex(x)) FROM t WHERE y > {y}"),
                _ => format!("SELECT n, hex(x) FROM t WHERE n = {n} OR y = {y} ORDER BY n"),
            };
            assert_eq!(rows(&mut part, &sql), rows(&mut whole, &sql), "{sql}");
        }

        rows(&mut part, "SELECT maniac_fetch()");
        assert!(files(&chunks, ".part").is_empty());
        assert!(!directory.join("part.maniac/ORIGIN").exists());
        proxy.end_faults();

        // From here on, it needs no bucket.
        drop(proxy);
        part.exit().unwrap();
        assert_eq!(
            rows(
                &mut part,
                "SELECT * FROM maniac_fsck; PRAGMA integrity_check"
            )[0][0]
                .to_string(),
            "ok"
        );
        let all = "SELECT n, y, hex(x) FROM t ORDER BY n";
        assert_eq!(rows(&mut part, all), rows(&mut whole, all));
    }
}

#[test]
fn a_read_that_fails_names_the_bucket() {
    let tools = Tools::find();
    let directory = tempfile::tempdir().unwrap();
    let directory = directory.path();
    let url = format!("file://{}/bucket", directory.display());
    upload(&tools, directory, &url);
    let mut part = open(&tools, directory, ":memory:");
    rows(
        &mut part,
        &format!(
            "SELECT maniac_restore('{url}', 'part.maniac', NULL, '{{\"fetch\": \"on_demand\"}}')"
        ),
    );
    part.open(STORE).unwrap();

    fs::rename(directory.join("bucket"), directory.join("away")).unwrap();
    let error = part
        .run("SELECT sum(length(x)) FROM t")
        .unwrap_err()
        .to_string();
    assert!(error.contains("disk I/O error"), "{error}");
    let reason = rows(&mut part, "SELECT maniac_last_error()")[0][0].to_string();
    assert!(reason.contains(&url), "{reason}");
    assert!(reason.contains("the object does not exist"), "{reason}");

    // And continues when the bucket is back.
    fs::rename(directory.join("away"), directory.join("bucket")).unwrap();
    assert_eq!(
        rows(&mut part, "SELECT count(*) FROM t WHERE length(x) > 0")[0][0].to_string(),
        "20000"
    );
}

/// The orphans of a killed upload are removed, and unrelated objects are kept.
#[test]
fn orphans_go_after_an_hour() {
    let tools = Tools::find();
    let directory = tempfile::tempdir().unwrap();
    let directory = directory.path();
    upload(
        &tools,
        directory,
        &format!("file://{}/bucket", directory.display()),
    );
    let put = |name: &str, hours: u64| {
        let path = directory.join("bucket").join(name);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(&path, "abc").unwrap();
        let written = std::time::SystemTime::now() - std::time::Duration::from_secs(hours * 3600);
        fs::File::options()
            .write(true)
            .open(path)
            .unwrap()
            .set_modified(written)
            .unwrap();
    };
    put("chunks/00000009-0000000000000001.pack", 2);
    put("chunks/0000000a-0000000000000001.pack", 0);
    put("notes/mine.txt", 2);
    let mut writer = open(&tools, directory, "file:shop.maniac?vfs=maniac");

    // A dry run names the old orphan, and removes nothing.
    let garbage = r#"{"bytes":3,"objects":["chunks/00000009-0000000000000001.pack"]}"#;
    assert_eq!(
        rows(&mut writer, "SELECT maniac_gc_remote('dry run')")[0][0].to_string(),
        garbage
    );
    assert_eq!(
        files(&directory.join("bucket/chunks"), "0000000000000001.pack").len(),
        2
    );

    // A real run removes only that one.
    assert_eq!(
        rows(&mut writer, "SELECT maniac_gc_remote()")[0][0].to_string(),
        garbage
    );
    assert_eq!(
        files(&directory.join("bucket/chunks"), "0000000000000001.pack").len(),
        1
    );
    assert!(directory.join("bucket/notes/mine.txt").exists());
    let none = r#"{"bytes":0,"objects":[]}"#;
    assert_eq!(
        rows(&mut writer, "SELECT maniac_gc_remote('dry run')")[0][0].to_string(),
        none
    );
}
