//! Combines the changesets of a merge plan into one, in the order in which it is applied.

use std::collections::HashMap;
use std::ops::Range;

use maniac_changeset::{Change, Group, Item, Op, Reader, TableHeader};

use crate::error::Result;
use crate::key_filter::KeyFilter;
use crate::spool::Spool;

/// Returns a side's changes, with its conflicting ones if it wins. They are applied together,
/// because a conflicting row may have to be deleted before another is inserted.
pub(crate) fn combined(changes: &Spool, conflicting: &Spool, wins: bool) -> Result<Spool> {
    let sources = &[changes, conflicting][..1 + usize::from(wins)];
    let repeated = repeated_rows(sources)?;
    if repeated.is_empty() {
        return sorted(sources);
    }
    let mut all = changes.sibling();
    let mut group = Group::new();
    for source in sources {
        group.add(&source.select(&mut |header, change| {
            let is_repeated = repeated.contains_key(&row_of(header, change));
            if !is_repeated {
                all.push(header, change);
            }
            is_repeated
        })?)?;
    }
    all.extend(&group.finish())?;
    sorted(&[&all])
}

fn row_of(header: &TableHeader<'_>, change: &Change<'_>) -> Vec<u8> {
    [header.name.as_bytes(), &change.key(header)].join(&0)
}

/// Returns the rows that have several changes, with the numbers of those.
fn repeated_rows(sources: &[&Spool]) -> Result<HashMap<Vec<u8>, usize>> {
    // One changeset updates a row at most once.
    if let [source] = sources
        && source
            .sections()
            .iter()
            .all(|section| section.updates == section.rows)
    {
        return Ok(HashMap::new());
    }
    let mut seen = KeyFilter::with_capacity(sources.iter().map(|source| source.rows()).sum());
    let mut counts = HashMap::new();
    for source in sources {
        source.for_each(&mut |header, change| {
            let row = row_of(&header, &change);
            counts.extend(seen.insert(&row).then_some((row, 0)));
        })?;
    }
    for source in sources {
        source.for_each(&mut |header, change| {
            counts
                .entry(row_of(&header, &change))
                .and_modify(|count| *count += 1);
        })?;
    }
    counts.retain(|_, count| *count > 1);
    Ok(counts)
}

/// Orders the changes as a [`Group`] does: by table, and then deletes, updates and inserts.
fn sorted(sources: &[&Spool]) -> Result<Spool> {
    // Adjacent changes with the same table, rank of the operation, and source.
    let mut runs: Vec<([usize; 3], Range<usize>)> = Vec::new();
    let mut headers = Vec::new();
    let mut tables = HashMap::new();
    for (source, piece) in sources
        .iter()
        .enumerate()
        .flat_map(|(n, spool)| spool.pieces().map(move |piece| (n, piece)))
    {
        let bytes = sources[source].read(piece.clone())?;
        let mut reader = Reader::new(&bytes);
        let mut table = 0;
        let mut start = 0;
        while let Some(item) = reader.next().transpose()? {
            let range = std::mem::replace(&mut start, reader.offset())..reader.offset();
            let Item::Change(change) = item else {
                table = *tables
                    .entry(bytes[range.clone()].to_vec())
                    .or_insert(headers.len());
                headers.extend((table == headers.len()).then(|| bytes[range].to_vec()));
                continue;
            };
            let rank = match change.op {
                Op::Delete => 0,
                Op::Update => 1,
                Op::Insert => 2,
            };
            let order = [table, rank, source];
            let range = piece.start + range.start..piece.start + range.end;
            match runs.last_mut() {
                Some((known, run)) if *known == order && run.end == range.start => {
                    run.end = range.end
                }
                _ => runs.push((order, range)),
            }
        }
    }
    runs.sort_by_key(|(order, _)| *order);
    let mut sorted = sources[0].sibling();
    for ([table, _, source], range) in runs {
        sorted.extend(&[&headers[table][..], &sources[source].read(range)?].concat())?;
    }
    Ok(sorted)
}
