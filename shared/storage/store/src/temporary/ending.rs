//! Explains the end of a temporary branch.

use std::fmt;

/// The reason why a temporary branch has ended.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Ending {
    /// Its [`TemporaryOwner`](super::TemporaryOwner) is gone.
    OwnerClosed,
    /// A caller has dropped it by its name.
    Dropped,
    /// It has become the ordinary branch of this name.
    Kept(String),
    /// It kept erased data readable.
    Erased,
    /// It held disk space while less than `min_free` was left.
    LowSpace,
    /// Its store is no longer at its path.
    StoreGone,
}

impl fmt::Display for Ending {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Ending::OwnerClosed => f.write_str("the connection that created it was closed"),
            Ending::Dropped => f.write_str("it was dropped"),
            Ending::Kept(name) => write!(f, "it was kept as the branch \"{name}\""),
            Ending::Erased => f.write_str("the store's history was erased"),
            Ending::LowSpace => f.write_str("the store's disk had less than its min_free"),
            Ending::StoreGone => f.write_str("its store was deleted, moved or replaced"),
        }
    }
}
