//! Inverts a changeset.

use crate::{ChangesetError, Field, Item, Op, Reader, TableHeader, Writer};

/// Returns the changeset that undoes `changeset`, like `sqlite3changeset_invert`.
///
/// # Errors
/// [`ChangesetError::Malformed`] if the input is not a valid changeset.
pub fn invert(changeset: &[u8]) -> Result<Vec<u8>, ChangesetError> {
    let mut writer = Writer::new();
    let mut reader = Reader::new(changeset);
    while let Some(item) = reader.next().transpose()? {
        let change = match item {
            Item::Table(header) => {
                writer.table(&header);
                continue;
            }
            Item::Change(change) => change,
        };
        match (change.op, change.old, change.new, reader.table()) {
            (Op::Update, Some(old), Some(new), Some(header)) => {
                let (old, new) = swap(&header, old.fields(), new.fields());
                writer.raw(Op::Update, change.indirect, &[&old, &new]);
            }
            // An insert or a delete keeps its one record, and only its operation changes.
            (op, old, new, _) => {
                let records = [old, new]
                    .into_iter()
                    .flatten()
                    .map(|record| record.bytes());
                writer.raw(op.inverse(), change.indirect, &records.collect::<Vec<_>>());
            }
        }
    }
    Ok(writer.take())
}

/// Swaps the old and new values of an update. The key columns stay in the old record.
fn swap<'c>(
    header: &TableHeader<'_>,
    old: impl Iterator<Item = Field<'c>>,
    new: impl Iterator<Item = Field<'c>>,
) -> (Vec<u8>, Vec<u8>) {
    let mut inverted_old = Vec::new();
    let mut inverted_new = Vec::new();
    for (column, (old, new)) in old.zip(new).enumerate() {
        if header.is_key(column) {
            inverted_old.extend_from_slice(old.bytes());
            inverted_new.extend_from_slice(new.bytes());
        } else {
            inverted_old.extend_from_slice(new.bytes());
            inverted_new.extend_from_slice(old.bytes());
        }
    }
    (inverted_old, inverted_new)
}
