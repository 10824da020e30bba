//! Refuses an undo that has run before, where a second run would not conflict with the first.
//!
//! That is so for increments, for rows without a key, and for rows that get new ids. The log of a
//! branch marks its undos. The undo of a followed file is an ordinary transaction, so the store
//! keeps a list of those.

use std::collections::HashSet;
use std::ops::Range;

use maniac_base::{BranchId, Version};
use maniac_changeset::Op;
use maniac_history::RowKey;
use maniac_sql::Name;
use maniac_store::{Entry, Snapshot, Store};
use serde::{Deserialize, Serialize};

use crate::conflict::Conflict;
use crate::error::Result;
use crate::identity::history::read_log;
use crate::identity::ids::NewIds;
use crate::planner::{MergePlan, Scope, changes};
use crate::schema_cache::schema_of;

const WAY_OUT: &str = "To make its changes a second time, add --force or 'force'";

/// The changes that an undo takes back, or that a merge brings into a followed file. This is a line
/// of the store's file `UNDONE`.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct AppliedRange {
    /// The branch that has committed them.
    branch: u32,
    after: u64,
    until: u64,
    table: Option<String>,
    key: Option<String>,
}

impl AppliedRange {
    /// Describes the selected changes of `last`'s branch after the version of `first`.
    pub(crate) fn new(first: &Snapshot, last: &Snapshot, scope: &Scope) -> Result<AppliedRange> {
        let schemas = [schema_of(first)?, schema_of(last)?];
        let name = scope.table.as_ref();
        let table = name.and_then(|name| schemas.iter().find_map(|schema| schema.table(name)));
        // One key has several spellings.
        let key = match scope.key.as_deref().zip(table) {
            Some((key, table)) => Some(RowKey::parse(key, table)?.to_string()),
            None => None,
        };
        // A branch also reads the versions that it has inherited.
        let mut branch = last.branch();
        let previous = Version(last.version().0.saturating_sub(1));
        read_log(last, previous, (last.version(), branch), &mut |entry| {
            branch = entry.branch;
            Ok(())
        })?;
        Ok(AppliedRange {
            branch: branch.0,
            after: first.version().0,
            until: last.version().0,
            table: name.map(Name::folded),
            key,
        })
    }

    /// Returns the changes of `main` up to `base` that a branch has undone since. The log names
    /// only the version that an undo restores, so each range has the first undone version.
    pub(crate) fn undone_on_branch(base: &Snapshot, head: &Snapshot) -> Result<Vec<AppliedRange>> {
        let undos = undos_since(base.version(), head, Version(0)..base.version())?;
        let restored = undos.iter().filter_map(|undo| undo.restored);
        let ranges = restored.map(|restored| AppliedRange {
            branch: BranchId::MAIN.0,
            after: restored.0,
            until: restored.0 + 1,
            table: None,
            key: None,
        });
        Ok(ranges.collect())
    }

    fn overlaps(&self, other: &AppliedRange) -> bool {
        let may_be_equal = |one: &Option<String>, other: &Option<String>| {
            one.is_none() || other.is_none() || one == other
        };
        self.branch == other.branch
            && self.after < other.until
            && other.after < self.until
            && may_be_equal(&self.table, &other.table)
            && may_be_equal(&self.key, &other.key)
    }
}

/// Returns a refusal if the followed file has had some of these changes before.
pub(crate) fn refusal_for_file(store: &Store, ranges: &[AppliedRange]) -> Result<Option<Conflict>> {
    for line in store.followed_file().undone()?.lines() {
        // A line that a later release has written in another form proves nothing.
        if let Ok(earlier) = serde_json::from_str::<AppliedRange>(line)
            && ranges.iter().any(|range| earlier.overlaps(range))
        {
            return Ok(Some(Conflict::of_undo(format!(
                "an undo or merge of {}..{} has been applied to the file already. {WAY_OUT}",
                earlier.after, earlier.until
            ))));
        }
    }
    Ok(None)
}

/// Adds the ranges to the followed file's list, and runs `commit`. The caller has the file's write
/// lock. A crash in between leaves needless entries, and never a missing one.
pub(super) fn record_around(
    store: &Store,
    ranges: &[AppliedRange],
    commit: impl FnOnce() -> Result<()>,
) -> Result<()> {
    let followed = store.followed_file();
    let earlier = followed.undone()?;
    let mut lines = earlier.clone();
    for range in ranges {
        lines += &serde_json::to_string(range).expect("a range has only numbers and texts");
        lines.push('\n');
    }
    followed.set_undone(&lines)?;
    let committed = commit();
    if committed.is_err() {
        followed.set_undone(&earlier)?;
    }
    committed
}

/// Returns a refusal if an earlier undo of these versions of a branch has changed a counter that
/// the plan increments, or has restored rows to a table to which the plan adds rows under new ids.
pub(crate) fn refusal_for_branch(
    [before, after, ours]: [&Snapshot; 3],
    plan: &MergePlan,
    new_ids: &NewIds,
) -> Result<Option<Conflict>> {
    let mut counted_rows = HashSet::new();
    plan.increments.for_each(&mut |header, change| {
        counted_rows.insert((header.name.to_owned(), change.key(&header)));
    })?;
    let renumbered_tables = new_ids.tables().map(|(table, _)| Name::from(table));
    let mut appended_tables = plan.appended.tables();
    appended_tables.extend(renumbered_tables);

    for undo in undos_since(after.version(), ours, before.version()..after.version())? {
        let older = ours.store().snapshot(ours.branch(), undo.base)?;
        let newer = ours.store().snapshot(ours.branch(), undo.version)?;
        let (undone, _) = changes(&older, &newer)?;
        let mut is_repeated = false;
        undone.for_each(&mut |header, change| {
            let is_appended = appended_tables.contains(&Name::from(header.name));
            is_repeated |= counted_rows.contains(&(header.name.to_owned(), change.key(&header)));
            is_repeated |= is_appended && change.op == Op::Insert;
        })?;
        if is_repeated {
            let reason = format!(
                "version {} has undone this already. {WAY_OUT}",
                undo.version
            );
            return Ok(Some(Conflict::of_undo(reason)));
        }
    }
    Ok(None)
}

/// Returns the undos and resets between `start` and `head` that have restored one of the `targets`,
/// unless they have been undone themselves.
fn undos_since(start: Version, head: &Snapshot, targets: Range<Version>) -> Result<Vec<Entry>> {
    let mut undos: Vec<Entry> = Vec::new();
    let end = (head.version(), head.branch());
    read_log(head, start, end, &mut |entry| {
        if let Some(restored) = entry.restored {
            undos.retain(|undo| undo.base != restored);
            if targets.contains(&restored) {
                undos.push(entry);
            }
        }
        Ok(())
    })?;
    Ok(undos)
}

#[cfg(test)]
mod tests {
    use super::AppliedRange;

    fn range(after: u64, until: u64, selection: &[&str]) -> AppliedRange {
        AppliedRange {
            branch: 0,
            after,
            until,
            table: selection.first().map(|table| table.to_string()),
            key: selection.get(1).map(|key| key.to_string()),
        }
    }

    #[test]
    fn only_shared_versions_and_rows_are_a_repetition() {
        let of_another_branch = AppliedRange {
            branch: 1,
            ..range(4, 5, &[])
        };
        for (one, other, expected) in [
            (range(4, 5, &[]), range(4, 5, &[]), true),
            (range(4, 5, &[]), range(2, 9, &[]), true),
            (range(4, 5, &[]), range(5, 6, &[]), false),
            (range(4, 5, &[]), of_another_branch, false),
            (range(4, 5, &[]), range(4, 5, &["t", "1"]), true),
            (range(4, 5, &["u"]), range(4, 5, &["t"]), false),
            (range(4, 5, &["t"]), range(4, 5, &["t", "1"]), true),
            (range(4, 5, &["t", "2"]), range(4, 5, &["t", "1"]), false),
        ] {
            assert_eq!(one.overlaps(&other), expected, "{one:?}, {other:?}");
            assert_eq!(other.overlaps(&one), expected, "{other:?}, {one:?}");
        }
    }
}
