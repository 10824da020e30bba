//! Tests that rows keep their form on the way from a producer to a reader.

use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, from_value, json};

use crate::*;

/// Parses a row, and checks that it is written as it was read.
fn round_trip<T: DeserializeOwned + Serialize>(wire: Value) -> T {
    let row: T = serde_json::from_str(&wire.to_string()).unwrap();
    assert_eq!(json!(row), wire);
    row
}

fn node() -> Value {
    json!({
        "node": 2, "role": "leader", "address": "a:1", "is_local": 1, "term": 3, "version": 9,
        "lag_versions": 0, "last_contact_ms": null, "certificate_expires_in_ms": -5,
        "problem": null, "name": "a",
    })
}

#[test]
fn a_flag_is_an_integer() {
    let row: NodeRow = round_trip(node());

    assert!(row.is_local);
}

#[test]
fn a_time_is_text_with_milliseconds() {
    for (text, unix_ms) in [
        ("1970-01-01T00:00:00.000Z", 0),
        ("1969-12-31T23:59:59.999Z", -1),
        ("2027-01-04T11:00:00.120Z", 1_799_060_400_120),
        ("9223372036854775807", i64::MAX),
    ] {
        assert_eq!(round_trip::<Time>(json!(text)), Time { unix_ms });
    }
}

#[test]
fn the_rows_of_a_store_keep_their_form() {
    round_trip::<StoreRow>(json!({
        "path": "a.maniac", "format": 1, "branch": "main", "version": 4, "latest_version": 5,
        "durable_version": 5, "page_size": 4096, "log_bytes": 9000, "segments": 1,
        "index_bytes": 64, "page_images": 2, "checkpoint_version": null, "pack_bytes": 0,
        "plain_bytes": 0, "packs": 0, "retention": "7 days", "compression": "zstd",
        "older_key_bytes": null, "checkpoint_error": null, "history_bytes": 9000,
        "max_history_bytes": -1, "free_bytes": 7, "min_free_bytes": 6, "oldest_version": 0,
        "oldest_time": "2027-01-04T11:00:00.000Z", "thread_error": null,
        "dropped_branch_bytes": 300, "warning": null,
    }));
    round_trip::<CaptureRow>(json!({
        "file": "a.db", "state": "paused", "journal_mode": "wal", "last_error": "full",
        "corruption": null, "warning": null,
    }));
    round_trip::<RemoteRow>(json!({
        "url": "s3://a/b", "version": 0, "committed_at": null, "lag_versions": 5, "lag_bytes": 9,
        "lag_ms": 20, "requests": 1, "sent_bytes": 0, "failures": 0, "last_error": null,
        "upload_interval_ms": null, "store_corruption": null, "warning": null,
        "diverged_histories": 0,
        "unfinished_owners": null,
    }));
    round_trip::<BranchRow>(json!({
        "name": "main", "parent": null, "fork_version": 0, "head_version": 5, "created_at": null,
        "pages": 2, "commits": 5,
    }));
    round_trip::<MigrationRow>(json!({
        "name": "a", "branch": "main", "state": "ready", "percent": 100, "lag_versions": 0,
        "lag_ms": 0, "cutover_version": null, "error": null, "script": "", "warnings": null,
    }));
    round_trip::<WriteLockRow>(json!({
        "branch": null, "node": 2, "node_name": null, "process_id": 7, "held_ms": 0,
    }));
}

#[test]
fn a_status_reply_keeps_its_form() {
    let mirror = MirrorRow {
        mirror: Some("shop".into()),
        state: ReportedState::CatchingUp,
        transactions_per_second: Some(0.0),
        retry_at: Some(1_799_060_400_120_000),
        ..MirrorRow::default()
    };
    let tier = json!({
        "bytes": 9, "files": 1, "mirror": "shop", "rows": 2, "table": "orders", "tier": "warm",
    });

    let reply: StatusReply = round_trip(
        json!({"mirrors": [mirror], "lacks_memory": false, "lacks_credentials": false, "tiers": [tier]}),
    );

    assert_eq!(json!(mirror)["state"], "CatchingUp");
    assert_eq!(reply.mirrors, [mirror]);
}

#[test]
fn only_a_row_of_the_command_has_restarts() {
    let mut wire = json!(MirrorRow::default());
    assert_eq!(wire.get("restarts"), None);

    wire["restarts"] = json!(3);

    assert_eq!(round_trip::<MirrorRow>(wire).restarts, Some(3));
}

#[test]
fn only_a_lake_has_snapshots() {
    round_trip::<StorageRow>(json!({"database": "memory", "bytes": 0, "snapshots": null}));
    round_trip::<StorageRow>(json!({"database": "lake", "bytes": 9, "snapshots": 2}));
}

#[test]
fn a_renamed_column_is_an_error_even_if_it_may_be_null() {
    let mut wire = node();
    wire.as_object_mut().unwrap().remove("problem");
    wire["trouble"] = Value::Null;

    assert!(from_value::<NodeRow>(wire).is_err());
}

#[test]
fn a_retyped_column_is_an_error() {
    let mut wire = node();
    wire["lag_versions"] = json!("0");

    assert!(from_value::<NodeRow>(wire).is_err());
}

#[test]
fn values_follow_the_order_of_the_columns() {
    let values = column_values(&json!({"a": 1, "b": null}), &[("b", ()), ("a", ())]);

    assert_eq!(values, [Value::Null, json!(1)]);
}

#[test]
#[should_panic(expected = "no field for the column b")]
fn a_column_needs_a_field() {
    column_values(&json!({"a": 1}), &[("a", ()), ("b", ())]);
}

#[test]
#[should_panic(expected = "no column for the field b")]
fn a_field_needs_a_column() {
    column_values(&json!({"a": 1, "b": 2}), &[("a", ())]);
}
