//! Chooses the encoding of an object, and encodes its content while it is uploaded.

use crate::error::RemoteError;
use crate::format::Encoding;
use crate::format::seekable::{FRAME_BYTES, compress, encode_table};

/// One of this many frames is compressed in order to choose the encoding.
const SAMPLE_FRAMES: u64 = 16;
/// Content is compressed if that saves 1/`MIN_SAVING` of the samples.
const MIN_SAVING: usize = 8;

/// Reads bytes of a file from an offset on.
pub(crate) type ReadAt<'a> = &'a dyn Fn(u64, &mut [u8]) -> Result<(), RemoteError>;

/// Returns a [`ReadAt`] for bytes in memory.
pub(crate) fn read_from(bytes: &[u8]) -> impl Fn(u64, &mut [u8]) -> Result<(), RemoteError> {
    |at, out| {
        out.copy_from_slice(&bytes[at as usize..][..out.len()]);
        Ok(())
    }
}

/// The bytes to upload as one object.
#[derive(Clone, Copy)]
pub(crate) struct Content<'a> {
    pub length: u64,
    pub read: ReadAt<'a>,
    pub encoding: Encoding,
}

impl<'a> Content<'a> {
    pub(crate) fn plain(length: u64, read: ReadAt<'a>) -> Content<'a> {
        Content {
            length,
            read,
            encoding: Encoding::Plain,
        }
    }

    /// Chooses compression if it pays. The choice depends only on the bytes, so that a resumed
    /// upload looks for the same name.
    pub(crate) fn compressible(length: u64, read: ReadAt<'a>) -> Result<Content<'a>, RemoteError> {
        let plain = Content::plain(length, read);
        let mut sampled = 0;
        let mut compressed = 0;
        // Start in the middle of the first group of frames, or in the middle of a shorter content.
        let first = (length / FRAME_BYTES).min(SAMPLE_FRAMES) / 2 * FRAME_BYTES;
        for at in (first..length).step_by((SAMPLE_FRAMES * FRAME_BYTES) as usize) {
            let sample = plain.frame_at(at)?;
            sampled += sample.len();
            compressed += compress(&sample).len();
        }
        let encoding = if compressed < sampled - sampled / MIN_SAVING {
            Encoding::Zstd
        } else {
            Encoding::Plain
        };
        Ok(Content { encoding, ..plain })
    }

    /// Passes the object to `write` in slices, each with the number of content bytes that it holds.
    pub(crate) fn encode(
        &self,
        mut write: impl FnMut(&[u8], usize) -> Result<(), RemoteError>,
    ) -> Result<(), RemoteError> {
        let mut sizes = Vec::new();
        for at in (0..self.length).step_by(FRAME_BYTES as usize) {
            let bytes = self.frame_at(at)?;
            if self.encoding == Encoding::Zstd {
                let frame = compress(&bytes);
                write(&frame, bytes.len())?;
                sizes.push(frame.len() as u32);
            } else {
                write(&bytes, bytes.len())?;
            }
        }
        // Only compressed content has frame sizes, and ends with a seek table.
        if sizes.is_empty() {
            Ok(())
        } else {
            write(&encode_table(&sizes, self.length), 0)
        }
    }

    fn frame_at(&self, at: u64) -> Result<Vec<u8>, RemoteError> {
        let mut bytes = vec![0; (self.length - at).min(FRAME_BYTES) as usize];
        (self.read)(at, &mut bytes)?;
        Ok(bytes)
    }
}
