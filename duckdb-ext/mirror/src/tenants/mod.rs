//! Keeps one mirror for each tenant that a pattern matches (docs/design/mirrors.md#tenants).

mod combined;
mod common_type;
mod set;

pub use combined::CombinedViews;
pub use set::{AttachMode, Scan, Tenant, TenantHost, TenantMirror, TenantSet};
