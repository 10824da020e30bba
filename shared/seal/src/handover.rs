//! How a new key reaches those who have the store open with the old one: X25519, with a pair of keys that each of them has
//! for one time.
//!
//! ```text
//!   has the store open: private key in memory, public key in LOCK
//!   changes the key:    the wrapping key, sealed for that public key, into KEY
//! ```
//!
//! Somebody with the old master key and every file has none of the private keys. Nor can a stranger hand over a key of his
//! own: the store's secret is needed for both sides.

use ring::aead::{AES_256_GCM, LessSafeKey, UnboundKey};
use ring::agreement::{EphemeralPrivateKey, UnparsedPublicKey, X25519, agree_ephemeral};
use ring::rand::SystemRandom;
use zeroize::Zeroizing;

use crate::key::{KEY, expand};
use crate::seal::{NONCE, Seal, TAG};

/// A public key of X25519.
pub type PublicKey = [u8; 32];

/// Bytes of a hand-over: the recipient's public key, the sender's, the key, its tag.
pub const HANDOVER: usize = 32 + 32 + KEY + TAG;

/// Somebody who can be handed a key, once.
pub struct Recipient {
    private: EphemeralPrivateKey,
    public: PublicKey,
}

impl Recipient {
    #[expect(clippy::disallowed_methods, reason = "ring makes a private key from no other source")]
    pub fn new() -> Result<Recipient, String> {
        let none = |_| "the system gives no random numbers".to_owned();
        let private = EphemeralPrivateKey::generate(&X25519, &SystemRandom::new()).map_err(none)?;
        let public = private.compute_public_key().map_err(none)?;
        Ok(Recipient { private, public: public.as_ref().try_into().expect("32 bytes") })
    }

    pub fn public_key(&self) -> &PublicKey {
        &self.public
    }

    /// The key of the hand-over that is for this one.
    pub(crate) fn take(self, handover: &[u8], secret: &[u8; KEY], context: &[u8]) -> Option<Zeroizing<[u8; KEY]>> {
        let (publics, sealed) = handover.split_at(64);
        let seal = agree(self.private, &publics[32..], publics, secret)?;
        let mut bytes = Zeroizing::new([0; KEY + TAG]);
        bytes.copy_from_slice(sealed);
        let key = seal.open([0; NONCE], context, &mut *bytes).ok()?;
        Some(Zeroizing::new((&*key).try_into().expect("32 bytes")))
    }
}

/// Hands a key to whoever has the private part of `to`; nothing if that is no public key.
pub(crate) fn hand_over(
    key: &[u8; KEY],
    to: &PublicKey,
    secret: &[u8; KEY],
    context: &[u8],
) -> Result<Option<[u8; HANDOVER]>, String> {
    let sender = Recipient::new()?;
    let mut out = [0; HANDOVER];
    out[..32].copy_from_slice(to);
    out[32..64].copy_from_slice(&sender.public);
    let Some(seal) = agree(sender.private, to, &out[..64], secret) else { return Ok(None) };
    let mut sealed = Zeroizing::new(*key);
    let tag = seal.seal([0; NONCE], context, &mut *sealed);
    out[64..][..KEY].copy_from_slice(&*sealed);
    out[64 + KEY..].copy_from_slice(&tag);
    Ok(Some(out))
}

/// What both sides have, of the private key of one and the public key of the other. `publics`: the recipient's and the
/// sender's.
fn agree(private: EphemeralPrivateKey, other: &[u8], publics: &[u8], secret: &[u8; KEY]) -> Option<Seal> {
    let other = UnparsedPublicKey::new(&X25519, other);
    let agreed = agree_ephemeral(private, &other, |shared| {
        let (mut both, mut key) = (Zeroizing::new([0; KEY]), Zeroizing::new([0; KEY]));
        both.copy_from_slice(shared);
        expand(&both, secret, &[b"maniac hand-over", publics], &mut *key);
        Seal::new(LessSafeKey::new(UnboundKey::new(&AES_256_GCM, &*key).expect("a key of 32 bytes")))
    });
    agreed.ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_recipient_has_the_key() {
        let recipient = || Recipient::new().unwrap();
        let to = recipient();
        let handover = hand_over(&[7; KEY], &to.public, &[1; KEY], b"context").unwrap().unwrap();
        assert!(!handover.windows(4).any(|piece| piece == [7; 4]), "the key is not in the clear");
        assert!(recipient().take(&handover, &[1; KEY], b"context").is_none());
        assert_eq!(*to.take(&handover, &[1; KEY], b"context").unwrap(), [7; KEY]);
        for change in 0..HANDOVER + 2 {
            let to = recipient();
            let mut handover = hand_over(&[7; KEY], &to.public, &[1; KEY], b"context").unwrap().unwrap();
            // The top bit of a public key means nothing.
            if let Some(byte) = handover.get_mut(change) {
                *byte ^= 1;
            }
            let secret = if change == HANDOVER { [2; KEY] } else { [1; KEY] };
            let context: &[u8] = if change > HANDOVER { b"other" } else { b"context" };
            assert!(to.take(&handover, &secret, context).is_none(), "change {change}");
        }
        assert!(hand_over(&[7; KEY], &[0; 32], &[1; KEY], b"context").unwrap().is_none(), "no public key");
    }
}
