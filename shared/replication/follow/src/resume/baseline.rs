//! Describes the pages that a database file, without its WAL, has in common with the branch.

use std::collections::BTreeSet;

use maniac_base::checksum;
use maniac_disk::Stat;

use crate::error::Result;
use crate::files::database::{DatabaseFile, HEADER_BYTES};
use crate::poll::CHUNK_BYTES;

/// The device, the inode, the length, the change time, and the checksum of the header.
#[derive(Clone, Copy, PartialEq)]
pub(crate) struct FileStamp(pub [u64; 5]);

impl FileStamp {
    /// Returns false if one read compares the file, or if its times have only milliseconds. Such
    /// file systems, like FAT, may have no true change time.
    pub(crate) fn is_useful(stat: &Stat) -> bool {
        stat.length > CHUNK_BYTES as u64 && stat.changed_ns % 1_000_000 != 0
    }

    /// Also returns the metadata, which is read last.
    pub(crate) fn read(database: &DatabaseFile) -> Result<(FileStamp, Stat)> {
        let header = database
            .file
            .read_array::<HEADER_BYTES>(0)?
            .map_or(0, |header| checksum(&header));
        let stat = database.file.stat()?;
        let (device, inode) = stat.identity;
        let stamp = FileStamp([device, inode, stat.length, stat.changed_ns as u64, header]);
        Ok((stamp, stat))
    }
}

/// The pages of the database file that the head of the branch has too. Page 1 is never among them.
pub(crate) struct CommonPages {
    /// The number of the last one.
    pub last: u32,
    /// The pages that the branch has from frames which may not be checkpointed.
    pub except: BTreeSet<u32>,
    /// The number of frames that checkpoints had copied to the file.
    pub backfilled: u32,
}

/// A saved proof that the file has these pages in common with the branch's head. It lets a
/// restarted capture skip them in its comparison, and holds only while the file has the same
/// [`FileStamp`].
pub(crate) struct Baseline {
    pub stamp: FileStamp,
    pub pages: CommonPages,
}

impl Baseline {
    /// Returns the last common page and the earlier pages that must be read, if the file is
    /// unchanged. That is equivalent to reading all other pages at this instant.
    ///
    /// The reader skips the first `backfilled` frames of the WAL. If these have become more, a
    /// checkpoint has written through a mapping, which need not change the file's time.
    pub(crate) fn confirm(
        self,
        database: &DatabaseFile,
        backfilled: u32,
    ) -> Result<Option<(u32, BTreeSet<u32>)>> {
        let (stamp, _) = FileStamp::read(database)?;
        if stamp != self.stamp || backfilled > self.pages.backfilled {
            return Ok(None);
        }
        tracing::info!(file = %database.file.path.display(), "resuming without a full comparison");
        let CommonPages {
            last, mut except, ..
        } = self.pages;
        // Page 1 is never common, because the store records the file's attributes in it.
        except.insert(1);
        except.retain(|no| (1..=last).contains(no));
        Ok(Some((last, except)))
    }
}
