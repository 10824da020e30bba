//! Merges into a branch that has no changes of its own, by taking the source's pages.
//!
//! The rows of local tables must stay as they are.

use maniac_base::{PageNo, PageSource};
use maniac_connection::has_same_pages;
use maniac_history::difference_rows;
use maniac_sqlite_host::private_connection::to_snapshot;
use maniac_sqlite_host::{Branch, Connection};
use maniac_store::{MergeBases, Snapshot};

use crate::apply::foreign_keys::Violations;
use crate::error::Result;
use crate::identity::ledger::Ledger;
use crate::options::Options;
use crate::outcome::Merged;
use crate::rules::{Rule, Rules};
use crate::schema_cache::schema_of;
use crate::three_way::Pair;

/// A difference of at most this many pages is merged row by row. That takes no longer, and logs a
/// changeset, which readers need not derive.
const MAX_SMALL_PAGES: usize = 64;
/// The offset of the number of free pages in SQLite's header.
const FREE_PAGES_OFFSET: usize = 36;

/// Fast-forwards the connection's branch, or returns `None` if the merge must compare rows.
pub(crate) fn fast_forward(
    db: &Connection,
    branch: &Branch,
    bases: &MergeBases,
    ours: &Snapshot,
    theirs: &Snapshot,
    options: &Options,
) -> Result<Option<Merged>> {
    if !can_fast_forward(bases, Pair { ours, theirs }, options)? {
        return Ok(None);
    }
    if !options.is_dry_run {
        let writer = branch.lock(db, &|| !branch.vfs.is_interrupted(db))?;
        // A commit has arrived before the lock was taken, so the checks above no longer hold.
        if writer.head().version() != ours.version() {
            return Ok(None);
        }
        writer.fast_forward(theirs)?;
    }
    Ok(Some(Merged {
        ancestor: bases.newest.version(),
        source: theirs.version(),
        is_fast_forward: true,
        ..Merged::default()
    }))
}

/// Returns true if taking the source's pages has the result of a merge by rows, and saves time.
pub(crate) fn can_fast_forward(
    bases: &MergeBases,
    Pair { ours, theirs }: Pair<&Snapshot>,
    options: &Options,
) -> Result<bool> {
    let base = &bases.newest;
    let has_one_base = bases.others.is_empty() && bases.pruned.is_empty();
    // Only a row merge handles several or lost bases, and checks the renames that the caller gave.
    if !has_one_base
        || !options.renames.is_empty()
        || is_small(base, theirs)?
        || !is_unchanged(base, ours)?
    {
        return Ok(false);
    }
    // Only a row merge keeps the rows of local tables, and reports the rules that do not fit.
    let our_rules = Rules::read(ours)?;
    let their_rules = Rules::read(theirs)?;
    let mut rules = our_rules.iter().chain(their_rules.iter());
    if rules.any(|(.., rule)| *rule == Rule::Local)
        || their_rules.mismatches(&*schema_of(theirs)?).count() > 0
    {
        return Ok(false);
    }
    // The source may have renumbered our rows, and only a row merge records or prevents that.
    if Ledger::open(&[base])?.count_of_changed_ids()?
        != Ledger::open(&[theirs])?.count_of_changed_ids()?
    {
        return Ok(false);
    }
    // Only a row merge lists the rows that violate a foreign key, so there must be none.
    Ok(options.ignores_foreign_keys || Violations::count(&to_snapshot(theirs)?)? == 0)
}

/// Returns true if two snapshots differ in at most [`MAX_SMALL_PAGES`] pages, or `to` is empty.
fn is_small(from: &Snapshot, to: &Snapshot) -> Result<bool> {
    // Deleting rows frees pages without writing them, so count the freed pages too.
    let freed = free_pages(from)?.abs_diff(free_pages(to)?)
        + from.page_count().saturating_sub(to.page_count());
    Ok(to.page_count() == 0 || from.differing_pages(to)?.len() + freed as usize <= MAX_SMALL_PAGES)
}

fn free_pages(snapshot: &Snapshot) -> Result<u32> {
    let mut count = [0; 4];
    if snapshot.page_count() > 0 {
        snapshot
            .read(PageNo(1), FREE_PAGES_OFFSET, &mut count)
            .map_err(maniac_connection::ConnectionError::from)?;
    }
    Ok(u32::from_be_bytes(count))
}

/// Returns true if the branch has the content of the base, as it also does after a small merge.
fn is_unchanged(base: &Snapshot, ours: &Snapshot) -> Result<bool> {
    // Merged rows may lie in other pages, so compare the rows too. `None` selects all tables.
    Ok(has_same_pages(base, ours)?
        || (is_small(base, ours)? && difference_rows(base, ours, None)?.next().is_none()))
}
