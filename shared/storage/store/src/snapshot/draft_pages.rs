//! Holds the changed pages of a [`Draft`](super::Draft), in memory and in a [`SpillFile`].

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::io;
use std::path::PathBuf;
use std::sync::{Arc, OnceLock};

use maniac_base::PageNo;
use parking_lot::Mutex;

use crate::spill::SpillFile;
use crate::store::Store;

/// This many bytes of pages stay in memory. Further pages go to the spill file.
const MEMORY_BYTES: usize = 4 << 20;
/// A clone shares its pages with the original in groups of this many consecutive numbers.
const GROUP_PAGES: u32 = 256;

type Group = BTreeMap<PageNo, Arc<Page>>;

/// A map from numbers to pages of one size. A clone copies no page, and sees no later change.
#[derive(Clone)]
pub(super) struct DraftPages {
    groups: BTreeMap<u32, Arc<Group>>,
    /// The place for new pages.
    storage: Arc<Storage>,
}

/// An immutable page, whose space is reused when no map has it any more.
struct Page {
    location: Location,
    storage: Arc<Storage>,
}

enum Location {
    Memory(Box<[u8]>),
    Spilled { offset: u64 },
}

struct Storage {
    page_size: usize,
    directory: PathBuf,
    is_encrypted: bool,
    file: OnceLock<SpillFile>,
    usage: Mutex<Usage>,
}

#[derive(Default)]
struct Usage {
    memory_bytes: usize,
    file_bytes: u64,
    free_offsets: Vec<u64>,
}

impl DraftPages {
    pub(super) fn new(store: &Store, page_size: usize) -> DraftPages {
        let storage = Storage {
            page_size,
            directory: store.spill_directory(),
            is_encrypted: store.is_encrypted(),
            file: OnceLock::new(),
            usage: Mutex::default(),
        };
        DraftPages {
            groups: BTreeMap::new(),
            storage: Arc::new(storage),
        }
    }

    /// Returns a clone whose later pages go to a file of its own.
    pub(super) fn fork(&self, store: &Store) -> DraftPages {
        DraftPages {
            groups: self.groups.clone(),
            ..DraftPages::new(store, self.page_size())
        }
    }

    pub(super) fn page_size(&self) -> usize {
        self.storage.page_size
    }

    pub(super) fn spilled_bytes(&self) -> u64 {
        self.storage.usage.lock().file_bytes
    }

    pub(super) fn numbers(&self) -> impl Iterator<Item = PageNo> {
        self.groups.values().flat_map(|group| group.keys().copied())
    }

    pub(super) fn get(&self, no: PageNo) -> io::Result<Option<Cow<'_, [u8]>>> {
        let group = self.groups.get(&(no.0 / GROUP_PAGES));
        let Some(page) = group.and_then(|group| group.get(&no)) else {
            return Ok(None);
        };
        match page.location {
            Location::Memory(ref bytes) => Ok(Some(Cow::Borrowed(bytes))),
            Location::Spilled { offset } => {
                let mut bytes = vec![0; self.page_size()];
                page.storage.file()?.read(&mut bytes, offset)?;
                Ok(Some(Cow::Owned(bytes)))
            }
        }
    }

    /// Sets a page. After a failure, the map still has the previous one.
    pub(super) fn insert(&mut self, no: PageNo, bytes: &[u8]) -> io::Result<()> {
        let page = Page {
            location: self.storage.allocate(bytes),
            storage: self.storage.clone(),
        };
        if let Location::Spilled { offset } = page.location {
            self.storage.file()?.write(bytes, offset)?;
        }
        let group = self.groups.entry(no.0 / GROUP_PAGES).or_default();
        Arc::make_mut(group).insert(no, Arc::new(page));
        Ok(())
    }
}

impl Storage {
    /// Copies a page into memory if it fits there, and otherwise reserves its place in the file.
    fn allocate(&self, bytes: &[u8]) -> Location {
        let mut usage = self.usage.lock();
        if usage.memory_bytes < MEMORY_BYTES {
            usage.memory_bytes += bytes.len();
            return Location::Memory(bytes.into());
        }
        if let Some(offset) = usage.free_offsets.pop() {
            return Location::Spilled { offset };
        }
        let offset = usage.file_bytes;
        usage.file_bytes += bytes.len() as u64;
        Location::Spilled { offset }
    }

    /// Returns the spill file, which the first call creates.
    fn file(&self) -> io::Result<&SpillFile> {
        if let Some(file) = self.file.get() {
            return Ok(file);
        }
        let file = SpillFile::create(&self.directory, self.is_encrypted)?;
        Ok(self.file.get_or_init(|| file))
    }
}

impl Drop for Page {
    fn drop(&mut self) {
        let mut usage = self.storage.usage.lock();
        match &self.location {
            Location::Memory(bytes) => usage.memory_bytes -= bytes.len(),
            Location::Spilled { offset } => usage.free_offsets.push(*offset),
        }
    }
}
