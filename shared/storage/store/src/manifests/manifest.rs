//! Encodes, reads and writes a [`Manifest`]. See docs/format.md.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

use maniac_base::{
    BranchId, Kind, LittleEndian, StoreId, Unreadable, Version, verify_file, with_checksum,
};
use maniac_chunk::{Compression, PackAddress, Packs, Root};
use maniac_crypto::{DataKeys, fresh_salt};
use maniac_disk::Disk;
use maniac_log::{Log, LogError};

use crate::error::StoreError;
use crate::manifests::catalog::{bytes_of, directory, put};
use crate::manifests::{catalog, encrypted_manifest};
use crate::recoveries::Recoveries;
use crate::retention::{RETENTION, Retention, Tag};
use crate::size_limits::SizeLimits;

/// The newest format, which has the recoveries.
const FORMAT: u32 = 6;
/// The format of a manifest that has no recoveries to record.
const FORMAT_WITHOUT_RECOVERIES: u32 = 5;
/// The oldest format that a store of 0.1.0 may have. It lacks the size limits.
const OLDEST_FORMAT: u32 = 2;
/// In this format, there is always a bulk tree, and no byte announces it.
const BULK_FORMAT: u32 = 4;
const MAGIC: [u8; 4] = *b"MCAT";
const HEADER: usize = 96;
/// Bytes of a branch without its merges and its name.
const BRANCH: usize = 64;
/// The offset of `last_pack`, which is stored in the reserved bytes of the first branch record.
const LAST_PACK: usize = HEADER + 56;
/// The offset of the byte that announces a bulk tree.
const HAS_BULK_ROOT: usize = 87;
/// Bytes of a merge, of the bulk tree's root, and of a pin.
const MERGE: usize = 20;
const BULK_ROOT: usize = 13;
const PIN: usize = 40;
/// Bytes of a tag without its name.
const TAG: usize = 24;
/// The flags of a branch.
const DROPPED: u8 = 1;
const HAS_PARENT: u8 = 2;

/// The offsets of the header's fields.
mod header_at {
    pub(super) const FORMAT: usize = 4;
    pub(super) const STORE: usize = 8;
    pub(super) const VERSION: usize = 24;
    pub(super) const TIME_MS: usize = 32;
    pub(super) const SEGMENT: usize = 40;
    pub(super) const OFFSET: usize = 48;
    pub(super) const PAGE_SIZE: usize = 56;
    pub(super) const BRANCH_COUNT: usize = 60;
    pub(super) const PACK_COUNT: usize = 64;
    pub(super) const PIN_COUNT: usize = 68;
    pub(super) const TAG_COUNT: usize = 72;
    pub(super) const RETENTION: usize = 76;
    pub(super) const COMPRESSION: usize = 85;
    pub(super) const LIVE_BYTES: usize = 88;
}

/// The offsets of the fields of a branch. Its merges and its name follow them.
mod branch_at {
    pub(super) const FLAGS: usize = 0;
    pub(super) const LEVELS: usize = 1;
    pub(super) const NAME_LENGTH: usize = 2;
    pub(super) const PARENT: usize = 4;
    pub(super) const FORK: usize = 8;
    pub(super) const CREATED_MS: usize = 16;
    pub(super) const HEAD: usize = 24;
    pub(super) const COMMITS: usize = 32;
    pub(super) const ADDRESS: usize = 40;
    pub(super) const PAGES: usize = 48;
    pub(super) const MERGE_COUNT: usize = 52;
    pub(super) const FORGOTTEN: usize = 60;
}

/// The offsets of the fields of a merge.
mod merge_at {
    pub(super) const VERSION: usize = 0;
    pub(super) const SOURCE_BRANCH: usize = 8;
    pub(super) const SOURCE_VERSION: usize = 12;
}

/// The offsets of the fields of a pin.
mod pin_at {
    pub(super) const BRANCH: usize = 0;
    pub(super) const LEVELS: usize = 4;
    pub(super) const AT: usize = 8;
    pub(super) const VERSION: usize = 16;
    pub(super) const ADDRESS: usize = 24;
    pub(super) const PAGES: usize = 32;
}

/// The offsets of the fields of a tag. Its name follows them.
mod tag_at {
    pub(super) const BRANCH: usize = 0;
    pub(super) const NAME_LENGTH: usize = 4;
    pub(super) const VERSION: usize = 8;
    pub(super) const CREATED_MS: usize = 16;
}

/// The offsets of the fields of the bulk tree's root, which starts with its address.
mod bulk_root_at {
    pub(super) const PAGES: usize = 8;
    pub(super) const LEVELS: usize = 12;
}

/// Returns the next bytes of a manifest that is being decoded, given their length.
type TakeBytes<'t, 'a> = &'t mut dyn FnMut(usize) -> Result<&'a [u8], &'static str>;

/// The immutable description of a checkpoint: the store's branches, tags and settings at one
/// version, the roots of their page trees, their packs, and the place at which the log continues.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Manifest {
    /// The newest version in the checkpoint.
    pub version: Version,
    /// That version's time.
    pub time_ms: i64,
    /// The segment, by its first version, in which the next entry starts at `offset`.
    pub segment: Version,
    pub offset: u64,
    pub page_size: u32,
    /// The live branches, and the dropped ones that are not forgotten yet.
    pub branches: BTreeMap<BranchId, BranchRecord>,
    /// The id that the next new branch gets.
    pub next_branch: BranchId,
    /// Older versions of branches that are kept.
    pub pins: Vec<Pin>,
    /// The pages of a bulk transaction, which a later entry may commit. The log has no copy of
    /// them.
    pub bulk_root: Option<Root>,
    pub tags: Vec<Tag>,
    pub retention: Retention,
    pub size_limits: SizeLimits,
    pub compression: Compression,
    /// The packs that its roots refer to, in ascending order.
    pub packs: Vec<u32>,
    /// The live bytes of the packs, as last measured.
    pub live_bytes: u64,
    /// The highest pack number so far. Numbers are not reused, because old packs may still be open.
    pub last_pack: u32,
    pub recoveries: Recoveries,
}

/// The page tree of a branch at a version.
///
/// A checkpoint *pins* each older version that a tag, a fork or a merge needs: it stores that
/// version's tree, which thus outlives the log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Pin {
    pub branch: BranchId,
    /// The referenced version. `version` is the branch's newest commit as of it.
    pub at: Version,
    pub version: Version,
    pub root: Root,
}

/// A branch at a checkpoint.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct BranchRecord {
    pub name: String,
    pub parent: Option<BranchId>,
    pub fork: Version,
    pub created_ms: i64,
    pub dropped: bool,
    pub head: Version,
    /// How many transactions were committed on it.
    pub commits: u64,
    /// The version of each merge commit, with the branch and version that it merged.
    pub merges: Vec<(Version, BranchId, Version)>,
    /// The page tree, which is empty for a dropped branch.
    pub root: Root,
}

/// Reads and writes the manifests in a store's directory, or in a copy of it.
pub(crate) struct ManifestFiles<'a> {
    pub disk: &'a dyn Disk,
    pub store: &'a Path,
    pub id: StoreId,
    /// `None` if the store is not encrypted.
    pub keys: Option<&'a dyn DataKeys>,
}

impl ManifestFiles<'_> {
    pub(crate) fn of(log: &Log) -> ManifestFiles<'_> {
        ManifestFiles {
            disk: &**log.disk(),
            store: log.path(),
            id: log.id(),
            keys: log.data_keys(),
        }
    }

    /// Reads a manifest from the catalog.
    pub(crate) fn read_original(&self, version: Version) -> Result<Manifest, StoreError> {
        self.read(&catalog::path_of(self.store, version), version)
    }

    pub(crate) fn read_copy(&self, version: Version) -> Result<Manifest, StoreError> {
        self.read(&catalog::path_of_copy(self.store, version), version)
    }

    /// Reads, decrypts and validates the file at `path`, which must describe the checkpoint
    /// `version`.
    fn read(&self, path: &Path, version: Version) -> Result<Manifest, StoreError> {
        let ManifestFiles {
            disk,
            store,
            id,
            keys,
        } = *self;
        let bytes = bytes_of(disk, path)?;
        let unreadable = LogError::unreadable(path);
        let manifest = match keys {
            None => Manifest::decode(&bytes, id).map_err(&unreadable)?,
            Some(keys) => {
                let (plain, salts) =
                    encrypted_manifest::decrypt(&bytes, id, version, keys).map_err(&unreadable)?;
                let manifest = Manifest::decode(&plain, id).map_err(&unreadable)?;
                // The manifest records the random salt of each pack, which exposes a substituted
                // pack.
                encrypted_manifest::check_packs(disk, store, &manifest.packs, &salts)?;
                manifest
            }
        };
        if manifest.version != version {
            return Err(StoreError::corrupt(
                path,
                header_at::VERSION as u64,
                "its name and its header have different versions",
            ));
        }
        Ok(manifest)
    }

    /// Writes a manifest atomically and durably. Its packs must be durable already.
    pub(crate) fn write(&self, manifest: &Manifest) -> Result<(), StoreError> {
        let ManifestFiles {
            disk,
            store,
            id,
            keys,
        } = *self;
        let mut bytes = manifest.encode(id);
        if let Some(keys) = keys {
            let salts = encrypted_manifest::salts(disk, store, &manifest.packs)?;
            let salt = fresh_salt(disk, &disk.now_ms().to_le_bytes());
            let salt = salt.map_err(StoreError::io(store, "generate random bytes"))?;
            bytes = encrypted_manifest::encrypt(&bytes, &salts, manifest.version, keys, salt);
        }
        let dir = directory(store);
        put(disk, &dir, manifest.version, &bytes)?;
        disk.sync_directory(&dir)
            .map_err(StoreError::io(&dir, "fsync"))
    }
}

impl Manifest {
    /// Reads the manifest of a version, and falls back to its copy.
    pub(crate) fn read(log: &Log, version: Version) -> Result<Manifest, StoreError> {
        let files = ManifestFiles::of(log);
        let error = match files.read_original(version) {
            // A manifest of a newer build is not damaged, so its copy would not help.
            Err(error) if error.kind() != Kind::NewerFormat => error,
            original => return original,
        };
        // If the copy is unreadable too, report the original's error.
        let Ok(copy) = files.read_copy(version) else {
            return Err(error);
        };
        tracing::warn!(%version, %error, "using the copy of an unreadable manifest");
        Ok(copy)
    }

    /// Reads the manifests of all checkpoints, oldest first.
    pub(crate) fn read_all(log: &Log) -> Result<Vec<Manifest>, StoreError> {
        catalog::versions(log)?
            .into_iter()
            .map(|version| Manifest::read(log, version))
            .collect()
    }

    /// Returns the checkpoint's set of packs in the open store, without opening any.
    pub(crate) fn packs(&self, log: &Log) -> Packs {
        packs_of(log, self.page_size, self.packs.iter().copied())
    }

    /// Like `packs`, for a directory that is not an open store.
    pub(crate) fn packs_in(
        &self,
        disk: &Arc<dyn Disk>,
        store: &Path,
        id: StoreId,
        keys: Option<Arc<dyn DataKeys>>,
    ) -> Packs {
        Packs::new(
            disk.clone(),
            store.join("chunks"),
            id.0,
            self.page_size,
            self.packs.iter().copied(),
        )
        .with_keys(keys)
    }

    /// Returns the page trees of all branches and pins, and the bulk tree.
    pub(crate) fn roots(&self) -> impl Iterator<Item = &Root> {
        self.branches
            .values()
            .map(|branch| &branch.root)
            .chain(self.pins.iter().map(|pin| &pin.root))
            .chain(&self.bulk_root)
    }

    pub(crate) fn roots_mut(&mut self) -> impl Iterator<Item = &mut Root> {
        let branches = self.branches.values_mut().map(|branch| &mut branch.root);
        branches
            .chain(self.pins.iter_mut().map(|pin| &mut pin.root))
            .chain(&mut self.bulk_root)
    }

    /// Returns the trees of all branches and pins, in the order of `roots`.
    pub(crate) fn trees(&self) -> impl Iterator<Item = Pin> {
        let heads = self.branches.iter().map(|(id, branch)| Pin {
            branch: *id,
            at: self.version,
            version: branch.head,
            root: branch.root,
        });
        heads.chain(self.pins.iter().copied())
    }

    /// Returns the trees that have pages, oldest first, each with its root to replace.
    pub(crate) fn trees_by_age(&mut self) -> Vec<(Pin, &mut Root)> {
        let trees = Vec::from_iter(self.trees())
            .into_iter()
            .zip(self.roots_mut());
        let mut trees = Vec::from_iter(trees.filter(|(tree, _)| tree.root != Root::EMPTY));
        trees.sort_by_key(|(tree, _)| tree.version);
        trees
    }

    /// Encodes the header, the branches, pins, tags and pack numbers, the size limits and the bulk
    /// tree, followed by a checksum. The order of the header's fields is that of `header_at`.
    pub(crate) fn encode(&self, id: StoreId) -> Vec<u8> {
        let format = if self.recoveries.is_empty() {
            FORMAT_WITHOUT_RECOVERIES
        } else {
            FORMAT
        };
        let mut out = Vec::new();
        out.extend_from_slice(&MAGIC);
        out.extend_from_slice(&format.to_le_bytes());
        out.extend_from_slice(&id.0.to_be_bytes());
        out.extend_from_slice(&self.version.0.to_le_bytes());
        out.extend_from_slice(&self.time_ms.to_le_bytes());
        out.extend_from_slice(&self.segment.0.to_le_bytes());
        out.extend_from_slice(&self.offset.to_le_bytes());
        out.extend_from_slice(&self.page_size.to_le_bytes());
        out.extend_from_slice(&(self.branches.len() as u32).to_le_bytes());
        out.extend_from_slice(&(self.packs.len() as u32).to_le_bytes());
        out.extend_from_slice(&(self.pins.len() as u32).to_le_bytes());
        out.extend_from_slice(&(self.tags.len() as u32).to_le_bytes());
        out.extend_from_slice(&self.retention.encode());
        out.extend_from_slice(&self.compression.encode());
        out.push(u8::from(self.bulk_root.is_some()));
        out.extend_from_slice(&self.live_bytes.to_le_bytes());

        let successors = self.branches.keys().skip(1).chain([&self.next_branch]);
        for ((id, branch), successor) in self.branches.iter().zip(successors) {
            // Ids are not stored. Each record counts the forgotten ids that follow its own.
            branch.encode(successor.0 - id.0 - 1, &mut out);
        }
        for pin in &self.pins {
            pin.encode(&mut out);
        }
        for tag in &self.tags {
            tag.encode(&mut out);
        }
        for pack in &self.packs {
            out.extend_from_slice(&pack.to_le_bytes());
        }
        out.extend(self.size_limits.encode());
        if let Some(root) = self.bulk_root {
            out.extend_from_slice(&root.address.to_bytes());
            out.extend_from_slice(&root.pages.to_le_bytes());
            out.push(root.levels);
        }
        if format == FORMAT {
            self.recoveries.encode(&mut out);
        }
        out[LAST_PACK..][..4].copy_from_slice(&self.last_pack.to_le_bytes());
        with_checksum(out)
    }

    /// Decodes what `encode` has written for the store `id`, in this or an older format.
    pub(crate) fn decode(bytes: &[u8], id: StoreId) -> Result<Manifest, Unreadable> {
        // This checks the magic, the format, the minimum length and the checksum, and strips the
        // last.
        let bytes = verify_file(bytes, MAGIC, OLDEST_FORMAT..=FORMAT, HEADER)?;
        if bytes[header_at::STORE..header_at::VERSION] != id.0.to_be_bytes() {
            return Err("the manifest belongs to another store".into());
        }
        let format = bytes.u32_at(header_at::FORMAT);
        let mut rest = &bytes[HEADER..];
        let mut take = |length: usize| -> Result<&[u8], &'static str> {
            let (taken, left) = rest
                .split_at_checked(length)
                .ok_or("a manifest ends too early")?;
            rest = left;
            Ok(taken)
        };

        let mut branches = BTreeMap::new();
        let mut next_branch = BranchId::MAIN;
        for _ in 0..bytes.u32_at(header_at::BRANCH_COUNT) {
            let (record, forgotten) = BranchRecord::decode(&mut take)?;
            branches.insert(next_branch, record);
            // Ids are not stored: the next record's id follows after the forgotten ones.
            next_branch.0 = next_branch
                .0
                .saturating_add(forgotten)
                .checked_add(1)
                .ok_or("a manifest has too many branches")?;
        }
        let mut pins = Vec::new();
        for _ in 0..bytes.u32_at(header_at::PIN_COUNT) {
            pins.push(Pin::decode(take(PIN)?)?);
        }
        let mut tags = Vec::new();
        for _ in 0..bytes.u32_at(header_at::TAG_COUNT) {
            tags.push(Tag::decode(&mut take)?);
        }
        let pack_count = bytes.u32_at(header_at::PACK_COUNT) as usize;
        let packs = take(pack_count.saturating_mul(4))?.chunks_exact(4);
        let packs = packs.map(|pack| pack.u32_at(0)).collect();
        let size_limits = match format {
            OLDEST_FORMAT => SizeLimits::default(),
            _ => SizeLimits::decode(take(SizeLimits::BYTES)?)
                .ok_or("a manifest's size limits are malformed")?,
        };
        let has_bulk_root = format == BULK_FORMAT || bytes[HAS_BULK_ROOT] != 0;
        let bulk_root = if has_bulk_root {
            Some(decode_bulk_root(&mut take))
        } else {
            None
        };
        let mut recoveries = Recoveries::default();
        if format == FORMAT {
            let count = take(4)?.u32_at(0) as usize;
            recoveries = Recoveries::decode(take(count.saturating_mul(Recoveries::RECORD_BYTES))?);
        }
        if !rest.is_empty() || branches.is_empty() {
            return Err("a manifest's parts do not add up".into());
        }

        let manifest = Manifest {
            version: Version(bytes.u64_at(header_at::VERSION)),
            time_ms: bytes.u64_at(header_at::TIME_MS) as i64,
            segment: Version(bytes.u64_at(header_at::SEGMENT)),
            offset: bytes.u64_at(header_at::OFFSET),
            page_size: bytes.u32_at(header_at::PAGE_SIZE),
            branches,
            next_branch,
            pins,
            bulk_root: bulk_root.transpose()?,
            tags,
            retention: Retention::decode(&bytes[header_at::RETENTION..][..RETENTION])
                .ok_or("a manifest's retention is malformed")?,
            compression: Compression::decode(
                &bytes[header_at::COMPRESSION..][..Compression::BYTES],
            )
            .ok_or("a manifest's compression is malformed")?,
            size_limits,
            packs,
            live_bytes: bytes.u64_at(header_at::LIVE_BYTES),
            last_pack: bytes.u32_at(LAST_PACK),
            recoveries,
        };
        if manifest.is_consistent() {
            Ok(manifest)
        } else {
            Err("a manifest contradicts itself".into())
        }
    }

    /// Checks the invariants of the index: parents precede their children, and no version is newer
    /// than the checkpoint.
    fn is_consistent(&self) -> bool {
        let exists = |branch: BranchId, at: Version| {
            self.branches.contains_key(&branch) && at <= self.version
        };
        let are_branches_valid = self.branches.iter().all(|(id, branch)| {
            branch
                .parent
                .is_none_or(|parent| parent < *id && self.branches.contains_key(&parent))
                && branch.fork.max(branch.head) <= self.version
                && branch
                    .merges
                    .iter()
                    .all(|(at, from, version)| exists(*from, *at.max(version)))
        });
        let is_page_size_valid =
            self.page_size.is_power_of_two() && (512..=65_536).contains(&self.page_size);
        is_page_size_valid
            && are_branches_valid
            && self
                .pins
                .iter()
                .all(|pin| exists(pin.branch, pin.at.max(pin.version)))
            && self.tags.iter().all(|tag| exists(tag.branch, tag.version))
    }
}

/// Returns a set of the store's packs, without opening any.
pub(crate) fn packs_of(log: &Log, page_size: u32, numbers: impl IntoIterator<Item = u32>) -> Packs {
    Packs::new(
        log.disk().clone(),
        log.path().join("chunks"),
        log.id().0,
        page_size,
        numbers,
    )
    .with_keys(log.shared_keys())
}

impl Pin {
    fn encode(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(&self.branch.0.to_le_bytes());
        // The zeroes here and at the end pad the record to `PIN` bytes.
        out.extend_from_slice(&[self.root.levels, 0, 0, 0]);
        out.extend_from_slice(&self.at.0.to_le_bytes());
        out.extend_from_slice(&self.version.0.to_le_bytes());
        out.extend_from_slice(&self.root.address.to_bytes());
        out.extend_from_slice(&self.root.pages.to_le_bytes());
        out.extend_from_slice(&[0; 4]);
    }

    fn decode(bytes: &[u8]) -> Result<Pin, &'static str> {
        Ok(Pin {
            branch: BranchId(bytes.u32_at(pin_at::BRANCH)),
            at: Version(bytes.u64_at(pin_at::AT)),
            version: Version(bytes.u64_at(pin_at::VERSION)),
            root: decode_root(
                bytes[pin_at::LEVELS],
                &bytes[pin_at::ADDRESS..],
                bytes.u32_at(pin_at::PAGES),
            )?,
        })
    }
}

fn decode_bulk_root(take: TakeBytes<'_, '_>) -> Result<Root, &'static str> {
    let bytes = take(BULK_ROOT)?;
    decode_root(
        bytes[bulk_root_at::LEVELS],
        bytes,
        bytes.u32_at(bulk_root_at::PAGES),
    )
}

fn u16_at(bytes: &[u8], at: usize) -> u16 {
    u16::from_le_bytes([bytes[at], bytes[at + 1]])
}

/// Builds a root from its stored fields. `address` starts with the position of the top node.
fn decode_root(levels: u8, address: &[u8], pages: u32) -> Result<Root, &'static str> {
    if (1..=4).contains(&levels) {
        Ok(Root {
            address: PackAddress::from_bytes(address),
            levels,
            pages,
        })
    } else {
        Err("a tree has too few or too many levels")
    }
}

impl Tag {
    fn encode(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(&self.branch.0.to_le_bytes());
        out.extend_from_slice(&(self.name.len() as u16).to_le_bytes());
        // The zeroes align the next field.
        out.extend_from_slice(&[0; 2]);
        out.extend_from_slice(&self.version.0.to_le_bytes());
        out.extend_from_slice(&self.created_ms.to_le_bytes());
        out.extend_from_slice(self.name.as_bytes());
    }

    fn decode(take: TakeBytes<'_, '_>) -> Result<Tag, String> {
        let fixed = take(TAG)?;
        let name = take(usize::from(u16_at(fixed, tag_at::NAME_LENGTH)))?;
        Ok(Tag {
            name: std::str::from_utf8(name)
                .map_err(|_| "a tag's name is not UTF-8")?
                .to_owned(),
            branch: BranchId(fixed.u32_at(tag_at::BRANCH)),
            version: Version(fixed.u64_at(tag_at::VERSION)),
            created_ms: fixed.u64_at(tag_at::CREATED_MS) as i64,
        })
    }
}

impl BranchRecord {
    /// Appends the record. `forgotten` is the number of forgotten branches whose ids follow.
    fn encode(&self, forgotten: u32, out: &mut Vec<u8>) {
        let dropped = if self.dropped { DROPPED } else { 0 };
        let has_parent = if self.parent.is_some() { HAS_PARENT } else { 0 };
        out.extend_from_slice(&[dropped | has_parent, self.root.levels]);
        out.extend_from_slice(&(self.name.len() as u16).to_le_bytes());
        // Without `HAS_PARENT`, the stored id is ignored.
        out.extend_from_slice(&self.parent.unwrap_or(BranchId(0)).0.to_le_bytes());
        out.extend_from_slice(&self.fork.0.to_le_bytes());
        out.extend_from_slice(&self.created_ms.to_le_bytes());
        out.extend_from_slice(&self.head.0.to_le_bytes());
        out.extend_from_slice(&self.commits.to_le_bytes());
        out.extend_from_slice(&self.root.address.to_bytes());
        out.extend_from_slice(&self.root.pages.to_le_bytes());
        out.extend_from_slice(&(self.merges.len() as u32).to_le_bytes());
        // These bytes are reserved. In the first record, they later receive `last_pack`.
        out.extend_from_slice(&[0; 4]);
        out.extend_from_slice(&forgotten.to_le_bytes());
        for (version, source, source_version) in &self.merges {
            out.extend_from_slice(&version.0.to_le_bytes());
            out.extend_from_slice(&source.0.to_le_bytes());
            out.extend_from_slice(&source_version.0.to_le_bytes());
        }
        out.extend_from_slice(self.name.as_bytes());
    }

    /// Reads a record, and the number of forgotten branches whose ids follow.
    fn decode(take: TakeBytes<'_, '_>) -> Result<(BranchRecord, u32), String> {
        let fixed = take(BRANCH)?;
        let merge_count = fixed.u32_at(branch_at::MERGE_COUNT) as usize;
        let merges = take(merge_count.saturating_mul(MERGE))?.chunks_exact(MERGE);
        let decode_merge = |bytes: &[u8]| {
            (
                Version(bytes.u64_at(merge_at::VERSION)),
                BranchId(bytes.u32_at(merge_at::SOURCE_BRANCH)),
                Version(bytes.u64_at(merge_at::SOURCE_VERSION)),
            )
        };
        let merges = merges.map(decode_merge).collect();
        let name = take(usize::from(u16_at(fixed, branch_at::NAME_LENGTH)))?;
        let root = decode_root(
            fixed[branch_at::LEVELS],
            &fixed[branch_at::ADDRESS..],
            fixed.u32_at(branch_at::PAGES),
        )?;
        let flags = fixed[branch_at::FLAGS];
        let record = BranchRecord {
            name: std::str::from_utf8(name)
                .map_err(|_| "a branch's name is not UTF-8")?
                .to_owned(),
            parent: (flags & HAS_PARENT != 0).then_some(BranchId(fixed.u32_at(branch_at::PARENT))),
            fork: Version(fixed.u64_at(branch_at::FORK)),
            created_ms: fixed.u64_at(branch_at::CREATED_MS) as i64,
            dropped: flags & DROPPED != 0,
            head: Version(fixed.u64_at(branch_at::HEAD)),
            commits: fixed.u64_at(branch_at::COMMITS),
            merges,
            root,
        };
        Ok((record, fixed.u32_at(branch_at::FORGOTTEN)))
    }
}

#[cfg(test)]
mod tests {
    use maniac_base::checksum;
    use maniac_chunk::Method;

    use super::*;

    fn manifest() -> Manifest {
        let main = BranchRecord {
            name: "main".into(),
            parent: None,
            fork: Version(0),
            created_ms: 5,
            dropped: false,
            head: Version(7),
            commits: 4,
            merges: vec![(Version(6), BranchId(1), Version(5))],
            root: Root {
                address: PackAddress::new(2, 64),
                levels: 1,
                pages: 3,
            },
        };
        let dev = BranchRecord {
            name: "développement".into(),
            parent: Some(BranchId::MAIN),
            fork: Version(2),
            dropped: true,
            merges: Vec::new(),
            root: Root::EMPTY,
            ..main.clone()
        };
        Manifest {
            bulk_root: Some(Root {
                pages: 9,
                ..Root::EMPTY
            }),
            version: Version(7),
            time_ms: 1_000,
            segment: Version(1),
            offset: 640,
            page_size: 512,
            pins: vec![Pin {
                branch: BranchId::MAIN,
                at: Version(3),
                version: Version(2),
                root: main.root,
            }],
            tags: vec![Tag {
                name: "étape".into(),
                branch: BranchId(1),
                version: Version(4),
                created_ms: 9,
            }],
            retention: Retention::Versions(12),
            size_limits: SizeLimits {
                max_bytes: Some(5),
                min_free_bytes: None,
            },
            compression: Compression::new(Method::Zstd),
            branches: BTreeMap::from([(BranchId::MAIN, main), (BranchId(1), dev)]),
            next_branch: BranchId(2),
            packs: vec![1, 2],
            live_bytes: 4096,
            last_pack: 11,
            recoveries: Recoveries::decode(&[1; 2 * Recoveries::RECORD_BYTES]),
        }
    }

    #[test]
    fn round_trips() {
        let bytes = manifest().encode(StoreId(9));
        assert_eq!(Manifest::decode(&bytes, StoreId(9)), Ok(manifest()));
        let error = format!("{:?}", Manifest::decode(&bytes, StoreId(8)).unwrap_err());
        assert!(error.contains("another store"), "{error}");
    }

    #[test]
    fn formats_2_to_5_are_read() {
        let with_bulk = Manifest {
            recoveries: Recoveries::default(),
            ..manifest()
        };
        let bytes = with_bulk.encode(StoreId(9));
        assert_eq!(Manifest::decode(&bytes, StoreId(9)), Ok(with_bulk.clone()));

        let limited = Manifest {
            bulk_root: None,
            ..with_bulk.clone()
        };
        let basic = Manifest {
            size_limits: SizeLimits::default(),
            ..limited.clone()
        };
        for (format, manifest, omitted) in [
            (2, basic, SizeLimits::BYTES),
            (3, limited, 0),
            (4, with_bulk, 0),
        ] {
            let mut bytes = manifest.encode(StoreId(9));
            assert_eq!(bytes.u32_at(4), FORMAT_WITHOUT_RECOVERIES);
            bytes[4] = format;
            bytes[HAS_BULK_ROOT] = 0;
            bytes.truncate(bytes.len() - 8 - omitted);
            assert_eq!(
                Manifest::decode(&with_checksum(bytes), StoreId(9)),
                Ok(manifest)
            );
        }
    }

    #[test]
    fn forgotten_branches_keep_their_ids() {
        for bulk_root in [None, manifest().bulk_root] {
            let mut sparse = Manifest {
                next_branch: BranchId(12),
                bulk_root,
                ..manifest()
            };
            sparse
                .branches
                .insert(BranchId(7), sparse.branches[&BranchId(1)].clone());
            assert_eq!(
                Manifest::decode(&sparse.encode(StoreId(9)), StoreId(9)),
                Ok(sparse)
            );
        }
    }

    #[test]
    fn any_changed_byte_is_noticed() {
        let bytes = manifest().encode(StoreId(9));
        for at in 0..bytes.len() {
            let mut changed = bytes.clone();
            changed[at] ^= 0x10;
            assert!(Manifest::decode(&changed, StoreId(9)).is_err(), "byte {at}");
            assert!(
                Manifest::decode(&bytes[..at], StoreId(9)).is_err(),
                "cut at {at}"
            );
        }
    }

    /// Decoding stays within bounds even if invalid lengths have a valid checksum.
    #[test]
    fn lengths_are_not_trusted() {
        let bytes = manifest().encode(StoreId(9));
        for at in (0..bytes.len() - 8).filter(|at| !(8..24).contains(at)) {
            for value in [0, 1, 0x7f, 0xff] {
                let mut changed = bytes.clone();
                changed[at] = value;
                let end = changed.len() - 8;
                let sum = checksum(&changed[..end]).to_le_bytes();
                changed[end..].copy_from_slice(&sum);
                let _ = Manifest::decode(&changed, StoreId(9));
            }
        }
    }
}
