//! The snapshots and schemas of a published table, and its metadata file (Iceberg specification,
//! "Table Metadata").

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use uuid::Uuid;

use crate::manifest::SnapshotKey;
use crate::schema::{Field, Schema, last_id};
use crate::storage::FileLocation;

/// The version of the publisher's tables and of the JSON documents in them.
pub(crate) const FORMAT: i64 = 2;
/// The most snapshots of a table that are kept. Every reader parses the list.
const MAX_SNAPSHOTS: usize = 100;

/// What has been published under one name.
#[derive(Clone, Default, Serialize, Deserialize)]
pub(crate) struct History {
    /// The table, or `None` if it was dropped and its snapshots have yet to expire.
    pub table: Option<Table>,
    /// The unexpired snapshots, oldest first. They include those of earlier tables of this name.
    pub snapshots: Vec<Snapshot>,
    pub last_sequence: i64,
    /// The current metadata file of `table`.
    pub metadata: Option<FileLocation>,
    /// The N of `vN.metadata.json`, the copy of `metadata` for readers of the directory. Format 1
    /// has no such copy.
    pub metadata_number: Option<i64>,
}

/// A *published* table, which is one that Iceberg metadata describes.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct Table {
    uuid: Uuid,
    /// The URI of the table's directory.
    location: String,
    /// The format whose rules have chosen the types and the files. Format 1 does not record it.
    format: Option<i64>,
    /// The id of the lake's table, or `None` if the rows are a copy.
    pub lake_table: Option<i64>,
    /// The sequence number of the table's first snapshot.
    first_sequence: i64,
    last_column: i32,
    pub schema: Schema,
    /// The earlier schemas that snapshots still use.
    old_schemas: Vec<Schema>,
}

/// One published state of a table. Its *manifest list* is a file that names each
/// [`Manifest`](crate::manifest::Manifest) of it.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct Snapshot {
    pub key: SnapshotKey,
    pub parent: Option<i64>,
    /// The time of its publication, in Unix milliseconds.
    pub time_ms: i64,
    /// The time at which it ceased to be current, in Unix milliseconds.
    pub superseded_ms: Option<i64>,
    pub schema: i32,
    /// The URI of the manifest list.
    pub manifest_list: String,
    pub summary: BTreeMap<String, String>,
}

impl Table {
    pub(crate) fn new(
        location: String,
        lake_table: Option<i64>,
        fields: Vec<Field>,
        first_sequence: i64,
    ) -> Table {
        let uuid = Uuid::new_v4();
        let last_column = last_id(&fields);
        let schema = Schema { id: 0, fields };
        let format = Some(FORMAT);
        Table {
            uuid,
            location,
            format,
            lake_table,
            first_sequence,
            last_column,
            schema,
            old_schemas: Vec::new(),
        }
    }

    /// Returns true if the next snapshot, in the directory `location`, may reuse the table's files.
    /// It may not after the lake has moved, or the publisher's format has changed.
    pub(crate) fn continues_at(&self, location: &str) -> bool {
        self.location == location && self.format == Some(FORMAT)
    }

    /// Returns the table with these columns, or `None` if that would give a field id a new meaning.
    /// DuckLake numbers the columns of a reloaded table from 1 again.
    pub(crate) fn evolved(mut self, lake_table: Option<i64>, fields: &[Field]) -> Option<Table> {
        // Only within one table of the lake does an id with another name mean a renamed column.
        let may_rename = lake_table.is_some() && lake_table == self.lake_table;
        if !self.schema.evolves_to(fields, self.last_column, may_rename) {
            return None;
        }
        if self.schema.fields != fields {
            let new = Schema {
                id: self.schema.id + 1,
                fields: fields.to_vec(),
            };
            self.old_schemas
                .push(std::mem::replace(&mut self.schema, new));
        }
        Some(Table {
            lake_table,
            last_column: self.last_column.max(last_id(fields)),
            ..self
        })
    }
}

impl History {
    /// Returns a key for the next snapshot. Its id is random and positive.
    pub(crate) fn next_key(&self) -> SnapshotKey {
        let (high, low) = Uuid::new_v4().as_u64_pair();
        SnapshotKey {
            id: ((high ^ low) >> 1) as i64,
            sequence: self.last_sequence + 1,
        }
    }

    /// Returns the number of old snapshots that must expire: those that were superseded at or
    /// before `cutoff_ms`, and those beyond the limit.
    pub(crate) fn count_expired(&self, cutoff_ms: i64) -> usize {
        let is_old =
            |snapshot: &&Snapshot| snapshot.superseded_ms.is_some_and(|time| time <= cutoff_ms);
        let too_old = self.snapshots.iter().take_while(is_old).count();
        let too_many = self.snapshots.len().saturating_sub(MAX_SNAPSHOTS);
        too_old.max(too_many)
    }

    /// Removes the expired snapshots, and the schemas that only they have used.
    pub(crate) fn expire(&mut self, cutoff_ms: i64) {
        self.snapshots.drain(..self.count_expired(cutoff_ms));
        if let Some(table) = &mut self.table {
            // Schema ids only rise, so those before the schema of the table's oldest snapshot are
            // unused.
            let oldest_snapshot = self
                .snapshots
                .iter()
                .find(|snapshot| snapshot.key.sequence >= table.first_sequence);
            table
                .old_schemas
                .retain(|schema| oldest_snapshot.is_some_and(|oldest| schema.id >= oldest.schema));
        }
    }

    /// Returns the sequence number below which all snapshots have expired.
    pub(crate) fn oldest_sequence(&self) -> i64 {
        self.snapshots
            .first()
            .map_or(self.last_sequence + 1, |oldest| oldest.key.sequence)
    }

    /// Returns the text of the metadata file, or `None` if the table was dropped.
    pub(crate) fn metadata_json(&self) -> Option<String> {
        let table = self.table.as_ref()?;
        let current = self.snapshots.last()?;
        // The history also has the snapshots of earlier tables of this name.
        let table_snapshots = || {
            self.snapshots
                .iter()
                .filter(|snapshot| snapshot.key.sequence >= table.first_sequence)
        };
        let log = table_snapshots().map(
            |snapshot| json!({"snapshot-id": snapshot.key.id, "timestamp-ms": snapshot.time_ms}),
        );
        let metadata = json!({
            "format-version": 2,
            "table-uuid": table.uuid,
            "location": table.location,
            "last-sequence-number": self.last_sequence,
            "last-updated-ms": current.time_ms,
            "last-column-id": table.last_column,
            "schemas": table.old_schemas.iter().chain([&table.schema]).map(Schema::json).collect::<Vec<_>>(),
            "current-schema-id": table.schema.id,
            // DuckLake's transforms `month` and `bucket` differ from Iceberg's. Column bounds prune
            // the files of a partitioned table instead.
            "partition-specs": [{"spec-id": 0, "fields": []}],
            "default-spec-id": 0,
            "last-partition-id": 999,
            "sort-orders": [{"order-id": 0, "fields": []}],
            "default-sort-order-id": 0,
            // This tells Iceberg's maintenance that the table does not own its data files.
            "properties": {"gc.enabled": "false"},
            "current-snapshot-id": current.key.id,
            "refs": {"main": {"snapshot-id": current.key.id, "type": "branch"}},
            "snapshots": table_snapshots().map(Snapshot::json).collect::<Vec<_>>(),
            "snapshot-log": log.collect::<Vec<_>>(),
            "metadata-log": [],
        });
        Some(metadata.to_string())
    }
}

impl Snapshot {
    fn json(&self) -> Value {
        let mut json = json!({
            "snapshot-id": self.key.id,
            "sequence-number": self.key.sequence,
            "timestamp-ms": self.time_ms,
            "manifest-list": self.manifest_list,
            "summary": self.summary,
            "schema-id": self.schema,
        });
        if let Some(parent) = self.parent {
            json["parent-snapshot-id"] = parent.into();
        }
        json
    }
}
