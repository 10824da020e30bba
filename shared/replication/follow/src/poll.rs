//! The outcomes of polling the application's files.

use crate::error::FollowError;

/// The size of one read.
pub(crate) const CHUNK_BYTES: usize = 1 << 20;

#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Poll {
    /// Every transaction that was committed before the poll is queued or recorded.
    Current,
    /// The reader has made progress, and must be polled again at once.
    Deferred,
    /// The reader cannot prove what is committed, for the given reason. It has missed nothing, so a
    /// later poll can continue.
    Unproven(&'static str),
}

/// The reason for which a reader cannot continue.
pub(crate) enum Stop {
    /// Transactions may have been missed, so a new reader must compare all pages. The text is
    /// reported if the comparisons keep failing.
    Gap(&'static str),
    Error(FollowError),
}

pub(crate) type Attempt<T> = Result<T, Stop>;

impl<E: Into<FollowError>> From<E> for Stop {
    fn from(error: E) -> Stop {
        Stop::Error(error.into())
    }
}

/// Returns a gap unless `condition` holds.
pub(crate) fn require(condition: bool, reason: &'static str) -> Attempt<()> {
    if condition {
        Ok(())
    } else {
        Err(Stop::Gap(reason))
    }
}
