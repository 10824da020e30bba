//! What must hold of a cluster, whatever happens to it.

use std::collections::BTreeMap;
use std::sync::Arc;

use maniac_base::{BranchId, Checksum, PageNo, PageSource, Version};
use maniac_log::EntryKind;
use maniac_store::{Store, StoreError};

/// What a client was told of a transaction.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Told {
    /// Nothing: it may count, or not.
    Nothing,
    /// It is committed as this version, and counts if its branch had not moved on by then. `once`: that was the only attempt.
    Committed { version: Version, once: bool },
    /// It does not count, and never will.
    Refused(String),
}

#[derive(Default)]
pub struct Ledger {
    /// By the number that each transaction has as its changeset.
    pub transactions: BTreeMap<u64, Told>,
    /// Those that a majority was said to have written, and their versions.
    pub held: Vec<(u64, Version)>,
    /// Checksums of the entries that any node has shown, by version.
    shown: BTreeMap<Version, u64>,
    /// Checksums of the pages that any node has had at these versions.
    pages: BTreeMap<Version, u64>,
    /// The transactions among them, by version: their numbers, those of the ones that they were built on, and whether they
    /// have an effect.
    found: BTreeMap<Version, (u64, u64, bool)>,
    /// Who led, by term.
    leaders: BTreeMap<u64, u64>,
    /// A mirror that follows whichever node is ahead of it: its version, and the last transaction that it has applied.
    mirror: (Version, Option<u64>),
}

impl Ledger {
    /// A term has one leader.
    pub fn led(&mut self, term: u64, leader: u64) {
        let known = *self.leaders.entry(term).or_insert(leader);
        assert_eq!(known, leader, "two leaders in term {term}");
    }

    /// What a node shows is what every other one shows, byte for byte. Gives how far it goes.
    pub fn shows(&mut self, node: usize, store: &Arc<Store>, after: Version) -> Version {
        let (log, visible) = (store.log(), store.head());
        let (stretch, mut cursor) = log.stretch().unwrap();
        let mut last = log.start().unwrap();
        while last < visible {
            let entry = stretch.read(last, &mut cursor).unwrap();
            (last, cursor.offset) = (entry.header.version, cursor.offset + entry.header.length);
            if last <= after {
                continue;
            }
            entry.check_all().unwrap();
            let sum = Checksum::default().with(entry.bytes()).value();
            let known = *self.shown.entry(last).or_insert(sum);
            assert_eq!(known, sum, "node {node} shows another version {last}: {:?}", entry.header);
            if entry.header.kind == Some(EntryKind::Transaction) {
                let numbers = entry.changeset().unwrap();
                let number = |n: usize| u64::from_le_bytes(numbers[8 * n..][..8].try_into().unwrap());
                let (id, before) = (number(0), number(1));
                // A checkpoint may have come meanwhile, and what was in front of it may be gone.
                if let Ok(counts) = store.has_counted(last) {
                    let known = *self.found.entry(last).or_insert((id, before, counts));
                    assert_eq!(
                        known,
                        (id, before, counts),
                        "version {last} counts on one node, and not on node {node}"
                    );
                }
            }
        }
        self.follow(node, store);
        (after.0 + 1..=visible.0).for_each(|version| self.has_pages(node, store, Version(version)));
        visible
    }

    /// A node reads the same pages as all others, from its log or from a checkpoint.
    fn has_pages(&mut self, node: usize, store: &Arc<Store>, version: Version) {
        let snapshot = match store.snapshot(BranchId::MAIN, version) {
            Err(StoreError::Forgotten { .. }) => return,
            snapshot => snapshot.unwrap(),
        };
        let pages: Vec<_> = (1..=snapshot.page_count()).map(|no| snapshot.page(PageNo(no)).unwrap()).collect();
        let sum = Checksum::default().with(&pages.concat()).value();
        assert_eq!(*self.pages.entry(version).or_insert(sum), sum, "node {node} has other pages at version {version}");
    }

    /// The mirror goes on by its version, and misses no transaction, nor gets one twice.
    fn follow(&mut self, node: usize, store: &Arc<Store>) {
        if store.head() <= self.mirror.0 {
            return;
        }
        let entries =
            match store.entries(BranchId::MAIN, self.mirror.0).and_then(Iterator::collect::<Result<Vec<_>, _>>) {
                // It begins anew with a copy.
                Err(StoreError::Forgotten { oldest, .. }) => return self.mirror = (oldest, None),
                entries => entries.unwrap(),
            };
        for entry in entries.iter().filter(|entry| entry.kind == EntryKind::Transaction) {
            let number = |n: usize| u64::from_le_bytes(entry.changeset[8 * n..][..8].try_into().unwrap());
            assert_eq!(self.mirror.1.unwrap_or(number(1)), number(1), "version {} from node {node}", entry.version);
            self.mirror = (entry.version, Some(number(0)));
        }
    }

    /// How many transactions have an effect.
    pub fn committed(&self) -> usize {
        self.found.values().filter(|(_, _, counts)| *counts).count()
    }

    /// Compares what clients were told with what the nodes show when all is well again.
    pub fn settle(&self) {
        let mut effective: BTreeMap<u64, Version> = BTreeMap::new();
        let mut last = None;
        for (version, (id, before, counts)) in &self.found {
            if *counts {
                let twice = effective.insert(*id, *version);
                assert_eq!(twice, None, "transaction {id} counts twice, at {version} too");
                // Of the first ones nobody may have seen what was in front of them.
                let last = last.replace(*id).unwrap_or(*before);
                assert_eq!(last, *before, "transaction {id} was built on {before}, and counts behind {last}");
            } else {
                assert_ne!(last, Some(*before), "transaction {id} was built on the newest one, and doesn't count");
            }
        }
        assert_eq!(self.mirror.1.or(last), last, "the mirror ends with another transaction");
        for (id, version) in &self.held {
            assert_eq!(self.found.get(version).map(|(found, _, _)| found), Some(id), "what a majority held is gone");
        }
        for (id, told) in &self.transactions {
            match told {
                Told::Committed { version, once } => {
                    let found = self.found.get(version).filter(|(found, _, _)| found == id);
                    let (_, _, counts) =
                        found.unwrap_or_else(|| panic!("transaction {id} was acknowledged and is gone"));
                    assert!(
                        !once || *counts == effective.contains_key(id),
                        "transaction {id} counts as another version"
                    );
                }
                Told::Refused(reason) => {
                    assert_eq!(effective.get(id), None, "transaction {id} was refused and counts: {reason}");
                }
                Told::Nothing => (),
            }
        }
    }
}
