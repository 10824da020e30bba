//! Tests timeouts, interrupts and resumption with a bucket that accepts requests and never answers.

use std::io::{BufRead, BufReader, Read};
use std::process::{Command, Stdio};
use std::time::Duration;

use maniac_sql_tests::bucket::Bucket;
use maniac_sql_tests::{Expect, Session, Tools, workspace_root};

const BYTES: &str = "SELECT sum(length(hex(x))) / 2 FROM t";

/// Returns a bucket and its writer. The bucket has a pack of this size, and no log before it.
fn filled(prefix: &str, megabytes: u32) -> (Bucket, Session) {
    let bucket = Bucket::new(prefix);
    let mut writer = bucket.open("shop.maniac", "");
    writer.text(&format!(
        "CREATE TABLE t AS SELECT randomblob(1000000) AS x FROM generate_series(1, {megabytes}); \
         SELECT maniac_retain(0); SELECT maniac_gc(); {}; SELECT maniac_wait_remote()",
        bucket.connect()
    ));
    (bucket, writer)
}

fn restore(bucket: &Bucket, fetch: &str) -> String {
    format!(
        r#"SELECT maniac_restore('{}', 'again.maniac', NULL, '{{"fetch": "{fetch}"}}')"#,
        bucket.url
    )
}

/// Waits for at least `count` requests that contain `word`, and returns how many have arrived.
fn await_requests(bucket: &Bucket, word: &str, count: usize) -> usize {
    let mut arrived = 0;
    for _ in 0..80_000 {
        arrived += bucket
            .proxy
            .requests()
            .iter()
            .filter(|request| request.contains(word))
            .count();
        if arrived >= count {
            return arrived;
        }
        std::thread::sleep(Duration::from_millis(1));
    }
    panic!("{count} requests for {word} never came");
}

#[test]
fn a_page_read_times_out() {
    let (bucket, mut writer) = filled("timeout", 3);
    writer.text(&restore(&bucket, "on_demand"));
    let mut reader = bucket.open("again.maniac", "");

    bucket.proxy.stall("/", 0);
    reader.refuses(BYTES, "disk I/O error");
    assert!(
        reader
            .last_error()
            .contains("has not answered for 30 seconds"),
        "{}",
        reader.last_error()
    );

    bucket.proxy.resume();
    assert_eq!(reader.text(BYTES), "3000000");
}

#[test]
fn pages_that_were_read_take_no_request() {
    let (bucket, mut writer) = filled("cached", 3);
    writer.text(&restore(&bucket, "on_demand"));
    writer.exit().unwrap();

    let requests = [(); 2].map(|()| {
        bucket.proxy.requests();
        assert_eq!(bucket.open("again.maniac", "").text(BYTES), "3000000");
        bucket
            .proxy
            .requests()
            .into_iter()
            .filter(|request| request.contains(".pack"))
            .count()
    });
    assert!(requests[0] > 0, "{requests:?}");
    assert_eq!(requests[1], 0, "{requests:?}");
}

/// apsw has a SQLite that reports interrupts.
const INTERRUPTED: &str = r#"
import apsw, sys, threading, time
loader = apsw.Connection(":memory:")
loader.enable_load_extension(True)
loader.load_extension(sys.argv[1])
db = apsw.Connection("file:again.maniac?vfs=maniac", flags=apsw.SQLITE_OPEN_URI | apsw.SQLITE_OPEN_READWRITE)
threading.Thread(target=lambda: (sys.stdin.read(), db.interrupt())).start()
start = time.monotonic()
try:
    db.execute(sys.argv[2]).fetchall()
except apsw.InterruptError:
    print("interrupted" if time.monotonic() - start < 30 else "the read has timed out")
"#;

#[test]
fn a_read_of_a_page_is_interrupted() {
    let (bucket, mut writer) = filled("interrupted", 3);
    writer.text(&restore(&bucket, "on_demand"));
    bucket
        .open("again.maniac", "")
        .text("SELECT count(*) FROM sqlite_schema");
    bucket.proxy.stall("/", 0);
    bucket.proxy.requests();

    let mut host = Command::new(workspace_root().join(".venv/bin/python"));
    host.args(["-c", INTERRUPTED])
        .arg(Tools::find().sqlite_extension())
        .arg(BYTES);
    let host = host
        .current_dir(bucket.home())
        .env("HOME", bucket.home())
        .stdin(Stdio::piped())
        .stdout(Stdio::piped());
    let host = host.spawn().unwrap();
    await_requests(&bucket, ".pack", 1);
    let printed = String::from_utf8(host.wait_with_output().unwrap().stdout).unwrap();

    assert_eq!(printed, "interrupted\n");
}

#[test]
fn readers_and_writers_continue_and_the_copying_can_be_ended() {
    let (bucket, mut writer) = filled("stalled", 1);
    let mut reader = bucket.open(&bucket.url, "&mode=ro");
    assert_eq!(reader.text(BYTES), "1000000");

    bucket.proxy.stall("/", 0);
    await_requests(&bucket, "GET ", 1);
    writer.text("INSERT INTO t VALUES ('more')");
    await_requests(&bucket, "PUT ", 1);
    assert_eq!(
        writer.text("INSERT INTO t VALUES ('and more'); SELECT count(*) FROM t"),
        "3"
    );
    assert_eq!(
        reader.text(&format!("PRAGMA shrink_memory; {BYTES}")),
        "1000000"
    );

    writer.text("SELECT maniac_remote(NULL)");
    // If a call had waited for the upload, the request would have timed out and been retried.
    assert!(
        bucket
            .proxy
            .requests()
            .iter()
            .all(|request| !request.contains("PUT "))
    );
}

#[test]
fn the_rest_arrives_while_a_store_is_open() {
    let (bucket, mut writer) = filled("background", 10);
    writer.text(&restore(&bucket, "background"));
    let origin = bucket.home().join("again.maniac/ORIGIN");
    assert!(origin.exists());

    let mut reader = bucket.open("again.maniac", "");
    reader.comes_to(&format!("SELECT readfile('{}') IS NULL", origin.display()));

    bucket.proxy.close(true);
    assert_eq!(reader.text(BYTES), "10000000");
}

#[test]
fn a_restore_reports_progress_and_resumes() {
    let (bucket, _writer) = filled("resumed", 90);
    let tools = Tools::find();
    let sql = restore(&bucket, "now");
    let packs = || {
        bucket
            .proxy
            .requests()
            .iter()
            .filter(|request| request.contains(".pack"))
            .count()
    };

    // Count the requests of a restore that is not interrupted.
    let mut host = bucket.open(":memory:", "");
    packs();
    host.text(&sql);
    let uninterrupted_requests = packs();
    std::fs::remove_dir_all(bucket.home().join("again.maniac")).unwrap();

    // Eight requests are in progress at a time: when there are three more, those three have
    // arrived.
    bucket.proxy.stall(".pack", 3);
    host.send(&sql).unwrap();
    await_requests(&bucket, ".pack", 11);
    host.kill().unwrap();

    // `script` gives the command a terminal, and progress is shown after two seconds.
    std::fs::write(
        bucket.home().join("restore.sql"),
        format!(".load {}\n{sql};", tools.sqlite_extension().display()),
    )
    .unwrap();
    let mut terminal = Command::new("script");
    terminal.args([
        "-qec",
        &format!("'{}' :memory: '.read restore.sql'", tools.sqlite3.display()),
        "/dev/null",
    ]);
    let terminal = terminal
        .current_dir(bucket.home())
        .env("HOME", bucket.home())
        .stdin(Stdio::null());
    packs();
    let mut terminal = terminal.stdout(Stdio::piped()).spawn().unwrap();
    let first = await_requests(&bucket, ".pack", 1);
    let mut output = BufReader::new(terminal.stdout.take().unwrap());
    let mut shown = Vec::new();
    output.read_until(b'%', &mut shown).unwrap();
    bucket.proxy.resume();
    output.read_to_end(&mut shown).unwrap();
    terminal.wait().unwrap();

    let shown = String::from_utf8(shown).unwrap();
    assert!(shown.contains("maniac: "), "{shown}");
    assert!(shown.contains("% restored"), "{shown}");
    assert!(
        first + packs() < uninterrupted_requests,
        "{uninterrupted_requests} requests without what had arrived"
    );
    assert_eq!(bucket.open("again.maniac", "").text(BYTES), "90000000");
}
