//! The reader of a branch's stream, on stores that the real sqlite3 writes to.

use std::fs;
use std::ops::ControlFlow;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use maniac_base::{BranchId, PageNo, PageSource, Version};
use maniac_connection::{Database, Level, Process, StoreCommitter, Target};
use maniac_history::{HistoryError, Stream, StreamReader};
use maniac_sql_tests::{Kind, Session, Tools};
use maniac_store::{OpenOptions, Store, StoreError, Unreadable};

/// Opens a branch in SQLite's shell.
fn sqlite(directory: &Path, branch: &str) -> Session {
    let mut session = Session::new(Kind::Sqlite, &Tools::find(), directory);
    session
        .open(&format!("file:shop.maniac?vfs=maniac&branch={branch}"))
        .unwrap();
    session
}

/// Runs `sql`, and returns each row with `|` between its values.
fn run(session: &mut Session, sql: &str) -> Vec<String> {
    let rows = session
        .run(sql)
        .unwrap_or_else(|error| panic!("{sql}: {error}"));
    let line = |row: Vec<maniac_sql_tests::Value>| {
        row.iter()
            .map(ToString::to_string)
            .collect::<Vec<_>>()
            .join("|")
    };
    rows.into_iter().map(line).collect()
}

/// Opens the existing store in this process.
fn open(directory: &Path) -> Arc<Store> {
    Store::open(
        &directory.join("shop.maniac"),
        OpenOptions {
            create: false,
            ..OpenOptions::default()
        },
    )
    .unwrap()
}

/// Reads all available changes in the form of `maniac_changes`: version, op, table, key, old and
/// new.
fn all(reader: &mut StreamReader) -> Vec<String> {
    let mut lines = Vec::new();
    while let Some((entry, rows)) = reader.poll().unwrap() {
        assert_eq!(reader.last_version(), entry.version);
        for Unreadable { table, reason, .. } in &entry.unreadable {
            let table = table.as_deref().unwrap_or("NULL");
            lines.push(format!(
                "{}|UNREADABLE|{table}|NULL|NULL|{{\"reason\":\"{reason}\"}}",
                entry.version
            ));
        }
        for row in rows {
            let row = row.unwrap();
            let side = |side: Option<String>| side.unwrap_or_else(|| "NULL".into());
            let old = side(row.old);
            let new = side(row.new);
            lines.push(format!(
                "{}|{}|{}|{}|{old}|{new}",
                entry.version,
                row.op.name(),
                row.table,
                row.key
            ));
        }
    }
    lines
}

/// Commits of every kind that a reader treats in its own way.
const STEPS: [&str; 14] = [
    "CREATE TABLE t(a INTEGER PRIMARY KEY, b TEXT); CREATE TABLE other(x REAL)",
    "INSERT INTO t VALUES (1, 'one'), (2, NULL); INSERT INTO other VALUES (1.5)",
    "SELECT maniac_branch_create('dev')",
    "UPDATE t SET b = 'uno' WHERE a = 1",
    "BEGIN; ALTER TABLE t RENAME COLUMN b TO name; UPDATE t SET name = 'eins' WHERE a = 1; COMMIT",
    "ALTER TABLE t RENAME TO u",
    "DELETE FROM u WHERE a = 2",
    "SELECT maniac_branch_rename('dev', 'old')",
    "INSERT INTO u WITH RECURSIVE n(i) AS (SELECT 10 UNION ALL SELECT i + 1 FROM n WHERE i < 60) \
     SELECT i, printf('%5000d', i) FROM n",
    "PRAGMA writable_schema = 1; UPDATE sqlite_schema SET sql = replace(sql, ')', ', ((') WHERE name = 'other'",
    "INSERT INTO u VALUES (3, 'three')",
    "UPDATE sqlite_schema SET sql = replace(sql, ', ((', ')') WHERE name = 'other'; PRAGMA writable_schema = RESET",
    "SELECT maniac_branch_drop('old')",
    "DROP TABLE other",
];

#[test]
fn a_stream_resumes_from_every_version() {
    let directory = tempfile::tempdir().unwrap();
    let mut writer = sqlite(directory.path(), "main");
    run(&mut writer, "SELECT maniac_head()");
    let store = open(directory.path());
    let branch = store.refs().branch("main").unwrap().id;
    let stream = Stream::new(&store, branch);
    let mut live = stream.follow(Version(0)).unwrap();

    // A live reader sees each step, and has the same changes as `maniac_changes`.
    let mut lines = Vec::new();
    let mut positions = vec![(Version(0), 0)];
    for step in STEPS {
        run(&mut writer, step);
        lines.extend(all(&mut live));
        positions.push((live.last_version(), lines.len()));
    }
    let sql = "SELECT version, op, coalesce(table_name, 'NULL'), coalesce(key, 'NULL'), coalesce(old, 'NULL'), \
               coalesce(new, 'NULL') FROM maniac_changes";
    assert_eq!(lines, run(&mut writer, sql));
    assert!(
        lines.iter().any(|line| line.contains("UNREADABLE")),
        "{lines:?}"
    );
    assert!(
        lines
            .iter()
            .any(|line| line.contains("{\"b\":\"one\"}|{\"b\":\"uno\"}")),
        "{lines:?}"
    );
    assert!(
        lines
            .iter()
            .any(|line| line.contains("{\"name\":\"uno\"}|{\"name\":\"eins\"}")),
        "{lines:?}"
    );

    for (position, delivered) in positions {
        // Read once with the schemas that the live reader has cached, and once without them.
        for stream in [stream.clone(), Stream::new(&store, branch)] {
            assert_eq!(
                all(&mut stream.follow(position).unwrap()),
                lines[delivered..],
                "after version {position}"
            );
        }
    }
    writer.exit().unwrap();
}

/// Commits `bytes` as a page without validating them, and returns the page's previous content.
fn put_page(store: &Arc<Store>, branch: BranchId, page: u64, bytes: &[u8]) -> Vec<u8> {
    let target = Target {
        branch,
        at: None,
        read_only: false,
    };
    let mut database = Database::open(
        &Process::new(|_| ()),
        Arc::new(StoreCommitter),
        store.clone(),
        target,
    );
    database.lock(Level::Reserved, None).unwrap();
    let mut before = vec![0; bytes.len()];
    database.read(&mut before, page * PAGE as u64).unwrap();
    database.write(bytes, page * PAGE as u64).unwrap();

    // SQLite increments the change counter on the first page in every commit, so do that too.
    let mut first = vec![0; bytes.len()];
    database.read(&mut first, 0).unwrap();
    first[CHANGE_COUNTER_LOW_BYTE] = first[CHANGE_COUNTER_LOW_BYTE].wrapping_add(1);
    database.write(&first, 0).unwrap();
    database.commit(None).unwrap();
    before
}

const PAGE: usize = 4096;
const CHANGE_COUNTER_LOW_BYTE: usize = 27;

/// Returns the first page that contains `text`, counted from 0.
fn page_with(store: &Arc<Store>, branch: BranchId, text: &str) -> u64 {
    let snapshot = store
        .snapshot(branch, store.branch_head(branch).unwrap())
        .unwrap();
    let pages =
        (1..=snapshot.page_count()).map(|no| (no, snapshot.page(PageNo(no)).unwrap().into_owned()));
    let mut matching = pages.filter(|(_, bytes)| {
        bytes
            .windows(text.len())
            .any(|part| part == text.as_bytes())
    });
    u64::from(matching.next().expect("a page with the text").0) - 1
}

/// A leaf is corrupted, and repaired later, with commits of other leaves in between. Wherever a
/// consumer began, it receives the same changes from there on, and has the same rows in the end.
#[test]
fn a_corrupted_leaf_is_skipped_from_everywhere() {
    let directory = tempfile::tempdir().unwrap();
    let mut writer = sqlite(directory.path(), "main");
    run(
        &mut writer,
        "CREATE TABLE t(a INTEGER PRIMARY KEY, b); CREATE TABLE u(a INTEGER PRIMARY KEY, b); \
         INSERT INTO t WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < 400) \
         SELECT i, printf('needle %03d %99d', i, i) FROM n",
    );
    let store = open(directory.path());
    let branch = store.refs().branch("main").unwrap().id;
    let stream = Stream::new(&store, branch);
    let mut live = stream.follow(Version(0)).unwrap();
    let mut lines = Vec::new();
    let mut positions = Vec::new();
    let mut read_live = |lines: &mut Vec<String>| {
        lines.extend(all(&mut live));
        positions.push((live.last_version(), lines.len()));
    };
    read_live(&mut lines);

    run(
        &mut writer,
        "UPDATE t SET b = 'needle 200 before' WHERE a = 200",
    );
    read_live(&mut lines);

    // The leaf is overwritten, and another table is written while it is corrupt.
    let page = page_with(&store, branch, "needle 200 before");
    let mut leaf = put_page(&store, branch, page, &[0xff; PAGE]);
    read_live(&mut lines);
    run(&mut writer, "INSERT INTO u VALUES (1, 'meanwhile')");
    read_live(&mut lines);

    // The leaf comes back with another value in a row.
    let at = leaf
        .windows(17)
        .position(|part| part == b"needle 200 before")
        .unwrap();
    leaf[at + 11..at + 17].copy_from_slice(b"BEHIND");
    put_page(&store, branch, page, &leaf);
    read_live(&mut lines);

    run(
        &mut writer,
        "UPDATE t SET b = 'end' WHERE a = 200; DELETE FROM t WHERE a = 1",
    );
    read_live(&mut lines);

    let reported = |what: &str| lines.iter().filter(|line| line.contains(what)).count();
    assert_eq!(reported("UNREADABLE|t|"), 2, "{:?}", &lines[400..]);
    assert_eq!(
        reported("{\"b\":\"needle 200 before\"}|{\"b\":\"needle 200 BEHIND\"}"),
        1,
        "{:?}",
        &lines[400..]
    );
    assert_eq!(reported("meanwhile"), 1);

    for (position, delivered) in positions {
        let resumed = all(&mut Stream::new(&store, branch).follow(position).unwrap());
        assert_eq!(resumed, lines[delivered..], "after version {position}");
    }
    writer.exit().unwrap();
}

#[test]
fn only_transactions_count_as_pending() {
    let directory = tempfile::tempdir().unwrap();
    let mut writer = sqlite(directory.path(), "main");
    run(&mut writer, "CREATE TABLE t(a)");
    let store = open(directory.path());
    let stream = Stream::new(&store, store.refs().branch("main").unwrap().id);
    let mut reader = stream.follow(Version(0)).unwrap();
    all(&mut reader);
    let start = reader.last_version();

    // Two transactions on main lie between changes of the refs and of another branch.
    run(
        &mut writer,
        "SELECT maniac_branch_create('dev'); INSERT INTO t VALUES (1)",
    );
    run(
        &mut writer,
        "SELECT maniac_branch_rename('dev', 'old'); INSERT INTO t VALUES (2)",
    );
    let mut dev = sqlite(directory.path(), "old");
    run(&mut dev, "INSERT INTO t VALUES (3)");

    let (pending, since) = stream.pending(start, 100).unwrap();
    assert_eq!((pending, since.is_some()), (2, true));
    assert!(reader.wait(Some(Duration::ZERO)).unwrap());
    assert_eq!(all(&mut reader).len(), 2);
    assert_eq!(
        stream.pending(reader.last_version(), 100).unwrap(),
        (0, None)
    );
    assert_eq!(reader.last_version(), stream.head().unwrap());

    // A commit on another branch does not wake the reader.
    run(&mut dev, "INSERT INTO t VALUES (4)");
    assert!(!reader.wait(Some(Duration::ZERO)).unwrap());

    for session in [writer, dev].iter_mut() {
        session.exit().unwrap();
    }
}

#[test]
fn coalesced_transactions_have_their_net_changes() {
    let directory = tempfile::tempdir().unwrap();
    let mut writer = sqlite(directory.path(), "main");
    run(
        &mut writer,
        "CREATE TABLE t(a INTEGER PRIMARY KEY, b); INSERT INTO t VALUES (1, 'one'), (2, 'two')",
    );
    let store = open(directory.path());
    let stream = Stream::new(&store, store.refs().branch("main").unwrap().id);

    // A backlog needs more than one transaction.
    let start = stream.head().unwrap();
    assert!(stream.backlog(start).unwrap().is_none());
    run(&mut writer, "UPDATE t SET b = 'uno' WHERE a = 1");
    assert!(stream.backlog(start).unwrap().is_none(), "a single one");

    run(
        &mut writer,
        "CREATE TABLE other(x); INSERT INTO t VALUES (3, 'three'); DELETE FROM t WHERE a > 1",
    );
    run(
        &mut writer,
        "UPDATE t SET b = 'eins' WHERE a = 1; INSERT INTO other VALUES (5)",
    );
    let backlog = stream.backlog(start).unwrap().unwrap();
    assert_eq!(
        (backlog.first, backlog.transactions),
        (Version(start.0 + 1), 6)
    );

    // The callback is asked about each table, and leaves out `other`.
    let mut asked = Vec::new();
    let coalesced = backlog.coalesce(&mut |at, table, extent| {
        asked.push((at, table.name.to_string(), extent.rows));
        ControlFlow::Continue(table.name == "t")
    });
    let entry = coalesced.unwrap().unwrap();
    let head = stream.head().unwrap();
    assert_eq!(
        asked,
        [(head, "t".to_string(), 2), (head, "other".to_string(), 1)]
    );
    assert_eq!(
        (entry.version, entry.since, &entry.left_out[..]),
        (head, start, &["other".to_string()][..])
    );
    assert!(
        stream
            .schema_change(&entry)
            .unwrap()
            .unwrap()
            .after
            .table("other")
            .is_some()
    );

    // The row that was inserted and deleted is absent, and the two updates are one.
    let rows = stream
        .rows(entry.version, entry.changeset, None)
        .unwrap()
        .map(|row| row.unwrap());
    let reported: Vec<_> = rows.map(|row| (row.op.name(), row.key, row.new)).collect();
    let update = (
        "UPDATE",
        "{\"a\":1}".to_string(),
        Some("{\"b\":\"eins\"}".to_string()),
    );
    assert_eq!(
        reported,
        [("DELETE", "{\"a\":2}".to_string(), None), update]
    );

    // The callback can also cancel the coalescing.
    let refused = stream
        .backlog(start)
        .unwrap()
        .unwrap()
        .coalesce(&mut |_, _, _| ControlFlow::Break(()));
    assert!(refused.unwrap().is_none());
    writer.exit().unwrap();
}

#[test]
fn a_failed_read_is_retried() {
    let directory = tempfile::tempdir().unwrap();
    let mut writer = sqlite(directory.path(), "main");
    run(
        &mut writer,
        "CREATE TABLE t(a INTEGER PRIMARY KEY, b); INSERT INTO t VALUES (1, 'needle in the log')",
    );
    run(&mut writer, "INSERT INTO t VALUES (2, 'behind it')");
    let store = open(directory.path());
    let stream = Stream::new(&store, store.refs().branch("main").unwrap().id);
    let segments = fs::read_dir(directory.path().join("shop.maniac/log")).unwrap();
    let segment = segments.map(|file| file.unwrap().path()).max().unwrap();
    let whole = fs::read(&segment).unwrap();
    let needle = whole
        .windows(6)
        .rposition(|bytes| bytes == b"needle")
        .expect("it is in the log");
    let corrupt = |byte: u8| {
        use std::os::unix::fs::FileExt;
        fs::OpenOptions::new()
            .write(true)
            .open(&segment)
            .unwrap()
            .write_all_at(&[byte], needle as u64)
            .unwrap();
    };

    let mut reader = stream.follow(Version(0)).unwrap();
    reader.poll().unwrap().expect("the table");
    let position = reader.last_version();

    // While a byte of the log is wrong, each poll fails and the reader keeps its position.
    corrupt(b'N');
    for _ in 0..2 {
        let error = reader
            .poll()
            .err()
            .expect("a checksum that is wrong")
            .to_string();
        assert!(error.contains("corrupt"), "{error}");
        assert_eq!(reader.last_version(), position);
    }

    corrupt(b'n');
    let lines = all(&mut reader);
    assert_eq!(lines.len(), 2, "{lines:?}");
    assert!(lines[0].contains("needle in the log"), "{lines:?}");
    writer.exit().unwrap();
}

/// A consumer that tags its position can catch up after any time.
#[test]
fn a_tagged_version_is_caught_up_from() {
    let directory = tempfile::tempdir().unwrap();
    let mut writer = sqlite(directory.path(), "main");
    run(
        &mut writer,
        "CREATE TABLE t(a INTEGER PRIMARY KEY, b); INSERT INTO t VALUES (1, 'one'), (2, 'two'), (3, 'three')",
    );
    // An open store can still read pruned files, so each check opens the store again.
    let open_stream = || Stream::new(&open(directory.path()), BranchId::MAIN);
    let position = open_stream().head().unwrap();
    run(&mut writer, "SELECT maniac_tag('mine')");
    run(
        &mut writer,
        "UPDATE t SET b = 'uno' WHERE a = 1; UPDATE t SET b = 'eins' WHERE a = 1; DELETE FROM t WHERE a = 2",
    );
    run(
        &mut writer,
        "INSERT INTO t VALUES (4, 'four'); SELECT maniac_retain(0); SELECT maniac_gc()",
    );

    // The log after the position is pruned, so the stream cannot be followed from there.
    let stream = open_stream();
    assert!(matches!(
        stream.follow(position).unwrap().next(),
        Some(Err(HistoryError::Store(StoreError::HistoryPruned { .. })))
    ));
    assert_eq!(stream.pending(position, 10).unwrap().0, 1);
    assert!(
        stream.backlog(position).unwrap().is_none(),
        "there is one transaction, and nothing to join"
    );

    // Catching up gives the net difference, and then the later commits.
    let mut reader = stream.catch_up(position).unwrap();
    let head = stream.head().unwrap();
    let difference = [
        format!("{head}|DELETE|t|{{\"a\":2}}|{{\"a\":2,\"b\":\"two\"}}|NULL"),
        format!("{head}|UPDATE|t|{{\"a\":1}}|{{\"b\":\"one\"}}|{{\"b\":\"eins\"}}"),
        format!("{head}|INSERT|t|{{\"a\":4}}|NULL|{{\"a\":4,\"b\":\"four\"}}"),
    ];
    assert_eq!(all(&mut reader), difference);
    run(&mut writer, "DELETE FROM t WHERE a = 3");
    assert_eq!(all(&mut reader).len(), 1);

    // Without the tag, the position is lost.
    run(
        &mut writer,
        "SELECT maniac_untag('mine'); SELECT maniac_gc()",
    );
    drop((reader, stream));
    assert!(
        open_stream()
            .catch_up(position)
            .unwrap()
            .next()
            .unwrap()
            .is_err()
    );
}
