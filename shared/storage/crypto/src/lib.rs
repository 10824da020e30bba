//! Key management and AES-256-GCM for encrypted stores.
//!
//! A key derived from the master key wraps the data keys, in the file `KEY`. Each segment, pack and
//! manifest has its own [`Cipher`], derived by HKDF from a data key and the file's salt.
//!
//! The crates that write those files choose the nonces. See
//! docs/design/encryption.md#keys-and-nonces.
//!
//! [`KeyChoice`] finds the [`MasterKey`], with which an [`Envelope`] yields the [`DataKey`]s.
//!
//! ```
//! use maniac_crypto::{DataKey, Purpose, counter_nonce};
//!
//! // A real key and a real salt are random.
//! let key = DataKey::new(1, 0, [3; 32]);
//! let cipher = key.cipher(Purpose::Pack, b"salt");
//!
//! let nonce = counter_nonce(64);
//! let mut stored = b"a page".to_vec();
//! let tag = cipher.encrypt(nonce, b"context", &mut stored);
//! stored.extend_from_slice(&tag);
//!
//! assert_eq!(cipher.decrypt(nonce, b"context", &stored), Ok(b"a page".to_vec()));
//! assert!(cipher.decrypt(nonce, b"another context", &stored).is_err());
//! ```

#![warn(missing_docs)]

mod cipher;
mod envelope;
mod handover;
mod key;
mod mask;
mod source;

pub use cipher::{
    Cipher, DecryptError, NONCE, Nonce, Purpose, TAG, counter_nonce, fresh_nonce, fresh_salt,
};
pub use envelope::{Envelope, MAX_BYTES as MAX_ENVELOPE_BYTES, OpenEnvelope};
pub use handover::{PublicKey, Recipient};
pub use key::{DataKey, DataKeys, KeyError, KeyId, MasterKey, NoKey};
pub use mask::MaskKey;
pub use source::{GivenKey, KeyChoice, set_process_key};
