//! Checks every byte of a log for corruption, even if the log cannot be opened.
//!
//! Writers may run concurrently, so an invalid entry is read again before it is reported. A torn
//! tail is not corruption: recovery truncates it.

use std::path::Path;

use maniac_base::{StoreId, Version};
use maniac_crypto::DataKeys;
use maniac_disk::Disk;

use crate::compressed::CompressedEntries;
use crate::copied_log::ends_early;
use crate::entry::{Checked, Header};
use crate::error::LogError;
use crate::head::read_stale_head;
use crate::open_mode::OpenMode;
use crate::read_ahead::ReadAhead;
use crate::segment::{self, HEADER, Segment};

/// The summary of an inspection.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Inspected {
    /// The store's id, or `None` if no segment could be opened.
    pub store: Option<StoreId>,
    /// The last version in the log.
    pub end: Version,
}

/// Passes each problem in the segments of the store at `path` to `report`. The caller must prevent
/// concurrent purging.
///
/// # Errors
/// `Io` if the directory cannot be listed, or an open segment cannot be read.
pub fn inspect(
    disk: &dyn Disk,
    path: &Path,
    keys: Option<&dyn DataKeys>,
    report: &mut dyn FnMut(LogError),
) -> Result<Inspected, LogError> {
    let mut segments = segment::list(disk, path)?;
    let mut inspected = Inspected::default();
    let mut n = 0;
    while n < segments.len() {
        let first = segments[n];
        // The oldest segment may start anywhere, because earlier ones may have been purged.
        let expected = if n == 0 { first } else { inspected.end.next() };
        if expected < first {
            let reason = format!(
                "{} missing between the segment before and this one",
                versions(expected, first)
            );
            report(LogError::corrupt(
                &segment::segment_path(path, first),
                0,
                reason,
            ));
        }
        n += 1;
        match Segment::open(disk, path, first, OpenMode::ReadOnly, keys) {
            Ok(segment) => {
                if *inspected.store.get_or_insert(segment.store) != segment.store {
                    // The store's id is at byte 8 of the header.
                    report(LogError::corrupt(
                        segment.path(),
                        8,
                        "the segment belongs to another store than the first",
                    ));
                }
                let is_last = n == segments.len();
                let inspector = SegmentInspector {
                    disk,
                    path,
                    segment: &segment,
                    is_last,
                };
                inspected.end = inspector.inspect(report)?;
            }
            Err(error) => {
                // Opening reports a wrong magic as `NotAStore`, but in a store it is corruption.
                if let LogError::NotAStore { .. } = error {
                    let segment = segment::segment_path(path, first);
                    report(LogError::corrupt(&segment, 0, "it has no segment header"));
                } else {
                    report(error);
                }
                // Do not report this segment's versions again as a gap.
                inspected.end = segments.get(n).map_or(first, |next| Version(next.0 - 1));
            }
        }
        if n == segments.len() {
            // Include the segments that were created meanwhile.
            let current = segment::list(disk, path)?;
            segments.extend(current.into_iter().filter(|later| *later > first));
        }
    }
    Ok(inspected)
}

/// Checks one segment.
struct SegmentInspector<'a> {
    disk: &'a dyn Disk,
    path: &'a Path,
    segment: &'a Segment,
    is_last: bool,
}

impl SegmentInspector<'_> {
    /// Checks the segment, and returns its last version.
    fn inspect(&self, report: &mut dyn FnMut(LogError)) -> Result<Version, LogError> {
        let segment = self.segment;
        let mut last = Version(self.segment.first.0 - 1);
        let mut offset = HEADER;
        let corrupt = |offset, reason: String| LogError::corrupt(segment.path(), offset, reason);
        if let Some(compressed) = segment.compressed_entries() {
            if let Err(error) = self.check_compressed(compressed) {
                report(error);
            }
            return Ok(compressed.footer().last);
        }
        let mut ahead = ReadAhead::default();
        loop {
            let reason = match ahead.check(segment, offset)? {
                Checked::Valid(header) if header.version == last.next() => {
                    // In an encrypted store, also verify that the entry has not been altered.
                    self.authenticate(offset, &header, report);
                    last = header.version;
                    offset += header.length;
                    continue;
                }
                Checked::Valid(header) => {
                    format!("version {} follows version {last}", header.version)
                }
                // An entry of a newer build cannot be skipped, so the check of this segment ends.
                Checked::Newer(defect) => {
                    report(defect.at(segment.path(), offset));
                    return Ok(last);
                }
                // A closed segment ends exactly after its last entry.
                _ if !self.is_last && offset >= segment.file_length()? => return Ok(last),
                _ => "an entry is corrupt".to_owned(),
            };

            // The expected entry is not here, so look for a later one. In the last segment, only an
            // entry that proves this one to have been durable counts: the rest may be a torn tail.
            let is_later = |header: &Header| {
                header.version > last.next() && (!self.is_last || header.durable_before() > last)
            };
            // Entries start at multiples of eight bytes.
            let later = segment.next_entry(offset + 8, &is_later)?;
            // `HEAD` records how far the log was durable, even if it is from an earlier boot.
            let head = read_stale_head(self.disk, self.path, segment.store).unwrap_or_default();

            // A writer may have completed the entry meanwhile, so check it once more.
            if let Checked::Valid(header) = segment.check(offset)?
                && header.version == last.next()
            {
                continue;
            }

            match later {
                Some((at, header)) => {
                    report(corrupt(
                        offset,
                        format!("{reason}: {} lost", versions(last.next(), header.version)),
                    ));
                    last = Version(header.version.0 - 1);
                    offset = at;
                }
                None if !self.is_last => {
                    report(corrupt(
                        offset,
                        format!("{reason}, and nothing after it in this segment can be read"),
                    ));
                    return Ok(last);
                }
                // A writer has started the next segment meanwhile.
                None if segment::exists(self.disk, self.path, last.next()) => return Ok(last),
                None => {
                    // A copy of a live store may have a `HEAD` that is newer than its log.
                    if head.durable > last && !ends_early(segment, offset, &head)? {
                        let lost = versions(last.next(), head.durable.next());
                        report(corrupt(
                            offset,
                            format!(
                                "the log ends here: {lost} lost, although the log was durable that far"
                            ),
                        ));
                    }
                    return Ok(last);
                }
            }
        }
    }

    /// Verifies the blocks of a compressed segment, and the sequence of its versions.
    fn check_compressed(&self, compressed: &CompressedEntries) -> Result<(), LogError> {
        let path = self.segment.path();
        let first = self.segment.first;
        compressed
            .blocks()
            .check()
            .map_err(|(offset, defect)| defect.at(path, offset))?;
        let directory = compressed
            .directory()
            .map_err(|defect| defect.at(path, HEADER))?;
        let versions =
            (0..directory.entries().len()).map(|entry| directory.head(entry).0.version.0);
        if !versions.eq(first.0..=compressed.footer().last.0) {
            return Err(LogError::corrupt(
                path,
                HEADER,
                "the versions of the compressed segment are not consecutive",
            ));
        }
        // Only a closed segment is compressed, so it must have a successor.
        if self.is_last && !segment::exists(self.disk, self.path, compressed.footer().last.next()) {
            return Err(LogError::corrupt(
                path,
                HEADER,
                "the segments after this one are missing",
            ));
        }
        Ok(())
    }

    /// Verifies the authentication tags of an encrypted entry.
    fn authenticate(&self, offset: u64, header: &Header, report: &mut dyn FnMut(LogError)) {
        // The checksums that the caller has verified are all that a plain entry has.
        if !header.encrypted && !self.segment.is_encrypted() {
            return;
        }
        let entry = self.segment.entry(offset);
        let checked = entry.and_then(|entry| {
            entry
                .check_all()
                .map_err(|defect| defect.at(self.segment.path(), offset))
        });
        if let Err(error) = checked {
            report(error);
        }
    }
}

/// Formats the range `from..to` as the subject of a message.
fn versions(from: Version, to: Version) -> String {
    match to.0 - from.0 {
        1 => format!("version {from} is"),
        _ => format!("versions {from} to {} are", to.0 - 1),
    }
}
