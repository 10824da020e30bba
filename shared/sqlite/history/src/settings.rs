//! Reads application state that changesets omit: AUTOINCREMENT counters and header fields.

use std::collections::BTreeMap;
use std::sync::Arc;

use maniac_base::{PageNo, PageSource, Value};
use maniac_changeset::{Item, Op, Reader};
use maniac_diff::whole_table;
use maniac_sqlite_format::{FormatError, Table};
use maniac_store::Snapshot;

use crate::schemas::part_of;
use crate::{HistoryError, JsonObject, TableRow};

/// The pseudo-table under which changes of header fields are reported.
pub(crate) const HEADER_TABLE: &str = "sqlite_header";
pub(crate) const SEQUENCE_TABLE: &str = "sqlite_sequence";

/// The header fields that belong to the application: pragma name and offset in page 1.
const NUMBERS: [(&str, usize); 2] = [("user_version", 60), ("application_id", 68)];

/// The header fields and the AUTOINCREMENT counters of a snapshot, which changesets do not cover.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Settings {
    /// The header fields, by pragma name.
    pub header: BTreeMap<&'static str, i32>,
    /// The AUTOINCREMENT counters, by table name as spelled in `sqlite_sequence`.
    pub sequences: BTreeMap<String, i64>,
}

impl Settings {
    /// Reads the settings of a snapshot.
    ///
    /// # Errors
    /// `Schema`, `Diff` or `Changeset` if the header or `sqlite_sequence` is unreadable.
    pub fn read(snapshot: &Snapshot) -> Result<Settings, HistoryError> {
        // Even a part of the schema without any named table includes SQLite's own tables.
        Settings::of(snapshot, part_of(snapshot, [])?.table(SEQUENCE_TABLE))
    }

    /// Like `read`, for a caller that has already looked up `sqlite_sequence`.
    pub(crate) fn of(
        snapshot: &Snapshot,
        counters: Option<&Arc<Table>>,
    ) -> Result<Settings, HistoryError> {
        let version = snapshot.version();
        let mut settings = Settings::default();
        for (name, offset) in NUMBERS {
            let mut bytes = [0; 4];
            if snapshot.page_count() > 0 {
                let read = snapshot.read(PageNo(1), offset, &mut bytes);
                read.map_err(|error| HistoryError::Schema {
                    version,
                    source: FormatError::from(error),
                })?;
            }
            settings.header.insert(name, i32::from_be_bytes(bytes));
        }

        let Some(counters) = counters else {
            return Ok(settings);
        };
        let rows = whole_table(snapshot, counters)
            .map_err(|source| HistoryError::Diff { version, source })?;
        for item in Reader::new(&rows) {
            let item = item.map_err(|source| HistoryError::Changeset { version, source })?;
            let Item::Change(change) = item else { continue };
            // The rowid is followed by a table name and a counter. Rows with other types are
            // ignored.
            let values: Vec<Value<'_>> = change.keyed().values().flatten().skip(1).collect();
            if let [Value::Text(name), Value::Integer(counter)] = &values[..] {
                // A name can occur twice if the table was edited by hand. The highest counter is
                // kept.
                let highest = settings
                    .sequences
                    .entry(String::from_utf8_lossy(name).into_owned())
                    .or_insert(*counter);
                *highest = (*highest).max(*counter);
            }
        }
        Ok(settings)
    }

    /// Returns the changes from `self` to `to` as rows.
    pub(crate) fn differences(&self, to: &Settings) -> Vec<TableRow> {
        let mut rows = Vec::new();
        for (name, old) in &self.header {
            let new = to.header.get(name).copied().unwrap_or_default();
            if *old != new {
                rows.push(number(name, *old, new));
            }
        }

        let names = self.sequences.keys().chain(
            to.sequences
                .keys()
                .filter(|name| !self.sequences.contains_key(*name)),
        );
        for name in names {
            let old = self.sequences.get(name);
            let new = to.sequences.get(name);
            if old == new {
                continue;
            }
            let op = match (old, new) {
                (None, _) => Op::Insert,
                (_, None) => Op::Delete,
                _ => Op::Update,
            };
            let side = |counter: Option<&i64>| {
                counter.map(|counter| {
                    // An update has only its changed column, as in a changeset.
                    let named = (op != Op::Update).then_some(("name", Value::text(name)));
                    object(named.into_iter().chain([("seq", Value::Integer(*counter))]))
                })
            };
            rows.push(row(SEQUENCE_TABLE, op, name, side(old), side(new)));
        }
        rows
    }
}

/// Returns the change of a header field as a row.
pub fn number(name: &str, old: i32, new: i32) -> TableRow {
    row(
        HEADER_TABLE,
        Op::Update,
        name,
        Some(number_value(old)),
        Some(number_value(new)),
    )
}

/// Returns the value of a header field as a JSON object.
pub fn number_value(number: i32) -> String {
    object([("value", Value::Integer(number.into()))].into_iter())
}

fn row(table: &str, op: Op, name: &str, old: Option<String>, new: Option<String>) -> TableRow {
    let key = object([("name", Value::text(name))].into_iter());
    TableRow {
        table: table.to_owned(),
        op,
        key,
        old,
        new,
        shadow_of: None,
    }
}

fn object<'v>(fields: impl Iterator<Item = (&'static str, Value<'v>)>) -> String {
    let mut object = JsonObject::default();
    for (name, value) in fields {
        object.add(name, &value);
    }
    object.finish()
}
