//! Writes schemas as Kafka Connect's `JsonConverter` does, with the names that Debezium gives them.
//!
//! A type is the members of a schema other than `optional` and `field`. No field has a default,
//! because the converter would replace NULL with it.

use maniac_disk::os::ProcessLocal;
use maniac_types::ColumnType;

pub(crate) const STRING: &str = r#""type":"string""#;
pub(crate) const INT64: &str = r#""type":"int64""#;
const BOOLEAN: &str = r#""type":"boolean""#;

/// Returns a message with its schema.
pub(crate) fn wrap(kind: &str, payload: &str) -> String {
    [
        r#"{"schema":{"#,
        kind,
        r#","optional":false},"payload":"#,
        payload,
        "}",
    ]
    .concat()
}

/// Returns the schema of one field of a structure. `name` is a JSON string.
pub(crate) fn field(name: &str, kind: &str, is_optional: bool) -> String {
    format!(r#"{{{kind},"optional":{is_optional},"field":{name}}}"#)
}

pub(crate) fn required_field(name: &str, kind: &str) -> String {
    field(name, kind, false)
}

fn optional_field(name: &str, kind: &str) -> String {
    field(name, kind, true)
}

/// Returns the type of a named structure, given the schemas of its fields.
pub(crate) fn structure(name: &str, fields: &[String]) -> String {
    format!(
        r#""type":"struct","fields":[{}],"name":"{name}""#,
        fields.join(",")
    )
}

/// Returns a structure of names and types. A question mark after a name makes the field optional.
fn record(name: &str, fields: &[(&str, &str)]) -> String {
    let named = |(name, kind): &(&str, &str)| {
        field(
            &format!("\"{}\"", name.trim_end_matches('?')),
            kind,
            name.ends_with('?'),
        )
    };
    structure(name, &fields.iter().map(named).collect::<Vec<_>>())
}

fn array(item: &str) -> String {
    format!(r#""type":"array","items":{{{item},"optional":false}}"#)
}

/// Returns the type of a column's values.
pub(crate) fn column(kind: ColumnType) -> String {
    // A logical type is a primitive one with a name that tells consumers how to read it.
    let logical =
        |base: &str, name: &str| format!(r#""type":"{base}","name":"{name}","version":1"#);
    match kind {
        ColumnType::Boolean => BOOLEAN.into(),
        ColumnType::BigInt => INT64.into(),
        ColumnType::Double => r#""type":"double""#.into(),
        ColumnType::Blob => r#""type":"bytes""#.into(),
        ColumnType::Decimal { width, scale } => {
            let decimal = logical("bytes", "org.apache.kafka.connect.data.Decimal");
            format!(
                r#"{decimal},"parameters":{{"scale":"{scale}","connect.decimal.precision":"{width}"}}"#
            )
        }
        ColumnType::Date => logical("int32", "io.debezium.time.Date"),
        ColumnType::Time => logical("int64", "io.debezium.time.MicroTime"),
        ColumnType::Timestamp => logical("int64", "io.debezium.time.MicroTimestamp"),
        ColumnType::Uuid => logical("string", "io.debezium.data.Uuid"),
        ColumnType::Json => logical("string", "io.debezium.data.Json"),
        _ => STRING.into(),
    }
}

/// The type of an event's `source`, which says where the change was made.
static SOURCE: ProcessLocal<String> = ProcessLocal::new(|| {
    let fields = [
        ("version", STRING),
        ("connector", STRING),
        ("name", STRING),
        ("ts_ms", INT64),
        ("db", STRING),
        ("schema", STRING),
        ("branch", STRING),
        ("txId", INT64),
        ("snapshot", STRING),
        ("table", STRING),
    ];
    record("io.debezium.connector.maniac.Source", &fields)
});

/// The members of an envelope after its rows.
static METADATA: ProcessLocal<String> = ProcessLocal::new(|| {
    let block = record(
        "event.block",
        &[
            ("id", STRING),
            ("total_order", INT64),
            ("data_collection_order", INT64),
        ],
    );
    let fields = [
        required_field(r#""source""#, &SOURCE),
        required_field(r#""op""#, STRING),
        optional_field(r#""ts_ms""#, INT64),
        optional_field(r#""transaction""#, &block),
    ];
    fields.join(",")
});

/// Returns a data event with its schema, given the types of its rows.
pub(crate) fn wrap_envelope(topic: &str, before: &str, after: &str, payload: &str) -> String {
    [
        r#"{"schema":{"type":"struct","fields":[{"#,
        before,
        r#","optional":true,"field":"before"},{"#,
        after,
        r#","optional":true,"field":"after"},"#,
        &METADATA,
        r#"],"name":""#,
        topic,
        r#".Envelope","version":1,"optional":false},"payload":"#,
        payload,
        "}",
    ]
    .concat()
}

/// The types of a topic's keys and values.
pub(crate) struct TopicTypes {
    pub key: String,
    pub value: String,
}

pub(crate) static HEARTBEAT: ProcessLocal<TopicTypes> = ProcessLocal::new(|| {
    let key = record(
        "io.debezium.connector.common.ServerNameKey",
        &[("serverName", STRING)],
    );
    let value = record(
        "io.debezium.connector.common.Heartbeat",
        &[("ts_ms", INT64)],
    );
    TopicTypes { key, value }
});

pub(crate) static TRANSACTION: ProcessLocal<TopicTypes> = ProcessLocal::new(|| {
    let collections = array(&record(
        "event.collection",
        &[("data_collection", STRING), ("event_count", INT64)],
    ));
    let fields = [
        ("status", STRING),
        ("id", STRING),
        ("ts_ms", INT64),
        ("snapshot", BOOLEAN),
        ("event_count?", INT64),
        ("data_collections?", &collections),
    ];
    let key = record(
        "io.debezium.connector.common.TransactionMetadataKey",
        &[("id", STRING)],
    );
    let value = record(
        "io.debezium.connector.common.TransactionMetadataValue",
        &fields,
    );
    TopicTypes { key, value }
});

pub(crate) static SCHEMA_CHANGE: ProcessLocal<TopicTypes> = ProcessLocal::new(|| {
    let column = [
        ("name", STRING),
        ("typeName", STRING),
        ("position", r#""type":"int32""#),
        ("optional", BOOLEAN),
        ("previousName?", STRING),
    ];
    let names = array(STRING);
    let columns = array(&record("io.debezium.connector.schema.Column", &column));
    let table = record(
        "io.debezium.connector.schema.Table",
        &[("primaryKeyColumnNames", &names), ("columns", &columns)],
    );
    let changes = array(&record(
        "io.debezium.connector.schema.Change",
        &[("type", STRING), ("id", STRING), ("table?", &table)],
    ));
    let fields = [
        ("source", SOURCE.as_str()),
        ("ts_ms", INT64),
        ("databaseName", STRING),
        ("schemaName", STRING),
        ("ddl", STRING),
        ("tableChanges", &changes),
    ];
    let key = record(
        "io.debezium.connector.maniac.SchemaChangeKey",
        &[("databaseName", STRING)],
    );
    let value = record("io.debezium.connector.maniac.SchemaChangeValue", &fields);
    TopicTypes { key, value }
});
