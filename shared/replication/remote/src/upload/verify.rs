//! Probes and lists a bucket, and uploads its missing and corrupt objects again from the store.
//! See docs/design/buckets.md#repair.

use std::collections::BTreeMap;
use std::sync::Arc;

use maniac_base::Checksum;
use maniac_log::segment_path;
use maniac_store::{LogSlice, Store, UploadProgress};
use parking_lot::Mutex;

use crate::cache::download::{ObjectFile, manifest_path, pack_path};
use crate::client::bucket::{Bucket, ObjectVersion, ShouldContinue};
use crate::client::content::{Content, ReadAt};
use crate::client::fetch::{Part, Target, fetch};
use crate::client::probe::probe;
use crate::client::salvage::salvage;
use crate::client::seek_table::SeekTable;
use crate::client::state::BucketState;
use crate::error::RemoteError;
use crate::files::checksum_of;
use crate::format::{Encoding, Index, ROOT_NAME, Root};
use crate::upload::histories::{has_history_of, record_diverged};
use crate::upload::lease::check_not_taken;
use crate::upload::local_file::LocalFile;
use crate::upload::local_slice::LocalSlice;
use crate::upload::uploader::Uploader;

/// The interval of the bucket's verification by the wall clock.
pub(crate) const VERIFY_INTERVAL_MS: i64 = 24 * 60 * 60 * 1000;
/// The delay of the verification that follows a repair.
const RECHECK_DELAY_MS: i64 = 60 * 1000;
const VERIFYING: &str = "verifying the bucket";

/// An object that a restore may read, and where the store has its content.
struct DataObject {
    file: ObjectFile,
    /// The object's range of the log, if it is a part of a segment.
    slice: Option<LogSlice>,
}

/// Data objects by name.
type Objects = BTreeMap<String, DataObject>;

/// How a verification checks data objects. It always reads the root and the index.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Depth {
    /// It looks for them in a listing.
    Quick,
    /// It also downloads them, and compares their checksums.
    Full,
}

/// The result of a verification that has left the bucket complete.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Verification {
    /// The number of data objects that were checked.
    pub checked: usize,
    /// The names of the objects that were missing or corrupt.
    pub repaired: Vec<String>,
    /// True if the store lacked the bytes of such an object, and was therefore uploaded as a whole.
    pub reuploaded: bool,
}

/// Probes, verifies and repairs a bucket, and records a success. The caller holds the lock for
/// uploads.
pub(crate) fn verify(
    uploader: &mut Uploader,
    store: &Arc<Store>,
    depth: Depth,
    should_continue: ShouldContinue<'_>,
) -> Result<Verification, RemoteError> {
    let uploads = store.upload_state();
    let mut verified_ms = uploader.bucket().disk().now_ms();
    record_warnings(store, &probe(uploader.bucket(), should_continue)?)?;
    // Also update the status's count of the diverged histories in the bucket's subfolders.
    record_diverged(uploader.bucket(), store.path(), should_continue);
    // A listing cannot show that a known corruption is gone, so download the objects in that case.
    let depth = if uploads.progress()?.corruption.is_some() {
        Depth::Full
    } else {
        depth
    };
    let verification = repair_all(uploader, store, depth, should_continue)?;
    // The cause of a loss, such as a deletion of the whole prefix, may not have ended yet. Record
    // a time that makes the next verification due soon.
    if !verification.repaired.is_empty() {
        verified_ms += RECHECK_DELAY_MS - VERIFY_INTERVAL_MS;
    }
    uploads.set_progress(&UploadProgress {
        corruption: None,
        verified_ms,
        ..uploads.progress()?
    })?;
    Ok(verification)
}

/// Replaces the warnings in the store's status. The caller holds the lock for uploads.
pub(crate) fn record_warnings(store: &Store, warnings: &[String]) -> Result<(), RemoteError> {
    let progress = store.upload_state().progress()?;
    let warning = (!warnings.is_empty()).then(|| warnings.join("; "));
    if progress.warning != warning {
        for warning in warnings {
            tracing::warn!(store = %store.path().display(), "{warning}");
        }
        store.upload_state().set_progress(&UploadProgress {
            warning,
            ..progress
        })?;
    }
    Ok(())
}

/// Checks all objects, and repairs them one by one or else by uploading the whole store.
fn repair_all(
    uploader: &mut Uploader,
    store: &Arc<Store>,
    depth: Depth,
    should_continue: ShouldContinue<'_>,
) -> Result<Verification, RemoteError> {
    let bucket = uploader.bucket().clone();
    let mut result = Verification::default();
    let (state, lost_metadata) = match uploader.read_writable(store, should_continue) {
        Ok(state) => (state, None),
        // The root is missing.
        Err(RemoteError::Empty { .. }) => (
            reconstruct(uploader, store, should_continue)?,
            Some(ROOT_NAME.to_owned()),
        ),
        // The root, the index or a part of the index is unreadable.
        Err(RemoteError::Corrupt { object, .. }) => {
            (reconstruct(uploader, store, should_continue)?, Some(object))
        }
        Err(error) => return Err(error),
    };

    let objects = data_objects(store, &state);
    result.checked = objects.len();
    result.repaired.extend(lost_metadata.clone());
    let irreparable = repair(
        &bucket,
        store,
        &objects,
        depth,
        &mut result.repaired,
        should_continue,
    )?;

    // What cannot be repaired object by object needs an upload of the whole store.
    if let Some(object) = irreparable.or(lost_metadata) {
        // A new upload would discard the retained versions that only the bucket has.
        if !has_history_of(store, &state)? {
            let reason = "this store lacks its contents, and has less history than the bucket. Give --remote or \
                          maniac_remote a new prefix, and keep this one for its older versions";
            return Err(bucket.corrupt(&object, reason));
        }
        uploader.replace_all(store, state, should_continue)?;
        result.reuploaded = true;

        // The upload has skipped the objects that existed, and the lost metadata may have hidden
        // them. Check those too.
        let mut unchecked = data_objects(store, &uploader.read_owned(should_continue)?);
        unchecked.retain(|name, _| !objects.contains_key(name));
        if let Some(object) = repair(
            &bucket,
            store,
            &unchecked,
            depth,
            &mut result.repaired,
            should_continue,
        )? {
            let reason = "the store has replaced its file during the repair. Call maniac_remote_verify() again";
            return Err(bucket.corrupt(&object, reason));
        }
    }
    Ok(result)
}

/// Overwrites the objects that are missing or corrupt, and adds their names to `repaired`. Returns
/// the name of one whose content the store lacks, if there is any.
fn repair(
    bucket: &Arc<Bucket>,
    store: &Store,
    objects: &Objects,
    depth: Depth,
    repaired: &mut Vec<String>,
    should_continue: ShouldContinue<'_>,
) -> Result<Option<String>, RemoteError> {
    let lengths: BTreeMap<_, _> = bucket
        .list(should_continue)?
        .into_iter()
        .map(|object| (object.name, object.bytes))
        .collect();
    if depth == Depth::Full {
        bucket.begin_transfer(objects.values().map(|object| object.file.checked).sum());
    }
    let mut irreparable = None;
    for (name, object) in objects {
        let expected = &object.file;
        let is_whole = match expected.encoding {
            Encoding::Plain => lengths.get(name) == Some(&expected.length),
            // The index does not have the compressed size, so a listing shows only that it exists.
            Encoding::Zstd if depth == Depth::Quick => {
                lengths.get(name).is_some_and(|length| *length > 0)
            }
            Encoding::Zstd => {
                bucket.has_whole(name, expected.length, expected.encoding, should_continue)?
            }
        };
        if !is_whole || (depth == Depth::Full && !is_intact(bucket, expected, should_continue)?) {
            tracing::warn!(
                url = bucket.url(),
                object = name,
                "object is missing or corrupt"
            );
            if !upload_again(bucket, store, expected, object.slice, should_continue)? {
                irreparable = Some(name.clone());
            }
            repaired.push(name.clone());
        }
        if !should_continue() {
            return Err(RemoteError::Interrupted { what: VERIFYING });
        }
    }
    Ok(irreparable)
}

/// Reconstructs a bucket that has lost its root or index. Fails if it is another writer's, or has
/// commits that the store lacks.
fn reconstruct(
    uploader: &Uploader,
    store: &Arc<Store>,
    should_continue: ShouldContinue<'_>,
) -> Result<BucketState, RemoteError> {
    let bucket = uploader.bucket();
    let url = uploader.bucket().url().to_owned();
    let (root, seen) = match bucket.get(ROOT_NAME, should_continue)? {
        Some((bytes, seen)) => (Root::decode(&bytes).ok(), seen),
        None => (None, ObjectVersion::ABSENT),
    };
    if let Some(root) = &root
        && !uploader.may_overwrite(store, root)
    {
        return Err(RemoteError::Fenced {
            url,
            remote_version: root.end.version,
        });
    }
    // Without a root, only the lease shows that another instance has taken over.
    if root.is_none() {
        check_not_taken(bucket, store.path(), should_continue)?;
    }

    // `salvage` rebuilds the state from a listing, and returns `None` if no log is left.
    let mut state = match salvage(bucket, should_continue)? {
        Some(salvaged) => salvaged.state,
        None => BucketState {
            // Neither the store nor the writer is known, and there is no key file.
            root: Root::first(0, 0, Vec::new()),
            index: Index::default(),
            seen: ObjectVersion::ABSENT,
        },
    };
    // The store id is 0 if no index has survived to supply it.
    if ![0, store.id().0].contains(&state.root.store) {
        return Err(RemoteError::AnotherStore { url });
    }
    let remote_version = root.as_ref().unwrap_or(&state.root).end.version;
    // The bucket is ahead of the store, or has another commit under the same version.
    if remote_version > store.refresh()? || state.has_other_time(store)? {
        return Err(RemoteError::Diverged {
            url,
            remote_version,
        });
    }
    // The next root must replace the object that was read above, and continue its numbers.
    state.seen = seen;
    state.root.store = store.id().0;
    state.root.number = root.map_or(0, |root| root.number);
    Ok(state)
}

/// Returns the slices, manifests and packs that a restore may read.
fn data_objects(store: &Store, state: &BucketState) -> Objects {
    let mut objects = Objects::new();
    let mut add = |file: ObjectFile, slice: Option<LogSlice>| {
        objects.insert(file.object.clone(), DataObject { file, slice });
    };
    for stored in state.slices() {
        let file = ObjectFile::slice(stored, segment_path(store.path(), stored.slice.segment));
        // A compressed segment is a whole file, so it is read like a pack and needs no range.
        add(
            file,
            stored.compressed_bytes.is_none().then_some(stored.slice),
        );
    }
    for checkpoint in &state.index.checkpoints {
        let path = manifest_path(store.path(), checkpoint.version);
        add(ObjectFile::manifest(checkpoint, path), None);
        for pack in &checkpoint.packs {
            add(
                ObjectFile::pack(pack, pack_path(store.path(), pack.number)),
                None,
            );
        }
    }
    objects
}

/// Computes the checksum of one part, whose bytes arrive in order.
struct ChecksumTarget {
    bucket: Arc<Bucket>,
    sum: Mutex<Checksum>,
}

impl Target for ChecksumTarget {
    fn put(&self, _: u64, bytes: &[u8]) -> std::io::Result<()> {
        self.sum.lock().with(bytes);
        self.bucket.advance_transfer(bytes.len() as u64);
        Ok(())
    }
}

/// Downloads an object, and returns true if it exists and matches its checksum.
fn is_intact(
    bucket: &Arc<Bucket>,
    expected: &ObjectFile,
    should_continue: ShouldContinue<'_>,
) -> Result<bool, RemoteError> {
    let ObjectFile {
        object,
        length,
        checked,
        checksum,
        encoding,
        ..
    } = expected;
    let to = Arc::new(ChecksumTarget {
        bucket: bucket.clone(),
        sum: Mutex::default(),
    });
    let table = SeekTable::of(*encoding, *length);
    let part = Part {
        object: object.clone(),
        range: 0..*checked,
        table,
        to: to.clone(),
    };
    match fetch(
        bucket,
        VERIFYING,
        vec![part],
        &Arc::default(),
        should_continue,
    ) {
        Err(error) if error.is_loss_of(object) => return Ok(false),
        fetched => fetched?,
    }
    // A manifest ends with its checksum, which the sum above does not cover, so compare that too.
    let has_trailer = checked == length
        || bucket.get_range(object, *checked..*length, should_continue)?
            == checksum.to_le_bytes()[..];
    Ok(has_trailer && to.sum.lock().value() == *checksum)
}

/// Overwrites an object. Returns false if the store no longer has the same bytes.
fn upload_again(
    bucket: &Bucket,
    store: &Store,
    expected: &ObjectFile,
    slice: Option<LogSlice>,
    should_continue: ShouldContinue<'_>,
) -> Result<bool, RemoteError> {
    let overwrite = |read: ReadAt<'_>| -> Result<bool, RemoteError> {
        // The local bytes are unreadable or differ, for example after a key rotation.
        if !checksum_of(expected.checked, read).is_ok_and(|sum| sum == expected.checksum) {
            return Ok(false);
        }
        let content = Content {
            length: expected.length,
            read,
            encoding: expected.encoding,
        };
        bucket.overwrite_file(&expected.object, content, should_continue)?;
        Ok(true)
    };
    // An object that is no log slice is a pack or a manifest, and has a local file of its own.
    let Some(slice) = slice else {
        let Ok(file) = LocalFile::open(store, expected.path.clone()) else {
            return Ok(false);
        };
        return overwrite(&|at, bytes| file.read(at, bytes));
    };
    let Ok(segment) = store.log().shipping().segment(slice.segment) else {
        return Ok(false);
    };
    let Ok(local) = LocalSlice::new(store, segment, slice) else {
        return Ok(false);
    };
    overwrite(&|at, bytes| local.read(at, bytes))
}
