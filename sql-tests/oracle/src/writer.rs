//! A writer's tracker, with hints that are complete, partial, stale or missing.

use maniac_base::{PageNo, PageSource};
use maniac_diff::{CommitTracker, PageHints, RowReferences};

use crate::pages::FilePages;
use crate::rng::Rng;

/// The schema changeset, the row changeset, and the references that replace the latter.
type Changes = (Vec<u8>, Vec<u8>, Option<RowReferences>);

pub struct HintedWriter {
    rng: Rng,
    tracker: CommitTracker,
    hints: PageHints,
}

impl HintedWriter {
    pub fn new(seed: u64, pages: &FilePages) -> HintedWriter {
        HintedWriter {
            rng: Rng::new(seed),
            tracker: CommitTracker::new(pages).unwrap(),
            hints: PageHints::default(),
        }
    }

    /// Captures a commit, and then passes it as the writer's own or as another writer's.
    pub fn commit(&mut self, old: &FilePages, new: &FilePages, dirty: &[PageNo]) -> Changes {
        if self.rng.chance(30) {
            self.tracker = CommitTracker::new(old).unwrap();
        }

        let share = [0, 50, 90, 100][self.rng.below(4)];
        for no in (1..=old.page_count()).map(PageNo) {
            if self.rng.chance(share) {
                self.hints.record_read(no, &old.page(no).unwrap());
            }
        }

        let (captured, references) = self
            .tracker
            .capture(old, new, dirty, &mut self.hints)
            .unwrap();

        if self.rng.chance(50) {
            self.tracker.advance(captured.update)
        } else {
            self.tracker.catch_up(old, new, dirty).unwrap()
        }
        assert!(
            self.tracker.agrees_with(new).unwrap(),
            "the writer's tracker differs from a new one"
        );
        (captured.schema, captured.changeset, references)
    }
}
