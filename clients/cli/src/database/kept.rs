//! Names and lists the files and stores that were moved aside instead of being deleted.
//!
//! Each lies beside its original as `NAME.REASON-NUMBER`, such as `app.db.replaced-1`.

use std::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use serde::Serialize;

use super::restore::sync_parent;
use crate::failure::{Result, at_path};

/// The suffixes of a database file and of the files that SQLite keeps beside it.
pub(crate) const FILE_SUFFIXES: [&str; 4] = ["", "-wal", "-shm", "-journal"];

/// Why a file or a store was moved aside.
#[derive(Clone, Copy, PartialEq, Serialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum KeptReason {
    Corrupt,
    Replaced,
}

impl KeptReason {
    pub(crate) fn word(self) -> &'static str {
        match self {
            KeptReason::Corrupt => "corrupt",
            KeptReason::Replaced => "replaced",
        }
    }
}

/// A file or a store that was moved aside.
#[derive(Serialize)]
pub(crate) struct Kept {
    pub path: PathBuf,
    pub reason: KeptReason,
}

/// Returns the first unused name under which `original` can be kept.
pub(crate) fn free_name(original: &Path, reason: KeptReason) -> PathBuf {
    (1..u64::MAX)
        .map(|number| original.with_added_extension(format!("{}-{number}", reason.word())))
        .find(|name| {
            FILE_SUFFIXES
                .iter()
                .all(|suffix| !with_suffix(name, suffix).exists())
        })
        .expect("no directory has that many entries")
}

/// Lists what has been kept of a file or a store.
pub(crate) fn list(original: &Path) -> Vec<Kept> {
    let mut kept = Vec::new();
    for reason in [KeptReason::Corrupt, KeptReason::Replaced] {
        let prefix = format!("{}.{}-", original.display(), reason.word());
        let pattern = format!("{}*[0-9]", glob::Pattern::escape(&prefix));
        // An invalid pattern or an unreadable directory yields no entries.
        let paths = glob::glob(&pattern).into_iter().flatten().flatten();
        kept.extend(paths.map(|path| Kept { path, reason }));
    }
    kept
}

/// Gives a database file and its WAL or journal a second name, which it returns. The caller can
/// then remove the originals, and a crash at no point separates the file from its WAL.
pub(crate) fn keep_file(file: &Path) -> Result<PathBuf> {
    let kept = free_name(file, KeptReason::Replaced);
    for suffix in FILE_SUFFIXES {
        let link = with_suffix(&kept, suffix);
        match fs::hard_link(with_suffix(file, suffix), &link) {
            Ok(()) => {}
            // A database need not have a WAL or a journal.
            Err(error) if error.kind() == ErrorKind::NotFound => {}
            Err(error) => return Err(at_path(&link)(error)),
        }
    }
    sync_parent(&kept).map_err(at_path(&kept))?;
    Ok(kept)
}

pub(crate) fn with_suffix(file: &Path, suffix: &str) -> PathBuf {
    let mut name = file.as_os_str().to_owned();
    name.push(suffix);
    name.into()
}
