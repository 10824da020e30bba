//! Decides which documents a merged row needs.
//!
//! A formula, or a column of the same name,
//! is trusted only if it reproduces the row's document in every
//! version. Any other value was written by the application, and gets a three-way merge.

use maniac_base::Value;

use super::index::{Document, SearchIndex};
use super::reader::Row;
use crate::conflict::Policy;

/// A row and its documents in one version.
#[derive(Default)]
pub(crate) struct Entry {
    pub row: Option<Row>,
    pub documents: Vec<Document>,
}

pub(crate) struct DocumentMerge<'m> {
    pub index: &'m SearchIndex,
    pub policy: Policy,
    /// The entries in the base, on our side and on their side.
    pub entries: &'m [Entry; 3],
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
        let mut documents = if self
            .entries
            .iter()
            .any(|entry| entry.row.is_some() && entry.documents.len() > 1)
        {
            self.three_way(Some(merged), |entry| {
                entry.row.as_ref().map(|_| &entry.documents)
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
        if let Some(column) = self.index.link.column {
            for document in &mut documents {
                document[column] = in_class_of(&document[column], &merged.key);
            }
        }
        documents
    }

    fn is_indexed(&mut self, merged: &Row) -> bool {
        let has_document = |entry: &Entry| entry.row.as_ref().map(|_| !entry.documents.is_empty());
        let agrees = |entry: &Entry| {
            entry
                .row
                .as_ref()
                .and_then(|row| row.is_indexed)
                .is_none_or(|result| Some(result) == has_document(entry))
        };
        let computed = merged
            .is_indexed
            .filter(|_| self.entries.iter().all(agrees));
        computed
            .or_else(|| self.three_way(Some(merged), has_document))
            .unwrap_or(true)
    }

    fn value(&mut self, merged: &Row, column: usize) -> Value<'static> {
        let indexed =
            |entry: &'m Entry| entry.row.as_ref().zip(entry.documents.first()?.get(column));
        let known = Vec::from_iter(self.entries.iter().filter_map(indexed));
        if self.index.link.column == Some(column) {
            return known
                .first()
                .map_or(&merged.key, |(_, value)| value)
                .clone();
        }
        if let Some(computed) = merged.computed[column]
            .as_ref()
            .filter(|_| merged.is_indexed == Some(true))
            && known.iter().all(|(row, value)| {
                row.computed[column]
                    .as_ref()
                    .is_none_or(|computed| in_class_of(value, computed) == **value)
            })
        {
            let converted = known.iter().find(|(row, value)| {
                row.computed[column]
                    .as_ref()
                    .is_some_and(|computed| computed != *value)
            });
            return converted.map_or_else(
                || computed.clone(),
                |(_, example)| in_class_of(example, computed),
            );
        }
        let names = &self.index.row_columns;
        let namesake = names
            .iter()
            .position(|name| name.eq_ignore_ascii_case(&self.index.columns[column]));
        if let Some(source) = namesake.filter(|n| {
            known
                .iter()
                .all(|(row, value)| row.columns[*n].as_ref() == Some(value))
        }) {
            return merged.columns[source].clone().unwrap_or_default();
        }
        // The row comes from a side that lacks the index.
        self.winner = self.winner.or(known.is_empty().then_some(Policy::Ours));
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
        let [base, ours, theirs] = self.entries.each_ref().map(of);
        let [here, there] =
            [1, 2].map(|side| merged.map_or((0, 0), |merged| self.kept_and_lost(merged, side)));
        // A change of the document goes with the change of the row.
        let counts = |value: &Option<T>, (kept, lost)| {
            value.is_some() && *value != base && (kept > 0 || lost == 0)
        };
        match (counts(&ours, here), counts(&theirs, there)) {
            (false, false) => base.or(ours).or(theirs),
            (false, true) => theirs,
            (true, true) if ours != theirs => {
                let takes_theirs =
                    there.1 < here.1 || (there.1 == here.1 && self.policy == Policy::Theirs);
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

    /// Counts the columns that a side has changed: those that the merged row has, and the others.
    fn kept_and_lost(&self, merged: &Row, side: usize) -> (usize, usize) {
        let before = self.entries[0]
            .row
            .as_ref()
            .or(self.entries[3 - side].row.as_ref());
        let Some((before, after)) = before.zip(self.entries[side].row.as_ref()) else {
            return (0, 0);
        };
        let changed = (0..merged.columns.len()).filter(|n| before.columns[*n] != after.columns[*n]);
        let (kept, lost): (Vec<_>, Vec<_>) =
            changed.partition(|n| merged.columns[*n] == after.columns[*n]);
        (kept.len(), lost.len())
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
