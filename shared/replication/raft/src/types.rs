//! openraft's type configuration.

use std::cmp::Ordering;
use std::fmt;
use std::marker::PhantomData;

use maniac_base::Version;
use maniac_disk::os::ProcessLocal;
use maniac_log::{EntryCopy, EntryKind};
use openraft::async_runtime::AsyncRuntime;
use openraft::entry::RaftPayload;
use openraft::impls::leader_id_std::LeaderId;
use openraft::impls::{BoxedErrorSource, InlineBatch, OneshotResponder};
use openraft::vote::RaftLeaderId;
use openraft::{Entry, OptionalSend, RaftTypeConfig};

use crate::membership::{self, MemberRecord, Members};

/// The payload of a Raft entry, which is always an entry of the store's log.
///
/// openraft logs payloads, so `Debug` and `Display` must not print page or row bytes.
#[derive(Clone, Debug, PartialEq)]
pub struct Payload(pub EntryCopy);

impl fmt::Display for Payload {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(&self.0, f)
    }
}

impl RaftPayload for Payload {
    type D = EntryCopy;
    type Membership = Members;

    fn blank() -> Payload {
        // openraft starts every payload from a blank one, so build it only once.
        static BLANK: ProcessLocal<EntryCopy> =
            ProcessLocal::new(|| membership::entry(EntryKind::Blank, &[]));
        Payload(BLANK.clone())
    }

    fn with_normal(self, data: EntryCopy) -> Payload {
        Payload(data)
    }

    fn with_membership(self, members: Members) -> Payload {
        Payload(membership::entry(
            EntryKind::Membership,
            &membership::encode(&members),
        ))
    }

    fn get_membership(&self) -> Option<Members> {
        if self.0.header().kind != Some(EntryKind::Membership) {
            return None;
        }
        Some(
            membership::decode(self.0.note()).expect("membership entries are validated on receipt"),
        )
    }
}

/// The types that openraft uses. `R` is the async runtime: Tokio, or a simulation.
///
/// Each term has at most one leader, so a term and a version identify an entry.
pub struct TypeConfig<R>(PhantomData<fn() -> R>);

impl<R: AsyncRuntime> RaftTypeConfig for TypeConfig<R> {
    type D = EntryCopy;
    type R = Version;
    type NodeId = u64;
    type Node = MemberRecord;
    type Membership = Members;
    type MembershipEdit = openraft::impls::ChangeMembers<u64, MemberRecord>;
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

// Deriving these traits would require them of `R`, so they are implemented by hand.

impl<R> fmt::Debug for TypeConfig<R> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("TypeConfig")
    }
}

impl<R> Clone for TypeConfig<R> {
    fn clone(&self) -> Self {
        *self
    }
}

impl<R> Copy for TypeConfig<R> {}

impl<R> Default for TypeConfig<R> {
    fn default() -> Self {
        TypeConfig(PhantomData)
    }
}

impl<R> PartialEq for TypeConfig<R> {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

impl<R> Eq for TypeConfig<R> {}

impl<R> PartialOrd for TypeConfig<R> {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl<R> Ord for TypeConfig<R> {
    fn cmp(&self, _: &Self) -> Ordering {
        Ordering::Equal
    }
}
