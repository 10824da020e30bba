//! A backup has every branch and tag of its store, and nothing is deleted on the word of a
//! checkpoint that cannot be read.

use maniac_sql_tests::{Expect, Kind, Session, Tools};

const INSERT: &str = "INSERT INTO t SELECT randomblob(3000) FROM generate_series(1, 50);";

#[test]
fn smoke_a_backup_directly_after_gc_has_all_branches_and_tags() {
    for key in [None, Some("ab".repeat(32))] {
        let directory = tempfile::tempdir().unwrap();
        let mut session = Session::new(Kind::Sqlite, &Tools::find(), directory.path());
        if let Some(key) = &key {
            session.set_variable("MANIAC_KEY", key);
        }
        session.open("file:store?vfs=maniac").unwrap();
        let day = format!(
            "{} SELECT maniac_checkpoint(); SELECT maniac_gc();",
            INSERT.repeat(10)
        );

        session.text(&format!(
            "CREATE TABLE t(x); SELECT maniac_retain(5); {day} \
             SELECT maniac_branch_create('dev', 'main', 10), maniac_tag('release', 9); {day} \
             SELECT maniac_backup('backup')"
        ));

        for (parameter, rows) in [("&at=release", "350"), ("&branch=dev", "400"), ("", "1000")] {
            session
                .open(&format!("file:backup?vfs=maniac{parameter}"))
                .unwrap();
            assert_eq!(session.text("SELECT count(*) FROM t"), rows);
        }
        assert_eq!(session.text("SELECT * FROM maniac_fsck"), "");
        session.text(&day);
    }
}

#[test]
fn the_log_is_kept_while_the_checkpoint_that_replaces_it_is_incomplete() {
    let directory = tempfile::tempdir().unwrap();
    let mut session = Session::new(Kind::Sqlite, &Tools::find(), directory.path());
    session.open("file:store?vfs=maniac").unwrap();
    session.text(&format!(
        "CREATE TABLE t(x); {} SELECT maniac_checkpoint()",
        INSERT.repeat(10)
    ));
    session.exit().unwrap();

    // The checkpoint is now older than the retention, which takes two readings of the clock.
    session.set_clock("+8d");
    session.text("SELECT maniac_checkpoint()");
    session.exit().unwrap();
    session.set_clock("+9d");
    session.text("SELECT count(*) FROM t");

    std::fs::remove_file(directory.path().join("store/chunks/00000001.pack")).unwrap();
    session.refuses("SELECT maniac_checkpoint()", "00000001.pack");
    session.exit().unwrap();

    assert_eq!(
        session.text("SELECT count(*), sum(length(x)) FROM t"),
        "500|1500000"
    );
}
