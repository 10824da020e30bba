//! Converts between the messages of raft.proto and openraft's types.
//!
//! Received messages are untrusted. Every entry is fully validated before Raft sees it.

use std::sync::Arc;

use maniac_base::{Term, Version};
use maniac_log::{Durability, EntryCopy, EntryKind, Keys, LogError, LogPoint};
use openraft::entry::RaftEntry;
use openraft::impls::leader_id_std::LeaderId;
use openraft::raft::{
    self, AppendEntriesRequest, AppendError, AppendResult, TransferLeaderRequest,
};
use openraft::storage::SnapshotMeta;
use openraft::type_config::alias::{EntryOf, SnapshotMetaOf, StoredMembershipOf, VoteOf};
use openraft_rt_tokio::TokioRuntime as Runtime;
use prost::Message;
use tonic::Status;

use super::proto::{
    AppendRequest, AppendResponse, CommitProgress, Entry, FeedMessage, Point, ProposeRequest,
    SnapshotHeader, SnapshotPiece, Stage, SyncLevel, TransferRequest, Vote, VoteRequest,
    VoteResponse,
};
use super::{Config, MAX_COMPRESSED, MAX_MESSAGE};
use crate::membership;
use crate::runtime::blocking_if_large;
use crate::storage::point::{LogId, log_id, point};
use crate::types::Payload;

impl SyncLevel {
    pub fn of(durability: Durability) -> i32 {
        match durability {
            Durability::Full => SyncLevel::Full.into(),
            Durability::Normal => SyncLevel::Normal.into(),
            Durability::Off => SyncLevel::Off.into(),
        }
    }

    pub fn durability(self) -> Durability {
        match self {
            SyncLevel::Full => Durability::Full,
            SyncLevel::Normal => Durability::Normal,
            SyncLevel::Off => Durability::Off,
        }
    }
}

impl CommitProgress {
    pub(crate) fn new(version: Version, stage: Stage) -> CommitProgress {
        CommitProgress {
            version: version.0,
            stage: stage.into(),
        }
    }
}

/// Decodes and validates `bytes` as each kind of message, for fuzzing. It must not panic.
pub fn fuzz_messages(bytes: &[u8]) {
    fn read<T: Message + Default, U>(bytes: &[u8], validate: impl FnOnce(T) -> Result<U, Status>) {
        let _ = T::decode(bytes).map(validate);
    }
    read(bytes, AppendRequest::validate);
    read(bytes, |response: AppendResponse| {
        response.validate(None, None)
    });
    read(bytes, |request: VoteRequest| request.validate(Some(1)));
    read(bytes, VoteResponse::validate);
    read(bytes, TransferRequest::validate);
    read(bytes, SnapshotHeader::validate);
    read(bytes, FeedMessage::into_entries);
    read(bytes, |ProposeRequest { entry, .. }| parse_entry(entry));
    read(bytes, |appended: AppendResponse| appended.receipt());
}

fn missing(what: &'static str) -> Status {
    Status::invalid_argument(format!("a message lacks a valid {what}"))
}

impl Vote {
    pub(crate) fn new(vote: &VoteOf<Config>) -> Vote {
        Vote {
            term: vote.leader_id.term,
            node: vote.leader_id.voted_for,
            elected: vote.committed,
        }
    }

    fn validate(vote: Option<Vote>) -> Result<VoteOf<Config>, Status> {
        let Vote {
            term,
            node,
            elected,
        } = vote.ok_or_else(|| missing("vote"))?;
        Ok(openraft::Vote {
            leader_id: LeaderId {
                term,
                voted_for: node,
            },
            committed: elected,
        })
    }
}

impl Point {
    fn new(id: &LogId<Runtime>) -> Point {
        let LogPoint { term, version } = point::<Runtime>(id);
        Point {
            term: term.0,
            version: version.0,
        }
    }

    fn validate(self) -> Result<LogId<Runtime>, Status> {
        let Point { term, version } = self;
        // Version 0 has no Raft index.
        if version == 0 {
            return Err(missing("version"));
        }
        Ok(log_id::<Runtime>(LogPoint {
            term: Term(term),
            version: Version(version),
        }))
    }
}

/// Parses and validates an entry that a node or a local process has sent.
pub(crate) fn parse_entry(bytes: Vec<u8>) -> Result<EntryCopy, Status> {
    let copy = blocking_if_large(bytes.len(), || EntryCopy::new(bytes.into()))
        .map_err(|defect| Status::invalid_argument(format!("invalid entry: {defect:?}")))?;
    let is_membership = copy.header().kind == Some(EntryKind::Membership);
    if is_membership && membership::decode(copy.note()).is_none() {
        return Err(Status::invalid_argument("a membership entry is invalid"));
    }
    Ok(copy)
}

/// Smaller entries fit into one network packet uncompressed.
const MIN_COMPRESSED: usize = 1024;

impl Entry {
    fn new(entry: &EntryOf<Config>, compresses: bool) -> Entry {
        let at = Some(Point::new(&entry.log_id()));
        let plain = entry.payload.0.bytes();
        if compresses && (MIN_COMPRESSED..=MAX_COMPRESSED).contains(&plain.len()) {
            let compressed = lz4_flex::block::compress(plain);
            if compressed.len() < plain.len() {
                return Entry {
                    at,
                    bytes: compressed,
                    length: Some(plain.len() as u32),
                };
            }
        }
        Entry {
            at,
            bytes: blocking_if_large(plain.len(), || plain.to_vec()),
            length: None,
        }
    }

    /// Validates a message's entries, after bounding their total size when decompressed.
    fn validate_all(entries: Vec<Entry>) -> Result<Vec<(LogId<Runtime>, EntryCopy)>, Status> {
        let decompressed_bytes: u64 = entries
            .iter()
            .filter_map(|entry| entry.length)
            .map(u64::from)
            .sum();
        if decompressed_bytes > MAX_MESSAGE as u64 {
            return Err(Status::invalid_argument(
                "the entries are too large when decompressed",
            ));
        }
        entries.into_iter().map(Entry::validate).collect()
    }

    fn validate(self) -> Result<(LogId<Runtime>, EntryCopy), Status> {
        let at = self.at.ok_or_else(|| missing("log position"))?.validate()?;
        // Only a compressed entry has a `length`, which is its original size.
        let Some(length) = self.length else {
            return Ok((at, parse_entry(self.bytes)?));
        };
        let plain = lz4_flex::block::decompress(&self.bytes, length as usize)
            .map_err(|error| Status::invalid_argument(format!("invalid entry: {error}")))?;
        Ok((at, parse_entry(plain)?))
    }
}

impl FeedMessage {
    pub(crate) fn entries(entries: &[EntryOf<Config>]) -> FeedMessage {
        FeedMessage {
            // `true` allows compression.
            entries: entries
                .iter()
                .map(|entry| Entry::new(entry, true))
                .collect(),
            ..FeedMessage::default()
        }
    }

    pub(crate) fn of_checkpoint(pack: Option<u32>, bytes: &[u8]) -> FeedMessage {
        FeedMessage {
            piece: Some(SnapshotPiece {
                header: None,
                pack,
                bytes: bytes.to_vec(),
            }),
            ..FeedMessage::default()
        }
    }

    pub(crate) fn end_of_checkpoint(last: LogPoint) -> FeedMessage {
        FeedMessage {
            checkpoint: Some(Point {
                term: last.term.0,
                version: last.version.0,
            }),
            ..FeedMessage::default()
        }
    }

    /// Encrypts the message if the store has keys.
    pub(crate) fn encrypted_with(self, keys: Option<&Arc<Keys>>) -> Result<FeedMessage, LogError> {
        let Some(keys) = keys else { return Ok(self) };
        Ok(FeedMessage {
            encrypted: keys.encrypt_message(self.encode_to_vec())?,
            ..FeedMessage::default()
        })
    }

    pub(crate) fn decrypted_with(self, keys: Option<&Arc<Keys>>) -> Result<FeedMessage, Status> {
        let Some(keys) = keys else { return Ok(self) };
        let message = keys
            .decrypt_message(&self.encrypted)
            .and_then(|bytes| FeedMessage::decode(&*bytes).ok());
        message.ok_or_else(|| {
            Status::failed_precondition(
                "the node and the read replica use different encryption keys: delete the read replica",
            )
        })
    }

    /// Returns the last entry of the checkpoint, if this message ends one.
    pub(crate) fn checkpoint(&self) -> Result<Option<LogPoint>, Status> {
        let Some(last) = self.checkpoint else {
            return Ok(None);
        };
        Ok(Some(point::<Runtime>(&last.validate()?)))
    }

    /// Returns the version that precedes the entries, and the entries with their terms.
    pub(crate) fn into_entries(self) -> Result<(Version, Vec<(Term, EntryCopy)>), Status> {
        let entries = Entry::validate_all(self.entries)?;
        // An entry's index is the version before it.
        let before = entries
            .first()
            .map_or(Version(0), |(at, _)| Version(at.index));
        if entries
            .iter()
            .zip(before.0..)
            .any(|((at, _), index)| at.index != index)
        {
            return Err(Status::invalid_argument("the entries are not consecutive"));
        }
        let terms = entries
            .into_iter()
            .map(|(at, copy)| (point::<Runtime>(&at).term, copy));
        Ok((before, terms.collect()))
    }
}

impl AppendRequest {
    pub(crate) fn new(request: &AppendEntriesRequest<Config>, compresses: bool) -> AppendRequest {
        AppendRequest {
            vote: Some(Vote::new(&request.vote)),
            previous: request.prev_log_id.as_ref().map(Point::new),
            entries: request
                .entries
                .iter()
                .map(|entry| Entry::new(entry, compresses))
                .collect(),
            committed: request.leader_commit.as_ref().map(Point::new),
            wants_receipt: false,
        }
    }

    pub(crate) fn validate(self) -> Result<AppendEntriesRequest<Config>, Status> {
        let entry = |(at, copy)| EntryOf::<Config>::new(at, Payload(copy));
        let prev_log_id = self.previous.map(Point::validate).transpose()?;
        let entries = Entry::validate_all(self.entries)?;
        // The entries must follow `previous` without a gap.
        let first = prev_log_id.map_or(0, |previous| previous.index + 1);
        if entries
            .iter()
            .zip(0..)
            .any(|((at, _), n)| at.index.checked_sub(n) != Some(first))
        {
            return Err(Status::invalid_argument("the entries are not consecutive"));
        }
        Ok(AppendEntriesRequest {
            vote: Vote::validate(self.vote)?,
            prev_log_id,
            entries: entries.into_iter().map(entry).collect(),
            leader_commit: self.committed.map(Point::validate).transpose()?,
        })
    }
}

impl AppendResponse {
    pub(crate) fn new(result: &AppendResult<Config>) -> AppendResponse {
        match result {
            Ok(_) => AppendResponse::default(),
            Err(AppendError::Conflict { .. }) => AppendResponse {
                conflict: true,
                ..AppendResponse::default()
            },
            Err(AppendError::HigherVote(vote)) => AppendResponse {
                higher: Some(Vote::new(vote)),
                ..AppendResponse::default()
            },
        }
    }

    pub(crate) fn of_receipt(at: LogPoint) -> AppendResponse {
        AppendResponse {
            received: Some(Point {
                term: at.term.0,
                version: at.version.0,
            }),
            ..AppendResponse::default()
        }
    }

    /// Returns the position up to which the follower has written, if this response is a receipt.
    pub(crate) fn receipt(&self) -> Result<Option<LogPoint>, Status> {
        let Some(received) = self.received else {
            return Ok(None);
        };
        Ok(Some(point::<Runtime>(&received.validate()?)))
    }

    /// Converts the response to a batch, whose entries follow `previous` and end with `last`.
    pub(crate) fn validate(
        self,
        previous: Option<LogId<Runtime>>,
        last: Option<LogId<Runtime>>,
    ) -> Result<AppendResult<Config>, Status> {
        if self.higher.is_some() {
            return Ok(Err(AppendError::HigherVote(Vote::validate(self.higher)?)));
        }
        if !self.conflict {
            return Ok(Ok(last));
        }
        match previous {
            Some(log_id) => Ok(Err(AppendError::Conflict { log_id, hint: None })),
            None => Err(Status::invalid_argument(
                "the follower reported a conflict at the start of the log",
            )),
        }
    }
}

impl VoteRequest {
    pub(crate) fn new(request: &raft::VoteRequest<Config>) -> VoteRequest {
        let last = request.last_log_id.as_ref().map(Point::new);
        VoteRequest {
            vote: Some(Vote::new(&request.vote)),
            last,
            transfer: request.leadership_transfer_from.is_some(),
        }
    }

    /// Converts the request for a voter that follows `leader`. A transfer is authorized by the one
    /// leader of the preceding term, so it does not end the lease of any other term.
    pub(crate) fn validate(self, leader: Option<u64>) -> Result<raft::VoteRequest<Config>, Status> {
        let vote = Vote::validate(self.vote)?;
        let leadership_transfer_from = if self.transfer
            && let Some(previous_term) = vote.leader_id.term.checked_sub(1)
            && let Some(leader) = leader
        {
            Some(openraft::Vote::new_committed(previous_term, leader))
        } else {
            None
        };
        Ok(raft::VoteRequest {
            vote,
            last_log_id: self.last.map(Point::validate).transpose()?,
            leadership_transfer_from,
        })
    }
}

impl VoteResponse {
    pub(crate) fn new(response: &raft::VoteResponse<Config>) -> VoteResponse {
        let last = response.last_log_id.as_ref().map(Point::new);
        VoteResponse {
            vote: Some(Vote::new(&response.vote)),
            granted: response.vote_granted,
            last,
        }
    }

    pub(crate) fn validate(self) -> Result<raft::VoteResponse<Config>, Status> {
        let last = self.last.map(Point::validate).transpose()?;
        Ok(raft::VoteResponse {
            vote: Vote::validate(self.vote)?,
            vote_granted: self.granted,
            last_log_id: last,
        })
    }

    /// Returns a response that contains only the responder's vote.
    pub(crate) fn of(vote: &VoteOf<Config>) -> VoteResponse {
        VoteResponse {
            vote: Some(Vote::new(vote)),
            ..VoteResponse::default()
        }
    }
}

impl TransferRequest {
    pub(crate) fn new(request: &TransferLeaderRequest<Config>) -> TransferRequest {
        let last = request.last_log_id().map(Point::new);
        TransferRequest {
            from: Some(Vote::new(request.from_leader())),
            to: *request.to_node_id(),
            last,
        }
    }

    pub(crate) fn validate(self) -> Result<TransferLeaderRequest<Config>, Status> {
        let last = self.last.map(Point::validate).transpose()?;
        Ok(TransferLeaderRequest::new(
            Vote::validate(self.from)?,
            self.to,
            last,
        ))
    }
}

impl SnapshotHeader {
    pub(crate) fn new(
        vote: &VoteOf<Config>,
        meta: &SnapshotMetaOf<Config>,
        empty: bool,
    ) -> SnapshotHeader {
        let membership = meta.last_membership.log_id().as_ref().map(|id| Entry {
            at: Some(Point::new(id)),
            bytes: membership::encode(meta.last_membership.membership()),
            length: None,
        });
        SnapshotHeader {
            vote: Some(Vote::new(vote)),
            last: meta.last_log_id.as_ref().map(Point::new),
            membership,
            empty,
            reused: Vec::new(),
        }
    }

    pub(crate) fn validate(self) -> Result<(VoteOf<Config>, SnapshotMetaOf<Config>), Status> {
        let last_membership = match self.membership {
            None => StoredMembershipOf::<Config>::default(),
            Some(Entry { at, bytes, .. }) => {
                let members = membership::decode(&bytes).ok_or_else(|| missing("membership"))?;
                let at = at.ok_or_else(|| missing("log position"))?.validate()?;
                StoredMembershipOf::<Config>::new(Some(at), members)
            }
        };
        let last_log_id = self.last.map(Point::validate).transpose()?;
        Ok((
            Vote::validate(self.vote)?,
            SnapshotMeta {
                last_log_id,
                last_membership,
            },
        ))
    }
}

#[cfg(test)]
mod tests {
    use maniac_base::{BranchId, PageNo};
    use maniac_log::{Form, NewEntry, Stored};

    use super::*;

    #[test]
    fn compressed_entries_round_trip_and_are_bounded() {
        let at = log_id::<Runtime>(LogPoint {
            term: Term(1),
            version: Version(1),
        });
        let copy = membership::entry(EntryKind::BranchRenamed, &[b'a'; 4000]);
        let sent = Entry::new(&EntryOf::<Config>::new(at, Payload(copy.clone())), true);

        assert!(sent.bytes.len() < 400);
        assert_eq!(
            Entry::validate_all(vec![sent.clone()]).unwrap(),
            [(at, copy)]
        );

        // An entry that expands beyond its declared length is refused.
        let understated = Entry {
            length: Some(100),
            ..sent.clone()
        };
        assert!(Entry::validate_all(vec![understated]).is_err());

        // So are entries that together expand beyond the size of a message.
        let error = Entry::validate_all(vec![sent; MAX_MESSAGE / 4000]).unwrap_err();
        assert!(error.message().contains("too large"), "{error}");
    }

    fn append_request(copy: EntryCopy) -> AppendEntriesRequest<Config> {
        let id = |version| {
            log_id::<Runtime>(LogPoint {
                term: Term(2),
                version: Version(version),
            })
        };
        AppendEntriesRequest {
            vote: openraft::Vote::new_committed(2, 3),
            prev_log_id: Some(id(7)),
            entries: vec![EntryOf::<Config>::new(id(8), Payload(copy))],
            leader_commit: Some(id(6)),
        }
    }

    #[test]
    fn a_heartbeat_keeps_its_encoding() {
        let mut request = append_request(membership::entry(EntryKind::Blank, &[]));
        request.entries.clear();
        let fields: [&[u8]; 3] = [
            &[10, 6, 8, 2, 16, 3, 24, 1],
            &[18, 4, 8, 2, 16, 7],
            &[34, 4, 8, 2, 16, 6],
        ];
        assert_eq!(
            AppendRequest::new(&request, false).encode_to_vec(),
            fields.concat()
        );
    }

    #[test]
    fn formatting_a_request_reveals_no_page_or_row_bytes() {
        let formatted = |byte: u8| {
            let bytes = [byte; 512];
            let new_entry = NewEntry {
                kind: EntryKind::Transaction,
                term: Term(0),
                branch: BranchId::MAIN,
                base: Version(7),
                page_size: 512,
                page_count: 1,
                pages: &[(PageNo(1), Stored::new(Form::Image, 512))],
                stored: Box::new(|_| Ok(bytes[..].into())),
                schema: &bytes,
                changeset: &bytes,
                derived: false,
                fast_forward: false,
                note: Default::default(),
            };
            let request = append_request(new_entry.copy(0).unwrap());
            format!("{request} {request:?} {0} {0:?}", request.entries[0])
        };
        assert_eq!(formatted(b'a'), formatted(b'b'));
    }
}
