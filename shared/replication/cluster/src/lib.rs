//! The hosts' interface to `maniac-raft`, which makes cluster support optional.
//!
//! With the Cargo feature `raft`, this crate re-exports `maniac-raft`, which has the documentation.
//! Without it, stand-ins with the same names refuse to use a cluster. The hosts therefore call the
//! same functions in both builds. Start from [`check_supported`], [`attach`] and [`start`].

#[cfg(not(feature = "raft"))]
mod disabled;

#[cfg(not(feature = "raft"))]
pub use disabled::*;
#[cfg(feature = "raft")]
pub use maniac_raft::*;

/// Accepts every store. A build without the feature refuses the store of a node.
///
/// # Errors
/// Never fails in this build.
#[cfg(feature = "raft")]
pub fn check_supported(_: &maniac_store::Store) -> Result<(), maniac_store::StoreError> {
    Ok(())
}
