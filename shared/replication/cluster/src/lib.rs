//! The hosts' interface to `maniac-raft`. Without the feature `raft`, it refuses to use a cluster.

#[cfg(not(feature = "raft"))]
mod disabled;

#[cfg(not(feature = "raft"))]
pub use disabled::*;
#[cfg(feature = "raft")]
pub use maniac_raft::*;

/// Accepts every store. A build without the feature refuses the store of a node.
#[cfg(feature = "raft")]
pub fn check_supported(_: &maniac_store::Store) -> Result<(), maniac_store::StoreError> {
    Ok(())
}
