//! Compacts the origin's commits into a snapshot, from which new clones start.
//!
//! A snapshot only repeats what the commits say, so losing one in a race or a crash loses no data.
//! See docs/design/merges.md#clones.

use std::collections::HashMap;

use maniac_remote::{ListedObject, ObjectVersion, RemoteError};
use maniac_store::{Snapshot, Transaction};

use crate::error::{Result, SyncError};
use crate::format::{Header, SNAPSHOT, commit_name};
use crate::objects::Objects;
use crate::tracking::Tracking;

/// A snapshot is written when a clone costs more than this percentage of the data. The distance
/// from 200 is the least budget, and so limits how often the data is measured.
const MAX_COST_PERCENT: u64 = 175;
/// The hexadecimal digits of the number in an object's name.
const NUMBER_DIGITS: usize = 16;

pub(crate) struct Snapshots<'s>(pub &'s Objects<'s>);

/// Returns the sequence number or the id with which an object's name in `folder` begins.
fn number(object: &ListedObject, folder: &str) -> Option<u64> {
    let digits = object.name.strip_prefix(folder)?.get(..NUMBER_DIGITS)?;
    u64::from_str_radix(digits, 16).ok()
}

impl Snapshots<'_> {
    /// Returns the header of a snapshot's last object, if that is intact and belongs to this
    /// history.
    fn verify(&self, object: &[u8]) -> Result<Option<Header>> {
        let header = match Header::verify(object) {
            Ok(header) if header.is_snapshot => header,
            _ => return Ok(None),
        };
        match self.0.read_header(&commit_name(header.position.sequence))? {
            Some(commit) if commit.position == header.position => Ok(Some(header)),
            _ => Ok(None),
        }
    }

    /// Downloads the snapshot into an empty database. Returns `None` if there is no usable one.
    pub(crate) fn download(&self, empty: &Snapshot) -> Result<Option<(Header, Transaction)>> {
        let bucket = &self.0.location.bucket;
        let mut failed_header = None;
        while let Some((object, _)) = bucket.get(SNAPSHOT, self.0.should_continue)? {
            let Some(header) = self
                .verify(&object)?
                .filter(|header| failed_header != Some(*header))
            else {
                tracing::warn!(
                    url = self.0.location.url(),
                    "the origin's snapshot is corrupt; fetching all commits"
                );
                break;
            };
            // Count only this attempt's bytes, from which the caller derives the budget.
            self.0.bytes.set(0);
            match self.0.download(empty, SNAPSHOT, &object, &header) {
                // Another clone may have replaced the snapshot and deleted its parts, so try again.
                // Only a second failure of the same snapshot is corruption.
                Err(SyncError::Remote(RemoteError::Corrupt { .. })) => failed_header = Some(header),
                transaction => return Ok(Some((header, transaction?))),
            }
        }
        Ok(None)
    }

    /// Returns the sequence number of the snapshot, or 0, and the version of its last object.
    fn current(&self) -> Result<(u64, ObjectVersion)> {
        let Some((object, version)) = self
            .0
            .location
            .bucket
            .get(SNAPSHOT, self.0.should_continue)?
        else {
            return Ok((0, ObjectVersion::ABSENT));
        };
        let sequence = self
            .verify(&object)?
            .map_or(0, |header| header.position.sequence);
        Ok((sequence, version))
    }

    /// Makes the tracking branch the snapshot if a clone costs too much. Returns the new budget.
    pub(crate) fn compact(&self, tracking: &Tracking) -> Result<u64> {
        let bucket = &self.0.location.bucket;
        let should_continue = self.0.should_continue;
        let (mut sequence, mut version) = self.current()?;
        // The names of commits sort first, so this omits only those that the snapshot includes.
        let listed = bucket.list_after(Some(&commit_name(sequence)), should_continue)?;
        // A snapshot has no parent, so the parent's id is 0.
        let mut header = Header {
            is_snapshot: true,
            ..self.0.header(&tracking.snapshot, tracking.position, 0)
        };
        let snapshot_bytes = self.0.measure(&tracking.snapshot, header)?;
        let mut clone_bytes = self.cost(&listed, sequence)?;

        if 100 * clone_bytes > MAX_COST_PERCENT * snapshot_bytes && sequence < tracking.commits() {
            // Without a base, all pages are uploaded.
            let last = self.0.upload_parts(None, &tracking.snapshot, &mut header)?;
            // A snapshot never replaces a newer one, whose writer may have deleted these parts.
            while sequence < tracking.commits() {
                let swapped = bucket.swap(SNAPSHOT, &version, last.clone(), should_continue)?;
                if swapped.is_some() {
                    sequence = tracking.commits();
                    break;
                }
                let (current_sequence, current_version) = self.current()?;
                if current_version == version {
                    // The write was refused although nothing has changed. Leave no budget, so that
                    // the next push tries again.
                    return Ok(0);
                }
                sequence = current_sequence;
                version = current_version;
            }
            clone_bytes = snapshot_bytes;
        }

        // Delete the parts of older snapshots.
        for part in listed
            .iter()
            .filter(|object| number(object, "snapshots/").is_some_and(|of| of < sequence))
        {
            bucket.delete(&part.name, should_continue)?;
        }
        Ok((2 * snapshot_bytes).saturating_sub(clone_bytes))
    }

    /// Returns the bytes that a clone downloads if it starts from the snapshot of commit `start`.
    fn cost(&self, listed: &[ListedObject], start: u64) -> Result<u64> {
        let mut bytes = 0;
        // A part is named by its commit's id, so its header must supply the sequence number.
        let mut sequences = HashMap::new();
        for object in listed {
            let commit = match number(object, "parts/") {
                None => number(object, "commits/"),
                Some(id) => match sequences.get(&id) {
                    Some(sequence) => *sequence,
                    None => {
                        let header = self.0.read_header(&object.name)?;
                        let sequence = header.map(|header| header.position.sequence);
                        sequences.insert(id, sequence);
                        sequence
                    }
                },
            };
            if commit > Some(start)
                || object.name == SNAPSHOT
                || number(object, "snapshots/") == Some(start)
            {
                bytes += object.bytes;
            }
        }
        Ok(bytes)
    }
}
