//! Calls the crates for merges and migrations on stores, with this VFS in the test's process.

use maniac_merge::{MergeError, Merged, Options};
use maniac_migrate::{MigrateError, Migration, Observer};
use maniac_sql::Sql;
use maniac_sqlite_host::{Branch, Connection};
use maniac_sync::{Origin, OriginLocation};
use maniac_system_sqlite::{database, load, rows};
use tempfile::TempDir;

use crate::connection::branch_of;
use crate::entry_point::auto_init;

const BASE: &str =
    "CREATE TABLE t(id INTEGER PRIMARY KEY, a); INSERT INTO t VALUES (1, 'a'), (2, 'b');
                    CREATE TABLE k(code); CREATE TABLE c(t REFERENCES t, code REFERENCES k(code))";
const ALL: &str = "SELECT * FROM main.t ORDER BY 1";
const OBSERVER: Observer<'_> = Observer {
    should_continue: &|| true,
    report: &|_, _| (),
};

/// Opens a branch of a store in `folder`, and runs `script` on the new connection.
pub(crate) fn open(
    folder: &TempDir,
    store: &str,
    branch: &str,
    script: &str,
) -> (Connection, Branch) {
    load(auto_init);
    let db = rusqlite::Connection::open(format!(
        "file:{}/{store}?vfs=maniac&branch={branch}",
        folder.path().display()
    ))
    .unwrap();
    db.execute_batch(&format!("PRAGMA synchronous = OFF; {script}"))
        .expect(script);
    let db = Connection::from(db);
    let branch = branch_of(&db, "the test").unwrap();
    (db, branch)
}

/// Returns the rows of `t`, followed by the conflicts.
fn outcome(db: &Connection, merged: Result<Merged, MergeError>) -> String {
    let conflicts = merged.unwrap().applied.conflicts;
    let mut text = rows(db, ALL);
    for conflict in conflicts {
        text += &format!("; {} {}", conflict.kind.name(), conflict.resolution.name());
    }
    text
}

pub(crate) fn options(words: &str) -> Options {
    Options::parse(Some(words)).unwrap()
}

/// Our script, their script, `on_conflict`, and the outcome.
const MERGES: &[(&str, &str, &str, &str)] = &[
    ("", "DELETE FROM t WHERE id = 1", "abort", "2,b"),
    ("", "DELETE FROM t", "dry run", "1,a 2,b"),
    ("DELETE FROM t WHERE id = 1", "", "abort", "2,b"),
    (
        "UPDATE t SET a = 'x'",
        "INSERT INTO t VALUES (3, 'c')",
        "abort",
        "1,x 2,x 3,c",
    ),
    (
        "UPDATE t SET a = 'x'",
        "UPDATE t SET a = 'x'",
        "abort",
        "1,x 2,x",
    ),
    (
        "UPDATE t SET a = 'x'",
        "DELETE FROM t WHERE id = 1",
        "abort",
        "1,x 2,x; both changed aborted",
    ),
    (
        "UPDATE t SET a = 'x'",
        "DELETE FROM t WHERE id = 1",
        "ours",
        "1,x 2,x; both changed omitted",
    ),
    (
        "UPDATE t SET a = 'x'",
        "DELETE FROM t WHERE id = 1",
        "theirs",
        "2,x; both changed replaced",
    ),
    (
        "INSERT INTO t(a) VALUES ('x')",
        "INSERT INTO t(a) VALUES ('y')",
        "renumber",
        "1,a 2,b 3,x 4,y",
    ),
    (
        "UPDATE t SET a = 'x'",
        "ALTER TABLE t ADD b DEFAULT 7",
        "abort",
        "1,x,7 2,x,7",
    ),
    (
        "UPDATE t SET a = 'x'",
        "CREATE UNIQUE INDEX i ON t(a)",
        "abort",
        "1,x 2,x; schema aborted",
    ),
    (
        "UPDATE t SET a = 'x'; CREATE TEMP TABLE t(z)",
        "ALTER TABLE t ADD b DEFAULT 7; CREATE INDEX i ON t(b)",
        "abort",
        "1,x,7 2,x,7",
    ),
    // The second key of `c` makes SQLite's own check of that table fail.
    (
        "DELETE FROM t WHERE id = 1; PRAGMA foreign_keys = ON",
        "INSERT INTO c(t) VALUES (1)",
        "abort",
        "2,b; foreign key aborted",
    ),
    (
        "DELETE FROM t WHERE id = 1; PRAGMA foreign_keys = ON",
        "INSERT INTO c(t) VALUES (2)",
        "abort",
        "2,b",
    ),
];

#[test]
fn merges() {
    for (ours, theirs, words, expected) in MERGES {
        let folder = TempDir::new().unwrap();
        let (db, main) = open(
            &folder,
            "s",
            "main",
            &format!("{BASE}; SELECT maniac_branch_create('b'); {ours}"),
        );
        open(&folder, "s", "b", theirs);

        let merged = maniac_merge::merge(&db, &main, "b", &options(words));

        assert_eq!(outcome(&db, merged), *expected, "{ours}; {theirs}");
    }
}

#[test]
fn pulls_give_the_results_of_merges_and_record_what_they_resolve() {
    for (ours, theirs, words, expected) in MERGES {
        let folder = TempDir::new().unwrap();
        let path = folder.path().display();
        let clone = format!(
            "SELECT maniac_push('{path}/origin'); SELECT maniac_clone('{path}/origin', '{path}/ours')"
        );
        open(
            &folder,
            "theirs",
            "main",
            &format!("{BASE}; {clone}; {theirs}; SELECT maniac_push()"),
        );
        let (db, main) = open(&folder, "ours", "main", ours);
        let location = OriginLocation::of(&main.store).unwrap();
        let origin = Origin::open(
            main.vfs.process(),
            &main.store,
            location,
            &|| true,
            &|_, _| (),
        )
        .unwrap();

        let mut pulled = maniac_merge::pull(&db, &main, &origin, &options(words));
        if theirs.starts_with("ALTER") || theirs.starts_with("CREATE") {
            assert!(
                matches!(pulled, Err(MergeError::UpgradeFirst { .. })),
                "{theirs}"
            );
            pulled = maniac_merge::pull(
                &db,
                &main,
                &origin,
                &options(&format!("{words}, merge schemas")),
            );
        }

        // A merge keeps the ids of `main`, and a pull those of the origin.
        let expected = expected.replace("3,x 4,y", "3,y 4,x");
        assert_eq!(outcome(&db, pulled), expected, "{ours}; {theirs}");
        let has_recorded_conflicts = db
            .prepare("SELECT * FROM maniac_resolved_conflicts")
            .is_ok();
        assert_eq!(has_recorded_conflicts, ["ours", "theirs"].contains(words));
    }
}

/// Starts a migration, runs `writes` on its source, and passes both to `check`.
fn migrate(script: &str, writes: &str, check: impl FnOnce(&Connection, &Branch)) {
    let folder = TempDir::new().unwrap();
    let (db, main) = open(&folder, "s", "main", BASE);
    let mut migration = Migration::create(&main, "m", script, false, OBSERVER).expect(script);
    migration.prepare().unwrap();
    db.execute_batch(&Sql::unchecked(writes)).unwrap();
    drop(migration);
    check(&db, &main);
}

#[test]
fn a_migration_equals_its_script_at_the_cutover() {
    let writes = "UPDATE t SET a = 'x' WHERE id = 1; DELETE FROM t WHERE id = 2; INSERT INTO t VALUES (3, 'c')";
    for script in [
        "ALTER TABLE t ADD b; UPDATE t SET b = upper(a)",
        "DELETE FROM t WHERE a = 'x'",
        "INSERT INTO t(a) VALUES ('new')",
        "CREATE TABLE n(id INTEGER PRIMARY KEY, b NOT NULL); INSERT INTO n SELECT id, a || id FROM t;
         DROP TABLE t; ALTER TABLE n RENAME TO t",
    ] {
        migrate(script, writes, |db, main| {
            Migration::cut_over(main, "m", OBSERVER).unwrap();
            assert_eq!(rows(db, ALL), rows(&database(&[BASE, writes, script].join(";")), ALL), "{script}");
        });
    }
}

#[test]
fn a_write_can_hold_a_cutover_or_make_it_fail() {
    for (script, writes, expected) in [
        (
            "CREATE UNIQUE INDEX i ON t(a)",
            "INSERT INTO t VALUES (3, 'a')",
            r#"is held: the row {"id":3} of t"#,
        ),
        (
            "ALTER TABLE k ADD t REFERENCES t; UPDATE k SET t = code",
            "INSERT INTO k VALUES (9)",
            "refers to no row of t",
        ),
        (
            "ALTER TABLE t ADD b",
            "DROP TABLE c",
            "has failed, and its source is unchanged: the schema",
        ),
    ] {
        migrate(script, writes, |db, main| {
            let before = rows(db, ALL);

            let message = Migration::cut_over(main, "m", OBSERVER)
                .unwrap_err()
                .to_string();

            assert!(message.contains(expected), "{message}");
            assert_eq!(rows(db, ALL), before);
        });
    }
}

#[test]
fn a_rollback_loses_no_write() {
    for (later, lost, expected) in [
        ("UPDATE t SET a = 'x'", 0, "1,x 2,x"),
        ("UPDATE t SET b = id", 1, "1,a,1 2,b,2"),
    ] {
        migrate("ALTER TABLE t ADD b DEFAULT 1", "", |db, main| {
            Migration::cut_over(main, "m", OBSERVER).unwrap();
            db.execute_batch(&Sql::unchecked(later)).unwrap();

            let lost_rows = match Migration::open(main, "m", OBSERVER).unwrap().roll_back() {
                Ok(_) => 0,
                Err(MigrateError::LostWrites(rows)) => rows.len(),
                Err(error) => panic!("{error:?}"),
            };

            assert_eq!(lost_rows, lost);
            assert_eq!(rows(db, ALL), expected);
        });
    }
}

#[test]
fn a_held_snapshot_opens_after_its_version_is_pruned() {
    let folder = TempDir::new().unwrap();
    let (db, main) = open(&folder, "s", "main", BASE);
    let snapshot = main.head().unwrap();

    db.execute_batch("DELETE FROM t").unwrap();
    rows(&db, "SELECT maniac_retain(0), maniac_gc()");

    let uri = format!(
        "file:{}/s?vfs=maniac&at={}",
        folder.path().display(),
        snapshot.version()
    );
    assert!(
        rusqlite::Connection::open(uri).is_err(),
        "the version is pruned"
    );
    let reader = maniac_sqlite_host::private_connection::to_snapshot(&snapshot).unwrap();
    assert_eq!(rows(&reader, ALL), "1,a 2,b");
}
