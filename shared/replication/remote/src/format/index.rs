//! The index object, which lists the checkpoints, older log pieces and garbage of a bucket.

use bytes::BufMut;
use maniac_base::{Version, with_checksum};

use super::codec::{DecodeError, FORMAT, TRUNCATED, encoding, open, pieces, put_pieces};
use super::fields::Fields;
use super::objects::{Archive, StoredCheckpoint, StoredPack, StoredPiece};

const INDEX: [u8; 4] = *b"MIDX";

/// The part of a bucket's metadata that changes rarely.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Index {
    /// A copy of the root's key file, in case the root is lost.
    pub key: Vec<u8>,
    /// The objects that store the oldest `checkpoints` and `pieces`. The index stores the rest.
    pub archives: Vec<Archive>,
    pub checkpoints: Vec<StoredCheckpoint>,
    pub pieces: Vec<StoredPiece>,
    /// The unreferenced objects: since when, in milliseconds since the Unix epoch, and their names.
    pub garbage: Vec<(i64, String)>,
}

impl Index {
    /// Returns the numbers of checkpoints and of pieces that are stored in archives.
    pub(crate) fn archived(&self) -> (usize, usize) {
        let sum = |count: fn(&Archive) -> usize| self.archives.iter().map(count).sum();
        (
            sum(|archive| archive.checkpoints),
            sum(|archive| archive.pieces),
        )
    }

    /// Encodes the index without its archived entries.
    pub(crate) fn encode(&self, store: u128) -> Vec<u8> {
        let (checkpoints, pieces) = self.archived();
        let mut out = INDEX.to_vec();
        out.put_u32_le(FORMAT);
        out.put_u128(store);
        out.put_u32_le((self.checkpoints.len() - checkpoints) as u32);
        for at in &self.checkpoints[checkpoints..] {
            out.put_u64_le(at.version.0);
            out.put_u64_le(at.time_ms as u64);
            out.put_u64_le(at.segment.0);
            out.put_u64_le(at.length);
            out.put_u64_le(at.checksum);
            out.put_u32_le(at.packs.len() as u32);
            for pack in &at.packs {
                out.put_u32_le(pack.number);
                out.put_u64_le(pack.length);
                out.put_u64_le(pack.checksum);
                out.put_u64_le(pack.mark);
                out.push(pack.encoding as u8);
            }
        }
        put_pieces(&mut out, &self.pieces[pieces..]);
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
            out.put_u32_le(archive.pieces as u32);
        }
        with_checksum(out)
    }

    /// Decodes the store id and the index, without its archived entries.
    pub(crate) fn decode(bytes: &[u8]) -> Result<(u128, Index), DecodeError> {
        let mut fields = open(bytes, INDEX)?;
        fields
            .id()
            .and_then(|store| Some((store, Index::read(&mut fields)?)))
            .ok_or(TRUNCATED)
    }

    fn read(fields: &mut Fields<'_>) -> Option<Index> {
        let count = fields.count(44)?;
        let checkpoints = (0..count).map(|_| {
            let version = Version(fields.u64()?);
            let time_ms = fields.u64()? as i64;
            let segment = Version(fields.u64()?);
            let length = fields.u64()?;
            let checksum = fields.u64()?;
            let count = fields.count(28)?;
            let packs = (0..count).map(|_| {
                let number = fields.u32()?;
                let length = fields.u64()?;
                let checksum = fields.u64()?;
                let mark = fields.u64()?;
                Some(StoredPack {
                    number,
                    length,
                    checksum,
                    mark,
                    encoding: encoding(fields)?,
                })
            });
            let packs = packs.collect::<Option<Vec<_>>>()?;
            Some(StoredCheckpoint {
                version,
                time_ms,
                segment,
                length,
                checksum,
                packs,
            })
        });
        let checkpoints = checkpoints.collect::<Option<Vec<_>>>()?;
        let pieces = pieces(fields)?;
        let count = fields.count(12)?;
        let garbage = (0..count).map(|_| {
            let since_ms = fields.u64()? as i64;
            let length = fields.u32()?;
            let name = String::from_utf8(fields.bytes(length as usize)?.to_vec()).ok()?;
            Some((since_ms, name))
        });
        let garbage = garbage.collect::<Option<Vec<_>>>()?;
        let length = fields.count(1)?;
        let key = fields.bytes(length)?.to_vec();
        let count = fields.count(16)?;
        let archives = (0..count).map(|_| {
            Some(Archive {
                checksum: fields.u64()?,
                checkpoints: fields.u32()? as usize,
                pieces: fields.u32()? as usize,
            })
        });
        Some(Index {
            key,
            archives: archives.collect::<Option<Vec<_>>>()?,
            checkpoints,
            pieces,
            garbage,
        })
    }
}
