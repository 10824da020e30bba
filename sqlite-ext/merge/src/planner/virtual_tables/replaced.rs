//! Rewrites changes of shadow tables as changes of their virtual tables.

use std::collections::{HashMap, HashSet};

use maniac_changeset::{Change, ChangesetError, Item, Reader, TableHeader, Target, Writer};

/// The treatment of a shadow table's changes.
pub enum ShadowRule {
    Dropped,
    /// The changes become changes of the named virtual table.
    Documents(String),
    /// The changes are to FTS5 settings. The merge keeps them, except for the format version.
    Settings,
}

/// The changes and rows that replace those of shadow tables.
#[derive(Default)]
pub struct Replacements {
    pub(super) rules: HashMap<String, ShadowRule>,
    pub(super) base_to_theirs: Vec<u8>,
    pub(super) base_to_ours: Vec<u8>,
    pub(super) whole: Vec<u8>,
    /// The indexes of the lineages of full-text tables that are merged by document.
    pub(super) documents: HashSet<usize>,
    /// The subset of `documents` whose rowids are another table's keys.
    pub keyed: HashSet<usize>,
}

impl Replacements {
    pub fn is_document(&self, lineage: usize) -> bool {
        self.documents.contains(&lineage)
    }

    pub fn base_to_theirs(&self, changeset: Vec<u8>) -> Result<Vec<u8>, ChangesetError> {
        self.rewritten(changeset, &self.base_to_theirs)
    }

    pub fn base_to_ours(&self, changeset: Vec<u8>) -> Result<Vec<u8>, ChangesetError> {
        self.rewritten(changeset, &self.base_to_ours)
    }

    pub fn whole(&self, changeset: Vec<u8>) -> Result<Vec<u8>, ChangesetError> {
        self.rewritten(changeset, &self.whole)
    }

    fn rewritten(&self, changeset: Vec<u8>, added: &[u8]) -> Result<Vec<u8>, ChangesetError> {
        let mut out = if self.rules.is_empty() { changeset } else { rewritten(&changeset, &self.rules)? };
        out.extend_from_slice(added);
        Ok(out)
    }
}

/// Writes changes, adding a header whenever the table changes.
#[derive(Default)]
struct ChangeWriter {
    writer: Writer,
    table: Option<String>,
}

impl ChangeWriter {
    fn add(&mut self, header: &TableHeader<'_>, change: &Change<'_>) {
        if self.table.as_deref() != Some(header.name) {
            self.writer.table(header);
            self.table = Some(header.name.to_owned());
        }
        self.writer.change(change);
    }
}

/// Applies the rules to the changes of shadow tables. Other changes are copied.
pub fn rewritten(changeset: &[u8], rules: &HashMap<String, ShadowRule>) -> Result<Vec<u8>, ChangesetError> {
    if rules.is_empty() {
        return Ok(changeset.to_vec());
    }
    let mut out = ChangeWriter::default();
    let mut at: Option<(TableHeader<'_>, Option<&ShadowRule>)> = None;
    for item in Reader::new(changeset) {
        match (item?, &at) {
            (Item::Table(header), _) => {
                at = Some((header, rules.get(&Target::of(&header).table.to_ascii_lowercase())));
            }
            (Item::Change(change), Some((header, rule))) => match rule {
                None => out.add(header, &change),
                Some(ShadowRule::Documents(name)) => out.add(&TableHeader { name, key: header.key }, &change),
                Some(ShadowRule::Settings) if !is_version(&change) => out.add(header, &change),
                Some(ShadowRule::Settings | ShadowRule::Dropped) => {}
            },
            (Item::Change(_), None) => {}
        }
    }
    Ok(out.writer.take())
}

fn is_version(change: &Change<'_>) -> bool {
    change.keyed().values().next().flatten().is_some_and(|key| key.as_str() == Some("version"))
}
