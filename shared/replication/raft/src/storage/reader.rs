//! Reads log entries for replication and for the state machine.

use std::fmt::Debug;
use std::io;
use std::ops::{Bound, RangeBounds};
use std::path::Path;
use std::sync::Arc;

use maniac_base::Version;
use maniac_log::{
    Ballot, Cursor, EntryCopy, EntryRef, HEADER, Log, LogError, LogPoint, LogReader,
    TruncationCount,
};
use openraft::async_runtime::AsyncRuntime;
use openraft::entry::RaftEntry;
use openraft::impls::leader_id_std::LeaderId;
use openraft::type_config::alias::{EntryOf, VoteOf};
use openraft::{OptionalSend, RaftLogReader, Vote};

use crate::node::Node;
use crate::runtime::blocking_if_large;
use crate::storage::point::{log_id, version};
use crate::types::{Payload, TypeConfig};

/// A batch of entries ends once it has reached this size.
const MAX_BYTES: u64 = 1 << 20;

/// Reads entries by version. It caches its position, so sequential reads need no search.
pub struct EntryReader {
    node: Arc<Node>,
    position: Option<ReadPosition>,
}

struct ReadPosition {
    log_reader: LogReader,
    cursor: Cursor,
    /// The version of the entry before the cursor.
    last: Version,
    truncations: TruncationCount,
}

impl EntryReader {
    pub fn new(node: Arc<Node>) -> EntryReader {
        EntryReader {
            node,
            position: None,
        }
    }

    /// Passes the entry at `version`, with its file and offset, to `take`.
    pub fn read<T>(
        &mut self,
        version: Version,
        take: impl FnOnce(&EntryRef<'_>, (&Path, u64)) -> Result<T, LogError>,
    ) -> Result<T, LogError> {
        let log = self.node.log();
        let before = Version(version.0 - 1);
        let truncations = log.truncations();
        let mut position = match self.position.take() {
            // The cached position is valid only if the log has not been truncated since.
            Some(cached) if cached.last == before && cached.truncations == truncations => cached,
            _ => ReadPosition::find(log, before, truncations)?,
        };

        let entry = position.log_reader.read(before, &mut position.cursor)?;
        let segment_path = position.log_reader.segment(position.cursor.segment).path();
        let taken = take(&entry, (segment_path, position.cursor.offset))?;

        position.cursor.offset += entry.header.length;
        position.last = version;
        self.position = Some(position);
        Ok(taken)
    }

    /// Returns an entry's log position and commit time.
    pub fn point(&mut self, version: Version) -> Result<(LogPoint, i64), LogError> {
        self.read(version, |entry, _| {
            Ok((
                LogPoint {
                    term: entry.header.term,
                    version,
                },
                entry.header.time_ms,
            ))
        })
    }

    /// Reads the available entries in `from..to`, stopping at the size limit.
    fn entries<R: AsyncRuntime>(
        &mut self,
        from: Version,
        to: Version,
        max_bytes: u64,
    ) -> Result<Vec<EntryOf<TypeConfig<R>>>, LogError> {
        let log = self.node.log().clone();
        let is_sequential = self
            .position
            .as_ref()
            .is_some_and(|position| position.last.next() == from);
        // `Log::start` lists the directory, so sequential reads skip the check for purged entries.
        let from = if is_sequential {
            from
        } else {
            let purged = self
                .node
                .purged()?
                .map_or(Version(0), |purged| purged.version);
            from.max(purged.max(log.start()?).next())
        };
        self.read_all::<R>(from, to.min(log.head().written().next()), max_bytes)
    }

    /// Returns the next batch of committed entries after `last`, including any that Raft has purged
    /// but the store retains.
    pub fn committed<R: AsyncRuntime>(
        &mut self,
        last: Version,
    ) -> Result<Vec<EntryOf<TypeConfig<R>>>, LogError> {
        let to = self.node.store.head().next();
        self.read_all::<R>(last.next(), to, MAX_BYTES)
    }

    /// Reads the entries in `from..to`, up to about `max_bytes`. A corrupt one is recorded in the
    /// store's corruption marker.
    fn read_all<R: AsyncRuntime>(
        &mut self,
        from: Version,
        to: Version,
        max_bytes: u64,
    ) -> Result<Vec<EntryOf<TypeConfig<R>>>, LogError> {
        let mut entries = Vec::new();
        let mut bytes = 0;
        for version in (from.0..to.0).map(Version) {
            let (entry, length) = self
                .read(version, |entry, position| {
                    Ok((raft_entry::<R>(entry, position)?, entry.header.length))
                })
                .inspect_err(|error| {
                    self.node
                        .store
                        .corruption_marker()
                        .record(error.kind(), error)
                })?;
            entries.push(entry);
            bytes += length;
            if bytes >= max_bytes {
                break;
            }
        }
        Ok(entries)
    }
}

impl ReadPosition {
    /// Finds the position of the entry after `last`.
    fn find(
        log: &Arc<Log>,
        last: Version,
        truncations: TruncationCount,
    ) -> Result<ReadPosition, LogError> {
        let first = log.list()?.into_iter().rfind(|first| *first <= last.next());
        let first = first.ok_or_else(|| LogError::Purged {
            path: log.path().to_owned(),
            version: last.next(),
        })?;
        // Scan from the segment's first entry, which follows its header.
        let (log_reader, mut cursor) = log.reader_at(first, HEADER)?;
        let mut at = Version(first.0 - 1);
        while at < last {
            let header = log_reader.read(at, &mut cursor)?.header;
            at = header.version;
            cursor.offset += header.length;
        }
        Ok(ReadPosition {
            log_reader,
            cursor,
            last,
            truncations,
        })
    }
}

/// Copies a log entry into an openraft entry.
fn raft_entry<R: AsyncRuntime>(
    entry: &EntryRef<'_>,
    position: (&Path, u64),
) -> Result<EntryOf<TypeConfig<R>>, LogError> {
    let point = LogPoint {
        term: entry.header.term,
        version: entry.header.version,
    };
    let copy = blocking_if_large(entry.header.length as usize, || {
        EntryCopy::of(entry, position)
    })?;
    Ok(EntryOf::<TypeConfig<R>>::new(
        log_id::<R>(point),
        Payload(copy),
    ))
}

fn vote<R: AsyncRuntime>(ballot: Ballot) -> VoteOf<TypeConfig<R>> {
    Vote {
        leader_id: LeaderId {
            term: ballot.term.0,
            voted_for: ballot.node,
        },
        committed: ballot.elected,
    }
}

impl<R: AsyncRuntime> RaftLogReader<TypeConfig<R>> for EntryReader {
    async fn try_get_log_entries<B: RangeBounds<u64> + Clone + Debug + OptionalSend>(
        &mut self,
        range: B,
    ) -> io::Result<Vec<EntryOf<TypeConfig<R>>>> {
        // Convert the range of indexes to a half-open range of versions. A version is its index
        // plus one.
        let from = match range.start_bound() {
            Bound::Included(from) => version(*from),
            Bound::Excluded(from) => version(*from).next(),
            Bound::Unbounded => Version(1),
        };
        let to = match range.end_bound() {
            Bound::Included(to) => Version(to.saturating_add(2)),
            Bound::Excluded(to) => Version(to.saturating_add(1)),
            Bound::Unbounded => Version(u64::MAX),
        };
        self.entries::<R>(from, to, u64::MAX)
            .map_err(io::Error::other)
    }

    async fn read_vote(&mut self) -> io::Result<Option<VoteOf<TypeConfig<R>>>> {
        Ok(self.node.state().vote.map(vote::<R>))
    }

    async fn limited_get_log_entries(
        &mut self,
        start: u64,
        end: u64,
    ) -> io::Result<Vec<EntryOf<TypeConfig<R>>>> {
        self.entries::<R>(version(start), version(end), MAX_BYTES)
            .map_err(io::Error::other)
    }
}

/// Returns the log position of a version, or `None` for version 0.
pub(crate) fn point_at(node: &Arc<Node>, at: Version) -> Result<Option<LogPoint>, LogError> {
    if at == Version(0) {
        return Ok(None);
    }

    // The entry may be purged, so first try the positions saved in the node's state.
    let state = node.state();
    let adopted = state.adopted.map(|adopted| adopted.last);
    let saved_points = [
        state.purged,
        adopted,
        state.membership.map(|(point, _)| point),
    ];
    if let Some(point) = saved_points
        .into_iter()
        .flatten()
        .find(|point| point.version == at)
    {
        return Ok(Some(point));
    }
    let (point, _) = EntryReader::new(node.clone()).point(at)?;
    Ok(Some(point))
}
