//! What is in a bucket and belongs to nothing there: what an upload had written when its process was killed.

use maniac_disk::Disk;
use maniac_disk::os::Os;

use crate::bucket::GoOn;
use crate::error::RemoteError;
use crate::upload::{GRACE_MS, Uploader};

/// The names that uploads give, with `#` for a hexadecimal digit. Whatever else is below the prefix is somebody else's.
const OURS: [&str; 4] = [
    "log/################/################-################",
    "catalog/################-################.manifest",
    "chunks/########-################.pack",
    "index/################-################",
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
    /// the lock for uploads.
    pub fn collect(&self, dry_run: bool, go_on: GoOn<'_>) -> Result<BucketGarbage, RemoteError> {
        let known = self.own(go_on)?;
        let (referred, old) = (known.referred(), Os.now_ms() - GRACE_MS);
        // Of these it is known since when nothing refers to them.
        let since = |name: &str| known.index.garbage.iter().find(|(_, known)| known == name).map(|(since, _)| *since);
        let mut garbage = BucketGarbage::default();
        for object in self.bucket.list(go_on)? {
            let since = since(&object.name).unwrap_or(object.written_ms);
            if is_ours(&object.name) && !referred.contains(&object.name) && since <= old {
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
