//! A bucket is complete after a clean shutdown, and neither its server nor its objects are trusted.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::process::Command;

use maniac_sql_tests::bucket::Bucket;
use maniac_sql_tests::cluster::{Node, STEADY, cluster_of};
use maniac_sql_tests::{Expect, Kind, Session, Tools};

const COUNT: &str = "SELECT count(*) FROM t";

fn insert(rows: u32) -> String {
    format!("INSERT INTO t(x) SELECT randomblob(3000) FROM generate_series(1, {rows})")
}

fn open(directory: &Path, store: &str) -> Session {
    let mut session = Session::new(Kind::Sqlite, &Tools::find(), directory);
    session.open(&format!("file:{store}?vfs=maniac")).unwrap();
    session
}

/// Sets a folder as the bucket. Only waiting and closing upload to it.
fn connect(directory: &Path) -> String {
    let url = format!("file://{}/bucket", directory.display());
    format!(
        r#"SELECT maniac_remote('{url}', '{{"upload_interval": "1h"}}'); SELECT maniac_wait_remote()"#
    )
}

/// Restores the folder's bucket into a new store, and opens that.
fn restore(directory: &Path) -> Session {
    open(directory, ":memory:").text(&format!(
        "SELECT maniac_restore('file://{}/bucket', 'restored')",
        directory.display()
    ));
    open(directory, "restored")
}

#[test]
fn closing_beside_a_checkpoint_uploads_a_large_load() {
    let directory = tempfile::tempdir().unwrap();
    let mut writer = open(directory.path(), "store");

    writer.text(&format!(
        "CREATE TABLE t(x); {}; {}",
        connect(directory.path()),
        insert(18_000)
    ));
    writer.exit().unwrap();

    assert_eq!(restore(directory.path()).text(COUNT), "18000");
}

#[test]
fn after_a_rekey_and_a_close_the_bucket_needs_only_the_new_key() {
    let directory = tempfile::tempdir().unwrap();
    let directory = directory.path();
    let new_key = "cd".repeat(32);
    let mut session = Session::new(Kind::Sqlite, &Tools::find(), directory);
    session.set_variable("MANIAC_KEY", &"ab".repeat(32));
    session.open("file:store?vfs=maniac").unwrap();

    session.text(&format!(
        "CREATE TABLE t(x); {}; {}; SELECT maniac_rekey('{new_key}')",
        insert(1000),
        connect(directory)
    ));
    session.exit().unwrap();

    open(directory, ":memory:").text(&format!(
        "SELECT maniac_restore('file://{}/bucket', 'restored')",
        directory.display()
    ));
    let mut reader = Session::new(Kind::Sqlite, &Tools::find(), directory);
    reader.set_variable("MANIAC_KEY", &new_key);
    reader.open("file:restored?vfs=maniac").unwrap();
    assert_eq!(reader.text(COUNT), "1000");
}

#[test]
fn processes_that_close_at_once_leave_the_bucket_complete() {
    let directory = tempfile::tempdir().unwrap();
    let mut writers = [(); 4].map(|()| open(directory.path(), "store"));
    writers[0].text(&format!("CREATE TABLE t(x); {}", connect(directory.path())));

    std::thread::scope(|scope| {
        for writer in &mut writers {
            scope.spawn(|| {
                writer.text(&format!("PRAGMA busy_timeout = 100000; {}", insert(500)));
                writer.exit().unwrap();
            });
        }
    });

    assert_eq!(restore(directory.path()).text(COUNT), "2000");
}

#[test]
fn a_leader_that_joined_later_uploads_even_if_it_closes_last() {
    let directory = tempfile::tempdir().unwrap();
    let directory = directory.path();
    let mut nodes = cluster_of(2, directory, "SELECT 1", STEADY);
    nodes[1].text(&connect(directory));
    let mut late = Node::new(&Tools::find(), directory, 3);
    late.try_start(Some(&nodes[0].address), STEADY).unwrap();
    nodes[0].text(&format!(
        "SELECT maniac_cluster_add(3, '{}'), maniac_cluster_transfer_leader(3)",
        late.address
    ));

    late.insert(1);
    late.comes_to("SELECT maniac_wait_remote() > 0");
    late.insert(2);
    for node in nodes.iter_mut() {
        node.session.exit().unwrap();
    }
    late.session.exit().unwrap();

    assert_eq!(restore(directory).text(COUNT), "2");
}

#[test]
fn waiting_and_closing_report_a_silent_bucket() {
    let bucket = Bucket::new("silent");
    let mut writer = bucket.open("store", "");
    writer.text(&format!(
        "CREATE TABLE t(x); {}; SELECT maniac_wait_remote()",
        bucket.connect()
    ));

    bucket.proxy.stall("/", 0);
    writer.text(&insert(1));
    writer.refuses(
        "SELECT maniac_wait_remote(NULL, '100 ms')",
        "versions up to 1, but not version 2: the timeout",
    );
    let printed = writer.exit().unwrap_err().to_string();
    assert!(
        printed.contains("but not version 2: the bucket does not answer"),
        "{printed}"
    );

    let mut monitor = Session::new(Kind::Duckdb, &Tools::find(), bucket.home());
    monitor.set_clock("+1h");
    assert_eq!(
        monitor.text("SELECT count(last_error) FROM maniac_remote('store')"),
        "1"
    );
}

#[test]
fn transfers_may_take_longer_than_the_timeouts() {
    let bucket = Bucket::new("slow");
    let mut writer = bucket.open("store", "");
    let url = &bucket.url;
    let options = r#"{"timeout": "4s"}"#;
    writer.text(&format!(
        "CREATE TABLE t(x); SELECT maniac_remote('{url}', '{options}')"
    ));

    bucket.proxy.throttle(125_000);
    writer.text(&insert(130));
    writer.exit().unwrap();
    bucket.proxy.requests();

    writer.text(&format!(
        "SELECT maniac_restore('{url}', 'restored', NULL, '{options}')"
    ));

    assert_eq!(
        bucket
            .proxy
            .requests()
            .iter()
            .filter(|request| request.contains("/log/"))
            .count(),
        1
    );
    assert_eq!(bucket.open("restored", "").text(COUNT), "130");
}

#[test]
fn a_server_that_ignores_conditions_or_ranges_is_refused() {
    for (header, message) in [
        ("if-match", "ignores If-Match"),
        ("if-none-match", "ignores If-None-Match"),
        ("range", "a range"),
    ] {
        let bucket = Bucket::new(header);
        bucket.proxy.hide_header(header);
        let mut writer = bucket.open("store", "");

        writer.refuses(&bucket.connect(), message);
        assert_eq!(writer.text("SELECT count(*) FROM maniac_remote"), "0");
    }
}

#[test]
fn a_single_writer_needs_no_conditions_and_notices_another_one() {
    let bucket = Bucket::new("single");
    bucket.proxy.hide_header("if-match");
    let url = &bucket.url;
    let options = r#"'{"single_writer": true}'"#;
    let connect = format!("SELECT maniac_remote('{url}', {options})");
    let commit = |rows| format!("{}; SELECT maniac_wait_remote()", insert(rows));
    let is_last = format!("SELECT _maniac_remote_last_writer('{url}', 'first')");
    let mut first = bucket.open("first", "");

    // Operations that need conditional writes are refused.
    first.refuses(
        &format!("SELECT maniac_remote_probe('{url}')"),
        "single_writer",
    );
    first.refuses(
        &format!("SELECT _maniac_remote_lease('{url}', 'first', 'request', {options})"),
        "a handover",
    );

    // Uploads work, and the first writer notices when a second one has taken over.
    first.text(&format!("CREATE TABLE t(x); {connect}; {}", commit(1)));
    assert_eq!(first.text(&is_last), "1");
    bucket
        .restore("second", "")
        .text(&format!("{connect}; {}", commit(2)));
    assert_eq!(first.text(&is_last), "0");
    first.refuses(&commit(4), "has taken over");
    first.refuses("SELECT maniac_remote_verify('quick')", "has taken over");
    assert_eq!(bucket.restore("third", "").text(COUNT), "3");
}

#[test]
fn a_corrupt_log_or_pack_is_not_uploaded() {
    // The bytes would go to the root, to a log object, and to a pack.
    let prune = "SELECT maniac_retain(0); SELECT maniac_gc()";
    for (folder, later) in [
        ("log", insert(1)),
        ("log", insert(100)),
        ("chunks", prune.into()),
    ] {
        let directory = tempfile::tempdir().unwrap();
        let directory = directory.path();
        let marker = b"a-marker";
        let mut writer = open(directory, "store");
        writer.text(&format!(
            "CREATE TABLE t(x); CREATE TABLE cold AS SELECT 'a-' || 'marker' AS x; {later}"
        ));

        // Damage the file that contains the marker.
        for file in std::fs::read_dir(directory.join("store").join(folder)).unwrap() {
            let path = file.unwrap().path();
            let bytes = std::fs::read(&path).unwrap_or_default();
            if let Some(at) = bytes
                .windows(marker.len())
                .position(|bytes| bytes == marker)
            {
                File::options()
                    .write(true)
                    .open(path)
                    .unwrap()
                    .write_all_at(b"e", at as u64)
                    .unwrap();
            }
        }

        writer.refuses(&connect(directory), "the local store cannot be uploaded");
        let status = writer.text("SELECT store_corruption FROM maniac_remote WHERE version = 0");
        assert!(status.contains(&format!("store/{folder}/")), "{status}");
        writer.kill().unwrap();
    }
}

#[test]
fn an_idle_writer_repairs_its_bucket_after_a_day() {
    let directory = tempfile::tempdir().unwrap();
    let mut writer = open(directory.path(), "store");
    let directory = directory.path();
    writer.text(&format!(
        "CREATE TABLE t(x); {}; {}",
        insert(100),
        connect(directory)
    ));

    std::fs::remove_dir_all(directory.join("bucket/log")).unwrap();
    writer.refuses("SELECT maniac_gc_remote('dry run')", "it is missing");

    writer.kill().unwrap();
    writer.set_clock("+25h");
    writer.comes_to("SELECT last_error IS NULL FROM maniac_remote");
    assert_eq!(restore(directory).text(COUNT), "100");
}

#[test]
fn verify_repairs_missing_and_corrupt_objects() {
    let corrupt = |files| {
        format!(
            "for f in {files}; do echo corrupt | dd of=$f bs=1 seek=20 conv=notrunc status=none; done"
        )
    };
    let objects = ["log/*/*", "chunks/*", "catalog/*", "index/*", "root"];
    let corruptions = objects
        .iter()
        .flat_map(|files| [format!("rm {files}"), corrupt(files)])
        .chain(["rm -r *".into()]);
    for corruption in corruptions {
        // After the second gc, the store no longer has the files that it has uploaded.
        for later in [
            "SELECT 1",
            "UPDATE t SET x = 1; SELECT maniac_wait_remote(); SELECT maniac_gc()",
        ] {
            let directory = tempfile::tempdir().unwrap();
            let directory = directory.path();
            let rows = insert(100);
            let mut writer = open(directory, "store");
            writer.text(&format!(
                "CREATE TABLE t(x); {rows}; SELECT maniac_retain(0); SELECT maniac_gc(); {rows}"
            ));
            writer.text(&format!(
                "{}; {later}; SELECT maniac_wait_remote()",
                connect(directory)
            ));
            let repaired = "SELECT json_array_length(maniac_remote_verify(), '$.repaired') > 0";
            assert_eq!(writer.text(repaired), "0");

            // Damage the bucket. A dry run of its garbage collection notices missing objects.
            let mut shell = Command::new("sh");
            assert!(
                shell
                    .args(["-ec", &corruption])
                    .current_dir(directory.join("bucket"))
                    .status()
                    .unwrap()
                    .success()
            );
            if corruption.starts_with("rm") {
                writer.refuses("SELECT maniac_gc_remote('dry run')", "/bucket");
                writer.refuses("SELECT maniac_wait_remote()", "/bucket");
                assert_eq!(
                    writer.text("SELECT count(last_error) FROM maniac_remote"),
                    "1"
                );
            }

            // One verification repairs the bucket, and uploads continue.
            assert_eq!(
                writer.text(&format!("{repaired}; {repaired}")),
                "1|0",
                "{corruption}; {later}"
            );
            writer.text(&format!("{rows}; SELECT maniac_wait_remote()"));
            assert_eq!(writer.text("SELECT last_error FROM maniac_remote"), "NULL");
            assert_eq!(
                restore(directory).text(&format!("{COUNT}; PRAGMA integrity_check")),
                "300|ok",
                "{corruption}"
            );
        }
    }
}

#[test]
fn closing_a_moved_store_reports_what_was_not_uploaded() {
    let bucket = Bucket::new("moved");
    let mut writer = bucket.open("shop", "");
    let connect = bucket.connect().replace("20ms", "1h");
    writer.text(&format!(
        "CREATE TABLE t(x); {connect}; SELECT maniac_wait_remote()"
    ));
    writer.text("INSERT INTO t VALUES (1)");

    std::fs::rename(bucket.home().join("shop"), bucket.home().join("moved")).unwrap();
    let error = writer.exit().unwrap_err().to_string();

    assert!(
        error.contains("was moved or deleted while it was open"),
        "{error}"
    );

    bucket.open("moved", "").text("SELECT maniac_wait_remote()");
    assert_eq!(
        bucket
            .restore("restored", "")
            .text("SELECT count(*) FROM t"),
        "1"
    );
}
