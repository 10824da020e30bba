//! Tests scripts and plans on plain databases. `sqlite-ext/src/tests.rs` has whole migrations.

use maniac_history::{Encoding, Schema, SchemaRow};
use maniac_sqlite_host::Connection;
use maniac_system_sqlite::database;

use crate::plan::Plan;
use crate::script::{Action, Statement, parse};

fn summary(statement: &Statement) -> String {
    let action = match &statement.action {
        Action::Other => statement
            .scanned_table
            .as_ref()
            .map_or("other".to_owned(), |table| format!("index {table}")),
        Action::CreateVirtual => "virtual".to_owned(),
        Action::Create {
            table,
            is_copy: true,
        } => format!("copy {table}"),
        Action::Create { table, .. } | Action::Alter { table, .. } => format!("define {table}"),
        Action::Rename { from, to } => format!("rename {from} {to}"),
        Action::Drop(table) => format!("drop {table}"),
        Action::Update(table) => format!("update {table}"),
        Action::Delete(table) => format!("delete {table}"),
        Action::Insert(table) => format!("insert {table}"),
    };
    if statement.has_foreign_keys {
        action + " with keys"
    } else {
        action
    }
}

#[test]
fn statements_are_classified() {
    database("");
    for (script, expected) in [
        (
            "CREATE TEMP TABLE IF NOT EXISTS [A b](x); ALTER TABLE main.T ADD y",
            "define A b; define T",
        ),
        (
            "CREATE UNIQUE INDEX i ON `T`(a) WHERE a; DROP INDEX i; ANALYZE",
            "index T; other; other",
        ),
        (
            r#"ALTER TABLE "a""b" RENAME TO 'U'; ALTER TABLE u RENAME a TO b"#,
            r#"rename a"b U; define u"#,
        ),
        (
            "CREATE TRIGGER g AFTER INSERT ON t BEGIN SELECT ';'; DELETE FROM u; END;; DROP TABLE u",
            "other; drop u",
        ),
        (
            "UPDATE OR ABORT t SET a = b IS DISTINCT FROM 1; DELETE FROM t WHERE a IN (1)",
            "update t; delete t",
        ),
        (
            "REPLACE INTO t VALUES (date()); INSERT INTO u DEFAULT VALUES",
            "insert t; insert u",
        ),
        ("INSERT INTO t SELECT 1", "insert t"),
        (
            "CREATE TABLE u AS SELECT * FROM t; CREATE VIRTUAL TABLE v USING fts5(a)",
            "copy u; virtual",
        ),
        ("\u{feff}BEGIN; SELECT 1; COMMIT", ""),
        (
            "-- +goose Up\r\nDROP TABLE a\n-- +goose StatementEnd\nDROP TABLE b\n-- +goose Down\n'",
            "drop a; drop b",
        ),
        (
            "-- +migrate Down\nDROP TABLE b;\n-- +migrate Up\nPRAGMA foreign_keys = 1; DROP TABLE a",
            "drop a",
        ),
        (
            "--migrate:up\nDROP TABLE a\n--migrate:down\nDROP TABLE b\n--migrate:up\nDROP TABLE c",
            "drop a; drop c",
        ),
        (
            "-- migrate:up transaction:false\nPRAGMA foreign_keys = 1; DROP TABLE a",
            "drop a with keys",
        ),
        (
            "PRAGMA foreign_keys = 1--> statement-breakpoint\nDROP TABLE a",
            "drop a",
        ),
        (
            "PRAGMA foreign_keys = ON; BEGIN; PRAGMA foreign_keys = 0; DROP TABLE t; END",
            "drop t with keys",
        ),
        (
            "PRAGMA foreign_keys(1); PRAGMA foreign_keys = 'OFF'; DROP TABLE t",
            "drop t",
        ),
        (
            "PRAGMA foreign_keys = no; DROP TABLE t; PRAGMA foreign_keys = FALSE; DROP TABLE u",
            "drop t; drop u",
        ),
        (
            "SAVEPOINT s; PRAGMA journal_mode = DELETE; PRAGMA main.user_version = -2; RELEASE s",
            "other",
        ),
    ] {
        assert_eq!(
            Vec::from_iter(parse(script, false).expect(script).iter().map(summary)).join("; "),
            expected
        );
    }
}

#[test]
fn a_script_that_needs_a_whole_large_table_is_refused() {
    let db = Connection::from(database(
        "CREATE TABLE t(id INTEGER PRIMARY KEY, a); CREATE TABLE u(a); CREATE TABLE c(t REFERENCES t);
         CREATE TRIGGER g AFTER UPDATE ON c BEGIN SELECT 1; END;
         WITH s(i) AS (SELECT 0 UNION SELECT i + 1 FROM s WHERE i < 10000) INSERT INTO c SELECT i FROM s;
         INSERT INTO t SELECT t, t FROM c; INSERT INTO u SELECT t FROM c",
    ));
    let mut objects = db.prepare("SELECT rowid, * FROM sqlite_master").unwrap();
    let objects = objects.query_map([], |row| {
        let (rowid, kind, name, table_name, root, sql): (_, _, String, String, _, _) =
            row.try_into()?;
        Ok(SchemaRow {
            rowid,
            kind,
            name: name.into(),
            table_name: table_name.into(),
            root,
            sql,
        })
    });
    let schema = Schema::from_rows(
        Vec::from_iter(objects.unwrap().map(Result::unwrap)),
        Encoding::Utf8,
    )
    .unwrap();
    for (script, reason) in [
        ("UPDATE t SET a = u.a FROM u", "without an equality"),
        (
            "UPDATE u SET a = -a; DELETE FROM t WHERE a IN (SELECT a FROM u)",
            "without an equality",
        ),
        ("DELETE FROM t WHERE a IN u", "cannot be traced"),
        ("INSERT INTO u VALUES ((SELECT a FROM t))", "no table"),
        ("INSERT INTO u VALUES (1) UNION SELECT a FROM t", "combines"),
        ("INSERT INTO u SELECT 1 UNION SELECT a FROM t", "combines"),
        (
            "INSERT INTO u WITH t AS (VALUES (1)) SELECT * FROM t",
            "cannot be traced",
        ),
        ("INSERT INTO u SELECT a FROM t, c", "without an equality"),
        ("INSERT INTO u SELECT a FROM (t JOIN c)", "cannot be traced"),
        (
            "INSERT INTO u SELECT value FROM json_each('[]')",
            "cannot be traced",
        ),
        ("INSERT INTO u SELECT DISTINCT -a FROM t", "combines"),
        ("INSERT INTO u SELECT a FROM t LIMIT 1", "combines"),
        (
            "INSERT INTO u SELECT a FROM t EXCEPT VALUES (1)",
            "combines",
        ),
        ("INSERT INTO u SELECT lag(a) OVER () FROM t", "combines"),
        ("DELETE FROM t LIMIT 1", "combines"),
        ("INSERT INTO u SELECT count(DISTINCT a) FROM t", "combines"),
        ("REPLACE INTO u SELECT a FROM t", "IGNORE"),
        (
            "INSERT INTO u SELECT a FROM t WHERE 1 ON CONFLICT DO NOTHING",
            "IGNORE",
        ),
        ("UPDATE OR IGNORE t SET a = 1", "IGNORE"),
        ("UPDATE t SET a = changes()", "can only follow"),
        ("UPDATE t SET a = (SELECT random())", "random"),
        (
            "INSERT INTO u SELECT random() FROM t",
            "no other unique key",
        ),
        ("INSERT INTO t(a) SELECT a FROM u", "new ids"),
        ("UPDATE c SET t = 1", "fires a trigger"),
        ("CREATE TEMP TABLE t(a)", "hides another table"),
        (
            "CREATE VIRTUAL TABLE v USING fts5(a); INSERT INTO v SELECT a FROM t",
            "virtual table",
        ),
        ("UPDATE t SET a = (SELECT max(a) FROM t)", "also changes"),
        (
            "UPDATE t SET a = u.a FROM u WHERE u.a > t.id",
            "without an equality",
        ),
        (
            "CREATE TABLE x AS SELECT 1 FROM u, t",
            "without an equality",
        ),
        (
            "CREATE TABLE x AS SELECT DISTINCT lower(a) FROM t",
            "combines",
        ),
        ("CREATE TABLE x AS SELECT count(*) FROM t", "combines"),
        ("CREATE TABLE x AS SELECT sum(a) FROM t", "combines"),
        ("DELETE FROM t WHERE random() > 0", "random"),
        (
            "ALTER TABLE t ADD b; UPDATE t SET a = random(); UPDATE t SET b = a",
            "statement 3",
        ),
        (
            "CREATE TABLE x(a UNIQUE); INSERT OR IGNORE INTO x SELECT a FROM t",
            "IGNORE",
        ),
        (
            "CREATE TABLE x(a UNIQUE ON CONFLICT REPLACE); INSERT INTO x SELECT a FROM t",
            "IGNORE",
        ),
        (
            "CREATE TABLE x(id INTEGER PRIMARY KEY, a); INSERT INTO x(a) SELECT a FROM t",
            "new ids",
        ),
        (
            "CREATE TABLE x(id INTEGER PRIMARY KEY); INSERT INTO x SELECT a FROM t",
            "new ids",
        ),
        (
            "CREATE TABLE x AS SELECT a FROM t; UPDATE x SET a = rowid",
            "rowids",
        ),
        ("ALTER TABLE missing ADD x", "no such table"),
        ("-- THIS OPERATION CANNOT BE WRITTEN AS SQL", "RunPython"),
        ("PRAGMA page_size = 512", "this pragma"),
        (
            "BEGIN; ROLLBACK",
            "statement 2 (ROLLBACK) cannot run online: a script can only have",
        ),
        ("EXPLAIN DELETE FROM t", "can only have"),
        ("ALTER TABLE t MODIFY a", "syntax error"),
        ("DROP TABLE gone", "no such table"),
        ("UPDATE t SET a = 'open", "not closed"),
        ("-- +goose Down\nDROP TABLE t", "no up section"),
        ("DROP TABLE t;\n-- +goose Up", "before its first section"),
        ("-- +goose ENVSUB ON", "environment"),
    ] {
        let plan = parse(script, false)
            .and_then(|statements| Plan::new(statements, &db, &schema, database("").into()));
        let error = plan.and_then(|plan| plan.admit(&db)).expect_err(script);
        assert!(error.to_string().contains(reason), "{script}: {error}");
        assert_eq!(error.kind(), maniac_base::Kind::Input);
    }
}
