//! Tests that a server implements what uploads need, on a temporary object.
//!
//! A server that ignores the conditions would let two writers overwrite each other's commits.

use maniac_base::Kind;

use crate::client::bucket::{Bucket, ObjectVersion, ShouldContinue};
use crate::error::RemoteError;

const FOLDER: &str = "probe";
const UPGRADE: &str = "Upgrade the server, or use another one";
const SINGLE_WRITER: &str = "Use another server, or set the bucket's option {\"single_writer\": true}. With that option, \
                             two instances that run at once can overwrite each other's commits and corrupt the backup";
const VERSIONED: &str = "the bucket has versioning, so each upload and each renewal of the lease leaves a noncurrent \
                         version. Turn versioning off, or expire those versions with a lifecycle rule";

/// Tests writes, their conditions, range reads and listings. Returns warnings.
///
/// # Errors
/// `BadUrl` if the server lacks one of these features, and `Storage` if a request fails.
pub fn probe(
    bucket: &Bucket,
    should_continue: ShouldContinue<'_>,
) -> Result<Vec<String>, RemoteError> {
    // In a folder, Maniac implements the conditions itself, so there is nothing to test.
    if bucket.folder().is_some() {
        return Ok(Vec::new());
    }
    let name = format!(
        "{FOLDER}/{:016x}",
        bucket.disk().random().unwrap_or_default() as u64
    );
    bucket.put(&name, b"first".to_vec(), should_continue)?;
    let checked = check_requests(bucket, &name, should_continue);
    let deletion = bucket.delete(&name, should_continue);
    let first_version = checked?;

    let mut warnings = Vec::new();
    // The credentials need not allow deletes, so a failed one is only a warning.
    if let Err(error) = deletion {
        warnings.push(format!("expired history will stay in the bucket: {error}"));
    }
    // Google Cloud Storage numbers the generations of an object even if it keeps only one, so an id
    // is no sign of versioning there.
    if first_version.has_id() && !bucket.url().starts_with("gs:") {
        warnings.push(VERSIONED.to_owned());
    }
    Ok(warnings)
}

/// Returns the first version of the object.
/// Fails with `BadUrl` if the server mishandles a request on `name`, which contains "first".
fn check_requests(
    bucket: &Bucket,
    name: &str,
    should_continue: ShouldContinue<'_>,
) -> Result<ObjectVersion, RemoteError> {
    let defect = |defect: &str, remedy: &str| RemoteError::BadUrl {
        url: bucket.url().to_owned(),
        reason: format!("the server {defect}. {remedy}"),
    };
    let read = || {
        let object = bucket.get(name, should_continue)?;
        object.ok_or_else(|| defect("does not return an object that was just written", UPGRADE))
    };
    let remedy = if bucket.has_single_writer() {
        UPGRADE
    } else {
        SINGLE_WRITER
    };
    // Returns true if a write on the condition `seen` was accepted.
    let swaps =
        |seen: &ObjectVersion| match bucket.swap(name, seen, b"second".to_vec(), should_continue) {
            Err(error) if error.kind() == Kind::Input => {
                Err(defect("does not implement conditional writes", remedy))
            }
            swapped => swapped.map(|version| version.is_some()),
        };
    let (_, first) = read()?;

    // If a response is lost, the retry fails its condition although the write has succeeded.
    // A server may also reject a condition once, when it is under load. So try twice, and then
    // look at the content.
    if !swaps(&first)? && !swaps(&first)? && read()?.0 != b"second"[..] {
        return Err(defect("rejects a write whose condition holds", remedy));
    }

    // The object has been replaced, so both conditions must fail now.
    if swaps(&first)? {
        let problem = if bucket.has_single_writer() {
            "has no usable ETags"
        } else {
            "ignores If-Match"
        };
        return Err(defect(problem, remedy));
    }
    if swaps(&ObjectVersion::ABSENT)? {
        return Err(defect("ignores If-None-Match", remedy));
    }

    // These are the bytes 1 to 3 of "second".
    if bucket.get_range(name, 1..4, should_continue)? != b"eco"[..] {
        return Err(defect("returns wrong bytes for a range", UPGRADE));
    }
    let listing = bucket.below(FOLDER).list(should_continue)?;
    if !listing.iter().any(|object| name.ends_with(&object.name)) {
        return Err(defect(
            "does not list an object that was just written",
            UPGRADE,
        ));
    }
    Ok(first)
}

/// Returns true if the prefix has the continuous backup of a store.
///
/// # Errors
/// `Storage` or `Interrupted` if the request fails.
pub fn has_backup(
    bucket: &Bucket,
    should_continue: ShouldContinue<'_>,
) -> Result<bool, RemoteError> {
    Ok(bucket
        .get(crate::format::ROOT_NAME, should_continue)?
        .is_some())
}
