//! Encodes the cluster membership, for log entries and the file `RAFT`. Sizes are in bytes.
//!
//! ```text
//!   n (4) | n x ( voter count (4), ids (8 each) )          n is 2 during joint consensus
//!   m (4) | m x ( id (8), address length (2), address )    voters and learners
//!   m x ( name length (2), name )                          only if any of them has a name
//! ```

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};

use maniac_log::{EntryCopy, EntryKind, NewEntry};
use openraft::Membership;

/// What the cluster's log records about a member, beside its id.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MemberRecord {
    /// The address at which the member last said that it runs, as `host:port`.
    pub address: String,
    /// Its name in the setting `members`, if it has that setting.
    pub name: Option<String>,
}

pub(crate) type Members = Membership<u64, MemberRecord>;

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
    for (id, record) in &nodes {
        out.extend(id.to_le_bytes());
        put_text(&mut out, &record.address);
    }
    if nodes.iter().any(|(_, record)| record.name.is_some()) {
        for (_, record) in &nodes {
            put_text(&mut out, record.name.as_deref().unwrap_or_default());
        }
    }
    out
}

fn put_text(out: &mut Vec<u8>, text: &str) {
    out.extend((text.len() as u16).to_le_bytes());
    out.extend(text.as_bytes());
}

/// Builds an entry without pages for Raft's own use. It inherits the previous entry's commit time.
pub(crate) fn entry(kind: EntryKind, note: &[u8]) -> EntryCopy {
    NewEntry::of_note(kind, Cow::Borrowed(note))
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
        let address = take_text(&mut bytes)?;
        nodes.insert(
            id,
            MemberRecord {
                address,
                name: None,
            },
        );
    }
    if !bytes.is_empty() {
        for record in nodes.values_mut() {
            let name = take_text(&mut bytes)?;
            record.name = (!name.is_empty()).then_some(name);
        }
    }

    if !bytes.is_empty() {
        return None;
    }
    // This fails unless every voter has an address.
    Membership::new(sets, nodes).ok()
}

fn take_text(bytes: &mut &[u8]) -> Option<String> {
    let length = u16::from_le_bytes(take(bytes)?);
    let (text, rest) = bytes.split_at_checked(length.into())?;
    *bytes = rest;
    String::from_utf8(text.to_vec()).ok()
}

fn take<const N: usize>(bytes: &mut &[u8]) -> Option<[u8; N]> {
    let (taken, rest) = bytes.split_first_chunk()?;
    *bytes = rest;
    Some(*taken)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn record(id: u64, name: Option<&str>) -> MemberRecord {
        MemberRecord {
            address: format!("node-{id}:5001"),
            name: name.map(String::from),
        }
    }

    #[test]
    fn some_members_may_have_names() {
        let nodes = BTreeMap::from([(1, record(1, None)), (2, record(2, Some("b")))]);
        let members = Membership::new(vec![[1, 2].into()], nodes).unwrap();
        let bytes = encode(&members);
        assert_eq!(decode(&bytes), Some(members));
        assert_eq!(decode(&bytes[..bytes.len() - 1]), None);
    }

    #[test]
    fn encoding_round_trips() {
        let members: [(Vec<BTreeSet<u64>>, &[u64]); 3] = [
            (vec![[1].into()], &[1]),
            (vec![[1, 2, 3].into()], &[1, 2, 3, 9]),
            (vec![[1, 2].into(), [2, u64::MAX].into()], &[1, 2, u64::MAX]),
        ];
        for (sets, ids) in members {
            let nodes: BTreeMap<_, _> = ids.iter().map(|id| (*id, record(*id, None))).collect();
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
