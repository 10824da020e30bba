//! Tests the requests to a bucket, its garbage collection, and the handling of secrets.

use std::process::Command;
use std::time::{Duration, Instant};

use maniac_sql_tests::bucket::Bucket;
use maniac_sql_tests::dice::strided;
use maniac_sql_tests::faulty::REPEATED_SECRET as SECRET;
use maniac_sql_tests::{Expect, Kind, Session, Tools};

const COMMIT: &str = "INSERT INTO t VALUES (1); SELECT maniac_wait_remote()";
const ROWS: &str = "SELECT count(*), sum(length(x)) FROM t";

/// Creates a store, runs `sql` in it, and uploads one more commit to the bucket.
fn writer(bucket: &Bucket, sql: &str) -> Session {
    let mut writer = bucket.open("shop.maniac", "");
    writer.text(&format!(
        "CREATE TABLE t(x); {sql}; {}; {COMMIT}",
        bucket.connect()
    ));
    writer
}

/// Counts the requests that contain `word`, which must be in lower case.
fn count(requests: &[String], word: &str) -> usize {
    requests
        .iter()
        .filter(|request| request.to_lowercase().contains(word))
        .count()
}

#[test]
fn a_commit_takes_one_request_and_an_idle_store_none() {
    let bucket = Bucket::new("cheap");
    let mut writer = writer(&bucket, "SELECT 1");
    assert_eq!(
        count(&bucket.proxy.requests(), "list"),
        3,
        "the probe, the search for a history without a root, and the count of diverged histories"
    );

    for _ in 0..10 {
        writer.text(COMMIT);
    }
    std::thread::sleep(Duration::from_secs(1));
    writer.exit().unwrap();
    writer.text(ROWS);
    std::thread::sleep(Duration::from_secs(1));

    assert_eq!(
        bucket.proxy.requests(),
        vec![format!("PUT {}/root", &bucket.url["s3:/".len()..]); 10]
    );
}

#[test]
fn the_backlog_shows_while_the_bucket_refuses() {
    let bucket = Bucket::new("away");
    let mut writer = writer(&bucket, "SELECT maniac_retain(0)");

    bucket.proxy.forbid(Some("/"));
    writer.text(
        "INSERT INTO t VALUES (randomblob(100000)); INSERT INTO t VALUES (2); SELECT maniac_gc()",
    );
    writer.comes_to(
        "SELECT lag_versions >= 2 AND lag_bytes > 100000 AND lag_ms > 0 AND failures > 1 \
         AND last_error LIKE '%AccessDenied%' FROM maniac_remote",
    );

    bucket.proxy.forbid(None);
    writer.comes_to(
        "SELECT lag_versions + lag_bytes + lag_ms = 0 AND last_error IS NULL FROM maniac_remote",
    );

    // The intermediate versions were retained until they were uploaded.
    assert_eq!(
        writer.text(&format!(
            "SELECT maniac_restore('{}', 'between.maniac', 4)",
            bucket.url
        )),
        "4"
    );
}

/// Continues in a new process whose clock is `hours` ahead.
fn later(writer: &mut Session, hours: u32) {
    if writer.process_id().is_some() {
        writer.kill().unwrap();
    }
    writer.set_clock(&format!("+{hours}h"));
}

/// Returns a writer whose bucket has had garbage for more than an hour, but never much log.
fn with_garbage(bucket: &Bucket) -> Session {
    let mut writer = writer(
        bucket,
        "SELECT maniac_retain('0s'); INSERT INTO t VALUES (randomblob(300000))",
    );
    later(&mut writer, 2);
    writer.text(&format!(
        "{COMMIT}; SELECT maniac_gc(); {COMMIT}; SELECT maniac_gc(); {COMMIT}"
    ));
    later(&mut writer, 4);
    assert!(has_first_log(&mut writer));
    bucket.proxy.requests();
    writer
}

/// Returns whether the bucket's first log is among the objects that are due for removal.
fn has_first_log(writer: &mut Session) -> bool {
    writer
        .text("SELECT maniac_gc_remote('dry run')")
        .contains("log/0000000000000001/")
}

#[test]
fn expired_objects_are_deleted_if_permitted() {
    let bucket = Bucket::new("expired");
    let mut writer = with_garbage(&bucket);

    // If deletions are forbidden, that is a warning, and uploads continue.
    bucket.proxy.forbid(Some("delete"));
    for _ in 0..3 {
        writer.text(COMMIT);
    }
    assert!(
        writer
            .text("SELECT warning FROM maniac_remote WHERE last_error IS NULL")
            .contains("removing")
    );
    assert_eq!(
        count(&bucket.proxy.requests(), "delete"),
        1,
        "it is tried once an hour"
    );
    assert!(has_first_log(&mut writer));

    // Once they are permitted, the garbage is removed.
    bucket.proxy.forbid(None);
    later(&mut writer, 6);
    writer.text(COMMIT);
    assert!(!has_first_log(&mut writer));
    assert_eq!(
        bucket.restore("again.maniac", "").text(ROWS),
        writer.text(ROWS)
    );
}

#[test]
fn a_replaced_history_expires_with_the_retention() {
    let bucket = Bucket::new("replaced");
    let mut first = writer(
        &bucket,
        "SELECT maniac_retain('3 hours'); INSERT INTO t VALUES (randomblob(300000))",
    );
    let mut second = bucket.restore("second.maniac", "");
    first.text(COMMIT);

    second.text(&format!(
        "SELECT maniac_remote('{}', NULL, 'replace')",
        bucket.url
    ));

    for (hours, histories) in [(2, "2"), (5, "1")] {
        later(&mut second, hours);
        second.text(COMMIT);
        assert_eq!(
            second.text(&format!(
                "SELECT json_array_length(_maniac_remote_histories('{}'))",
                bucket.url
            )),
            histories
        );
    }
}

#[test]
fn nothing_of_another_prefix_is_removed() {
    // One begins with the same letters, and one lies below it.
    let others = ["shop2", "shop/log", "shop/inner"].map(Bucket::new);
    for other in &others {
        writer(other, "INSERT INTO t VALUES (randomblob(300000))")
            .exit()
            .unwrap();
    }
    let bucket = Bucket::new("shop");

    with_garbage(&bucket).text("SELECT maniac_gc_remote()");

    assert!(count(&bucket.proxy.requests(), "delete") > 0);
    for other in &others {
        assert_eq!(
            other.restore("again.maniac", "").text(ROWS),
            "2|300001",
            "{}",
            other.url
        );
    }
}

/// Removing an index writes no new one, which would have to be removed an hour later.
#[test]
fn garbage_collection_terminates() {
    let bucket = Bucket::new("settled");
    let mut writer = with_garbage(&bucket);
    writer.text(&format!("SELECT maniac_retain('365 days'); {COMMIT}"));

    for hours in [6, 8, 10] {
        later(&mut writer, hours);
        bucket.proxy.requests();
        writer.text(COMMIT);
    }

    let requests = bucket.proxy.requests();
    assert_eq!(
        (count(&requests, "put "), count(&requests, "delete")),
        (1, 0),
        "{requests:#?}"
    );
}

#[test]
fn retries_back_off() {
    let bucket = Bucket::new("backoff");
    let mut writer = writer(&bucket, "SELECT 1");
    bucket.proxy.forbid(Some("/"));

    let start = Instant::now();
    writer.text("INSERT INTO t VALUES (2)");
    writer.comes_to("SELECT failures >= 6 FROM maniac_remote");

    // At least half of 0.1, 0.2, 0.4, 0.8 and 1.6 s, however fast the machine is.
    assert!(
        start.elapsed() >= Duration::from_millis(1550),
        "{:?}",
        start.elapsed()
    );
    bucket.proxy.forbid(None);
}

#[test]
fn credentials_come_from_variables_too() {
    let bucket = Bucket::new("variables");
    let home = tempfile::tempdir().unwrap();
    let mut writer = Session::new(Kind::Sqlite, &Tools::find(), home.path());
    let endpoint = format!("http://{}", bucket.proxy.address);
    let variables = [
        ("ENDPOINT_URL", &*endpoint),
        ("REGION", "us-east-1"),
        ("ACCESS_KEY_ID", "test"),
        ("SECRET_ACCESS_KEY", "test"),
    ];
    for (name, value) in variables {
        writer.set_variable(&format!("AWS_{name}"), value);
    }
    writer.open("file:shop.maniac?vfs=maniac").unwrap();

    writer.text(&format!(
        "CREATE TABLE t(x); {}; {COMMIT}",
        bucket.connect()
    ));

    assert_eq!(bucket.restore("again.maniac", "").text(ROWS), "1|1");
}

#[test]
fn removing_continues_after_a_kill() {
    for piece in strided(4, 0) {
        let bucket = Bucket::new(&format!("removing-{piece}"));
        let mut writer = with_garbage(&bucket);

        bucket.proxy.kill_at(piece, writer.process_id().unwrap());
        let has_failed = writer.run(COMMIT).is_err();
        let was_spared = bucket.proxy.spare();
        let was_killed = has_failed || !was_spared;
        bucket.restore("meanwhile.maniac", "").text(ROWS);

        later(&mut writer, 4);
        writer.text(COMMIT);
        assert!(!has_first_log(&mut writer), "piece {piece}");
        assert_eq!(
            bucket.restore("again.maniac", "").text(ROWS),
            writer.text(ROWS),
            "piece {piece}"
        );
        if !was_killed {
            assert_ne!(Some(piece), strided(4, 0).next(), "no removal was killed");
            break;
        }
    }
}

#[test]
fn buckets_that_keep_versions_and_lock_them_work() {
    let mut bucket = Bucket::new("");
    bucket.boto3("s3.create_bucket(Bucket='locked', ObjectLockEnabledForBucket=True)");
    bucket.url = "s3://locked/shop".into();
    let mut writer = with_garbage(&bucket);
    bucket.boto3(
        "for v in s3.list_object_versions(Bucket='locked')['Versions']: s3.put_object_retention(Bucket='locked', Key=v['Key'], \
         VersionId=v['VersionId'], Retention={'Mode': 'COMPLIANCE', 'RetainUntilDate': '2100-01-01'})",
    );

    writer.text(COMMIT);

    assert!(!has_first_log(&mut writer));
    assert_eq!(
        bucket.restore("again.maniac", "").text(ROWS),
        writer.text(ROWS)
    );
    assert_eq!(
        bucket.boto3("print(len(s3.list_object_versions(Bucket='locked')['DeleteMarkers']) > 0)"),
        "True"
    );
}

#[test]
fn a_large_object_is_sent_once_and_leaves_no_parts() {
    let bucket = Bucket::new("large");
    let mut writer = writer(&bucket, "SELECT 1");

    // First, a part of the object is refused.
    bucket.proxy.forbid(Some("partnumber=2"));
    writer.text("INSERT INTO t VALUES (randomblob(10000000))");
    writer.comes_to("SELECT failures > 0 FROM maniac_remote");

    // Then the object arrives, and the root does not. Each failed upload has been aborted.
    bucket.proxy.forbid(Some("put /lake/large/root"));
    writer.comes_to("SELECT last_error LIKE '%writing root%' FROM maniac_remote");
    let requests = bucket.proxy.requests();
    assert_eq!(
        count(&requests, "?uploads"),
        count(&requests, "delete ") + 1,
        "{requests:#?}"
    );

    // Finally the root is written, and the object is not sent again.
    bucket.proxy.forbid(None);
    writer.text("SELECT maniac_wait_remote()");
    assert_eq!(count(&bucket.proxy.requests(), "upload"), 0);
    assert_eq!(
        bucket.restore("again.maniac", "").text(ROWS),
        writer.text(ROWS)
    );
}

#[test]
fn secrets_are_never_exposed() {
    let bucket = Bucket::new("secret");
    let options = format!(
        r#"{{"access_key_id": "test", "secret_access_key": "{SECRET}", "token": "{SECRET}", "fetch": "on_demand"}}"#
    );
    let url = &bucket.url;
    let mut writer = bucket.open("shop.maniac", "");
    let connect = format!("SELECT maniac_remote('{url}', '{options}')");

    // Collect results, status rows and error messages.
    let mut reported = writer.text(&format!(
        "CREATE TABLE t(x); SELECT maniac_retain(0), maniac_gc(); {connect}; {COMMIT}"
    ));
    reported += &writer.text(&format!(
        "SELECT maniac_restore('{url}', 'lazy.maniac', NULL, '{options}')"
    ));
    bucket.proxy.forbid(Some("/"));
    writer.text("INSERT INTO t VALUES (2)");
    writer.comes_to("SELECT failures > 0 FROM maniac_remote");
    reported += &writer.text("SELECT * FROM maniac_remote");
    reported += &writer.refuses(&connect, "failed");
    let by_password = format!(
        r#"{{"endpoint": "http://me:{SECRET}@{}"}}"#,
        bucket.proxy.address
    );
    reported += &writer.refuses(
        &format!("SELECT maniac_remote('{url}', '{by_password}')"),
        "failed",
    );
    for url in [
        format!("s3://id:{SECRET}@bucket/x"),
        format!("az://container/x?sig={SECRET}"),
    ] {
        reported += &writer.refuses(
            &format!("SELECT maniac_remote('{url}')"),
            "must not contain a user, a password or a query string",
        );
    }

    // Neither those nor any file contain the secret.
    assert!(!reported.contains(SECRET), "{reported}");
    let grep = Command::new("grep")
        .args(["-rl", SECRET])
        .arg(bucket.home())
        .output()
        .unwrap();
    assert_eq!(String::from_utf8_lossy(&grep.stdout), "");
}
