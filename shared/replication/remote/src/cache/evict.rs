//! Limits the disk space of a read replica by evicting cached blocks.
//!
//! Any process may be reading a block while it is evicted. Readers copy what they read, detect the
//! eviction by its checksum, and fetch the block again.
//!
//! The blocks belong to the [`PartialPack`]s in the directory `chunks`.

use std::io;
use std::ops::Range;
use std::path::Path;

use maniac_base::checksum;
use maniac_disk::Disk;

use super::pack::{PartialPack, partial_in};

/// The number of adjacent blocks that are evicted together.
const RUN_BLOCKS: u64 = 16;
const DEFAULT_CACHE_MB: u64 = 10_000;

/// Returns the cache limit per bucket, which `MANIAC_CACHE_MB` can override.
pub(crate) fn cache_limit_bytes() -> u64 {
    let configured_mb = std::env::var("MANIAC_CACHE_MB")
        .ok()
        .and_then(|text| text.trim().parse().ok());
    configured_mb
        .unwrap_or(DEFAULT_CACHE_MB)
        .saturating_mul(1_000_000)
}

/// Adjacent blocks of a pack, of which at least one is cached.
struct CachedRun {
    /// A random number. Runs are evicted in its order.
    rank: u64,
    pack_index: usize,
    blocks: Range<u64>,
    cached_blocks: usize,
}

/// Evicts about an eighth of the cached blocks if they exceed `max_bytes`, and returns true if any
/// were evicted. The choice is random, so that reads need no bookkeeping.
pub(crate) fn evict_if_full(disk: &dyn Disk, chunks: &Path, max_bytes: u64) -> io::Result<bool> {
    let mut packs = Vec::new();
    for path in partial_in(disk, chunks)? {
        match PartialPack::open(disk, &path) {
            // A newer checkpoint has removed the pack.
            Err(error) if error.kind() == io::ErrorKind::NotFound => (),
            pack => packs.push(pack?),
        }
    }
    let used = packs
        .iter()
        .map(|pack| pack.data().allocated_bytes())
        .sum::<io::Result<u64>>()?;
    if used <= max_bytes {
        return Ok(false);
    }

    // Rank the runs at random. Every reader needs the ends of a pack, so they are left out.
    let seed = disk.random()?;
    let mut runs = Vec::new();
    for (pack_index, pack) in packs.iter().enumerate() {
        let [first, last] = pack.ends();
        for start in (first.end..last.start).step_by(RUN_BLOCKS as usize) {
            let run = start..(start + RUN_BLOCKS).min(last.start);
            let cached = pack
                .sums(run.clone())?
                .iter()
                .filter(|sum| **sum != 0)
                .count();
            if cached > 0 {
                // Hashing the position with the seed gives each run a random rank.
                let position = (u128::from(start) << 32) | pack_index as u128;
                runs.push(CachedRun {
                    rank: checksum(&[seed.to_le_bytes(), position.to_le_bytes()].concat()),
                    pack_index,
                    blocks: run,
                    cached_blocks: cached,
                });
            }
        }
    }
    runs.sort_unstable_by_key(|run| run.rank);

    let all_cached: usize = runs.iter().map(|run| run.cached_blocks).sum();
    let mut evicted = 0;
    for run in runs {
        if evicted > all_cached / 8 {
            break;
        }
        packs[run.pack_index].evict(run.blocks)?;
        evicted += run.cached_blocks;
    }
    tracing::debug!(blocks = evicted, "evicted cached blocks");
    Ok(evicted > 0)
}
