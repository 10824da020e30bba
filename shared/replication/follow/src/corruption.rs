//! Detects corruption in a followed file, reports it, and keeps the last sound version.
//!
//! The file `CORRUPT` exists while the head is corrupt. A tag keeps the version before the
//! corruption, until a user removes it. Either of them makes the store unhealthy.
//!
//! Each version is checked incrementally, from the [`Structure`] of the one before.

use std::borrow::Cow;
use std::io::ErrorKind::NotFound;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Instant;

use maniac_base::{BranchId, PageError, PageNo, PageSource, Version};
use maniac_connection::ConnectionError;
use maniac_disk::{read_whole, replace_whole};
use maniac_sqlite_format::FormatError;
use maniac_store::{Snapshot, Store, StoreError, Transaction};

use crate::error::{FollowError, Result};
use crate::poll::CHUNK_BYTES;
use crate::status_file::StatusFile;
use crate::structure::Structure;

const NAME: &str = "CORRUPT";
const MAX_BYTES: u64 = 4096;
const TAG_PREFIX: &str = "last-sound-";
/// A corrupt file can only be checked in full. The pause after that is this multiple of its time.
const PAUSE_FACTOR: u32 = 100;

/// The condition of the main branch's head.
enum Condition {
    Unknown,
    Sound(Structure),
    Corrupt {
        checked: Option<Version>,
        next_check: Instant,
    },
}

/// Checks each version of one recorder.
pub(crate) struct CorruptionMonitor {
    condition: Condition,
    status: Arc<StatusFile>,
}

impl CorruptionMonitor {
    pub(crate) fn new(store: &Store, status: Arc<StatusFile>) -> Result<CorruptionMonitor> {
        // An earlier capture may have been killed during a check, so reset the published progress.
        status.set_checked(0, 0)?;
        let condition = match read_reason(store)? {
            Some(_) => Condition::Corrupt {
                checked: None,
                next_check: Instant::now(),
            },
            None => Condition::Unknown,
        };
        Ok(CorruptionMonitor { condition, status })
    }

    /// Accepts an earlier capture's check of the head.
    pub(crate) fn adopt(&mut self, structure: Structure) {
        if !self.is_corrupt() {
            self.condition = Condition::Sound(structure);
        }
    }

    /// Returns the structure of the head, if that is sound.
    pub(crate) fn structure(&self) -> Option<&Structure> {
        if let Condition::Sound(structure) = &self.condition {
            Some(structure)
        } else {
            None
        }
    }

    pub(crate) fn is_corrupt(&self) -> bool {
        matches!(self.condition, Condition::Corrupt { .. })
    }

    /// Checks a transaction that is about to be committed with `page_count` pages. The tag and the
    /// report precede the commit, so that neither a crash nor pruning can come between them.
    pub(crate) fn check(&mut self, transaction: &Transaction, page_count: u32) -> Result<()> {
        let base = transaction.base();
        let pages = Resized {
            transaction,
            page_count,
        };
        // The incremental check needs a sound base. While the head is corrupt, only
        // `look_for_repair` checks it.
        let skips_full_check = match &mut self.condition {
            Condition::Unknown => false,
            Condition::Sound(structure) => structure
                .advance(base, &pages, transaction.written().into_iter())
                .is_ok(),
            Condition::Corrupt { .. } => true,
        };
        if skips_full_check {
            return Ok(());
        }

        let was_sound = matches!(self.condition, Condition::Sound(_));
        self.condition = match check_all(&pages, &self.status)? {
            Ok(structure) => {
                if was_sound {
                    tracing::warn!("a sound version had to be checked in full");
                }
                Condition::Sound(structure)
            }
            Err(reason) => {
                // Tag the previous version only if it is known to be sound, or proves to be.
                if was_sound || (base.page_count() > 0 && check_all(base, &self.status)?.is_ok()) {
                    tag_as_last_sound(base)?;
                }
                write_reason(base.store(), Some(&reason))?;
                tracing::error!(store = %base.store().path().display(), reason, "the followed file is corrupt");
                Condition::Corrupt {
                    checked: None,
                    next_check: Instant::now(),
                }
            }
        };
        // Release the memory of the pages that the full check has mapped.
        base.release();
        Ok(())
    }

    /// Checks the head again if it was corrupt, has changed, and the pause has passed.
    pub(crate) fn look_for_repair(&mut self, head: &Snapshot) -> Result<()> {
        let Condition::Corrupt {
            checked,
            next_check,
        } = self.condition
        else {
            return Ok(());
        };
        let start = Instant::now();
        if checked == Some(head.version()) || start < next_check {
            return Ok(());
        }
        self.condition = match check_all(head, &self.status)? {
            Ok(structure) => {
                write_reason(head.store(), None)?;
                Condition::Sound(structure)
            }
            Err(_) => Condition::Corrupt {
                checked: Some(head.version()),
                next_check: start + start.elapsed() * PAUSE_FACTOR,
            },
        };
        head.release();
        Ok(())
    }
}

/// Returns a message if `file` is corrupt, or if a user has yet to decide about its corruption.
pub(crate) fn describe(store: &Arc<Store>, file: &Path) -> Result<Option<String>> {
    let tags = store
        .refs()
        .tags()?
        .into_iter()
        .filter(|tag| tag.name == tag_name(tag.version));
    let advice = tags.max_by_key(|tag| tag.version).map(|tag| {
        format!(
            "The tag {0} keeps the last sound version: get it with `maniac export --at {0}`, and release it with \
             SELECT maniac_untag('{0}')",
            tag.name
        )
    });
    let file = file.display();
    Ok(match (read_reason(store)?, advice) {
        (Some(reason), Some(advice)) => Some(format!("{file} is corrupt ({reason}). {advice}")),
        (Some(reason), None) => Some(format!(
            "{file} is corrupt ({reason}), and no tag keeps a sound version. Restore it, or repair it with .recover in \
             sqlite3"
        )),
        (None, advice) => {
            advice.map(|advice| format!("{file} was corrupt, and may have lost rows. {advice}"))
        }
    })
}

fn tag_name(version: Version) -> String {
    format!("{TAG_PREFIX}{version}")
}

fn tag_as_last_sound(head: &Snapshot) -> Result<()> {
    // `None` tags the branch's newest version.
    match head
        .store()
        .refs()
        .create_tag(&tag_name(head.version()), BranchId::MAIN, None)
    {
        Ok(_) | Err(StoreError::TagExists { .. }) => Ok(()),
        Err(error) => Err(error.into()),
    }
}

/// Checks the structure of all pages. The inner error describes corruption, and the outer one a
/// page that the store cannot supply.
fn check_all(
    pages: &dyn PageSource,
    status: &StatusFile,
) -> Result<std::result::Result<Structure, String>> {
    let checked = Structure::read(&CountingPages {
        pages,
        status,
        bytes: AtomicU64::new(0),
    });
    // A total of 0 tells waiting callers that the check has ended.
    status.set_checked(0, 0)?;
    match checked {
        Err(FormatError::Page(error)) => Err(ConnectionError::from(error).into()),
        checked => Ok(checked.map_err(|error| error.to_string())),
    }
}

fn read_reason(store: &Store) -> Result<Option<String>> {
    let path = store.path().join(NAME);
    match read_whole(&**store.disk(), &path, MAX_BYTES) {
        Ok(bytes) => Ok(Some(String::from_utf8_lossy(&bytes).into_owned())),
        Err(error) if error.kind() == NotFound => Ok(None),
        Err(error) => Err(FollowError::io(&path, "read")(error)),
    }
}

/// Writes the file `CORRUPT`, or removes it for `None`. It needs no sync, because the first
/// recorder after a reboot begins with a full check.
fn write_reason(store: &Store, reason: Option<&str>) -> Result<()> {
    let disk = &**store.disk();
    let path = store.path().join(NAME);
    let written = match reason {
        Some(reason) => replace_whole(disk, &path, |file| file.write_all_at(reason.as_bytes(), 0)),
        None => disk.remove(&path),
    };
    written.map_err(FollowError::io(&path, "write"))
}

/// Publishes how many bytes a full check has read.
struct CountingPages<'a> {
    pages: &'a dyn PageSource,
    status: &'a StatusFile,
    bytes: AtomicU64,
}

impl PageSource for CountingPages<'_> {
    fn page_size(&self) -> usize {
        self.pages.page_size()
    }

    fn page_count(&self) -> u32 {
        self.pages.page_count()
    }

    fn page(&self, no: PageNo) -> std::result::Result<Cow<'_, [u8]>, PageError> {
        let size = self.page_size() as u64;
        let done = self.bytes.fetch_add(size, Relaxed) + size;
        if done.is_multiple_of(CHUNK_BYTES as u64) {
            // Ignore an error here: if it lasts, the write at the end of the check reports it.
            let _ = self
                .status
                .set_checked(done, size * u64::from(self.page_count()));
        }
        self.pages.page(no)
    }
}

/// A transaction with the size that its commit will give it.
struct Resized<'t> {
    transaction: &'t Transaction,
    page_count: u32,
}

impl PageSource for Resized<'_> {
    fn page_size(&self) -> usize {
        self.transaction.page_size()
    }

    fn page_count(&self) -> u32 {
        self.page_count
    }

    fn page(&self, no: PageNo) -> std::result::Result<Cow<'_, [u8]>, PageError> {
        // The commit extends the database beyond the written pages, and those read as zeroes.
        if no.0 > self.transaction.page_count() {
            Ok(vec![0; self.page_size()].into())
        } else {
            self.transaction.page(no)
        }
    }
}
