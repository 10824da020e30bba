//! The types that Raft works with.

use std::cmp::Ordering;
use std::fmt;
use std::marker::PhantomData;
use std::sync::LazyLock;

use maniac_base::Version;
use maniac_log::{EntryCopy, EntryKind};
use openraft::async_runtime::AsyncRuntime;
use openraft::entry::RaftPayload;
use openraft::impls::leader_id_std::LeaderId;
use openraft::impls::{BoxedErrorSource, InlineBatch, OneshotResponder};
use openraft::vote::RaftLeaderId;
use openraft::{Entry, OptionalSend, RaftTypeConfig};

use crate::members::{self, Address, Members};

/// What an entry holds. Raft's own are entries of the store's log too.
#[derive(Clone, Debug, PartialEq)]
pub struct Payload(pub EntryCopy);

impl fmt::Display for Payload {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(&self.0, f)
    }
}

impl RaftPayload for Payload {
    type D = EntryCopy;
    type NodeId = u64;
    type Node = Address;

    fn blank() -> Payload {
        // openraft makes every payload of a blank one.
        static BLANK: LazyLock<EntryCopy> = LazyLock::new(|| members::entry(EntryKind::Blank, &[]));
        Payload(BLANK.clone())
    }

    fn with_normal(self, data: EntryCopy) -> Payload {
        Payload(data)
    }

    fn with_membership(self, members: Members) -> Payload {
        Payload(members::entry(EntryKind::Membership, &members::encode(&members)))
    }

    fn get_membership(&self) -> Option<Members> {
        let is_one = self.0.header().kind == Some(EntryKind::Membership);
        is_one.then(|| members::decode(self.0.note()).expect("an entry that says which nodes there are"))
    }
}

/// What openraft is told of entries, nodes and terms. `R` runs its tasks: a runtime of threads, or a simulation.
///
/// A term has one leader, so that an entry is known by its term and version.
pub struct Types<R>(PhantomData<fn() -> R>);

impl<R: AsyncRuntime> RaftTypeConfig for Types<R> {
    type D = EntryCopy;
    type R = Version;
    type NodeId = u64;
    type Node = Address;
    type Term = u64;
    type LeaderId = LeaderId<u64, u64>;
    type Vote = openraft::Vote<Self::LeaderId>;
    type Payload = Payload;
    type Entry = Entry<<Self::LeaderId as RaftLeaderId>::Committed, Payload>;
    type AsyncRuntime = R;
    type Responder<T>
        = OneshotResponder<Self, T>
    where
        T: OptionalSend + 'static;
    type Batch<T>
        = InlineBatch<T>
    where
        T: OptionalSend + 'static;
    type ErrorSource = BoxedErrorSource;
}

// Derived, these would ask the same of the runtime.

impl<R> fmt::Debug for Types<R> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Types")
    }
}

impl<R> Clone for Types<R> {
    fn clone(&self) -> Self {
        *self
    }
}

impl<R> Copy for Types<R> {}

impl<R> Default for Types<R> {
    fn default() -> Self {
        Types(PhantomData)
    }
}

impl<R> PartialEq for Types<R> {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

impl<R> Eq for Types<R> {}

impl<R> PartialOrd for Types<R> {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl<R> Ord for Types<R> {
    fn cmp(&self, _: &Self) -> Ordering {
        Ordering::Equal
    }
}
