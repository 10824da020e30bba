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

/// Trains and writes a dictionary from the largest branch if one is needed. Returns the packs
/// including it, the number of its pack (0 for none), and the next free pack number.
pub(crate) fn with_dictionary(
    store: &Arc<Store>,
    epoch: &Arc<Epoch>,
    version: Version,
    packs: &Packs,
    number: u32,
) -> Result<(Packs, u32, u32), StoreError> {
    if effective_compression(store.log(), &epoch.index.read()).method != Method::Zstd {
        // `with` builds a set from pack numbers, so this is an unchanged copy of the set.
        return Ok((packs.with(packs.numbers()), 0, number));
    }
    let branches: Vec<BranchId> = epoch.index.read().branches().map(|(id, _)| id).collect();
    let mut largest: Option<Snapshot> = None;
    for id in branches {
        let snapshot = Snapshot::from_epoch(store, epoch, id, version)?;
        if largest.as_ref().map_or(0, Snapshot::page_count) < snapshot.page_count() {
            largest = Some(snapshot);
        }
    }

    // `pages` is the size of the database from which the dictionary was trained.
    let newest = packs
        .newest_dictionary()?
        .map(|(pack, dictionary)| (pack, dictionary.pages()));
    let keep_newest = || {
        let dictionary_pack = newest.map_or(0, |(pack, _)| pack);
        (packs.with(packs.numbers()), dictionary_pack, number)
    };
    // All branches are empty, so there is nothing to train on.
    let Some(largest) = largest else {
        return Ok(keep_newest());
    };
    if let Some((_, trained_pages)) = newest
        && largest.page_count() < trained_pages.saturating_mul(RETRAIN_GROWTH)
    {
        return Ok(keep_newest());
    }

    // Training can fail, for example with too few samples. The old dictionary then stays in use.
    let Some(dictionary) = Dictionary::train(
        &samples(&largest)?,
        largest.page_size(),
        largest.page_count(),
    ) else {
        return Ok(keep_newest());
    };
    Writer::write_dictionary(packs, number, &dictionary)?;
    let extended = packs.with(packs.numbers().chain([number]));
    Ok((extended, number, number + 1))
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
