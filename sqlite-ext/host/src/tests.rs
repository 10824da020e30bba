//! Tests what is assumed of SQLite's messages and pragmas against a real SQLite.

use maniac_system_sqlite::database;

use crate::{Cause, Connection, ForeignKey, error_in_object};

#[test]
fn messages_have_their_causes() {
    let foreign_dialect = "PRAGMA writable_schema = ON; UPDATE sqlite_master SET sql = sql || ' NEW SYNTAX'; \
                           PRAGMA writable_schema = RESET; SELECT * FROM t";
    for (script, expected) in [
        ("SELECT * FROM tokenizer", Some(Cause::MissingTable)),
        (
            "CREATE TEMP TRIGGER g AFTER INSERT ON gone BEGIN SELECT 1; END",
            Some(Cause::MissingTable),
        ),
        (
            "CREATE VIRTUAL TABLE v USING unknown",
            Some(Cause::MissingModule),
        ),
        ("SELECT unknown()", Some(Cause::MissingFunction)),
        (
            "SELECT a FROM t ORDER BY a COLLATE unknown",
            Some(Cause::MissingFunction),
        ),
        (
            "CREATE VIRTUAL TABLE v USING fts5(a, tokenize = unknown)",
            Some(Cause::MissingTokenizer),
        ),
        (
            "CREATE VIRTUAL TABLE v USING fts4(a, tokenize=unknown)",
            Some(Cause::MissingTokenizer),
        ),
        (
            "CREATE TABLE c(a REFERENCES t(a)); PRAGMA foreign_key_check",
            Some(Cause::ForeignKeyMismatch),
        ),
        (
            "CREATE VIEW v AS SELECT 1; DELETE FROM v",
            Some(Cause::ReadOnlyView),
        ),
        (foreign_dialect, Some(Cause::UnknownSyntax)),
        ("SELECT [no such table] FROM t", None),
    ] {
        let error = database("CREATE TABLE t(a)")
            .execute_batch(script)
            .expect_err(script);
        assert_eq!(Cause::of(&error), expected, "{error}");
        let is_missing = matches!(
            expected,
            Some(Cause::MissingModule | Cause::MissingFunction)
        );
        assert_eq!(
            crate::needs_extension(&format!("table t: {error}")),
            is_missing,
            "{error}"
        );
    }
}

#[test]
fn alter_table_blames_one_object() {
    let db = database("CREATE TABLE t(a); CREATE VIEW v2 AS SELECT b FROM t");
    let message = db
        .execute_batch("ALTER TABLE t RENAME TO u")
        .unwrap_err()
        .to_string();
    for (kind, name, expected) in [
        ("view", "v2", Some("no such column: b")),
        ("view", "v", None),
        ("trigger", "v2", None),
    ] {
        assert_eq!(error_in_object(&message, kind, name), expected);
    }
}

#[test]
fn foreign_keys_name_their_parents_columns() {
    let parents = "CREATE TABLE p(a, b, PRIMARY KEY (b, a)); CREATE TABLE keyless(a); CREATE VIEW v AS SELECT unknown()";
    for (constraints, expected) in [
        ("FOREIGN KEY (x, y) REFERENCES P", "P: x=b y=a"),
        ("FOREIGN KEY (x, y) REFERENCES p(a, b)", "p: x=a y=b"),
        (
            "FOREIGN KEY (x) REFERENCES p(a), FOREIGN KEY (y) REFERENCES p(b)",
            "p: y=b, p: x=a",
        ),
        ("FOREIGN KEY (x) REFERENCES keyless", "keyless: x=?"),
        ("FOREIGN KEY (x) REFERENCES gone", "gone: x=?"),
        ("FOREIGN KEY (x) REFERENCES v", "v: x=?"),
    ] {
        let db = Connection::from(database(&format!(
            "{parents}; CREATE TABLE c(x, y, {constraints}); CREATE TEMP TABLE p(z PRIMARY KEY)"
        )));
        let keys = ForeignKey::all(&db, "main")
            .unwrap()
            .into_iter()
            .map(|key| {
                let pairs = key
                    .columns
                    .iter()
                    .map(|(from, to)| format!("{from}={}", to.as_deref().unwrap_or("?")));
                format!("{}: {}", key.parent, Vec::from_iter(pairs).join(" "))
            });
        assert_eq!(Vec::from_iter(keys).join(", "), expected);
    }
}
