//! What makes a bucket have what a store has.
//!
//! ```text
//!   log behind the last piece ──> pieces, and what is short into the root itself
//!   a checkpoint, once 64 MiB of log are behind the last one ──> packs, manifest ──> a new index ──> the root names it
//! ```
//!
//! Nothing refers to an object before it is there, and whoever reads finds all that its root refers to: what is not needed
//! any more stays for an hour. The newest checkpoint and the log behind it are the whole store: an entry that refers to an older
//! version, such as a branch of yesterday's, comes together with a checkpoint that has that version.

use std::collections::BTreeSet;
use std::sync::Arc;

use maniac_base::Version;
use maniac_disk::Disk;
use maniac_disk::os::Os;
use maniac_log::{LogError, segment_path};
use maniac_store::{CHECKPOINT_EVERY, CheckpointFiles, LogPiece, LogPlace, Store, StoreError};

use crate::bucket::{Bucket, GoOn, ReadAt, Seen};
use crate::checkpoint::CheckpointSender;
use crate::error::RemoteError;
use crate::known::Known;
use crate::local_file::{LocalFile, checksum_of};
use crate::root::{FOREIGN, Index, ROOT_NAME, Root, StoredPiece, is_index};

/// The end of the log is in the root while it is not longer: that is one request for each upload.
const TAIL: u64 = 128 << 10;
/// So many pieces are in the root, which is written each time.
const PIECES: usize = 64;
/// Objects that nothing refers to any more stay so long for those who found them in an earlier root.
pub const GRACE_MS: i64 = 60 * 60 * 1000;

const NODE: u128 = u32::from_be_bytes(*b"NODE") as u128;

/// What a directory is known by as a node of a cluster that has taken over at the root of this number. When it leads again, the
/// bucket has other files than it has left there.
fn as_node(writer: u128, since: u64) -> u128 {
    NODE << 96 | u128::from(since as u32) << 64 | u128::from(writer as u64)
}

fn is_node(writer: u128) -> bool {
    writer >> 96 == NODE
}

/// How it stands with the log that was sent.
#[derive(PartialEq)]
enum Sent {
    Published,
    /// It begins anew. Whoever restores still sees the old one, until an index is written.
    Anew,
    /// It needs more than the newest checkpoint there has, and the root does not name it yet.
    HeldBack,
}

pub struct Uploader {
    pub bucket: Arc<Bucket>,
    writer: u128,
    checkpoints: CheckpointSender,
    /// What this one has written last, and what it has seen another node write.
    known: Option<Known>,
    observed: Option<Known>,
    /// What could not be removed, and when that was tried.
    pub complaint: Option<(RemoteError, i64)>,
}

impl Uploader {
    pub fn new(bucket: Bucket, writer: u128) -> Uploader {
        let (bucket, checkpoints) = (Arc::new(bucket), CheckpointSender::default());
        Uploader { bucket, writer, checkpoints, known: None, observed: None, complaint: None }
    }

    /// Makes a bucket this store's own, if it has nothing that the store lacks. The caller holds the lock for uploads.
    pub fn claim(&mut self, store: &Arc<Store>, go_on: GoOn<'_>) -> Result<(), RemoteError> {
        let url = || self.bucket.url().to_owned();
        let mut known = match Known::read(&self.bucket, go_on)? {
            None => {
                let root = Root::first(store.id().0, self.writer, store.key_file()?.unwrap_or_default());
                Known { root, index: Index::default(), seen: Seen::NOTHING }
            }
            Some(known) if known.root.store != store.id().0 => {
                return Err(RemoteError::AnotherStore { url: url() });
            }
            // Whichever node leads takes it when it has something to send.
            Some(known) if store.log().is_replica() && is_node(known.root.writer) => return Ok(()),
            Some(known) if known.root.writer == self.writer => {
                // Since then this directory may have got another key.
                self.has_other_files(store, &known, &store.key_file()?.unwrap_or_default())?;
                known
            }
            Some(known) => {
                let has_all = match known.is_continued_by(store)? {
                    Some(true) => !known.has_other_time(store)?,
                    Some(false) if opens_the_same(&store.key_file()?.unwrap_or_default(), &known.root.key) => false,
                    _ => known.end_in(store)?.is_some(),
                };
                if !has_all {
                    return Err(RemoteError::Diverged { url: url(), there: known.root.end.version });
                }
                known
            }
        };
        self.sign(store, &mut known);
        known.write_index(&self.bucket, go_on)?;
        self.write_root(&mut known, go_on)?;
        self.known = Some(known);
        Ok(())
    }

    /// Sends what is new. Gives where the log ends there, and the time of its newest entry. All processes of this store have
    /// `shipped` so much, and the caller holds the lock for uploads.
    pub fn flush(
        &mut self,
        store: &Arc<Store>,
        shipped: Version,
        go_on: GoOn<'_>,
    ) -> Result<(LogPlace, i64), RemoteError> {
        let known = match self.known.take() {
            Some(known) if known.root.end.version == shipped => known,
            _ => self.writable(store, go_on)?,
        };
        match self.send(store, known, false, go_on) {
            // A process of this store was killed after it had written there, and before it could tell. Or somebody has taken over.
            Err(RemoteError::Outrun { .. }) => {
                let known = self.writable(store, go_on)?;
                self.send(store, known, false, go_on)
            }
            sent => sent,
        }
    }

    /// Uploads the whole store in place of what the bucket has. The old root stays valid until the
    /// upload is complete. The caller holds the lock for uploads.
    pub fn replace_all(&mut self, store: &Arc<Store>, mut known: Known, go_on: GoOn<'_>) -> Result<(), RemoteError> {
        known.drop_where(|_| true, |_| true);
        let Root { store: id, writer, number, index, key, .. } = known.root;
        known.root = Root { number, index, ..Root::first(id, writer, key) };
        self.send(store, known, true, go_on).map(drop)
    }

    /// The same for a node of a cluster that does not lead: it only looks how far the leader has come.
    pub fn observe(&mut self, store: &Arc<Store>, go_on: GoOn<'_>) -> Result<Option<(LogPlace, i64)>, RemoteError> {
        if let Some(known) = Known::read_since(&self.bucket, self.observed.as_ref(), go_on)? {
            self.observed = Some(known);
        }
        self.known = None;
        self.observed.as_ref().filter(|known| !known.lacks_beginning()).map_or(Ok(None), |known| known.end_in(store))
    }

    /// The checkpoint that this directory's next one would be rebased onto, as far as is known.
    pub fn foreign(&self, store: &Store) -> Option<Version> {
        let known = self.known.as_ref().or(self.observed.as_ref()).filter(|_| store.log().is_replica())?;
        let newest = if self.has_written(known) { known.foreign() } else { known.index.checkpoints.last() };
        newest.map(|newest| newest.version)
    }

    /// Whether the bucket was seen to be written by another node.
    pub fn has_seen_another(&self) -> bool {
        self.observed.as_ref().is_some_and(|known| !self.has_written(known))
    }

    /// Whether a checkpoint has come since the last upload that is worth its copy. It takes no request to know.
    pub fn has_checkpoint_due(&self, store: &Store) -> bool {
        self.known.as_ref().is_some_and(|known| due(store, known, false).is_ok_and(|due| due.is_some()))
    }

    fn send(
        &mut self,
        store: &Arc<Store>,
        mut known: Known,
        replaces: bool,
        go_on: GoOn<'_>,
    ) -> Result<(LogPlace, i64), RemoteError> {
        let Root { number, index, .. } = known.root;
        let takes_over = !self.has_written(&known);
        if takes_over {
            store.clear_rebase_directory();
        }
        self.sign(store, &mut known);
        let newest = known.index.checkpoints.last().map(|at| at.version);
        let sent = self.send_log(store, &mut known, takes_over || replaces, None, go_on)?;
        let mut is_whole = self.send_checkpoints(store, &mut known, sent == Sent::HeldBack, go_on)?;
        if !is_whole {
            // The log there ends with the new checkpoint, so that nothing in it needs yet another.
            let made = store.checkpoint_in_turn(go_on)?.map_or(known.root.end.version, |made| made.version);
            self.send_log(store, &mut known, false, Some(made), go_on)?;
            is_whole = self.send_checkpoints(store, &mut known, true, go_on)?;
        }
        if !is_whole {
            return Err(RemoteError::Outrun { url: self.bucket.url().to_owned() });
        }
        let is_changed = sent != Sent::Published || known.index.checkpoints.last().map(|at| at.version) != newest;
        if expire(store, &mut known)? || is_changed {
            known.write_index(&self.bucket, go_on)?;
            self.publish(store, &mut known, go_on)?;
        }
        // Only whoever has just written the root knows that nobody else has.
        let has_new_index = known.root.index != index;
        if known.root.number > number && self.remove_garbage(&mut known, has_new_index, go_on)? {
            known.write_index(&self.bucket, go_on)?;
            self.publish(store, &mut known, go_on)?;
        }
        let there = (known.root.end, known.root.time_ms);
        self.known = Some(known);
        Ok(there)
    }

    /// Sends those that are due. Says whether the newest one there and the log behind it are the whole store then, which they
    /// are not so far if the log `needs_more`.
    fn send_checkpoints(
        &mut self,
        store: &Arc<Store>,
        known: &mut Known,
        mut needs_more: bool,
        go_on: GoOn<'_>,
    ) -> Result<bool, RemoteError> {
        while let Some(checkpoint) = due(store, known, needs_more)? {
            let CheckpointFiles { version, segment, offset, .. } = checkpoint;
            let lacks = store.log_needs_more(version, LogPlace { version, segment, offset }, known.root.end.version)?;
            if lacks && !known.lacks_beginning() {
                if !needs_more {
                    // That one is sent the next time.
                    store.checkpoint()?;
                }
                break;
            }
            let sent = self.checkpoints.send(&self.bucket, store, known, &checkpoint, go_on)?;
            known.index.checkpoints.push(sent);
            needs_more = lacks;
        }
        // A node of a cluster may have taken over a log that begins late, and made none yet.
        Ok(!needs_more && !known.lacks_beginning())
    }

    fn sign(&self, store: &Store, known: &mut Known) {
        if !store.log().is_replica() {
            known.root.writer = self.writer;
        } else if !self.has_written(known) {
            known.root.writer = as_node(self.writer, known.root.number);
            let newest = known.index.checkpoints.last_mut().into_iter();
            newest.flat_map(|newest| &mut newest.packs).for_each(|pack| pack.mark = FOREIGN);
        } else if !is_node(known.root.writer) {
            known.root.writer = as_node(self.writer, known.root.number);
        }
    }

    fn has_written(&self, known: &Known) -> bool {
        self.is_writer(known.root.writer)
    }

    fn is_writer(&self, writer: u128) -> bool {
        writer == self.writer || is_node(writer) && writer as u64 == self.writer as u64
    }

    /// Returns true if a root is this directory's, or that of another node of its cluster.
    pub fn may_overwrite(&self, store: &Store, root: &Root) -> bool {
        root.store == store.id().0 && (self.is_writer(root.writer) || store.log().is_replica() && is_node(root.writer))
    }

    /// What is there, if this directory may write it: a cluster's leader takes over from the one before.
    pub fn writable(&self, store: &Arc<Store>, go_on: GoOn<'_>) -> Result<Known, RemoteError> {
        if !store.log().is_replica() {
            // The directory may have been taken back to an earlier day, and gone on from there.
            let known = self.own(go_on)?;
            return match known.has_other_time(store)? {
                true => Err(RemoteError::Diverged { url: self.bucket.url().to_owned(), there: known.root.end.version }),
                false => Ok(known),
            };
        }
        let url = self.bucket.url().to_owned();
        let Some(known) = Known::read(&self.bucket, go_on)? else { return Err(RemoteError::Empty { url }) };
        // The last writer needs no majority: it uploads only committed entries, under a condition.
        if !self.has_written(&known) {
            // It may have been deposed, or not show everything yet.
            store.read_within(std::time::Duration::ZERO)?;
            if !store.leads() {
                return Err(RemoteError::Outrun { url });
            }
            let there = known.root.end.version;
            if !self.may_overwrite(store, &known.root) {
                return Err(RemoteError::Fenced { url, there });
            }
            // A node that has begun with a later checkpoint can't compare.
            if there >= store.log_start()? && known.end_in(store)?.is_none() {
                return Err(RemoteError::Diverged { url, there });
            }
        }
        Ok(known)
    }

    /// What is there, if it is this directory that writes it.
    pub fn own(&self, go_on: GoOn<'_>) -> Result<Known, RemoteError> {
        let url = self.bucket.url().to_owned();
        match Known::read(&self.bucket, go_on)? {
            Some(known) if self.has_written(&known) => Ok(known),
            Some(known) => Err(RemoteError::Fenced { url, there: known.root.end.version }),
            None => Err(RemoteError::Empty { url }),
        }
    }

    /// Sends what is new of the log. What is sent for a `checkpoint` ends with that, and is held back.
    fn send_log(
        &self,
        store: &Arc<Store>,
        known: &mut Known,
        takes_over: bool,
        checkpoint: Option<Version>,
        go_on: GoOn<'_>,
    ) -> Result<Sent, RemoteError> {
        let key = store.key_file()?.unwrap_or_default();
        // Another node's segment may end with the same bytes as ours, and be sealed with another salt.
        let is_other = self.has_other_files(store, known, &key)? || takes_over;
        let before = if is_other { known.end_in(store)?.map(|(end, _)| end) } else { Some(known.root.end) };
        let mut begins_anew = is_other && !self.bridge(store, known, &key, go_on)?;
        let pieces = loop {
            let pieces = store.pieces_to(known.behind_pieces(), checkpoint);
            let has = |tail: &LogPiece| match &pieces {
                Ok(pieces) => pieces.iter().any(|piece| (piece.segment, piece.start) == (tail.segment, tail.start)),
                Err(error) => !matches!(error, StoreError::Log(LogError::Purged { .. })),
            };
            match known.root.tail.take() {
                // Only the root has it any more: a checkpoint has come here, and its segment has gone.
                Some((tail, bytes)) if !begins_anew && !has(&tail) => {
                    known.root.pieces.push(self.send_bytes(store, tail, &bytes, go_on)?);
                }
                tail => {
                    known.root.tail = tail;
                    break pieces;
                }
            }
        };
        let pieces = match pieces {
            Ok(pieces) if !begins_anew => pieces,
            // The log may also have gone on without this bucket for long.
            Ok(_) | Err(StoreError::Log(LogError::Purged { .. })) => {
                begins_anew = true;
                known.root.key = key;
                known.drop_where(|_| true, |_| true);
                store.pieces_to(None, checkpoint)?
            }
            Err(error) => return Err(error.into()),
        };
        let LogPlace { version, segment, .. } = known.root.end;
        let is_new = |piece: &&LogPiece| is_other || begins_anew || (piece.last, piece.segment) != (version, segment);
        let sent = match checkpoint {
            _ if begins_anew => Sent::Anew,
            Some(_) => Sent::HeldBack,
            None => Sent::Published,
        };
        let Some(newest) = pieces.last().filter(is_new) else { return Ok(sent) };
        let (newest, mut tail) = (*newest, None);
        for piece in pieces {
            let length = piece.end - piece.start;
            if piece == newest && length <= TAIL {
                let mut bytes = vec![0; length as usize];
                store.read_log(piece.segment, piece.start, &mut bytes)?;
                tail = Some((piece, bytes));
            } else {
                // The file may be replaced by one that is sealed with another key.
                let file = LocalFile::open(store, segment_path(store.path(), piece.segment))?;
                let read = |at: u64, out: &mut [u8]| file.read(piece.start + at, out);
                known.root.pieces.push(self.send_piece(store, piece, &read, go_on)?);
            }
        }
        let mut last = [0; 8];
        store.read_log(newest.segment, newest.end - 8, &mut last)?;
        let end = LogPlace { version: newest.last, segment: newest.segment, offset: newest.end };
        // A segment without an entry doesn't say when the last one was written.
        let stored = known.pieces().next_back().map(|stored| stored.piece);
        let timed = [newest].into_iter().chain(stored).find(|piece| piece.last == end.version && piece.time_ms != 0);
        let time_ms = timed.map_or(known.root.time_ms, |piece| piece.time_ms);
        known.root = Root { end, last, time_ms, tail, ..known.root.clone() };
        if sent != Sent::Published {
            return Ok(sent);
        }
        if let Some((checkpoint, before)) = known.index.checkpoints.last().zip(before)
            && store.log_needs_more(checkpoint.version, before, end.version)?
        {
            return Ok(Sent::HeldBack);
        }
        // A restore without the root can't tell a bridge from what the last leader has left unfinished.
        if is_other || known.root.pieces.len() > PIECES {
            known.write_index(&self.bucket, go_on)?;
        }
        self.publish(store, known, go_on)?;
        Ok(sent)
    }

    /// Whether the files there are others than here: they were sealed with another key since, or are another node's. A log
    /// that is another one is an error.
    fn has_other_files(&self, store: &Store, known: &Known, key: &[u8]) -> Result<bool, RemoteError> {
        let is_continued = known.is_continued_by(store)?.unwrap_or(true);
        let has_rekeyed = !opens_the_same(key, &known.root.key);
        let is_ahead = known.root.end.version > store.head();
        if !is_continued && (is_ahead || !has_rekeyed && data_keys(key) <= 1 && !store.log().is_replica()) {
            return Err(RemoteError::Diverged { url: self.bucket.url().to_owned(), there: known.root.end.version });
        }
        Ok(has_rekeyed || !is_continued)
    }

    /// Leads from the log that another node has sent to the next segment of this one. False if what is there can't go on so.
    fn bridge(&self, store: &Arc<Store>, known: &mut Known, key: &[u8], go_on: GoOn<'_>) -> Result<bool, RemoteError> {
        // No checkpoint of ours would fit in front of a log that lacks one.
        let has_beginning = known.log().next().is_some() && !known.lacks_beginning();
        let is_usable = has_beginning && opens_the_same(key, &known.root.key) && data_keys(key) <= 1;
        let Some((end, _)) = known.end_in(store)?.filter(|_| is_usable) else { return Ok(false) };
        // A segment without an entry gives way to ours of the same name.
        let tail = known.root.tail.take().filter(|(tail, _)| tail.last >= tail.segment);
        for (piece, bytes) in tail.into_iter().chain(store.bridge(end)?) {
            known.root.pieces.push(self.send_bytes(store, piece, &bytes, go_on)?);
        }
        Ok(known.behind_pieces().is_some())
    }

    fn send_bytes(
        &self,
        store: &Store,
        piece: LogPiece,
        bytes: &[u8],
        go_on: GoOn<'_>,
    ) -> Result<StoredPiece, RemoteError> {
        let read = |at: u64, out: &mut [u8]| {
            out.copy_from_slice(&bytes[at as usize..][..out.len()]);
            Ok(())
        };
        self.send_piece(store, piece, &read, go_on)
    }

    fn send_piece(
        &self,
        store: &Store,
        piece: LogPiece,
        read: ReadAt<'_>,
        go_on: GoOn<'_>,
    ) -> Result<StoredPiece, RemoteError> {
        let length = piece.end - piece.start;
        let stored = StoredPiece { piece, checksum: checksum_of(length, read)? };
        store.expect_orphans()?;
        self.bucket.put_file(&stored.name(), length, read, go_on)?;
        Ok(stored)
    }

    /// Has the root name what was sent, unless the store has got another key meanwhile: then the root's opens not all of it.
    fn publish(&self, store: &Store, known: &mut Known, go_on: GoOn<'_>) -> Result<(), RemoteError> {
        if !opens_the_same(&known.root.key, &store.key_file()?.unwrap_or_default()) {
            return Err(RemoteError::Outrun { url: self.bucket.url().to_owned() });
        }
        self.write_root(known, go_on)
    }

    fn write_root(&self, known: &mut Known, go_on: GoOn<'_>) -> Result<(), RemoteError> {
        known.root.number += 1;
        known.root.written_ms = Os.now_ms();
        match self.bucket.swap(ROOT_NAME, &known.seen, known.root.encode(), go_on)? {
            Some(seen) => known.seen = seen,
            // Somebody else has written it, or this was written and the answer got lost.
            None => {
                let now = Known::read(&self.bucket, go_on)?.filter(|now| now.root == known.root);
                known.seen = now.ok_or_else(|| RemoteError::Outrun { url: self.bucket.url().to_owned() })?.seen;
            }
        }
        Ok(())
    }

    /// Removes what nothing has referred to for long, and says whether that is worth a new index, without which the next
    /// process would remove it again. That this fails keeps nothing from being sent.
    ///
    /// Each index turns the one before into garbage. So indexes alone are worth none, and wait until one `is_new` anyway.
    fn remove_garbage(&mut self, known: &mut Known, is_new: bool, go_on: GoOn<'_>) -> Result<bool, RemoteError> {
        let old = Os.now_ms() - GRACE_MS;
        if self.complaint.as_ref().is_some_and(|(_, tried_ms)| *tried_ms > old) {
            return Ok(false);
        }
        self.complaint = None;
        let due = known.garbage_since(old);
        if due.iter().all(|name| is_index(name) && !is_new) {
            return Ok(false);
        }
        let (referred, mut removed) = (known.referred(), BTreeSet::new());
        for name in due {
            match if referred.contains(name) { Ok(()) } else { self.bucket.delete(name, go_on) } {
                Ok(()) => drop(removed.insert(name.to_owned())),
                Err(error @ RemoteError::Interrupted { .. }) => return Err(error),
                Err(error) => {
                    self.complaint = Some((error, Os.now_ms()));
                    break;
                }
            }
        }
        known.index.garbage.retain(|(_, name)| !removed.contains(name));
        Ok(removed.iter().any(|name| !is_index(name)))
    }
}

/// Lets go of what the store doesn't keep any more, and says whether there was something.
fn expire(store: &Store, known: &mut Known) -> Result<bool, RemoteError> {
    let times: Vec<(Version, i64)> = known.index.checkpoints.iter().map(|at| (at.version, at.time_ms)).collect();
    let Some(base) = store.kept_since(&times)? else { return Ok(false) };
    let (version, segment, before) = (times[base].0, known.index.checkpoints[base].segment, known.index.garbage.len());
    known.drop_where(|at| at.version < version, |stored| stored.piece.segment < segment);
    Ok(known.index.garbage.len() > before)
}

/// The checkpoint to send, if one `is_needed` or worth it: whoever restores reads all of the log behind it, and nothing in front of the
/// first one ever expires.
fn due(store: &Store, known: &Known, is_needed: bool) -> Result<Option<CheckpointFiles>, RemoteError> {
    let newest = known.index.checkpoints.last().map(|at| at.version);
    let behind = |stored: &&StoredPiece| newest.is_none_or(|version| stored.piece.last > version);
    let bytes: u64 = known.pieces().filter(behind).map(|stored| stored.piece.end - stored.piece.start).sum();
    let since_ms = known.index.checkpoints.last().map(|at| at.time_ms).or_else(|| Some(known.log().next()?.time_ms));
    let step_ms = store.retention()?.step_ms(GRACE_MS as u64);
    let is_old = since_ms.is_some_and(|since_ms| known.root.time_ms.abs_diff(since_ms) >= step_ms);
    // The log there may be another node's, whose segments end elsewhere.
    let fits = |files: &CheckpointFiles| {
        known.log().any(|piece| piece.segment == files.segment && piece.last >= files.version)
    };
    match () {
        // The oldest, so that all can be restored that the store still shows.
        () if known.lacks_beginning() => Ok(store.oldest_checkpoint(known.root.end)?),
        () if bytes < CHECKPOINT_EVERY && !is_old && !is_needed => Ok(None),
        () => Ok(store.newest_checkpoint(known.root.end)?.filter(|files| Some(files.version) > newest && fits(files))),
    }
}

/// Whether two files `KEY` open the same: they have one master key, and as many data keys.
fn opens_the_same(one: &[u8], other: &[u8]) -> bool {
    one.get(..48) == other.get(..48) && data_keys(one) == data_keys(other)
}

/// How many data keys a file `KEY` has (docs/format.md). While there are several, files are being sealed with the newest one, so
/// that their bytes change.
fn data_keys(key: &[u8]) -> u16 {
    key.get(60..62).map_or(0, |count| u16::from_le_bytes([count[0], count[1]]))
}
