//! Identifies the writer of a bucket, so that a root fences off other copies of the store.

use maniac_store::Store;

use crate::client::state::BucketState;
use crate::format::FOREIGN;

/// The top 32 bits of a writer id that belongs to a cluster node.
const NODE: u128 = u32::from_be_bytes(*b"NODE") as u128;

/// The bits of a standalone writer id that each erasure increments.
const BUCKET_GENERATION_BITS: u128 = 0xffff << 64;

/// Returns another id of the same standalone writer, which makes replicas discard their files.
pub(crate) fn next_bucket_generation(writer: u128) -> u128 {
    (writer & !BUCKET_GENERATION_BITS) | (writer.wrapping_add(1 << 64) & BUCKET_GENERATION_BITS)
}

/// Returns the writer id of a node that takes over at root number `since`. The id changes with each
/// takeover, so that replicas and pack fingerprints from the node's earlier leadership become
/// invalid.
fn as_node(writer: u128, since: u64) -> u128 {
    // From the top: the tag `NODE`, 32 bits of `since`, and the low 64 bits of the directory's id.
    (NODE << 96) | (u128::from(since as u32) << 64) | u128::from(writer as u64)
}

pub(crate) fn is_node(writer: u128) -> bool {
    writer >> 96 == NODE
}

/// The random id of a store directory. Copies of the directory have other ids.
///
/// A root records the id of its *writer*. Any other directory is *fenced*, and stops uploading. The
/// id is *standalone* outside a cluster.
#[derive(Clone, Copy)]
pub(crate) struct WriterId(pub u128);

impl WriterId {
    /// Returns true if a root's `writer` is this directory outside a cluster, in any generation.
    pub(crate) fn is_standalone(self, writer: u128) -> bool {
        (writer ^ self.0) & !BUCKET_GENERATION_BITS == 0
    }

    /// Returns true if a root's `writer` is this directory, standalone or as a node.
    pub(crate) fn matches(self, writer: u128) -> bool {
        self.is_standalone(writer) || (is_node(writer) && writer as u64 == self.0 as u64)
    }

    /// Makes this directory the writer of the next root. A node that takes over marks the packs of
    /// the newest checkpoint as foreign.
    pub(crate) fn sign(self, store: &Store, state: &mut BucketState) {
        if !store.is_replica() {
            // A root of this directory keeps its id, which includes the generation.
            if !self.is_standalone(state.root.writer) {
                state.root.writer = self.0;
            }
        } else if !self.matches(state.root.writer) {
            state.root.writer = as_node(self.0, state.root.number);
            if let Some(newest) = state.index.checkpoints.last_mut() {
                for pack in &mut newest.packs {
                    pack.fingerprint = FOREIGN;
                }
            }
        } else if !is_node(state.root.writer) {
            // This directory wrote the root before it became a node.
            state.root.writer = as_node(self.0, state.root.number);
        }
    }
}
