//! The file `KEY` of an encrypted store: who may open the log, and with which data keys.
//!
//! ```text
//!   LOCK: 32 bytes for each process that has the store open, its public key; the place is locked while it is there
//!   KEY:  data keys, wrapped with the master key; after a change of key also what the processes there unwrap them with
//! ```

use std::path::{Path, PathBuf};
use std::sync::Arc;

use maniac_base::StoreId;
use maniac_disk::{Disk, Open, read_whole, replace_whole};
use maniac_seal::{
    DataKey, DataKeys, Envelope, GivenKey, KeyChoice, MOST_OF_ENVELOPE, MasterKey, NONCE, NoKey, OpenEnvelope,
    PublicKey, Purpose, Recipient, fresh_nonce,
};
use parking_lot::{Mutex, RwLock};

use crate::error::LogError;
use crate::lock::{LockFile, LockName};
use crate::segment;

/// Processes that can be told of a new key. One that comes later has to be opened again with it.
const PLACES: u64 = 1024;
const PLACE: u64 = size_of::<PublicKey>() as u64;
/// How long an old data key stays when no file needs it: somebody may be copying the directory.
const COPIED_MS: i64 = 60_000;

fn path_of(store: &Path) -> PathBuf {
    store.join("KEY")
}

/// The file's bytes; nothing for a store that is not encrypted.
pub fn read(disk: &dyn Disk, store: &Path) -> Result<Option<Vec<u8>>, LogError> {
    let path = path_of(store);
    // A longer one is refused by its length.
    match read_whole(disk, &path, MOST_OF_ENVELOPE as u64 + 1) {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(None),
        bytes => bytes.map(Some).map_err(LogError::io(&path, "read")),
    }
}

fn damaged(store: &Path) -> impl Fn(String) -> LogError {
    let path = path_of(store);
    move |reason| LogError::corrupt(&path, 0, reason)
}

/// The data keys of a store, if it is encrypted and `given` is its key. Nothing in it is touched.
pub fn open(disk: &dyn Disk, store: &Path, given: Option<&GivenKey>) -> Result<Option<OpenEnvelope>, LogError> {
    match (read(disk, store)?, given) {
        // A log that is encrypted has lost its key's file.
        (None, _) if segment::is_sealed(disk, store)? => {
            let reason = "the log is encrypted, and this file, without which nobody can read it, is missing: put it back \
                          from a copy of the store";
            Err(LogError::corrupt(&path_of(store), 0, reason))
        }
        (None, Some(given)) => Err(LogError::NotEncrypted { path: store.to_owned(), from: given.from.clone() }),
        (None, None) => Ok(None),
        (Some(bytes), given) => open_key_file(store, &bytes, given).map(Some),
    }
}

/// The data keys in the bytes of such a file, if `given` is its key.
pub fn open_key_file(store: &Path, bytes: &[u8], given: Option<&GivenKey>) -> Result<OpenEnvelope, LogError> {
    let envelope = Envelope::read(bytes).map_err(LogError::unreadable(&path_of(store)))?;
    let wanted = envelope.master();
    let given = given.ok_or_else(|| LogError::KeyMissing { path: store.to_owned(), wanted })?;
    if given.key.id() != wanted {
        let (path, from) = (store.to_owned(), given.from.clone());
        return Err(LogError::WrongKey { path, from, given: given.key.id(), wanted });
    }
    envelope.open(&given.key).map_err(damaged(store))
}

fn random(disk: &dyn Disk, store: &Path) -> Result<u128, LogError> {
    disk.random().map_err(LogError::io(store, "find a random number for"))
}

fn random_key(disk: &dyn Disk, store: &Path) -> Result<[u8; 32], LogError> {
    let mut key = [0; 32];
    key[..16].copy_from_slice(&random(disk, store)?.to_le_bytes());
    key[16..].copy_from_slice(&random(disk, store)?.to_le_bytes());
    Ok(key)
}

/// Makes a data key for a new store, and its file, on disk.
pub fn create(disk: &dyn Disk, store: &Path, id: StoreId, master: &MasterKey) -> Result<DataKey, LogError> {
    let data = DataKey::new(id.0, 0, random_key(disk, store)?);
    write(disk, store, &OpenEnvelope::new(data.clone(), master, random(disk, store)?))?;
    Ok(data)
}

/// Puts the file in its place, on disk.
fn write(disk: &dyn Disk, store: &Path, envelope: &OpenEnvelope) -> Result<(), LogError> {
    let nonce = fresh_nonce(random(disk, store)?, disk.monotonic_ns(), &disk.now_ms().to_le_bytes());
    put(disk, store, &envelope.write(nonce))
}

/// Puts a store's file beside a copy of its log, if it has one.
pub fn copy(disk: &dyn Disk, store: &Path, copy: &Path) -> Result<(), LogError> {
    read(disk, store)?.map_or(Ok(()), |bytes| put(disk, copy, &bytes))
}

pub fn put(disk: &dyn Disk, store: &Path, bytes: &[u8]) -> Result<(), LogError> {
    let path = path_of(store);
    let written = replace_whole(disk, &path, |file| file.write_all_at(bytes, 0).and_then(|()| file.sync_all()));
    written.map_err(LogError::io(&path, "write"))?;
    segment::sync_dir(disk, store)
}

/// The data keys of a store that is open. When a file names one that is new, `KEY` is read again.
pub struct Keys {
    disk: Arc<dyn Disk>,
    store: PathBuf,
    /// Where the master key came from.
    choice: KeyChoice,
    open: RwLock<Arc<OpenEnvelope>>,
    /// Nothing where the directory can't be written.
    place: Mutex<Option<Place>>,
}

/// Where others find who is to be told of a new key.
struct Place {
    lock: LockFile,
    /// Nothing if there was no place left.
    number: Option<u64>,
    recipient: Option<Recipient>,
}

impl Place {
    /// The caller holds the lock for keys.
    fn take(disk: &dyn Disk, store: &Path, lock: LockFile) -> Result<Place, LogError> {
        let mut number = None;
        for n in 0..PLACES {
            if lock.try_lock(LockName::Place(n))? {
                number = Some(n);
                break;
            }
        }
        let mut place = Place { lock, number, recipient: None };
        place.invite(disk, store)?;
        Ok(place)
    }

    /// Shows a new public key.
    fn invite(&mut self, disk: &dyn Disk, store: &Path) -> Result<(), LogError> {
        let Some(number) = self.number else { return Ok(()) };
        let failed = |reason: String| LogError::io(store, "find a random number for")(std::io::Error::other(reason));
        let recipient = Recipient::new().map_err(failed)?;
        let path = store.join("LOCK");
        let file = disk.open(&path, Open::Write).map_err(LogError::io(&path, "open"))?;
        file.write_all_at(recipient.public_key(), number * PLACE).map_err(LogError::io(&path, "write"))?;
        self.recipient = Some(recipient);
        Ok(())
    }

    /// The public keys of all others who are there.
    fn others(&self, disk: &dyn Disk, store: &Path) -> Result<Vec<PublicKey>, LogError> {
        let path = store.join("LOCK");
        let file = disk.open(&path, Open::Read).map_err(LogError::io(&path, "open"))?;
        let places = file.stat().map_err(LogError::io(&path, "look at"))?.length / PLACE;
        let mut found = Vec::new();
        for n in 0..places.min(PLACES) {
            if self.lock.is_held_elsewhere(LockName::Place(n))? {
                let mut public = PublicKey::default();
                file.read_exact_at(&mut public, n * PLACE).map_err(LogError::io(&path, "read"))?;
                found.push(public);
            }
        }
        Ok(found)
    }

    /// Does something while nobody else reads or changes the keys.
    fn alone<T>(&mut self, run: impl FnOnce(&mut Place) -> Result<T, LogError>) -> Result<T, LogError> {
        self.lock.lock(LockName::Keys)?;
        let done = run(self);
        self.lock.unlock(LockName::Keys);
        done
    }
}

impl Keys {
    /// Where the master key came from.
    pub fn choice(&self) -> &KeyChoice {
        &self.choice
    }

    /// Takes the keys of a store that is being opened, and a place among those who are told of new ones if it can be
    /// written. `given` has opened it just now.
    pub fn begin(disk: &Arc<dyn Disk>, store: &Path, given: &GivenKey, writable: bool) -> Result<Keys, LogError> {
        let read = || open(&**disk, store, Some(given));
        let (found, place) = if writable {
            let lock = LockFile::open(&**disk, store)?;
            lock.lock(LockName::Keys)?;
            // Once the place is taken, nobody changes the key without a word.
            let place = Place::take(&**disk, store, lock)?;
            let found = read();
            place.lock.unlock(LockName::Keys);
            (found?, Some(place))
        } else {
            (read()?, None)
        };
        let found = found.ok_or_else(|| damaged(store)("it has been removed".into()))?;
        Ok(Keys {
            disk: disk.clone(),
            store: store.to_owned(),
            choice: given.choice.clone(),
            open: RwLock::new(Arc::new(found)),
            place: Mutex::new(place),
        })
    }

    fn now(&self) -> Arc<OpenEnvelope> {
        self.open.read().clone()
    }

    pub fn newest_number(&self) -> u32 {
        self.open.read().newest().number()
    }

    /// Seals a message for whoever has the store's newest key. Its nonce comes first, and is the salt of its key too.
    pub fn seal_message(&self, mut bytes: Vec<u8>) -> Result<Vec<u8>, LogError> {
        let nonce = fresh_nonce(random(&*self.disk, &self.store)?, self.disk.monotonic_ns(), &[]);
        let tag = self.newest().seal(Purpose::Message, &nonce).seal(nonce, &[], &mut bytes);
        Ok([&nonce[..], &bytes, &tag].concat())
    }

    /// What is in such a message; nothing if it was altered, or sealed with another key.
    pub fn open_message(&self, message: &[u8]) -> Option<Vec<u8>> {
        let (nonce, sealed) = message.split_first_chunk::<NONCE>()?;
        self.newest().seal(Purpose::Message, nonce).opened(*nonce, &[], sealed).ok()
    }

    /// Looks whether another process has changed the keys.
    pub fn look_again(&self) -> Result<(), LogError> {
        let mut place = self.place.lock();
        match &mut *place {
            Some(place) => place.alone(|place| self.read_again(Some(place))),
            None => self.read_again(None),
        }
    }

    fn read_again(&self, place: Option<&mut Place>) -> Result<(), LogError> {
        let bytes = read(&*self.disk, &self.store)?.ok_or_else(|| damaged(&self.store)("it is missing".into()))?;
        let envelope = Envelope::read(&bytes).map_err(LogError::unreadable(&path_of(&self.store)))?;
        let before = self.now();
        let mut opened = envelope.open_like(&before);
        if opened.is_none()
            && let Some(place) = place
            && let Some(recipient) = place.recipient.take()
        {
            opened = envelope.open_as(recipient, &before);
            place.invite(&*self.disk, &self.store)?;
        }
        if opened.is_none() {
            let found = self.choice.find().ok().flatten().filter(|found| found.key.id() == envelope.master());
            opened = found.map(|found| envelope.open(&found.key));
        }
        let changed = || {
            let key = envelope.master();
            let reason = format!("its key was changed to {key} meanwhile; close it, and open it again with that key");
            LogError::NoDataKey { path: self.store.clone(), reason }
        };
        *self.open.write() = Arc::new(opened.ok_or_else(changed)?.map_err(damaged(&self.store))?);
        Ok(())
    }

    /// From here on, the store opens with another master key only, and new files are sealed with a new data key. All who
    /// have it open are told.
    pub(crate) fn change(&self, master: &MasterKey) -> Result<(), LogError> {
        let mut place = self.place.lock();
        let place = place.as_mut().ok_or_else(|| LogError::ReadOnly { path: self.store.clone() })?;
        place.alone(|place| {
            self.read_again(Some(place))?;
            let (disk, others) = (&*self.disk, place.others(&*self.disk, &self.store)?);
            let (salt, key) = (random(disk, &self.store)?, random_key(disk, &self.store)?);
            let failed = |reason| LogError::io(&self.store, "change the key of")(std::io::Error::other(reason));
            let new = self.now().rekeyed(master, salt, key, &others).map_err(failed)?;
            write(disk, &self.store, &new)?;
            *self.open.write() = Arc::new(new);
            Ok(())
        })
    }

    /// Whether there are data keys that are to go, and it is time to look after them.
    pub fn is_change_due(&self) -> bool {
        let open = self.open.read();
        let settled = open.settled_ms;
        open.keys().len() > 1 && (settled == 0 || !(settled..settled + COPIED_MS).contains(&self.disk.now_ms()))
    }

    /// Whether there are data keys that are to go.
    pub fn are_changing(&self) -> bool {
        self.open.read().keys().len() > 1
    }

    /// Takes the old data keys away, a while after the last file that needed one has gone. The caller knows whether there is
    /// one now, and that there will be none.
    pub fn settle(&self, needed: bool) -> Result<(), LogError> {
        let mut place = self.place.lock();
        let place = place.as_mut().ok_or_else(|| LogError::ReadOnly { path: self.store.clone() })?;
        place.alone(|place| {
            self.read_again(Some(place))?;
            let (mut new, now) = ((*self.now()).clone(), self.disk.now_ms());
            let settled = new.settled_ms;
            if new.keys().len() == 1 || needed && settled == 0 {
                return Ok(());
            } else if needed {
                new.settled_ms = 0;
            } else if settled == 0 || settled > now {
                // The clock may have been put back.
                new.settled_ms = now;
            } else if now - settled < COPIED_MS {
                return Ok(());
            } else {
                new = new.settled();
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
        self.look_again().map_err(|error| match error {
            LogError::NoDataKey { reason, .. } => NoKey::Changed(reason),
            error => NoKey::Changed(error.to_string()),
        })?;
        Ok(self.open.read().find(fits).cloned())
    }
}
