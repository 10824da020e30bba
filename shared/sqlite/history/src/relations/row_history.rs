//! `maniac_row_history` and `maniac_blame`: the changes of one row, read backwards from a snapshot.
//!
//! A [`RowProbe`] looks the row up in each pair of snapshots.

use maniac_base::Version;
use maniac_sql::Name;
use maniac_store::{Snapshot, StoreError};

use super::changes::{CHANGES, changed};
use super::{Field, Relation, Rows, Type};
use crate::HistoryError;
use crate::row_probe::{RowProbe, RowStep};
use crate::rows::push_exact;

/// The declaration of `maniac_row_history`.
pub const ROW_HISTORY: Relation = Relation {
    name: "maniac_row_history",
    description: "Lists the changes of one row, newest first.",
    columns: CHANGES.columns,
};

/// The declaration of `maniac_blame`.
pub const BLAME: Relation = Relation {
    name: "maniac_blame",
    description: "Lists the columns of one row, each with the version that last changed it.",
    columns: &[
        ("column_name", Type::Text),
        ("version", Type::Integer),
        ("time", Type::Time),
        ("value", Type::Text),
    ],
};

/// The log can only be read forwards, so it is read in ranges that double between these lengths.
const MIN_SPAN: u64 = 64;
const MAX_SPAN: u64 = 1 << 16;

/// Returns the retained changes of a row after a version, up to a snapshot. Renames are followed.
///
/// # Errors
/// `BadKey` if the key does not fit the table. Also fails if the table or the log is unreadable.
pub fn row_history(
    at: &Snapshot,
    table: Name,
    key: String,
    after: Version,
) -> Result<Rows, HistoryError> {
    let mut trail = Trail {
        oldest: after,
        ..Trail::new(at, RowProbe::new(at, table, key)?)
    };
    let steps = std::iter::from_fn(move || trail.previous().transpose());
    // A candidate that has left the row unchanged yields nothing.
    let row = |commit: RowCommit| {
        Some(changed(
            commit.version,
            commit.time_ms,
            commit.step.change()?,
        ))
    };
    Ok(Box::new(
        steps.filter_map(move |commit| commit.map(row).transpose()),
    ))
}

/// Returns a row's columns with their values as JSON. The version is NULL if it is not retained.
///
/// # Errors
/// `NoSuchRow` if the snapshot lacks the row. Also fails like [`row_history`].
pub fn blame(at: &Snapshot, table: Name, key: String) -> Result<Rows, HistoryError> {
    let mut probe = RowProbe::new(at, table, key)?;
    // Comparing the snapshot with itself reads the row.
    let Some((table, values)) = probe
        .compare(at, at)?
        .and_then(|step| step.tables.new.zip(step.new))
    else {
        return Err(HistoryError::NoSuchRow {
            table: probe.table.into(),
            version: at.version(),
        });
    };

    // A pending row has the index of its column at the version that the search has reached.
    let mut rows = Vec::new();
    let mut pending = Vec::new();
    for ((index, column), value) in table.changeset_columns().zip(values.iter().flatten()) {
        let mut json = String::new();
        push_exact(&mut json, value);
        pending.push((rows.len(), index));
        rows.push(vec![
            Field::text(column.name.as_str()),
            Field::Null,
            Field::Null,
            Field::Text(json),
        ]);
    }

    // Walk back through the history. A column stays pending while its value is unchanged.
    let mut trail = Trail::new(at, probe);
    while !pending.is_empty()
        && let Some(commit) = trail.previous()?
    {
        let RowStep {
            tables, old, new, ..
        } = &commit.step;
        pending.retain_mut(|(row, column)| {
            if let Some(&Some(old_column)) = tables.columns.get(*column)
                && let (Some(old), Some(new)) = (old, new)
                && old[old_column] == new[*column]
            {
                *column = old_column;
                return true;
            }
            // This commit has set the value, so fill in the version and the time.
            rows[*row][1] = Field::count(commit.version.0);
            rows[*row][2] = Field::Time(commit.time_ms);
            false
        });
    }
    Ok(Box::new(rows.into_iter().map(Ok)))
}

/// A transaction that may have changed the row.
struct Candidate {
    base: Version,
    version: Version,
    time_ms: i64,
}

/// A transaction, with the row before and after it.
struct RowCommit {
    version: Version,
    time_ms: i64,
    step: RowStep,
}

/// The transactions that may have changed a row, newest first.
struct Trail {
    at: Snapshot,
    probe: RowProbe,
    /// The unread versions are those after `oldest`, up to and including `up_to`.
    oldest: Version,
    up_to: Version,
    span: u64,
    /// The remaining transactions after `up_to`, oldest first.
    candidates: Vec<Candidate>,
}

impl Trail {
    fn new(at: &Snapshot, probe: RowProbe) -> Trail {
        Trail {
            at: at.clone(),
            probe,
            oldest: Version(0),
            up_to: at.version(),
            span: MIN_SPAN,
            candidates: Vec::new(),
        }
    }

    /// Returns the next older candidate with its row, or `None` at the start of the retained
    /// history.
    fn previous(&mut self) -> Result<Option<RowCommit>, HistoryError> {
        loop {
            while self.candidates.is_empty() && self.up_to > self.oldest {
                match self.read_range() {
                    // Continue with the part of the range that is retained.
                    Err(StoreError::HistoryPruned { oldest, .. }) if oldest > self.oldest => {
                        self.oldest = oldest
                    }
                    result => result?,
                }
            }
            let Some(Candidate {
                base,
                version,
                time_ms,
            }) = self.candidates.pop()
            else {
                return Ok(None);
            };
            let snapshot = |version| self.at.store().snapshot(self.at.branch(), version);
            let Some(step) = self.probe.compare(&snapshot(base)?, &snapshot(version)?)? else {
                // Neither version has the table.
                continue;
            };

            // The table was renamed, so the older candidates must be chosen again, by its old name.
            if let Some(old) = &step.tables.old
                && old.name != self.probe.table
            {
                self.probe.table = old.name.clone();
                self.up_to = base;
                self.candidates = Vec::new();
            }
            return Ok(Some(RowCommit {
                version,
                time_ms,
                step,
            }));
        }
    }

    /// Reads the candidates in the range of versions that ends with `up_to`.
    fn read_range(&mut self) -> Result<(), StoreError> {
        let after = Version(self.up_to.0.saturating_sub(self.span)).max(self.oldest);
        let entries = self.at.store().entries(self.at.branch(), after)?;
        let mut candidates = Vec::new();
        for entry in entries.up_to(self.up_to).transactions() {
            let entry = entry?;
            if self.probe.may_change(&entry) {
                candidates.push(Candidate {
                    base: entry.base,
                    version: entry.version,
                    time_ms: entry.time_ms,
                });
            }
        }
        self.candidates = candidates;
        self.up_to = after;
        self.span = MAX_SPAN.min(2 * self.span);
        Ok(())
    }
}
