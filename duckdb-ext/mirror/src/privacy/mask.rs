//! `maniac_mask(text)`, a hash whose key the process has in its environment.
//!
//! A mirror stores only the key's fingerprint. With another key, equal values would get different
//! hashes before and after a restart.

use std::sync::LazyLock;

use maniac_crypto::MaskKey;
use maniac_duckdb_host::{Session, register_row_function};
use maniac_model::error::{Error, Result};
use maniac_model::schema::{ColumnType, Lineage, Mapping, Mappings};

const FUNCTION: &str = "maniac_mask";

/// The key is read once, so that it cannot change while a mirror runs.
static KEY: LazyLock<std::result::Result<MaskKey, String>> = LazyLock::new(MaskKey::ambient);

/// Registers `maniac_mask`.
///
/// # Errors
/// Fails if DuckDB rejects the function.
pub fn register_mask(session: &Session) -> Result<()> {
    register_row_function(
        session,
        FUNCTION,
        [ColumnType::Varchar],
        |row| match &*KEY {
            Ok(key) => Ok(Some(key.hash(row.text(0).as_bytes()))),
            Err(reason) => Err(reason.as_str()),
        },
    )
}

/// Returns the key's fingerprint, or the reason why the process has no key.
fn fingerprint() -> std::result::Result<String, &'static str> {
    match &*KEY {
        Ok(key) => Ok(key.id().to_string()),
        Err(reason) => Err(reason),
    }
}

fn is_called(expression: &str) -> bool {
    expression.to_ascii_lowercase().contains(FUNCTION)
}

fn is_used(mappings: &Mappings) -> bool {
    let uses = |mapping: &Mapping| mapping.expressions().any(|(_, text)| is_called(text));
    mappings.iter().any(|(_, mapping)| uses(mapping))
}

/// Returns why an expression cannot be evaluated, if it needs the key and there is none. Within a
/// mapping, the function's own error would only yield NULL.
pub(crate) fn missing_key(expression: &str) -> Option<&'static str> {
    if !is_called(expression) {
        return None;
    }
    fingerprint().err()
}

/// Returns the fingerprint that a lineage must have beside these mappings, if they use the key.
pub(crate) fn key_to_record(mappings: &Mappings, lineage: &Lineage) -> Option<String> {
    if !is_used(mappings) {
        return None;
    }
    // Without a key, the masked tables have stopped, and keep the values of the former one.
    fingerprint().ok().or(lineage.mask_key.clone())
}

/// Fails unless this process has the key with which a mirror has masked its values. A resync
/// computes them again, and so accepts another key.
pub(crate) fn check_key(lineage: &Lineage, is_resync: bool) -> Result<()> {
    let Some(recorded) = &lineage.mask_key else {
        return Ok(());
    };
    let key = fingerprint().map_err(Error::input)?;
    if key == *recorded || is_resync {
        return Ok(());
    }
    Err(Error::input(format!(
        "the mirror has masked its values with the key {recorded}, and this process has the key {key}: give it \
         the former key, or attach with resync := true, after which the tables have other hashes than their \
         histories and snapshots"
    )))
}
