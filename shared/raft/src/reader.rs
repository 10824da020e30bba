//! Reading entries back, for other nodes and for what is committed.

use std::fmt::Debug;
use std::io;
use std::ops::{Bound, RangeBounds};
use std::path::Path;
use std::sync::Arc;

use maniac_base::Version;
use maniac_log::{Ballot, Cursor, EntryCopy, EntryRef, HEADER, Log, LogError, LogPoint, Losses, Stretch};
use openraft::async_runtime::AsyncRuntime;
use openraft::entry::RaftEntry;
use openraft::impls::leader_id_std::LeaderId;
use openraft::type_config::alias::{EntryOf, VoteOf};
use openraft::{OptionalSend, RaftLogReader, Vote};

use crate::node::Node;
use crate::point::{log_id, version};
use crate::threads::blocking_if_large;
use crate::types::{Payload, Types};

/// Bytes of entries that are read at once, unless one alone has more.
const MOST: u64 = 4 << 20;

/// Reads where it stopped the last time, or else looks for the place.
pub struct Reader {
    node: Arc<Node>,
    place: Option<Place>,
}

struct Place {
    stretch: Stretch,
    cursor: Cursor,
    /// The version in front of the cursor.
    last: Version,
    losses: Losses,
}

impl Clone for Reader {
    fn clone(&self) -> Reader {
        Reader::new(self.node.clone())
    }
}

impl Reader {
    pub fn new(node: Arc<Node>) -> Reader {
        Reader { node, place: None }
    }

    /// Hands over an entry that is written.
    pub fn read<T>(
        &mut self,
        version: Version,
        take: impl FnOnce(&EntryRef<'_>, (&Path, u64)) -> Result<T, LogError>,
    ) -> Result<T, LogError> {
        let log = self.node.log();
        let (before, losses) = (Version(version.0 - 1), log.losses());
        let known = self.place.take().filter(|place| place.last == before && place.losses == losses);
        let mut place = known.map_or_else(|| Place::find(log, before, losses), Ok)?;
        let entry = place.stretch.read(before, &mut place.cursor)?;
        let taken = take(&entry, (place.stretch.segment(place.cursor.segment).path(), place.cursor.offset))?;
        place.cursor.offset += entry.header.length;
        place.last = version;
        self.place = Some(place);
        Ok(taken)
    }

    /// Where an entry stands, and its time.
    pub fn point(&mut self, version: Version) -> Result<(LogPoint, i64), LogError> {
        self.read(version, |entry, _| Ok((LogPoint { term: entry.header.term, version }, entry.header.time_ms)))
    }

    /// Entries from one version up to another that is not one of them, until they are `most` bytes.
    fn entries<R: AsyncRuntime>(
        &mut self,
        from: Version,
        to: Version,
        most: u64,
    ) -> Result<Vec<EntryOf<Types<R>>>, LogError> {
        let log = self.node.log().clone();
        let goes_on = self.place.as_ref().is_some_and(|place| place.last.next() == from);
        let from = match goes_on {
            true => from,
            // To know where the log starts, its directory is read.
            false => {
                let purged = self.node.purged()?.map_or(Version(0), |purged| purged.version);
                from.max(purged.max(log.start()?).next())
            }
        };
        self.read_all::<R>(from, to.min(log.head().written().next()), most)
    }

    /// Some of the committed entries behind a version, also of those that Raft has purged.
    pub fn committed<R: AsyncRuntime>(&mut self, last: Version) -> Result<Vec<EntryOf<Types<R>>>, LogError> {
        let to = self.node.log().visible().next();
        self.read_all::<R>(last.next(), to, MOST)
    }

    fn read_all<R: AsyncRuntime>(
        &mut self,
        from: Version,
        to: Version,
        most: u64,
    ) -> Result<Vec<EntryOf<Types<R>>>, LogError> {
        let (mut entries, mut bytes) = (Vec::new(), 0);
        for version in (from.0..to.0).map(Version) {
            let (entry, length) =
                self.read(version, |entry, place| Ok((open::<R>(entry, place)?, entry.header.length)))?;
            entries.push(entry);
            bytes += length;
            if bytes >= most {
                break;
            }
        }
        Ok(entries)
    }
}

impl Place {
    /// The place behind a version.
    fn find(log: &Arc<Log>, last: Version, losses: Losses) -> Result<Place, LogError> {
        let first = log.list()?.into_iter().rfind(|first| *first <= last.next());
        let first = first.ok_or_else(|| LogError::Purged { path: log.path().to_owned(), version: last.next() })?;
        let (stretch, mut cursor) = log.stretch_at(first, HEADER)?;
        let mut at = Version(first.0 - 1);
        while at < last {
            let header = stretch.read(at, &mut cursor)?.header;
            (at, cursor.offset) = (header.version, cursor.offset + header.length);
        }
        Ok(Place { stretch, cursor, last, losses })
    }
}

/// An entry as openraft knows it.
fn open<R: AsyncRuntime>(entry: &EntryRef<'_>, place: (&Path, u64)) -> Result<EntryOf<Types<R>>, LogError> {
    let point = LogPoint { term: entry.header.term, version: entry.header.version };
    Ok(EntryOf::<Types<R>>::new(
        log_id::<R>(point),
        Payload(blocking_if_large(entry.header.length as usize, || EntryCopy::of(entry, place))?),
    ))
}

fn vote<R: AsyncRuntime>(ballot: Ballot) -> VoteOf<Types<R>> {
    Vote { leader_id: LeaderId { term: ballot.term.0, voted_for: ballot.node }, committed: ballot.elected }
}

impl<R: AsyncRuntime> RaftLogReader<Types<R>> for Reader {
    async fn try_get_log_entries<B: RangeBounds<u64> + Clone + Debug + OptionalSend>(
        &mut self,
        range: B,
    ) -> io::Result<Vec<EntryOf<Types<R>>>> {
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
        self.entries::<R>(from, to, u64::MAX).map_err(io::Error::other)
    }

    async fn read_vote(&mut self) -> io::Result<Option<VoteOf<Types<R>>>> {
        Ok(self.node.state().vote.map(vote::<R>))
    }

    async fn limited_get_log_entries(&mut self, start: u64, end: u64) -> io::Result<Vec<EntryOf<Types<R>>>> {
        self.entries::<R>(version(start), version(end), MOST).map_err(io::Error::other)
    }
}

/// The place of a version in a node's log; nothing where nothing was ever written.
pub fn point_at(node: &Arc<Node>, at: Version) -> Result<Option<LogPoint>, LogError> {
    if at == Version(0) {
        return Ok(None);
    }
    let state = node.state();
    let adopted = state.adopted.map(|adopted| adopted.last);
    let known = [state.purged, adopted, state.membership.map(|(point, _)| point)];
    if let Some(point) = known.into_iter().flatten().find(|point| point.version == at) {
        return Ok(Some(point));
    }
    Reader::new(node.clone()).point(at).map(|(point, _)| Some(point))
}
