//! Tests each stage of a merge or an undo with a table of cases, and all of them with random edits.

use maniac_merge::{Conflict, MergeError, Merged, Undo};
use maniac_sql::{Sql, sql};
use maniac_sqlite_host::Connection;
use maniac_system_sqlite::rows;
use tempfile::TempDir;

use crate::tests::{open, options};

const ORDERS: &str = "PRAGMA foreign_keys = ON; CREATE TABLE t(id INTEGER PRIMARY KEY, name UNIQUE, qty INT NOT NULL);
    CREATE TABLE c(item PRIMARY KEY, t INT REFERENCES t ON DELETE CASCADE);
    INSERT INTO t VALUES (1, 'a', 10), (2, 'b', 20); INSERT INTO c VALUES ('nut', 2)";
const T: &str = "SELECT * FROM t ORDER BY 1";
const OWNERS: &str = "SELECT item, name FROM c LEFT JOIN t ON c.t = t.id ORDER BY 1";

/// Two scripts, a query, and for each value of `on_conflict` its rows or `!` and part of the
/// refusal.
type Case<'c> = (&'c str, &'c str, &'c str, &'c [(&'c str, &'c str)]);

/// The operation that combines the two scripts of a case.
#[derive(Clone, Copy)]
enum Operation {
    /// The first script runs on `main`, and the second on a branch that is then merged into it.
    Merge,
    /// Both scripts run on `main`, and the first is then undone.
    Undo,
}

/// Runs the cases as merges of our and their script, or as undos of a mistake before later writes.
/// Each dry run has the same conflicts, while another connection holds the write lock.
fn check(operation: Operation, setup: &str, cases: &[Case<'_>]) {
    let mut failures = Vec::new();
    for (first, second, query, outcomes) in cases {
        for (words, expected) in *outcomes {
            // Run both scripts, and note the versions that the first one commits.
            let folder = TempDir::new().unwrap();
            let (db, main) = open(
                &folder,
                "s",
                "main",
                &format!("{ORDERS}; {setup}; SELECT maniac_branch_create('b')"),
            );
            let start = main.head().unwrap().version();
            db.execute_batch(&Sql::unchecked(*first)).expect(first);
            let range = format!("{start}..{}", main.head().unwrap().version());
            let second_branch = match operation {
                Operation::Merge => "b",
                Operation::Undo => "main",
            };
            open(
                &folder,
                "s",
                second_branch,
                &format!("PRAGMA foreign_keys = ON; {second}"),
            );
            let run = |words: &str| match operation {
                Operation::Merge => maniac_merge::merge(&db, &main, "b", &options(words)),
                Operation::Undo => {
                    let request = serde_json::json!({"revert": range, "on_conflict": words});
                    Undo::parse(&main, &request.to_string())?.apply_to_branch(&db, &main)
                }
            };

            // A dry run needs no write lock and commits nothing.
            let head = main.head().unwrap().version();
            let writer = open(&folder, "s", "main", "").0;
            writer.execute_batch("BEGIN IMMEDIATE").unwrap();
            let previewed = describe(run(&format!("{words}, dry run")));
            drop(writer);
            assert_eq!(main.head().unwrap().version(), head);

            // The real run does what the dry run has predicted.
            let result = describe(run(words));
            assert_eq!(previewed, result, "{first}; {second}; {words}");

            // The query returns the expected rows, or the refusal leaves the branch unchanged.
            let outcome = result.map(|_| rows(&db, query));
            let is_expected = match (&outcome, expected.strip_prefix('!')) {
                (Err(refusal), Some(part)) => {
                    refusal.contains(part) && main.head().unwrap().version() == head
                }
                _ => outcome.as_deref() == Ok(expected),
            };
            if !is_expected {
                failures.push(format!(
                    "{first}; {second}; {words}: {outcome:?}, not {expected}"
                ));
            }
        }
    }

    assert!(failures.is_empty(), "{}", failures.join("\n"));
}

/// Describes the rows and conflicts of a result, as an error if it has failed or was rolled back.
fn describe(merged: Result<Merged, MergeError>) -> Result<String, String> {
    let applied = merged.map_err(|error| error.to_string())?.applied;
    let text = format!("{} rows, {:?}", applied.rows, applied.conflicts);
    if applied.rolled_back {
        Err(text)
    } else {
        Ok(text)
    }
}

#[test]
#[rustfmt::skip]
fn a_pruned_log_gives_the_same_result_or_a_refusal() {
    let setup = "CREATE TABLE a(id INTEGER PRIMARY KEY AUTOINCREMENT, x, y); INSERT INTO a(x) VALUES ('one');
        SELECT maniac_tag('start'); INSERT INTO a(x) VALUES ('two')";
    let pruned = |script: &str| format!("{script}; SELECT maniac_retain(0); SELECT maniac_gc(); SELECT maniac_gc()");
    let edit = &pruned("UPDATE a SET y = 1 WHERE id = 2");
    let insert = "INSERT INTO a(x) VALUES ('new')";
    let doubt = "!may have deleted row 2";
    let all = "SELECT * FROM a";
    check(Operation::Merge, setup, &[
        // AUTOINCREMENT shows that the row is the same, also after an undo.
        ("UPDATE a SET x = 'TWO' WHERE id = 2", edit, all, &[("abort", "1,one,Null 2,TWO,1")]),
        ("DELETE FROM a; SELECT maniac_revert(maniac_head()); UPDATE a SET x = upper(x)", edit, all, &[("abort", "1,ONE,Null 2,TWO,1")]),
        // It shows nothing above a counter that a reset has lowered.
        (&format!("SELECT maniac_reset('start'); {insert}"), edit, all, &[
            ("abort", doubt), ("theirs", doubt), ("a=ids not reused", "1,one,Null 2,new,1"),
        ]),
        ("SELECT maniac_reset('start'); UPDATE a SET x = 'ONE'", &pruned("UPDATE a SET y = 1 WHERE id = 1"), all, &[("abort", "1,ONE,1")]),
        (&format!("SELECT maniac_branch_create('old', 'main', 'start'); SELECT maniac_reset('old'); {insert}"), edit, all, &[("abort", doubt)]),
        // Without it, only a row below an unchanged one is known.
        ("UPDATE t SET qty = 0 WHERE id = 1", &pruned("UPDATE t SET name = 'x' WHERE id = 1"), T, &[("abort", "1,x,0 2,b,20")]),
        ("UPDATE t SET qty = 0 WHERE id = 2", &pruned("UPDATE t SET name = 'x' WHERE id = 2"), T, &[("abort", doubt)]),
        // No policy deletes a row that may be a new one.
        ("DELETE FROM t WHERE id = 2; INSERT INTO t VALUES (2, 'new', 0)", &pruned("DELETE FROM t WHERE id = 2"), T, &[("ours", "1,a,10 2,new,0"), ("theirs", doubt)]),
    ]);
}

#[test]
#[rustfmt::skip]
fn an_undo_lists_new_parents_and_stale_counters() {
    let setup = "CREATE TABLE total(n, note); INSERT INTO total VALUES (1, NULL);
        CREATE TRIGGER added AFTER INSERT ON c BEGIN UPDATE total SET n = n + 1; END;
        CREATE TRIGGER removed AFTER DELETE ON c BEGIN UPDATE total SET n = n - 1; END";
    let delete = "DELETE FROM t WHERE id = 2";
    let new_parent = "the row gets another parent";
    let stale = "the counter total.n may be stale";
    for (mistake, later, words, part, is_listed) in [
        (delete, "INSERT INTO t VALUES (3, 'b', 0)", "ours, t=identified by (name)", new_parent, true),
        (delete, "INSERT INTO t VALUES (2, 'b', 0)", "ours, t=identified by (name)", new_parent, true),
        (delete, "INSERT INTO t VALUES (3, 'b', 20)", "ours, t=identified by (name)", new_parent, false),
        // The rule is advised only for rows that are equal apart from their ids.
        (delete, "INSERT INTO t VALUES (3, 'b', 20)", "ours", "t=identified by", true),
        (delete, "INSERT INTO t VALUES (3, 'b', 0)", "ours", "t=identified by", false),
        ("DELETE FROM t", "INSERT INTO t VALUES (3, 'a', 10), (4, 'b', 0)", "ours", "t=identified by", false),
        (delete, "INSERT INTO c VALUES ('saw', 1)", "theirs", stale, true),
        (delete, "INSERT INTO c VALUES ('saw', 1)", "total.n=sum", stale, false),
        ("UPDATE total SET note = 1", "UPDATE total SET note = 2", "theirs", stale, false),
    ] {
        let folder = TempDir::new().unwrap();
        let (db, main) = open(&folder, "s", "main", &format!("{ORDERS}; {setup}; {mistake}"));
        let version = main.head().unwrap().version();
        db.execute_batch(&Sql::unchecked(later)).unwrap();
        let request = serde_json::json!({"revert": version.0, "on_conflict": words}).to_string();
        let undone = Undo::parse(&main, &request).unwrap().apply_to_branch(&db, &main).unwrap();
        let listed = format!("{:?}", undone.applied.conflicts);
        assert_eq!(listed.contains(part), is_listed, "{mistake}; {later}; {words}: {listed}");
    }
}

#[test]
#[rustfmt::skip]
fn diff_finds_later_writes_by_column() {
    let both = "UPDATE t SET name = id, qty = qty - 1";
let replace = "DELETE FROM t WHERE id = 2; INSERT INTO t VALUES (2, 'x', 0)";
    check(Operation::Undo, "", &[
        ("DELETE FROM t WHERE id = 1", "INSERT INTO t VALUES (NULL, 'c', 0)", T, &[("abort", "1,a,10 2,b,20 3,c,0")]),
        ("DROP TABLE c", "UPDATE t SET qty = 0", OWNERS, &[("abort", "nut,b")]),
        (both, "UPDATE t SET qty = 25 WHERE id = 2", T, &[
            ("abort", "!t.qty=sum"), ("ours", "1,a,10 2,b,25"), ("theirs", "1,a,10 2,b,20"), ("t.qty=ours", "1,a,10 2,b,25"),
            ("t.qty=max", "1,a,10 2,b,25"), ("t.qty=min", "1,a,10 2,b,20"), ("theirs, t.qty=sum", "1,a,10 2,b,26"),
            ("t.typo=sum", "!has no column typo"),
        ]),
        (both, "UPDATE t SET qty = 20 WHERE id = 2", T, &[("abort", "!t.qty changed again")]),
        (both, "UPDATE t SET qty = qty + 2; SELECT maniac_merge_rule('t.qty', 'sum')", T, &[("abort", "1,a,12 2,b,22")]),
        // Only the log's mark proves an earlier undo, and equal increments do not.
        (both, "UPDATE t SET name = char(96 + id), qty = qty + 1", T, &[("ours, t.qty=sum", "1,a,11 2,b,21")]),
        ("UPDATE t SET qty = qty - 1", "SELECT maniac_revert(maniac_head())", T, &[
            ("t.qty=sum", "!has undone this already"), ("t.qty=sum, force", "1,a,11 2,b,21"),
        ]),
        ("UPDATE t SET qty = qty - 1", "SELECT maniac_revert(maniac_head()); SELECT maniac_revert(maniac_head())", T, &[
            ("t.qty=sum", "1,a,10 2,b,20"),
        ]),
        ("UPDATE t SET qty = 0", "UPDATE t SET name = id, qty = 1", T, &[("theirs", "1,1,10 2,2,20"), ("ours", "!restore nothing")]),
        (both, replace, T, &[("theirs", "!its key was used again"), ("ours", "1,a,10 2,x,0")]),
        ("DELETE FROM c", replace, OWNERS, &[("theirs", "!its parent's id"), ("ours", "!restore nothing")]),
    ]);
}

#[test]
#[rustfmt::skip]
fn match_pairs_columns_by_name_or_by_recorded_renames() {
    let rebuild = |columns: &str| format!("BEGIN; CREATE TABLE n(id INTEGER PRIMARY KEY, {columns}); INSERT INTO n SELECT * FROM u;
        DROP TABLE u; ALTER TABLE n RENAME TO u; COMMIT");
    let setup = "CREATE TABLE u(id INTEGER PRIMARY KEY, x, y); INSERT INTO u VALUES (1, 'p', 'q'), (2, 'r', 's')";
    let edit = "UPDATE u SET y = 'new' WHERE id = 2";
let rename = "ALTER TABLE u RENAME y TO z";
let query = "SELECT * FROM u";
    check(Operation::Merge, setup, &[
        (edit, rename, query, &[("abort", "1,p,q 2,r,new")]),
        (edit, &rebuild("x, z"), query, &[("abort", "!if it was renamed")]),
        (edit, &rebuild("y, x"), query, &[("theirs", "!do not prove")]),
    ]);
    check(Operation::Undo, setup, &[
        (rename, "INSERT INTO u(x, z) VALUES ('x', 'z')", query, &[("abort", "1,p,q 2,r,s 3,x,z")]),
        ("ALTER TABLE u RENAME TO v", "DELETE FROM v WHERE id = 1", query, &[("abort", "2,r,s")]),
        (&rebuild("y, x"), "INSERT INTO u(x, y) VALUES ('x', 'y')", query, &[("abort", "1,p,q 2,r,s 3,x,y")]),
    ]);
}

#[test]
#[rustfmt::skip]
fn match_takes_from_an_upgrade_only_what_one_side_has_edited() {
    let case = |ours: &str, theirs: &str, upgrade: &str, query: &str, outcomes: &[(&str, &str)]| {
        let [ours, theirs] = [ours, theirs].map(|edit| format!("{edit}; BEGIN; {upgrade}; PRAGMA user_version = 2; COMMIT"));
        check(Operation::Merge, "", &[(&ours, &theirs, query, outcomes)]);
    };
    let add = "UPDATE t SET qty = qty + 1 WHERE id = 1";
let name = "UPDATE t SET name = 'x' WHERE id = 1";
    let convert = "UPDATE t SET qty = qty * 100";
let derive = "ALTER TABLE t ADD d; UPDATE t SET d = name || qty";
    case(add, name, convert, T, &[("abort", "1,x,1100 2,b,2000")]);
    case(add, add, convert, T, &[("t.qty=sum", "!different results"), ("ours, t.qty=sum", "1,a,1100 2,b,2000")]);
    case(add, add, "ALTER TABLE t ADD d DEFAULT 0", T, &[("t.qty=sum", "1,a,12,0 2,b,20,0")]);
    case(add, "DELETE FROM t WHERE id = 2", derive, T, &[("abort", "1,a,11,a11")]);
    case(add, name, derive, T, &[("abort", "!different results"), ("theirs", "1,x,11,x10 2,b,20,b20")]);
    case(add, "DELETE FROM t WHERE id = 1", convert, T, &[("abort", "!different results"), ("theirs", "2,b,2000")]);
    case(add, "", "ALTER TABLE t ADD d; UPDATE t SET d = random()", "SELECT qty FROM t", &[("abort", "!t.d=ours"), ("t.d=ours", "11 20")]);
}

#[test]
#[rustfmt::skip]
fn schema_needs_a_value_for_each_required_column() {
    let require = "BEGIN; CREATE TABLE n(item PRIMARY KEY, t, size TEXT NOT NULL); INSERT INTO n SELECT *, 'S' FROM c;
        DROP TABLE c; ALTER TABLE n RENAME TO c; COMMIT";
    check(Operation::Undo, "", &[
        ("ALTER TABLE t DROP qty", "INSERT INTO t(name) VALUES ('c')", T, &[
            ("theirs", "!t.qty=default 0"), ("t.qty=default -1", "1,a,10 2,b,20 3,c,-1"),
        ]),
        ("DELETE FROM c", require, "SELECT * FROM c", &[("ours", "!c.size=default ''"), ("c.size=default 'M,(L'", "nut,2,M,(L")]),
        ("CREATE INDEX i ON t(qty); UPDATE t SET qty = 0", "INSERT INTO t VALUES (3, 'c', 3)", T, &[("abort", "1,a,10 2,b,20 3,c,3")]),
        ("UPDATE t SET name = id", "UPDATE t SET qty = qty * 100; PRAGMA user_version = 2", T, &[("abort", "!later migration")]),
        ("ALTER TABLE t ADD d", "UPDATE t SET d = 1", T, &[("abort", "!written by a later version, dropped by the undo")]),
    ]);
}

/// Returns a script that inserts a row into `t` with a generated id, and its child into `c`.
fn sale(name: &str, item: &str) -> String {
    format!(
        "INSERT INTO t VALUES (NULL, '{name}', 1); INSERT INTO c VALUES ('{item}', last_insert_rowid())"
    )
}

#[test]
#[rustfmt::skip]
fn rows_with_reused_ids_keep_their_children_and_their_index_entries() {
    let delete = "DELETE FROM t WHERE id = 2";
let later = &sale("c", "saw");
    check(Operation::Undo, "", &[
        (delete, later, OWNERS, &[("abort", "!t=renumber"), ("renumber", "nut,b saw,c"), ("ours", "!restore nothing"), ("theirs", "nut,b")]),
    ]);
    let close_gap = "DELETE FROM t WHERE id = 1; DELETE FROM c; UPDATE t SET id = 1";
let ids = "SELECT * FROM p";
    check(Operation::Undo, "CREATE TABLE p(id INTEGER PRIMARY KEY, v); INSERT INTO p(v) VALUES ('a'), ('b'); CREATE TABLE k AS SELECT v FROM p", &[
        ("DELETE FROM p", "INSERT INTO p(v) VALUES ('c'), ('d'), ('a')", ids, &[("renumber", "1,c 2,d 3,a 4,a 5,b")]),
        ("DELETE FROM k", "INSERT INTO k VALUES ('c'), ('a'), ('b')", "SELECT * FROM k", &[("ours", "c a b a b")]),
        ("DELETE FROM k", "SELECT maniac_revert(maniac_head()); UPDATE k SET v = v || v", "", &[("ours", "!has undone this already")]),
        ("DROP TABLE p", "CREATE TABLE p(id INTEGER PRIMARY KEY, v); INSERT INTO p(v) VALUES ('c')", ids, &[("renumber", "1,c 2,b 3,a")]),
        (close_gap, "INSERT INTO c VALUES ('saw', 1)", "", &[("ours", "!has moved to another id")]),
    ]);
    check(Operation::Undo, "CREATE TABLE note(t_id); INSERT INTO note VALUES (2)", &[
        (delete, later, "SELECT * FROM note", &[("renumber", "!note.t_id=references t"), ("renumber, note.t_id=references t", "3")]),
        ("DELETE FROM note", &format!("{delete}; {later}"), "", &[("abort", "!its parent's id in t")]),
    ]);
    for (module, entry, query) in [
        ("fts5(name)", "i(rowid, name) SELECT id, name", "SELECT t.name, t.name = i.name FROM i LEFT JOIN t ON id = i.rowid ORDER BY 1"),
        ("rtree(id, qty, high)", "i SELECT id, qty, qty", "SELECT name, t.qty = high FROM i LEFT JOIN t USING (id) ORDER BY 1"),
    ] {
        let refill = format!("DELETE FROM i; INSERT INTO {entry} FROM t");
        let create = format!("CREATE VIRTUAL TABLE i USING {module}; {refill}");
        check(Operation::Undo, &create, &[(&format!("{delete}; {refill}"), &format!("{later}; {refill}"), query, &[
            ("renumber", "!t=indexed by i"), ("renumber, t=indexed by i", "a,1 b,1 c,1"),
        ])]);
        let add = format!("INSERT INTO {} FROM t WHERE id = new.id;", entry.replace("SELECT id", "SELECT new.id"));
        let remove = "DELETE FROM i WHERE rowid = old.id;";
        let triggers = [("insert", &add), ("delete", &remove.into()), ("update", &format!("{remove}{add}"))]
            .map(|(event, body)| format!("; CREATE TRIGGER on_{event} AFTER {event} ON t BEGIN {body} END"));
        check(Operation::Undo, &(create + &triggers.concat()), &[
            (delete, later, query, &[("renumber", "a,1 b,1 c,1")]),
            ("UPDATE c SET t = NULL; UPDATE t SET name = id, qty = 0", "UPDATE c SET t = 1", query, &[("ours", "a,1 b,1")]),
            ("INSERT INTO t VALUES (3, 'c', 1), (4, 'd', 1)", "UPDATE t SET name = 'e' WHERE id = 3", query, &[("ours", "a,1 b,1 e,1")]),
        ]);
    }
}

#[test]
#[rustfmt::skip]
fn check_unites_rows_only_by_a_rule() {
    check(Operation::Merge, "", &[(&sale("c", "bolt"), &sale("c", "saw"), OWNERS, &[
        ("renumber", "!UNIQUE constraint failed: t.name"), ("renumber, ours", "bolt,c nut,b"), ("renumber, theirs", "nut,b saw,c"),
        ("renumber, t=identified by (name)", "bolt,c nut,b saw,c"),
    ])]);
    let by_name = |id: u8| format!("INSERT INTO t VALUES ({id}, 'c', 0); INSERT INTO d VALUES ({id}, 'c')");
    check(Operation::Merge, "CREATE TABLE d(id PRIMARY KEY, name REFERENCES t(name))", &[
        (&by_name(3), &by_name(4), "SELECT id FROM d", &[("ours", "3"), ("theirs", "4")]),
    ]);
    check(Operation::Undo, "", &[
        ("DELETE FROM t", &sale("b", "saw"), OWNERS, &[
            ("renumber", "!UNIQUE"), ("renumber, ours", "saw,b"), ("renumber, ours, t=identified by (name)", "nut,b saw,b"),
        ]),
        (&sale("c", "bolt"), "INSERT INTO c VALUES ('saw', 3)", OWNERS, &[
            ("abort", "!refer to no row"), ("ours", "nut,b saw,c"), ("theirs", "nut,b"),
        ]),
    ]);
}

#[test]
#[rustfmt::skip]
fn identity_follows_a_row_that_returns() {
    let edit = "UPDATE t SET name = 'B' WHERE id = 2; INSERT INTO c VALUES ('saw', 2)";
    let add = "UPDATE t SET qty = 21 WHERE name = 'b'";
    let undo = "SELECT maniac_revert(maniac_head())";
    let other_branch = "SELECT maniac_branch_create('other'); UPDATE t SET qty = 11 WHERE id = 1";
    let result = "SELECT t.*, item FROM t JOIN c ON c.t = t.id ORDER BY item";
    let same_row: &[_] = &[("abort", "2,B,21,nut 2,B,21,saw"), ("renumber", "2,B,21,nut 2,B,21,saw")];
    check(Operation::Merge, other_branch, &[
        (edit, &format!("DELETE FROM t WHERE id = 2; {undo}; {add}"), result, same_row),
        (edit, &format!("SELECT maniac_tag('old'); UPDATE t SET qty = 0; DELETE FROM t; SELECT maniac_reset('old'); {add}"), result, same_row),
        (edit, &format!("SELECT maniac_tag('old'); DELETE FROM t WHERE id = 2; {}; SELECT maniac_reset('old'); {add}", sale("c", "bolt")), result, same_row),
        (edit, &format!("DELETE FROM t WHERE id = 2; SELECT maniac_reset('other'); {add}"), result, same_row),
        // The undo restores the row under the id 3, and the merge gives it the id of main again.
        (edit, &format!("DELETE FROM t WHERE id = 2; {}; SELECT maniac_revert(maniac_head() - 2, 'renumber'); {add}", sale("c", "bolt")),
            result, &[("abort", "4,c,1,bolt 2,B,21,nut 2,B,21,saw")]),
        (edit, &format!("DELETE FROM t WHERE id = 2; {}", sale("c", "bolt")), result, &[("abort", "!reused its id")]),
    ]);

    // The base has the second row of `p`, which a reset replaces by the first one.
    let reused = "CREATE TABLE p(id INTEGER PRIMARY KEY, v, w); INSERT INTO p(v) VALUES ('first'); SELECT maniac_tag('old');
        DELETE FROM p; INSERT INTO p(v) VALUES ('second')";
    check(Operation::Merge, reused, &[
        ("SELECT maniac_reset('old')", "UPDATE p SET w = 'of second'", "SELECT * FROM p", &[("abort", "!reused its id")]),
    ]);
    let deleted = "CREATE TABLE p(id INTEGER PRIMARY KEY, v); INSERT INTO p(v) VALUES ('a'); SELECT maniac_tag('old'); DELETE FROM p";
    let reset = "SELECT maniac_reset('old')";
let insert = "INSERT INTO p(v) VALUES ('a')";
    check(Operation::Merge, deleted, &[
        (reset, reset, "SELECT * FROM p", &[("abort", "1,a"), ("renumber", "1,a")]),
        (insert, insert, "SELECT * FROM p", &[("abort", "!it may be two"), ("ours", "1,a"), ("renumber", "1,a 2,a")]),
    ]);
}

#[test]
#[rustfmt::skip]
fn identity_needs_a_declaration_once_the_log_is_pruned() {
    let pruned = "UPDATE t SET qty = 0 WHERE id = 2; SELECT maniac_retain(0); SELECT maniac_gc(); SELECT maniac_gc()";
    check(Operation::Merge, "", &[(pruned, "INSERT INTO c VALUES ('saw', 2)", OWNERS, &[
        ("ours", "!t=ids not reused"), ("theirs", "!t=ids not reused"),
        ("t=ids not reused", "nut,b saw,b"), ("t=identified by (name)", "nut,b saw,b"),
    ])]);
}

#[test]
#[rustfmt::skip]
fn rows_that_change_alike_conflict_if_that_may_have_happened_twice() {
    let setup = "CREATE TABLE items(id INTEGER PRIMARY KEY, stock INT, name TEXT, sold BOOLEAN);
        INSERT INTO items VALUES (1, 10, 'tea', 0); CREATE TABLE events(what);
        CREATE TABLE tags(name TEXT PRIMARY KEY); CREATE TABLE users(id INTEGER PRIMARY KEY, name UNIQUE)";
    let items = "SELECT id, stock, name, sold FROM items";
    let sell = "UPDATE items SET stock = stock - 1";
    let migrate = |table: &str| format!("BEGIN; CREATE TABLE {table}(x); UPDATE items SET stock = stock * 100;
        INSERT INTO items VALUES (2, 0, 'new', 0); COMMIT");
    let alike = |sql, query, outcomes: &[(&str, &str)]| check(Operation::Merge, setup, &[(sql, sql, query, outcomes)]);

    alike(sell, items, &[
        ("abort", "!may be two steps"), ("items.stock=sum", "1,8,tea,0"), ("items.stock=ours", "1,9,tea,0"), ("theirs", "1,9,tea,0"),
    ]);
    alike("INSERT INTO items(stock) VALUES (5)", "SELECT sum(stock) FROM items", &[
        ("abort", "!items=renumber keeps both"), ("items=renumber", "20"), ("ours", "15"),
    ]);
    alike("INSERT INTO events VALUES ('sale')", "SELECT count(*) FROM events", &[
        ("abort", "!it may be two"), ("events=renumber", "2"), ("theirs", "1"),
    ]);
    alike("UPDATE items SET name = 'oolong', sold = 1", items, &[("abort", "1,10,oolong,1")]);
    let undo = "SELECT maniac_reset('unsold')";
    check(Operation::Merge, &format!("{setup}; SELECT maniac_tag('unsold'); {sell}"), &[(undo, undo, items, &[("abort", "1,10,tea,0")])]);
    alike("DELETE FROM items", "SELECT count(*) FROM items", &[("abort", "0")]);
    alike("INSERT INTO tags VALUES ('a'); INSERT INTO users(name) VALUES ('b')", "SELECT * FROM tags, users", &[("abort", "a,1,b")]);
    check(Operation::Merge, setup, &[
        (&migrate("one"), &migrate("two"), items, &[("abort", "1,1000,tea,0 2,0,new,0")]),
        (&format!("{}; {sell}", migrate("one")), &format!("{}; {sell}", migrate("two")), items, &[("abort", "!may be two steps")]),
        (&format!("{}; {sell}", migrate("one")), &format!("{}; {sell}", migrate("one")), items, &[("abort", "!may be two steps")]),
    ]);
}

#[test]
#[rustfmt::skip]
fn rows_follow_each_rule() {
    let setup = "CREATE TABLE n(id PRIMARY KEY, v, at); INSERT INTO n VALUES (1, 10, 0); CREATE TABLE note(t_id)";
    let value = "SELECT v FROM n";
    check(Operation::Merge, setup, &[
        ("UPDATE n SET v = 12, at = 2", "UPDATE n SET v = 15, at = 1", value, &[
            ("abort", "!Both"), ("n.v=sum, n.at=max", "17"), ("n.v=max, n.at=max", "15"), ("n.v=min, n.at=min", "12"),
            ("n=newest by at", "12"), ("n=ours", "12"), ("n=theirs", "15"),
        ]),
        ("SELECT maniac_merge_rule('n', 'local')", "UPDATE n SET v = 15", value, &[("abort", "10")]),
        (&sale("c", "bolt"), &format!("{}; INSERT INTO note VALUES (3)", sale("d", "saw")), "SELECT id, name FROM note JOIN t ON id = t_id", &[
            ("abort", "!note.t_id=references t"), ("t=renumber, note.t_id=references t", "4,d"),
        ]),
        // The united row keeps the id of main, whichever values win.
        ("INSERT INTO t VALUES (3, 'c', 1)", "INSERT INTO t VALUES (4, 'c', 2); INSERT INTO c VALUES ('saw', 4)",
            "SELECT t.* FROM t JOIN c ON c.t = t.id WHERE item = 'saw'", &[
            ("t=identified by (name)", "!unites two rows whose values differ"), ("t=identified by (name), t.qty=max", "3,c,2"),
            ("t=identified by (name), ours", "3,c,1"), ("t=identified by (name), theirs", "3,c,2"),
        ]),
        (&sale("c", "bolt"), &format!("{}; ALTER TABLE t RENAME TO u", sale("d", "saw")), "SELECT item, id FROM c JOIN u ON c.t = id ORDER BY 1", &[
            ("abort", "!u=renumber"), ("u=renumber", "bolt,3 nut,2 saw,4"), ("t=renumber", "!there is no table t"),
        ]),
    ]);
}

#[test]
#[rustfmt::skip]
fn check_reports_each_kind_of_conflict() {
    let setup = "CREATE TABLE total(n); INSERT INTO total VALUES (0); CREATE VIRTUAL TABLE s USING fts5(v, content = '');
        CREATE TABLE e(id PRIMARY KEY, v); INSERT INTO e VALUES (1, 1);
        CREATE TRIGGER count AFTER UPDATE ON e BEGIN UPDATE total SET n = n + new.v - old.v; END";
    check(Operation::Merge, setup, &[
        ("UPDATE t SET qty = 1", "DELETE FROM t WHERE id = 1", T, &[("abort", "!kind: Both")]),
        ("UPDATE t SET name = 'x' WHERE id = 1", "UPDATE t SET name = 'x' WHERE id = 2", T, &[("abort", "!kind: Constraint")]),
        ("INSERT INTO c VALUES ('saw', 1)", "DELETE FROM t WHERE id = 1", T, &[
            ("abort", "!kind: ForeignKey"), ("abort", r#"!new: None, current: Some("{\"item\":\"saw\""#),
        ]),
        ("CREATE INDEX i ON t(qty)", "CREATE INDEX i ON t(name)", T, &[("abort", "!kind: Schema")]),
        ("CREATE INDEX i ON t(qty)", "CREATE TABLE i(x)", T, &[("ours", "!kind: Broken")]),
        ("INSERT INTO s(rowid, v) VALUES (1, 'a')", "INSERT INTO s(rowid, v) VALUES (2, 'b')", T, &[("ours", "!kind: VirtualTable")]),
        ("UPDATE e SET v = 2", "UPDATE e SET v = 2", T, &[("total.n=sum", "!kind: Counter")]),
    ]);
}

#[test]
#[rustfmt::skip]
fn schema_changes_are_omitted_only_without_their_rows() {
    let write = "UPDATE t SET qty = 0";
let drop = "ALTER TABLE t DROP qty";
    let refusal = "!would omit one side's schema change";
    check(Operation::Merge, "", &[
        (write, drop, T, &[("abort", "!migrate main first"), ("ours", "1,a,0 2,b,0"), ("theirs", "1,a 2,b")]),
        (write, &format!("{drop}; DELETE FROM c"), T, &[("ours", refusal), ("theirs", "1,a 2,b")]),
        (write, &format!("{drop}; PRAGMA user_version = 1"), T, &[("ours", refusal)]),
        (&format!("{drop}; DELETE FROM c"), write, T, &[("abort", "!migrate b first"), ("theirs", refusal), ("ours", "1,a 2,b")]),
        (write, "CREATE UNIQUE INDEX i ON t(qty); DELETE FROM c", T, &[("abort", "!migrate main first"), ("ours", refusal)]),
        ("ALTER TABLE t ADD d INT", "ALTER TABLE t ADD d TEXT; DELETE FROM c", T, &[("abort", "!migrate both branches first"), ("ours", refusal)]),
    ]);
    check(Operation::Undo, "", &[
        ("BEGIN; ALTER TABLE t ADD d; DELETE FROM c; COMMIT", "UPDATE t SET d = 1", T, &[("ours", refusal), ("theirs", "1,a,10 2,b,20")]),
    ]);
}

#[test]
#[rustfmt::skip]
fn advice_renumbers_no_id_of_a_polymorphic_reference() {
    let setup = "CREATE TABLE tagged(tag PRIMARY KEY, content_type_id, object_id); INSERT INTO tagged VALUES ('old', 1, 2)";
    let tags = "SELECT tag, name FROM tagged JOIN t ON id = object_id ORDER BY 1";
    let withheld = "!which tagged.object_id may hold beside the ids of other tables";
    let rules = "t=renumber, tagged.object_id=references t";
    let tag = |name| format!("INSERT INTO t VALUES (3, '{name}', 0); INSERT INTO tagged VALUES ('of {name}', 1, 3)");
    check(Operation::Merge, setup, &[
        (&tag("c"), &tag("d"), tags, &[("abort", withheld), (rules, "of c,c of d,d old,b")]),
        (&tag("c"), &sale("d", "saw"), tags, &[("abort", r#"!["t=renumber"]"#)]),
    ]);
    check(Operation::Undo, setup, &[
        ("DELETE FROM tagged; DELETE FROM t WHERE id = 2", &sale("c", "saw"), tags, &[("abort", withheld), ("ours", withheld), (rules, "old,b")]),
    ]);
}

/// The application moves its last row into the gap that a deletion leaves.
#[test]
#[rustfmt::skip]
fn check_never_undoes_half_of_a_replaced_row() {
    let close_gap = "DELETE FROM c; DELETE FROM t WHERE id = 1; BEGIN; DELETE FROM t; INSERT INTO t VALUES (1, 'b', 20); COMMIT";
    check(Operation::Undo, "", &[
        (close_gap, "INSERT INTO t VALUES (NULL, 'a', 10)", T, &[("renumber, t=identified by (name), ours", "!to another row")]),
    ]);
}

#[test]
#[rustfmt::skip]
fn match_suspects_a_migration_that_has_found_no_rows_or_inserts_its_own() {
    let setup = "CREATE TABLE alembic_version(version_num); INSERT INTO alembic_version VALUES (1); CREATE TABLE e(id INTEGER PRIMARY KEY, v)";
    let migrate = |steps: &str| format!("BEGIN; {steps}; UPDATE alembic_version SET version_num = 2; COMMIT");
    let insert = "INSERT INTO e(v) VALUES ('main')";
let query = "SELECT * FROM e";
    // Some tools record a migration in a transaction of its own.
    let seed = "INSERT INTO e(v) VALUES ('seed'); UPDATE alembic_version SET version_num = 2";
    let seeded_later = format!("{insert}; {seed}");
    check(Operation::Merge, setup, &[
        (insert, &migrate("UPDATE e SET v = upper(v)"), query, &[("abort", "!migrate main first")]),
        (insert, &migrate("ALTER TABLE e ADD w; UPDATE e SET w = v"), query, &[("abort", "!migrate main first")]),
        (insert, &migrate("ALTER TABLE t ADD w"), query, &[("abort", "1,main")]),
        (&seeded_later, seed, query, &[("renumber", "!equal rows under different ids")]),
        (&seeded_later, &format!("{seed}; DELETE FROM e"), query, &[("renumber", "1,main 2,seed")]),
    ]);
}

/// Every written value is distinct, and each child has the label of its parent.
#[test]
fn each_edit_is_in_the_result_or_in_the_conflicts() {
    let setting =
        |name, default: u64| std::env::var(name).map_or(default, |text| text.parse().unwrap());
    let first = setting("MANIAC_SEED", 1).wrapping_mul(1000);

    let mut listed = 0;
    for seed in first..first + setting("MANIAC_CASES", 60) {
        listed += random_merge(seed);
    }

    assert!(listed > 0, "no edit has lost");
}

/// Merges two branches with random edits, and checks that no edit is lost silently. Returns the
/// number of edits that are only in the conflicts.
fn random_merge(seed: u64) -> usize {
    let mut draws = 0;
    let mut below = |count: u64| {
        draws += 1;
        maniac_base::checksum(format!("{seed} {draws}").as_bytes()) % 999_983 % count
    };

    let setup = format!(
        "CREATE TABLE p(id INTEGER PRIMARY KEY, label, number UNIQUE, x, y);
         CREATE TABLE c(id INTEGER PRIMARY KEY, label, p REFERENCES p ON DELETE {}, owner, x, y);
         INSERT INTO p(label) VALUES ('<p1>'), ('<p2>'), ('<p3>');
         INSERT INTO c(label, p, owner) SELECT '<c' || id || '>', id, trim(label, '<>') FROM p; SELECT maniac_branch_create('b')",
["CASCADE", "SET NULL", "NO ACTION"][below(3) as usize]);
    let folder = TempDir::new().unwrap();
    let (db, main) = open(&folder, "s", "main", &setup);
    let (other, _) = open(&folder, "s", "b", "");
    let values = |db: &Connection| {
        rows(
            db,
            "SELECT label, x, y FROM p UNION ALL SELECT label, x, y FROM c",
        )
    };
    let base = values(&db);

    // Edit both branches. Each value that an edit writes is a distinct mark in angle brackets.
    let upgrades = below(2) == 0;
    let mut script = String::new();
    for (side, db) in [&db, &other].into_iter().enumerate() {
        let upgrade_at = below(8);
        for step in 0..8 {
            let new = format!("'<{side}v{step}>'");
            let table = ["p", "c"][below(2) as usize];
            let id = 1 + below(4);
            let sql = match below(6) {
                _ if upgrades && step == upgrade_at => {
                    "BEGIN; UPDATE p SET x = x || '!'; PRAGMA user_version = 1; COMMIT".into()
                }
                0 => format!("INSERT INTO p(label, number) VALUES ({new}, {})", below(3)),
                1 => {
                    format!(
                        "INSERT INTO c(label, p, owner) SELECT {new}, id, trim(label, '<>') FROM p WHERE id = {id}"
                    )
                }
                2 => format!("DELETE FROM {table} WHERE id = {id}"),
                _ => format!(
                    "UPDATE {table} SET {} = {new} WHERE id = {id}",
                    ["x", "y"][below(2) as usize]
                ),
            };
            // A statement may violate a constraint, so only those that succeed are recorded.
            if db
                .execute_batch(&sql!("PRAGMA foreign_keys = ON; {}", Sql::unchecked(&sql)))
                .is_ok()
            {
                script += &format!("{side}: {sql}\n");
            }
        }
    }
    let sides = [values(&db), values(&other)];

    // Merge with a policy that resolves every conflict.
    let words = ["ours", "theirs", "ours, renumber", "theirs, renumber"][below(4) as usize];
    let applied = maniac_merge::merge(&db, &main, "b", &options(words))
        .unwrap()
        .applied;
    let result = values(&db);
    let conflicts = format!("{:?}", applied.conflicts);
    let context = format!("seed {seed}, {words}\n{script}{result}\n{conflicts}");
    assert!(!applied.rolled_back, "{context}");

    // Each child still refers to the parent for which it was inserted.
    assert_eq!(
        rows(
            &db,
            "SELECT c.label FROM c JOIN p ON c.p = p.id WHERE owner <> trim(p.label, '<>')"
        ),
        "",
        "{context}"
    );

    // A value of the base that one side has removed is in the result only with a conflict.
    let marks = |text: &str| {
        Vec::from_iter(
            text.split_inclusive('>')
                .filter_map(|part| Some(part[part.find('<')?..].to_owned())),
        )
    };
    for deleted in marks(&base)
        .iter()
        .filter(|mark| result.contains(*mark) && !sides.iter().all(|side| side.contains(*mark)))
    {
        let table = &deleted[1..2];
        let id = rows(
            &db,
            &format!("SELECT id FROM {table} WHERE label = '{deleted}'"),
        );
        let is_listed = |conflict: &Conflict| {
            conflict.table == table && conflict.key == format!(r#"{{"id":{id}}}"#)
        };
        assert!(
            applied.conflicts.iter().any(is_listed) || conflicts.contains(deleted),
            "{deleted} is back: {context}"
        );
    }

    // A value that one side has written is missing from the result only with a conflict.
    let lost = Vec::from_iter(
        marks(&sides.concat())
            .into_iter()
            .filter(|mark| !base.contains(mark) && !result.contains(mark)),
    );
    assert!(
        lost.iter().all(|mark| conflicts.contains(mark)),
        "{lost:?}: {context}"
    );
    lost.len()
}
