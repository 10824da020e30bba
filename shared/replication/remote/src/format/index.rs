//! The index object, which lists the checkpoints, older log slices and garbage of a bucket.

use bytes::BufMut;
use maniac_base::{Version, with_checksum};

use super::codec::{DecodeError, FORMAT, TRUNCATED, encoding, open, put_slices, slices};
use super::fields::Fields;
use super::objects::{Archive, StoredCheckpoint, StoredPack, StoredSlice};

const INDEX: [u8; 4] = *b"MIDX";

// Lower bounds on the sizes of encoded entries. A count is checked against them before it is used.
const MIN_CHECKPOINT_BYTES: usize = 44;
const MIN_PACK_BYTES: usize = 28;
const MIN_GARBAGE_BYTES: usize = 12;
const ARCHIVE_BYTES: usize = 16;

/// The part of a bucket's metadata that changes rarely.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Index {
    /// A copy of the root's key file, in case the root is lost.
    pub key: Vec<u8>,
    /// The objects that store the oldest `checkpoints` and `slices`. The index stores the rest.
    pub archives: Vec<Archive>,
    pub checkpoints: Vec<StoredCheckpoint>,
    pub slices: Vec<StoredSlice>,
    /// The unreferenced objects: since when, in milliseconds since the Unix epoch, and their names.
    pub garbage: Vec<(i64, String)>,
}

impl Index {
    /// Returns the numbers of checkpoints and of slices that are stored in archives.
    pub(crate) fn archived(&self) -> (usize, usize) {
        let sum = |count: fn(&Archive) -> usize| self.archives.iter().map(count).sum();
        (
            sum(|archive| archive.checkpoints),
            sum(|archive| archive.slices),
        )
    }

    /// Encodes the index without its archived entries.
    pub(crate) fn encode(&self, store: u128) -> Vec<u8> {
        let (archived_checkpoints, archived_slices) = self.archived();
        let mut out = INDEX.to_vec();
        out.put_u32_le(FORMAT);
        out.put_u128(store);

        out.put_u32_le((self.checkpoints.len() - archived_checkpoints) as u32);
        for checkpoint in &self.checkpoints[archived_checkpoints..] {
            out.put_u64_le(checkpoint.version.0);
            out.put_u64_le(checkpoint.time_ms as u64);
            out.put_u64_le(checkpoint.segment.0);
            out.put_u64_le(checkpoint.length);
            out.put_u64_le(checkpoint.checksum);
            out.put_u32_le(checkpoint.packs.len() as u32);
            for pack in &checkpoint.packs {
                out.put_u32_le(pack.number);
                out.put_u64_le(pack.length);
                out.put_u64_le(pack.checksum);
                out.put_u64_le(pack.fingerprint);
                out.push(pack.encoding as u8);
            }
        }

        put_slices(&mut out, &self.slices[archived_slices..]);

        out.put_u32_le(self.garbage.len() as u32);
        for (since_ms, name) in &self.garbage {
            out.put_u64_le(*since_ms as u64);
            out.put_u32_le(name.len() as u32);
            out.extend_from_slice(name.as_bytes());
        }

        out.put_u32_le(self.key.len() as u32);
        out.extend_from_slice(&self.key);

        out.put_u32_le(self.archives.len() as u32);
        for archive in &self.archives {
            out.put_u64_le(archive.checksum);
            out.put_u32_le(archive.checkpoints as u32);
            out.put_u32_le(archive.slices as u32);
        }
        with_checksum(out)
    }

    /// Decodes the store id and the index, without its archived entries.
    pub(crate) fn decode(bytes: &[u8]) -> Result<(u128, Index), DecodeError> {
        let mut fields = open(bytes, INDEX)?;
        let store = fields.id().ok_or(TRUNCATED)?;
        let index = Index::read(&mut fields).ok_or(TRUNCATED)?;
        Ok((store, index))
    }

    /// Reads the fields that follow the store id. Returns `None` if they are truncated or invalid.
    fn read(fields: &mut Fields<'_>) -> Option<Index> {
        let checkpoints = read_list(fields, MIN_CHECKPOINT_BYTES, read_checkpoint)?;
        let slices = slices(fields)?;
        let garbage = read_list(fields, MIN_GARBAGE_BYTES, read_garbage)?;
        // The key file is a list of items of one byte each.
        let key_length = fields.count(1)?;
        let key = fields.bytes(key_length)?.to_vec();
        let archives = read_list(fields, ARCHIVE_BYTES, read_archive)?;
        Some(Index {
            key,
            archives,
            checkpoints,
            slices,
            garbage,
        })
    }
}

/// Reads a count, and then that many entries of at least `min_bytes` each.
fn read_list<T>(
    fields: &mut Fields<'_>,
    min_bytes: usize,
    read_entry: fn(&mut Fields<'_>) -> Option<T>,
) -> Option<Vec<T>> {
    let count = fields.count(min_bytes)?;
    (0..count).map(|_| read_entry(fields)).collect()
}

fn read_checkpoint(fields: &mut Fields<'_>) -> Option<StoredCheckpoint> {
    Some(StoredCheckpoint {
        version: Version(fields.u64()?),
        time_ms: fields.u64()? as i64,
        segment: Version(fields.u64()?),
        length: fields.u64()?,
        checksum: fields.u64()?,
        packs: read_list(fields, MIN_PACK_BYTES, read_pack)?,
    })
}

fn read_pack(fields: &mut Fields<'_>) -> Option<StoredPack> {
    Some(StoredPack {
        number: fields.u32()?,
        length: fields.u64()?,
        checksum: fields.u64()?,
        fingerprint: fields.u64()?,
        encoding: encoding(fields)?,
    })
}

fn read_garbage(fields: &mut Fields<'_>) -> Option<(i64, String)> {
    let since_ms = fields.u64()? as i64;
    let length = fields.u32()?;
    let name = String::from_utf8(fields.bytes(length as usize)?.to_vec()).ok()?;
    Some((since_ms, name))
}

fn read_archive(fields: &mut Fields<'_>) -> Option<Archive> {
    Some(Archive {
        checksum: fields.u64()?,
        checkpoints: fields.u32()? as usize,
        slices: fields.u32()? as usize,
    })
}
