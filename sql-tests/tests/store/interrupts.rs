//! Ctrl-C ends the functions that wait, also in a SQLite that has no call to report it. It leaves
//! no merge half done.

use std::io::{BufRead, BufReader};
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use maniac_sql_tests::bucket::Bucket;
use maniac_sql_tests::cluster::Node;
use maniac_sql_tests::{Expect, Tools};

/// Runs a statement that would never end in a `sqlite3` of its own, interrupts it, and returns when
/// that has ended.
fn interrupt(home: &Path, store: &str, sql: &str) {
    let tools = Tools::find();
    let load = format!(".load {}", tools.sqlite_extension().display());
    let open = format!(".open file:{store}?vfs=maniac");
    let mut shell = Command::new(&tools.sqlite3);
    shell
        .args([":memory:", &load, &open, ".shell echo begun", sql])
        .current_dir(home)
        .env("HOME", home);
    let mut shell = shell
        .stdout(Stdio::piped())
        .stderr(Stdio::null())
        .spawn()
        .unwrap();
    let mut output = BufReader::new(shell.stdout.take().unwrap());
    output.read_line(&mut String::new()).unwrap();

    // The shell ends by itself at the third signal. One that comes before the statement is without
    // effect.
    for polls in [50, 600] {
        std::thread::sleep(Duration::from_millis(300));
        assert!(
            shell.try_wait().unwrap().is_none(),
            "{sql} has ended by itself"
        );
        maniac_sql_tests::process::signal("INT", shell.id());
        for _ in 0..polls {
            if let Some(status) = shell.try_wait().unwrap() {
                assert!(
                    status.code().is_some(),
                    "{sql}: the signal has killed the shell"
                );
                return;
            }
            std::thread::sleep(Duration::from_millis(100));
        }
    }
    shell.kill().unwrap();
    shell.wait().unwrap();
    panic!("{sql} is still running");
}

#[test]
fn the_wait_for_a_bucket_that_is_unreachable_ends() {
    let bucket = Bucket::new("interrupts");
    let mut writer = bucket.open("shop.maniac", "");
    writer.text(&format!(
        "CREATE TABLE t(x); {}; SELECT maniac_wait_remote()",
        bucket.connect()
    ));
    bucket.proxy.close(true);
    writer.text("INSERT INTO t VALUES (1)");

    interrupt(bucket.home(), "shop.maniac", "SELECT maniac_wait_remote()");
    bucket.proxy.close(false);
}

#[test]
fn serving_ends() {
    let directory = tempfile::tempdir().unwrap();
    let mut node = Node::new(&Tools::find(), directory.path(), 1);
    node.start(None);
    let start = format!(
        r#"maniac_cluster_start('{{"id": 1, "listen": "{}"}}')"#,
        node.address
    );

    interrupt(
        directory.path(),
        "1.maniac",
        &format!("SELECT {start}; SELECT maniac_serve()"),
    );
}
