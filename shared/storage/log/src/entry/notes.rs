//! Encodes notes: the metadata that is specific to each kind of entry.

use std::collections::BTreeMap;

use maniac_base::{BranchId, Version};

/// The byte that stands for [`TransactionNote::is_resync`].
const RESYNC: u8 = 1;
/// The first byte of a note that has [`TransactionNote::restored`].
const RESTORED: u8 = 2;
/// The first byte of a note that has [`TransactionNote::reused_ids`].
const REUSED_IDS: u8 = 3;

/// For some tables, the rowid from which on a transaction has deleted all rows that it began with.
/// Where its net changes show an update of such a row, a new row has taken the id.
pub type ReusedIds = BTreeMap<String, i64>;

/// The note of a `Transaction` entry. Absent fields take no space.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TransactionNote {
    /// The source branch (u32) and its version (u64), if the transaction is a merge.
    pub merged: Option<(BranchId, Version)>,
    /// True for a *resync*: the net effect of commits to a followed file that were not read one by
    /// one. It is stored as the byte 1, and excludes `merged` and `identity`.
    pub is_resync: bool,
    /// The earlier version (u64) of the same branch from which an undo or a reset takes the rows
    /// that it writes. It is stored after the byte 2, and excludes `merged` and `is_resync`.
    pub restored: Option<Version>,
    /// It is stored after the byte 3, and excludes `merged`, `is_resync` and `restored`.
    pub reused_ids: ReusedIds,
    /// The version (u64) of the checkpoint that holds the pages of a bulk transaction. It excludes
    /// `identity`.
    pub checkpoint: Option<Version>,
    /// In a cluster, a random id by which the proposer recognises its transaction.
    pub identity: Option<u128>,
}

impl TransactionNote {
    /// The length of `identity` in bytes.
    pub const IDENTITY: usize = 16;

    /// Returns the stored encoding.
    pub fn encode(&self) -> Vec<u8> {
        let mut out = Vec::new();
        if let Some((branch, version)) = self.merged {
            out.extend(branch.0.to_le_bytes());
            out.extend(version.0.to_le_bytes());
        }
        if self.is_resync {
            out.push(RESYNC);
        }
        if let Some(version) = self.restored {
            out.push(RESTORED);
            out.extend(version.0.to_le_bytes());
        }
        if !self.reused_ids.is_empty() {
            out.push(REUSED_IDS);
            encode_reused_ids(&self.reused_ids, &mut out);
        }
        if let Some(version) = self.checkpoint {
            out.extend(version.0.to_le_bytes());
        }
        if let Some(identity) = self.identity {
            out.extend(identity.to_le_bytes());
        }
        out
    }

    /// Decodes a note. Returns `None` if it is malformed.
    pub fn decode(note: &[u8]) -> Option<TransactionNote> {
        // Only the notes of a restored version, of reused ids and of a resync have an odd length,
        // so the first byte distinguishes them.
        if note.len() % 2 == 1 && note[0] == REUSED_IDS {
            let (reused_ids, rest) = decode_reused_ids(&note[1..])?;
            return Some(TransactionNote {
                reused_ids,
                ..TransactionNote::decode(rest)?
            });
        }
        if note.len() % 2 == 1 && note[0] == RESTORED {
            let (version, rest) = note[1..].split_first_chunk()?;
            return Some(TransactionNote {
                restored: Some(Version(u64::from_le_bytes(*version))),
                ..TransactionNote::decode(rest)?
            });
        }

        // The other fields have no tags. Their sizes make the length of each combination unique:
        // 1 for a resync, 8 for a checkpoint, 12 for a merge and 16 for an identity.
        let (merged, identity) = match note.len() {
            // The note is empty, or has only a merge.
            0 | 12 => (note, None),
            1 if note == [RESYNC] => {
                return Some(TransactionNote {
                    is_resync: true,
                    ..TransactionNote::default()
                });
            }
            // A checkpoint comes last, alone or after a resync or a merge.
            8 | 9 | 20 => {
                let (rest, version) = note.split_last_chunk()?;
                let checkpoint = Some(Version(u64::from_le_bytes(*version)));
                return Some(TransactionNote {
                    checkpoint,
                    ..TransactionNote::decode(rest)?
                });
            }
            // An identity comes last, alone or after a merge.
            16 | 28 => {
                let (merged, identity) = note.split_last_chunk()?;
                (merged, Some(u128::from_le_bytes(*identity)))
            }
            _ => return None,
        };
        Some(TransactionNote {
            merged: decode_merged(merged),
            identity,
            ..TransactionNote::default()
        })
    }
}

/// Appends the number of tables (u32), and for each its rowid (i64), the length of its name (u32)
/// and that name. A zero pads each name to an even length.
fn encode_reused_ids(reused_ids: &ReusedIds, out: &mut Vec<u8>) {
    out.extend((reused_ids.len() as u32).to_le_bytes());
    for (table, rowid) in reused_ids {
        out.extend(rowid.to_le_bytes());
        out.extend((table.len() as u32).to_le_bytes());
        out.extend(table.as_bytes());
        out.resize(out.len() + table.len() % 2, 0);
    }
}

/// Decodes what `encode_reused_ids` has written, and returns the bytes that follow it too.
fn decode_reused_ids(field: &[u8]) -> Option<(ReusedIds, &[u8])> {
    let (count, mut rest) = field.split_first_chunk()?;
    let mut reused_ids = ReusedIds::new();
    for _ in 0..u32::from_le_bytes(*count) {
        let (rowid, after_rowid) = rest.split_first_chunk()?;
        let (length, after_length) = after_rowid.split_first_chunk()?;
        let length = u32::from_le_bytes(*length) as usize;
        let (padded, after_name) = after_length.split_at_checked(length.next_multiple_of(2))?;
        let table = std::str::from_utf8(&padded[..length]).ok()?;
        reused_ids.insert(table.to_owned(), i64::from_le_bytes(*rowid));
        rest = after_name;
    }
    Some((reused_ids, rest))
}

/// Decodes [`TransactionNote::merged`]. Returns `None` for an empty field.
fn decode_merged(field: &[u8]) -> Option<(BranchId, Version)> {
    let (branch, version) = field.split_first_chunk::<4>()?;
    let branch = BranchId(u32::from_le_bytes(*branch));
    let version = Version(u64::from_le_bytes(version.try_into().ok()?));
    Some((branch, version))
}

/// The note of a `BranchCreated` entry: parent (u32), fork version (u64), name (UTF-8).
pub struct BranchNote {
    /// The branch that was forked.
    pub parent: BranchId,
    /// The version at which it was forked.
    pub fork: Version,
    /// The name of the new branch.
    pub name: String,
}

impl BranchNote {
    /// Returns the stored encoding.
    pub fn encode(&self) -> Vec<u8> {
        let mut out = self.parent.0.to_le_bytes().to_vec();
        out.extend_from_slice(&self.fork.0.to_le_bytes());
        out.extend_from_slice(self.name.as_bytes());
        out
    }

    /// Decodes a note. Returns `None` if it is malformed.
    pub fn decode(note: &[u8]) -> Option<BranchNote> {
        let (parent, rest) = note.split_first_chunk::<4>()?;
        let (fork, name) = rest.split_first_chunk::<8>()?;
        Some(BranchNote {
            parent: BranchId(u32::from_le_bytes(*parent)),
            fork: Version(u64::from_le_bytes(*fork)),
            name: String::from_utf8(name.to_vec()).ok()?,
        })
    }
}

/// The note of a `Tagged` entry: version (u64), name (UTF-8).
pub struct TagNote {
    /// The tagged version.
    pub version: Version,
    /// The name of the tag.
    pub name: String,
}

impl TagNote {
    /// Returns the stored encoding.
    pub fn encode(&self) -> Vec<u8> {
        [&self.version.0.to_le_bytes(), self.name.as_bytes()].concat()
    }

    /// Decodes a note. Returns `None` if it is malformed.
    pub fn decode(note: &[u8]) -> Option<TagNote> {
        let (version, name) = note.split_first_chunk::<8>()?;
        let name = String::from_utf8(name.to_vec()).ok()?;
        Some(TagNote {
            version: Version(u64::from_le_bytes(*version)),
            name,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_restored_version_is_read_back_beside_the_other_fields() {
        for (checkpoint, identity) in [(None, None), (Some(Version(9)), None), (None, Some(7))] {
            let note = TransactionNote {
                restored: Some(Version(2)),
                checkpoint,
                identity,
                ..TransactionNote::default()
            };
            assert_eq!(TransactionNote::decode(&note.encode()), Some(note));
        }
    }

    #[test]
    fn reused_ids_are_read_back_beside_the_other_fields() {
        for (checkpoint, identity) in [(None, None), (Some(Version(9)), None), (None, Some(7))] {
            let note = TransactionNote {
                reused_ids: ReusedIds::from([("users".into(), 2), ("clés".into(), -1)]),
                checkpoint,
                identity,
                ..TransactionNote::default()
            };
            assert_eq!(TransactionNote::decode(&note.encode()), Some(note));
        }
    }
}
