//! Restores a store from its bucket, at the newest version or at a point in time.
//!
//! ```text
//!   checkpoint + later log ──> .shop.maniac.restore/ ──verify, fsync, rename──> shop.maniac
//! ```
//!
//! An interrupted restore leaves its staging directory, so that a retry can resume the download.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use maniac_base::{BranchId, Kind, Version};
use maniac_disk::os::process_access;
use maniac_disk::{Access, Disk, Open};
use maniac_log::{EntryKind, LogError, segment_path, shorten, visit_headers};
use maniac_store::{
    GivenKey, KeyChoice, LogSlice, ORIGIN, OpenOptions, Store, StoreError, Task, TaskLock,
    TimeSearch, VersionRef, check_staging, time_text,
};

use super::plan::{RestorePlan, check_offsets, plan_restore};
use crate::cache::download::{ObjectFile, download, manifest_path, prepare_missing};
use crate::cache::{self, PartialPack, Progress, Purpose, origin};
use crate::client::bucket::{Bucket, ShouldContinue};
use crate::client::location::FetchMode;
use crate::client::salvage::{Salvaged, salvage};
use crate::client::state::BucketState;
use crate::error::{RemoteError, io};
use crate::files;
use crate::format::{ROOT_NAME, StoredCheckpoint, StoredPack};

/// The file in which a read replica stores its `BucketState::bucket_generation`.
pub(crate) const BUCKET_GENERATION_FILE: &str = "GENERATION";
/// The directories of a store that a restore fills.
const DIRECTORIES: [&str; 3] = ["log", "chunks", "catalog"];

/// Restores a store with all its branches, as of `at` or else the newest version, and returns that
/// version. `target` must be absent or an empty directory. The store appears there atomically, and
/// is durable when this returns.
///
/// # Errors
/// - `Empty` or `OutOfRange` if the bucket has no such version.
/// - `NotEmpty` if it has other objects instead of a store.
/// - `Incomplete`, `Unrestorable` or `Corrupt` if required objects are lost.
/// - `Storage`, `Store` or `Interrupted` if the transfer fails. A retry reuses the downloaded data.
pub fn restore(
    url: &str,
    options: &str,
    target: &Path,
    at: Option<&VersionRef>,
    progress: Progress<'_>,
) -> Result<Version, RemoteError> {
    let bucket = Arc::new(Bucket::open(url, options)?);
    let fetch = bucket.fetch_mode();
    let Some(VersionRef::Tag(name)) = at else {
        let restored = restore_from(&bucket, target, at, fetch, Purpose::Store, progress);
        return restored.map_err(|error| match error {
            // The bucket has no version at all, so `NotFound` is the right kind.
            RemoteError::Empty { .. }
            | RemoteError::OutOfRange {
                newest: Version(0), ..
            } => error,
            // A caller may take `NotFound` as the permission to start with an empty database, so
            // give a lost object another kind.
            error if at.is_none() && error.kind() == Kind::NotFound => {
                RemoteError::Unrestorable(error.into())
            }
            error => error,
        });
    };

    let version = version_of_tag(&bucket, target, name, progress)?;
    let restored = restore_from(
        &bucket,
        target,
        Some(&VersionRef::Version(version)),
        fetch,
        Purpose::Store,
        progress,
    );
    restored.map_err(|error| match error {
        RemoteError::OutOfRange { url, oldest, .. } => {
            let reason = format!(
                "tag \"{name}\" refers to version {version}, and the log in the bucket begins at version {oldest}; restore \
                 the newest version, and open it with &at={name}"
            );
            RemoteError::BadOptions { url, reason }
        }
        error => error,
    })
}

/// Resolves a tag, by restoring the newest version lazily into a scratch directory.
fn version_of_tag(
    bucket: &Arc<Bucket>,
    target: &Path,
    name: &str,
    progress: Progress<'_>,
) -> Result<Version, RemoteError> {
    let disk = bucket.disk();
    let scratch = staging_path(disk, target)?.with_extension("tags");
    let remove = || files::remove_directory(disk, &scratch);
    // Make sure that the directory may be removed.
    check_staging(disk, &scratch)?;
    remove()?;
    restore_from(
        bucket,
        &scratch,
        None,
        FetchMode::OnDemand,
        Purpose::Store,
        progress,
    )?;
    let tags = open_staged(bucket, &scratch, Purpose::Store).and_then(|store| store.refs().tags());
    remove()?;
    let tags = tags?;

    if let Some(tag) = tags.iter().find(|tag| tag.name == name) {
        return Ok(tag.version);
    }
    let names: Vec<&str> = tags.iter().map(|tag| tag.name.as_str()).collect();
    let known = if names.is_empty() {
        "there are none".to_owned()
    } else {
        names.join(", ")
    };
    let error = StoreError::NoSuchTag {
        path: bucket.url().into(),
        name: name.to_owned(),
        known,
    };
    Err(error.into())
}

/// Like [`restore`], for an open bucket and a version or time.
pub(crate) fn restore_from(
    bucket: &Arc<Bucket>,
    target: &Path,
    at: Option<&VersionRef>,
    fetch: FetchMode,
    purpose: Purpose,
    progress: Progress<'_>,
) -> Result<Version, RemoteError> {
    let disk = bucket.disk();
    let (mut state, lost_end) = read_or_salvage(bucket, purpose, &|| progress(0, 0))?;
    let staging = staging_path(disk, target)?;
    // If the bucket lacks the version, fail before the staging directory is created.
    plan_restore(bucket.url(), &state, at)?;
    let access = match disk.stat(target) {
        _ if purpose == Purpose::Replica => process_access().private(),
        // The store replaces an empty directory, which may have been prepared for another user, so
        // it gets that directory's owner.
        Ok(prepared) => prepared.access.private(),
        Err(_) => bucket.access_for_copy(target),
    };
    let _guard = lock_staging(disk, &staging, target, access)?;

    // If a checkpoint is lost, retry with an older one. If a log slice is lost, retry with the
    // version before it, so that the error can name a version that is known to be restorable.
    let key = ambient_key(&staging)?;
    // `earlier` replaces the requested version once that is known to be lost, and `loss` is the
    // cause. `intact` has the checkpoints that are not known to be lost, and `later` those that are
    // downloaded in addition to the one at which the restore starts.
    let mut earlier = None;
    let mut loss = None;
    let mut intact = state.index.checkpoints.clone();
    let mut later = Vec::new();
    let version = loop {
        let attempt = Attempt {
            later: &later,
            key: key.as_ref(),
            fetch,
            purpose,
            // If a checkpoint is lost, only opening the store shows whether the log can replace it.
            needs_key: loss.is_some() && earlier.is_none(),
        };
        let error = match assemble(
            bucket,
            &state,
            &staging,
            earlier.as_ref().or(at),
            attempt,
            progress,
        ) {
            Ok(Assembled {
                version,
                oldest_reference,
            }) => {
                // The log refers to a version before the checkpoint, so try an older checkpoint.
                if let Some(needed) = oldest_reference
                    && go_back_to(needed, bucket, &mut state, earlier.as_ref().or(at))
                {
                    continue;
                }
                break version;
            }
            // A bulk transaction in the log needs a checkpoint that was not downloaded.
            Err(RemoteError::Store(error @ StoreError::MissingCheckpoint { checkpoint, .. })) => {
                let has =
                    |list: &[StoredCheckpoint]| list.iter().any(|at| at.version == checkpoint);
                if has(&intact) && !has(&later) && !has(&state.index.checkpoints) {
                    // `go_back_to` has hidden it, so download it as a later checkpoint.
                    later = intact[state.index.checkpoints.len()..].to_vec();
                    later.retain(|at| at.version <= checkpoint);
                } else {
                    earlier = Some(VersionRef::Version(checkpoint));
                    loss.get_or_insert(error.into());
                }
                continue;
            }
            Err(error) => error,
        };

        // Forget the checkpoints that need the lost object, and stop before a lost log slice.
        let intact_before = intact.len();
        let is_intact = |at: &StoredCheckpoint| {
            !at.packs
                .iter()
                .map(StoredPack::name)
                .chain([at.name()])
                .any(|name| error.is_loss_of(&name))
        };
        for list in [&mut state.index.checkpoints, &mut intact, &mut later] {
            list.retain(is_intact);
        }
        let before_loss = version_before_lost_slice(&state, &error).map(VersionRef::Version);
        if before_loss.is_some() && before_loss != earlier {
            earlier = before_loss;
        } else if intact.len() == intact_before {
            // Nothing has changed, so another attempt would fail in the same way.
            // A version that is out of range only because of a loss is reported as that loss.
            return Err(if matches!(error, RemoteError::OutOfRange { .. }) {
                loss.unwrap_or(error)
            } else {
                error
            });
        }
        tracing::warn!(%error, "an object is lost; trying to restore without it");
        loss = Some(error);
    };

    // Fail unless the staged store has the version that the caller asked for.
    if earlier.is_some()
        && let Some(cause) = loss
    {
        return Err(RemoteError::Incomplete {
            cause: cause.into(),
            newest_intact: version,
        });
    }
    // Without the root, newer versions may have existed. The last one that was found therefore
    // counts only if the caller has asked for it by its number.
    if let Some(cause) = lost_end
        && version == state.root.end.version
        && at != Some(&VersionRef::Version(version))
    {
        return Err(RemoteError::Incomplete {
            cause: cause.into(),
            newest_intact: version,
        });
    }
    // The requested time precedes the first commit.
    if let Some(ms) = at.and_then(VersionRef::time_ms)
        && version == Version(0)
    {
        files::remove_directory(disk, &staging)?;
        let url = bucket.url().to_owned();
        let newest = state.root.end.version;
        return Err(RemoteError::OutOfRange {
            url,
            asked: time_text(ms),
            oldest: Version(1),
            newest,
        });
    }

    // Publish the store.
    if purpose == Purpose::Store {
        // Record in the store from which bucket it was restored.
        origin::write_source(&staging, bucket)?;
    }
    disk.rename(&staging, target)
        .map_err(io(target, "rename the restored store to"))?;
    let parent = staging
        .parent()
        .filter(|parent| !parent.as_os_str().is_empty())
        .unwrap_or(Path::new("."));
    files::sync_directory(disk, parent)?;
    tracing::info!(url = bucket.url(), store = %target.display(), version = version.0, "restore finished");
    Ok(version)
}

/// If `error` reports a lost log slice, returns the last version of the slice before it.
fn version_before_lost_slice(state: &BucketState, error: &RemoteError) -> Option<Version> {
    let mut previous = None;
    for stored in state.slices() {
        if error.is_loss_of(&stored.name()) {
            return previous;
        }
        previous = Some(stored.slice.last);
    }
    None
}

/// Hides the checkpoints after `version`, if the restore is possible without them. Returns true if
/// any were hidden.
fn go_back_to(
    version: Version,
    bucket: &Bucket,
    state: &mut BucketState,
    at: Option<&VersionRef>,
) -> bool {
    let all = &mut state.index.checkpoints;
    let later = all.split_off(all.partition_point(|checkpoint| checkpoint.version <= version));
    let is_possible = !later.is_empty() && plan_restore(bucket.url(), state, at).is_ok();
    if !is_possible {
        state.index.checkpoints.extend(later);
    }
    is_possible
}

/// Creates the staging directory, and locks it against concurrent restores.
fn lock_staging(
    disk: &dyn Disk,
    staging: &Path,
    target: &Path,
    access: Access,
) -> Result<TaskLock, RemoteError> {
    check_staging(disk, staging)?;
    if let Some(parent) = staging.parent() {
        files::create_directories(disk, parent)?;
    }
    disk.create_directory_for(staging, access)
        .map_err(io(staging, "create the directory"))?;
    let busy = || StoreError::BadTarget {
        path: target.to_owned(),
        reason: "another restore is under way: wait for it, or choose another path".into(),
    };
    let lock = TaskLock::take(disk, staging, Task::Upload)?.ok_or_else(busy)?;
    // Check the target again: another restore may just have finished.
    if let Err(target_error) = staging_path(disk, target) {
        if let Err(error) = files::remove_directory(disk, staging) {
            tracing::warn!(%error, "cannot remove the staging directory");
        }
        return Err(target_error);
    }
    Ok(lock)
}

/// Reads the bucket's state, or reconstructs it unless the purpose is a read replica. If the
/// newest versions may have been lost, the cause is returned too.
fn read_or_salvage(
    bucket: &Bucket,
    purpose: Purpose,
    should_continue: ShouldContinue<'_>,
) -> Result<(BucketState, Option<RemoteError>), RemoteError> {
    let url = bucket.url().to_owned();
    let corruption = match BucketState::read(bucket, should_continue) {
        Ok(Some(state)) => return Ok((state, None)),
        Ok(None) => None,
        Err(error @ RemoteError::Corrupt { .. }) => Some(error),
        Err(error) => return Err(error),
    };

    let salvaged = if purpose == Purpose::Replica {
        Ok(None)
    } else {
        salvage(bucket, should_continue)
    };
    match salvaged {
        Ok(Some(Salvaged { state, has_all })) => {
            tracing::warn!(
                url,
                has_all,
                "bucket metadata is lost; reconstructed it from a listing"
            );
            if has_all {
                return Ok((state, None));
            }
            let cause = corruption.unwrap_or_else(|| bucket.corrupt(ROOT_NAME, "it is missing"));
            Ok((state, Some(cause)))
        }
        Err(error @ RemoteError::Interrupted { .. }) => Err(error),
        // The root is absent and the reconstruction has failed, so the prefix may not be empty.
        Err(error) if corruption.is_none() => Err(error),
        // There is no root and no log. Distinguish an empty prefix from a wrong one.
        Ok(None) if corruption.is_none() && purpose == Purpose::Store => {
            // `precedes_root` accepts the objects that may exist before the first root does.
            let other = bucket
                .list(should_continue)?
                .into_iter()
                .find(|object| !precedes_root(&object.name));
            Err(match other {
                // A writer has created the root since it was read.
                Some(object) if object.name == ROOT_NAME => RemoteError::ConcurrentUpload { url },
                Some(object) => RemoteError::NotEmpty {
                    url,
                    object: object.name,
                },
                None => RemoteError::Empty { url },
            })
        }
        // Report the original error, since the credentials may not allow listing.
        salvaged => {
            if let Err(error) = salvaged {
                tracing::debug!(%error, "cannot reconstruct the bucket metadata");
            }
            Err(corruption.unwrap_or(RemoteError::Empty { url }))
        }
    }
}

/// Returns true for the objects that may exist before a prefix gets its first root. A console
/// creates a folder as an object with an empty name.
fn precedes_root(name: &str) -> bool {
    matches!(
        name.split('/').next(),
        Some("" | "lease" | "lock" | "probe")
    )
}

/// The choices for one attempt to assemble a store.
#[derive(Clone, Copy)]
struct Attempt<'a> {
    later: &'a [StoredCheckpoint],
    key: Option<&'a GivenKey>,
    fetch: FetchMode,
    purpose: Purpose,
    /// A checkpoint is lost. Only opening the store shows whether the log can replace it.
    needs_key: bool,
}

/// A store in the staging directory.
struct Assembled {
    version: Version,
    /// The oldest version that the log refers to but the checkpoint lacks, if any.
    oldest_reference: Option<Version>,
}

/// Downloads the last checkpoint of `state` lazily, and the log from there to `end`.
pub(crate) fn download_span(
    bucket: &Arc<Bucket>,
    state: &BucketState,
    directory: &Path,
    end: Version,
    key: Option<&GivenKey>,
    progress: Progress<'_>,
) -> Result<(), RemoteError> {
    let attempt = Attempt {
        later: &[],
        key,
        fetch: FetchMode::OnDemand,
        purpose: Purpose::Store,
        needs_key: false,
    };
    assemble(
        bucket,
        state,
        directory,
        Some(&VersionRef::Version(end)),
        attempt,
        progress,
    )?;
    Ok(())
}

/// Builds a store in the staging directory, reusing intact files.
fn assemble(
    bucket: &Arc<Bucket>,
    state: &BucketState,
    staging: &Path,
    at: Option<&VersionRef>,
    attempt: Attempt<'_>,
    progress: Progress<'_>,
) -> Result<Assembled, RemoteError> {
    let disk = bucket.disk();
    let Attempt {
        later,
        fetch,
        purpose,
        ..
    } = attempt;
    let plan = RestorePlan {
        later,
        ..plan_restore(bucket.url(), state, at)?
    };
    let inline = if plan.with_inline {
        state.root.inline.as_ref()
    } else {
        None
    };
    // A compressed segment is written with its own length, which a download checks.
    let written_slices = plan.slices.iter().map(|stored| LogSlice {
        end: stored.slice.start + stored.length(),
        ..stored.slice
    });
    check_offsets(
        bucket,
        written_slices.chain(inline.map(|(slice, _)| *slice)),
    )?;

    for dir in DIRECTORIES.map(|name| staging.join(name)) {
        files::create_directories(disk, &dir)?;
    }
    remove_left_over(disk, staging, &plan)?;

    // Download the log slices, the manifests and the packs.
    let mut objects: Vec<ObjectFile> = Vec::new();
    for stored in &plan.slices {
        objects.push(ObjectFile::slice(
            stored,
            segment_path(staging, stored.slice.segment),
        ));
    }
    objects.extend(plan.checkpoints().map(|checkpoint| {
        ObjectFile::manifest(checkpoint, manifest_path(staging, checkpoint.version))
    }));
    let packs: BTreeMap<_, _> = plan
        .checkpoints()
        .flat_map(|at| &at.packs)
        .map(|pack| (pack.number, *pack))
        .collect();
    let packs = prepare_packs(
        bucket,
        staging,
        &Vec::from_iter(packs.into_values()),
        &|| progress(0, 0),
    )?;
    let fetches_all = fetch == FetchMode::Now;
    download(bucket, &objects, &packs, fetches_all, progress)?;

    // Write the files that are not objects of their own.
    // A read replica needs `ORIGIN` even without partial packs, because later checkpoints add some.
    if !fetches_all && (purpose == Purpose::Replica || !packs.is_empty()) {
        // Let the restored store use this connection and its credentials in this process.
        origin::remember(bucket);
        origin::write(staging, bucket, purpose)?;
    }
    if let Some((slice, bytes)) = inline {
        let path = segment_path(staging, slice.segment);
        let file = disk.open(&path, Open::Create);
        file.and_then(|file| file.write_all_at(bytes, slice.start))
            .map_err(io(&path, "write"))?;
    }
    if !state.root.key.is_empty() {
        files::write_synced(disk, &staging.join("KEY"), &state.root.key)?;
    }
    if purpose == Purpose::Replica {
        files::write(
            disk,
            &staging.join(BUCKET_GENERATION_FILE),
            state.bucket_generation().as_bytes(),
        )?;
    }

    let Some(time @ (VersionRef::Time(ms) | VersionRef::AtOrBefore(ms))) = at else {
        return finish(bucket, staging, &plan, at, attempt);
    };
    // Only the downloaded log maps a time to a version. Assemble the store again for that version.
    let (search, next_resync) = search_time(bucket.shared_disk(), staging, state, &plan, *ms)?;
    let version = search.finish(disk.now_ms())?;
    if version == Version(0) {
        // The time precedes the first commit, which the caller reports.
        return Ok(Assembled {
            version,
            oldest_reference: None,
        });
    }
    if let (VersionRef::Time(_), Some(resync)) = (time, next_resync) {
        search.refuse_gap(version, resync)?;
    }
    let at = VersionRef::Version(version);
    assemble(bucket, state, staging, Some(&at), attempt, progress)
}

/// Searches the downloaded log for the version at a time. Also returns the next transaction of
/// `main`, if that is a resync.
fn search_time(
    disk: &Arc<dyn Disk>,
    staging: &Path,
    state: &BucketState,
    plan: &RestorePlan<'_>,
    time_ms: i64,
) -> Result<(TimeSearch, Option<Version>), StoreError> {
    let (start_version, start_ms) = match plan.checkpoint {
        Some(checkpoint) => (checkpoint.version, checkpoint.time_ms),
        None => (Version(0), time_ms),
    };
    // The clock may have stepped back at the checkpoint, which only an earlier commit reveals. So
    // begin the search with the last slice that ends before the checkpoint.
    let earlier = state
        .log()
        .filter(|slice| (slice.segment..start_version).contains(&slice.last))
        .last();
    let first_commit = match earlier {
        Some(slice) => (slice.last, slice.time_ms),
        None => (start_version, start_ms),
    };
    let mut search = TimeSearch::new(time_ms, first_commit);
    search.visit(start_version, start_ms);

    let key = ambient_key(staging)?;
    let segments_of_slices = plan.slices.iter().map(|stored| stored.slice.segment);
    let segments: BTreeSet<Version> = segments_of_slices.chain([plan.last]).collect();
    let mut next_on_main = None;
    for segment in segments {
        visit_headers(disk, (staging, key.as_ref()), segment, |header| {
            if header.version > start_version {
                search.visit(header.version, header.time_ms);
            }
            let is_of_main =
                header.branch == BranchId::MAIN && header.kind == Some(EntryKind::Transaction);
            if header.version <= search.found() {
                next_on_main = None;
            } else if is_of_main {
                next_on_main.get_or_insert(*header);
            }
        })?;
    }
    let next_resync = next_on_main.filter(|header| header.is_resync());
    Ok((search, next_resync.map(|header| header.version)))
}

/// Returns the staging directory for a target. Fails unless the target is absent or empty.
fn staging_path(disk: &dyn Disk, target: &Path) -> Result<PathBuf, RemoteError> {
    let bad_target = |reason: &str| StoreError::BadTarget {
        path: target.to_owned(),
        reason: reason.to_owned(),
    };
    let name = target
        .file_name()
        .ok_or_else(|| bad_target("it is not the name of a directory"))?;
    let is_free = match disk.list(target) {
        Ok(names) => names.is_empty(),
        Err(error) => error.kind() == std::io::ErrorKind::NotFound,
    };
    if !is_free {
        return Err(bad_target("it exists and is not an empty directory").into());
    }
    Ok(target.with_file_name(format!(".{}.restore", name.to_string_lossy())))
}

/// Removes the unneeded files of an earlier attempt, which may have had another version or store.
fn remove_left_over(
    disk: &dyn Disk,
    staging: &Path,
    plan: &RestorePlan<'_>,
) -> Result<(), RemoteError> {
    for path in ["HEAD", "KEY"].map(|name| staging.join(name)) {
        files::remove(disk, &path)?;
    }
    // Each segment is cut after its last slice. The root's inline slice is written again later.
    let mut ends = BTreeMap::from([(segment_path(staging, plan.last), 0)]);
    for stored in &plan.slices {
        ends.insert(
            segment_path(staging, stored.slice.segment),
            stored.slice.start + stored.length(),
        );
    }
    let manifest = plan
        .checkpoint
        .map(|checkpoint| manifest_path(staging, checkpoint.version));
    for dir in ["log", "catalog"].map(|name| staging.join(name)) {
        for path in files::list(disk, &dir)? {
            match ends.get(&path) {
                Some(end) => {
                    let file = disk.open(&path, Open::Write).map_err(io(&path, "open"))?;
                    let length = file.stat().map_err(io(&path, "stat"))?.length.min(*end);
                    file.set_length(length).map_err(io(&path, "truncate"))?;
                }
                // The needed manifest stays, and `download` verifies it.
                None if manifest.as_ref() == Some(&path) => (),
                None => files::remove(disk, &path)?,
            }
        }
    }
    Ok(())
}

/// Removes the unneeded packs of an earlier attempt, and returns the packs to download.
fn prepare_packs(
    bucket: &Bucket,
    staging: &Path,
    packs: &[StoredPack],
    should_continue: ShouldContinue<'_>,
) -> Result<Vec<Arc<PartialPack>>, RemoteError> {
    let disk = bucket.disk();
    let dir = staging.join("chunks");
    let origin = staging.join(ORIGIN);
    files::remove(disk, &origin)?;
    for path in files::list(disk, &dir)? {
        // The pattern matches a complete pack, and both files of a partly downloaded one.
        let is_wanted = |name: &str| {
            packs
                .iter()
                .any(|pack| name.starts_with(&format!("{:08x}.", pack.number)))
        };
        if !path
            .file_name()
            .and_then(|name| name.to_str())
            .is_some_and(is_wanted)
        {
            files::remove(disk, &path)?;
        }
    }
    prepare_missing(bucket, staging, packs, should_continue)
}

/// Truncates the log to the requested version, syncs all files, and checks that the store opens.
fn finish(
    bucket: &Arc<Bucket>,
    staging: &Path,
    plan: &RestorePlan<'_>,
    at: Option<&VersionRef>,
    Attempt {
        purpose,
        needs_key,
        key,
        ..
    }: Attempt<'_>,
) -> Result<Assembled, RemoteError> {
    let disk = bucket.disk();
    let version = shorten(
        bucket.shared_disk(),
        (staging, key),
        plan.last,
        |header| match at {
            Some(VersionRef::Version(asked)) => header.version <= *asked,
            _ => true,
        },
    )?;

    for dir in DIRECTORIES.map(|name| staging.join(name)) {
        for path in files::list(disk, &dir)? {
            disk.open(&path, Open::Read)
                .and_then(|file| file.sync_all())
                .map_err(io(&path, "fsync"))?;
        }
        files::sync_directory(disk, &dir)?;
    }
    files::sync_directory(disk, staging)?;

    // An encrypted store can be restored without its key, but then it cannot be checked.
    match open_staged(bucket, staging, purpose) {
        Ok(store) => {
            store.refresh()?;
            let start = store.replication_source().log_start()?;
            // This is the oldest version that the log refers to, and that the checkpoint lacks.
            let reference = store.replication_source().oldest_unpinned_reference();
            // A log that starts at the beginning has every version that it refers to.
            let oldest_reference = if start > Version(0) { reference } else { None };
            Ok(Assembled {
                version,
                oldest_reference,
            })
        }
        Err(StoreError::Log(LogError::KeyMissing { .. } | LogError::WrongKey { .. }))
            if !needs_key =>
        {
            Ok(Assembled {
                version,
                oldest_reference: None,
            })
        }
        Err(error) => Err(error.into()),
    }
}

/// Opens a restored directory with the ambient key, without sharing it with other connections.
fn open_staged(
    bucket: &Arc<Bucket>,
    path: &Path,
    purpose: Purpose,
) -> Result<Arc<Store>, StoreError> {
    let key = ambient_key(path)?;
    Store::open_on_with(
        cache::restored_disk(bucket.clone(), purpose),
        path,
        OpenOptions::default(),
        key.as_ref(),
    )
}

/// Returns the key from the environment, if there is one. `store` is named in the error.
fn ambient_key(store: &Path) -> Result<Option<GivenKey>, StoreError> {
    KeyChoice::Ambient
        .find()
        .map_err(|reason| StoreError::BadKey {
            path: store.to_owned(),
            reason,
        })
}
