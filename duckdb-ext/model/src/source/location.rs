//! Takes the names of a store and of its branch from a source's location.

use maniac_base::SourceName;

use crate::error::{Error, Result};

/// Returns the requested branch, or else the one in a cluster's URL, or else `main`.
///
/// # Errors
/// Fails if `location` cannot name a source.
pub fn branch_of(location: &str, asked: Option<String>) -> Result<String> {
    Ok(SourceName::parse(location)
        .map_err(Error::input)?
        .branch_or(asked.as_deref()))
}

/// Returns the store's name: `shop` for `data/shop.maniac`. A cluster has no name.
pub fn store_name(location: &str) -> Option<&str> {
    let last = SourceName::parse(location).ok()?.file_name()?;
    match last.rsplit_once('.') {
        // A name that begins with its only dot, such as `.maniac`, has no extension.
        Some((stem, _)) if !stem.is_empty() => Some(stem),
        _ => Some(last),
    }
}
