//! What says what a bucket has: the root, which is the only object that ever changes, and the index that it names. See
//! docs/format.md.

use maniac_base::{Version, checksum};
use maniac_store::{LogPiece, LogPlace};

use crate::fields::{Fields, Put};

/// The format that this build writes, and the highest one that it reads.
pub const FORMAT: u32 = 2;
const ROOT: [u8; 4] = *b"MRMT";
const INDEX: [u8; 4] = *b"MIDX";

/// The name of the root.
pub const ROOT_NAME: &str = "root";

/// A piece of the log that is an object.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StoredPiece {
    pub piece: LogPiece,
    pub checksum: u64,
}

impl StoredPiece {
    pub fn name(&self) -> String {
        let LogPiece { segment, start, .. } = self.piece;
        format!("log/{:016x}/{start:016x}-{:016x}", segment.0, self.checksum)
    }
}

/// A pack that is an object.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StoredPack {
    pub number: u32,
    pub length: u64,
    pub checksum: u64,
    /// By which its writer knows the file again without reading it: see `LocalFile::mark`. Or `FOREIGN`.
    pub mark: u64,
}

/// The mark of a pack that is not one of the writer's own: another node has made it, or it builds on those.
pub const FOREIGN: u64 = 0;

impl StoredPack {
    pub fn name(&self) -> String {
        format!("chunks/{:08x}-{:016x}.pack", self.number, self.checksum)
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StoredCheckpoint {
    pub version: Version,
    pub time_ms: i64,
    /// First version of the segment that the log goes on in.
    pub segment: Version,
    /// Of the manifest: its bytes, and the checksum that it ends with.
    pub length: u64,
    pub checksum: u64,
    pub packs: Vec<StoredPack>,
}

impl StoredCheckpoint {
    pub fn name(&self) -> String {
        format!("catalog/{:016x}-{:016x}.manifest", self.version.0, self.checksum)
    }
}

/// An object that has old checkpoints and pieces in the form of an index, so that they are not written again with each one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Archive {
    /// The checksum that it ends with.
    pub checksum: u64,
    /// How many of them have not expired: its last ones.
    pub checkpoints: usize,
    pub pieces: usize,
}

impl Archive {
    pub fn name(&self) -> String {
        format!("archive/{:016x}", self.checksum)
    }
}

/// What changes seldom.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Index {
    /// As the root had it, for when that is lost.
    pub key: Vec<u8>,
    /// Where the first of the checkpoints and pieces are written down. The index's own object has the rest.
    pub archives: Vec<Archive>,
    pub checkpoints: Vec<StoredCheckpoint>,
    pub pieces: Vec<StoredPiece>,
    /// Names of objects that nothing refers to any more, and since when: milliseconds since 1970-01-01 UTC.
    pub garbage: Vec<(i64, String)>,
}

/// What changes with every upload.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Root {
    pub store: u128,
    /// The directory that writes here.
    pub writer: u128,
    /// How many roots there have been.
    pub number: u64,
    pub written_ms: i64,
    /// Where the log ends here, and the time of its newest entry.
    pub end: LogPlace,
    pub time_ms: i64,
    /// The last eight bytes of that entry, by which another history is noticed.
    pub last: [u8; 8],
    /// The index: the number of the root that it was first written for, and its checksum.
    pub index: Option<(u64, u64)>,
    /// The file `KEY` of an encrypted store.
    pub key: Vec<u8>,
    /// Behind those of the index.
    pub pieces: Vec<StoredPiece>,
    /// The end of the log, while it is short: a piece and its bytes.
    pub tail: Option<(LogPiece, Vec<u8>)>,
}

pub fn index_name((number, checksum): (u64, u64)) -> String {
    format!("index/{number:016x}-{checksum:016x}")
}

pub fn is_index(name: &str) -> bool {
    name.starts_with("index/")
}

/// By which a root, index or manifest is told from others: the checksum that it ends with. That of all its bytes would be the
/// same for each of them.
pub fn own_checksum(bytes: &[u8]) -> u64 {
    bytes.last_chunk().map_or(0, |sum| u64::from_le_bytes(*sum))
}

/// Why bytes are no root or index.
#[derive(Debug, PartialEq, Eq)]
pub enum Unreadable {
    NewerFormat(u32),
    Damaged(&'static str),
}

const CUT: Unreadable = Unreadable::Damaged("it ends too early");

/// The format, and the fields between that and the checksum.
fn open(bytes: &[u8], magic: [u8; 4]) -> Result<(u32, Fields<'_>), Unreadable> {
    let mut fields = Fields(bytes);
    if fields.bytes(4) != Some(&magic) {
        return Err(Unreadable::Damaged("it does not start as it should"));
    }
    // The format comes before the checksum: a newer one may keep its checksum elsewhere.
    let format = match fields.u32().ok_or(CUT)? {
        0 => return Err(Unreadable::Damaged("it has no format")),
        found if found > FORMAT => return Err(Unreadable::NewerFormat(found)),
        found => found,
    };
    let (body, sum) = bytes.split_last_chunk::<8>().ok_or(CUT)?;
    if checksum(body) != u64::from_le_bytes(*sum) {
        return Err(Unreadable::Damaged("it does not match its checksum"));
    }
    Ok((format, Fields(body.get(8..).ok_or(CUT)?)))
}

fn seal(mut out: Vec<u8>) -> Vec<u8> {
    let sum = checksum(&out);
    out.u64(sum);
    out
}

const PIECE: usize = 40;

fn put_piece(out: &mut Vec<u8>, piece: &LogPiece) {
    out.u64(piece.segment.0);
    out.u64(piece.start);
    out.u64(piece.end);
    out.u64(piece.last.0);
    out.u64(piece.time_ms as u64);
}

fn piece(fields: &mut Fields<'_>) -> Option<LogPiece> {
    let (segment, start, end) = (Version(fields.u64()?), fields.u64()?, fields.u64()?);
    let (last, time_ms) = (Version(fields.u64()?), fields.u64()? as i64);
    (start < end).then_some(LogPiece { segment, start, end, last, time_ms })
}

fn put_pieces(out: &mut Vec<u8>, pieces: &[StoredPiece]) {
    out.u32(pieces.len() as u32);
    for stored in pieces {
        put_piece(out, &stored.piece);
        out.u64(stored.checksum);
    }
}

fn pieces(fields: &mut Fields<'_>) -> Option<Vec<StoredPiece>> {
    let count = fields.count(PIECE + 8)?;
    (0..count).map(|_| Some(StoredPiece { piece: piece(fields)?, checksum: fields.u64()? })).collect()
}

impl Index {
    /// How many checkpoints and pieces the archives have.
    pub fn archived(&self) -> (usize, usize) {
        let sum = |count: fn(&Archive) -> usize| self.archives.iter().map(count).sum();
        (sum(|archive| archive.checkpoints), sum(|archive| archive.pieces))
    }

    /// Without what is in the archives.
    pub fn encode(&self, store: u128) -> Vec<u8> {
        let (checkpoints, pieces) = self.archived();
        let mut out = INDEX.to_vec();
        out.u32(FORMAT);
        out.id(store);
        out.u32((self.checkpoints.len() - checkpoints) as u32);
        for at in &self.checkpoints[checkpoints..] {
            out.u64(at.version.0);
            out.u64(at.time_ms as u64);
            out.u64(at.segment.0);
            out.u64(at.length);
            out.u64(at.checksum);
            out.u32(at.packs.len() as u32);
            for pack in &at.packs {
                out.u32(pack.number);
                out.u64(pack.length);
                out.u64(pack.checksum);
                out.u64(pack.mark);
            }
        }
        put_pieces(&mut out, &self.pieces[pieces..]);
        out.u32(self.garbage.len() as u32);
        for (since_ms, name) in &self.garbage {
            out.u64(*since_ms as u64);
            out.u32(name.len() as u32);
            out.extend_from_slice(name.as_bytes());
        }
        out.u32(self.key.len() as u32);
        out.extend_from_slice(&self.key);
        out.u32(self.archives.len() as u32);
        for archive in &self.archives {
            out.u64(archive.checksum);
            out.u32(archive.checkpoints as u32);
            out.u32(archive.pieces as u32);
        }
        seal(out)
    }

    /// Its store, and the index without what is in the archives.
    pub fn decode(bytes: &[u8]) -> Result<(u128, Index), Unreadable> {
        let (format, mut fields) = open(bytes, INDEX)?;
        fields.id().and_then(|store| Some((store, Index::read(format, &mut fields)?))).ok_or(CUT)
    }

    fn read(format: u32, fields: &mut Fields<'_>) -> Option<Index> {
        let count = fields.count(44)?;
        let checkpoints = (0..count).map(|_| {
            let (version, time_ms) = (Version(fields.u64()?), fields.u64()? as i64);
            let (segment, length, checksum) = (Version(fields.u64()?), fields.u64()?, fields.u64()?);
            let count = fields.count(28)?;
            let packs = (0..count).map(|_| {
                let (number, length) = (fields.u32()?, fields.u64()?);
                Some(StoredPack { number, length, checksum: fields.u64()?, mark: fields.u64()? })
            });
            let packs = packs.collect::<Option<Vec<_>>>()?;
            Some(StoredCheckpoint { version, time_ms, segment, length, checksum, packs })
        });
        let checkpoints = checkpoints.collect::<Option<Vec<_>>>()?;
        let pieces = pieces(fields)?;
        let count = fields.count(12)?;
        let garbage = (0..count).map(|_| {
            let (since_ms, length) = (fields.u64()? as i64, fields.u32()?);
            let name = String::from_utf8(fields.bytes(length as usize)?.to_vec()).ok()?;
            Some((since_ms, name))
        });
        let index = Index { checkpoints, pieces, garbage: garbage.collect::<Option<Vec<_>>>()?, ..Index::default() };
        if format == 1 {
            return Some(index);
        }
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
        Some(Index { key, archives: archives.collect::<Option<Vec<_>>>()?, ..index })
    }
}

impl Root {
    /// Of a bucket that has nothing yet.
    pub fn first(store: u128, writer: u128, key: Vec<u8>) -> Root {
        Root {
            store,
            writer,
            number: 0,
            written_ms: 0,
            end: LogPlace { version: Version(0), segment: Version(0), offset: 0 },
            time_ms: 0,
            last: [0; 8],
            index: None,
            key,
            pieces: Vec::new(),
            tail: None,
        }
    }

    pub fn encode(&self) -> Vec<u8> {
        let mut out = ROOT.to_vec();
        out.u32(FORMAT);
        out.id(self.store);
        out.id(self.writer);
        out.u64(self.number);
        out.u64(self.written_ms as u64);
        out.u64(self.end.version.0);
        out.u64(self.end.segment.0);
        out.u64(self.end.offset);
        out.u64(self.time_ms as u64);
        out.extend_from_slice(&self.last);
        let (number, checksum) = self.index.unwrap_or_default();
        out.u64(number);
        out.u64(checksum);
        out.u32(self.key.len() as u32);
        out.extend_from_slice(&self.key);
        put_pieces(&mut out, &self.pieces);
        match &self.tail {
            None => out.u32(0),
            Some((piece, bytes)) => {
                out.u32(bytes.len() as u32);
                put_piece(&mut out, piece);
                out.extend_from_slice(bytes);
            }
        }
        seal(out)
    }

    pub fn decode(bytes: &[u8]) -> Result<Root, Unreadable> {
        Root::read(&mut open(bytes, ROOT)?.1).ok_or(CUT)
    }

    fn read(fields: &mut Fields<'_>) -> Option<Root> {
        let (store, writer) = (fields.id()?, fields.id()?);
        let (number, written_ms) = (fields.u64()?, fields.u64()? as i64);
        let end = LogPlace { version: Version(fields.u64()?), segment: Version(fields.u64()?), offset: fields.u64()? };
        let (time_ms, last) = (fields.u64()? as i64, fields.bytes(8)?.try_into().ok()?);
        let index = Some((fields.u64()?, fields.u64()?)).filter(|index| *index != (0, 0));
        let length = fields.count(1)?;
        let key = fields.bytes(length)?.to_vec();
        let pieces = pieces(fields)?;
        let tail = match fields.count(1)? {
            0 => None,
            length => {
                let piece = piece(fields).filter(|piece| piece.end - piece.start == length as u64)?;
                Some((piece, fields.bytes(length)?.to_vec()))
            }
        };
        Some(Root { store, writer, number, written_ms, end, time_ms, last, index, key, pieces, tail })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn example() -> (Root, Index) {
        let piece = LogPiece { segment: Version(1), start: 0, end: 5, last: Version(7), time_ms: 9 };
        let stored = StoredPiece { piece, checksum: 11 };
        let pack = StoredPack { number: 1, length: 96, checksum: 5, mark: 6 };
        let checkpoint = StoredCheckpoint {
            version: Version(4),
            time_ms: 8,
            segment: Version(1),
            length: 100,
            checksum: 3,
            packs: vec![pack],
        };
        let index = Index {
            key: vec![9; 120],
            archives: vec![Archive { checksum: 12, checkpoints: 0, pieces: 0 }],
            checkpoints: vec![checkpoint],
            pieces: vec![stored],
            garbage: vec![(2, "log/1/2".into())],
        };
        let root = Root {
            store: 1 << 100,
            writer: 2,
            number: 3,
            written_ms: 4,
            end: LogPlace { version: Version(7), segment: Version(1), offset: 5 },
            time_ms: 9,
            last: [1; 8],
            index: Some((3, 4)),
            key: vec![9; 120],
            pieces: vec![stored],
            tail: Some((piece, vec![1, 2, 3, 4, 5])),
        };
        (root, index)
    }

    #[test]
    fn reads_what_it_wrote() {
        let (root, index) = example();
        assert_eq!(Root::decode(&root.encode()).unwrap(), root);
        assert_eq!(Index::decode(&index.encode(root.store)).unwrap(), (root.store, index));
        let mut newer = root.encode();
        newer[4] = 3;
        assert_eq!(Root::decode(&newer).unwrap_err(), Unreadable::NewerFormat(3));
    }

    #[test]
    fn other_indexes_have_other_names() {
        let (root, index) = example();
        let sums = [index.encode(root.store), Index::default().encode(root.store)].map(|bytes| own_checksum(&bytes));
        assert_ne!(sums[0], sums[1]);
    }

    /// Also where the checksum is right: a decoder trusts no length.
    #[test]
    fn bears_any_bytes() {
        let (root, index) = example();
        for whole in [root.encode(), index.encode(root.store)] {
            let body = &whole[..whole.len() - 8];
            for at in 0..body.len() {
                assert!(Root::decode(&whole[..at]).is_err());
                for byte in [0, 1, 0x7f, 0xff] {
                    let mut changed = body.to_vec();
                    changed[at] = byte;
                    let changed = seal(changed);
                    let _ = (Root::decode(&changed), Index::decode(&changed));
                }
                let cut = seal(body[..at].to_vec());
                assert!(Root::decode(&cut).is_err() && Index::decode(&cut).is_err());
            }
        }
    }
}
