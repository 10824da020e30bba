//! What is in a bucket and belongs to nothing there: what an upload had written when its process was killed.

use std::collections::BTreeSet;

use maniac_disk::Disk;
use maniac_disk::os::Os;

use crate::bucket::GoOn;
use crate::error::RemoteError;
use crate::upload::{GRACE_MS, Uploader};

/// The names that uploads give, with `#` for a hexadecimal digit. Whatever else is below the prefix is somebody else's.
const OURS: [&str; 6] = [
    "probe/################",
    "log/################/################-################",
    "catalog/################-################.manifest",
    "chunks/########-################.pack",
    "index/################-################",
    "archive/################",
];

fn is_ours(name: &str) -> bool {
    let fits = |(form, byte): (u8, u8)| if form == b'#' { byte.is_ascii_hexdigit() } else { form == byte };
    OURS.iter().any(|form| form.len() == name.len() && form.bytes().zip(name.bytes()).all(fits))
}

/// Objects that nothing refers to.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct BucketGarbage {
    pub bytes: u64,
    pub objects: Vec<String>,
}

impl Uploader {
    /// Lists the bucket, and removes what nothing has referred to for an hour; or only says what that is. The caller holds
    /// the lock for uploads. Fails with `Damaged`, and removes nothing, if a referenced object is missing.
    pub fn collect(&self, dry_run: bool, go_on: GoOn<'_>) -> Result<BucketGarbage, RemoteError> {
        let known = self.own(go_on)?;
        let (referred, old) = (known.referred(), Os.now_ms() - GRACE_MS);
        // Of these it is known since when nothing refers to them.
        let listed: BTreeSet<&str> = known.index.garbage.iter().map(|(_, name)| name.as_str()).collect();
        let due: BTreeSet<&str> = known.garbage_since(old).into_iter().collect();
        let mut garbage = BucketGarbage::default();
        let objects = self.bucket.list(go_on)?;
        let present: BTreeSet<&String> = objects.iter().map(|object| &object.name).collect();
        if let Some(object) = referred.iter().find(|name| !present.contains(name)).cloned() {
            let reason = "it is missing. Call maniac_remote_verify() to upload it again".into();
            return Err(RemoteError::Damaged { url: self.bucket.url().to_owned(), object, reason });
        }
        for object in objects {
            let name = object.name.as_str();
            let is_old = if listed.contains(name) { due.contains(name) } else { object.written_ms <= old };
            if is_ours(name) && !referred.contains(name) && is_old {
                garbage.bytes += object.bytes;
                garbage.objects.push(object.name);
            }
        }
        if !dry_run {
            garbage.objects.iter().try_for_each(|name| self.bucket.delete(name, go_on))?;
        }
        Ok(garbage)
    }
}
