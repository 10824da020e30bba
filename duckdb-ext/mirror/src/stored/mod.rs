//! Finds the mirrors and the sets of tenants that attached databases and lakes have stored.
//!
//! A mirror is *stored* if its schema exists, whether or not it is running.
//!
//! A lookup by name reads one table in each database. Only `Directory` lists schemas, which is far
//! more expensive. See docs/design/mirrors.md#stored-mirrors.

mod directory;
mod lookup;
mod moves;
mod tenant_sets;

pub use directory::{Directory, Listing, ListingFailure};
pub use lookup::{Database, StoredMirror, databases, find_mirrors};
pub use moves::{mark_moved_mirrors, mark_moved_sets};
pub use tenant_sets::{StoredTenants, has_tenant_set, write_tenants};
