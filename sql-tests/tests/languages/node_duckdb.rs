//! DuckDB in Node, which opens a second instance on a file without waiting for the first to end.

use std::sync::atomic::{AtomicBool, Ordering};

use maniac_sql_tests::python::{Host, prints};
use maniac_sql_tests::{Expect, SetOnDrop, Tools, workspace_root};

use super::plain_names::node;

const ATTACH: &str = "CALL maniac_attach('shop.maniac', mode := 'streaming')";

/// Reopens a file beside a writer, and checks the rows of the user's own table.
fn reopen(statements: &str) {
    let Host {
        mut writer,
        directory,
        ..
    } = Host::new();
    let is_over = AtomicBool::new(false);
    std::thread::scope(|scope| {
        scope.spawn(|| {
            while !is_over.load(Ordering::Acquire) {
                writer.text("UPDATE t SET v = random() WHERE id = 1");
                std::thread::sleep(std::time::Duration::from_millis(5));
            }
        });

        let _over = SetOnDrop(&is_over);
        for package in ["duckdb1", "duckdb2"] {
            let mut node = node();
            node.arg("--expose-gc")
                .arg(workspace_root().join("sql-tests/tests/languages/duckdb_reopen.js"))
                .arg(package);
            node.arg(Tools::find().duckdb_extension())
                .arg(statements)
                .current_dir(&directory);
            prints(&node.output().unwrap(), "0,1,2,3,4,5,6,7,8,9");
        }
    });
}

#[test]
fn a_closed_instance_overwrites_no_later_commit() {
    reopen("SET lock_configuration = true");
}

#[test]
fn a_file_cannot_be_reopened_while_its_mirror_runs() {
    reopen(ATTACH);
}

#[test]
fn a_file_can_be_reopened_after_a_detach() {
    reopen(&format!("{ATTACH}; CALL maniac_detach('shop')"));
}

#[test]
fn an_instance_without_connections_keeps_its_mirrors() {
    let host = Host::new();
    for package in ["duckdb1", "duckdb2"] {
        let mut node = node();
        node.arg(workspace_root().join("sql-tests/tests/languages/duckdb_idle.js"))
            .arg(package)
            .arg(Tools::find().duckdb_extension());
        let output = node.current_dir(&host.directory).output().unwrap();

        prints(&output, "Streaming");
    }
}
