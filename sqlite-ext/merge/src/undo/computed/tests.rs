//! Stands in for another release of SQLite by changing an expression after its values were stored.

use maniac_base::Value;
use maniac_sqlite_format::Table;
use maniac_sqlite_host::Connection;
use maniac_system_sqlite::database;

use super::formula::{Formula, RowKey};
use super::{Comparison, Formulas};

/// The application computes the first expression where this SQLite computes the second. They agree
/// on 1, and differ on 2.
const APPLICATIONS: &str = "min(n, 1)";
const OURS: &str = "max(n, 1)";

/// Returns a version in which `writer` has computed the values of a row with this `n`, if any.
fn version(schema: &str, writer: &str, n: Option<&str>) -> Formulas {
    let insert = n.map(|n| format!("INSERT INTO t(k, n) VALUES ('k', {n})"));
    let db = Connection::from(database(&format!(
        "{}; {}; PRAGMA writable_schema = ON; UPDATE sqlite_schema SET sql = replace(sql, '{writer}', '{OURS}');
         PRAGMA writable_schema = RESET",
        schema.replace('?', writer),
        insert.unwrap_or_default()
    )));
    let sql: String = db
        .query_row(
            "SELECT sql FROM sqlite_schema WHERE name = 't'",
            [],
            |row| row.get(0),
        )
        .unwrap();
    let table = Table::from_sql("t", &sql, Default::default()).unwrap();
    let formulas = Formula::of_table(&db, &table).unwrap();
    Formulas { db, formulas }
}

#[test]
fn a_value_is_written_only_if_the_application_would_compute_it_too() {
    let key = RowKey {
        columns: vec!["k".into()],
        values: vec![Value::text("k")],
    };
    for schema in [
        "CREATE TABLE t(k PRIMARY KEY, n, g TEXT AS (?) STORED)",
        "CREATE TABLE t(k PRIMARY KEY, n, v AS (?), g AS (v + 1) STORED)",
        "CREATE TABLE t(k PRIMARY KEY, n); CREATE INDEX i ON t(k COLLATE NOCASE, ? DESC)",
        "CREATE TABLE t(k PRIMARY KEY, n) WITHOUT ROWID; CREATE INDEX i ON t(?)",
        "CREATE TABLE t(k PRIMARY KEY, n, g AS (?)); CREATE INDEX i ON t(g)",
        "CREATE TABLE t(k PRIMARY KEY, n, g AS (?) UNIQUE)",
        "CREATE TABLE t(k PRIMARY KEY, n); CREATE INDEX i ON t(n) WHERE ? = 1",
        "CREATE TABLE t(k PRIMARY KEY, n); CREATE INDEX i ON t(n) WHERE ? = 2 AND k > ''",
    ] {
        // These are the row's value before and after the change, and in the restored version.
        for (old, new, restored, expected) in [
            (None, Some("1"), Some("1"), None),
            (None, Some("2"), Some("2"), Some("differently from")),
            (Some("1"), None, None, None),
            (Some("2"), None, None, Some("differently from")),
            (Some("2"), Some("1"), Some("1"), Some("differently from")),
            (None, Some("0.5"), None, Some("needs a new value")),
            (Some("1"), Some("0.5"), Some("1"), Some("needs a new value")),
            (None, Some("3"), None, None),
        ] {
            let comparison = Comparison {
                old: version(schema, APPLICATIONS, old),
                new: version(schema, OURS, new),
                restored: Some(version(schema, APPLICATIONS, restored)),
            };
            let doubt = comparison.check_row("t", &key).unwrap();
            let is_expected = match (&doubt, expected) {
                (Some(reason), Some(part)) => reason.contains(part),
                (doubt, expected) => doubt.is_none() && expected.is_none(),
            };
            assert!(
                is_expected,
                "{schema}: {old:?} to {new:?} from {restored:?}: {doubt:?}"
            );
        }
    }
}

#[test]
fn stored_columns_in_an_index_need_no_check() {
    let schema = "CREATE TABLE t(k PRIMARY KEY, n UNIQUE, g AS (?)); CREATE INDEX i ON t(n COLLATE NOCASE, k)";
    assert!(version(schema, APPLICATIONS, None).formulas.is_empty());
}
