//! Basic types that all of Maniac shares: identifiers, error kinds, pages, values and checksums.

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
