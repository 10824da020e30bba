use std::sync::Arc;

use maniac_base::Value;
use maniac_sqlite_format::{Encoding, SchemaRow, Table, TableKind};

use super::Position;
use super::json::push_value;
use super::table::EventTable;

fn table(name: &str, columns: &str) -> EventTable {
    let sql = Some(format!("CREATE TABLE \"{name}\"({columns})"));
    let row = SchemaRow {
        rowid: 1,
        kind: "table".into(),
        name: name.into(),
        table_name: name.into(),
        root: 2,
        sql,
    };
    let stored = super::Encoding::default()
        .with(Some("stored"), None, None)
        .unwrap();
    EventTable::new(
        "shop",
        &Arc::new(Table::from_row(&row, TableKind::Ordinary, Encoding::Utf8).unwrap()),
        stored,
    )
}

#[test]
fn distinct_values_stay_distinct() {
    for (value, is_blob_column, expected) in [
        (Value::Null, true, "null"),
        (Value::Integer(i64::MIN), false, "-9223372036854775808"),
        (Value::Real(1.0), false, "1.0"),
        (
            Value::Real(f64::NEG_INFINITY),
            false,
            r#"{"real":"-Infinity"}"#,
        ),
        (Value::text("é\"\n"), false, r#""é\"\n""#),
        (Value::text("/w=="), true, r#"{"text":"/w=="}"#),
        (
            Value::Text(vec![255].into()),
            false,
            r#"{"text_base64":"/w=="}"#,
        ),
        (Value::Blob(vec![255].into()), true, r#""/w==""#),
        (Value::Blob(vec![255].into()), false, r#"{"blob":"/w=="}"#),
    ] {
        let mut text = String::new();
        push_value(&mut text, &value, is_blob_column);
        assert_eq!(text, expected);
    }
}

#[test]
fn positions_round_trip_and_partial_ones_are_refused() {
    for progress in [
        "",
        ":6:2:99",
        ":s:1:0",
        ":r:1:0",
        ":t:1:0",
        ":d0000000000ef:1:0",
        ":n:1:18446744073709551615",
    ] {
        let text = format!("e2:00000000000000ab-cn0000000000cd:7:1000{progress}");
        let Position { step, progress } = text.parse().unwrap();
        let formatted = match progress {
            Some(progress) => progress.text(&step.text()),
            None => step.text(),
        };
        assert_eq!(formatted, text);
    }
    for text in [
        "7",
        "e1:ab:7:1",
        "e2:ab:7:1",
        "e2:ab-xe:7:1",
        "e2:ab-ce0:7:1",
        "e2:ab-ce:7",
        "e2:xy-ce:7:1",
        "e2:ab-ce:-7:1",
        "e2:ab-ce:7:1:s:1",
        "e2:ab-ce:7:1:x:1:0",
    ] {
        assert!(text.parse::<Position>().is_err(), "{text}");
    }
}

#[test]
fn distinct_tables_have_distinct_topics() {
    for (name, expected) in [
        ("Order_1", "Order_1"),
        ("a.b", "a-2Eb"),
        ("a-2Eb", "a-2D2Eb"),
        ("é", "-C3-A9"),
        ("", "-"),
    ] {
        assert_eq!(table(name, "a").topic, format!("shop.main.{expected}"));
    }
}

#[test]
fn the_key_is_the_declared_one_or_else_the_rowid() {
    let row = [Value::Integer(1), Value::Integer(2), Value::Null];
    for (columns, expected) in [
        ("a INTEGER PRIMARY KEY, b, c", r#"{"a":1}"#),
        ("a, b, c, PRIMARY KEY (b, a)", r#"{"b":2,"a":1}"#),
        ("a, g AS (a), b PRIMARY KEY, c", r#"{"b":2}"#),
        ("a, b, c PRIMARY KEY", r#"{"_rowid_":9}"#),
        ("a, b, c", r#"{"_rowid_":9}"#),
        ("_ROWID_, b, c", r#"{"_rowid__":9}"#),
    ] {
        let table = table("t", columns);
        assert_eq!(
            table.key_json(table.needs_rowid(&row).then_some(9), &row),
            expected,
            "{columns}"
        );
    }
}
