//! Records the state after each journal, by reading only the pages that its transaction changed.
//!
//! The initial comparison is the same procedure with all pages. If a page of the target state is
//! lost, the target moves to the next state, and the version contains several transactions.

use std::collections::BTreeSet;

use maniac_base::PageNo;
use maniac_connection::VersionKind;
use maniac_disk::os::LockMode;

use crate::error::Result;
use crate::files::database::{DatabaseFile, DatabaseHeader, INCOMPLETE};
use crate::files::events::FileEvents;
use crate::poll::{Attempt, CHUNK_BYTES, Poll, Stop, require};
use crate::recorder::Recorder;
use crate::resume::baseline::{Baseline, CommonPages};
use crate::rollback::freelist::parse_trunk;
use crate::rollback::journals::{CHANGING, Journals, LOCKED};

/// If more journals wait, they become one version.
const MAX_BACKLOG: usize = 64;
/// The search for free pages ends after this many trunk pages without a former leaf.
const MAX_TRUNK_MISSES: usize = 2;

/// The pages that must still be read for the next version.
struct Pending {
    pages: BTreeSet<u32>,
    /// Former freelist leaves, which must be read unless they are still free.
    leaves: BTreeSet<u32>,
    /// All pages after this number must be read too.
    known_pages: u32,
    /// The number of transactions that the version will contain.
    journals: usize,
    target: Option<Target>,
}

impl Pending {
    /// Returns a version for which all pages after `known_pages` must be read.
    fn after(known_pages: u32) -> Pending {
        Pending {
            pages: BTreeSet::new(),
            leaves: BTreeSet::new(),
            known_pages,
            journals: 0,
            target: None,
        }
    }
}

/// The state that is being read.
struct Target {
    header: DatabaseHeader,
    page_count: u32,
    /// Some of the freelist's leaves. Their content is irrelevant.
    free: BTreeSet<u32>,
}

/// The outcome of reading the target state's header and trunk pages. It fails as a [`Batch`] does.
enum TargetRead {
    Done,
    Locked,
    Lost,
}

/// The outcome of reading one batch of pages.
enum Batch {
    /// The batch was read, and the version needs more pages.
    Read,
    /// The version is complete and committed.
    Recorded,
    /// A writer without a journal may have changed the pages.
    Locked,
    /// A page of the target state can no longer be read.
    Lost,
}

pub(crate) struct RollbackReader {
    journals: Journals,
    pending: Option<Pending>,
    is_comparing: bool,
    /// The header of the newest recorded state, which may be that of an earlier reader.
    recorded: Option<DatabaseHeader>,
    baseline: Option<Baseline>,
    /// The comparison has skipped the pages of the baseline.
    pub is_resumed: bool,
}

impl RollbackReader {
    /// Prepares a comparison of all pages. `format` is the file's header at the start.
    pub(crate) fn new(
        database: DatabaseFile,
        format: DatabaseHeader,
        recorded: Option<DatabaseHeader>,
        baseline: Option<Baseline>,
    ) -> RollbackReader {
        RollbackReader {
            journals: Journals::new(database, format),
            pending: Some(Pending::after(0)),
            is_comparing: true,
            recorded,
            baseline,
            is_resumed: false,
        }
    }

    pub(crate) fn file(&self) -> (&DatabaseFile, &DatabaseHeader) {
        (&self.journals.database, &self.journals.format)
    }

    /// Returns the common pages up to `last`, if the file has the recorded state and no writer.
    pub(crate) fn common_pages(&self, last: u32) -> Result<Option<CommonPages>> {
        if self.pending.is_some() || self.has_writer()? {
            return Ok(None);
        }
        Ok(Some(CommonPages {
            last,
            except: BTreeSet::new(),
            backfilled: 0,
        }))
    }

    fn has_writer(&self) -> Result<bool> {
        Ok(self.journals.later().next().is_some()
            || self.journals.database.lock()? == Some(LockMode::Exclusive))
    }

    /// Returns the number of compared pages, until the comparison has been committed.
    pub(crate) fn compared_pages(&self) -> Option<u32> {
        if !self.is_comparing {
            return None;
        }
        self.pending.as_ref().map(|pending| pending.known_pages)
    }

    /// Returns the recorded header, if the file's change counter continues from it.
    pub(crate) fn into_recorded(self) -> Option<DatabaseHeader> {
        self.recorded
            .filter(|header| !header.is_wal && self.journals.database.file.is_in_place())
    }

    /// Records the finished transactions, or compares one batch of pages.
    pub(crate) fn poll(
        &mut self,
        events: &mut FileEvents,
        recorder: &mut Recorder,
    ) -> Attempt<Poll> {
        self.journals.refresh(events)?;
        // Without a WAL, no frames have been checkpointed, hence the 0.
        if let Some(baseline) = self.baseline.take()
            && !self.has_writer()?
            && let Some((known_pages, pages)) = baseline.confirm(&self.journals.database, 0)?
        {
            self.pending = Some(Pending {
                pages,
                ..Pending::after(known_pages)
            });
            self.is_resumed = true;
        }

        // Record only the transactions that have finished by now, so that the poll ends.
        let mut remaining = self.journals.finished();
        while remaining > 0 || self.pending.is_some() {
            // A comparison or a long backlog takes all finished transactions into one version.
            // Otherwise each version has one.
            let finished = self.journals.finished();
            let taken = if self.is_comparing || finished > MAX_BACKLOG {
                finished
            } else {
                usize::from(self.pending.is_none())
            };
            for _ in 0..taken {
                self.advance();
            }
            remaining = remaining.saturating_sub(taken);
            match self.read_batch(events, recorder)? {
                Batch::Read => return Ok(Poll::Deferred),
                Batch::Recorded => {}
                Batch::Locked => return Ok(Poll::Unproven(LOCKED)),
                // No later state is committed yet, so the target cannot move.
                Batch::Lost if self.journals.finished() == 0 => {
                    return Ok(Poll::Unproven(INCOMPLETE));
                }
                Batch::Lost => {
                    self.advance();
                    return Ok(Poll::Unproven(CHANGING));
                }
            }
        }

        // A file that has changed to WAL mode needs the other reader.
        let is_wal = self.recorded.is_some_and(|header| header.is_wal)
            && self.journals.later().next().is_none();
        require(!is_wal, CHANGING)?;
        // `doubt` returns a reason if the transaction of the remaining journal may be committed.
        Ok(self.journals.doubt()?.map_or(Poll::Current, Poll::Unproven))
    }

    /// Adds the next finished transaction to the pending version.
    fn advance(&mut self) {
        let journal = self.journals.advance().expect("a transaction has finished");
        // `u32::MAX` is lowered below to the size before the transaction. The pages that it has
        // appended have no record, and are read in any case.
        let pending = self.pending.get_or_insert_with(|| Pending::after(u32::MAX));
        pending.pages.extend(journal.pages());
        pending.leaves.extend(&journal.leaves);
        pending.known_pages = pending
            .known_pages
            .min(journal.header.map_or(0, |header| header.original_pages));
        pending.journals += 1;
        pending.target = None;
    }

    /// Reads up to one chunk of the pending pages, and commits the version if it is complete.
    fn read_batch(&mut self, events: &mut FileEvents, recorder: &mut Recorder) -> Attempt<Batch> {
        let pending = self.pending.as_mut().expect("a version is pending");
        if pending.target.is_none() {
            match read_target(&mut self.journals, events, pending)? {
                TargetRead::Done => {}
                TargetRead::Locked => return Ok(Batch::Locked),
                TargetRead::Lost => return Ok(Batch::Lost),
            }
        }
        let Target {
            header,
            page_count,
            ref free,
        } = *pending.target.as_ref().expect("the target has been read");

        // Read the changed pages among the known ones, and then all pages after those.
        let known_pages = pending.known_pages.min(page_count);
        let numbers = pending
            .pages
            .range(..=known_pages)
            .copied()
            .chain((known_pages..page_count).map(|before| before + 1));
        let numbers: Vec<u32> = numbers.take(CHUNK_BYTES / header.page_size).collect();
        let Some(pages) = self.journals.read(events, &numbers)? else {
            return Ok(Batch::Locked);
        };

        let mut is_complete = true;
        for (no, page) in numbers
            .iter()
            .zip(pages.bytes.chunks_exact(header.page_size))
        {
            pending.known_pages = pending.known_pages.max(*no);
            // The content of a free page is irrelevant, so its loss does not matter.
            if pages.lost.contains(no) && !free.contains(no) {
                is_complete = false;
                pending.pages.insert(*no);
            } else {
                recorder.write_if_changed(PageNo(*no), page)?;
                pending.pages.remove(no);
            }
        }
        if !is_complete {
            return Ok(Batch::Lost);
        }
        // A full chunk may be followed by more pages.
        if pages.bytes.len() == CHUNK_BYTES {
            return Ok(Batch::Read);
        }

        // A version with exactly one journal is an ordinary transaction.
        if !self.is_comparing && pending.journals == 1 {
            recorder.commit(page_count)?;
        } else {
            // In the exclusive locking mode, only the first of several commits increments the
            // counter. While the file is locked, the counter thus cannot prove a single commit.
            let is_next = self
                .recorded
                .is_some_and(|old| old.change_counter.wrapping_add(1) == header.change_counter);
            let kind = if !is_next || self.journals.database.lock()?.is_some() {
                VersionKind::Resync
            } else {
                VersionKind::Transaction
            };
            recorder.commit_comparison(page_count, kind)?;
        }
        self.journals.mark_recorded();
        self.pending = None;
        self.is_comparing = false;
        self.recorded = Some(header);
        Ok(Batch::Recorded)
    }
}

/// Reads the header of the target state, and the trunk pages that list former leaves as still free.
fn read_target(
    journals: &mut Journals,
    events: &mut FileEvents,
    pending: &mut Pending,
) -> Attempt<TargetRead> {
    let stored_pages = journals.database.stored_pages(journals.format.page_size)?;
    let header = match journals.read(events, &[1])? {
        None => return Ok(TargetRead::Locked),
        Some(first) if !first.lost.is_empty() => return Ok(TargetRead::Lost),
        Some(first) => DatabaseHeader::parse(&first.bytes).map_err(Stop::Gap)?,
    };
    require(header.page_size == journals.format.page_size, CHANGING)?;
    let original_pages = journals
        .later()
        .next()
        .and_then(|journal| journal.header)
        .map(|header| header.original_pages);
    // If the header has no valid size, use the size at which the next transaction began, or else
    // that of the file.
    let page_count = header.page_count.or(original_pages).unwrap_or(stored_pages);

    // `pending.leaves` has the former freelist leaves, which must be read unless they are still
    // free. SQLite reuses the leaves of the first trunks, so only those trunks are searched.
    let mut free = BTreeSet::new();
    let mut trunk = header.first_trunk;
    let mut misses = 0;
    while (2..=page_count).contains(&trunk)
        && misses < MAX_TRUNK_MISSES
        && (free.is_empty() || !pending.leaves.is_empty())
    {
        let Some(page) = journals.read(events, &[trunk])? else {
            return Ok(TargetRead::Locked);
        };
        // The search only saves work, so a lost or invalid trunk page just ends it.
        if !page.lost.is_empty() {
            break;
        }
        let Some((next, leaves)) = parse_trunk(&page.bytes, page_count) else {
            break;
        };
        let candidates = pending.leaves.len();
        for leaf in leaves {
            pending.leaves.remove(&leaf);
            free.insert(leaf);
        }
        trunk = next;
        if pending.leaves.len() == candidates {
            misses += 1;
        }
    }

    // The remaining leaves may have been reused, so they must be read.
    pending.pages.extend(std::mem::take(&mut pending.leaves));
    pending.target = Some(Target {
        header,
        page_count,
        free,
    });
    Ok(TargetRead::Done)
}
