//! Trains the Zstandard dictionary that checkpointed pages share.
//!
//! Pages are compressed one by one, so a dictionary supplies what they have in common. It is stored
//! in a pack of its own.

use std::sync::Arc;

use maniac_base::{BranchId, PageNo, PageSource, Version};
use maniac_chunk::{Dictionary, Method, Packs, Writer};

use crate::epoch::Epoch;
use crate::error::StoreError;
use crate::followed_file::effective_compression;
use crate::snapshot::Snapshot;
use crate::store::Store;

pub(crate) const MAX_SAMPLE_BYTES: usize = 2 << 20;
/// The dictionary is retrained when the database has grown by this factor.
const RETRAIN_GROWTH: u32 = 8;

/// What a [`Writer`] of new pages starts from.
pub(crate) struct PackSetup {
    /// The packs that it may refer to, including that of the dictionary.
    pub packs: Packs,
    pub dictionary_pack: Option<u32>,
    /// The next free pack number.
    pub number: u32,
}

/// Trains a dictionary from the largest branch if one is needed, and writes it to the pack
/// `number`.
pub(crate) fn with_dictionary(
    store: &Arc<Store>,
    epoch: &Arc<Epoch>,
    version: Version,
    packs: &Packs,
    number: u32,
) -> Result<PackSetup, StoreError> {
    let unchanged = |dictionary_pack| PackSetup {
        packs: packs.with(packs.numbers()),
        dictionary_pack,
        number,
    };
    if effective_compression(store.log(), &epoch.index.read()).method != Method::Zstd {
        return Ok(unchanged(None));
    }

    let largest = largest_branch(store, epoch, version)?;
    let newest = packs.newest_dictionary()?;
    let newest_pack = newest.map(|(pack, _)| pack);
    let trained_pages = newest.map(|(_, dictionary)| dictionary.pages());
    // All branches are empty, so there is nothing to train on.
    let Some(largest) = largest else {
        return Ok(unchanged(newest_pack));
    };
    if !needs_training(largest.page_count(), trained_pages) {
        return Ok(unchanged(newest_pack));
    }

    // Training can fail, for example with too few samples. The old dictionary then stays in use.
    let Some(dictionary) = Dictionary::train(
        &samples(&largest)?,
        largest.page_size(),
        largest.page_count(),
    ) else {
        return Ok(unchanged(newest_pack));
    };
    Writer::write_dictionary(packs, number, &dictionary)?;
    Ok(PackSetup {
        packs: packs.with(packs.numbers().chain([number])),
        dictionary_pack: Some(number),
        number: number + 1,
    })
}

/// Returns true if there is no dictionary, or the database has outgrown the one that was trained
/// when it had `trained_pages`.
fn needs_training(pages: u32, trained_pages: Option<u32>) -> bool {
    trained_pages.is_none_or(|trained| pages >= trained.saturating_mul(RETRAIN_GROWTH))
}

/// Returns the branch with the most pages at `version`, unless all branches are empty.
fn largest_branch(
    store: &Arc<Store>,
    epoch: &Arc<Epoch>,
    version: Version,
) -> Result<Option<Snapshot>, StoreError> {
    let branches: Vec<BranchId> = epoch.index.read().branches().map(|(id, _)| id).collect();
    let mut largest: Option<Snapshot> = None;
    for id in branches {
        let snapshot = Snapshot::from_epoch(store, epoch, id, version)?;
        if largest.as_ref().map_or(0, Snapshot::page_count) < snapshot.page_count() {
            largest = Some(snapshot);
        }
    }
    Ok(largest)
}

/// Returns evenly spaced pages of a database, concatenated.
fn samples(snapshot: &Snapshot) -> Result<Vec<u8>, StoreError> {
    let size = snapshot.page_size();
    let count = snapshot.page_count();
    let sample_count = (MAX_SAMPLE_BYTES / size).min(count as usize);
    let mut samples = Vec::with_capacity(sample_count * size);
    for n in 0..sample_count {
        // Page numbers start at 1.
        let no = PageNo((n as u64 * u64::from(count) / sample_count as u64) as u32 + 1);
        samples.extend_from_slice(
            &snapshot
                .page(no)
                .map_err(|error| snapshot.read_error(&error))?,
        );
    }
    Ok(samples)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn trains_at_first_and_after_eightfold_growth() {
        for (pages, trained_pages, expected) in [
            (1, None, true),
            (10, Some(100), false),
            (799, Some(100), false),
            (800, Some(100), true),
            (u32::MAX - 1, Some(u32::MAX / 2), false),
        ] {
            assert_eq!(
                needs_training(pages, trained_pages),
                expected,
                "{pages} after {trained_pages:?}"
            );
        }
    }
}
