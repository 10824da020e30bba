//! Supports partial stores, whose pages are fetched from a bucket when they are first read.
//!
//! ```text
//!   store ──read──> PartialDisk ── chunks/N.pack        complete
//!                               └─ chunks/N.pack.part   sparse; N.pack.blocks lists its blocks
//!                                         └──missing block and its neighbours──> Bucket
//! ```
//!
//! The store is unaware of this: it is simply opened on a different `Disk`.

mod background;
mod disk;
pub(crate) mod download;
mod evict;
mod fill;
pub(crate) mod origin;
mod pack;
mod reader;
#[cfg(test)]
mod tests;

pub(crate) use background::fetch_in_background;
pub(crate) use disk::{disk_to_follow, disk_to_rebase, restored_disk};
pub use disk::{open_options, set_interrupt_check};
#[cfg(test)]
pub(crate) use fill::fetch_missing;
pub use fill::{Progress, fetch_rest};
pub(crate) use fill::{complete, missing_parts};
pub(crate) use origin::Purpose;
pub(crate) use pack::{PartialPack, data_path, table_path};
pub(crate) use reader::is_interrupted;
