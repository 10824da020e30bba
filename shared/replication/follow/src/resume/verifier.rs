//! Slowly compares the pages that a restart has skipped, while the capture records new commits.
//!
//! This checks the [`Baseline`](crate::resume::baseline::Baseline) that the restart has trusted. A
//! difference is reported as a gap.

use std::time::{Duration, Instant};

use maniac_base::{PageNo, PageSource, checksum};
use maniac_connection::ConnectionError;

use crate::files::database::{DatabaseFile, DatabaseHeader};
use crate::poll::{Attempt, CHUNK_BYTES, Stop};
use crate::recorder::Recorder;
use crate::resume::baseline::CommonPages;

/// The comparison waits this long before it starts, because most commands have ended by then.
const START_DELAY: Duration = Duration::from_secs(1);
/// The pause after a chunk is this multiple of its duration, within the following limits.
const PAUSE_FACTOR: u32 = 19;
const MIN_PAUSE: Duration = Duration::from_millis(10);
const MAX_PAUSE: Duration = Duration::from_secs(1);
/// A page may differ because it was written after the poll. It must do so after this many polls,
/// with the same content.
const CONFIRMATIONS: u32 = 5;
const DIFFERS: &str = "it has changed without a change of its time";

pub(crate) struct Verifier {
    next_page: u32,
    /// Set if the next page has differed in the last step.
    suspect: Option<Suspect>,
    next_step: Instant,
}

struct Suspect {
    /// The checksum of the page in the file.
    checksum: u64,
    /// The number of steps in a row in which the page has differed with that checksum.
    count: u32,
}

impl Verifier {
    pub(crate) fn new() -> Verifier {
        Verifier {
            // Page 1 is never among the common pages.
            next_page: 2,
            suspect: None,
            next_step: Instant::now() + START_DELAY,
        }
    }

    pub(crate) fn is_due(&self) -> bool {
        Instant::now() >= self.next_step
    }

    /// Returns the time until the next attempt. A step that is overdue waits for a writer.
    pub(crate) fn delay(&self) -> Duration {
        self.next_step
            .checked_duration_since(Instant::now())
            .unwrap_or(MAX_PAUSE)
    }

    /// Compares one chunk. Returns true after the last one, and a gap if a page differs.
    pub(crate) fn step(
        &mut self,
        (database, format): (&DatabaseFile, &DatabaseHeader),
        common: &CommonPages,
        recorder: &Recorder,
    ) -> Attempt<bool> {
        let start = Instant::now();
        let head = recorder.head();
        let mut chunk = vec![0; CHUNK_BYTES];
        let length = database
            .file
            .read(&mut chunk, format.offset(self.next_page))?;
        let pages = chunk[..length].chunks_exact(format.page_size);
        for (no, page) in (self.next_page..=common.last).zip(pages) {
            // The reserved bytes at the end of a page are not compared.
            let content = &page[..format.usable_size];
            let suspect = self.suspect.take();
            // The pages in `except` came from WAL frames, which the file may not have yet. Free
            // pages are skipped too, because a rollback does not restore their content.
            let is_skipped = common.except.contains(&no)
                || recorder
                    .structure()
                    .is_some_and(|pages| pages.is_free(PageNo(no)));
            if !is_skipped
                && !head
                    .page(PageNo(no))
                    .map_err(ConnectionError::from)?
                    .starts_with(content)
            {
                let sum = checksum(content);
                let count = match suspect {
                    Some(earlier) if earlier.checksum == sum => earlier.count + 1,
                    _ => 1,
                };
                if count == CONFIRMATIONS {
                    tracing::warn!(file = %database.file.path.display(), page = no, "the file differs from its store");
                    return Err(Stop::Gap(DIFFERS));
                }
                // The next step compares this page again.
                self.suspect = Some(Suspect {
                    checksum: sum,
                    count,
                });
                break;
            }
            self.next_page += 1;
        }

        self.next_step =
            Instant::now() + (start.elapsed() * PAUSE_FACTOR).clamp(MIN_PAUSE, MAX_PAUSE);
        let is_finished = self.next_page > common.last;
        if is_finished {
            // Release the memory of the pages that the comparison has mapped.
            head.release();
            tracing::info!(file = %database.file.path.display(), "background comparison finished");
        }
        Ok(is_finished)
    }
}
