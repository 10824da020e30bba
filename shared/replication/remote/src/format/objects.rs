//! Describes the immutable objects of a bucket. Each name includes a checksum of the contents.

use maniac_base::{Version, checksum};
use maniac_log::Footer;
use maniac_store::LogSlice;

/// The form in which an object holds its content. Lengths and checksums are those of the content.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Encoding {
    Plain = 0,
    /// Zstandard's seekable format.
    Zstd = 1,
}

impl Encoding {
    /// Returns the text that follows the checksum in an object's name.
    pub(crate) fn suffix(self) -> &'static str {
        match self {
            Encoding::Plain => "",
            Encoding::Zstd => ".zst",
        }
    }
}

/// A byte range of a log segment, or a whole compressed segment, stored as an object.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct StoredSlice {
    /// The range in the uncompressed segment.
    pub slice: LogSlice,
    pub checksum: u64,
    /// The length of the object, if it is a compressed segment.
    pub compressed_bytes: Option<u64>,
    pub encoding: Encoding,
}

impl StoredSlice {
    pub(crate) fn uncompressed(slice: LogSlice, checksum: u64) -> StoredSlice {
        StoredSlice {
            slice,
            checksum,
            compressed_bytes: None,
            encoding: Encoding::Plain,
        }
    }

    /// Describes the file of a compressed segment.
    pub(crate) fn compressed(segment: Version, footer: &Footer, file: &[u8]) -> StoredSlice {
        let slice = LogSlice {
            segment,
            start: 0,
            end: footer.original_bytes,
            last: footer.last,
            time_ms: footer.time_ms,
        };
        StoredSlice {
            slice,
            checksum: checksum(file),
            compressed_bytes: Some(file.len() as u64),
            encoding: Encoding::Plain,
        }
    }

    /// Returns the length of the object's content in bytes.
    pub(crate) fn length(&self) -> u64 {
        self.compressed_bytes
            .unwrap_or(self.slice.end - self.slice.start)
    }

    pub(crate) fn name(&self) -> String {
        let LogSlice { segment, start, .. } = self.slice;
        format!(
            "log/{:016x}/{start:016x}-{:016x}{}",
            segment.0,
            self.checksum,
            self.encoding.suffix()
        )
    }
}

/// A pack file, stored as an object.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct StoredPack {
    pub number: u32,
    pub length: u64,
    pub checksum: u64,
    /// The fingerprint of the writer's local file (see `LocalFile::fingerprint`), or `FOREIGN`.
    pub fingerprint: u64,
    pub encoding: Encoding,
}

/// The fingerprint of a pack that the writer's store lacks: another node or a rebase has produced
/// it.
pub(crate) const FOREIGN: u64 = 0;

impl StoredPack {
    pub(crate) fn name(&self) -> String {
        format!(
            "chunks/{:08x}-{:016x}{}.pack",
            self.number,
            self.checksum,
            self.encoding.suffix()
        )
    }
}

/// A checkpoint's manifest object, and the packs that it refers to.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct StoredCheckpoint {
    pub version: Version,
    pub time_ms: i64,
    /// The first version of the segment in which the log continues after the checkpoint.
    pub segment: Version,
    /// The length of the manifest in bytes. `checksum` is the value that it ends with.
    pub length: u64,
    pub checksum: u64,
    pub packs: Vec<StoredPack>,
}

impl StoredCheckpoint {
    pub(crate) fn name(&self) -> String {
        format!(
            "catalog/{:016x}-{:016x}.manifest",
            self.version.0, self.checksum
        )
    }
}

/// An immutable object in index format that lists old checkpoints and slices, so that each new
/// index need not repeat them. Only its unexpired entries count, which are the last ones in the
/// object.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Archive {
    /// The checksum at the end of the object.
    pub checksum: u64,
    /// The numbers of unexpired checkpoints and slices, which are the last ones in the object.
    pub checkpoints: usize,
    pub slices: usize,
}

impl Archive {
    pub(crate) fn name(&self) -> String {
        format!("archive/{:016x}", self.checksum)
    }
}

pub(crate) fn index_name((number, checksum): (u64, u64)) -> String {
    format!("index/{number:016x}-{checksum:016x}")
}

pub(crate) fn is_index(name: &str) -> bool {
    name.starts_with("index/")
}

/// The folder of the diverged histories. Each is a complete prefix of its own.
pub(crate) const DIVERGED_FOLDER: &str = "aside";

pub(crate) fn is_diverged_history(name: &str) -> bool {
    name.split('/').next() == Some(DIVERGED_FOLDER)
}

/// The names of Maniac's objects, with `#` for a hexadecimal digit. Other objects are never
/// deleted.
const OBJECT_PATTERNS: [&str; 8] = [
    "probe/################",
    "log/################/################-################",
    "log/################/################-################.zst",
    "catalog/################-################.manifest",
    "chunks/########-################.pack",
    "chunks/########-################.zst.pack",
    "index/################-################",
    "archive/################",
];

/// Returns true if the name is that of an object which garbage collection may delete.
pub(crate) fn is_collectable(name: &str) -> bool {
    let fits = |(pattern, byte): (u8, u8)| {
        if pattern == b'#' {
            byte.is_ascii_hexdigit()
        } else {
            pattern == byte
        }
    };
    OBJECT_PATTERNS
        .iter()
        .any(|pattern| pattern.len() == name.len() && pattern.bytes().zip(name.bytes()).all(fits))
}
