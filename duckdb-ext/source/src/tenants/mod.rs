//! Finds the sources of [tenants](maniac_model::source::TenantAddress), and keeps only the recently
//! used ones open.

mod cache;
mod closable;
mod listing;

pub use cache::SourceCache;
pub use listing::TenantListing;
