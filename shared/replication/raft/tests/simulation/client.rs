//! Simulated clients that commit transactions through the leader.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use maniac_base::{BranchId, Kind, PageErrorKind, PageNo, PageSource, Term, Version};
use maniac_log::EntryCopy;
use maniac_store::{
    BaseState, Commit, Durability, Payload, Store, StoreError, Transaction, TruncationCount,
    WriteLock,
};

use super::ledger::{Ledger, Reported};
use super::network::{Links, Running};
use super::runtime::{below, sleep, spawn_on};

const PAGES: u64 = 6;
/// The page to which every transaction writes its id.
const CHAIN: PageNo = PageNo(7);

/// A transaction that is ready to commit.
pub(crate) struct Prepared {
    pub pages: Transaction,
    pub changed: Vec<PageNo>,
    /// The transaction's id, and the id of the transaction that it builds on.
    pub payload: Payload,
}

/// Starts a transaction. Returns `None` if another client of the store is writing.
pub(crate) fn begin(
    store: &Arc<Store>,
    id: u64,
) -> Result<Option<(WriteLock, Prepared)>, StoreError> {
    let mut lock = store.write_lock(BranchId::MAIN)?;
    if !lock.try_acquire()? {
        return Ok(None);
    }
    let mut pages = Transaction::new(store.appender().snapshot_to_write(BranchId::MAIN)?);
    let before = match pages.page(CHAIN) {
        Ok(page) => number(&page),
        Err(error) if error.kind == PageErrorKind::OutOfRange => 0,
        // The base version has been truncated.
        Err(error) if error.kind == PageErrorKind::Gone => return Ok(None),
        Err(error) => panic!("{error}"),
    };
    let mut page = [0; 512];
    page[..8].copy_from_slice(&id.to_le_bytes());
    pages.write(CHAIN, &page)?;
    for _ in 0..1 + below(3) {
        let mut page = [0; 512];
        page[..8].copy_from_slice(&id.to_le_bytes());
        if id.is_multiple_of(3) {
            page[8..].fill(id as u8);
        }
        pages.write(PageNo(1 + below(PAGES) as u32), &page)?;
    }
    let changed = pages.changed()?;
    let payload = Payload {
        changeset: [id, before].map(u64::to_le_bytes).concat(),
        ..Payload::default()
    };
    Ok(Some((
        lock,
        Prepared {
            pages,
            changed,
            payload,
        },
    )))
}

fn number(page: &[u8]) -> u64 {
    u64::from_le_bytes(page[..8].try_into().unwrap())
}

/// Builds a transaction as an entry to propose.
fn proposal(store: &Arc<Store>, id: u64) -> Result<Option<(WriteLock, EntryCopy)>, StoreError> {
    let Some((
        lock,
        Prepared {
            pages,
            changed,
            payload,
        },
    )) = begin(store, id)?
    else {
        return Ok(None);
    };
    let commit = Commit {
        transaction: &pages,
        lock: &lock,
        changed: &changed,
        payload: &payload,
    };
    let copy = store.proposal(&commit)?;
    Ok(Some((lock, copy)))
}

/// One transaction on a node.
pub(crate) struct Client {
    pub id: u64,
    pub from: u64,
    pub durability: Durability,
    pub running: Running,
    pub links: Arc<Mutex<Links>>,
    pub ledger: Arc<Mutex<Ledger>>,
}

impl Client {
    pub(crate) async fn write(self) {
        let truncations = self.running.store.truncations();
        let (mut lock, copy) = match proposal(&self.running.store, self.id) {
            Ok(Some(proposal)) => proposal,
            Ok(None) => return,
            // The base version may have been truncated in the meantime.
            Err(error) if error.kind() == Kind::Stale => return,
            Err(error) => panic!("{error}"),
        };
        self.ledger
            .lock()
            .unwrap()
            .transactions
            .insert(self.id, Reported::InDoubt);
        // Release the lock at a random time, so that the next writer builds either on this
        // uncommitted transaction or on its base.
        drop(spawn_on(Some(self.from as usize), async move {
            sleep(Duration::from_micros(below(10_000))).await;
            lock.release();
        }));
        let reported = self.commit(copy, truncations).await;
        self.ledger
            .lock()
            .unwrap()
            .transactions
            .insert(self.id, reported);
    }

    /// Commits through the leader. A transaction with an uncommitted base can be retried with a new
    /// leader once that base is committed.
    async fn commit(&self, mut copy: EntryCopy, truncations: TruncationCount) -> Reported {
        let mut is_in_doubt = false;
        for _ in 0..100 {
            match self.ask_leader(copy.clone()).await {
                Ok(Some(version)) => {
                    return Reported::Committed {
                        version,
                        once: !is_in_doubt,
                    };
                }
                Ok(None) => (),
                Err(()) => is_in_doubt = true,
            }
            if copy.header().term == Term(0) {
                break;
            }
            match self
                .running
                .store
                .cluster_node()
                .base_state(&copy, truncations)
            {
                BaseState::Lost => break,
                BaseState::Committed => copy = copy.in_term(Term(0)).unwrap(),
                BaseState::InDoubt => sleep(Duration::from_millis(20)).await,
            }
        }
        if is_in_doubt {
            Reported::InDoubt
        } else {
            Reported::Refused("no leader has taken it".into())
        }
    }

    /// Returns the entry's version, `None` if it was rejected, or an error if it is in doubt.
    async fn ask_leader(&self, copy: EntryCopy) -> Result<Option<Version>, ()> {
        let Some(leader) = self.running.raft.current_leader().await else {
            return Ok(None);
        };
        let is_cut = |way| self.from != leader && self.links.lock().unwrap().cut.contains(&way);
        let is_request_lost = is_cut((self.from, leader));
        let is_reply_lost = is_cut((leader, self.from));
        sleep(Duration::from_micros(below(2_000))).await;
        let target = self
            .links
            .lock()
            .unwrap()
            .nodes
            .get(&leader)
            .map(|running| running.proposals.clone());
        let Some(target) = target else {
            return Ok(None);
        };
        if is_request_lost {
            return Ok(None);
        }

        let id = self.id;
        let durability = self.durability;
        let ledger = self.ledger.clone();
        if durability == Durability::Normal {
            drop(spawn_on(
                Some(leader as usize),
                deliver_receipts(self.links.clone(), leader),
            ));
        }
        let held = move |version| {
            if durability == Durability::Normal {
                ledger.lock().unwrap().held.push((id, version));
            }
        };
        match spawn_on(Some(leader as usize), async move {
            target.propose(copy, durability, held).await
        })
        .await
        {
            Ok(Ok(applied)) if !is_reply_lost => Ok(applied),
            _ => Err(()),
        }
    }
}

/// Delivers the followers' receipts to the leader for a while, before the entries are synced.
async fn deliver_receipts(links: Arc<Mutex<Links>>, leader: u64) {
    for _ in 0..20 {
        sleep(Duration::from_micros(below(1_000))).await;
        let links = links.lock().unwrap();
        let Some(leader_node) = links.nodes.get(&leader) else {
            return;
        };
        for (id, other) in links
            .nodes
            .iter()
            .filter(|(id, _)| **id != leader && !links.cut.contains(&(**id, leader)))
        {
            let received = *other.node.appender.received.borrow();
            if let Some(at) = received {
                leader_node.node.appender.record_receipt(*id, at);
            }
        }
    }
}
