//! Encodes manifests and manifest lists (Iceberg specification, "Manifests", "Manifest Lists" and
//! appendix A).
//!
//! Tables are published without partitions, so the partition fields are empty.

use std::sync::LazyLock;

use apache_avro::types::Value;
use apache_avro::{Codec, Schema as AvroSchema, Writer};
use maniac_model::error::{Error, Result};
use serde_json::{Value as Json, json};

use crate::manifest::{ColumnMetrics, Content, Entry, Manifest, SnapshotKey};
use crate::schema::Schema;
use crate::storage::Storage;

// The values of a manifest entry's `status`.
const EXISTING: i32 = 0;
const ADDED: i32 = 1;
const DELETED: i32 = 2;

/// The schema of a manifest's entries. The numbers are the specification's field ids.
static ENTRY: LazyLock<AvroSchema> = LazyLock::new(|| {
    // Iceberg stores a map with integer keys as an array of key-value records.
    let map = |name, id, key_id: i32, value: &str| {
        let pair = [
            field("key", key_id, "int"),
            field("value", key_id + 1, value),
        ];
        let items = record_schema(&format!("k{key_id}_v{}", key_id + 1), &pair);
        optional_field(name, id, json!({"type": "array", "items": items}))
    };
    let file = [
        field("content", 134, "int"),
        field("file_path", 100, "string"),
        field("file_format", 101, "string"),
        field("partition", 102, record_schema("r102", &[])),
        field("record_count", 103, "long"),
        field("file_size_in_bytes", 104, "long"),
        map("column_sizes", 108, 117, "long"),
        map("value_counts", 109, 119, "long"),
        map("null_value_counts", 110, 121, "long"),
        map("lower_bounds", 125, 126, "bytes"),
        map("upper_bounds", 128, 129, "bytes"),
    ];
    let entry = [
        field("status", 0, "int"),
        optional_field("snapshot_id", 1, "long"),
        optional_field("sequence_number", 3, "long"),
        optional_field("file_sequence_number", 4, "long"),
        field("data_file", 2, record_schema("r2", &file)),
    ];
    with_maps(
        AvroSchema::parse(record_schema("manifest_entry", &entry)).expect("the schema is valid"),
    )
});

/// The schema of a manifest list's entries.
static MANIFEST_FILE: LazyLock<AvroSchema> = LazyLock::new(|| {
    let summary = [field("contains_null", 509, "boolean")];
    let summaries =
        json!({"type": "array", "element-id": 508, "items": record_schema("r508", &summary)});
    let fields = [
        field("manifest_path", 500, "string"),
        field("manifest_length", 501, "long"),
        field("partition_spec_id", 502, "int"),
        field("content", 517, "int"),
        field("sequence_number", 515, "long"),
        field("min_sequence_number", 516, "long"),
        field("added_snapshot_id", 503, "long"),
        field("added_files_count", 504, "int"),
        field("existing_files_count", 505, "int"),
        field("deleted_files_count", 506, "int"),
        field("added_rows_count", 512, "long"),
        field("existing_rows_count", 513, "long"),
        field("deleted_rows_count", 514, "long"),
        optional_field("partitions", 507, summaries),
    ];
    AvroSchema::parse(record_schema("manifest_file", &fields)).expect("the schema is valid")
});

fn field(name: &str, id: i32, kind: impl Into<Json>) -> Json {
    json!({"name": name, "field-id": id, "type": kind.into()})
}

fn optional_field(name: &str, id: i32, kind: impl Into<Json>) -> Json {
    json!({"name": name, "field-id": id, "type": ["null", kind.into()], "default": null})
}

fn record_schema(name: &str, fields: &[Json]) -> Json {
    json!({"type": "record", "name": name, "fields": fields})
}

/// Gives all arrays the logical type `map`, which the library's parser would drop.
fn with_maps(mut schema: AvroSchema) -> AvroSchema {
    match &mut schema {
        AvroSchema::Array(array) => {
            array.attributes.insert("logicalType".into(), "map".into());
        }
        AvroSchema::Record(record) => {
            for field in &mut record.fields {
                field.schema = with_maps(field.schema.clone());
            }
        }
        AvroSchema::Union(union) => {
            let variants = union.variants().iter().cloned().map(with_maps).collect();
            return AvroSchema::union(variants).expect("the variants remain distinct");
        }
        _ => {}
    }
    schema
}

fn record<const N: usize>(fields: [(&str, Value); N]) -> Value {
    Value::Record(
        fields
            .into_iter()
            .map(|(name, value)| (name.to_string(), value))
            .collect(),
    )
}

/// Returns the value of an optional field, which is the second variant of its union.
fn some(value: impl Into<Value>) -> Value {
    Value::Union(1, Box::new(value.into()))
}

fn encode(
    schema: &AvroSchema,
    header: &[(&str, String)],
    records: impl Iterator<Item = Value>,
) -> Result<Vec<u8>> {
    let write = || {
        // Without a codec the header names none, and PyIceberg 0.12.0 then refuses the file. So the
        // file is always compressed.
        let mut writer =
            Writer::with_codec(schema, Vec::new(), Codec::Deflate(Default::default()))?;
        for (key, value) in header {
            writer.add_user_metadata(key.to_string(), value)?;
        }
        writer.add_user_metadata("format-version".to_string(), "2")?;
        writer.extend(records)?;
        writer.into_inner()
    };
    write().map_err(Error::source)
}

/// Encodes a manifest of the snapshot `snapshot`, with its live entries and those that it removes.
pub(crate) fn manifest(
    storage: &Storage,
    schema: &Schema,
    content: Content,
    snapshot: SnapshotKey,
    live: &[Entry],
    removed: &[Entry],
) -> Result<Vec<u8>> {
    let status = |entry: &Entry| {
        if entry.added == snapshot {
            ADDED
        } else {
            EXISTING
        }
    };
    // A live entry names the snapshot that added it, and a removed one the snapshot that removes
    // it.
    let live = live
        .iter()
        .map(|entry| entry_record(storage, entry, status(entry), entry.added.id));
    let removed = removed
        .iter()
        .map(|entry| entry_record(storage, entry, DELETED, snapshot.id));

    let content_name = match content {
        Content::Data => "data",
        Content::Deletes => "deletes",
    };
    let header = [
        ("schema", schema.json().to_string()),
        ("schema-id", schema.id.to_string()),
        ("partition-spec", "[]".to_string()),
        ("partition-spec-id", "0".to_string()),
        ("content", content_name.to_string()),
    ];
    encode(&ENTRY, &header, live.chain(removed))
}

fn entry_record(storage: &Storage, entry: &Entry, status: i32, snapshot_id: i64) -> Value {
    let metrics = &entry.metrics;
    let sizes = metric_map(metrics, |column| column.bytes.map(Value::Long));
    // Metrics exist only for top-level primitive columns, which have one value in each row.
    let value_counts = metric_map(metrics, |_| Some(entry.rows.into()));
    let null_counts = metric_map(metrics, |column| column.nulls.map(Value::Long));
    let lower_bounds = metric_map(metrics, |column| column.lower.clone().map(Value::Bytes));
    let upper_bounds = metric_map(metrics, |column| column.upper.clone().map(Value::Bytes));
    let file = record([
        ("content", (entry.content as i32).into()),
        ("file_path", storage.uri(&entry.file).into()),
        ("file_format", "PARQUET".into()),
        ("partition", record([])),
        ("record_count", entry.rows.into()),
        ("file_size_in_bytes", entry.bytes.into()),
        ("column_sizes", sizes),
        ("value_counts", value_counts),
        ("null_value_counts", null_counts),
        ("lower_bounds", lower_bounds),
        ("upper_bounds", upper_bounds),
    ]);
    record([
        ("status", status.into()),
        ("snapshot_id", some(snapshot_id)),
        ("sequence_number", some(entry.added.sequence)),
        ("file_sequence_number", some(entry.added.sequence)),
        ("data_file", file),
    ])
}

/// Returns a map from field ids to one metric, without the columns that lack it.
fn metric_map(
    columns: &[ColumnMetrics],
    metric: impl Fn(&ColumnMetrics) -> Option<Value>,
) -> Value {
    let mut pairs = Vec::new();
    for column in columns {
        if let Some(value) = metric(column) {
            pairs.push(record([("key", column.id.into()), ("value", value)]));
        }
    }
    some(Value::Array(pairs))
}

/// Encodes the manifest list of a snapshot.
pub(crate) fn manifest_list(
    storage: &Storage,
    snapshot: SnapshotKey,
    manifests: &[&Manifest],
) -> Result<Vec<u8>> {
    let encode_manifest = |manifest: &&Manifest| {
        let (added, existing): (Vec<&Entry>, _) = manifest
            .entries
            .iter()
            .partition(|entry| entry.added == manifest.added);
        let rows = |entries: &[&Entry]| entries.iter().map(|entry| entry.rows).sum::<i64>();
        let (removed_files, removed_rows) = manifest.removed;
        // A manifest with only removed entries has no minimum, and uses its own sequence number.
        let oldest = manifest
            .entries
            .iter()
            .map(|entry| entry.added.sequence)
            .min();
        record([
            ("manifest_path", storage.uri(&manifest.file).into()),
            ("manifest_length", manifest.bytes.into()),
            ("partition_spec_id", Value::Int(0)),
            ("content", (manifest.content as i32).into()),
            ("sequence_number", manifest.added.sequence.into()),
            (
                "min_sequence_number",
                oldest.unwrap_or(manifest.added.sequence).into(),
            ),
            ("added_snapshot_id", manifest.added.id.into()),
            ("added_files_count", (added.len() as i32).into()),
            ("existing_files_count", (existing.len() as i32).into()),
            ("deleted_files_count", removed_files.into()),
            ("added_rows_count", rows(&added).into()),
            ("existing_rows_count", rows(&existing).into()),
            ("deleted_rows_count", removed_rows.into()),
            ("partitions", some(Value::Array(Vec::new()))),
        ])
    };
    let header = [
        ("snapshot-id", snapshot.id.to_string()),
        ("sequence-number", snapshot.sequence.to_string()),
    ];
    encode(
        &MANIFEST_FILE,
        &header,
        manifests.iter().map(encode_manifest),
    )
}
