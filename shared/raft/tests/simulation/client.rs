//! Transactions, and their way to the leader.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use maniac_base::{BranchId, Kind, PageErrorKind, PageNo, PageSource, Term, Version};
use maniac_log::EntryCopy;
use maniac_store::{Base, Commit, Durability, Losses, Payload, Store, StoreError, Transaction, WriteLock};

use super::ledger::{Ledger, Told};
use super::network::{Links, Running};
use super::runtime::{below, sleep, spawn_on};

const PAGES: u64 = 6;
/// Each transaction writes its number there.
const CHAIN: PageNo = PageNo(7);

/// What a client has written, and which pages of it.
pub struct Written {
    pub pages: Transaction,
    pub changed: Vec<PageNo>,
    /// Its number, and that of the transaction that it builds on.
    pub payload: Payload,
}

/// A transaction on what the store shows; nothing if another client of it is writing.
pub fn begin(store: &Arc<Store>, id: u64) -> Result<Option<(WriteLock, Written)>, StoreError> {
    let mut lock = store.write_lock(BranchId::MAIN)?;
    if !lock.try_acquire()? {
        return Ok(None);
    }
    let mut pages = Transaction::new(store.snapshot_to_write(BranchId::MAIN)?);
    let before = match pages.page(CHAIN) {
        Ok(page) => number(&page),
        Err(error) if error.kind == PageErrorKind::OutOfRange => 0,
        // What it would have built on is gone.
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
    let payload = Payload { changeset: [id, before].map(u64::to_le_bytes).concat(), ..Payload::default() };
    Ok(Some((lock, Written { pages, changed, payload })))
}

fn number(page: &[u8]) -> u64 {
    u64::from_le_bytes(page[..8].try_into().unwrap())
}

/// One for the leader.
fn proposal(store: &Arc<Store>, id: u64) -> Result<Option<(WriteLock, EntryCopy)>, StoreError> {
    let Some((lock, Written { pages, changed, payload })) = begin(store, id)? else { return Ok(None) };
    let commit = Commit { transaction: &pages, lock: &lock, changed: &changed, payload: &payload };
    let copy = store.proposal(&commit)?;
    Ok(Some((lock, copy)))
}

/// One transaction on a node.
pub struct Client {
    pub id: u64,
    pub from: u64,
    pub durability: Durability,
    pub running: Running,
    pub links: Arc<Mutex<Links>>,
    pub ledger: Arc<Mutex<Ledger>>,
}

impl Client {
    pub async fn write(self) {
        let losses = self.running.store.losses();
        let (mut lock, copy) = match proposal(&self.running.store, self.id) {
            Ok(Some(proposal)) => proposal,
            Ok(None) => return,
            // What it builds on may have gone meanwhile.
            Err(error) if error.kind() == Kind::Stale => return,
            Err(error) => panic!("{error}"),
        };
        self.ledger.lock().unwrap().transactions.insert(self.id, Told::Nothing);
        // Others build on it long before it is committed, or on what is in front of it if that comes too early.
        drop(spawn_on(Some(self.from as usize), async move {
            sleep(Duration::from_micros(below(10_000))).await;
            lock.release();
        }));
        let told = self.commit(copy, losses).await;
        self.ledger.lock().unwrap().transactions.insert(self.id, told);
    }

    /// Has the leader commit a transaction, if the node knows one. One that builds on what is not committed goes to another
    /// leader when that is.
    async fn commit(&self, mut copy: EntryCopy, losses: Losses) -> Told {
        let mut is_open = false;
        for _ in 0..100 {
            match self.ask_leader(copy.clone()).await {
                Ok(Some(version)) => return Told::Committed { version, once: !is_open },
                Ok(None) => (),
                Err(()) => is_open = true,
            }
            if copy.header().term == Term(0) {
                break;
            }
            match self.running.store.base_of(&copy, losses) {
                Base::Gone => break,
                Base::Committed => copy = copy.in_term(Term(0)).unwrap(),
                Base::Open => sleep(Duration::from_millis(20)).await,
            }
        }
        if is_open { Told::Nothing } else { Told::Refused("no leader has taken it".into()) }
    }

    /// What has become of an entry; nothing if it was not taken. An error if there was no answer.
    async fn ask_leader(&self, copy: EntryCopy) -> Result<Option<Version>, ()> {
        let Some(leader) = self.running.raft.current_leader().await else { return Ok(None) };
        let is_cut = |way| self.from != leader && self.links.lock().unwrap().cut.contains(&way);
        let cut = (is_cut((self.from, leader)), is_cut((leader, self.from)));
        sleep(Duration::from_micros(below(2_000))).await;
        let target = self.links.lock().unwrap().nodes.get(&leader).map(|running| running.proposals.clone());
        let Some(target) = target.filter(|_| !cut.0) else { return Ok(None) };
        let (id, durability, ledger) = (self.id, self.durability, self.ledger.clone());
        if durability == Durability::Normal {
            drop(spawn_on(Some(leader as usize), bring_receipts(self.links.clone(), leader)));
        }
        let held = move |version| {
            if durability == Durability::Normal {
                ledger.lock().unwrap().held.push((id, version));
            }
        };
        match spawn_on(Some(leader as usize), async move { target.propose(copy, durability, held).await }).await {
            Ok(Ok(applied)) if !cut.1 => Ok(applied),
            _ => Err(()),
        }
    }
}

/// Tells a leader for a while what the others have received, long before it is on their disks.
async fn bring_receipts(links: Arc<Mutex<Links>>, leader: u64) {
    for _ in 0..20 {
        sleep(Duration::from_micros(below(1_000))).await;
        let links = links.lock().unwrap();
        let Some(here) = links.nodes.get(&leader) else { return };
        for (id, other) in links.nodes.iter().filter(|(id, _)| **id != leader && !links.cut.contains(&(**id, leader))) {
            let received = *other.node.intake.received.borrow();
            received.into_iter().for_each(|at| here.node.intake.note_receipt(*id, at));
        }
    }
}
