//! Tells a scan of a mapped file from single lookups (docs/design/checkpoints.md#read-ahead).
//!
//! Each thread remembers which pages it has read in a few recent regions. A region of which many
//! pages were read belongs to a scan, in whatever order they were read. Lookups in a large file
//! displace each other's regions before that happens. Threads share no state, so that a read
//! from the page cache stays cheap.
//!
//! One large row looks like the start of a scan. The first request is therefore only for its own
//! region, and later ones reach further the more pages were read in the regions before.

use std::cell::Cell;
use std::ops::Range;

/// The size of a region: the unit of read-ahead, which is also the default of Linux.
pub(crate) const REGION_BYTES: usize = 128 << 10;
const PAGE_BYTES: usize = REGION_BYTES / u32::BITS as usize;
/// A region belongs to a scan once this many of its 32 pages have been read.
const SCAN_PAGES: u32 = 12;
/// The largest distance at which the read-ahead runs before a scan, in regions.
const MAX_LEAD: usize = 8;
/// The number of regions that a thread remembers.
const SLOTS: usize = 64;

/// The reads of one region.
#[derive(Clone, Copy)]
struct Region {
    /// The address of the region's first byte, which tells the regions of all mappings apart.
    address: usize,
    /// A bit for each page that has been read.
    pages: u32,
    /// The offset in the mapping up to which the scan of this region has requested pages, or 0.
    requested_end: usize,
}

impl Region {
    const UNUSED: Region = Region {
        address: 0,
        pages: 0,
        requested_end: 0,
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
            _ => Region {
                address,
                ..Region::UNUSED
            },
        };

        let before = recall(address);
        let pages = before.pages | pages_of(range.start - start..range.end - start);
        // Reading known pages again says nothing about a scan.
        if pages == before.pages {
            return None;
        }
        let after = Region { pages, ..before };
        slot_of(address).set(after);
        // Each region requests pages only once.
        if before.requested_end > 0 {
            return None;
        }
        let follows_scan =
            before.pages == 0 && start > 0 && recall(address - REGION_BYTES).is_scanned();
        if !after.is_scanned() && !follows_scan {
            return None;
        }

        // The regions before this one show how much the scan has used, and what it has requested.
        let mut used_pages = 0;
        let mut first = start;
        for distance in 1..=MAX_LEAD.min(start / REGION_BYTES) {
            let earlier = recall(address - distance * REGION_BYTES);
            used_pages += earlier.pages.count_ones();
            first = first.max(earlier.requested_end);
        }
        // A scan that has earned a lead need not prove itself again at the start of each region.
        let lead = lead(used_pages);
        if !after.is_scanned() && lead == 0 {
            return None;
        }

        // A large page can reach into the next region, and is needed as a whole.
        let end = (start + (1 + lead) * REGION_BYTES).max(range.end);
        slot_of(address).set(Region {
            requested_end: end,
            ..after
        });
        (first < end).then_some(first..end)
    })
}

/// Returns how many regions to request ahead of a scan that has read this many pages in the
/// `MAX_LEAD` regions before its current one.
fn lead(used_pages: u32) -> usize {
    // An unrelated lookup may have read a few pages nearby, so the first `SCAN_PAGES` do not count.
    let regions = (used_pages / SCAN_PAGES).saturating_sub(1);
    MAX_LEAD.min(regions as usize)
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

    /// Returns the first and the last region of each request that reading these pages makes after
    /// no other reads.
    fn requested_regions(pages: Vec<usize>) -> Vec<(usize, usize)> {
        let regions =
            |range: Range<usize>| (range.start / REGION_BYTES, (range.end - 1) / REGION_BYTES);
        REGIONS.with(|slots| slots.iter().for_each(|slot| slot.set(Region::UNUSED)));
        requests(pages.into_iter())
            .into_iter()
            .map(regions)
            .collect()
    }

    #[test]
    fn the_requests_grow_with_the_pages_that_were_used() {
        let table = [
            ("a row of 40 KB", Vec::from_iter(0..10), vec![]),
            ("a row of 60 KB", Vec::from_iter(0..15), vec![(0, 0)]),
            (
                "a row of 60 KB across two regions",
                Vec::from_iter(24..39),
                vec![],
            ),
            (
                "a row of 200 KB",
                Vec::from_iter(0..50),
                vec![(0, 0), (1, 2)],
            ),
            (
                "a row that just leaves its region",
                Vec::from_iter(19..34),
                vec![(0, 0)],
            ),
            (
                "a scan that enters its second region",
                Vec::from_iter(0..33),
                vec![(0, 0), (1, 2)],
            ),
            (
                "two rows near each other",
                Vec::from_iter((0..15).chain(64..79)),
                vec![(0, 0), (2, 2)],
            ),
            (
                "a scan",
                Vec::from_iter(0..192),
                vec![(0, 0), (1, 2), (3, 6), (7, 10), (11, 12), (13, 13)],
            ),
            (
                "a scan of every second page",
                Vec::from_iter((0..192).step_by(2)),
                vec![(0, 0), (1, 1), (2, 3), (4, 6), (7, 8), (9, 10)],
            ),
            (
                "a scan that skips the regions of another table",
                Vec::from_iter((0..64).chain(160..224)),
                vec![(0, 0), (1, 2), (5, 9), (10, 13)],
            ),
            (
                "a row after the end of a scan",
                Vec::from_iter((0..96).chain(640..655)),
                vec![(0, 0), (1, 2), (3, 6), (20, 20)],
            ),
        ];

        for (name, pages, expected) in table {
            assert_eq!(requested_regions(pages), expected, "{name}");
        }
    }

    #[test]
    fn a_large_page_is_requested_as_a_whole() {
        let page = 72 << 10..136 << 10;

        assert_eq!(record(MAPPING, page.clone()), Some(0..page.end));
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
