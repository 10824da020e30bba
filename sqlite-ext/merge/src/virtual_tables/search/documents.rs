//! Decides which documents a merged row needs.
//!
//! A formula, or a column of the same name, is trusted only if it reproduces the row's document in
//! every version. Any other value was written by the application, and gets a three-way merge.

use maniac_base::Value;

use super::index::{Document, SearchIndex};
use super::reader::Row;
use crate::conflict::Policy;
use crate::three_way::{Pair, Side, ThreeWay};

/// A row and its documents in one version.
#[derive(Default)]
pub(crate) struct Entry {
    pub row: Option<Row>,
    pub documents: Vec<Document>,
}

/// The numbers of columns that a side has changed in a row.
#[derive(Clone, Copy, Default)]
struct ChangedColumns {
    /// Those whose new values the merged row has.
    kept: usize,
    lost: usize,
}

/// The merge of one row's documents.
pub(crate) struct DocumentMerge<'m> {
    pub index: &'m SearchIndex,
    pub policy: Policy,
    pub entries: &'m ThreeWay<Entry>,
    /// The side that has won a conflict, if there was one.
    pub winner: Option<Policy>,
}

impl<'m> DocumentMerge<'m> {
    /// Returns the documents for the merged row, or for a key that has no row after the merge.
    pub(crate) fn run(&mut self, merged: Option<&Row>) -> Vec<Document> {
        let Some(merged) = merged else {
            // Only the documents that the application has kept without a row remain.
            let orphans = |entry: &'m Entry| {
                Some(if entry.row.is_none() {
                    &entry.documents[..]
                } else {
                    &[]
                })
            };
            return self.three_way(None, orphans).unwrap_or_default().to_vec();
        };
        // Formulas give one document for a row, so several are merged as a whole list.
        let has_several = self
            .entries
            .iter()
            .any(|entry| entry.row.is_some() && entry.documents.len() > 1);
        let mut documents = if has_several {
            self.three_way(Some(merged), |entry| {
                entry.row.is_some().then_some(&entry.documents)
            })
            .cloned()
            .unwrap_or_default()
        } else if self.is_indexed(merged) {
            vec![
                (0..self.index.columns.len())
                    .map(|column| self.value(merged, column))
                    .collect(),
            ]
        } else {
            Vec::new()
        };
        // The row may have got another key in the merge.
        if let Some(column) = self.index.link.column {
            for document in &mut documents {
                document[column] = in_class_of(&document[column], &merged.key);
            }
        }
        documents
    }

    /// Returns true if the merged row gets a document.
    fn is_indexed(&mut self, merged: &Row) -> bool {
        let has_document =
            |entry: &Entry| entry.row.is_some().then_some(!entry.documents.is_empty());
        // Trust the trigger's condition only if it predicts in every version whether there is a
        // document.
        let agrees = |entry: &Entry| {
            entry
                .row
                .as_ref()
                .and_then(|row| row.is_indexed)
                .is_none_or(|result| Some(result) == has_document(entry))
        };
        if let Some(is_indexed) = merged.is_indexed
            && self.entries.iter().all(agrees)
        {
            return is_indexed;
        }
        // A row of which no version says anything is indexed.
        self.three_way(Some(merged), has_document).unwrap_or(true)
    }

    /// Returns the value of one column of the merged row's document.
    fn value(&mut self, merged: &Row, column: usize) -> Value<'static> {
        let indexed =
            |entry: &'m Entry| entry.row.as_ref().zip(entry.documents.first()?.get(column));
        let versions = Vec::from_iter(self.entries.iter().filter_map(indexed));
        // `run` replaces the key. An existing one is returned only to show its storage class.
        if self.index.link.column == Some(column) {
            return versions
                .first()
                .map_or(&merged.key, |(_, value)| value)
                .clone();
        }

        // Use the formula if it reproduces the value in every version.
        if merged.is_indexed == Some(true)
            && let Some(computed) = &merged.computed[column]
            && versions.iter().all(|(row, value)| {
                row.computed[column]
                    .as_ref()
                    .is_none_or(|computed| in_class_of(value, computed) == **value)
            })
        {
            // If the index has stored a result in another storage class, convert the new one alike.
            let converted = versions.iter().find(|(row, value)| {
                row.computed[column]
                    .as_ref()
                    .is_some_and(|computed| computed != *value)
            });
            return converted.map_or_else(
                || computed.clone(),
                |(_, example)| in_class_of(example, computed),
            );
        }

        // Otherwise use the row's column of the same name, if that does.
        let names = &self.index.row_columns;
        let namesake = names
            .iter()
            .position(|name| *name == self.index.columns[column]);
        if let Some(source) = namesake
            && versions
                .iter()
                .all(|(row, value)| row.columns[source].as_ref() == Some(value))
        {
            return merged.columns[source].clone().unwrap_or_default();
        }

        // If no version has a document, the row comes from a side that lacks the index. The value
        // is then unknown, which is a conflict.
        if versions.is_empty() && self.winner.is_none() {
            self.winner = Some(Policy::Ours);
        }
        self.three_way(Some(merged), |entry| Some(indexed(entry)?.1))
            .cloned()
            .unwrap_or_default()
    }

    /// Merges a property of the entries, which is `None` for a version that says nothing about it.
    fn three_way<T: PartialEq>(
        &mut self,
        merged: Option<&Row>,
        of: impl Fn(&'m Entry) -> Option<T>,
    ) -> Option<T> {
        let ThreeWay { base, ours, theirs } = self.entries.as_ref().map(of);
        let changed = Pair::from_fn(|side| match merged {
            Some(merged) => self.changed_columns(merged, side),
            None => ChangedColumns::default(),
        });
        // A change of the document goes with the change of the row, so it does not count if that
        // was lost entirely.
        let counts = |value: &Option<T>, changed: ChangedColumns| {
            value.is_some() && *value != base && (changed.kept > 0 || changed.lost == 0)
        };
        match (counts(&ours, changed.ours), counts(&theirs, changed.theirs)) {
            (false, false) => base.or(ours).or(theirs),
            (false, true) => theirs,
            // Both have changed it. Prefer the side of whose row less was lost, and then the
            // policy's.
            (true, true) if ours != theirs => {
                let takes_theirs = changed.theirs.lost < changed.ours.lost
                    || (changed.theirs.lost == changed.ours.lost && self.policy == Policy::Theirs);
                self.winner = Some(if takes_theirs {
                    Policy::Theirs
                } else {
                    Policy::Ours
                });
                if takes_theirs { theirs } else { ours }
            }
            (true, _) => ours,
        }
    }

    /// Compares a side's row with the base's, or with the other side's if the base has none.
    fn changed_columns(&self, merged: &Row, side: Side) -> ChangedColumns {
        let rows = self.entries.as_ref().map(|entry| entry.row.as_ref());
        let before = rows.base.or(rows[side.other()]);
        let mut changed = ChangedColumns::default();
        let (Some(before), Some(after)) = (before, rows[side]) else {
            return changed;
        };
        for n in 0..merged.columns.len() {
            if before.columns[n] == after.columns[n] {
                continue;
            }
            if merged.columns[n] == after.columns[n] {
                changed.kept += 1;
            } else {
                changed.lost += 1;
            }
        }
        changed
    }
}

/// Returns a key in the storage class in which the application has written `example`.
fn in_class_of(example: &Value<'_>, key: &Value<'static>) -> Value<'static> {
    match (example, key) {
        (Value::Text(_), Value::Integer(key)) => Value::text(&key.to_string()).into_owned(),
        (Value::Real(_), Value::Integer(key)) => Value::Real(*key as f64),
        _ => key.clone(),
    }
}
