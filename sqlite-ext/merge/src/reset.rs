//! Gives a branch the content of another branch, of a tag, or of its own past.

use maniac_base::{PageSource, Version};
use maniac_connection::{check_is_plain, has_same_pages};
use maniac_history::relations::Point;
use maniac_sqlite_host::{Branch, Connection, edit_draft};
use maniac_store::{RESERVED_PREFIX, Snapshot, VersionRef};

use crate::error::{MergeError, Result};
use crate::identity::ledger::{self, Ledger};
use crate::identity::restoration::Restoration;

/// Resets the branch that `db` has open, and returns its new version. A reset to another branch
/// shares that branch's pages, and is recorded as a merge of it.
///
/// # Errors
/// `BadArgument` if the target is unknown, ambiguous or empty, or is a version that the branch
/// never had. Otherwise `Host`.
pub fn reset(db: &Connection, branch: &Branch, to: &Point) -> Result<Version> {
    let target = resolve(branch, to)?;
    if target.page_count() == 0 {
        return refuse("the database did not exist yet at that point; choose a later one".into());
    }
    let writer = branch.lock(db, &|| !branch.vfs.is_interrupted(db))?;
    let head = writer.head();
    let is_own_past = target.branch() == branch.id;
    if !is_own_past {
        // Fail early if the target's header cannot be parsed.
        check_is_plain(&target)?;
        // The branch has the target's history and content already, so no version is needed.
        if head.includes(&target) && has_same_pages(head, &target)? {
            return Ok(head.version());
        }
    }

    // A reset must also recover a branch with an unreadable schema. If the records cannot be read,
    // it therefore only copies pages.
    let content = with_records(&target, head).unwrap_or_else(|error| {
        tracing::warn!(kind = ?error.kind(), "the reset cannot keep the records of changed ids");
        target.clone()
    });
    if is_own_past {
        Ok(writer.restore(&content)?)
    } else {
        Ok(writer.fast_forward(&content)?)
    }
}

/// Returns `target` with the records that merges need after `head` has been reset to it.
fn with_records(target: &Snapshot, head: &Snapshot) -> Result<Snapshot> {
    let mut content = target.clone();
    if target.branch() == head.branch() {
        content = with_later_records(target, head)?;
    }
    let reset = Restoration {
        head,
        restored: target,
        undone: None,
    };
    let records = reset.records()?;
    if records.is_empty() {
        return Ok(content);
    }
    edit_draft(&content, |db| {
        for key in &records {
            ledger::record(db, key, None)?;
        }
        Ok(())
    })
}

/// Returns `target` with the records of changed ids that `head` has, if other branches need them.
fn with_later_records(target: &Snapshot, head: &Snapshot) -> Result<Snapshot> {
    // A store with one branch has nothing to merge with.
    if head.store().refs().all_branches()?.len() == 1 {
        return Ok(target.clone());
    }
    let later_records = Ledger::open(&[head])?;
    if later_records.count()? == Ledger::open(&[target])?.count()? {
        return Ok(target.clone());
    }
    later_records.added_to(target)
}

/// Returns the snapshot that a branch name, a tag, a version or a time stands for.
fn resolve(branch: &Branch, to: &Point) -> Result<Snapshot> {
    let text = match to {
        Point::Version(version) => return resolve_version(branch, &version.to_string()),
        Point::Text(text) => text,
    };
    if text.starts_with(RESERVED_PREFIX) {
        return refuse(format!("\"{text}\" is reserved for migrations and clones"));
    }
    match Point::named_branch(&branch.store, text)? {
        Some(source) => {
            let (_, snapshot) = branch.store.newest_snapshot(source)?;
            Ok(snapshot)
        }
        None => resolve_version(branch, text),
    }
}

/// Resolves a tag of any branch, or a version or time of this one.
fn resolve_version(branch: &Branch, text: &str) -> Result<Snapshot> {
    let store = &branch.store;
    let at = VersionRef::parse(text)?;
    if let VersionRef::Tag(name) = &at {
        return match store
            .refs()
            .tags()?
            .into_iter()
            .find(|tag| tag.name == *name)
        {
            Some(tag) => Ok(store.snapshot(tag.branch, tag.version)?),
            None => refuse(format!("there is no branch or tag \"{name}\"")),
        };
    }
    match (store.refs().resolve(branch.id, at.clone())?, at) {
        // A version of another branch resolves to this branch's last one before it, which is
        // probably not what the caller means.
        (actual, VersionRef::Version(asked)) if actual != asked => refuse(format!(
            "branch \"{}\" never had version {asked}, and was at version {actual} then; name that version, another \
             branch or a tag",
            store.refs().branch_by_id(branch.id)?.name
        )),
        (actual, _) => Ok(store.snapshot(branch.id, actual)?),
    }
}

fn refuse<T>(reason: String) -> Result<T> {
    Err(MergeError::BadArgument(reason))
}
