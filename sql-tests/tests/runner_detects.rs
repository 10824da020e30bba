//! A test runner that passes everything is worse than none: each kind of failure must be reported,
//! with its reason.

use std::process::Command;

use maniac_sql_tests::repairs::assert_repaired;
use maniac_sql_tests::script::{Config, run_text};
use maniac_sql_tests::session::TIMEOUT;
use maniac_sql_tests::{Kind, Session, Tools, workspace_root};

#[track_caller]
fn fails_with(script: &str, reason: &str) {
    match run_text(script, &Tools::find(), &Config::DEFAULT) {
        Ok(()) => panic!("passed, though it should fail with {reason:?}:\n{script}"),
        Err(error) => assert!(
            error.contains(reason),
            "expected {reason:?} in the error, got:\n{error}"
        ),
    }
}

#[test]
fn a_wrong_result() {
    fails_with(
        "connection plain-sqlite:a\nquery I\nSELECT 1\n----\n2\n",
        "query result mismatch",
    );
    fails_with(
        "connection plain-duckdb:a\nquery I\nSELECT 1\n----\n2\n",
        "query result mismatch",
    );
    fails_with(
        "connection plain-sqlite:a\nquery I\nSELECT 1 WHERE 0\n----\n1\n",
        "query result mismatch",
    );
    fails_with(
        "connection plain-sqlite:a\nquery I\nSELECT 1\n----\n\n",
        "query result mismatch",
    );
}

#[test]
fn a_wrong_type() {
    fails_with(
        "connection plain-sqlite:a\nquery T\nSELECT 1\n----\n1\n",
        "column",
    );
    fails_with(
        "connection plain-sqlite:a\nquery I\nSELECT 1 UNION ALL SELECT 'a'\n----\n1\na\n",
        "column",
    );
    fails_with(
        "connection plain-sqlite:a\nquery II\nSELECT 1\n----\n1\n",
        "column",
    );
}

#[test]
fn an_unexpected_error() {
    fails_with(
        "connection plain-sqlite:a\nstatement ok\nSELECT * FROM nowhere\n",
        "no such table",
    );
    fails_with(
        "connection plain-duckdb:a\nstatement ok\nSELECT * FROM nowhere\n",
        "does not exist",
    );
    fails_with(
        "connection plain-sqlite:a\nquery I\nSELECT * FROM nowhere\n----\n1\n",
        "no such table",
    );
    fails_with(
        "connection plain-sqlite:a\nstatement ok\n.no-such-command\n",
        "no-such-command",
    );
}

#[test]
fn an_error_that_did_not_come_or_says_something_else() {
    fails_with(
        "connection plain-sqlite:a\nstatement error anything\nSELECT 1\n",
        "expected to fail",
    );
    fails_with(
        "connection plain-sqlite:a\nstatement error locked\nSELECT * FROM nowhere\n",
        "no such table",
    );
}

/// Losing the process is never what `statement error` asks for.
#[test]
fn a_process_that_ends() {
    fails_with(
        "connection plain-sqlite:a\nstatement error\n.exit 3\n",
        "exit status: 3",
    );
    fails_with(
        "connection plain-duckdb:a\nstatement error\n.exit\n",
        "ended",
    );
    fails_with(
        "connection plain-sqlite:a\nstatement ok\nSELECT 1\n\nsystem ok\nfalse\n",
        "system",
    );
}

#[test]
fn a_step_or_a_name_that_does_not_exist() {
    fails_with(
        "connection plain-sqlite:a\nstatement error\n\\explode\n",
        "no such step",
    );
    fails_with(
        "connection oracle:a\nstatement error\nSELECT 1\n",
        "a connection is named",
    );
    fails_with(
        "connection plain-sqlite:a\nstatement error\n\\compare plain-sqlite:b t t\n",
        "on a duckdb connection",
    );
    fails_with(
        "connection plain-sqlite:a\nstatement error\n\\receive\n",
        "nothing was sent",
    );
    fails_with(
        "connection plain-sqlite:a\nstatement ok\nSELECT ${nothing}\n",
        "no variable",
    );
}

/// A client deletes a mirror's row. The statements that follow let the mirror find that out.
const DAMAGED_MIRROR: &str = "
connection sqlite:a
statement ok
\\open file:shop.maniac?vfs=maniac

connection sqlite:a
statement ok
CREATE TABLE t(id INTEGER PRIMARY KEY, n INTEGER); INSERT INTO t VALUES (1, 1), (2, 2)

connection duckdb:d
statement ok
CALL maniac_attach('shop.maniac'); DELETE FROM shop.t WHERE id = 1
";

#[test]
fn a_repair_that_is_not_announced() {
    let at_the_attach = "
connection duckdb:d
statement ok
CALL maniac_detach('shop'); CALL maniac_attach('shop.maniac')
";
    let in_a_batch_before_a_kill = "
connection sqlite:a
statement ok
UPDATE t SET n = 0 WHERE id = 1

connection duckdb:d
statement ok
CALL maniac_wait('shop')

connection duckdb:d
statement ok
\\kill
";
    for repair in [at_the_attach, in_a_batch_before_a_kill] {
        fails_with(&format!("{DAMAGED_MIRROR}{repair}"), "memory.shop.t: ");
    }
}

/// Cargo runs this test in the same script, which has given it a log.
#[test]
fn a_repair_in_any_other_test() {
    assert_repaired(&[]);

    let output = Command::new(workspace_root().join("tools/forbid_repairs.sh"))
        .args(["sh", "-c", "echo 'a.b.c: a reason' >>$MANIAC_REPAIR_LOG"])
        .output()
        .unwrap();
    assert!(!output.status.success());
    assert!(String::from_utf8_lossy(&output.stderr).contains("a.b.c: a reason"));
}

#[test]
fn a_process_that_hangs_is_killed_and_named() {
    let tools = Tools::find();
    let directory = tempfile::tempdir().unwrap();
    let endless = "SELECT count(*) FROM (WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n) SELECT i FROM n)";
    let mut session = Session::new(Kind::PlainSqlite, &tools, directory.path());
    session.set_timeout(std::time::Duration::from_millis(300));
    let error = session.run(endless).unwrap_err().to_string();
    assert!(error.contains("gave no answer within"), "{error}");
    assert_eq!(session.process_id(), None, "the hung process is gone");

    session.set_timeout(TIMEOUT);
    assert_eq!(
        session.run("SELECT 1").unwrap().len(),
        1,
        "the session restarts"
    );
}
