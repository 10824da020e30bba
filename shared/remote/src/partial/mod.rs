//! Stores that have some of their pages in a bucket: what is read arrives when it is read.
//!
//! ```text
//!   Packs ──read──> PartialDisk ── chunks/N.pack           all of it is here
//!                              └── chunks/N.pack.part      a file with holes; N.pack.blocks says what is not one
//!                                        └──a block that is missing, and its neighbours──> Bucket
//! ```
//!
//! The store knows nothing of this: it reads from another disk.

mod background;
mod disk;
mod evict;
mod fill;
pub mod origin;
mod pack;
mod reader;
#[cfg(test)]
mod tests;

pub use background::fetch_in_background;
pub use disk::{bring_here, disk_to_follow, disk_to_rebase};
pub use fill::{Progress, ends_of, fetch_rest, finish, missing_of};
pub use pack::{PartialPack, data_path, table_path};
