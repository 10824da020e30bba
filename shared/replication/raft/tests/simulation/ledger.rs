//! The invariants that the simulation checks.

use std::collections::BTreeMap;
use std::sync::Arc;

use maniac_base::{BranchId, Checksum, PageNo, PageSource, Version};
use maniac_log::EntryKind;
use maniac_store::{Store, StoreError};

/// The outcome of a transaction as reported to its client.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Reported {
    /// The transaction may or may not take effect.
    InDoubt,
    /// The entry is committed, and takes effect unless it conflicts. `once` means that no earlier
    /// attempt is in doubt.
    Committed { version: Version, once: bool },
    /// The transaction will never take effect.
    Refused(String),
}

/// A transaction as the nodes show it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct VisibleTransaction {
    id: u64,
    /// The id of the transaction that this one builds on.
    base_id: u64,
    took_effect: bool,
}

/// A mirror that follows whichever node is ahead of it.
#[derive(Default)]
struct Mirror {
    version: Version,
    /// The id of the last transaction that the mirror has applied since its load.
    last_id: Option<u64>,
}

#[derive(Default)]
pub(crate) struct Ledger {
    /// The reported outcomes by transaction id.
    pub transactions: BTreeMap<u64, Reported>,
    /// The ids and versions of transactions that were acknowledged as written by a quorum.
    pub held: Vec<(u64, Version)>,
    /// The checksums of all entries that were visible on any node.
    entry_checksums: BTreeMap<Version, u64>,
    /// Checksums of the pages that any node has had at these versions.
    pages: BTreeMap<Version, u64>,
    /// The visible transactions by version.
    visible: BTreeMap<Version, VisibleTransaction>,
    /// The leader of each term.
    leaders: BTreeMap<u64, u64>,
    mirror: Mirror,
}

impl Ledger {
    /// A term has one leader.
    pub(crate) fn record_leader(&mut self, term: u64, leader: u64) {
        let first_leader = *self.leaders.entry(term).or_insert(leader);
        assert_eq!(first_leader, leader, "two leaders in term {term}");
    }

    /// Checks that a node's visible entries match those of all others. Returns its visible version.
    pub(crate) fn check_visible(
        &mut self,
        node: usize,
        store: &Arc<Store>,
        after: Version,
    ) -> Version {
        let log = store.log();
        let visible = store.head();
        let (log_reader, mut cursor) = log.reader().unwrap();
        let mut last = log.start().unwrap();
        while last < visible {
            let entry = log_reader.read(last, &mut cursor).unwrap();
            last = entry.header.version;
            cursor.offset += entry.header.length;
            if last <= after {
                continue;
            }
            entry.check_all().unwrap();
            let mut bytes = vec![0; entry.header.length as usize];
            log_reader
                .segment(cursor.segment)
                .read(cursor.offset - entry.header.length, &mut bytes)
                .unwrap();
            let sum = Checksum::default().with(&bytes).value();
            let first_sum = *self.entry_checksums.entry(last).or_insert(sum);
            assert_eq!(
                first_sum, sum,
                "node {node} shows another version {last}: {:?}",
                entry.header
            );
            if entry.header.kind == Some(EntryKind::Transaction) {
                let numbers = entry.changeset().unwrap();
                let number =
                    |n: usize| u64::from_le_bytes(numbers[8 * n..][..8].try_into().unwrap());
                let id = number(0);
                let base_id = number(1);
                // A checkpoint may have pruned this version in the meantime.
                if let Ok(took_effect) = store.cluster_node().took_effect(last) {
                    let transaction = VisibleTransaction {
                        id,
                        base_id,
                        took_effect,
                    };
                    let first_seen = *self.visible.entry(last).or_insert(transaction);
                    assert_eq!(
                        first_seen, transaction,
                        "version {last} counts on one node, and not on node {node}"
                    );
                }
            }
        }
        self.follow(node, store);
        for version in after.0 + 1..=visible.0 {
            self.check_pages(node, store, Version(version));
        }
        visible
    }

    /// A node reads the same pages as all others, from its log or from a checkpoint.
    fn check_pages(&mut self, node: usize, store: &Arc<Store>, version: Version) {
        let snapshot = match store.snapshot(BranchId::MAIN, version) {
            Err(StoreError::HistoryPruned { .. }) => return,
            snapshot => snapshot.unwrap(),
        };
        let pages: Vec<_> = (1..=snapshot.page_count())
            .map(|no| snapshot.page(PageNo(no)).unwrap())
            .collect();
        let sum = Checksum::default().with(&pages.concat()).value();
        assert_eq!(
            *self.pages.entry(version).or_insert(sum),
            sum,
            "node {node} has other pages at version {version}"
        );
    }

    /// Checks that a mirror that resumes by version sees each transaction exactly once.
    fn follow(&mut self, node: usize, store: &Arc<Store>) {
        if store.head() <= self.mirror.version {
            return;
        }
        let entries = match store
            .entries(BranchId::MAIN, self.mirror.version)
            .and_then(Iterator::collect::<Result<Vec<_>, _>>)
        {
            // A real mirror would reload its tables here.
            Err(StoreError::HistoryPruned { oldest, .. }) => {
                self.mirror = Mirror {
                    version: oldest,
                    last_id: None,
                };
                return;
            }
            entries => entries.unwrap(),
        };
        for entry in entries
            .iter()
            .filter(|entry| entry.kind == EntryKind::Transaction)
        {
            let number =
                |n: usize| u64::from_le_bytes(entry.changeset[8 * n..][..8].try_into().unwrap());
            let id = number(0);
            let base_id = number(1);
            assert_eq!(
                self.mirror.last_id.unwrap_or(base_id),
                base_id,
                "version {} from node {node}",
                entry.version
            );
            self.mirror = Mirror {
                version: entry.version,
                last_id: Some(id),
            };
        }
    }

    /// How many transactions have an effect.
    pub(crate) fn committed(&self) -> usize {
        self.visible
            .values()
            .filter(|transaction| transaction.took_effect)
            .count()
    }

    /// Compares the reported outcomes with the final state of the cluster.
    pub(crate) fn check_outcomes(&self) {
        // The transactions that took effect form one chain, in which each appears once.
        let mut effective: BTreeMap<u64, Version> = BTreeMap::new();
        let mut last = None;
        for (version, transaction) in &self.visible {
            let VisibleTransaction {
                id,
                base_id,
                took_effect,
            } = transaction;
            if *took_effect {
                let twice = effective.insert(*id, *version);
                assert_eq!(
                    twice, None,
                    "transaction {id} counts twice, at {version} too"
                );
                // The predecessor of the first observed transaction may be unknown.
                let last = last.replace(*id).unwrap_or(*base_id);
                assert_eq!(
                    last, *base_id,
                    "transaction {id} was built on {base_id}, and counts behind {last}"
                );
            } else {
                assert_ne!(
                    last,
                    Some(*base_id),
                    "transaction {id} was built on the newest one, and doesn't count"
                );
            }
        }
        assert_eq!(
            self.mirror.last_id.or(last),
            last,
            "the mirror ends with another transaction"
        );

        // What a client was told has remained true.
        for (id, version) in &self.held {
            assert_eq!(
                self.visible.get(version).map(|transaction| &transaction.id),
                Some(id),
                "what a majority held is gone"
            );
        }
        for (id, reported) in &self.transactions {
            match reported {
                Reported::Committed { version, once } => {
                    let transaction = self
                        .visible
                        .get(version)
                        .filter(|visible| visible.id == *id)
                        .unwrap_or_else(|| panic!("transaction {id} was acknowledged and is gone"));
                    assert!(
                        !once || transaction.took_effect == effective.contains_key(id),
                        "transaction {id} counts as another version"
                    );
                }
                Reported::Refused(reason) => {
                    assert_eq!(
                        effective.get(id),
                        None,
                        "transaction {id} was refused and counts: {reason}"
                    );
                }
                Reported::InDoubt => (),
            }
        }
    }
}
