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
pub mod download;
mod evict;
mod fill;
pub mod origin;
mod pack;
mod reader;
#[cfg(test)]
mod tests;

pub use background::fetch_in_background;
pub use disk::{disk_to_follow, disk_to_rebase, open_options, restored_disk, set_interrupt_check};
#[cfg(test)]
pub use fill::fetch_missing;
pub use fill::{Progress, complete, fetch_rest, missing_parts};
pub use pack::{PartialPack, data_path, table_path};
pub use reader::is_interrupted;
