//! The file `RAFT`, which marks a log as part of a cluster and holds the node's persistent state.

use std::path::{Path, PathBuf};

use maniac_base::{LittleEndian, StoreId, Term, Version, verify_file, with_checksum};
use maniac_disk::{Disk, read_whole, replace_whole};

use crate::error::LogError;
use crate::segment::sync_dir;

const MAX_BYTES: u64 = 16 << 20;
const MAGIC: [u8; 4] = *b"MRFT";
const FORMAT: u32 = 2;
/// Flag: there is a vote.
const VOTED: u8 = 1;
/// Flag: a quorum granted the same vote.
const ELECTED: u8 = 2;
/// Flag: the log has been purged.
const PURGED: u8 = 4;
/// Flag: a membership has been applied.
const APPLIED: u8 = 8;
/// Flag: the installation of another node's checkpoint has begun.
const ADOPTED: u8 = 16;
/// Flag: that checkpoint came with a membership.
const ADOPTED_MEMBERSHIP: u8 = 32;
/// Flag: the node is to join a cluster.
const JOINS: u8 = 64;

/// Offsets in the file.
mod at {
    pub(crate) const MAGIC: usize = 0;
    pub(crate) const FORMAT: usize = 4;
    pub(crate) const STORE: usize = 8;
    pub(crate) const VOTE: usize = 24;
    pub(crate) const FLAGS: usize = 40;
    pub(crate) const CLUSTER: usize = 44;
    pub(crate) const PURGED: usize = 48;
    pub(crate) const MEMBERSHIP: usize = 64;
    pub(crate) const ADOPTED: usize = 80;
    pub(crate) const ADOPTED_MEMBERSHIP: usize = 96;
    pub(crate) const LENGTHS: usize = 112;
    /// Both memberships; a checksum of everything before follows them.
    pub(crate) const NODES: usize = 120;
}

/// The id of an entry in a Raft log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LogPoint {
    /// The term of the entry.
    pub term: Term,
    /// The version of the entry.
    pub version: Version,
}

/// The vote that this node has cast.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Ballot {
    /// The term of the election.
    pub term: Term,
    /// The id of the candidate.
    pub node: u64,
    /// True if the candidate is known to have won.
    pub elected: bool,
}

/// The set of the cluster's nodes, in an encoding that the Raft crate defines, with the id of the
/// entry that established it.
pub type MembershipAt = (LogPoint, Vec<u8>);

/// The persistent Raft state of a node, apart from its entries.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ReplicaState {
    /// The latest vote.
    pub vote: Option<Ballot>,
    /// The last entry that Raft has purged. The files remain until retention allows their removal.
    pub purged: Option<LogPoint>,
    /// The newest committed membership. Its entry is on disk.
    pub membership: Option<MembershipAt>,
    /// The newest checkpoint from another node whose installation has begun.
    pub adopted: Option<Adopted>,
    /// True if the node was started to join a cluster. It has no membership until it is admitted.
    pub joins: bool,
    /// Distinguishes clusters of the same store, such as one that was started from a backup.
    pub cluster: u32,
}

/// A checkpoint received from another node, as a Raft snapshot.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Adopted {
    /// The last entry that it covers.
    pub last: LogPoint,
    /// The membership as of that entry.
    pub membership: Option<MembershipAt>,
}

fn path_of(store: &Path) -> PathBuf {
    store.join("RAFT")
}

/// Returns the path of the empty file that marks a store which waits to become a member.
pub(crate) fn joining_path(store: &Path) -> PathBuf {
    store.join("JOINING")
}

/// Returns the path of the empty file that marks a store with data from outside its cluster.
pub(crate) fn fenced_path(store: &Path) -> PathBuf {
    store.join("FENCED")
}

impl ReplicaState {
    pub(crate) fn is_at(disk: &dyn Disk, store: &Path) -> bool {
        disk.stat(&path_of(store)).is_ok()
    }

    /// Reads `RAFT`. Returns `None` if the file does not exist.
    pub(crate) fn read(
        disk: &dyn Disk,
        store: &Path,
        id: StoreId,
    ) -> Result<Option<ReplicaState>, LogError> {
        let path = path_of(store);
        match read_whole(disk, &path, MAX_BYTES) {
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(LogError::io(&path, "read")(error)),
            Ok(bytes) => ReplicaState::decode(&bytes, id, &path).map(Some),
        }
    }

    /// Decodes the file of the store `id`. `path` is for error messages.
    fn decode(bytes: &[u8], id: StoreId, path: &Path) -> Result<ReplicaState, LogError> {
        let corrupt = |offset: usize, reason: &str| LogError::corrupt(path, offset as u64, reason);
        let point = |at: usize| LogPoint {
            term: Term(bytes.u64_at(at)),
            version: Version(bytes.u64_at(at + 8)),
        };
        // This checks the magic, the format, the minimum length and the checksum, and strips the
        // last.
        let end = verify_file(bytes, MAGIC, FORMAT..=FORMAT, at::NODES)
            .map_err(LogError::unreadable(path))?
            .len();
        // The two memberships follow the fixed fields, and `LENGTHS` has the length of each.
        let adopted_start = at::NODES + bytes.u32_at(at::LENGTHS) as usize;
        if adopted_start + bytes.u32_at(at::LENGTHS + 4) as usize != end {
            return Err(corrupt(at::LENGTHS, "its length does not match its header"));
        }
        if bytes[at::STORE..][..16] != id.0.to_be_bytes() {
            return Err(corrupt(at::STORE, "the file belongs to another store"));
        }

        let has = |flag: u8| bytes[at::FLAGS] & flag != 0;
        let vote = Ballot {
            term: Term(bytes.u64_at(at::VOTE)),
            node: bytes.u64_at(at::VOTE + 8),
            elected: has(ELECTED),
        };
        Ok(ReplicaState {
            vote: has(VOTED).then_some(vote),
            purged: has(PURGED).then(|| point(at::PURGED)),
            membership: has(APPLIED).then(|| {
                (
                    point(at::MEMBERSHIP),
                    bytes[at::NODES..adopted_start].to_vec(),
                )
            }),
            // This is the newest checkpoint from another node whose installation has begun.
            adopted: has(ADOPTED).then(|| Adopted {
                last: point(at::ADOPTED),
                membership: has(ADOPTED_MEMBERSHIP).then(|| {
                    (
                        point(at::ADOPTED_MEMBERSHIP),
                        bytes[adopted_start..end].to_vec(),
                    )
                }),
            }),
            // The node was started to join a cluster, and has no membership until it is admitted.
            joins: has(JOINS),
            // This number distinguishes clusters of one store, such as one founded from a backup.
            cluster: bytes.u32_at(at::CLUSTER),
        })
    }

    /// Encodes the fixed fields at the offsets of `at`, and then both memberships and a checksum. A
    /// flag says which optional fields are present.
    fn encode(&self, id: StoreId) -> Vec<u8> {
        let adopted = self
            .adopted
            .as_ref()
            .and_then(|adopted| adopted.membership.as_ref());
        let memberships = [self.membership.as_ref(), adopted];
        let nodes = memberships.map(|membership| membership.map_or(&[][..], |(_, nodes)| nodes));

        let mut out = vec![0; at::NODES];
        let mut put = |at: usize, bytes: &[u8]| out[at..at + bytes.len()].copy_from_slice(bytes);
        put(at::MAGIC, &MAGIC);
        put(at::FORMAT, &FORMAT.to_le_bytes());
        put(at::STORE, &id.0.to_be_bytes());
        put(at::CLUSTER, &self.cluster.to_le_bytes());
        let mut flags = if self.joins { JOINS } else { 0 };
        if let Some(vote) = self.vote {
            flags |= VOTED;
            if vote.elected {
                flags |= ELECTED;
            }
            put(at::VOTE, &vote.term.0.to_le_bytes());
            put(at::VOTE + 8, &vote.node.to_le_bytes());
        }
        let [membership, adopted_membership] =
            memberships.map(|membership| membership.map(|(point, _)| *point));
        for (point, flag, at) in [
            (self.purged, PURGED, at::PURGED),
            (membership, APPLIED, at::MEMBERSHIP),
            (
                self.adopted.as_ref().map(|adopted| adopted.last),
                ADOPTED,
                at::ADOPTED,
            ),
            (
                adopted_membership,
                ADOPTED_MEMBERSHIP,
                at::ADOPTED_MEMBERSHIP,
            ),
        ] {
            if let Some(LogPoint { term, version }) = point {
                flags |= flag;
                put(at, &term.0.to_le_bytes());
                put(at + 8, &version.0.to_le_bytes());
            }
        }
        put(at::FLAGS, &[flags]);
        put(at::LENGTHS, &(nodes[0].len() as u32).to_le_bytes());
        put(at::LENGTHS + 4, &(nodes[1].len() as u32).to_le_bytes());
        out.extend(nodes.concat());
        with_checksum(out)
    }

    /// Replaces `RAFT` atomically and durably.
    pub(crate) fn write(&self, disk: &dyn Disk, store: &Path, id: StoreId) -> Result<(), LogError> {
        let path = path_of(store);
        let bytes = self.encode(id);
        let written = replace_whole(disk, &path, |file| {
            file.write_all_at(&bytes, 0)?;
            file.sync_all()
        });
        written.map_err(LogError::io(&path, "write"))?;
        sync_dir(disk, store)
    }
}
