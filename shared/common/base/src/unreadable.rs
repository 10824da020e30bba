//! The checks and the errors of decoders that do not know the path of their input.

use std::fmt;
use std::ops::RangeInclusive;

use crate::checksum::strip_checksum;
use crate::little_endian::LittleEndian;

/// The reason why a file cannot be decoded.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Unreadable {
    /// The file is intact, but needs another version of Maniac.
    Format(UnsupportedFormat),
    /// The file is corrupt, for the given reason.
    Corrupt(String),
}

/// A format that this build does not read. Its text continues a sentence about the file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct UnsupportedFormat {
    /// The format of the file.
    pub found: u32,
    /// The newest format that this build reads.
    pub supported: u32,
}

impl fmt::Display for UnsupportedFormat {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let UnsupportedFormat { found, supported } = self;
        if found > supported {
            write!(
                f,
                "needs a newer Maniac: it was written in format {found}, and this one reads up to format {supported}"
            )
        } else {
            write!(
                f,
                "has format {found}, which precedes Maniac 0.1.0: export the database with the build that wrote it, \
                 and import that into a new store"
            )
        }
    }
}

/// Verifies a file or header that begins with a magic and a format number (u32), and ends with its
/// checksum. Returns the bytes before the checksum, of which there are at least `min_bytes`.
///
/// # Errors
/// `Format` if the bytes are intact and have none of `formats`; otherwise `Corrupt`.
pub fn verify_file(
    bytes: &[u8],
    magic: [u8; 4],
    formats: RangeInclusive<u32>,
    min_bytes: usize,
) -> Result<&[u8], Unreadable> {
    if !bytes.starts_with(&magic) {
        return Err(format!("it does not start with {}", magic.escape_ascii()).into());
    }
    let content = strip_checksum(bytes).ok_or("it does not match its checksum")?;
    let format = content
        .get(..8)
        .ok_or("it ends inside its header")?
        .u32_at(magic.len());
    if !formats.contains(&format) {
        return Err(Unreadable::Format(UnsupportedFormat {
            found: format,
            supported: *formats.end(),
        }));
    }
    if content.len() < min_bytes {
        Err("it ends inside its header".into())
    } else {
        Ok(content)
    }
}

impl From<String> for Unreadable {
    fn from(reason: String) -> Unreadable {
        Unreadable::Corrupt(reason)
    }
}

impl From<&str> for Unreadable {
    fn from(reason: &str) -> Unreadable {
        reason.to_owned().into()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::checksum::with_checksum;

    #[test]
    fn only_an_intact_file_has_an_unsupported_format() {
        let intact = |content: &[u8]| with_checksum(content.to_vec());
        let format = |found| {
            Err(Unreadable::Format(UnsupportedFormat {
                found,
                supported: 3,
            }))
        };
        for (bytes, expected) in [
            (intact(b"TEST\x02\0\0\0ab"), Ok(10)),
            (intact(b"TEST\x03\0\0\0abc"), Ok(11)),
            (intact(b"TEST\x01\0\0\0"), format(1)),
            (intact(b"TEST\x04\0\0\0"), format(4)),
            (
                intact(b"TEST\x02\0\0\0a"),
                Err("it ends inside its header".into()),
            ),
            (intact(b"TEST"), Err("it ends inside its header".into())),
            (
                intact(b"BEST\x02\0\0\0ab"),
                Err("it does not start with TEST".into()),
            ),
            (
                b"TEST\x04\0\0\0ab12345678".to_vec(),
                Err("it does not match its checksum".into()),
            ),
            (
                b"TEST".to_vec(),
                Err("it does not match its checksum".into()),
            ),
        ] {
            assert_eq!(
                verify_file(&bytes, *b"TEST", 2..=3, 10).map(<[u8]>::len),
                expected,
                "{bytes:?}"
            );
        }
    }
}
