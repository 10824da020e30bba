//! Combines the changesets of a merge plan into one, in the order in which it is applied.
//!
//! A [`Group`] reduces several changes of one row to their net change.

use std::collections::HashMap;
use std::ops::Range;

use maniac_changeset::{Change, Group, Item, Op, Reader, TableHeader};

use crate::conflict::Policy;
use crate::error::Result;
use crate::key_filter::KeyFilter;
use crate::planner::MergePlan;
use crate::spool::Spool;
use crate::three_way::Side;

/// Returns a side's changes, with its conflicting ones if it wins. They are applied together,
/// because a conflicting row may have to be deleted before another is inserted.
pub(crate) fn changes_of(side: Side, plan: &MergePlan, policy: Policy) -> Result<Spool> {
    let (changes, conflicting) = match side {
        Side::Ours => (&plan.replayed, &plan.conflicting_replayed),
        Side::Theirs => (&plan.changes, &plan.conflicting),
    };
    let sources: &[&Spool] = if policy.loser() == Some(side.other()) {
        &[changes, conflicting]
    } else {
        &[changes]
    };
    let repeated = repeated_rows(sources)?;
    if repeated.is_empty() {
        return sorted(sources);
    }

    // Only the changes of repeated rows pass through a `Group`, which holds them in memory.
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

/// Returns bytes that identify the changed row: its table's name, a zero byte and its key.
fn row_of(header: &TableHeader<'_>, change: &Change<'_>) -> Vec<u8> {
    [header.name.as_bytes(), &change.key(header)].join(&0)
}

/// Returns the rows that have several changes, with the numbers of those.
fn repeated_rows(sources: &[&Spool]) -> Result<HashMap<Vec<u8>, usize>> {
    // One changeset updates a row at most once, so if it has only updates, no row is repeated.
    if let [source] = sources
        && source
            .sections()
            .iter()
            .all(|section| section.updates == section.rows)
    {
        return Ok(HashMap::new());
    }

    // The filter can have false positives, so the first pass only collects candidates.
    let mut seen = KeyFilter::with_capacity(sources.iter().map(|source| source.rows()).sum());
    let mut counts = HashMap::new();
    for source in sources {
        source.for_each(&mut |header, change| {
            let row = row_of(&header, &change);
            // `insert` returns true if the row may have been seen before.
            if seen.insert(&row) {
                counts.insert(row, 0);
            }
        })?;
    }

    // The second pass counts the changes of each candidate exactly.
    for source in sources {
        source.for_each(&mut |header, change| {
            if let Some(count) = counts.get_mut(&row_of(&header, &change)) {
                *count += 1;
            }
        })?;
    }
    counts.retain(|_, count| *count > 1);
    Ok(counts)
}

/// The sort key of a change. The fields are compared in this order.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct ChangeOrder {
    /// The index of the table's header, in order of first appearance.
    table: usize,
    /// The rank of the operation.
    rank: usize,
    /// The index of the spool that holds the change.
    source: usize,
}

/// Orders the changes as a [`Group`] does: by table, and then deletes, updates and inserts.
fn sorted(sources: &[&Spool]) -> Result<Spool> {
    // Find the runs of adjacent changes that have the same sort key.
    let mut runs: Vec<(ChangeOrder, Range<usize>)> = Vec::new();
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
            let range = start..reader.offset();
            start = range.end;
            // Any other item is a table header. Equal headers share one index, so that the changes
            // of a table come together.
            let Item::Change(change) = item else {
                table = *tables
                    .entry(bytes[range.clone()].to_vec())
                    .or_insert(headers.len());
                if table == headers.len() {
                    headers.push(bytes[range].to_vec());
                }
                continue;
            };
            let rank = match change.op {
                Op::Delete => 0,
                Op::Update => 1,
                Op::Insert => 2,
            };
            let order = ChangeOrder {
                table,
                rank,
                source,
            };
            let range = piece.start + range.start..piece.start + range.end;
            match runs.last_mut() {
                Some((run_order, run)) if *run_order == order && run.end == range.start => {
                    run.end = range.end
                }
                _ => runs.push((order, range)),
            }
        }
    }

    // Copy the runs in sorted order, each after the header of its table.
    runs.sort_by_key(|(order, _)| *order);
    let mut sorted = sources[0].sibling();
    for (order, range) in runs {
        let changes = sources[order.source].read(range)?;
        sorted.extend(&[&headers[order.table][..], &changes].concat())?;
    }
    Ok(sorted)
}
