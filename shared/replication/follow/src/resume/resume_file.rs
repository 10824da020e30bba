//! The file `RESUME`, which has a baseline and the structure of the branch's head.
//!
//! It is never synced, and is valid only until the machine restarts. docs/format.md has its layout.
//!
//! The [`Baseline`] spares a restart the full comparison. The [`Structure`] spares the check for
//! corruption from reading all pages again.

use std::io::ErrorKind::NotFound;
use std::path::PathBuf;

use maniac_base::{BranchId, PageNo, PageSource, Version, checksum, read_varint, write_varint};
use maniac_connection::ConnectionError;
use maniac_disk::{Open, read_whole};
use maniac_store::{Snapshot, Store};

use crate::error::{FollowError, Result};
use crate::resume::baseline::{Baseline, CommonPages, FileStamp};
use crate::structure::Structure;

const NAME: &str = "RESUME";
const FORMAT: u64 = 2;
const HOUR_MS: i64 = 3_600_000;
/// A baseline expires, because short-lived processes never finish a background comparison.
const MAX_AGE_HOURS: u64 = 24;

/// Reads and writes the file for the holder of the capture's lock.
pub(crate) struct ResumeFile {
    path: PathBuf,
    /// The hour in which the loaded baseline was last saved by a capture that had read all pages.
    verified_hour: u64,
    /// The checksum of the file up to the structure, if this capture has read or written it.
    known_checksum: Option<u64>,
}

impl ResumeFile {
    pub(crate) fn new(store: &Store) -> ResumeFile {
        ResumeFile {
            path: store.path().join(NAME),
            verified_hour: 0,
            known_checksum: None,
        }
    }

    /// Returns `None`, and removes the file, unless it is intact, recent, and describes `head`.
    pub(crate) fn load(&mut self, head: &Snapshot) -> Result<Option<(Baseline, Structure)>> {
        let Ok(bytes) = read_whole(&**head.store().disk(), &self.path, u64::MAX) else {
            // A missing or unreadable file only costs a full comparison.
            return Ok(None);
        };
        let loaded = match identity(head)? {
            Some(identity) => self.decode(&bytes, &identity, head),
            None => None,
        };
        if loaded.is_none() {
            self.remove(head.store())?;
        }
        Ok(loaded)
    }

    /// Returns `None` if the bytes are corrupt, have expired, or do not begin with `identity`.
    fn decode(
        &mut self,
        bytes: &[u8],
        identity: &[u8],
        head: &Snapshot,
    ) -> Option<(Baseline, Structure)> {
        let (body, stored_checksum) = bytes.split_last_chunk()?;
        if checksum(body).to_le_bytes() != *stored_checksum {
            return None;
        }
        let mut rest = body.strip_prefix(identity)?;

        let mut next = || take_varint(&mut rest);
        let verified_hour = next()?;
        // If the clock has gone back, the difference wraps around, and counts as expired.
        if hour(head.store()).wrapping_sub(verified_hour) >= MAX_AGE_HOURS {
            return None;
        }
        self.verified_hour = verified_hour;
        let stamp = FileStamp([next()?, next()?, next()?, next()?, next()?]);

        // The file and the branch have the pages up to `last` in common, apart from those in
        // `except`, which the branch has from WAL frames that may not be checkpointed.
        // `backfilled` is the number of frames that were checkpointed.
        let mut next_u32 = || u32::try_from(next()?).ok();
        let last = next_u32()?;
        let backfilled = next_u32()?;
        let except_count = next_u32()?;
        let except = (0..except_count)
            .map(|_| next_u32())
            .collect::<Option<_>>()?;
        let pages = CommonPages {
            last,
            except,
            backfilled,
        };

        self.known_checksum = Some(checksum(&body[..body.len() - rest.len()]));
        let structure = Structure::decode(head.page_count(), || take_varint(&mut rest))?;
        Some((Baseline { stamp, pages }, structure))
    }

    /// Writes the file, unless it is current or space is short. `is_verified` is false if the
    /// capture still relies on the baseline that it has loaded.
    pub(crate) fn save(
        &mut self,
        head: &Snapshot,
        baseline: &Baseline,
        structure: &Structure,
        is_verified: bool,
    ) -> Result<()> {
        let Some(mut bytes) = identity(head)? else {
            return Ok(());
        };
        let store = head.store();
        let CommonPages {
            last,
            except,
            backfilled,
        } = &baseline.pages;
        let verified_hour = if is_verified {
            hour(store)
        } else {
            self.verified_hour
        };

        write_varint(&mut bytes, verified_hour);
        for number in baseline.stamp.0 {
            write_varint(&mut bytes, number);
        }
        write_varint(&mut bytes, u64::from(*last));
        write_varint(&mut bytes, u64::from(*backfilled));
        write_varint(&mut bytes, except.len() as u64);
        for page in except {
            write_varint(&mut bytes, u64::from(*page));
        }

        // These bytes identify the head, and with it the structure. If they are unchanged, so is
        // the file.
        let new_checksum = checksum(&bytes);
        if self.known_checksum == Some(new_checksum) || store.space_guard().is_short()? {
            return Ok(());
        }
        structure.encode(head.page_count(), |number| write_varint(&mut bytes, number));
        bytes.extend(checksum(&bytes).to_le_bytes());

        // After a failed write, the file's content is unknown.
        self.known_checksum = None;
        let file = store
            .disk()
            .open(&self.path, Open::Replace)
            .map_err(FollowError::io(&self.path, "write"))?;
        file.write_all_at(&bytes, 0)
            .map_err(FollowError::io(&self.path, "write"))?;
        self.known_checksum = Some(new_checksum);
        Ok(())
    }

    /// Makes the next capture compare all pages.
    pub(crate) fn remove(&mut self, store: &Store) -> Result<()> {
        self.known_checksum = None;
        match store.disk().remove(&self.path) {
            Err(error) if error.kind() != NotFound => {
                Err(FollowError::io(&self.path, "remove")(error))
            }
            _ => Ok(()),
        }
    }
}

/// Returns the first bytes of a file for `head` in this boot, or `None` if either is unknown.
fn identity(head: &Snapshot) -> Result<Option<Vec<u8>>> {
    let store = head.store();
    let version = head.version().0;
    let boot = store.disk().boot();
    // An unknown boot id is all zeroes.
    if boot == [0; 2] || head.page_count() == 0 {
        return Ok(None);
    }
    // Two copies of a store may have different versions with one number, so add the commit time and
    // a checksum of page 1. If the entry is pruned, the time is 0.
    let entry = store
        .entries(BranchId::MAIN, Version(version - 1))?
        .local()
        .headers()
        .next();
    let time_ms = entry
        .and_then(|entry| entry.ok())
        .map_or(0, |entry| entry.time_ms as u64);
    let first_page = checksum(&head.page(PageNo(1)).map_err(ConnectionError::from)?);
    let mut bytes = Vec::new();
    let numbers = [
        &[FORMAT][..],
        &boot,
        &store.id().halves(),
        &[version, time_ms, first_page],
    ]
    .concat();
    for number in numbers {
        write_varint(&mut bytes, number);
    }
    Ok(Some(bytes))
}

/// Returns the hours since the Unix epoch.
fn hour(store: &Store) -> u64 {
    (store.now_ms() / HOUR_MS) as u64
}

fn take_varint(bytes: &mut &[u8]) -> Option<u64> {
    let (number, length) = read_varint(bytes)?;
    *bytes = &bytes[length..];
    Some(number)
}
