//! Describes the tables that receive no changes, and the views that stand in for them.

use maniac_model::error::Error;
use maniac_model::source::{Commit, RowChange, Value};
use maniac_model::sql::Name;
use serde::{Deserialize, Serialize};

/// A table that receives no changes, because it cannot take a row, its mapping fails, or it is held
/// back. A query of its name fails, and its rows are in another table.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct StoppedTable {
    /// The name in the mirror, if the table has one.
    pub table: Option<Name>,
    /// Why it has stopped.
    #[serde(flatten)]
    pub cause: StopCause,
}

/// The reason why a table stops.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct StopCause {
    /// The explanation, which names the table, and has no value of a row.
    pub reason: String,
    /// It has values, so it is not stored. An attach finds it again.
    #[serde(skip)]
    pub(crate) row: Option<FailedRow>,
}

/// The row at which a table has stopped.
#[derive(Clone, Debug)]
pub(crate) struct FailedRow {
    /// The key as a JSON object.
    key: String,
    /// The explanation with the key and the value.
    message: String,
}

/// The view that has the name of a stopped table. The field names are part of the stored format.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct ErrorView {
    /// The table that has the rows meanwhile, unless the table was never loaded.
    pub rows: Option<Name>,
    /// The checksum of the view's message.
    pub message: u64,
}

impl ErrorView {
    /// Describes a view that does not exist yet. No message has its checksum, so it gets created.
    pub(crate) fn to_create(rows: Option<Name>) -> ErrorView {
        ErrorView { rows, message: 0 }
    }
}

impl StopCause {
    pub(crate) fn of(error: &Error) -> StopCause {
        match error {
            Error::Row { key, .. } => StopCause {
                reason: error.without_values(),
                row: Some(FailedRow {
                    key: key.clone(),
                    message: error.to_string(),
                }),
            },
            _ => StopCause {
                reason: error.to_string(),
                row: None,
            },
        }
    }

    /// Returns the explanation with the key and the value, if a row is the cause.
    pub fn with_values(&self) -> &str {
        match &self.row {
            Some(row) => &row.message,
            None => &self.reason,
        }
    }

    /// Returns true if a commit may have removed the cause from the source table `table`. An attempt
    /// to restart reads the whole table, so changes of other rows than a failed one do not count.
    pub(crate) fn may_end_with(&self, table: &Name, commit: &Commit) -> bool {
        let Some(row) = &self.row else {
            return commit.changed_tables().any(|name| name == table);
        };
        let mut decoded = commit.tables.iter().filter(|rows| rows.table == *table);
        commit.unfollowed().any(|name| name == table)
            || decoded.any(|changes| {
                let mut rows = changes.rows.iter();
                rows.any(|change| row.may_be(change, &changes.key))
            })
    }
}

impl FailedRow {
    /// Returns false if a change, whose key has the columns `key`, is certainly one of another row.
    fn may_be(&self, change: &RowChange, key: &[usize]) -> bool {
        let is_plain = |byte: &u8| byte.is_ascii_alphanumeric() || b"-_. @".contains(byte);
        let may_be_part = |index: &usize| match change.old_value(*index) {
            Some(Value::Integer(number)) => self.key.contains(&format!(":{number}")),
            // JSON spells such a text as it is.
            Some(Value::Text(text)) if text.iter().all(is_plain) => {
                self.key.contains(&*String::from_utf8_lossy(text))
            }
            _ => true,
        };
        !matches!(change, RowChange::Insert(_)) && key.iter().all(may_be_part)
    }
}
