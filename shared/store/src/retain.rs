//! Retaining and tagging: each is one small entry, and the next checkpoint keeps to it.

use std::sync::Arc;

use maniac_base::{BranchId, Version};
use maniac_log::{EntryKind, TagNote};

use crate::branches::{Reference, plain};
use crate::error::StoreError;
use crate::index::Index;
use crate::moment::{Moment, check_name};
use crate::retention::{Retention, Tag};
use crate::store::Store;

impl Store {
    pub fn retention(&self) -> Result<Retention, StoreError> {
        self.refresh()?;
        Ok(self.now().index.read().retention())
    }

    /// From the next checkpoint on, what is older goes.
    pub fn retain(self: &Arc<Self>, retention: Retention) -> Result<(), StoreError> {
        self.append_retention(Some(retention))
    }

    /// Appends an entry that changes nothing: it repeats the retention that holds at that moment. In a cluster another node's
    /// might come in between, so there it is a blank one.
    pub(crate) fn add_version(self: &Arc<Self>) -> Result<(), StoreError> {
        if !self.log.is_replica() {
            return self.append_retention(None);
        }
        self.append_one(BranchId::MAIN, |_, _| Ok(plain(EntryKind::Blank, BranchId::MAIN, Version(0), Vec::new())))?;
        Ok(())
    }

    fn append_retention(self: &Arc<Self>, retention: Option<Retention>) -> Result<(), StoreError> {
        self.append_one(BranchId::MAIN, move |index, _| {
            let head = self.known_branch(index, BranchId::MAIN)?.head();
            let retention = retention.unwrap_or(index.retention());
            Ok(plain(EntryKind::Retention, BranchId::MAIN, head, retention.encode().to_vec()))
        })?;
        Ok(())
    }

    /// All tags, in the order of their names.
    pub fn tags(&self) -> Result<Vec<Tag>, StoreError> {
        self.refresh()?;
        Ok(self.now().index.read().tags().cloned().collect())
    }

    /// Gives a name to what a branch shows at a moment, or now.
    pub fn tag(self: &Arc<Self>, name: &str, branch: BranchId, at: Option<Moment>) -> Result<Tag, StoreError> {
        let refuse = |reason| StoreError::BadTagName { name: name.to_owned(), reason };
        check_name(name).map_err(refuse)?;
        if !matches!(Moment::parse(name), Ok(Moment::Tag(_))) {
            return Err(refuse("it would be taken for a version or a time"));
        }
        let head = self.branch_by_id(branch)?.head;
        let version = match at {
            Some(moment) => self.resolve(branch, moment)?,
            None => head,
        };
        self.append_referring(branch, &|index| {
            if index.tag(name).is_some() {
                return Err(StoreError::TagExists { name: name.to_owned() });
            }
            self.known_branch(index, branch)?;
            let note = TagNote { version, name: name.to_owned() }.encode();
            Ok(Reference { kind: EntryKind::Tagged, branch, to: (branch, version), note })
        })?;
        self.refresh()?;
        let epoch = self.now();
        let index = epoch.index.read();
        self.known_branch(&index, branch)?;
        let tag = index.tag(name).cloned().ok_or_else(|| self.no_such_tag(&index, name))?;
        // Another node of a cluster may have been first.
        if (tag.branch, tag.version) == (branch, version) {
            Ok(tag)
        } else {
            Err(StoreError::TagExists { name: tag.name })
        }
    }

    /// Takes a name away. The version that had it goes when nothing else keeps it.
    pub fn untag(self: &Arc<Self>, name: &str) -> Result<(), StoreError> {
        self.append_one(BranchId::MAIN, move |index, _| {
            index.tag(name).ok_or_else(|| self.no_such_tag(index, name))?;
            let head = self.known_branch(index, BranchId::MAIN)?.head();
            Ok(plain(EntryKind::Untagged, BranchId::MAIN, head, name.as_bytes().to_vec()))
        })?;
        Ok(())
    }

    pub(crate) fn no_such_tag(&self, index: &Index, name: &str) -> StoreError {
        let known: Vec<&str> = index.tags().map(|tag| tag.name.as_str()).collect();
        let known = if known.is_empty() { "there are none".to_owned() } else { known.join(", ") };
        StoreError::NoSuchTag { path: self.path().to_owned(), name: name.to_owned(), known }
    }
}
