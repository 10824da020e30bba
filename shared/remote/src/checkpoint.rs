//! A checkpoint on its way to a bucket: the store's own files, or what has changed since another node's.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

use maniac_store::{CheckpointFiles, Store};

use crate::bring::{manifest_path, pack_path};
use crate::bucket::{Bucket, GoOn};
use crate::error::RemoteError;
use crate::known::Known;
use crate::local_file::LocalFile;
use crate::rebase::rebase;
use crate::root::{FOREIGN, StoredCheckpoint, StoredPack, own_checksum};

/// The store's own packs are sent, unless they are larger by this part than those of a rebased checkpoint.
const SAVING: u64 = 8;
/// So often in a row may a rebase fail. Then the store's own packs are sent, whatever that takes.
const ATTEMPTS: u32 = 3;

#[derive(Default)]
pub struct CheckpointSender {
    /// Checksums of the store's packs by their marks, so that those are not read again which are not sent.
    sums: BTreeMap<u64, u64>,
    /// Rebases that have failed in a row.
    failures: u32,
}

/// The files are open, since a newer checkpoint may have some removed before it is their turn.
struct Outgoing {
    manifest: LocalFile,
    /// The packs that the bucket has, and the others with their numbers and marks.
    there: Vec<StoredPack>,
    new: Vec<(u32, u64, LocalFile)>,
}

impl CheckpointSender {
    /// Sends a checkpoint, and gives it as the next index is to have it.
    pub fn send(
        &mut self,
        bucket: &Arc<Bucket>,
        store: &Arc<Store>,
        known: &Known,
        files: &CheckpointFiles,
        go_on: GoOn<'_>,
    ) -> Result<StoredCheckpoint, RemoteError> {
        store.expect_orphans()?;
        let mut own = self.own(store, &known.index.checkpoints, known.root.writer, files)?;
        if let Some(onto) = known.foreign().filter(|onto| store.log().is_replica() && !own.has_all_of(onto)) {
            let packs = rebase(bucket, store, files.version, onto, go_on);
            match packs.and_then(|packs| Outgoing::rebased(store, files, onto, &packs)) {
                Ok(rebased) if rebased.bytes() + rebased.bytes() / SAVING < own.bytes() => {
                    self.failures = 0;
                    return rebased.send(bucket, files, go_on);
                }
                Ok(_) => (),
                Err(error) if !go_on() => return Err(error),
                Err(error) if self.failures + 1 < ATTEMPTS => {
                    self.failures += 1;
                    return Err(error);
                }
                // The packs there may be damaged, or this disk full. Our own need neither, and mend the bucket.
                Err(_) => own = self.own(store, &[], known.root.writer, files)?,
            }
        }
        self.failures = 0;
        store.clear_rebase_directory();
        own.send(bucket, files, go_on)
    }

    /// The store's own files. Packs that one of the checkpoints `there` has are not sent.
    fn own(
        &mut self,
        store: &Store,
        there: &[StoredCheckpoint],
        writer: u128,
        files: &CheckpointFiles,
    ) -> Result<Outgoing, RemoteError> {
        let mut own = Outgoing::open(store, store.path(), files)?;
        let open = |number: u32| LocalFile::open(store, store.pack_path(number)).map(|file| (number, file));
        let open: Vec<_> = files.packs.iter().copied().map(open).collect::<Result<_, _>>()?;
        let sums = std::mem::take(&mut self.sums);
        for (number, file) in open {
            let mark = file.mark(writer)?;
            let alike = there.iter().flat_map(|at| &at.packs);
            let mut alike = alike.filter(|pack| pack.number == number && pack.length == file.length).peekable();
            let mut same = alike.clone().find(|pack| pack.mark == mark);
            if same.is_none() && alike.peek().is_some() {
                let checksum = sums.get(&mark).map_or_else(|| file.checksum(), |sum| Ok(*sum))?;
                self.sums.insert(mark, checksum);
                same = alike.find(|pack| pack.checksum == checksum);
            }
            match same {
                Some(same) => own.there.push(StoredPack { mark, ..*same }),
                None => own.new.push((number, mark, file)),
            }
        }
        Ok(own)
    }
}

impl Outgoing {
    /// Without packs so far.
    fn open(store: &Store, directory: &Path, files: &CheckpointFiles) -> Result<Outgoing, RemoteError> {
        let manifest = LocalFile::open(store, manifest_path(directory, files.version))?;
        Ok(Outgoing { manifest, there: Vec::new(), new: Vec::new() })
    }

    fn rebased(
        store: &Store,
        files: &CheckpointFiles,
        onto: &StoredCheckpoint,
        packs: &[u32],
    ) -> Result<Outgoing, RemoteError> {
        let directory = store.rebase_directory();
        let mut rebased = Outgoing::open(store, &directory, files)?;
        for number in packs.iter().copied() {
            match onto.packs.iter().find(|pack| pack.number == number) {
                Some(pack) => rebased.there.push(*pack),
                None => rebased.new.push((number, FOREIGN, LocalFile::open(store, pack_path(&directory, number))?)),
            }
        }
        Ok(rebased)
    }

    fn has_all_of(&self, other: &StoredCheckpoint) -> bool {
        let has = |pack: &StoredPack| self.there.iter().any(|own| own.name() == pack.name());
        other.packs.iter().all(has)
    }

    /// Of the packs that are to be sent.
    fn bytes(&self) -> u64 {
        self.new.iter().map(|(_, _, file)| file.length).sum()
    }

    fn send(self, bucket: &Bucket, files: &CheckpointFiles, go_on: GoOn<'_>) -> Result<StoredCheckpoint, RemoteError> {
        let Outgoing { manifest, there: mut packs, new } = self;
        for (number, mark, file) in new {
            let pack = StoredPack { number, length: file.length, checksum: file.checksum()?, mark };
            bucket.put_file(&pack.name(), pack.length, &|at, bytes| file.read(at, bytes), go_on)?;
            packs.push(pack);
        }
        packs.sort_unstable_by_key(|pack| pack.number);
        let mut sum = [0; 8];
        manifest.read(manifest.length.saturating_sub(8), &mut sum)?;
        let (length, checksum) = (manifest.length, own_checksum(&sum));
        let CheckpointFiles { version, time_ms, segment, .. } = *files;
        let checkpoint = StoredCheckpoint { version, time_ms, segment, length, checksum, packs };
        bucket.put_file(&checkpoint.name(), length, &|at, bytes| manifest.read(at, bytes), go_on)?;
        Ok(checkpoint)
    }
}
