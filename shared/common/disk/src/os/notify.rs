//! The vocabulary of a [`ChangeQueue`](super::ChangeQueue).

/// Identifies a watched file or directory in its queue. Two paths of one file have the same id.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct WatchId(pub(super) i32);

/// The changes that a watch reports.
#[derive(Clone, Copy, Debug)]
pub enum Interest {
    /// Every [`Change`] of the files in a directory.
    All,
    /// The creation of a file in a directory.
    Creations,
    /// [`Change::Closed`] for one file.
    Closes,
    /// The next [`Change::Written`] of one file, after which the watch ends.
    NextWrite,
}

/// A change to a file. It is queued after it has taken effect, and before its system call returns.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Change {
    /// The file was created.
    Created,
    /// The file was deleted.
    Removed,
    /// A file was renamed from or to this name.
    Renamed,
    /// The file was written or truncated. Writes to a mapping are not reported.
    Written,
    /// A descriptor that was open for writing was closed.
    Closed,
}
