//! The file `KEY`: a store's data keys, wrapped with the master key. See docs/format.md.
//!
//! ```text
//! magic (4) | format (4) | store (16) | master key id (8) | salt (16) | nonce (12) | counts (2, 2)
//! encrypted: secret (32) | first key number (4) | zero (4) | unused since (8) | keys (32 each)
//! tag (16) | handovers (112 each) | checksum (8)
//! ```

use maniac_base::{LittleEndian, Unreadable, verify_file, with_checksum};
use zeroize::Zeroizing;

use crate::cipher::{Cipher, NONCE, Nonce, TAG};
use crate::handover::{HANDOVER, PUBLIC_KEY, PublicKey, Recipient, hand_over};
use crate::key::{DataKey, KEY, KeyId, MasterKey, expand};

const MAGIC: [u8; 4] = *b"MKEY";
const FORMAT: u32 = 2;
const SALT: usize = 16;
/// The length of the encrypted section, excluding the data keys.
const FIXED: usize = KEY + 16;
/// The maximum number of data keys at one time.
const MAX_KEYS: usize = 200;
/// The maximum length of a `KEY` file in bytes.
pub const MAX_BYTES: usize = 1 << 20;

/// Offsets in the header.
mod at {
    pub(crate) const FORMAT: usize = 4;
    pub(crate) const STORE: usize = 8;
    pub(crate) const KEY_ID: usize = 24;
    pub(crate) const SALT: usize = 32;
    pub(crate) const NONCE: usize = 48;
    pub(crate) const KEYS: usize = 60;
    pub(crate) const HANDOVERS: usize = 62;
    pub(crate) const ENCRYPTED: usize = 64;
}

/// Offsets in the encrypted section, which starts with the secret.
mod in_encrypted {
    pub(super) const FIRST_KEY_NUMBER: usize = super::KEY;
    pub(super) const UNUSED_SINCE: usize = super::KEY + 8;
}

/// A `KEY` file whose checksum and length are verified, but which is not yet decrypted.
///
/// The file holds a store's [`DataKey`]s. They are encrypted with the *wrapping key*, which is
/// derived from the [`MasterKey`] and the file's salt.
pub struct Envelope<'a> {
    bytes: &'a [u8],
    /// The number of data keys.
    keys: usize,
}

/// The key-encryption key, derived from the master key and the file's salt.
#[derive(Clone)]
struct Wrapping {
    key: Zeroizing<[u8; KEY]>,
    master: KeyId,
    salt: [u8; SALT],
}

/// A decrypted `KEY` file. It can be rewritten without the master key.
#[derive(Clone)]
pub struct OpenEnvelope {
    wrapping: Wrapping,
    /// Authenticates key handovers. It never changes, and by itself decrypts nothing.
    secret: Zeroizing<[u8; KEY]>,
    /// Ordered by their numbers, which are consecutive.
    keys: Vec<DataKey>,
    /// The time since which no file has used an old key, in milliseconds since the Unix epoch; 0
    /// while one does.
    pub unused_since_ms: i64,
    handovers: Vec<[u8; HANDOVER]>,
}

impl<'a> Envelope<'a> {
    /// Parses a `KEY` file.
    ///
    /// # Errors
    /// Fails if the file is corrupt or has an unsupported format.
    pub fn read(bytes: &'a [u8]) -> Result<Envelope<'a>, Unreadable> {
        if bytes.len() > MAX_BYTES {
            return Err(
                format!("it has {} bytes, which is not a valid length", bytes.len()).into(),
            );
        }
        // This checks the magic, the format, the minimum length and the checksum, and strips the
        // last.
        let content = verify_file(bytes, MAGIC, FORMAT..=FORMAT, at::ENCRYPTED)?;
        let count = |at| usize::from(u16::from_le_bytes(bytes.array_at(at)));
        let keys = count(at::KEYS);
        let length = at::ENCRYPTED + FIXED + keys * KEY + TAG + count(at::HANDOVERS) * HANDOVER;
        if keys == 0 || content.len() != length {
            return Err("its length does not match its header".into());
        }
        Ok(Envelope {
            bytes: content,
            keys,
        })
    }

    /// Returns the id of the master key that decrypts the file.
    pub fn master(&self) -> KeyId {
        KeyId(u64::from_be_bytes(self.bytes.array_at(at::KEY_ID)))
    }

    /// Decrypts the file with its master key.
    ///
    /// # Errors
    /// Fails if the key is wrong or the file was altered.
    pub fn open(&self, master: &MasterKey) -> Result<OpenEnvelope, String> {
        let salt = self.bytes.array_at(at::SALT);
        self.open_with(Wrapping::new(master, salt))
    }

    /// Decrypts the file with the key that it hands over to `recipient`. `before` is the envelope
    /// from before the rotation. Returns `None` if there is no valid handover for `recipient`.
    /// Otherwise it fails like [`Envelope::open`].
    pub fn open_as(
        &self,
        recipient: Recipient,
        before: &OpenEnvelope,
    ) -> Option<Result<OpenEnvelope, String>> {
        let handover = self
            .handovers()
            .find(|handover| handover[..PUBLIC_KEY] == *recipient.public_key())?;
        // The handover is bound to the header up to its nonce, and to the store's secret.
        let key = recipient.take(handover, &before.secret, &self.bytes[..at::NONCE])?;
        let master = self.master();
        let salt = self.bytes.array_at(at::SALT);
        Some(self.open_with(Wrapping { key, master, salt }))
    }

    /// Decrypts the file with the wrapping key of `before`. Returns `None` if that key has changed.
    /// Otherwise it fails like [`Envelope::open`].
    pub fn open_like(&self, before: &OpenEnvelope) -> Option<Result<OpenEnvelope, String>> {
        let has_same_wrapping = before.wrapping.master == self.master()
            && self.bytes[at::SALT..at::NONCE] == before.wrapping.salt;
        if !has_same_wrapping {
            return None;
        }
        Some(self.open_with(before.wrapping.clone()))
    }

    fn encrypted(&self) -> &[u8] {
        &self.bytes[at::ENCRYPTED..][..FIXED + self.keys * KEY + TAG]
    }

    fn handovers(&self) -> impl Iterator<Item = &[u8]> {
        self.bytes[at::ENCRYPTED + self.encrypted().len()..].chunks_exact(HANDOVER)
    }

    /// Decrypts the keys. The header is authenticated with them.
    fn open_with(&self, wrapping: Wrapping) -> Result<OpenEnvelope, String> {
        let nonce: Nonce = self.bytes.array_at(at::NONCE);
        let mut encrypted = Zeroizing::new(self.encrypted().to_vec());
        let opened = Cipher::new(&wrapping.key).decrypt_in_place(
            nonce,
            &self.bytes[..at::ENCRYPTED],
            &mut encrypted,
        );
        let opened = opened.map_err(|_| "it has been altered")?;
        let store = u128::from_be_bytes(self.bytes.array_at(at::STORE));
        let first = u32::from_le_bytes(opened.array_at(in_encrypted::FIRST_KEY_NUMBER));
        // Only the first key's number is stored. The others follow consecutively.
        let keys = opened[FIXED..].chunks_exact(KEY).zip(first..);
        Ok(OpenEnvelope {
            wrapping,
            secret: Zeroizing::new(opened.array_at(0)),
            keys: keys
                .map(|(key, number)| DataKey::new(store, number, key.array_at(0)))
                .collect(),
            unused_since_ms: i64::from_le_bytes(opened.array_at(in_encrypted::UNUSED_SINCE)),
            handovers: self
                .handovers()
                .map(|handover| handover.array_at(0))
                .collect(),
        })
    }
}

impl Wrapping {
    fn new(master: &MasterKey, salt: [u8; SALT]) -> Wrapping {
        let mut key = Zeroizing::new([0; KEY]);
        expand(&master.0, &salt, &[b"maniac wrapping key"], &mut *key);
        Wrapping {
            key,
            master: master.id(),
            salt,
        }
    }
}

impl OpenEnvelope {
    /// Creates the envelope of a new store. `salt` must be random.
    pub fn new(key: DataKey, master: &MasterKey, salt: u128) -> OpenEnvelope {
        let wrapping = Wrapping::new(master, salt.to_be_bytes());
        // The store's secret is derived from its first data key, and outlives that key.
        let mut secret = Zeroizing::new([0; KEY]);
        expand(
            &key.key,
            &[],
            &[b"maniac secret", &key.store.to_be_bytes()],
            &mut *secret,
        );
        OpenEnvelope {
            wrapping,
            secret,
            keys: vec![key],
            unused_since_ms: 0,
            handovers: Vec::new(),
        }
    }

    /// Returns the data keys, oldest first. There is at least one.
    pub fn keys(&self) -> &[DataKey] {
        &self.keys
    }

    /// Returns the key for new files.
    pub fn newest(&self) -> &DataKey {
        self.keys.last().expect("a store has a data key")
    }

    /// Returns the first key whose number satisfies `fits`.
    pub fn find(&self, fits: &dyn Fn(u32) -> bool) -> Option<&DataKey> {
        self.keys.iter().find(|key| fits(key.number))
    }

    /// Returns a copy with a new master key, the additional data key `random`, and a handover for
    /// each of `recipients`. `salt` must be random.
    ///
    /// # Errors
    /// Fails if there are already 200 data keys, or if the random number generator fails.
    pub fn rekeyed(
        &self,
        master: &MasterKey,
        salt: u128,
        random: [u8; KEY],
        recipients: &[PublicKey],
    ) -> Result<OpenEnvelope, String> {
        if self.keys.len() >= MAX_KEYS {
            let reason = "it has been changed 200 times, and old files are not re-encrypted yet: SELECT \
                          maniac_checkpoint(), and try again in a minute";
            return Err(reason.into());
        }
        let mut new = OpenEnvelope {
            wrapping: Wrapping::new(master, salt.to_be_bytes()),
            unused_since_ms: 0,
            ..self.clone()
        };
        new.keys.push(DataKey::new(
            self.newest().store,
            self.newest().number + 1,
            random,
        ));

        // A handover is bound to the header up to its nonce, which only `write` chooses.
        let header = new.header([0; NONCE], 0);
        let context = &header[..at::NONCE];
        let mut handovers = Vec::new();
        for recipient in recipients {
            // A recipient whose public key is invalid gets no handover.
            if let Some(handover) = hand_over(&new.wrapping.key, recipient, &self.secret, context)?
            {
                handovers.push(handover);
            }
        }
        new.handovers = handovers;
        Ok(new)
    }

    /// Returns a copy with only the newest data key.
    pub fn without_old_keys(&self) -> OpenEnvelope {
        OpenEnvelope {
            keys: vec![self.newest().clone()],
            unused_since_ms: 0,
            ..self.clone()
        }
    }

    /// Encodes the unencrypted start of the file. `handovers` is the number of handovers.
    fn header(&self, nonce: Nonce, handovers: usize) -> [u8; at::ENCRYPTED] {
        let mut out = [0; at::ENCRYPTED];
        let mut put = |at: usize, bytes: &[u8]| out[at..at + bytes.len()].copy_from_slice(bytes);
        put(0, &MAGIC);
        put(at::FORMAT, &FORMAT.to_le_bytes());
        put(at::STORE, &self.newest().store.to_be_bytes());
        put(at::KEY_ID, &self.wrapping.master.0.to_be_bytes());
        put(at::SALT, &self.wrapping.salt);
        put(at::NONCE, &nonce);
        put(at::KEYS, &(self.keys.len() as u16).to_le_bytes());
        put(at::HANDOVERS, &(handovers as u16).to_le_bytes());
        out
    }

    /// Encodes the file. Each call needs a new nonce.
    pub fn write(&self, nonce: Nonce) -> Vec<u8> {
        let mut out = self.header(nonce, self.handovers.len()).to_vec();
        let mut encrypted = Zeroizing::new(Vec::with_capacity(FIXED + self.keys.len() * KEY));
        encrypted.extend_from_slice(&*self.secret);
        encrypted.extend_from_slice(&self.keys[0].number.to_le_bytes());
        encrypted.extend_from_slice(&[0; 4]);
        encrypted.extend_from_slice(&self.unused_since_ms.to_le_bytes());
        for key in self.keys.iter() {
            encrypted.extend_from_slice(&*key.key);
        }
        let tag = Cipher::new(&self.wrapping.key).encrypt(nonce, &out, &mut encrypted);
        out.extend_from_slice(&encrypted);
        out.extend_from_slice(&tag);
        out.extend_from_slice(self.handovers.as_flattened());
        with_checksum(out)
    }
}

#[cfg(test)]
mod tests {
    use maniac_base::checksum;

    use super::*;

    fn master(byte: u8) -> MasterKey {
        MasterKey::parse(&[byte; 32]).unwrap()
    }

    fn envelope() -> OpenEnvelope {
        OpenEnvelope::new(DataKey::new(9, 0, [5; KEY]), &master(1), 7)
    }

    /// Returns the number and the first byte of each data key.
    fn summary(envelope: &OpenEnvelope) -> Vec<(u32, u8)> {
        envelope
            .keys
            .iter()
            .map(|key| (key.number, key.key[0]))
            .collect()
    }

    #[test]
    fn keys_round_trip() {
        let bytes = envelope().write([1; NONCE]);

        let read = Envelope::read(&bytes).unwrap();
        assert_eq!(read.master(), master(1).id());
        let opened = read.open(&master(1)).unwrap();

        assert_eq!(opened.newest().store, 9);
        assert_eq!(summary(&opened), [(0, 5)]);
        assert_eq!(opened.secret, envelope().secret);
        assert!(read.open(&master(2)).is_err());
        assert!(
            !bytes.windows(4).any(|piece| piece == [5; 4]),
            "the data key is not in the clear"
        );
    }

    #[test]
    fn registered_recipients_receive_a_new_key() {
        let old = envelope();
        let here = Recipient::new().unwrap();
        let away = Recipient::new().unwrap();

        let new = old
            .rekeyed(&master(2), 8, [6; KEY], &[*here.public_key()])
            .unwrap();
        let bytes = new.write([2; NONCE]);
        let read = Envelope::read(&bytes).unwrap();

        // The new master key and the registered recipient open the envelope, and nothing else does.
        assert!(read.open(&master(1)).is_err());
        assert!(read.open_like(&old).is_none());
        assert_eq!(summary(&read.open(&master(2)).unwrap()), [(0, 5), (1, 6)]);
        assert!(read.open_as(away, &old).is_none());
        assert_eq!(
            summary(&read.open_as(here, &old).unwrap().unwrap()),
            [(0, 5), (1, 6)]
        );

        let without_old_keys = new.without_old_keys().write([3; NONCE]);
        let read = Envelope::read(&without_old_keys)
            .unwrap()
            .open_like(&new)
            .unwrap()
            .unwrap();
        assert_eq!(summary(&read), [(1, 6)]);
        assert!(read.find(&|number| number == 0).is_none());
        assert_eq!(read.secret, old.secret, "the secret outlives its key");
    }

    #[test]
    fn any_changed_byte_is_noticed() {
        let recipient = Recipient::new().unwrap();
        let two = envelope()
            .rekeyed(&master(1), 8, [6; KEY], &[*recipient.public_key()])
            .unwrap();
        let bytes = two.write([1; NONCE]);

        for at in 0..bytes.len() {
            let mut changed = bytes.clone();
            changed[at] ^= 0x10;
            assert!(Envelope::read(&changed).is_err(), "byte {at}");
            assert!(Envelope::read(&bytes[..at]).is_err(), "cut at {at}");

            let end = bytes.len() - 8;
            if at < end - HANDOVER && !(..at::STORE).contains(&at) {
                // Authentication detects the change even if the checksum is recomputed.
                let sum = checksum(&changed[..end]).to_le_bytes();
                changed[end..].copy_from_slice(&sum);
                let opened = Envelope::read(&changed).and_then(|read| Ok(read.open(&master(1))?));
                assert!(opened.is_err(), "byte {at} with a checksum");
            }
        }
    }
}
