//! Tables that the mirrors of two branches share, in any kind of sink. See
//! docs/design/mirrors.md#overlays.
//!
//! - `fork`, `forks`: frozen versions of this mirror's tables
//! - `overlays`: this mirror's tables on top of another mirror's forks
//! - `tables`: the operations through which a sink maintains both

mod fork;
mod forks;
mod overlays;
mod tables;

pub use fork::Fork;
pub(crate) use overlays::{OverlayCheck, catalog_fingerprint};
pub(crate) use tables::SharedTables;
pub use tables::Sharing;
