//! Reads and writes the file `KEY`, and propagates key rotations between processes.
//!
//! `KEY` holds the [data keys](maniac_crypto::DataKey), wrapped with the master key. Each process
//! that has the store open for writing locks a slot in `LOCK`, and stores a public key there. A
//! rotation adds the new wrapping key to `KEY`, encrypted for each of these public keys.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use maniac_base::StoreId;
use maniac_crypto::{
    DataKey, DataKeys, Envelope, GivenKey, KeyChoice, MAX_ENVELOPE_BYTES, MasterKey, NONCE, NoKey,
    OpenEnvelope, PublicKey, Purpose, Recipient, fresh_nonce,
};
use maniac_disk::{Disk, Open, read_whole, replace_whole};
use parking_lot::{Mutex, RwLock};

use crate::error::LogError;
use crate::lock::{LockFile, LockName};
use crate::open_mode::OpenMode;
use crate::segment;

/// The number of processes that can receive a new key. Others must be given the new master key.
const MAX_SLOTS: u64 = 1024;
const SLOT_BYTES: u64 = size_of::<PublicKey>() as u64;
/// The time for which an unused data key is kept, in case the directory is being copied.
const GRACE_PERIOD_MS: i64 = 60_000;

fn path_of(store: &Path) -> PathBuf {
    store.join("KEY")
}

/// Returns the contents of `KEY`, or `None` if the file does not exist.
pub(crate) fn read(disk: &dyn Disk, store: &Path) -> Result<Option<Vec<u8>>, LogError> {
    let path = path_of(store);
    // Read one extra byte, so that an oversized file is rejected.
    match read_whole(disk, &path, MAX_ENVELOPE_BYTES as u64 + 1) {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(None),
        bytes => bytes.map(Some).map_err(LogError::io(&path, "read")),
    }
}

/// Returns a closure for `map_err` that reports `KEY` as corrupt.
fn corrupt(store: &Path) -> impl Fn(String) -> LogError {
    let path = path_of(store);
    move |reason| LogError::corrupt(&path, 0, reason)
}

/// Decrypts a store's data keys. Returns `None` if it is not encrypted. Modifies no file.
///
/// # Errors
/// `KeyMissing`, `WrongKey` or `NotEncrypted` if `given` does not suit the store; `Corrupt` if
/// `KEY` is invalid or lost.
pub fn open(
    disk: &dyn Disk,
    store: &Path,
    given: Option<&GivenKey>,
) -> Result<Option<OpenEnvelope>, LogError> {
    match (read(disk, store)?, given) {
        (None, _) if segment::is_encrypted(disk, store)? => {
            let reason = "the log is encrypted, but this file, which holds its data keys, is missing: restore it from a copy of the store";
            Err(LogError::corrupt(&path_of(store), 0, reason))
        }
        (None, Some(given)) => Err(LogError::NotEncrypted {
            path: store.to_owned(),
            from: given.from.clone(),
        }),
        (None, None) => Ok(None),
        (Some(bytes), given) => open_key_file(store, &bytes, given).map(Some),
    }
}

/// Decrypts the contents of a `KEY` file. `store` is used in error messages.
///
/// # Errors
/// `KeyMissing` or `WrongKey` if `given` is not its master key; `Corrupt` or `Format` if it
/// cannot be decoded.
pub fn open_key_file(
    store: &Path,
    bytes: &[u8],
    given: Option<&GivenKey>,
) -> Result<OpenEnvelope, LogError> {
    let envelope = Envelope::read(bytes).map_err(LogError::unreadable(&path_of(store)))?;
    let wanted = envelope.master();
    let given = given.ok_or_else(|| LogError::KeyMissing {
        path: store.to_owned(),
        wanted,
    })?;
    if given.key.id() != wanted {
        let path = store.to_owned();
        let from = given.from.clone();
        return Err(LogError::WrongKey {
            path,
            from,
            given: given.key.id(),
            wanted,
        });
    }
    envelope.open(&given.key).map_err(corrupt(store))
}

/// Returns the id of the master key as text, or `None` if the store is not encrypted.
pub(crate) fn master_id(disk: &dyn Disk, store: &Path) -> Result<Option<String>, LogError> {
    let Some(bytes) = read(disk, store)? else {
        return Ok(None);
    };
    let envelope = Envelope::read(&bytes).map_err(LogError::unreadable(&path_of(store)))?;
    Ok(Some(envelope.master().to_string()))
}

fn random(disk: &dyn Disk, store: &Path) -> Result<u128, LogError> {
    disk.random()
        .map_err(LogError::io(store, "generate random bytes"))
}

fn random_key(disk: &dyn Disk, store: &Path) -> Result<[u8; 32], LogError> {
    let mut key = [0; 32];
    key[..16].copy_from_slice(&random(disk, store)?.to_le_bytes());
    key[16..].copy_from_slice(&random(disk, store)?.to_le_bytes());
    Ok(key)
}

/// Generates the first data key of a store, and writes `KEY` durably.
pub(crate) fn create(
    disk: &dyn Disk,
    store: &Path,
    id: StoreId,
    master: &MasterKey,
) -> Result<DataKey, LogError> {
    // The first data key has the number 0, and the second random value is the file's salt.
    let data = DataKey::new(id.0, 0, random_key(disk, store)?);
    let envelope = OpenEnvelope::new(data.clone(), master, random(disk, store)?);
    write(disk, store, &envelope)?;
    Ok(data)
}

/// Replaces `KEY` atomically and durably.
fn write(disk: &dyn Disk, store: &Path, envelope: &OpenEnvelope) -> Result<(), LogError> {
    let nonce = fresh_nonce(
        random(disk, store)?,
        disk.monotonic_ns(),
        &disk.now_ms().to_le_bytes(),
    );
    put(disk, store, &envelope.write(nonce))
}

/// Copies a store's `KEY`, if it has one, to the directory `copy`.
pub(crate) fn copy(disk: &dyn Disk, store: &Path, copy: &Path) -> Result<(), LogError> {
    if let Some(bytes) = read(disk, store)? {
        put(disk, copy, &bytes)?;
    }
    Ok(())
}

/// Replaces `KEY` with these bytes, atomically and durably.
pub(crate) fn put(disk: &dyn Disk, store: &Path, bytes: &[u8]) -> Result<(), LogError> {
    let path = path_of(store);
    let written = replace_whole(disk, &path, |file| {
        file.write_all_at(bytes, 0)?;
        file.sync_all()
    });
    written.map_err(LogError::io(&path, "write"))?;
    segment::sync_dir(disk, store)
}

/// The data keys of an open store. `KEY` is reloaded when a file refers to an unknown key.
///
/// Lock order: `slot`, `LockName::Keys`, `open`.
pub struct Keys {
    disk: Arc<dyn Disk>,
    store: PathBuf,
    /// The source of the master key.
    choice: KeyChoice,
    open: RwLock<Arc<OpenEnvelope>>,
    /// `None` if the store is read-only.
    slot: Mutex<Option<KeySlot>>,
}

/// This process's registration in `LOCK` as a recipient of new keys.
struct KeySlot {
    lock: LockFile,
    /// `None` if all slots were taken.
    number: Option<u64>,
    recipient: Option<Recipient>,
}

impl KeySlot {
    /// Takes the first free slot. The caller holds `LockName::Keys`.
    fn take(disk: &dyn Disk, store: &Path, lock: LockFile) -> Result<KeySlot, LogError> {
        let mut number = None;
        for n in 0..MAX_SLOTS {
            if lock.try_lock(LockName::KeySlot(n))? {
                number = Some(n);
                break;
            }
        }
        let mut slot = KeySlot {
            lock,
            number,
            recipient: None,
        };
        slot.publish_key(disk, store)?;
        Ok(slot)
    }

    /// Generates a key pair, and writes its public key to the slot.
    fn publish_key(&mut self, disk: &dyn Disk, store: &Path) -> Result<(), LogError> {
        // Without a slot, this process cannot receive a new key.
        let Some(number) = self.number else {
            return Ok(());
        };
        let to_error = |reason: String| {
            LogError::io(store, "generate random bytes")(std::io::Error::other(reason))
        };
        let recipient = Recipient::new().map_err(to_error)?;
        let path = store.join("LOCK");
        let file = disk
            .open(&path, Open::Write)
            .map_err(LogError::io(&path, "open"))?;
        file.write_all_at(recipient.public_key(), number * SLOT_BYTES)
            .map_err(LogError::io(&path, "write"))?;
        self.recipient = Some(recipient);
        Ok(())
    }

    /// Returns the public keys in all other locked slots.
    fn others(&self, disk: &dyn Disk, store: &Path) -> Result<Vec<PublicKey>, LogError> {
        let path = store.join("LOCK");
        let file = disk
            .open(&path, Open::Read)
            .map_err(LogError::io(&path, "open"))?;
        let slots = file.stat().map_err(LogError::io(&path, "stat"))?.length / SLOT_BYTES;
        let mut public_keys = Vec::new();
        for n in 0..slots.min(MAX_SLOTS) {
            // An unlocked slot has the leftover key of a process that has closed the store.
            if self.lock.is_held_elsewhere(LockName::KeySlot(n))? {
                let mut public = PublicKey::default();
                file.read_exact_at(&mut public, n * SLOT_BYTES)
                    .map_err(LogError::io(&path, "read"))?;
                public_keys.push(public);
            }
        }
        Ok(public_keys)
    }

    /// Runs a closure while holding `LockName::Keys`.
    fn with_lock<T>(
        &mut self,
        run: impl FnOnce(&mut KeySlot) -> Result<T, LogError>,
    ) -> Result<T, LogError> {
        self.lock.lock(LockName::Keys)?;
        let outcome = run(self);
        self.lock.unlock(LockName::Keys);
        outcome
    }
}

impl Keys {
    /// Returns the source of the master key.
    pub fn choice(&self) -> &KeyChoice {
        &self.choice
    }

    /// Loads the keys of a store that is being opened. `ReadWrite` also takes a key slot.
    ///
    /// # Errors
    /// `WrongKey` if `given` is not the master key; `Corrupt` or `Io` if `KEY` is unreadable.
    pub fn begin(
        disk: &Arc<dyn Disk>,
        store: &Path,
        given: &GivenKey,
        mode: OpenMode,
    ) -> Result<Keys, LogError> {
        let read = || open(&**disk, store, Some(given));
        let (envelope, slot) = if mode.is_writable() {
            let lock = LockFile::open(&**disk, store)?;
            lock.lock(LockName::Keys)?;
            // Take the slot before reading `KEY`, so that no rotation is missed.
            let slot = KeySlot::take(&**disk, store, lock)?;
            let envelope = read();
            slot.lock.unlock(LockName::Keys);
            (envelope?, Some(slot))
        } else {
            (read()?, None)
        };
        let envelope = envelope.ok_or_else(|| corrupt(store)("it has been removed".into()))?;
        Ok(Keys {
            disk: disk.clone(),
            store: store.to_owned(),
            choice: given.choice.clone(),
            open: RwLock::new(Arc::new(envelope)),
            slot: Mutex::new(slot),
        })
    }

    fn envelope(&self) -> Arc<OpenEnvelope> {
        self.open.read().clone()
    }

    /// Returns the number of the newest data key.
    pub fn newest_number(&self) -> u32 {
        self.open.read().newest().number()
    }

    /// Encrypts a message with the newest data key. The result starts with the nonce, which is also
    /// the salt of the message's key.
    ///
    /// # Errors
    /// `Io` if the random number generator fails.
    pub fn encrypt_message(&self, mut bytes: Vec<u8>) -> Result<Vec<u8>, LogError> {
        let nonce = fresh_nonce(
            random(&*self.disk, &self.store)?,
            self.disk.monotonic_ns(),
            &[],
        );
        let tag = self
            .newest()
            .cipher(Purpose::Message, &nonce)
            .encrypt(nonce, &[], &mut bytes);
        Ok([&nonce[..], &bytes, &tag].concat())
    }

    /// Decrypts a message. Returns `None` if it was altered, or encrypted with another key.
    pub fn decrypt_message(&self, message: &[u8]) -> Option<Vec<u8>> {
        let (nonce, encrypted) = message.split_first_chunk::<NONCE>()?;
        self.newest()
            .cipher(Purpose::Message, nonce)
            .decrypt(*nonce, &[], encrypted)
            .ok()
    }

    /// Reads `KEY` again, in case another process has changed it.
    ///
    /// # Errors
    /// `NoDataKey` if the new key is unavailable to this process; `Corrupt` or `Io` if `KEY` is
    /// unreadable.
    pub fn reload(&self) -> Result<(), LogError> {
        let mut slot = self.slot.lock();
        match &mut *slot {
            Some(slot) => slot.with_lock(|slot| self.reload_locked(Some(slot))),
            None => self.reload_locked(None),
        }
    }

    /// Reads and decrypts `KEY`. The caller holds `LockName::Keys` if it has a `slot`.
    fn reload_locked(&self, slot: Option<&mut KeySlot>) -> Result<(), LogError> {
        let bytes = read(&*self.disk, &self.store)?
            .ok_or_else(|| corrupt(&self.store)("it is missing".into()))?;
        let envelope =
            Envelope::read(&bytes).map_err(LogError::unreadable(&path_of(&self.store)))?;

        // Try the wrapping key that this process has, then the one that a rotation has handed over
        // to its slot, and finally the source of the master key.
        let previous = self.envelope();
        let mut opened = envelope.open_like(&previous);
        if opened.is_none()
            && let Some(slot) = slot
            && let Some(recipient) = slot.recipient.take()
        {
            opened = envelope.open_as(recipient, &previous);
            // A key pair can be used only once, so publish a new one.
            slot.publish_key(&*self.disk, &self.store)?;
        }
        if opened.is_none()
            && let Ok(Some(given)) = self.choice.find()
            && given.key.id() == envelope.master()
        {
            opened = Some(envelope.open(&given.key));
        }

        let Some(opened) = opened else {
            let key = envelope.master();
            let reason = format!(
                "its key was changed to {key} meanwhile; close it, and open it again with that key"
            );
            return Err(LogError::NoDataKey {
                path: self.store.clone(),
                reason,
            });
        };
        let opened = opened.map_err(corrupt(&self.store))?;
        *self.open.write() = Arc::new(opened);
        Ok(())
    }

    /// Replaces the master key, adds a data key, and hands the keys over to all registered
    /// processes.
    pub(crate) fn change(&self, master: &MasterKey) -> Result<(), LogError> {
        let mut slot = self.slot.lock();
        let slot = slot.as_mut().ok_or_else(|| LogError::ReadOnly {
            path: self.store.clone(),
        })?;
        slot.with_lock(|slot| {
            self.reload_locked(Some(slot))?;
            let disk = &*self.disk;
            let others = slot.others(&*self.disk, &self.store)?;
            let salt = random(disk, &self.store)?;
            let key = random_key(disk, &self.store)?;
            let to_error = |reason| {
                LogError::io(&self.store, "change the key of")(std::io::Error::other(reason))
            };
            let new = self
                .envelope()
                .rekeyed(master, salt, key, &others)
                .map_err(to_error)?;
            write(disk, &self.store, &new)?;
            *self.open.write() = Arc::new(new);
            Ok(())
        })
    }

    /// Returns true if old data keys remain, and they are not merely waiting out their grace
    /// period.
    pub fn is_rotation_due(&self) -> bool {
        let open = self.open.read();
        let unused_since = open.unused_since_ms;
        if open.keys().len() <= 1 {
            return false;
        }
        // Zero means that the grace period has not begun.
        unused_since == 0
            || !(unused_since..unused_since + GRACE_PERIOD_MS).contains(&self.disk.now_ms())
    }

    /// Returns true if old data keys remain.
    pub fn is_rotating(&self) -> bool {
        self.open.read().keys().len() > 1
    }

    /// Removes the old data keys once they have been unused for the grace period. `needed` is true
    /// if a file still uses one. The caller ensures that no new file will.
    pub(crate) fn retire_old(&self, needed: bool) -> Result<(), LogError> {
        let mut slot = self.slot.lock();
        let slot = slot.as_mut().ok_or_else(|| LogError::ReadOnly {
            path: self.store.clone(),
        })?;
        slot.with_lock(|slot| {
            self.reload_locked(Some(slot))?;
            let mut new = (*self.envelope()).clone();
            let now = self.disk.now_ms();
            let unused_since = new.unused_since_ms;
            // There is no old key, or it is in use and no grace period has begun.
            if new.keys().len() == 1 || (needed && unused_since == 0) {
                return Ok(());
            }
            if needed {
                // An old key is in use again, so cancel the grace period.
                new.unused_since_ms = 0;
            } else if unused_since == 0 || unused_since > now {
                // Start the grace period, or restart it if the clock was set back.
                new.unused_since_ms = now;
            } else if now - unused_since < GRACE_PERIOD_MS {
                return Ok(());
            } else {
                new = new.without_old_keys();
            }
            write(&*self.disk, &self.store, &new)?;
            *self.open.write() = Arc::new(new);
            Ok(())
        })
    }
}

impl DataKeys for Keys {
    fn store(&self) -> u128 {
        self.open.read().newest().store()
    }

    fn newest(&self) -> DataKey {
        self.open.read().newest().clone()
    }

    fn find(&self, fits: &dyn Fn(u32) -> bool) -> Result<Option<DataKey>, NoKey> {
        if let Some(key) = self.open.read().find(fits) {
            return Ok(Some(key.clone()));
        }
        // Another process may have rotated the key, so read `KEY` again.
        self.reload().map_err(|error| match error {
            LogError::NoDataKey { reason, .. } => NoKey::Changed(reason),
            error => NoKey::Changed(error.to_string()),
        })?;
        Ok(self.open.read().find(fits).cloned())
    }
}
