//! What nodes say to each other, as protocol buffers, and what openraft makes of it.
//!
//! Nothing that comes is trusted: an entry is checked from end to end before Raft sees it.

use std::sync::Arc;

use maniac_base::{Term, Version};
use maniac_log::{Durability, EntryCopy, EntryKind, Keys, LogError, LogPoint};
use openraft::entry::RaftEntry;
use openraft::impls::leader_id_std::LeaderId;
use openraft::raft::{
    AppendEntriesRequest, AppendEntriesResponse, StreamAppendError, StreamAppendResult, TransferLeaderRequest,
    VoteRequest, VoteResponse,
};
use openraft::storage::SnapshotMeta;
use openraft::type_config::alias::{EntryOf, SnapshotMetaOf, StoredMembershipOf, VoteOf};
use openraft_rt_tokio::TokioRuntime as Runtime;
use prost::{Enumeration, Message};
use tonic::Status;

use super::{Config, MAX_COMPRESSED, MOST_MESSAGE};
use crate::members;
use crate::point::{LogId, log_id, point};
use crate::threads::blocking_if_large;
use crate::types::Payload;

#[derive(Clone, Copy, PartialEq, Message)]
pub struct Vote {
    #[prost(uint64, tag = "1")]
    term: u64,
    #[prost(uint64, tag = "2")]
    node: u64,
    #[prost(bool, tag = "3")]
    elected: bool,
}

/// Where an entry stands in the log. Versions begin with 1.
#[derive(Clone, Copy, PartialEq, Message)]
pub struct Point {
    #[prost(uint64, tag = "1")]
    term: u64,
    #[prost(uint64, tag = "2")]
    version: u64,
}

#[derive(Clone, PartialEq, Message)]
pub struct Entry {
    #[prost(message, optional, tag = "1")]
    at: Option<Point>,
    #[prost(bytes = "vec", tag = "2")]
    bytes: Vec<u8>,
    /// If the bytes are a block of LZ4, how many are in it.
    #[prost(uint32, optional, tag = "3")]
    length: Option<u32>,
}

#[derive(Clone, PartialEq, Message)]
pub struct Append {
    #[prost(message, optional, tag = "1")]
    vote: Option<Vote>,
    #[prost(message, optional, tag = "2")]
    previous: Option<Point>,
    #[prost(message, repeated, tag = "3")]
    entries: Vec<Entry>,
    #[prost(message, optional, tag = "4")]
    committed: Option<Point>,
    /// The node is to say when it has written them, before it has them on disk.
    #[prost(bool, tag = "5")]
    pub wants_receipt: bool,
}

/// Without any of these, all entries are there.
#[derive(Clone, PartialEq, Message)]
pub struct Appended {
    /// The previous entry is another one here.
    #[prost(bool, tag = "1")]
    conflict: bool,
    /// Somebody else has been elected, or stands for it.
    #[prost(message, optional, tag = "2")]
    higher: Option<Vote>,
    /// This is no answer to a batch, but a receipt: the node has written up to here.
    #[prost(message, optional, tag = "3")]
    received: Option<Point>,
}

#[derive(Clone, PartialEq, Message)]
pub struct Ballot {
    #[prost(message, optional, tag = "1")]
    vote: Option<Vote>,
    #[prost(message, optional, tag = "2")]
    last: Option<Point>,
    /// The leader has asked for this election.
    #[prost(bool, tag = "3")]
    transfer: bool,
}

#[derive(Clone, PartialEq, Message)]
pub struct Voted {
    #[prost(message, optional, tag = "1")]
    vote: Option<Vote>,
    #[prost(bool, tag = "2")]
    granted: bool,
    #[prost(message, optional, tag = "3")]
    last: Option<Point>,
}

#[derive(Clone, PartialEq, Message)]
pub struct Transfer {
    #[prost(message, optional, tag = "1")]
    from: Option<Vote>,
    #[prost(uint64, tag = "2")]
    to: u64,
    #[prost(message, optional, tag = "3")]
    last: Option<Point>,
}

/// The first message of a checkpoint says what it is; its pieces follow.
#[derive(Clone, PartialEq, Message)]
pub struct Piece {
    #[prost(message, optional, tag = "1")]
    pub about: Option<About>,
    /// A piece of this pack, or else of the manifest.
    #[prost(uint32, optional, tag = "2")]
    pub pack: Option<u32>,
    #[prost(bytes = "vec", tag = "3")]
    pub bytes: Vec<u8>,
}

#[derive(Clone, PartialEq, Message)]
pub struct About {
    #[prost(message, optional, tag = "1")]
    vote: Option<Vote>,
    #[prost(message, optional, tag = "2")]
    last: Option<Point>,
    #[prost(message, optional, tag = "3")]
    membership: Option<Entry>,
    /// The store has no pages yet, and no pieces follow.
    #[prost(bool, tag = "4")]
    pub empty: bool,
    /// Packs that don't follow, since the node has said that it has them.
    #[prost(message, repeated, tag = "5")]
    pub there: Vec<Pack>,
}

#[derive(Clone, PartialEq, Message)]
pub struct Pack {
    #[prost(uint32, tag = "1")]
    pub number: u32,
    /// SHA-256 of its file.
    #[prost(bytes = "vec", tag = "2")]
    pub digest: Vec<u8>,
}

#[derive(Clone, PartialEq, Message)]
pub struct Packs {
    #[prost(message, repeated, tag = "1")]
    pub packs: Vec<Pack>,
}

/// Asks whether a node has a branch at a version; NOT_FOUND if it hasn't.
#[derive(Clone, Copy, PartialEq, Message)]
pub struct Has {
    #[prost(uint32, tag = "1")]
    pub branch: u32,
    #[prost(uint64, tag = "2")]
    pub version: u64,
}

/// Asks for the turn to write on a branch. The answer is how far the leader's log goes, or none if the turn has not come.
#[derive(Clone, Copy, PartialEq, Message)]
pub struct AskLease {
    #[prost(uint32, tag = "1")]
    pub branch: u32,
    /// Who asks the leader; nobody if it is another process on the node's machine.
    #[prost(uint64, optional, tag = "2")]
    pub node: Option<u64>,
    #[prost(uint64, tag = "3")]
    pub patience_ms: u64,
}

/// A node as it looks from the one that was asked.
#[derive(Clone, PartialEq, Message)]
pub struct MemberState {
    #[prost(uint64, tag = "1")]
    pub id: u64,
    #[prost(string, tag = "2")]
    pub address: String,
    #[prost(string, tag = "3")]
    pub role: String,
    /// It is the one that was asked.
    #[prost(bool, tag = "4")]
    pub is_here: bool,
    #[prost(uint64, tag = "5")]
    pub term: u64,
    /// How far its log goes, and since when nothing was heard of it. Only the leader knows that of others.
    #[prost(uint64, optional, tag = "6")]
    pub version: Option<u64>,
    #[prost(uint64, optional, tag = "7")]
    pub silent_ms: Option<u64>,
}

#[derive(Clone, PartialEq, Message)]
pub struct MemberStates {
    #[prost(message, repeated, tag = "1")]
    pub nodes: Vec<MemberState>,
}

#[derive(Clone, PartialEq, Message)]
pub struct Proposal {
    #[prost(bytes = "vec", tag = "1")]
    pub entry: Vec<u8>,
    #[prost(enumeration = "Level", tag = "2")]
    pub level: i32,
}

/// Asks how far the leader is.
#[derive(Clone, Copy, PartialEq, Message)]
pub struct AskHead {
    /// A majority has to say first that it still leads.
    #[prost(bool, tag = "1")]
    pub confirmed: bool,
}

#[derive(Clone, Copy, PartialEq, Message)]
pub struct Head {
    /// Everything that was acknowledged is in front of the next version.
    #[prost(uint64, tag = "1")]
    pub version: u64,
}

/// From another process on the node's machine. The node sees to it that the leader gets the entry.
#[derive(Clone, PartialEq, Message)]
pub struct Commit {
    #[prost(bytes = "vec", tag = "1")]
    pub entry: Vec<u8>,
    /// Time for it, in milliseconds.
    #[prost(uint64, tag = "2")]
    pub within_ms: u64,
    #[prost(enumeration = "Level", tag = "3")]
    pub level: i32,
}

/// `PRAGMA synchronous`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Enumeration)]
pub enum Level {
    Full = 0,
    Normal = 1,
    Off = 2,
}

impl Level {
    pub fn of(durability: Durability) -> i32 {
        match durability {
            Durability::Full => Level::Full.into(),
            Durability::Normal => Level::Normal.into(),
            Durability::Off => Level::Off.into(),
        }
    }

    pub fn durability(self) -> Durability {
        match self {
            Level::Full => Durability::Full,
            Level::Normal => Durability::Normal,
            Level::Off => Durability::Off,
        }
    }
}

/// How far a proposed entry has come.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Enumeration)]
pub enum Stage {
    Decided = 0,
    /// It is in the log of the node that was asked.
    Written = 1,
    /// It is as durable as was asked for.
    Held = 2,
}

#[derive(Clone, Copy, PartialEq, Message)]
pub struct Decision {
    /// The version that the entry has become; 0 if it was not proposed, since another node leads.
    #[prost(uint64, tag = "1")]
    pub version: u64,
    #[prost(enumeration = "Stage", tag = "2")]
    stage: i32,
}

impl Decision {
    pub fn new(version: Version, stage: Stage) -> Decision {
        Decision { version: version.0, stage: stage.into() }
    }
}

#[derive(Clone, Copy, PartialEq, Message)]
pub struct Nothing {}

#[derive(Clone, PartialEq, Message)]
pub struct Identity {
    /// Of the store, 16 bytes.
    #[prost(bytes = "vec", tag = "1")]
    pub store: Vec<u8>,
    #[prost(uint64, tag = "2")]
    pub node: u64,
    /// The file `KEY` of an encrypted store: its data keys, wrapped with the master key.
    #[prost(bytes = "vec", optional, tag = "3")]
    pub key_file: Option<Vec<u8>>,
    #[prost(uint32, tag = "4")]
    pub cluster: u32,
}

/// Asks for all that is committed behind what a copy of the store has. The copy is no node.
#[derive(Clone, Copy, PartialEq, Message)]
pub struct Since {
    /// The last entry that it has, or 0, and that one's time: another entry of that version would have another one.
    #[prost(uint64, tag = "1")]
    pub version: u64,
    #[prost(int64, tag = "2")]
    pub time_ms: i64,
}

/// One of many answers to that.
#[derive(Clone, PartialEq, Message)]
pub struct News {
    /// Of a checkpoint, where the log does not reach back so far.
    #[prost(message, optional, tag = "1")]
    pub piece: Option<Piece>,
    /// All pieces are there, and this is the checkpoint's last entry. Without any, the store has no pages yet.
    #[prost(message, optional, tag = "2")]
    checkpoint: Option<Point>,
    #[prost(message, repeated, tag = "3")]
    entries: Vec<Entry>,
    /// Of an encrypted store there is nothing but this: such news, sealed with its key.
    #[prost(bytes = "vec", tag = "4")]
    sealed: Vec<u8>,
}

/// Reads bytes as each message that comes from elsewhere. Nothing comes of it: tests give it bytes that are none.
pub fn read_messages(bytes: &[u8]) {
    fn read<T: Message + Default, U>(bytes: &[u8], open: impl FnOnce(T) -> Result<U, Status>) {
        // Whatever it is, it has to end.
        let _ = T::decode(bytes).map(open);
    }
    read(bytes, Append::open);
    read(bytes, Appended::open);
    read(bytes, Ballot::open);
    read(bytes, Voted::open);
    read(bytes, Transfer::open);
    read(bytes, About::open);
    read(bytes, News::open_entries);
    read(bytes, |Proposal { entry, .. }| copy(entry));
    read(bytes, |appended: Appended| appended.receipt());
}

fn missing(what: &'static str) -> Status {
    Status::invalid_argument(format!("a message without its {what}"))
}

impl Vote {
    pub fn new(vote: &VoteOf<Config>) -> Vote {
        Vote { term: vote.leader_id.term, node: vote.leader_id.voted_for, elected: vote.committed }
    }

    fn open(vote: Option<Vote>) -> Result<VoteOf<Config>, Status> {
        let Vote { term, node, elected } = vote.ok_or_else(|| missing("vote"))?;
        Ok(openraft::Vote { leader_id: LeaderId { term, voted_for: node }, committed: elected })
    }
}

impl Point {
    fn new(id: &LogId<Runtime>) -> Point {
        let LogPoint { term, version } = point::<Runtime>(id);
        Point { term: term.0, version: version.0 }
    }

    fn open(self) -> Result<LogId<Runtime>, Status> {
        let Point { term, version } = self;
        if version == 0 {
            return Err(missing("version"));
        }
        Ok(log_id::<Runtime>(LogPoint { term: Term(term), version: Version(version) }))
    }
}

/// An entry that a node or a client has sent, whole and undamaged.
pub fn copy(bytes: Vec<u8>) -> Result<EntryCopy, Status> {
    let copy = blocking_if_large(bytes.len(), || EntryCopy::new(bytes.into()))
        .map_err(|defect| Status::invalid_argument(format!("an entry: {defect:?}")))?;
    let is_raft = copy.header().kind == Some(EntryKind::Membership);
    if is_raft && members::decode(copy.note()).is_none() {
        return Err(Status::invalid_argument("an entry that does not say which nodes there are"));
    }
    Ok(copy)
}

/// A shorter entry has no whole page, and fits into a packet as it is.
const WORTH_COMPRESSING: usize = 1024;

impl Entry {
    fn new(entry: &EntryOf<Config>, compresses: bool) -> Entry {
        let (at, plain) = (Some(Point::new(&entry.log_id())), entry.payload.0.bytes());
        let compressed = (compresses && (WORTH_COMPRESSING..=MAX_COMPRESSED).contains(&plain.len()))
            .then(|| lz4_flex::block::compress(plain));
        match compressed.filter(|compressed| compressed.len() < plain.len()) {
            Some(bytes) => Entry { at, bytes, length: Some(plain.len() as u32) },
            None => Entry { at, bytes: blocking_if_large(plain.len(), || plain.to_vec()), length: None },
        }
    }

    fn open_all(entries: Vec<Entry>) -> Result<Vec<(LogId<Runtime>, EntryCopy)>, Status> {
        if entries.iter().filter_map(|entry| entry.length).map(u64::from).sum::<u64>() > MOST_MESSAGE as u64 {
            return Err(Status::invalid_argument("entries that are too large once they are decompressed"));
        }
        entries.into_iter().map(Entry::open).collect()
    }

    fn open(self) -> Result<(LogId<Runtime>, EntryCopy), Status> {
        let at = self.at.ok_or_else(|| missing("place"))?.open()?;
        let Some(length) = self.length else { return Ok((at, copy(self.bytes)?)) };
        let plain = lz4_flex::block::decompress(&self.bytes, length as usize);
        Ok((at, copy(plain.map_err(|error| Status::invalid_argument(format!("an entry: {error}")))?)?))
    }
}

impl News {
    pub fn entries(entries: &[EntryOf<Config>]) -> News {
        News { entries: entries.iter().map(|entry| Entry::new(entry, true)).collect(), ..News::default() }
    }

    pub fn of_checkpoint(pack: Option<u32>, bytes: &[u8]) -> News {
        News { piece: Some(Piece { about: None, pack, bytes: bytes.to_vec() }), ..News::default() }
    }

    pub fn end_of_checkpoint(last: LogPoint) -> News {
        News { checkpoint: Some(Point { term: last.term.0, version: last.version.0 }), ..News::default() }
    }

    /// As it is sent from a store with these keys.
    pub fn sealed_with(self, keys: Option<&Arc<Keys>>) -> Result<News, LogError> {
        let Some(keys) = keys else { return Ok(self) };
        Ok(News { sealed: keys.seal_message(self.encode_to_vec())?, ..News::default() })
    }

    pub fn opened_with(self, keys: Option<&Arc<Keys>>) -> Result<News, Status> {
        let Some(keys) = keys else { return Ok(self) };
        let news = keys.open_message(&self.sealed).and_then(|bytes| News::decode(&*bytes).ok());
        news.ok_or_else(|| {
            Status::failed_precondition("the node's store has another key than the copy: remove the copy")
        })
    }

    pub fn checkpoint(&self) -> Result<Option<LogPoint>, Status> {
        Ok(self.checkpoint.map(Point::open).transpose()?.as_ref().map(point::<Runtime>))
    }

    /// The entries, which follow each other, with their terms; and the version in front of them.
    pub fn open_entries(self) -> Result<(Version, Vec<(Term, EntryCopy)>), Status> {
        let entries = Entry::open_all(self.entries)?;
        let before = entries.first().map_or(Version(0), |(at, _)| Version(at.index));
        if entries.iter().zip(before.0..).any(|((at, _), index)| at.index != index) {
            return Err(Status::invalid_argument("entries that don't follow each other"));
        }
        let terms = entries.into_iter().map(|(at, copy)| (point::<Runtime>(&at).term, copy));
        Ok((before, terms.collect()))
    }
}

impl Append {
    pub fn new(request: &AppendEntriesRequest<Config>, compresses: bool) -> Append {
        Append {
            vote: Some(Vote::new(&request.vote)),
            previous: request.prev_log_id.as_ref().map(Point::new),
            entries: request.entries.iter().map(|entry| Entry::new(entry, compresses)).collect(),
            committed: request.leader_commit.as_ref().map(Point::new),
            wants_receipt: false,
        }
    }

    pub fn open(self) -> Result<AppendEntriesRequest<Config>, Status> {
        let entry = |(at, copy)| EntryOf::<Config>::new(at, Payload(copy));
        let prev_log_id = self.previous.map(Point::open).transpose()?;
        let entries = Entry::open_all(self.entries)?;
        let first = prev_log_id.map_or(0, |previous| previous.index + 1);
        if entries.iter().zip(0..).any(|((at, _), n)| at.index.checked_sub(n) != Some(first)) {
            return Err(Status::invalid_argument("entries that don't follow each other"));
        }
        Ok(AppendEntriesRequest {
            vote: Vote::open(self.vote)?,
            prev_log_id,
            entries: entries.into_iter().map(entry).collect(),
            leader_commit: self.committed.map(Point::open).transpose()?,
        })
    }
}

impl Appended {
    pub fn new(result: &StreamAppendResult<Config>) -> Appended {
        match result {
            Ok(_) => Appended::default(),
            Err(StreamAppendError::Conflict(_)) => Appended { conflict: true, ..Appended::default() },
            Err(StreamAppendError::HigherVote(vote)) => {
                Appended { higher: Some(Vote::new(vote)), ..Appended::default() }
            }
        }
    }

    pub fn of_receipt(at: LogPoint) -> Appended {
        Appended { received: Some(Point { term: at.term.0, version: at.version.0 }), ..Appended::default() }
    }

    pub fn receipt(&self) -> Result<Option<LogPoint>, Status> {
        Ok(self.received.map(Point::open).transpose()?.as_ref().map(point::<Runtime>))
    }

    pub fn open(self) -> Result<AppendEntriesResponse<Config>, Status> {
        Ok(match self {
            Appended { higher: Some(vote), .. } => AppendEntriesResponse::HigherVote(Vote::open(Some(vote))?),
            Appended { conflict: true, .. } => AppendEntriesResponse::Conflict,
            _ => AppendEntriesResponse::Success,
        })
    }
}

impl Ballot {
    pub fn new(request: &VoteRequest<Config>) -> Ballot {
        let last = request.last_log_id.as_ref().map(Point::new);
        Ballot { vote: Some(Vote::new(&request.vote)), last, transfer: request.leadership_transfer }
    }

    pub fn open(self) -> Result<VoteRequest<Config>, Status> {
        Ok(VoteRequest {
            vote: Vote::open(self.vote)?,
            last_log_id: self.last.map(Point::open).transpose()?,
            leadership_transfer: self.transfer,
        })
    }
}

impl Voted {
    pub fn new(response: &VoteResponse<Config>) -> Voted {
        let last = response.last_log_id.as_ref().map(Point::new);
        Voted { vote: Some(Vote::new(&response.vote)), granted: response.vote_granted, last }
    }

    pub fn open(self) -> Result<VoteResponse<Config>, Status> {
        let last = self.last.map(Point::open).transpose()?;
        Ok(VoteResponse { vote: Vote::open(self.vote)?, vote_granted: self.granted, last_log_id: last })
    }

    /// The vote alone.
    pub fn of(vote: &VoteOf<Config>) -> Voted {
        Voted { vote: Some(Vote::new(vote)), ..Voted::default() }
    }
}

impl Transfer {
    pub fn new(request: &TransferLeaderRequest<Config>) -> Transfer {
        let last = request.last_log_id().map(Point::new);
        Transfer { from: Some(Vote::new(request.from_leader())), to: *request.to_node_id(), last }
    }

    pub fn open(self) -> Result<TransferLeaderRequest<Config>, Status> {
        let last = self.last.map(Point::open).transpose()?;
        Ok(TransferLeaderRequest::new(Vote::open(self.from)?, self.to, last))
    }
}

impl About {
    pub fn new(vote: &VoteOf<Config>, meta: &SnapshotMetaOf<Config>, empty: bool) -> About {
        let membership = meta.last_membership.log_id().as_ref().map(|id| Entry {
            at: Some(Point::new(id)),
            bytes: members::encode(meta.last_membership.membership()),
            length: None,
        });
        About {
            vote: Some(Vote::new(vote)),
            last: meta.last_log_id.as_ref().map(Point::new),
            membership,
            empty,
            there: Vec::new(),
        }
    }

    pub fn open(self) -> Result<(VoteOf<Config>, SnapshotMetaOf<Config>), Status> {
        let last_membership = match self.membership {
            None => StoredMembershipOf::<Config>::default(),
            Some(Entry { at, bytes, .. }) => {
                let members = members::decode(&bytes).ok_or_else(|| missing("nodes"))?;
                StoredMembershipOf::<Config>::new(Some(at.ok_or_else(|| missing("place"))?.open()?), members)
            }
        };
        let last_log_id = self.last.map(Point::open).transpose()?;
        Ok((Vote::open(self.vote)?, SnapshotMeta { last_log_id, last_membership }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn compressed_entries_are_the_same_and_bounded() {
        let at = log_id::<Runtime>(LogPoint { term: Term(1), version: Version(1) });
        let copy = members::entry(EntryKind::BranchRenamed, &[b'a'; 4000]);
        let sent = Entry::new(&EntryOf::<Config>::new(at, Payload(copy.clone())), true);
        assert!(sent.bytes.len() < 400);
        assert_eq!(Entry::open_all(vec![sent.clone()]).unwrap(), [(at, copy)]);
        assert!(Entry::open_all(vec![Entry { length: Some(100), ..sent.clone() }]).is_err());
        let error = Entry::open_all(vec![sent; MOST_MESSAGE / 4000]).unwrap_err();
        assert!(error.message().contains("too large"), "{error}");
    }
}
