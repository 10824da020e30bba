//! Tables of statements with their translations or refusals. The process tests compare the results
//! of translations with SQLite's.

use maniac_model::schema::{ColumnProfile, MirrorTable, Names};
use maniac_model::source::{SourceColumn, SourceTable, Value};
use maniac_model::sql::ident;
use maniac_route::protocol::{Cell, MAX_ROWS, Query};
use maniac_sqlite_format::{Encoding, Schema, SchemaRow};

use super::*;

/// The columns of the table `t`.
const COLUMNS: [(&str, &str); 6] = [
    ("id", "INTEGER"),
    ("i", "INTEGER"),
    ("r", "REAL"),
    ("s", "TEXT"),
    ("n", "NUMERIC"),
    ("mixed", ""),
];

fn table() -> (Schema, MirrorTable) {
    let list = COLUMNS
        .map(|(name, declared)| format!("{name} {declared}"))
        .join(", ");
    let sql = Some(format!("CREATE TABLE t({list}, PRIMARY KEY (id))"));
    let row = SchemaRow {
        rowid: 1,
        kind: "table".into(),
        name: "t".into(),
        table_name: "t".into(),
        root: 2,
        sql,
    };
    let columns = COLUMNS.map(|(name, declared)| SourceColumn {
        name: name.into(),
        declared: declared.into(),
        default: None,
    });
    let source = SourceTable {
        name: "t".into(),
        columns: columns.into(),
        key: vec![0],
        key_is_rowid: true,
        is_virtual: false,
        schema_rowid: 0,
    };
    let table = MirrorTable::of_source(&source, &mut Names::default(), &Names::default());
    (Schema::from_rows(vec![row], Encoding::Utf8).unwrap(), table)
}

fn view(query: &str) -> Outcome<String> {
    let (schema, table) = table();
    let tables = |definition: &_| {
        relation_of(&ident("t"), &table, definition, |_, _| {
            Ok(ColumnFacts::Declared)
        })
    };
    let query = translate(
        &format!("CREATE VIEW v AS {query}"),
        &schema,
        &tables,
        Readers::Any,
    )?
    .to_string();
    Ok((0..).zip(COLUMNS).fold(query, |query, (index, (name, _))| {
        query.replace(&format!("_maniac_1.c{index}"), name)
    }))
}

/// Translates a query of a connection that has bound `?1` and has replaced `upper`.
fn routed(sql: &str) -> Outcome<RoutedQuery> {
    let (schema, table) = table();
    let mut profiles: Vec<_> = table
        .columns
        .iter()
        .map(|column| ColumnProfile::new(column.column_type))
        .collect();
    let integer = &Value::Integer(1);
    let real = &Value::Real(0.5);
    let text = &Value::text("a");
    for row in [
        [integer, integer, real, text, integer, integer],
        [integer, integer, real, text, real, text],
    ] {
        for (profile, value) in profiles.iter_mut().zip(row) {
            profile.add(value);
        }
    }
    let parameters = vec![Value::text("it's").into()];
    let custom_functions = vec!["upper".into()];
    let query = Query {
        sql: sql.into(),
        parameters,
        custom_functions,
        ..Query::default()
    };
    RoutedQuery::new(&query, &schema, &|definition| {
        relation_of(&ident("t"), &table, definition, |index, _| {
            Ok((&profiles[index]).into())
        })
    })
}

#[test]
fn a_view_keeps_the_names_of_its_columns() {
    assert!(
        view("SELECT rowid FROM t")
            .unwrap()
            .starts_with(r#"SELECT c0 AS "id" FROM (SELECT id AS c0 FROM"#)
    );
    assert!(
        view("SELECT i+  1 FROM t")
            .unwrap()
            .starts_with(r#"SELECT c0 AS "i+  1" FROM"#)
    );
}

#[test]
fn a_view_keeps_its_meaning_where_the_dialects_differ() {
    for (query, expected) in [
        ("SELECT i / id FROM t", "(i // nullif(id, 0))"),
        ("SELECT r / i FROM t", "(r / nullif(CAST(i AS DOUBLE), 0))"),
        ("SELECT i % 2 FROM t", "(i % nullif(CAST(2 AS BIGINT), 0))"),
        (
            "SELECT CAST(r AS INTEGER) FROM t",
            "CAST(trunc(r) AS BIGINT)",
        ),
        (
            "SELECT s LIKE 'a%' FROM t",
            "WHEN strlen(s) = length(s) THEN lower(s) ELSE translate(s, 'ABC",
        ),
        (
            "SELECT upper(s) FROM t",
            "WHEN strlen(s) = length(s) THEN upper(s) ELSE translate(s, 'abc",
        ),
        (
            "SELECT max(i, id) FROM t",
            "CASE WHEN i IS NOT NULL AND id IS NOT NULL THEN greatest(i, id) END",
        ),
        (
            "SELECT total(i) FROM t",
            "coalesce(sum(CAST(i AS DOUBLE)), 0)",
        ),
        (
            "SELECT i IS id FROM t",
            "CAST((i IS NOT DISTINCT FROM id) AS BIGINT)",
        ),
        ("SELECT i FROM t WHERE i", "WHERE (i <> 0)"),
        (
            "SELECT i FROM t ORDER BY r LIMIT 3, 90",
            "ORDER BY s0 ASC NULLS FIRST LIMIT 90 OFFSET 3",
        ),
        (
            "SELECT i FROM t EXCEPT SELECT id FROM t",
            ") EXCEPT SELECT c0",
        ),
    ] {
        let translation = view(query).unwrap();
        assert!(translation.contains(expected), "{query}: {translation}");
    }
}

#[test]
fn a_view_is_refused_with_the_reason() {
    for (query, reason) in [
        ("SELECT s = i FROM t", "it combines a text with an integer"),
        (
            "SELECT mixed = 1 FROM t",
            "it combines a value of no fixed type with an integer",
        ),
        (
            "SELECT max(i, r) / 2 FROM t",
            "it divides a number that may be an integer or a real: cast an operand to REAL",
        ),
        (
            "SELECT random()",
            "it has no exact translation of this call of random()",
        ),
        (
            "SELECT x FROM t",
            "it reads the column x, which does not exist",
        ),
        (
            "SELECT 1 FROM u",
            "it reads u, which the mirror does not have",
        ),
        (
            "SELECT s ->> 'a' FROM t",
            "it needs functions of the extension, which the readers of a lake may lack",
        ),
        ("SELECT i FROM t, t AS o", "the column name i is ambiguous"),
        (
            "SELECT 1 FROM t WHERE s = 'a' COLLATE mine",
            "it uses the application's collation mine",
        ),
        (
            "SELECT 1 FROM json_each('[]')",
            "it reads json_each(), which is no table of the mirror",
        ),
        (
            "SELECT i FROM t LIMIT 1 + 1",
            "its LIMIT or OFFSET is not a plain number",
        ),
        (
            "SELECT i FROM t UNION SELECT s FROM t",
            "it combines an integer with a text",
        ),
        (
            "SELECT i FROM t UNION SELECT i, r FROM t",
            "the parts of its UNION have different numbers of columns",
        ),
    ] {
        assert_eq!(view(query), Err(reason.into()), "{query}");
    }
}

#[test]
fn a_routed_query_has_its_parameters_checks_and_order() {
    for (query, expected) in [
        (
            "SELECT i FROM t WHERE s = ?1",
            "WHERE (c3 = CAST('it''s' AS VARCHAR))",
        ),
        (
            "SELECT r * r FROM t",
            "_maniac_check_range((c2 * c2), CAST('inf' AS DOUBLE))",
        ),
        (
            "SELECT s, count(*) FROM t GROUP BY i",
            "error('the column s has several values in one group')",
        ),
        (
            "SELECT count(*) FROM t GROUP BY i",
            "GROUP BY c1) ORDER BY s0 ASC NULLS FIRST",
        ),
    ] {
        let translation = routed(query)
            .unwrap()
            .sql
            .to_string()
            .replace("_maniac_1.", "");
        assert!(translation.contains(expected), "{query}: {translation}");
    }
}

#[test]
fn a_routed_query_is_refused_with_the_reason() {
    for (query, reason) in [
        (
            "SELECT upper(s) FROM t",
            "the connection has its own definition of upper()",
        ),
        (
            "SELECT mixed FROM t",
            "the column mixed mixes types or formats, or has values that the mirror has altered",
        ),
        ("SELECT ?2", "it has no exact translation of ?2"),
        (
            "SELECT 1 FROM u",
            "it reads u, which the mirror does not have",
        ),
        ("DELETE FROM t", "its statement is not a query"),
    ] {
        assert_eq!(routed(query).err(), Some(reason.into()), "{query}");
    }
}

#[test]
fn a_mixed_number_gets_its_storage_class_back() {
    let query = routed("SELECT n FROM t").unwrap();
    for (number, is_integer, expected) in [
        (2.0, Value::Integer(1), Some(Cell::Integer(2))),
        (2.0, Value::Integer(0), Some(Cell::Real(2.0))),
        (2.5, Value::Null, Some(Cell::Real(2.5))),
        (2.0, Value::Null, None),
    ] {
        assert_eq!(
            query.convert(vec![Value::Real(number), is_integer]).ok(),
            expected.map(|cell| vec![cell])
        );
    }
}

#[test]
fn a_routed_result_is_limited() {
    let query = routed("SELECT i FROM t").unwrap();
    assert!(query.sql.ends_with(&format!("LIMIT {}", MAX_ROWS + 1)));
    assert!(query.convert(vec![Value::Null; MAX_ROWS]).is_ok());
    assert!(query.convert(vec![Value::Null; MAX_ROWS + 1]).is_err());
}
