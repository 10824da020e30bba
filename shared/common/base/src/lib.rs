//! Basic types that all of Maniac shares: identifiers, error kinds, pages, values and checksums.
//!
//! The crate does no I/O, and depends on no other crate of Maniac. Start with these types:
//!
//! - [`Version`], [`BranchId`] and [`PageNo`] identify a commit, a branch and a page.
//! - [`PageSource`] is anything whose pages can be read, such as a snapshot or a transaction.
//! - [`Kind`] classifies every error by what the caller can do about it.
//! - [`Value`] is one value of an SQLite row.
//!
//! ```
//! use maniac_base::{Kind, Version, strip_checksum, with_checksum};
//!
//! assert_eq!(Version(7).next(), Version(8));
//! assert_eq!(Kind::Busy.label("try again"), "maniac: busy: try again");
//!
//! let stored = with_checksum(b"a page".to_vec());
//! assert_eq!(strip_checksum(&stored), Some(&b"a page"[..]));
//! ```

#![warn(missing_docs)]

mod backoff;
mod checksum;
pub mod duration;
mod ids;
mod json;
mod kind;
mod little_endian;
mod pages;
mod redact;
pub mod size;
mod source_name;
mod unreadable;
mod value;
mod varint;

pub use backoff::Backoff;
pub use checksum::{Checksum, checksum, strip_checksum, with_checksum};
pub use ids::{BranchId, PageNo, Presence, StoreId, Term, Version};
pub use json::{JsonObject, push_json};
pub use kind::{CODES, Codes, Kind};
pub use little_endian::LittleEndian;
pub use pages::{PageError, PageErrorKind, PageSource};
pub use redact::redact;
pub use source_name::{SourceKind, SourceName, scheme_of};
pub use unreadable::{Unreadable, UnsupportedFormat, verify_file};
pub use value::Value;
pub use varint::{read_varint, write_varint};
