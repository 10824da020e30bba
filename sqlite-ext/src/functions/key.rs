//! Parses encryption keys, and implements `maniac_key`.

use maniac_store::{MasterKey, set_process_key};
use rusqlite::Result;
use rusqlite::types::ValueRef;

use crate::errors::invalid_call;

/// Sets the key for stores that this process opens later, and returns its id. NULL clears it.
pub fn set(value: ValueRef<'_>) -> Result<Option<String>> {
    let key = match value {
        ValueRef::Null => None,
        value => Some(parse(value, "maniac_key")?),
    };
    let id = key.as_ref().map(|key| key.id().to_string());
    set_process_key(key);
    Ok(id)
}

/// Parses a blob of 32 bytes, or 64 hexadecimal digits as text or blob.
pub fn parse(value: ValueRef<'_>, function: &str) -> Result<MasterKey> {
    let key = match value {
        ValueRef::Blob(key) => MasterKey::parse(key).ok(),
        // Text of 32 characters is more likely a password than a key.
        ValueRef::Text(digits) if digits.len() >= 64 => MasterKey::parse(digits).ok(),
        _ => None,
    };
    key.ok_or_else(|| {
        let message = format!("{function} takes a key: a blob of 32 bytes, or 64 hexadecimal digits");
        invalid_call(message)
    })
}
