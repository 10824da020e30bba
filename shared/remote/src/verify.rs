//! Finds missing and corrupt objects in a bucket, and uploads them again from the store.

use std::collections::BTreeMap;
use std::sync::Arc;

use maniac_base::{Checksum, Version};
use maniac_log::segment_path;
use maniac_store::{LogPlace, Store};

use crate::bring::{Whole, manifest_path};
use crate::bucket::{Bucket, GoOn, Seen};
use crate::error::RemoteError;
use crate::known::Known;
use crate::local_file::{LocalFile, checksum_of};
use crate::root::{Index, ROOT_NAME, Root};
use crate::salvage::salvage;
use crate::upload::Uploader;

/// The number of bytes that are downloaded by one request.
const RANGE: u64 = 8 << 20;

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

/// Verifies and repairs a bucket. The caller holds the lock for uploads.
pub fn verify(uploader: &mut Uploader, store: &Arc<Store>, go_on: GoOn<'_>) -> Result<Verification, RemoteError> {
    let bucket = uploader.bucket.clone();
    let mut result = Verification::default();
    let (known, lost) = match uploader.writable(store, go_on) {
        Ok(known) => (known, None),
        Err(RemoteError::Empty { .. }) => (remains(uploader, store, go_on)?, Some(ROOT_NAME.to_owned())),
        Err(RemoteError::Damaged { object, .. }) => (remains(uploader, store, go_on)?, Some(object)),
        Err(error) => return Err(error),
    };
    let lengths: BTreeMap<_, _> = bucket.list(go_on)?.into_iter().map(|object| (object.name, object.bytes)).collect();
    let mut irreparable: Vec<String> = lost.into_iter().collect();
    result.repaired.clone_from(&irreparable);
    for (name, expected) in data_objects(store, &known) {
        result.checked += 1;
        if lengths.get(&name) != Some(&expected.length) || !is_intact(&bucket, &expected, go_on)? {
            if !upload_again(&bucket, store, &expected, go_on)? {
                irreparable.push(name.clone());
            }
            result.repaired.push(name);
        }
    }
    if let Some(object) = irreparable.pop() {
        if !has_history_of(store, &known)? {
            let reason = "this store lacks its contents, and has less history than the bucket. Call maniac_remote \
                          with a new prefix, and keep this one for its older versions";
            return Err(RemoteError::Damaged { url: bucket.url().to_owned(), object, reason: reason.into() });
        }
        uploader.replace_all(store, known, go_on)?;
        result.reuploaded = true;
    }
    Ok(result)
}

/// Reconstructs a bucket that has lost its root or index. Fails if it is another writer's, or has
/// commits that the store lacks.
fn remains(uploader: &Uploader, store: &Arc<Store>, go_on: GoOn<'_>) -> Result<Known, RemoteError> {
    let (bucket, url) = (&uploader.bucket, uploader.bucket.url().to_owned());
    let (root, seen) = match bucket.get(ROOT_NAME, go_on)? {
        Some((bytes, seen)) => (Root::decode(&bytes).ok(), seen),
        None => (None, Seen::NOTHING),
    };
    if let Some(root) = root.as_ref().filter(|root| !uploader.may_overwrite(store, root)) {
        return Err(RemoteError::Fenced { url, there: root.end.version });
    }
    let empty = || Known { root: Root::first(0, 0, Vec::new()), index: Index::default(), seen: Seen::NOTHING };
    let mut known = salvage(bucket, go_on)?.map_or_else(empty, |salvaged| salvaged.known);
    if ![0, store.id().0].contains(&known.root.store) {
        return Err(RemoteError::AnotherStore { url });
    }
    let there = root.as_ref().unwrap_or(&known.root).end.version;
    if there > store.refresh()? || known.has_other_time(store)? {
        return Err(RemoteError::Diverged { url, there });
    }
    (known.seen, known.root.store) = (seen, store.id().0);
    known.root.number = root.map_or(0, |root| root.number);
    Ok(known)
}

/// Returns the pieces, manifests and packs that a restore may read, with their local files.
fn data_objects(store: &Store, known: &Known) -> BTreeMap<String, Whole> {
    let mut objects = Vec::new();
    for stored in known.pieces() {
        objects.push(Whole::piece(stored, segment_path(store.path(), stored.piece.segment)));
    }
    for checkpoint in &known.index.checkpoints {
        objects.push(Whole::manifest(checkpoint, manifest_path(store.path(), checkpoint.version)));
        objects.extend(checkpoint.packs.iter().map(|pack| Whole {
            object: pack.name(),
            path: store.pack_path(pack.number),
            at: 0,
            length: pack.length,
            checksum: pack.checksum,
            checked: pack.length,
        }));
    }
    objects.into_iter().map(|object| (object.object.clone(), object)).collect()
}

fn is_intact(bucket: &Bucket, expected: &Whole, go_on: GoOn<'_>) -> Result<bool, RemoteError> {
    let Whole { object, length, checked, checksum, .. } = expected;
    let mut sum = Checksum::default();
    for start in (0..*checked).step_by(RANGE as usize) {
        sum.with(&bucket.get_range(object, start..(start + RANGE).min(*checked), go_on)?);
    }
    // A manifest ends with its checksum.
    let has_trailer =
        checked == length || bucket.get_range(object, *checked..*length, go_on)? == checksum.to_le_bytes()[..];
    Ok(has_trailer && sum.value() == *checksum)
}

/// Overwrites an object. Returns false if the store no longer has the same bytes.
fn upload_again(bucket: &Bucket, store: &Store, expected: &Whole, go_on: GoOn<'_>) -> Result<bool, RemoteError> {
    let Ok(file) = LocalFile::open(store, expected.path.clone()) else { return Ok(false) };
    let read = |at: u64, bytes: &mut [u8]| file.read(expected.at + at, bytes);
    if !checksum_of(expected.checked, &read).is_ok_and(|sum| sum == expected.checksum) {
        return Ok(false);
    }
    bucket.overwrite_file(&expected.object, expected.length, &read, go_on).map(|()| true)
}

/// Returns true if the store has every version of the bucket that the retention covers.
fn has_history_of(store: &Store, known: &Known) -> Result<bool, RemoteError> {
    let start = store.log_start()?.next();
    if known.log().next().is_none_or(|first| start <= first.segment) {
        return Ok(true);
    }
    let anywhere = LogPlace { version: store.head(), segment: Version(u64::MAX), offset: 0 };
    let Some(oldest) = store.oldest_checkpoint(anywhere)? else { return Ok(false) };
    Ok(store.kept_since(&[(oldest.version, oldest.time_ms)])?.is_some())
}
