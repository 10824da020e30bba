//! Key management and AES-256-GCM for encrypted stores.
//!
//! A key derived from the master key wraps the data keys, in the file `KEY`. Each segment, pack and
//! manifest has its own [`Cipher`], derived by HKDF from a data key and the file's salt.
//!
//! The crates that write those files choose the nonces. See
//! docs/design/encryption.md#keys-and-nonces.

#![warn(missing_docs)]

mod cipher;
mod envelope;
mod handover;
mod key;
mod source;

pub use cipher::{
    Cipher, DecryptError, NONCE, Nonce, Purpose, TAG, counter_nonce, fresh_nonce, fresh_salt,
};
pub use envelope::{Envelope, MAX_BYTES as MAX_ENVELOPE_BYTES, OpenEnvelope};
pub use handover::{PublicKey, Recipient};
pub use key::{DataKey, DataKeys, KeyError, KeyId, MasterKey, NoKey};
pub use source::{GivenKey, KeyChoice, set_process_key};
