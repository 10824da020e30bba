//! The file `REBUILT`, from which `maniac status` lists what the last rebuild has lost.

use std::fmt::{self, Display};
use std::fs::{self, File};
use std::io::Write;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};
use serde_json::json;

use super::inspection::Inventory;
use crate::failure::{Result, at_path};

const NAME: &str = "REBUILT";

/// The cause and the result of a rebuild.
#[derive(Deserialize, Serialize)]
pub(crate) struct RebuildReport {
    reason: String,
    /// The bucket's version, after which version numbers are used again.
    version: u64,
    /// The new name of the previous store, unless that was missing.
    kept: Option<PathBuf>,
    /// `None` if the previous store could not be read.
    lost: Option<Lost>,
    /// The checksum of the root whose history the store replaces, if it was made from the file
    /// alone.
    #[serde(default)]
    pub replaces_root: Option<String>,
}

#[derive(Deserialize, Serialize)]
struct Lost {
    /// The first and the last version.
    versions: Option<(u64, u64)>,
    branches: Vec<String>,
    tags: Vec<String>,
}

impl RebuildReport {
    /// Compares the inventories of the two stores. `old` is `None` if that could not be read.
    pub(super) fn new(
        reason: String,
        kept: Option<PathBuf>,
        old: Option<&Inventory>,
        new: &Inventory,
        replaces_root: Option<String>,
    ) -> RebuildReport {
        // A branch or a tag counts as lost unless the new store has it at the same version.
        let missing = |old: &[(String, u64)], new: &[(String, u64)]| {
            old.iter()
                .filter(|entry| !new.contains(entry))
                .map(|(name, _)| name.clone())
                .collect()
        };
        let lost = old.map(|old| Lost {
            versions: (old.version > new.version).then_some((new.version + 1, old.version)),
            branches: missing(&old.branches, &new.branches),
            tags: missing(&old.tags, &new.tags),
        });
        RebuildReport {
            reason,
            version: new.version,
            kept,
            lost,
            replaces_root,
        }
    }

    /// Returns `None` if the store has never been rebuilt, or its report is unreadable.
    pub(crate) fn read(store: &Path) -> Option<RebuildReport> {
        serde_json::from_slice(&fs::read(store.join(NAME)).ok()?).ok()
    }

    pub(super) fn write(&self, store: &Path) -> Result {
        let path = store.join(NAME);
        let mut file = File::create(&path).map_err(at_path(&path))?;
        file.write_all(json!(self).to_string().as_bytes())
            .map_err(at_path(&path))?;
        file.sync_all().map_err(at_path(&path))
    }

    fn describe_losses(&self) -> String {
        let Some(lost) = &self.lost else {
            return "any later versions, branches and tags".to_owned();
        };
        let mut losses = Vec::new();
        if let Some((first, last)) = lost.versions {
            losses.push(format!("versions {first} to {last}"));
        }
        for name in &lost.branches {
            losses.push(format!("the head of branch {name}"));
        }
        for name in &lost.tags {
            losses.push(format!("tag {name}"));
        }
        if losses.is_empty() {
            return "nothing".to_owned();
        }
        losses.join(", ")
    }
}

impl Display for RebuildReport {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let reason = &self.reason;
        if self.replaces_root.is_some() {
            write!(
                formatter,
                "from the file alone ({reason}). It replaces the bucket's history, so mirrors and \
                 publishers need a resync. `maniac histories` lists the earlier history, with its \
                 branches and tags"
            )?;
        } else {
            write!(
                formatter,
                "from the file and version {} of the bucket ({reason}). Lost: {}",
                self.version,
                self.describe_losses()
            )?;
        }
        if let Some(kept) = &self.kept {
            write!(
                formatter,
                ". The previous store was moved to {}",
                kept.display()
            )?;
        }
        Ok(())
    }
}
