//! Another master key, and what follows from it: segments that are sealed with an older data key are written again with
//! the newest.
//!
//! The new file has each entry at its old offset, and takes the old one's name when it is on disk. So whoever has read the
//! old one goes on, with or without it.

use maniac_base::Version;
use maniac_seal::MasterKey;

use crate::error::LogError;
use crate::log::Log;
use crate::new_segment::NewSegment;
use crate::segment::{self, HEADER, Segment};

/// Bytes that are written at a time.
const PIECE: usize = 256 << 10;

impl Log {
    /// From here on, the store opens with another master key, and no more with the one before. Those who have it open go on.
    /// The next entry begins a segment of the new key, whoever appends it. What the log holds stays as it is for now; see
    /// `reseal`.
    ///
    /// False, and nothing is changed, while the newest segment is empty: none can follow it.
    pub fn rekey(&self, master: &MasterKey) -> Result<bool, LogError> {
        let keys = self.keys.as_ref().ok_or_else(|| LogError::NoKeyToChange { path: self.path.clone() })?;
        self.while_nobody_appends(|| {
            if self.head.end().position == HEADER {
                return Ok(false);
            }
            // Nor may it be empty after the machine has stopped.
            self.durable_to(self.head.written(), self.head.losses())?;
            self.head.begin_rekey();
            keys.change(master).map(|()| true)
        })
    }

    /// The segments that are sealed with an older data key than the newest.
    pub fn with_older_keys(&self) -> Result<Vec<Version>, LogError> {
        let Some(keys) = &self.keys else { return Ok(Vec::new()) };
        let newest = keys.newest_number();
        let mut found = Vec::new();
        for first in self.list()? {
            match segment::key_of(&*self.disk, &self.path, first) {
                // Somebody has removed it meanwhile.
                Err(error) if error.is_missing_file() => (),
                key => found.extend((key? < newest).then_some(first)),
            }
        }
        Ok(found)
    }

    /// Seals a segment with the newest data key, if that can be: another one has to follow, and all of it to be visible and
    /// on disk. Nobody may remove segments meanwhile.
    pub fn reseal(&self, first: Version) -> Result<bool, LogError> {
        self.check_process()?;
        let settled = self.head.visible().min(self.head.durable());
        let next = self.list()?.into_iter().find(|later| *later > first);
        if next.is_none_or(|next| next.0 - 1 > settled.0) {
            return Ok(false);
        }
        let old = Segment::open(&*self.disk, &self.path, first, false, self.data_keys())?;
        let new = NewSegment::begin(&self.disk, &self.path, self.data_keys())?;
        let (end, mut offset) = (old.file_length()?, HEADER);
        let (mut written, mut buffer) = (HEADER, Vec::with_capacity(2 * PIECE));
        let mut sink = |bytes: &[u8]| {
            buffer.extend_from_slice(bytes);
            if buffer.len() >= PIECE {
                new.write(&buffer, written)?;
                written += buffer.len() as u64;
                buffer.clear();
            }
            Ok::<_, LogError>(())
        };
        while offset < end {
            let entry = old.entry(offset)?;
            let place = new.place_at(first, old.created_ms, offset).expect("the store is encrypted");
            let nonce = self.nonce_for(&entry.header)?.expect("the entry is sealed");
            entry.reseal(place, nonce, &|defect| defect.at(old.path(), offset), &mut sink)?;
            offset += entry.header.length;
        }
        new.write(&buffer, written)?;
        new.finish(old.store, first, old.created_ms)?;
        old.release();
        Ok(true)
    }

    /// Takes the old data keys away, if no file is sealed with one: no segment, and nothing of what is the caller's. He sees
    /// to it that nobody writes any.
    pub fn settle_keys(&self, needed: bool) -> Result<(), LogError> {
        let Some(keys) = &self.keys else { return Ok(()) };
        self.with_append_lock(|| keys.settle(needed || !self.with_older_keys()?.is_empty()))
    }
}
