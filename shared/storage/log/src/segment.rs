//! Segment files, which consist of a header and consecutive entries.
//!
//! Zeroes may follow the last entry: overwriting preallocated space makes fsync cheaper than
//! extending the file does.

use std::borrow::Cow;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::{Acquire, Release};
use std::sync::{Arc, OnceLock};

use maniac_base::{LittleEndian, StoreId, Version, checksum, verify_file};
use maniac_crypto::{Cipher, DataKey, DataKeys, NoKey, Nonce, Purpose};
use maniac_disk::{Disk, File, Map, Open};
use parking_lot::Mutex;

use crate::cipher::{EntryCipher, EntryContext};
use crate::compressed::CompressedEntries;
use crate::compressed::blocks::BlockCache;
use crate::compressed::footer::Footer;
use crate::entry::{self, Checked, Defect, EntryRef, FrameRef, check_frame};
use crate::error::LogError;
use crate::head::TruncationCount;
use crate::open_mode::OpenMode;
use crate::segment_key::SegmentKey;

/// The size of a segment's header in bytes. The first entry follows it.
pub const HEADER: u64 = 64;
/// A segment takes entries until it has reached this size. A larger entry has a segment to itself.
pub const TARGET_BYTES: u64 = 64 << 20;
/// The log format of this build.
pub const FORMAT: u32 = 2;
/// Feature: entries are encrypted. The upper 32 bits then hold the number of the data key.
const ENCRYPTED: u64 = 1;
/// Feature: the segment is compressed.
const COMPRESSED: u64 = 2;
const KEY_SHIFT: u32 = 32;
/// The bytes `WALS`.
const MAGIC: [u8; 4] = 0x5741_4C53_u32.to_be_bytes();
/// Address space set aside for a segment that still grows; memory is used only where the file has
/// bytes.
const GROWING_MAP: u64 = 1 << 30;

/// Offsets in the header.
mod at {
    pub(crate) const MAGIC: usize = 0;
    pub(crate) const FORMAT: usize = 4;
    pub(crate) const STORE: usize = 8;
    pub(crate) const FIRST: usize = 24;
    pub(crate) const CREATED_MS: usize = 32;
    /// Flags for features that a reader must support.
    pub(crate) const FEATURES: usize = 40;
    /// The salt of an encrypted segment's key.
    pub(crate) const SALT: usize = 48;
    pub(crate) const CHECKSUM: usize = 56;
}

/// Returns the directory of a store's segments.
pub(crate) fn log_dir(store: &Path) -> PathBuf {
    store.join("log")
}

/// Returns the path of the segment that starts with version `first`.
pub fn segment_path(store: &Path, first: Version) -> PathBuf {
    log_dir(store).join(format!("{:016x}.wals", first.0))
}

/// Returns the first version of each segment, in ascending order.
pub(crate) fn list(disk: &dyn Disk, store: &Path) -> Result<Vec<Version>, LogError> {
    let dir = log_dir(store);
    let names = disk.list(&dir).map_err(LogError::io(&dir, "list"))?;
    let first = |name: &std::ffi::OsString| {
        let stem = name
            .to_str()?
            .strip_suffix(".wals")
            .filter(|stem| stem.len() == 16)?;
        u64::from_str_radix(stem, 16).ok().map(Version)
    };
    let mut segments: Vec<Version> = names.iter().filter_map(first).collect();
    segments.sort();
    Ok(segments)
}

pub(crate) fn exists(disk: &dyn Disk, store: &Path, first: Version) -> bool {
    disk.stat(&segment_path(store, first)).is_ok()
}

pub(crate) fn remove(disk: &dyn Disk, store: &Path, first: Version) -> Result<(), LogError> {
    let path = segment_path(store, first);
    disk.remove(&path).map_err(LogError::io(&path, "remove"))
}

/// An open segment file, mapped for reading. Offsets always refer to the uncompressed segment.
///
/// A segment is one file of the log, and is named after the version of its first entry. Entries are
/// appended to the last one, the *active* segment. [`Log::purge`](crate::Log::purge) removes the
/// oldest ones.
pub struct Segment {
    /// The version of the first entry, which is also the file's name.
    pub first: Version,
    /// The id of the store.
    pub store: StoreId,
    /// The creation time, in milliseconds since the Unix epoch.
    pub created_ms: i64,
    path: PathBuf,
    file: Box<dyn File>,
    contents: Contents,
    /// `None`, like `key`, if the store is not encrypted.
    cipher: Option<Cipher>,
    key: Option<DataKey>,
    /// Mapped when an entry turns out to reach beyond `map`. Such an entry is the last of its
    /// segment.
    whole: OnceLock<Box<dyn Map>>,
    /// The cached length of the file.
    length: AtomicU64,
    /// The cached final length of a closed segment, valid while the truncation count is unchanged.
    full: Mutex<Option<(TruncationCount, u64)>>,
}

enum Contents {
    Plain(Box<dyn Map>),
    Compressed(Box<CompressedEntries>),
}

impl Segment {
    /// Returns true if the segment's path still refers to the open file.
    pub fn is_in_place(&self, disk: &dyn Disk) -> bool {
        // The inode of an open file cannot be reused.
        let open = self.file.stat();
        let at_path = disk.stat(&self.path);
        matches!((open, at_path), (Ok(open), Ok(at_path)) if open.identity == at_path.identity)
    }

    /// Opens a segment and verifies its header. An encrypted store passes `keys`.
    pub(crate) fn open(
        disk: &dyn Disk,
        store: &Path,
        first: Version,
        mode: OpenMode,
        keys: Option<&dyn DataKeys>,
    ) -> Result<Segment, LogError> {
        Segment::open_file(
            disk,
            (store, segment_path(store, first)),
            first,
            mode,
            keys,
            Arc::default(),
        )
    }

    /// Works like `open`, for a file of `store` that may not have its final name yet.
    pub(crate) fn open_file(
        disk: &dyn Disk,
        (store, path): (&Path, PathBuf),
        first: Version,
        mode: OpenMode,
        keys: Option<&dyn DataKeys>,
        cache: Arc<BlockCache>,
    ) -> Result<Segment, LogError> {
        let file = disk
            .open(&path, mode.for_file())
            .map_err(LogError::io(&path, "open"))?;
        let length = file.stat().map_err(LogError::io(&path, "stat"))?.length;

        // Read and validate the header.
        if length < HEADER {
            return Err(LogError::corrupt(
                &path,
                length,
                "the file ends inside its header",
            ));
        }
        let mut header = [0; HEADER as usize];
        file.read_exact_at(&mut header, 0)
            .map_err(LogError::io(&path, "read"))?;
        if header[at::MAGIC..][..4] != MAGIC {
            return Err(LogError::NotAStore {
                path: store.to_owned(),
                reason: format!("{} does not start with WALS", path.display()),
            });
        }
        // This checks the format and the checksum of the header.
        verify_file(&header, MAGIC, FORMAT..=FORMAT, 0).map_err(LogError::unreadable(&path))?;
        let features = header.u64_at(at::FEATURES);
        let encrypted = features & ENCRYPTED != 0;
        // The features also hold the number of an encrypted segment's data key, from `KEY_SHIFT`
        // on.
        let mut supported = COMPRESSED;
        if encrypted {
            supported |= ENCRYPTED | (u64::from(u32::MAX) << KEY_SHIFT);
        }
        if features & !supported != 0 {
            return Err(LogError::NewerFeatures {
                path: store.to_owned(),
                features: features & !supported,
            });
        }
        if header.u64_at(at::FIRST) != first.0 {
            let reason = format!(
                "the file's name says version {first}, its header {}",
                header.u64_at(at::FIRST)
            );
            return Err(LogError::corrupt(&path, at::FIRST as u64, reason));
        }

        // Find the data key that the header names.
        if encrypted != keys.is_some() {
            let (is, store_is) = if encrypted {
                ("encrypted", "not")
            } else {
                ("not encrypted", "encrypted")
            };
            let reason = format!(
                "the segment is {is}, and its store is {store_is}: it does not belong here"
            );
            return Err(LogError::corrupt(&path, at::FEATURES as u64, reason));
        }
        let key = match keys.map(|keys| keys.numbered((features >> KEY_SHIFT) as u32)) {
            None => None,
            Some(Ok(key)) => Some(key),
            // The store does not have this key, so the file does not belong to it.
            Some(Err(no_key @ NoKey::Unknown(_))) => {
                return Err(LogError::corrupt(
                    &path,
                    at::FEATURES as u64,
                    no_key.to_string(),
                ));
            }
            // Another process has rotated the key, and this one could not load the new one.
            Some(Err(NoKey::Changed(reason))) => {
                return Err(LogError::NoDataKey {
                    path: store.to_owned(),
                    reason,
                });
            }
        };
        let cipher = key
            .as_ref()
            .map(|key| key.cipher(Purpose::Segment, &header[at::SALT..][..8]));

        // Map the contents.
        let map = |length: u64| {
            file.map(length as usize)
                .map_err(LogError::io(&path, "map"))
        };
        let contents = if features & COMPRESSED == 0 {
            // Map beyond the end of the file, so that later entries need no new mapping.
            Contents::Plain(map(length.max(GROWING_MAP))?)
        } else if mode.is_writable() {
            // Only a closed segment is compressed, so this one cannot be the end of the log.
            return Err(LogError::corrupt(
                &path,
                length,
                "the segments after this one are missing",
            ));
        } else {
            let entries = CompressedEntries::open(map(length)?, &header, key.as_ref(), cache)
                .map_err(|defect| defect.at(&path, length))?;
            Contents::Compressed(Box::new(entries))
        };

        let id = StoreId(u128::from_be_bytes(header.array_at(at::STORE)));
        let created_ms = header.u64_at(at::CREATED_MS) as i64;
        Ok(Segment {
            first,
            store: id,
            created_ms,
            path,
            file,
            contents,
            key,
            cipher,
            whole: OnceLock::new(),
            length: length.into(),
            full: Mutex::default(),
        })
    }

    /// Returns the path of the file.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Returns true if the entries are encrypted.
    pub fn is_encrypted(&self) -> bool {
        self.cipher.is_some()
    }

    /// Returns the number of the data key, if the store is encrypted.
    pub(crate) fn key(&self) -> Option<u32> {
        self.key.as_ref().map(DataKey::number)
    }

    pub(crate) fn data_key(&self) -> Option<&DataKey> {
        self.key.as_ref()
    }

    pub(crate) fn compressed_entries(&self) -> Option<&CompressedEntries> {
        match &self.contents {
            Contents::Plain(_) => None,
            Contents::Compressed(entries) => Some(entries),
        }
    }

    /// Returns the footer and all bytes of the file, if the segment is compressed.
    pub fn compressed_file(&self) -> Option<(&Footer, &[u8])> {
        self.compressed_entries()
            .map(|entries| (entries.footer(), entries.blocks().file()))
    }

    /// Returns the current length of the uncompressed file, and caches it.
    ///
    /// # Errors
    /// `Io` if the operating system reports an error.
    pub fn file_length(&self) -> Result<u64, LogError> {
        if let Some(entries) = self.compressed_entries() {
            return Ok(entries.footer().original_bytes);
        }
        let length = self
            .file
            .stat()
            .map_err(LogError::io(&self.path, "stat"))?
            .length;
        self.length.store(length, Release);
        Ok(length)
    }

    /// Returns the length of a closed segment. It can change only after a truncation of the log.
    pub(crate) fn full_length(&self, truncations: TruncationCount) -> Result<u64, LogError> {
        let mut full = self.full.lock();
        if let Some((cached_at, length)) = *full
            && cached_at == truncations
        {
            return Ok(length);
        }
        let length = self.file_length()?;
        *full = Some((truncations, length));
        Ok(length)
    }

    /// Returns mapped bytes, which must lie before the end of the log.
    pub(crate) fn bytes(&self, offset: u64, length: u64) -> Result<&[u8], LogError> {
        let end = offset + length;
        // The cached length may be out of date, so ask the file system before failing.
        if end > self.length.load(Acquire) && end > self.file_length()? {
            return Err(LogError::corrupt(
                &self.path,
                offset,
                "the file ends too early",
            ));
        }
        let Contents::Plain(map) = &self.contents else {
            unreachable!("only an uncompressed segment is sliced")
        };
        // A very large entry can reach beyond the address space that was set aside at the opening.
        let map = if end <= map.length() as u64 {
            &**map
        } else {
            self.whole_map()?
        };
        if end > map.length() as u64 {
            return Err(LogError::corrupt(
                &self.path,
                offset,
                "an entry lies after the last one of its segment",
            ));
        }
        Ok(map.slice(offset as usize, length as usize))
    }

    /// Returns a mapping of the file's cached length, which is created on first use.
    fn whole_map(&self) -> Result<&dyn Map, LogError> {
        if let Some(map) = self.whole.get() {
            return Ok(&**map);
        }
        let length = self.length.load(Acquire) as usize;
        let map = self
            .file
            .map(length)
            .map_err(LogError::io(&self.path, "map"))?;
        Ok(&**self.whole.get_or_init(|| map))
    }

    /// Reads the header, as an uncompressed file has it.
    ///
    /// # Errors
    /// `Io` if the operating system reports an error.
    pub fn header(&self) -> Result<Vec<u8>, LogError> {
        let mut header = vec![0; HEADER as usize];
        self.file
            .read_exact_at(&mut header, 0)
            .map_err(LogError::io(&self.path, "read"))?;
        if self.compressed_entries().is_some() {
            // Clear the flag that marks the segment as compressed.
            return Ok(with_compression(header, false));
        }
        Ok(header)
    }

    /// Drops the mapped pages from the process's resident memory.
    pub fn release(&self) {
        match &self.contents {
            Contents::Plain(map) => map.release(),
            Contents::Compressed(entries) => entries.blocks().release(),
        }
        if let Some(whole) = self.whole.get() {
            whole.release();
        }
    }

    /// Returns the entry at `offset`, with only its head verified.
    ///
    /// # Errors
    /// `Corrupt` if stored data is invalid; `Io` if a file cannot be read. `NewerEntry` if this
    /// build does not understand the entry.
    pub fn entry(&self, offset: u64) -> Result<EntryRef<'_>, LogError> {
        let corrupt = |defect: Defect| defect.at(&self.path, offset);
        if let Some(entries) = self.compressed_entries() {
            return entries.entry(offset).map_err(corrupt);
        }
        let length = entry::length(self.bytes(offset, entry::HEADER as u64)?).map_err(corrupt)?;
        if offset + length > self.length.load(Acquire) && offset + length > self.file_length()? {
            return Err(corrupt(Defect::Corrupt("the log ends inside an entry")));
        }
        EntryRef::open(self.bytes(offset, length)?, self.context_at(offset)).map_err(corrupt)
    }

    /// Returns the encryption context of the entry at `offset`, if the store is encrypted.
    pub(crate) fn context_at(&self, offset: u64) -> Option<EntryContext<'_>> {
        let first = self.first;
        let created_ms = self.created_ms;
        self.cipher.as_ref().map(|cipher| EntryContext {
            cipher,
            first,
            created_ms,
            offset,
        })
    }

    /// Verifies all checksums of a possible entry at `offset`, which may be past the end of the
    /// log.
    pub(crate) fn check(&self, offset: u64) -> Result<Checked, LogError> {
        self.within_file(|length| {
            entry::check(length.saturating_sub(offset), &mut |at, buffer| {
                self.read(offset + at, buffer)
            })
        })
    }

    /// Verifies the checksums of a range of whole entries, or all blocks of a compressed segment.
    ///
    /// # Errors
    /// `Corrupt` if stored data is invalid; `Io` if the file cannot be read.
    pub fn check_range(&self, range: Range<u64>) -> Result<(), LogError> {
        if let Some(compressed) = self.compressed_entries() {
            return compressed
                .blocks()
                .check()
                .map_err(|(offset, defect)| defect.at(&self.path, offset));
        }
        // A range from the start of the file includes the segment's header, which is no entry.
        let mut offset = range.start.max(HEADER);
        while offset < range.end {
            let mut read = |at: u64, buffer: &mut [u8]| self.read(offset + at, buffer);
            match entry::check(range.end - offset, &mut read)? {
                Checked::Valid(header) => offset += header.length,
                Checked::Newer(defect) => return Err(defect.at(&self.path, offset)),
                _ => {
                    return Err(LogError::corrupt(
                        &self.path,
                        offset,
                        "an entry does not match its checksum",
                    ));
                }
            }
        }
        Ok(())
    }

    /// Calls `read` with the file's length. Retries if it fails and the file has shrunk, which
    /// happens when a writer closes the segment.
    pub(crate) fn within_file<T>(
        &self,
        mut read: impl FnMut(u64) -> Result<T, LogError>,
    ) -> Result<T, LogError> {
        loop {
            let length = self.file_length()?;
            match read(length) {
                Err(_) if self.file_length()? < length => (),
                outcome => return outcome,
            }
        }
    }

    /// Fills `buffer` with the bytes that the uncompressed file has at `offset`.
    ///
    /// # Errors
    /// `Io` if the file cannot be read or is too short; `Corrupt` if a compressed block is invalid.
    pub fn read(&self, offset: u64, buffer: &mut [u8]) -> Result<(), LogError> {
        if self.compressed_entries().is_none() {
            return self
                .file
                .read_exact_at(buffer, offset)
                .map_err(LogError::io(&self.path, "read"));
        }
        self.decompress(offset..offset + buffer.len() as u64, &mut |bytes, at| {
            buffer[(at - offset) as usize..][..bytes.len()].copy_from_slice(bytes);
            Ok(())
        })
    }

    /// Reproduces a byte range of a compressed segment's original file. `sink` receives consecutive
    /// slices with their offsets. For an uncompressed segment, it receives nothing.
    ///
    /// # Errors
    /// `Io` if the range is past the end; `Corrupt` if a block is invalid; or the error of `sink`.
    pub fn decompress(
        &self,
        range: Range<u64>,
        sink: &mut impl FnMut(&[u8], u64) -> Result<(), LogError>,
    ) -> Result<(), LogError> {
        let Some(compressed) = self.compressed_entries() else {
            return Ok(());
        };
        if range.end > compressed.footer().original_bytes {
            return Err(LogError::io(&self.path, "read")(
                std::io::ErrorKind::UnexpectedEof.into(),
            ));
        }

        // Whole entries are encoded again, and `sink` gets the part of them that is in the range.
        let mut clipped = |bytes: &[u8], at: u64| {
            let from = range.start.max(at);
            let to = range.end.min(at + bytes.len() as u64);
            if from < to {
                sink(&bytes[(from - at) as usize..(to - at) as usize], from)
            } else {
                Ok(())
            }
        };
        clipped(&self.header()?, 0)?;
        let entries = compressed
            .directory()
            .map_err(|defect| defect.at(&self.path, HEADER))?
            .entries();
        // Start with the entry that contains the first byte of the range.
        let first = entries
            .partition_point(|entry| entry.offset <= range.start)
            .saturating_sub(1);
        for offset in entries[first..].iter().map(|entry| entry.offset) {
            if offset >= range.end {
                break;
            }
            let entry = self.entry(offset)?;
            let mut at = offset;
            let mut write = |bytes: &[u8]| -> Result<(), LogError> {
                clipped(bytes, at)?;
                at += bytes.len() as u64;
                Ok(())
            };
            // With the same key, position and nonce, the encryption reproduces the original bytes.
            entry.encode(
                self.context_at(offset).zip(entry.nonce()),
                &|defect| defect.at(&self.path, offset),
                &mut write,
            )?;
        }
        Ok(())
    }

    /// Returns a frame of the entry at offset `entry`, verified and decrypted.
    ///
    /// # Errors
    /// `Corrupt` if stored data is invalid; `Io` if a file cannot be read.
    pub fn stored(&self, entry: u64, frame: &FrameRef) -> Result<Cow<'_, [u8]>, LogError> {
        let offset = entry + frame.offset;
        let corrupt = |defect: Defect| defect.at(&self.path, offset);
        if let Some(entries) = self.compressed_entries() {
            return entries
                .entry(entry)
                .and_then(|entry| entry.frame(frame))
                .map_err(corrupt);
        }
        let bytes = self.bytes(offset, entry::frame_bytes(frame.stored))?;
        let stored = check_frame(bytes, frame.stored).map_err(corrupt)?;
        let Some(cipher) = &self.cipher else {
            return Ok(Cow::Borrowed(stored));
        };
        let nonce = self.nonce_of(entry)?;
        entry::decrypt_frame(&EntryCipher { cipher, nonce }, frame, stored)
            .map(Cow::Owned)
            .map_err(corrupt)
    }

    /// Verifies and decrypts a frame that holds a full page into `page`.
    ///
    /// # Errors
    /// `Corrupt` if stored data is invalid; `Io` if a file cannot be read.
    pub fn read_image(
        &self,
        entry: u64,
        frame: &FrameRef,
        page: &mut [u8],
    ) -> Result<(), LogError> {
        if self.compressed_entries().is_some() {
            page.copy_from_slice(&self.stored(entry, frame)?);
            return Ok(());
        }
        let offset = entry + frame.offset;
        let bytes = self.bytes(offset, entry::frame_bytes(frame.stored))?;
        let corrupt = |defect: Defect| defect.at(&self.path, offset);
        let Some(cipher) = &self.cipher else {
            page.copy_from_slice(check_frame(bytes, frame.stored).map_err(corrupt)?);
            return Ok(());
        };
        let nonce = self.nonce_of(entry)?;
        let encrypted = &bytes[..frame.stored.bytes() as usize];
        // The tag suffices. If it fails, the checksum distinguishes corruption from tampering.
        entry::decrypt_image(&EntryCipher { cipher, nonce }, frame, encrypted, page)
            .map_err(|altered| corrupt(check_frame(bytes, frame.stored).err().unwrap_or(altered)))
    }

    /// Returns the nonce of the encrypted entry at offset `entry`.
    fn nonce_of(&self, entry: u64) -> Result<Nonce, LogError> {
        let (offset, length) = entry::NONCE_AT;
        Ok(self.bytes(entry + offset, length)?.array_at(0))
    }

    /// Returns true if the cached file length is at least `length`.
    pub(crate) fn reaches(&self, length: u64) -> bool {
        length <= self.length.load(Acquire)
    }

    pub(crate) fn write(&self, bytes: &[u8], offset: u64) -> Result<(), LogError> {
        self.file
            .write_all_at(bytes, offset)
            .map_err(LogError::io(&self.path, "write"))
    }

    /// Verifies the entry at `offset`, rewrites it to mark its pages dirty, and returns its length.
    pub(crate) fn rewrite(&self, offset: u64) -> Result<u64, LogError> {
        let entry = self.entry(offset)?;
        entry
            .check_all()
            .map_err(|defect| defect.at(&self.path, offset))?;
        self.write(self.bytes(offset, entry.header.length)?, offset)?;
        Ok(entry.header.length)
    }

    pub(crate) fn truncate(&self, offset: u64) -> Result<(), LogError> {
        self.file
            .set_length(offset)
            .map_err(LogError::io(&self.path, "truncate"))?;
        self.length.store(offset, Release);
        Ok(())
    }

    pub(crate) fn sync(&self) -> Result<(), LogError> {
        self.file
            .sync_data()
            .map_err(LogError::io(&self.path, "fsync"))
    }
}

/// Opens the oldest segment, if there is one. Retries if another process purges it concurrently.
pub(crate) fn open_first<T>(
    disk: &dyn Disk,
    store: &Path,
    open: impl Fn(Version) -> Result<T, LogError>,
) -> Result<Option<T>, LogError> {
    let oldest = || list(disk, store).ok()?.first().copied();
    loop {
        let Some(first) = oldest() else {
            return Ok(None);
        };
        match open(first) {
            Ok(opened) => return Ok(Some(opened)),
            // The segment was purged after the listing, so try the new oldest one.
            Err(error) if error.is_missing_file() && oldest() != Some(first) => {}
            Err(error) => return Err(error),
        }
    }
}

/// The fields of a segment's header that can be read without a key.
#[derive(Clone, Copy, Debug)]
pub struct SegmentInfo {
    /// The creation time, in milliseconds since the Unix epoch.
    pub created_ms: i64,
    /// True if the file is a compressed segment.
    pub is_compressed: bool,
    /// The number of the data key, if the segment is encrypted.
    pub key: Option<u32>,
}

impl SegmentInfo {
    /// Returns `None` unless `file` starts with a valid header of the current format.
    fn decode(file: &[u8]) -> Option<SegmentInfo> {
        let header = verify_file(file.get(..HEADER as usize)?, MAGIC, FORMAT..=FORMAT, 0).ok()?;
        let features = header.u64_at(at::FEATURES);
        Some(SegmentInfo {
            created_ms: header.u64_at(at::CREATED_MS) as i64,
            is_compressed: features & COMPRESSED != 0,
            key: (features & ENCRYPTED != 0).then_some((features >> KEY_SHIFT) as u32),
        })
    }

    /// Returns `None` if the header is unreadable or of another format. Opening the segment reports
    /// the reason.
    ///
    /// # Errors
    /// `Io` if the file cannot be opened.
    pub fn read(
        disk: &dyn Disk,
        store: &Path,
        first: Version,
    ) -> Result<Option<SegmentInfo>, LogError> {
        let path = segment_path(store, first);
        let file = disk
            .open(&path, Open::Read)
            .map_err(LogError::io(&path, "open"))?;
        let mut header = [0; HEADER as usize];
        if file.read_exact_at(&mut header, 0).is_err() {
            return Ok(None);
        }
        Ok(SegmentInfo::decode(&header))
    }
}

/// Returns the footer of a segment file, or `None` unless the file is compressed and complete. No
/// key is needed.
pub fn footer_of(file: &[u8]) -> Option<Footer> {
    if !SegmentInfo::decode(file)?.is_compressed {
        return None;
    }
    let (footer, _) = Footer::decode(file, HEADER).ok()?;
    Some(footer)
}

/// Returns true if two files start with the header of the same segment, whether compressed or not.
pub fn is_same_segment(one: &[u8], other: &[u8]) -> bool {
    let header = |file: &[u8]| {
        Some(with_compression(
            file.get(..HEADER as usize)?.to_vec(),
            false,
        ))
    };
    header(one).is_some_and(|one| Some(one) == header(other))
}

/// Returns true if the log's oldest segment has a valid header and is encrypted.
pub(crate) fn is_encrypted(disk: &dyn Disk, store: &Path) -> Result<bool, LogError> {
    let info = open_first(disk, store, |first| SegmentInfo::read(disk, store, first))?;
    Ok(info.flatten().is_some_and(|info| info.key.is_some()))
}

/// Reads the number of a segment's data key.
pub(crate) fn key_of(disk: &dyn Disk, store: &Path, first: Version) -> Result<u32, LogError> {
    let path = segment_path(store, first);
    let file = disk
        .open(&path, Open::Read)
        .map_err(LogError::io(&path, "open"))?;
    let mut number = [0; 4];
    // The number is the upper half of the little-endian word of features.
    let at = at::FEATURES as u64 + u64::from(KEY_SHIFT / 8);
    file.read_exact_at(&mut number, at)
        .map_err(LogError::io(&path, "read"))?;
    Ok(u32::from_le_bytes(number))
}

/// Returns a header that differs only in whether it announces a compressed segment.
pub(crate) fn with_compression(mut header: Vec<u8>, is_compressed: bool) -> Vec<u8> {
    if is_compressed {
        header[at::FEATURES] |= COMPRESSED as u8;
    } else {
        header[at::FEATURES] &= !(COMPRESSED as u8);
    }
    let sum = checksum(&header[..at::CHECKSUM]);
    header[at::CHECKSUM..].copy_from_slice(&sum.to_le_bytes());
    header
}

/// Encodes a header. An encrypted segment passes its key.
pub(crate) fn header(
    id: StoreId,
    first: Version,
    created_ms: i64,
    key: Option<&SegmentKey>,
) -> [u8; HEADER as usize] {
    let mut header = [0; HEADER as usize];
    header[at::MAGIC..][..4].copy_from_slice(&MAGIC);
    header[at::FORMAT..][..4].copy_from_slice(&FORMAT.to_le_bytes());
    header[at::STORE..][..16].copy_from_slice(&id.0.to_be_bytes());
    header[at::FIRST..][..8].copy_from_slice(&first.0.to_le_bytes());
    header[at::CREATED_MS..][..8].copy_from_slice(&created_ms.to_le_bytes());
    if let Some(key) = key {
        let features = ENCRYPTED | (u64::from(key.data_key.number()) << KEY_SHIFT);
        header[at::FEATURES..][..8].copy_from_slice(&features.to_le_bytes());
        header[at::SALT..][..8].copy_from_slice(&key.salt);
    }
    let sum = checksum(&header[..at::CHECKSUM]);
    header[at::CHECKSUM..].copy_from_slice(&sum.to_le_bytes());
    header
}

pub(crate) fn sync_dir(disk: &dyn Disk, path: &Path) -> Result<(), LogError> {
    disk.sync_directory(path)
        .map_err(LogError::io(path, "fsync"))
}
