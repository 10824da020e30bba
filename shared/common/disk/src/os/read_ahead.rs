//! Tells a scan of a mapped file from single lookups (docs/design/checkpoints.md#read-ahead).
//!
//! Each thread remembers which pages it has read in a few recent regions. A region of which many
//! pages were read belongs to a scan, in whatever order they were read. Lookups in a large file
//! displace each other's regions before that happens. Threads share no state, so that a read
//! from the page cache stays cheap.

use std::cell::Cell;
use std::ops::Range;

/// The size of a region: the unit of read-ahead, which is also the default of Linux.
pub(crate) const REGION_BYTES: usize = 128 << 10;
const PAGE_BYTES: usize = REGION_BYTES / u32::BITS as usize;
/// A region belongs to a scan once this many of its 32 pages have been read.
const SCAN_PAGES: u32 = 12;
/// The distance at which the read-ahead runs before a scan, in regions.
const LEAD: usize = 8;
/// The number of regions that a thread remembers.
const SLOTS: usize = 64;

/// The reads of one region.
#[derive(Clone, Copy)]
struct Region {
    /// The address of the region's first byte, which tells the regions of all mappings apart.
    address: usize,
    /// A bit for each page that has been read.
    pages: u32,
}

impl Region {
    const UNUSED: Region = Region {
        address: 0,
        pages: 0,
    };

    fn is_scanned(self) -> bool {
        self.pages.count_ones() >= SCAN_PAGES
    }
}

thread_local! {
    static REGIONS: [Cell<Region>; SLOTS] = const { [const { Cell::new(Region::UNUSED) }; SLOTS] };
}

/// Records a read of `range` in the mapping at the address `mapping`. Returns the range that a scan
/// will need soon, which may reach beyond the mapping.
pub(crate) fn record(mapping: usize, range: Range<usize>) -> Option<Range<usize>> {
    let start = range.start - range.start % REGION_BYTES;
    let address = mapping + start;
    REGIONS.with(|regions| {
        let slot_of = |address: usize| &regions[address / REGION_BYTES % SLOTS];
        // If the slot holds another region, this one starts without any pages.
        let recall = |address: usize| match slot_of(address).get() {
            region if region.address == address => region,
            _ => Region { address, pages: 0 },
        };

        let before = recall(address);
        let pages = before.pages | pages_of(range.start - start..range.end - start);
        // Reading known pages again says nothing about a scan.
        if pages == before.pages {
            return None;
        }
        let after = Region { address, pages };
        slot_of(address).set(after);
        // Request pages only once, at the read that makes the region part of a scan.
        if before.is_scanned() || !after.is_scanned() {
            return None;
        }

        // A scan that comes from the previous region has already requested all but the last one.
        let is_continued = start > 0 && recall(address - REGION_BYTES).is_scanned();
        let last = start + LEAD * REGION_BYTES;
        let first = if is_continued { last } else { start };
        Some(first..last + REGION_BYTES)
    })
}

/// Returns the bits of the pages that a range touches. The range begins within its region.
fn pages_of(range: Range<usize>) -> u32 {
    let first = range.start / PAGE_BYTES;
    let end = range.end.min(REGION_BYTES).div_ceil(PAGE_BYTES);
    ((1_u64 << end) - (1_u64 << first)) as u32
}

#[cfg(test)]
mod tests {
    use super::*;

    const MAPPING: usize = 0x7000_3000;
    const PAGES: usize = 50_000;

    /// Reads these pages, and returns the ranges that were requested.
    fn requests(pages: impl Iterator<Item = usize>) -> Vec<Range<usize>> {
        let ranges = pages.map(|page| page * PAGE_BYTES..(page + 1) * PAGE_BYTES);
        ranges.filter_map(|range| record(MAPPING, range)).collect()
    }

    #[test]
    fn scattered_lookups_request_nothing() {
        let scattered = (0..PAGES).map(|n| n * 7919 % PAGES);

        assert_eq!(requests(scattered), []);
    }

    #[test]
    fn each_scan_requests_each_region_once() {
        for _ in 0..2 {
            let requested = requests(0..PAGES);

            assert_eq!(requested[0].start, 0);
            for pair in requested.windows(2) {
                assert_eq!(pair[0].end, pair[1].start);
            }
            assert!(requested.last().unwrap().end >= PAGES * PAGE_BYTES);
        }
    }

    #[test]
    fn a_backward_scan_requests_the_rest_of_each_region() {
        let requested = requests((0..320).rev());

        let regions: Vec<usize> = requested
            .iter()
            .map(|range| range.start / REGION_BYTES)
            .collect();
        assert_eq!(regions, [9, 8, 7, 6, 5, 4, 3, 2, 1, 0]);
    }
}
