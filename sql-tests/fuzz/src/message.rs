//! What nodes of a cluster say to each other.

use std::borrow::Cow;

use maniac_base::{BranchId, Term, Version};
use maniac_log::{EntryKind, NewEntry};

use crate::edit::Input;

/// Two sets of voters, and an address for each of them.
const NODES: &[u8] = b"\x02\0\0\0\
    \x02\0\0\0\x01\0\0\0\0\0\0\0\x02\0\0\0\0\0\0\0\
    \x01\0\0\0\x02\0\0\0\0\0\0\0\
    \x02\0\0\0\x01\0\0\0\0\0\0\0\x03\0a:1\x02\0\0\0\0\0\0\0\x03\0b:2";

/// A message, raw or made by editing a valid one.
pub fn message(data: &[u8]) {
    let Some((first, rest)) = data.split_first() else {
        return;
    };
    let mut nodes = NODES.to_vec();
    let bytes = match first % 4 {
        0 => rest.to_vec(),
        // The entry is whole, and what it says may not be.
        1 => {
            Input(rest).apply(&mut nodes);
            append(&entry(&nodes))
        }
        _ => {
            let mut bytes = append(&entry(&nodes));
            Input(rest).apply(&mut bytes);
            bytes
        }
    };
    maniac_raft::fuzz_messages(&bytes);
}

/// Encodes a membership entry with this note.
fn entry(note: &[u8]) -> Vec<u8> {
    let new_entry = NewEntry {
        kind: EntryKind::Membership,
        term: Term(1),
        branch: BranchId::MAIN,
        base: Version(0),
        page_size: 0,
        page_count: 0,
        pages: &[],
        stored: Box::new(|_| unreachable!("an entry without pages")),
        schema: &[],
        changeset: &[],
        derived: false,
        fast_forward: false,
        note: Cow::Borrowed(note),
    };
    new_entry
        .copy(0)
        .expect("nothing of it can fail")
        .bytes()
        .to_vec()
}

/// A leader's request that has the entry: vote, the previous entry, entries, and what is committed.
fn append(entry: &[u8]) -> Vec<u8> {
    let point = |version| [1 << 3, 1, 2 << 3, version];
    let vote = [1 << 3, 1, 2 << 3, 1, 3 << 3, 1];
    let sent = [field(1, &point(2)), field(2, entry)].concat();
    [
        field(1, &vote),
        field(2, &point(1)),
        field(3, &sent),
        field(4, &point(1)),
    ]
    .concat()
}

/// A field of a protocol buffer that has a length.
fn field(number: u8, bytes: &[u8]) -> Vec<u8> {
    let mut out = vec![number << 3 | 2];
    let mut length = bytes.len();
    while length > 127 {
        out.push(length as u8 | 128);
        length >>= 7;
    }
    out.push(length as u8);
    out.extend_from_slice(bytes);
    out
}
