//! Hands a new wrapping key to the processes that have the store open, by ephemeral X25519.
//!
//! Each such process keeps a private key in memory and publishes the public key in `LOCK`. The
//! process that rotates the key encrypts the new wrapping key for each of them, into `KEY`.
//!
//! An attacker with the old master key and a copy of all files lacks the private keys. An attacker
//! without any key cannot forge a handover, because both sides mix in the store's secret.

use ring::agreement::{EphemeralPrivateKey, UnparsedPublicKey, X25519, agree_ephemeral};
use ring::rand::SystemRandom;
use zeroize::Zeroizing;

use crate::cipher::{Cipher, NONCE, TAG};
use crate::key::{KEY, expand};

/// A public key of X25519.
pub type PublicKey = [u8; 32];

/// The length of a public key.
pub(crate) const PUBLIC_KEY: usize = size_of::<PublicKey>();
/// The length of the recipient's and the sender's public keys, with which a handover starts.
const BOTH_KEYS: usize = 2 * PUBLIC_KEY;
/// The length of a handover: the recipient's and sender's public keys, the key, and its tag.
pub(crate) const HANDOVER: usize = BOTH_KEYS + KEY + TAG;

/// An ephemeral key pair that can receive one *handover*: a new wrapping key of the
/// [`Envelope`](crate::Envelope), encrypted for one process that has the store open.
pub struct Recipient {
    private: EphemeralPrivateKey,
    public: PublicKey,
}

impl Recipient {
    /// Generates a key pair.
    ///
    /// # Errors
    /// Fails if the system's random number generator fails.
    #[expect(
        clippy::disallowed_methods,
        reason = "ring makes a private key from no other source"
    )]
    pub fn new() -> Result<Recipient, String> {
        let random_error = |_| "the system's random number generator failed".to_owned();
        let private =
            EphemeralPrivateKey::generate(&X25519, &SystemRandom::new()).map_err(random_error)?;
        let public = private.compute_public_key().map_err(random_error)?;
        Ok(Recipient {
            private,
            public: public.as_ref().try_into().expect("32 bytes"),
        })
    }

    /// Returns the key to publish in `LOCK`.
    pub fn public_key(&self) -> &PublicKey {
        &self.public
    }

    /// Decrypts a handover. Returns `None` if it was altered or is for another recipient.
    pub(crate) fn take(
        self,
        handover: &[u8],
        secret: &[u8; KEY],
        context: &[u8],
    ) -> Option<Zeroizing<[u8; KEY]>> {
        let (publics, encrypted) = handover.split_at(BOTH_KEYS);
        // The sender's public key is the second one.
        let cipher = agree(self.private, &publics[PUBLIC_KEY..], publics, secret)?;
        let mut bytes = Zeroizing::new([0; KEY + TAG]);
        bytes.copy_from_slice(encrypted);
        // The cipher is used only once, so its nonce is fixed.
        let key = cipher
            .decrypt_in_place([0; NONCE], context, &mut *bytes)
            .ok()?;
        Some(Zeroizing::new((&*key).try_into().expect("32 bytes")))
    }
}

/// Encrypts `key` for the owner of `to`. Returns `None` if `to` is not a valid public key.
pub(crate) fn hand_over(
    key: &[u8; KEY],
    to: &PublicKey,
    secret: &[u8; KEY],
    context: &[u8],
) -> Result<Option<[u8; HANDOVER]>, String> {
    // The sender needs an ephemeral key pair too.
    let sender = Recipient::new()?;
    let mut out = [0; HANDOVER];
    out[..PUBLIC_KEY].copy_from_slice(to);
    out[PUBLIC_KEY..BOTH_KEYS].copy_from_slice(&sender.public);
    let Some(cipher) = agree(sender.private, to, &out[..BOTH_KEYS], secret) else {
        return Ok(None);
    };
    // The cipher comes from an ephemeral key and encrypts only once, so a fixed nonce is safe.
    let mut encrypted = Zeroizing::new(*key);
    let tag = cipher.encrypt([0; NONCE], context, &mut *encrypted);
    out[BOTH_KEYS..][..KEY].copy_from_slice(&*encrypted);
    out[BOTH_KEYS + KEY..].copy_from_slice(&tag);
    Ok(Some(out))
}

/// Derives the cipher that both sides share. `publics` is the recipient's public key followed by
/// the sender's. Returns `None` if `other` is not a valid public key.
fn agree(
    private: EphemeralPrivateKey,
    other: &[u8],
    publics: &[u8],
    secret: &[u8; KEY],
) -> Option<Cipher> {
    let other = UnparsedPublicKey::new(&X25519, other);
    let agreed = agree_ephemeral(private, &other, |shared| {
        let mut shared_secret = Zeroizing::new([0; KEY]);
        let mut key = Zeroizing::new([0; KEY]);
        shared_secret.copy_from_slice(shared);
        expand(
            &shared_secret,
            secret,
            &[b"maniac hand-over", publics],
            &mut *key,
        );
        Cipher::new(&key)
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
        let handover = hand_over(&[7; KEY], &to.public, &[1; KEY], b"context")
            .unwrap()
            .unwrap();

        assert!(
            !handover.windows(4).any(|piece| piece == [7; 4]),
            "the key is not in the clear"
        );
        assert!(recipient().take(&handover, &[1; KEY], b"context").is_none());
        assert_eq!(
            *to.take(&handover, &[1; KEY], b"context").unwrap(),
            [7; KEY]
        );

        // Change each byte of the handover in turn, then the secret, and then the context.
        for change in 0..HANDOVER + 2 {
            let to = recipient();
            let mut handover = hand_over(&[7; KEY], &to.public, &[1; KEY], b"context")
                .unwrap()
                .unwrap();
            // Flip a low bit, because X25519 ignores the top bit of a public key.
            if let Some(byte) = handover.get_mut(change) {
                *byte ^= 1;
            }
            let secret = if change == HANDOVER {
                [2; KEY]
            } else {
                [1; KEY]
            };
            let context: &[u8] = if change > HANDOVER {
                b"other"
            } else {
                b"context"
            };
            assert!(
                to.take(&handover, &secret, context).is_none(),
                "change {change}"
            );
        }

        assert!(
            hand_over(&[7; KEY], &[0; 32], &[1; KEY], b"context")
                .unwrap()
                .is_none(),
            "no public key"
        );
    }
}
