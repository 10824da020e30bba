//! The conflict rule: a transaction takes effect only if its base is the head of its branch.
//!
//! A writer is normally refused before its entry is written. In a cluster, a conflicting entry can
//! still reach the log. It then uses up a version and changes nothing.

use maniac_base::Version;

use crate::error::StoreError;

pub(crate) fn takes_effect(base: Version, head: Version) -> bool {
    base == head
}

/// Fails with `Stale` if a transaction on `base` would have no effect.
pub(crate) fn check(branch: &str, base: Version, head: Version) -> Result<(), StoreError> {
    if takes_effect(base, head) {
        Ok(())
    } else {
        Err(StoreError::Stale {
            branch: branch.to_owned(),
            base,
            head,
        })
    }
}
