//! Parses encryption keys, and implements `maniac_key` and `maniac_rekey`.

use maniac_store::{MasterKey, set_process_key};
use rusqlite::types::ValueRef;

use super::call::Call;
use crate::errors::{VfsError, VfsResult};

/// Sets the key for stores that this process opens later, and returns its id. NULL clears it.
pub(crate) fn set(call: &Call<'_>) -> VfsResult<Option<String>> {
    let key = match call.raw(0) {
        ValueRef::Null => None,
        _ => Some(parse(call)?),
    };
    let id = key.as_ref().map(|key| key.id().to_string());
    set_process_key(key);
    Ok(id)
}

pub(crate) fn rekey(call: &Call<'_>) -> VfsResult<String> {
    let key = parse(call)?;
    call.store()?.key_rotation().rekey(&key)?;
    Ok(key.id().to_string())
}

/// Parses a blob of 32 bytes, or 64 hexadecimal digits as text or blob.
fn parse(call: &Call<'_>) -> VfsResult<MasterKey> {
    let key = match call.raw(0) {
        ValueRef::Blob(key) => MasterKey::parse(key).ok(),
        // Text of 32 characters is more likely a password than a key, so it is refused.
        ValueRef::Text(digits) if digits.len() >= 64 => MasterKey::parse(digits).ok(),
        _ => None,
    };
    key.ok_or_else(|| {
        let message = format!(
            "{} takes a key: a blob of 32 bytes, or 64 hexadecimal digits",
            call.name
        );
        VfsError::input(message)
    })
}
