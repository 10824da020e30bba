//! Encodes the cluster membership, for log entries and the file `RAFT`. Sizes are in bytes.
//!
//! ```text
//!   n (4) | n x ( voter count (4), ids (8 each) )          n is 2 during joint consensus
//!   m (4) | m x ( id (8), address length (2), address )    voters and learners
//! ```
//!
//! *Joint consensus* is the phase of a membership change that has both the old and the new voters.
//! A *learner* receives entries, but does not vote.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};

use maniac_log::{Draft, EntryCopy, EntryKind};
use openraft::Membership;

/// A node's address, as `host:port`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Address(pub String);

pub(crate) type Members = Membership<u64, Address>;

pub(crate) fn encode(members: &Members) -> Vec<u8> {
    let mut out = Vec::new();
    let count = |count: usize| (count as u32).to_le_bytes();
    let sets = members.get_joint_config();
    out.extend(count(sets.len()));
    for set in sets {
        out.extend(count(set.len()));
        for id in set.iter() {
            out.extend(id.to_le_bytes());
        }
    }

    let nodes: Vec<_> = members.nodes().collect();
    out.extend(count(nodes.len()));
    for (id, Address(address)) in nodes {
        out.extend(id.to_le_bytes());
        out.extend((address.len() as u16).to_le_bytes());
        out.extend(address.as_bytes());
    }
    out
}

/// Builds an entry without pages for Raft's own use. It inherits the previous entry's commit time.
pub(crate) fn entry(kind: EntryKind, note: &[u8]) -> EntryCopy {
    Draft::of_note(kind, Cow::Borrowed(note))
        .copy(0)
        .expect("encoding an entry without pages cannot fail")
}

/// Returns `None` if the bytes are not a valid membership.
pub(crate) fn decode(mut bytes: &[u8]) -> Option<Members> {
    let mut sets = Vec::new();
    let set_count = u32::from_le_bytes(take(&mut bytes)?);
    for _ in 0..set_count {
        let voter_count = u32::from_le_bytes(take(&mut bytes)?);
        let mut voters = BTreeSet::new();
        for _ in 0..voter_count {
            voters.insert(u64::from_le_bytes(take(&mut bytes)?));
        }
        sets.push(voters);
    }

    let mut nodes = BTreeMap::new();
    let node_count = u32::from_le_bytes(take(&mut bytes)?);
    for _ in 0..node_count {
        let id = u64::from_le_bytes(take(&mut bytes)?);
        let length = u16::from_le_bytes(take(&mut bytes)?);
        let (address, rest) = bytes.split_at_checked(length.into())?;
        nodes.insert(id, Address(String::from_utf8(address.to_vec()).ok()?));
        bytes = rest;
    }

    if !bytes.is_empty() {
        return None;
    }
    // This fails unless every voter has an address.
    Membership::new(sets, nodes).ok()
}

fn take<const N: usize>(bytes: &mut &[u8]) -> Option<[u8; N]> {
    let (taken, rest) = bytes.split_first_chunk()?;
    *bytes = rest;
    Some(*taken)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn encoding_round_trips() {
        let members: [(Vec<BTreeSet<u64>>, &[u64]); 3] = [
            (vec![[1].into()], &[1]),
            (vec![[1, 2, 3].into()], &[1, 2, 3, 9]),
            (vec![[1, 2].into(), [2, u64::MAX].into()], &[1, 2, u64::MAX]),
        ];
        for (sets, ids) in members {
            let nodes: BTreeMap<u64, Address> = ids
                .iter()
                .map(|id| (*id, Address(format!("node-{id}:5001"))))
                .collect();
            let members = Membership::new(sets, nodes).unwrap();
            let bytes = encode(&members);
            assert_eq!(decode(&bytes), Some(members));
            // Truncated input and trailing bytes are rejected.
            for length in 0..bytes.len() {
                assert_eq!(decode(&bytes[..length]), None, "{length} bytes");
            }
            assert_eq!(decode(&[&bytes[..], &[0]].concat()), None);
        }
        assert_eq!(decode(&[0xFF; 64]), None);
    }
}
