//! The manifest: the immutable description of a checkpoint. See docs/format.md.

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
use crate::retention::{RETENTION, Retention, Tag};
use crate::size_limits::SizeLimits;

/// The format that this build writes.
const FORMAT: u32 = 5;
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
const MERGE: usize = 20;
const BULK_ROOT: usize = 13;
const PIN: usize = 40;
/// Bytes of a tag without its name.
const TAG: usize = 24;
const DROPPED: u8 = 1;
const HAS_PARENT: u8 = 2;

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
    /// The pages of a bulk transaction, which a later entry may commit. The log has no copy of them.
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
}

/// The page tree of a branch at a version.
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
                encrypted_manifest::check_packs(disk, store, &manifest.packs, &salts)?;
                manifest
            }
        };
        if manifest.version != version {
            return Err(StoreError::corrupt(
                path,
                24,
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
        match files.read_original(version) {
            Err(error) if error.kind() != Kind::NewerFormat => files
                .read_copy(version)
                .inspect(|_| tracing::warn!(%version, %error, "using the copy of an unreadable manifest"))
                .map_err(|_| error),
            original => original,
        }
    }

    /// Reads the manifests of all checkpoints, oldest first.
    pub(crate) fn read_all(log: &Log) -> Result<Vec<Manifest>, StoreError> {
        catalog::versions(log)?
            .into_iter()
            .map(|version| Manifest::read(log, version))
            .collect()
    }

    pub(crate) fn packs(&self, log: &Log) -> Packs {
        packs_of(log, self.page_size, self.packs.iter().copied())
    }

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

    pub(crate) fn encode(&self, id: StoreId) -> Vec<u8> {
        let mut out = Vec::new();
        out.extend_from_slice(&MAGIC);
        out.extend_from_slice(&FORMAT.to_le_bytes());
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
            let dropped = if branch.dropped { DROPPED } else { 0 };
            let has_parent = if branch.parent.is_some() {
                HAS_PARENT
            } else {
                0
            };
            out.extend_from_slice(&[dropped | has_parent, branch.root.levels]);
            out.extend_from_slice(&(branch.name.len() as u16).to_le_bytes());
            out.extend_from_slice(&branch.parent.unwrap_or(BranchId(0)).0.to_le_bytes());
            out.extend_from_slice(&branch.fork.0.to_le_bytes());
            out.extend_from_slice(&branch.created_ms.to_le_bytes());
            out.extend_from_slice(&branch.head.0.to_le_bytes());
            out.extend_from_slice(&branch.commits.to_le_bytes());
            out.extend_from_slice(&branch.root.address.to_bytes());
            out.extend_from_slice(&branch.root.pages.to_le_bytes());
            out.extend_from_slice(&(branch.merges.len() as u32).to_le_bytes());
            out.extend_from_slice(&[0; 4]);
            out.extend_from_slice(&(successor.0 - id.0 - 1).to_le_bytes());
            for (version, from, of) in &branch.merges {
                out.extend_from_slice(&version.0.to_le_bytes());
                out.extend_from_slice(&from.0.to_le_bytes());
                out.extend_from_slice(&of.0.to_le_bytes());
            }
            out.extend_from_slice(branch.name.as_bytes());
        }
        for Pin {
            branch,
            at,
            version,
            root,
        } in &self.pins
        {
            out.extend_from_slice(&branch.0.to_le_bytes());
            out.extend_from_slice(&[root.levels, 0, 0, 0]);
            out.extend_from_slice(&at.0.to_le_bytes());
            out.extend_from_slice(&version.0.to_le_bytes());
            out.extend_from_slice(&root.address.to_bytes());
            out.extend_from_slice(&root.pages.to_le_bytes());
            out.extend_from_slice(&[0; 4]);
        }
        for Tag {
            name,
            branch,
            version,
            created_ms,
        } in &self.tags
        {
            out.extend_from_slice(&branch.0.to_le_bytes());
            out.extend_from_slice(&(name.len() as u16).to_le_bytes());
            out.extend_from_slice(&[0; 2]);
            out.extend_from_slice(&version.0.to_le_bytes());
            out.extend_from_slice(&created_ms.to_le_bytes());
            out.extend_from_slice(name.as_bytes());
        }
        for pack in self.packs.iter() {
            out.extend_from_slice(&pack.to_le_bytes());
        }
        out.extend(self.size_limits.encode());
        if let Some(root) = self.bulk_root {
            out.extend(
                root.address
                    .to_bytes()
                    .into_iter()
                    .chain(root.pages.to_le_bytes())
                    .chain([root.levels]),
            );
        }
        out[LAST_PACK..][..4].copy_from_slice(&self.last_pack.to_le_bytes());
        with_checksum(out)
    }

    pub(crate) fn decode(bytes: &[u8], id: StoreId) -> Result<Manifest, Unreadable> {
        let bytes = verify_file(bytes, MAGIC, OLDEST_FORMAT..=FORMAT, HEADER)?;
        if bytes[8..24] != id.0.to_be_bytes() {
            return Err("the manifest belongs to another store".into());
        }
        let count = bytes.u32_at(60) as usize;
        let packs = bytes.u32_at(64) as usize;
        let mut rest = &bytes[HEADER..];
        let mut branches = BTreeMap::new();
        let mut next_branch = BranchId::MAIN;
        let mut take = |length: usize| {
            let taken = rest
                .split_at_checked(length)
                .ok_or("a manifest ends too early");
            taken.map(|(taken, left)| {
                rest = left;
                taken
            })
        };
        for _ in 0..count {
            let (record, forgotten) = BranchRecord::decode(&mut take)?;
            branches.insert(next_branch, record);
            next_branch.0 = next_branch
                .0
                .saturating_add(forgotten)
                .checked_add(1)
                .ok_or("a manifest has too many branches")?;
        }
        let mut pins = Vec::new();
        let mut tags = Vec::new();
        for _ in 0..bytes.u32_at(68) {
            pins.push(Pin::decode(take(PIN)?)?);
        }
        for _ in 0..bytes.u32_at(72) {
            tags.push(Tag::decode(&mut take)?);
        }
        let packs = take(packs.saturating_mul(4))?.chunks_exact(4);
        let packs = packs.map(|pack| pack.u32_at(0)).collect();
        let size_limits = match bytes.u32_at(4) {
            OLDEST_FORMAT => SizeLimits::default(),
            _ => SizeLimits::decode(take(SizeLimits::BYTES)?)
                .ok_or("a manifest's size limits are malformed")?,
        };
        let bulk_root = (bytes.u32_at(4) == BULK_FORMAT || bytes[HAS_BULK_ROOT] != 0).then(|| {
            let bytes = take(BULK_ROOT)?;
            root(bytes[12], bytes, bytes.u32_at(8))
        });
        if !rest.is_empty() || branches.is_empty() {
            return Err("a manifest's parts do not add up".into());
        }
        let manifest = Manifest {
            version: Version(bytes.u64_at(24)),
            time_ms: bytes.u64_at(32) as i64,
            segment: Version(bytes.u64_at(40)),
            offset: bytes.u64_at(48),
            page_size: bytes.u32_at(56),
            branches,
            next_branch,
            pins,
            bulk_root: bulk_root.transpose()?,
            tags,
            retention: Retention::decode(&bytes[76..][..RETENTION])
                .ok_or("a manifest's retention is malformed")?,
            compression: Compression::decode(&bytes[85..][..Compression::BYTES])
                .ok_or("a manifest's compression is malformed")?,
            size_limits,
            packs,
            live_bytes: bytes.u64_at(88),
            last_pack: bytes.u32_at(LAST_PACK),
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
        let is_there = |branch: BranchId, at: Version| {
            self.branches.contains_key(&branch) && at <= self.version
        };
        let branches = self.branches.iter().all(|(id, branch)| {
            branch
                .parent
                .is_none_or(|parent| parent < *id && self.branches.contains_key(&parent))
                && branch.fork.max(branch.head) <= self.version
                && branch
                    .merges
                    .iter()
                    .all(|(at, from, version)| is_there(*from, *at.max(version)))
        });
        let is_page = self.page_size.is_power_of_two() && (512..=65_536).contains(&self.page_size);
        is_page
            && branches
            && self
                .pins
                .iter()
                .all(|pin| is_there(pin.branch, pin.at.max(pin.version)))
            && self
                .tags
                .iter()
                .all(|tag| is_there(tag.branch, tag.version))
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
    fn decode(bytes: &[u8]) -> Result<Pin, &'static str> {
        Ok(Pin {
            branch: BranchId(bytes.u32_at(0)),
            at: Version(bytes.u64_at(8)),
            version: Version(bytes.u64_at(16)),
            root: root(bytes[4], &bytes[24..], bytes.u32_at(32))?,
        })
    }
}

fn root(levels: u8, address: &[u8], pages: u32) -> Result<Root, &'static str> {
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
    fn decode<'a>(
        take: &mut dyn FnMut(usize) -> Result<&'a [u8], &'static str>,
    ) -> Result<Tag, String> {
        let fixed = take(TAG)?;
        let name = take(usize::from(u16::from_le_bytes([fixed[4], fixed[5]])))?;
        Ok(Tag {
            name: std::str::from_utf8(name)
                .map_err(|_| "a tag's name is not UTF-8")?
                .to_owned(),
            branch: BranchId(fixed.u32_at(0)),
            version: Version(fixed.u64_at(8)),
            created_ms: fixed.u64_at(16) as i64,
        })
    }
}

impl BranchRecord {
    /// Also returns the number of forgotten branches whose ids follow.
    fn decode<'a>(
        take: &mut dyn FnMut(usize) -> Result<&'a [u8], &'static str>,
    ) -> Result<(BranchRecord, u32), String> {
        let fixed = take(BRANCH)?;
        let merges = take((fixed.u32_at(52) as usize).saturating_mul(MERGE))?.chunks_exact(MERGE);
        let merge = |bytes: &[u8]| {
            (
                Version(bytes.u64_at(0)),
                BranchId(bytes.u32_at(8)),
                Version(bytes.u64_at(12)),
            )
        };
        let merges = merges.map(merge).collect();
        let name = take(usize::from(u16::from_le_bytes([fixed[2], fixed[3]])))?;
        let root = root(fixed[1], &fixed[40..], fixed.u32_at(48))?;
        let record = BranchRecord {
            name: std::str::from_utf8(name)
                .map_err(|_| "a branch's name is not UTF-8")?
                .to_owned(),
            parent: (fixed[0] & HAS_PARENT != 0).then_some(BranchId(fixed.u32_at(4))),
            fork: Version(fixed.u64_at(8)),
            created_ms: fixed.u64_at(16) as i64,
            dropped: fixed[0] & DROPPED != 0,
            head: Version(fixed.u64_at(24)),
            commits: fixed.u64_at(32),
            merges,
            root,
        };
        Ok((record, fixed.u32_at(60)))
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
    fn formats_2_to_4_are_read() {
        let limited = Manifest {
            bulk_root: None,
            ..manifest()
        };
        let basic = Manifest {
            size_limits: SizeLimits::default(),
            ..limited.clone()
        };
        for (format, manifest, omitted) in [
            (2, basic, SizeLimits::BYTES),
            (3, limited, 0),
            (4, manifest(), 0),
        ] {
            let mut bytes = manifest.encode(StoreId(9));
            assert_eq!(bytes.u32_at(4), FORMAT);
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
