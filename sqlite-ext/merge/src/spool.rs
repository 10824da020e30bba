//! Holds a changeset of any size in bounded memory. See docs/design/changes.md#large-transactions.

use std::borrow::Cow;
use std::cell::Cell;
use std::collections::HashSet;
use std::ops::Range;
use std::sync::Arc;

use maniac_base::Value;
use maniac_changeset::{Change, Item, Op, Reader, Record, TableHeader, Target};
use maniac_sql::Name;
use maniac_store::{SpillFile, Store, StoreError};

use crate::error::Result;

/// A piece is written to the file when it has this many bytes.
const PIECE_BYTES: usize = 4 << 20;

/// A changeset that is appended to, and read any number of times.
///
/// It keeps its newest changes in a buffer, and *spills* the rest to a temporary file in the
/// store's directory. Each spilled part, and the buffer, is a piece that can be parsed on its own.
/// The default value has no store, and stays in memory.
#[derive(Default)]
pub(crate) struct Spool {
    store: Option<Arc<Store>>,
    file: Option<SpillFile>,
    /// The byte ranges of the pieces in the file. Each piece is a changeset.
    spilled: Vec<Range<usize>>,
    buffer: Vec<u8>,
    sections: Vec<Section>,
    /// True after a write has failed. Reading then fails, the first time with `failure`.
    is_lost: bool,
    failure: Cell<Option<StoreError>>,
}

/// Consecutive changes of one table.
pub(crate) struct Section {
    name: String,
    key: Vec<u8>,
    pub rows: usize,
    pub updates: usize,
    /// True if a change has an old row.
    pub has_old: bool,
    /// True if a change has a new row.
    pub has_new: bool,
}

impl Section {
    pub(crate) fn header(&self) -> TableHeader<'_> {
        TableHeader {
            name: &self.name,
            key: &self.key,
        }
    }
}

impl Spool {
    /// Creates an empty spool that spills to the directory of `store`.
    pub(crate) fn new(store: &Arc<Store>) -> Spool {
        Spool {
            store: Some(store.clone()),
            ..Spool::default()
        }
    }

    /// Creates an empty spool that spills where this one does.
    pub(crate) fn sibling(&self) -> Spool {
        Spool {
            store: self.store.clone(),
            ..Spool::default()
        }
    }

    /// Copies a changeset that is in memory already.
    pub(crate) fn in_memory(changeset: &[u8]) -> Result<Spool> {
        let mut spool = Spool::default();
        spool.extend(changeset)?;
        Ok(spool)
    }

    pub(crate) fn sections(&self) -> &[Section] {
        &self.sections
    }

    /// Returns the number of changes.
    pub(crate) fn rows(&self) -> usize {
        self.sections.iter().map(|section| section.rows).sum()
    }

    /// Returns the names of the tables.
    pub(crate) fn tables(&self) -> HashSet<Name> {
        self.sections
            .iter()
            .map(|section| Target::of(&section.header()).table.into())
            .collect()
    }

    /// Appends a change. If the disk is full, the next read reports that.
    pub(crate) fn push(&mut self, header: &TableHeader<'_>, change: &Change<'_>) {
        self.begin(header);
        let section = self.sections.last_mut().expect("a section has begun");
        section.rows += 1;
        section.updates += usize::from(change.op == Op::Update);
        section.has_old |= change.old.is_some();
        section.has_new |= change.new.is_some();
        // A change is encoded as its operation, its flag `indirect`, and its records.
        self.buffer
            .extend([change.op as u8, u8::from(change.indirect)]);
        for record in [change.old, change.new].iter().flatten() {
            self.buffer.extend_from_slice(record.bytes());
        }
        if self.buffer.len() >= PIECE_BYTES
            && let Some(store) = self.store.clone()
        {
            if !self.is_lost
                && let Err(error) = self.spill(&store)
            {
                self.is_lost = true;
                self.failure = Cell::new(Some(error));
            }
            // The buffer is cleared even after a failure, so that the memory stays bounded.
            self.buffer.clear();
        }
    }

    /// Writes the table's header, unless the current piece continues that table.
    fn begin(&mut self, header: &TableHeader<'_>) {
        let is_new = self
            .sections
            .last()
            .is_none_or(|section| section.header() != *header);
        if is_new {
            let name = header.name.to_owned();
            let key = header.key.to_vec();
            self.sections.push(Section {
                name,
                key,
                rows: 0,
                updates: 0,
                has_old: false,
                has_new: false,
            });
        }
        // Each piece must begin with a header, since it is parsed on its own.
        if is_new || self.buffer.is_empty() {
            header.write(&mut self.buffer);
        }
    }

    /// Appends the buffer to the spill file, as one piece.
    fn spill(&mut self, store: &Arc<Store>) -> std::result::Result<(), StoreError> {
        let start = self.spilled_bytes();
        let io_error = || StoreError::io(store.path(), "spill changes in");
        // The application of a followed file needs the same disk, so ask the space guard first.
        let _claim = match store.followed_file().path()? {
            Some(_) => Some(store.space_guard().admit(self.buffer.len() as u64)?),
            None => None,
        };
        let file = match &mut self.file {
            Some(file) => file,
            none => none
                .insert(SpillFile::create(store.path(), store.is_encrypted()).map_err(io_error())?),
        };
        file.write(&self.buffer, start as u64).map_err(io_error())?;
        self.spilled.push(start..start + self.buffer.len());
        Ok(())
    }

    fn spilled_bytes(&self) -> usize {
        self.spilled.last().map_or(0, |piece| piece.end)
    }

    /// Appends a changeset.
    pub(crate) fn extend(&mut self, changeset: &[u8]) -> Result<()> {
        let mut reader = Reader::new(changeset);
        while let Some(item) = reader.next() {
            match (item?, reader.table()) {
                (Item::Table(header), _) => self.begin(&header),
                (Item::Change(change), Some(header)) => self.push(&header, &change),
                (Item::Change(_), None) => {}
            }
        }
        Ok(())
    }

    /// Returns the byte ranges of the pieces.
    pub(crate) fn pieces(&self) -> impl Iterator<Item = Range<usize>> {
        let start = self.spilled_bytes();
        self.spilled
            .iter()
            .cloned()
            .chain(std::iter::once(start..start + self.buffer.len()))
    }

    /// Reads a piece, or a part of one.
    pub(crate) fn read(
        &self,
        range: Range<usize>,
    ) -> std::result::Result<Cow<'_, [u8]>, StoreError> {
        // A spool without a store has never spilled, so all of it is in the buffer.
        let Some(store) = &self.store else {
            return Ok(Cow::Borrowed(&self.buffer[range]));
        };
        let start = self.spilled_bytes();
        let io_error = StoreError::io(store.path(), "read spilled changes in");
        if self.is_lost {
            let again = || io_error(std::io::Error::other("an earlier write has failed"));
            return Err(self.failure.take().unwrap_or_else(again));
        }
        match &self.file {
            Some(file) if range.start < start => {
                let mut bytes = vec![0; range.len()];
                file.read(&mut bytes, range.start as u64)
                    .map_err(io_error)?;
                Ok(Cow::Owned(bytes))
            }
            _ => Ok(Cow::Borrowed(
                &self.buffer[range.start - start..range.end - start],
            )),
        }
    }

    /// Passes `call` each change, with the header of its table.
    pub(crate) fn for_each(&self, call: &mut dyn FnMut(TableHeader<'_>, Change<'_>)) -> Result<()> {
        for piece in self.pieces() {
            each(&self.read(piece)?, &mut *call)?;
        }
        Ok(())
    }

    /// Like [`Spool::for_each`], but makes no call after the first one that fails.
    pub(crate) fn try_for_each(
        &self,
        call: &mut dyn FnMut(TableHeader<'_>, Change<'_>) -> Result<()>,
    ) -> Result<()> {
        let mut outcome = Ok(());
        self.for_each(&mut |header, change| {
            if outcome.is_ok() {
                outcome = call(header, change);
            }
        })?;
        outcome
    }

    /// Returns the changes that `is_wanted` accepts, as a changeset in memory.
    pub(crate) fn select(
        &self,
        is_wanted: &mut dyn FnMut(&TableHeader<'_>, &Change<'_>) -> bool,
    ) -> Result<Vec<u8>> {
        // A default spool never spills, so its buffer gets the whole selection.
        let mut selected = Spool::default();
        self.for_each(&mut |header, change| {
            if is_wanted(&header, &change) {
                selected.push(&header, &change);
            }
        })?;
        Ok(selected.buffer)
    }

    /// Returns a new spool, with what `rewrite` appends to it for each change.
    pub(crate) fn rewritten(
        &self,
        rewrite: &mut dyn FnMut(&mut Spool, TableHeader<'_>, Change<'_>),
    ) -> Result<Spool> {
        let mut out = self.sibling();
        self.for_each(&mut |header, change| rewrite(&mut out, header, change))?;
        Ok(out)
    }
}

/// Passes `call` each change of a changeset in memory, with the header of its table.
pub(crate) fn each<'c>(
    changeset: &'c [u8],
    mut call: impl FnMut(TableHeader<'c>, Change<'c>),
) -> Result<()> {
    let mut table = None;
    for item in Reader::new(changeset) {
        match (item?, table) {
            (Item::Table(header), _) => table = Some(header),
            (Item::Change(change), Some(header)) => call(header, change),
            (Item::Change(_), None) => {}
        }
    }
    Ok(())
}

/// Returns the defined values of a record, with their column indexes.
/// An update leaves its unchanged fields undefined.
pub(crate) fn defined<'c>(record: Record<'c>) -> impl Iterator<Item = (usize, Value<'c>)> {
    record
        .values()
        .enumerate()
        .filter_map(|(n, value)| Some((n, value?)))
}
