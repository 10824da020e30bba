//! A simulated file system that distinguishes written from synced data.
//!
//! After a power failure, any subset of the sectors of unsynced writes survives. Directory
//! operations are journalled, so a prefix of them survives.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use super::seeds::Random;
use crate::{Access, HEAD_BYTES, HeadWords, Open, Stat};

/// The unit of atomic writes, in bytes.
const SECTOR: usize = 512;

/// An unsynced change to a file.
enum Change {
    Write { offset: usize, bytes: Vec<u8> },
    Length(usize),
}

impl Change {
    fn apply(&self, to: &mut Vec<u8>) {
        match self {
            Change::Length(length) => to.resize(*length, 0),
            Change::Write { offset, bytes } => {
                to.resize(to.len().max(offset + bytes.len()), 0);
                to[*offset..offset + bytes.len()].copy_from_slice(bytes);
            }
        }
    }
}

#[derive(Default)]
struct Content {
    /// The contents that reads see.
    bytes: Vec<u8>,
    /// The contents that are certain to survive a power failure.
    on_disk: Vec<u8>,
    /// The changes since the last sync.
    pending: Vec<Change>,
    /// The shared mapping, if there is one. It overrides the first bytes of the file.
    words: Option<Arc<HeadWords>>,
}

pub(super) struct Inode {
    pub number: u64,
    is_directory: bool,
    content: Mutex<Content>,
}

impl Inode {
    /// Locks the contents, and first copies the leading words of a shared mapping into them.
    fn content(&self) -> MutexGuard<'_, Content> {
        let mut content = self.content.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(words) = &content.words {
            let bytes: Vec<u8> = words
                .first_words()
                .iter()
                .flat_map(|word| word.to_le_bytes())
                .collect();
            content.bytes[..bytes.len()].copy_from_slice(&bytes);
        }
        content
    }

    pub(crate) fn stat(&self) -> Stat {
        let length = self.content().bytes.len() as u64;
        Stat {
            length,
            is_directory: self.is_directory,
            identity: (1, self.number),
            changed_ns: 0,
            access: Access::default(),
        }
    }

    pub(crate) fn read(&self, buffer: &mut [u8], offset: u64) -> io::Result<()> {
        let content = self.content();
        let from = content
            .bytes
            .get(offset as usize..offset as usize + buffer.len());
        buffer.copy_from_slice(from.ok_or(io::ErrorKind::UnexpectedEof)?);
        Ok(())
    }

    /// Treats every sector of zeroes as a hole.
    pub(crate) fn allocated_bytes(&self) -> u64 {
        let content = self.content();
        let sectors = content.bytes.chunks(SECTOR);
        let allocated = sectors.filter(|sector| sector.iter().any(|byte| *byte != 0));
        (allocated.count() * SECTOR) as u64
    }

    fn change(&self, change: Change) {
        let mut content = self.content();
        change.apply(&mut content.bytes);
        content.pending.push(change);
    }

    pub(crate) fn write(&self, bytes: &[u8], offset: usize) {
        self.change(Change::Write {
            offset,
            bytes: bytes.to_vec(),
        });
    }

    pub(crate) fn set_length(&self, length: usize) {
        self.change(Change::Length(length));
    }

    pub(crate) fn sync(&self) {
        let content = &mut *self.content();
        for change in content.pending.drain(..) {
            change.apply(&mut content.on_disk);
        }
        // Stores through the mapping are not in `pending`.
        if content.words.is_some() {
            content.on_disk.clone_from(&content.bytes);
        }
    }

    /// Simulates a failed fsync as on Linux: dirty pages are marked clean, whether written or not.
    pub(crate) fn lose_sync(&self, random: &mut Random) {
        let content = &mut *self.content();
        persist_some(content.pending.drain(..), &mut content.on_disk, random);
    }

    /// Returns the shared mapping of the file, which the first call creates from its bytes.
    pub(crate) fn words(&self) -> Arc<HeadWords> {
        let mut content = self.content();
        content.bytes.resize(HEAD_BYTES, 0);
        let bytes = content.bytes.clone();
        content
            .words
            .get_or_insert_with(|| Arc::new(HeadWords::from_bytes(&bytes)))
            .clone()
    }

    /// Returns the contents that survive a power failure.
    fn after_stop(&self, random: &mut Random) -> Vec<u8> {
        let content = &mut *self.content();
        persist_some(content.pending.drain(..), &mut content.on_disk, random);
        std::mem::take(&mut content.on_disk)
    }
}

/// Persists a random subset of the changes and of their sectors.
fn persist_some(changes: impl Iterator<Item = Change>, on_disk: &mut Vec<u8>, random: &mut Random) {
    for change in changes {
        match change {
            Change::Length(_) if random.below(2) == 0 => change.apply(on_disk),
            Change::Length(_) => (),
            Change::Write { offset, bytes } => {
                // With equal chances, all sectors survive, each one may survive, or none does.
                let fate = random.below(3);
                let mut at = offset;
                while at < offset + bytes.len() {
                    let end = (at / SECTOR * SECTOR + SECTOR).min(offset + bytes.len());
                    let survives = match fate {
                        0 => true,
                        1 => random.below(2) == 0,
                        _ => false,
                    };
                    if survives {
                        let bytes = bytes[at - offset..end - offset].to_vec();
                        Change::Write { offset: at, bytes }.apply(on_disk);
                    }
                    at = end;
                }
            }
        }
    }
}

type Names = BTreeMap<PathBuf, Arc<Inode>>;

#[derive(Default)]
pub(super) struct Files {
    names: Names,
    /// The durable state of all directories, followed by the state after each unsynced change.
    journal: Vec<Names>,
    inodes: u64,
}

impl Files {
    pub(crate) fn new_inode(&mut self) -> Arc<Inode> {
        self.inode(false)
    }

    fn inode(&mut self, is_directory: bool) -> Arc<Inode> {
        self.inodes += 1;
        Arc::new(Inode {
            number: self.inodes,
            is_directory,
            content: Mutex::default(),
        })
    }

    fn find(&self, path: &Path) -> io::Result<&Arc<Inode>> {
        self.names
            .get(path)
            .ok_or_else(|| io::ErrorKind::NotFound.into())
    }

    /// Enters `inode` under `path`. The entry is not yet durable.
    fn name(&mut self, path: &Path, inode: Arc<Inode>) {
        self.names.insert(path.to_owned(), inode);
        self.record_in_journal();
    }

    /// Records the current names as a state that a power failure may leave.
    fn record_in_journal(&mut self) {
        if self.journal.is_empty() {
            self.journal.push(Names::new());
        }
        self.journal.push(self.names.clone());
    }

    pub(crate) fn open(&mut self, path: &Path, how: Open) -> io::Result<Arc<Inode>> {
        match (self.find(path).cloned(), how) {
            (Ok(_), Open::CreateNew) => Err(io::ErrorKind::AlreadyExists.into()),
            (Ok(inode), how) if inode.is_directory && how != Open::Read => {
                Err(io::ErrorKind::IsADirectory.into())
            }
            (Ok(inode), Open::Replace) => {
                inode.content().words = None;
                inode.set_length(0);
                Ok(inode)
            }
            (Ok(inode), _) => Ok(inode),
            (Err(error), Open::Read | Open::Write) => Err(error),
            (Err(_), _) => {
                let inode = self.inode(false);
                self.name(path, inode.clone());
                Ok(inode)
            }
        }
    }

    pub(crate) fn stat(&self, path: &Path) -> io::Result<Stat> {
        self.find(path).map(|inode| inode.stat())
    }

    pub(crate) fn list(&self, directory: &Path) -> io::Result<Vec<OsString>> {
        self.find(directory)?;
        let inside = self
            .names
            .keys()
            .filter(|path| path.parent() == Some(directory));
        Ok(inside
            .filter_map(|path| path.file_name())
            .map(OsString::from)
            .collect())
    }

    pub(crate) fn create_directory(&mut self, path: &Path) -> io::Result<()> {
        if self.find(path).is_ok() {
            return Err(io::ErrorKind::AlreadyExists.into());
        }
        let inode = self.inode(true);
        self.name(path, inode);
        Ok(())
    }

    pub(crate) fn rename(&mut self, from: &Path, to: &Path) -> io::Result<()> {
        self.find(from)?;
        let moved: Vec<PathBuf> = self
            .names
            .keys()
            .filter(|path| path.starts_with(from))
            .cloned()
            .collect();
        for path in moved {
            let inode = self.names.remove(&path).expect("it was there");
            let rest = path.strip_prefix(from).expect("it starts so");
            let new_path = if rest.as_os_str().is_empty() {
                to.to_owned()
            } else {
                to.join(rest)
            };
            self.names.insert(new_path, inode);
        }
        self.record_in_journal();
        Ok(())
    }

    pub(crate) fn remove(&mut self, path: &Path) -> io::Result<()> {
        self.find(path)?;
        self.names.remove(path);
        self.record_in_journal();
        Ok(())
    }

    pub(crate) fn remove_directory(&mut self, path: &Path) -> io::Result<()> {
        self.names.retain(|name, _| !name.starts_with(path));
        self.record_in_journal();
        Ok(())
    }

    pub(crate) fn sync_directory(&mut self, path: &Path) -> io::Result<()> {
        if path != Path::new("/") {
            self.find(path)?;
        }
        // There is one journal, so syncing any directory makes all of them durable.
        self.journal = vec![self.names.clone()];
        Ok(())
    }

    /// Syncs a random file, like the kernel's background writeback.
    pub(crate) fn write_back(&mut self, random: &mut Random) {
        let n = random.below(self.names.len().max(1) as u64) as usize;
        if let Some(inode) = self.names.values().nth(n) {
            inode.sync();
        }
    }

    /// Simulates a power failure.
    pub(crate) fn stop(&mut self, random: &mut Random) {
        // The directories return to a random one of their states since the last sync.
        let survivors = match self.journal.len() {
            0 => Names::new(),
            n => self.journal.swap_remove(random.below(n as u64) as usize),
        };
        self.names = Names::new();
        for (path, inode) in survivors {
            // The file keeps its synced data, and a random part of its unsynced writes.
            let bytes = inode.after_stop(random);
            let content = Content {
                on_disk: bytes.clone(),
                bytes,
                ..Content::default()
            };
            let number = inode.number;
            let is_directory = inode.is_directory;
            self.names.insert(
                path,
                Arc::new(Inode {
                    number,
                    is_directory,
                    content: Mutex::new(content),
                }),
            );
        }
        self.journal = vec![self.names.clone()];
    }
}
