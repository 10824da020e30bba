//! Rewrites changes of shadow tables as changes of their virtual tables.
//!
//! A merge uses this for full-text indexes and R-Trees, whose shadow rows cannot be merged one by
//! one. A [`Lineage`] is given by its index.
//!
//! [`Lineage`]: crate::planner::matching::lineages::Lineage

use std::collections::{HashMap, HashSet};

use maniac_changeset::{Change, TableHeader, Target};
use maniac_sql::Name;

use crate::error::Result;
use crate::spool::Spool;

/// The treatment of a shadow table's changes.
pub(crate) enum ShadowRule {
    /// The changes are left out.
    Dropped,
    /// The changes become changes of the named virtual table.
    Documents(Name),
    /// The changes are to FTS5 settings. The merge keeps them, except for the format version.
    Settings,
}

/// The changes and rows that replace those of shadow tables.
#[derive(Default)]
pub(crate) struct Replacements {
    /// By the name of the shadow table.
    pub rules: HashMap<Name, ShadowRule>,
    /// The changesets to append to their changes, and to ours.
    pub base_to_theirs: Vec<u8>,
    pub base_to_ours: Vec<u8>,
    /// Inserts of all their rows, for the virtual tables that are created from their side.
    pub whole: Vec<u8>,
    /// The indexes of the lineages of full-text tables that are merged by document.
    pub documents: HashSet<usize>,
    /// The subset of `documents` whose rowids are another table's keys.
    pub keyed: HashSet<usize>,
}

impl Replacements {
    pub(crate) fn is_document(&self, lineage: usize) -> bool {
        self.documents.contains(&lineage)
    }

    /// Applies the rules to a changeset, and appends the changes that replace those that they drop.
    pub(crate) fn rewritten(&self, changeset: Spool, added: &[u8]) -> Result<Spool> {
        let mut out = rewritten(changeset, &self.rules)?;
        out.extend(added)?;
        Ok(out)
    }
}

/// Applies the rules to the changes of shadow tables. Other changes are copied.
pub(crate) fn rewritten(changeset: Spool, rules: &HashMap<Name, ShadowRule>) -> Result<Spool> {
    if rules.is_empty() {
        return Ok(changeset);
    }
    changeset.rewritten(&mut |out, header, change| {
        let table = Name::from(Target::of(&header).table);
        match rules.get(&table) {
            None => out.push(&header, &change),
            Some(ShadowRule::Documents(name)) => out.push(&TableHeader { name, ..header }, &change),
            Some(ShadowRule::Settings) if !is_version(&change) => out.push(&header, &change),
            Some(ShadowRule::Settings | ShadowRule::Dropped) => {}
        }
    })
}

/// Returns true for a change of the setting that holds FTS5's format version.
fn is_version(change: &Change<'_>) -> bool {
    change
        .keyed()
        .values()
        .next()
        .flatten()
        .is_some_and(|key| key.as_str() == Some("version"))
}
