//! Combines the changesets of a merge plan into one, in the order in which it is applied.

use std::collections::HashMap;
use std::hash::{BuildHasher, RandomState};
use std::ops::Range;

use maniac_changeset::{ChangesetError, Group, Item, Op, Reader};

/// Returns a side's changes, with its conflicting ones if it wins. They are applied together,
/// because a conflicting row may have to be deleted before another is inserted.
pub fn combined(changes: &[u8], conflicting: &[u8], wins: bool) -> Result<Vec<u8>, ChangesetError> {
    let changesets = [changes, if wins { conflicting } else { &[] }];
    if let Some(sorted) = sorted(changesets)? {
        return Ok(sorted);
    }
    let mut group = Group::new();
    changesets.into_iter().try_for_each(|changeset| group.add(changeset))?;
    Ok(group.finish())
}

/// Orders the changes as a [`Group`] does, with a fraction of its memory. Returns `None` if a row
/// may have several changes, or a table has several shapes.
fn sorted(changesets: [&[u8]; 2]) -> Result<Option<Vec<u8>>, ChangesetError> {
    let (hasher, mut keys, mut tables) = (RandomState::new(), Vec::new(), HashMap::new());
    // Adjacent changes with the same table, rank of the operation, and changeset.
    let mut runs: Vec<([usize; 3], Range<usize>)> = Vec::new();
    let mut headers = Vec::new();
    for (source, changeset) in changesets.into_iter().enumerate() {
        let (mut reader, mut table, mut start) = (Reader::new(changeset), 0, 0);
        while let Some(item) = reader.next().transpose()? {
            let range = std::mem::replace(&mut start, reader.offset())..reader.offset();
            match item {
                Item::Table(header) => {
                    table = *tables.entry(header.name.to_ascii_lowercase()).or_insert(headers.len());
                    if table == headers.len() {
                        headers.push(header);
                    } else if headers[table].key != header.key {
                        return Ok(None);
                    }
                }
                Item::Change(change) => {
                    keys.push(hasher.hash_one((table, change.key(&headers[table]))));
                    let rank = match change.op {
                        Op::Delete => 0,
                        Op::Update => 1,
                        Op::Insert => 2,
                    };
                    let order = [table, rank, source];
                    match runs.last_mut() {
                        Some((known, run)) if *known == order && run.end == range.start => run.end = range.end,
                        _ => runs.push((order, range)),
                    }
                }
            }
        }
    }
    keys.sort_unstable();
    if keys.windows(2).any(|pair| pair[0] == pair[1]) {
        return Ok(None);
    }
    drop(keys);
    runs.sort_by_key(|(order, _)| *order);
    let (mut sorted, mut current) = (Vec::with_capacity(changesets[0].len() + changesets[1].len()), None);
    for ([table, _, source], range) in runs {
        if current.replace(table) != Some(table) {
            headers[table].write(&mut sorted);
        }
        sorted.extend_from_slice(&changesets[source][range]);
    }
    Ok(Some(sorted))
}
