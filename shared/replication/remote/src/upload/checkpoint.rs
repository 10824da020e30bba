//! Uploads a checkpoint: either the store's own files, or a rebase onto another node's packs.
//!
//! The nodes of a cluster have the same versions but different packs, so a new leader finds
//! [`FOREIGN`] packs in the bucket. It reuses them by a [rebase](crate::upload::rebase).

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

use maniac_store::{CheckpointFiles, Store};

use crate::cache::download::{manifest_path, pack_path};
use crate::client::bucket::{Bucket, ShouldContinue};
use crate::client::content::Content;
use crate::client::state::BucketState;
use crate::error::RemoteError;
use crate::format::{FOREIGN, StoredCheckpoint, StoredPack, own_checksum};
use crate::upload::local_file::LocalFile;
use crate::upload::rebase::rebase;

/// A rebase is used only if the store's own packs would be larger by more than 1/`SAVING`.
const SAVING: u64 = 8;
/// After this many consecutive failures of a rebase, the store's own packs are uploaded.
const MAX_REBASE_ATTEMPTS: u32 = 3;

#[derive(Default)]
pub(crate) struct CheckpointSender {
    /// Caches the checksums of local packs by fingerprint, to avoid reading them again.
    sums: BTreeMap<u64, u64>,
    /// Rebases that have failed in a row.
    failures: u32,
}

/// The files to upload. They are opened up front, since a newer checkpoint may remove them.
struct Outgoing {
    manifest: LocalFile,
    /// The packs that the bucket already has.
    uploaded: Vec<StoredPack>,
    new: Vec<NewPack>,
}

/// A pack that the bucket lacks.
struct NewPack {
    number: u32,
    /// See `StoredPack::fingerprint`.
    fingerprint: u64,
    file: LocalFile,
}

impl CheckpointSender {
    /// Uploads a checkpoint, and returns its entry for the next index.
    pub(crate) fn send(
        &mut self,
        bucket: &Arc<Bucket>,
        store: &Arc<Store>,
        state: &BucketState,
        files: &CheckpointFiles,
        should_continue: ShouldContinue<'_>,
    ) -> Result<StoredCheckpoint, RemoteError> {
        // No root names the new objects yet, so record that a crash may leave them behind.
        store.upload_state().expect_orphans()?;
        let mut local =
            self.open_local(store, &state.index.checkpoints, state.root.writer, files)?;

        // If the bucket has another node's packs, a rebase onto them may save most of the upload.
        if let Some(onto) = state.foreign()
            && store.is_replica()
            && !local.has_all_of(onto)
        {
            let packs = rebase(bucket, store, files.version, onto, should_continue);
            match packs.and_then(|packs| Outgoing::rebased(store, files, onto, &packs)) {
                Ok(rebased) if rebased.bytes() + rebased.bytes() / SAVING < local.bytes() => {
                    self.failures = 0;
                    return rebased.send(bucket, files, should_continue);
                }
                // The rebase saves too little.
                Ok(_) => (),
                Err(error) if !should_continue() => return Err(error),
                Err(error) if self.failures + 1 < MAX_REBASE_ATTEMPTS && !is_corrupt(&error) => {
                    self.failures += 1;
                    return Err(error);
                }
                // The bucket's packs may be corrupt or the disk full. A full upload works anyway.
                Err(error) => {
                    tracing::warn!(%error, "cannot rebase; uploading the whole checkpoint");
                    // Pass no uploaded checkpoints, so that none of the bucket's packs is reused.
                    local = self.open_local(store, &[], state.root.writer, files)?;
                }
            }
        }

        // Upload the store's own files, after checking those that are new to the bucket.
        self.failures = 0;
        store.upload_state().clear_rebase_directory();
        let new_numbers: Vec<u32> = local.new.iter().map(|pack| pack.number).collect();
        let is_checked = store.replication_source().check_checkpoint(
            files.version,
            &new_numbers,
            should_continue,
        )?;
        if !is_checked {
            // The check was cancelled. A corrupt file is an error above.
            return Err(RemoteError::Interrupted {
                what: "checking a checkpoint",
            });
        }
        local.send(bucket, files, should_continue)
    }

    /// Opens the store's own files, skipping the packs that an `uploaded` checkpoint has.
    fn open_local(
        &mut self,
        store: &Store,
        uploaded: &[StoredCheckpoint],
        writer: u128,
        files: &CheckpointFiles,
    ) -> Result<Outgoing, RemoteError> {
        let mut outgoing = Outgoing::open(store, store.path(), files)?;
        let mut pack_files = Vec::new();
        for &number in &files.packs {
            let file = LocalFile::open(store, pack_path(store.path(), number))?;
            pack_files.push((number, file));
        }

        // Recognize an uploaded pack by its fingerprint, or else by its checksum, which is slower.
        // Start a new cache, so that it keeps only the packs that are still in use.
        let sums = std::mem::take(&mut self.sums);
        for (number, file) in pack_files {
            let fingerprint = file.fingerprint(writer)?;
            let candidates = uploaded.iter().flat_map(|at| &at.packs);
            let mut candidates = candidates
                .filter(|pack| pack.number == number && pack.length == file.length)
                .peekable();
            let mut same = candidates
                .clone()
                .find(|pack| pack.fingerprint == fingerprint);
            if same.is_none() && candidates.peek().is_some() {
                let checksum = match sums.get(&fingerprint) {
                    Some(cached) => *cached,
                    None => file.checksum()?,
                };
                self.sums.insert(fingerprint, checksum);
                same = candidates.find(|pack| pack.checksum == checksum);
            }
            match same {
                Some(same) => outgoing.uploaded.push(StoredPack {
                    fingerprint,
                    ..*same
                }),
                None => outgoing.new.push(NewPack {
                    number,
                    fingerprint,
                    file,
                }),
            }
        }
        Ok(outgoing)
    }
}

/// Returns true if an object in the bucket is corrupt, in which case a retry would fail as well.
fn is_corrupt(error: &RemoteError) -> bool {
    matches!(error, RemoteError::Corrupt { .. })
}

impl Outgoing {
    /// Opens the manifest. The caller adds the packs.
    fn open(
        store: &Store,
        directory: &Path,
        files: &CheckpointFiles,
    ) -> Result<Outgoing, RemoteError> {
        let manifest = LocalFile::open(store, manifest_path(directory, files.version))?;
        Ok(Outgoing {
            manifest,
            uploaded: Vec::new(),
            new: Vec::new(),
        })
    }

    /// Opens the result of a rebase. Of its `packs`, those that `onto` has need no upload.
    fn rebased(
        store: &Store,
        files: &CheckpointFiles,
        onto: &StoredCheckpoint,
        packs: &[u32],
    ) -> Result<Outgoing, RemoteError> {
        let directory = store.upload_state().rebase_directory();
        let mut rebased = Outgoing::open(store, &directory, files)?;
        for number in packs.iter().copied() {
            match onto.packs.iter().find(|pack| pack.number == number) {
                Some(pack) => rebased.uploaded.push(*pack),
                None => rebased.new.push(NewPack {
                    number,
                    fingerprint: FOREIGN,
                    file: LocalFile::open(store, pack_path(&directory, number))?,
                }),
            }
        }
        Ok(rebased)
    }

    /// Returns true if these files include every pack of the bucket's checkpoint `other`.
    fn has_all_of(&self, other: &StoredCheckpoint) -> bool {
        let has = |pack: &StoredPack| {
            self.uploaded
                .iter()
                .any(|uploaded| uploaded.name() == pack.name())
        };
        other.packs.iter().all(has)
    }

    /// Returns the total size of the packs that must be uploaded.
    fn bytes(&self) -> u64 {
        self.new.iter().map(|pack| pack.file.length).sum()
    }

    /// Uploads the new packs and then the manifest, and returns the entry for the index.
    fn send(
        self,
        bucket: &Bucket,
        files: &CheckpointFiles,
        should_continue: ShouldContinue<'_>,
    ) -> Result<StoredCheckpoint, RemoteError> {
        bucket.begin_transfer(self.bytes());
        let Outgoing {
            manifest,
            uploaded: mut packs,
            new,
        } = self;
        for NewPack {
            number,
            fingerprint,
            file,
        } in new
        {
            let read = |at: u64, bytes: &mut [u8]| file.read(at, bytes);
            let content = Content::compressible(file.length, &read)?;
            let pack = StoredPack {
                number,
                length: content.length,
                checksum: file.checksum()?,
                fingerprint,
                encoding: content.encoding,
            };
            bucket.put_file(&pack.name(), content, should_continue)?;
            packs.push(pack);
        }
        packs.sort_unstable_by_key(|pack| pack.number);

        // A manifest ends with its own checksum, which goes into the object's name.
        let mut sum = [0; 8];
        manifest.read(manifest.length.saturating_sub(8), &mut sum)?;
        let length = manifest.length;
        let checksum = own_checksum(&sum);
        let CheckpointFiles {
            version,
            time_ms,
            segment,
            ..
        } = *files;
        let checkpoint = StoredCheckpoint {
            version,
            time_ms,
            segment,
            length,
            checksum,
            packs,
        };
        bucket.put_file(
            &checkpoint.name(),
            Content::plain(length, &|at, bytes| manifest.read(at, bytes)),
            should_continue,
        )?;
        Ok(checkpoint)
    }
}
