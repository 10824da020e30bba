//! Presents a branch as change events in Debezium's format. See `docs/guides/events.md`.
//!
//! ```text
//!   stream     chooses the steps: a snapshot, then one transaction after another
//!   changes    lists a step's changes: schemas, rows from the changeset, scans of tables
//!   envelope   turns them into events: BEGIN, envelopes, tombstones, END, each with a position
//! ```
//!
//! The events of a step depend only on the history, so a consumer can resume at any event.
//!
//! # Terms
//! - A *step* is the run of events that takes a consumer to one version: a snapshot, a transaction,
//!   or a change of the selected tables.
//! - A value *fits* if its column's declared type can hold it. Otherwise
//!   [`OnMismatch`](crate::events::format::OnMismatch) applies.
//! - A *kind* is a type in Kafka Connect's schemas.
//! - A *tombstone* is a message without a value, which lets a compacted topic forget a deleted key.

mod changes;
mod column;
mod connect;
mod cursor;
mod envelope;
mod format;
mod json;
mod position;
mod publication;
mod rows;
mod scan;
mod selection;
mod stream;
mod table;
#[cfg(test)]
mod tests;
mod times;
mod unit_check;

pub(crate) use envelope::Event;
pub(crate) use format::Encoding;
pub(crate) use position::Position;
pub(crate) use publication::Publication;
pub(crate) use stream::{Events, ReplaceBy, SnapshotMode, Start};
