//! The request for an undo, and the snapshots that it names.
//!
//! A *resync* is a version for which the store has compared the whole followed file, so it may
//! stand for several transactions.

use maniac_base::{BranchId, Kind, PageSource, Version};
use maniac_history::relations::{self, Rows};
use maniac_sqlite_host::{Branch, Connection};
use maniac_store::{Snapshot, VersionRef};
use serde_json::{Map, Value};

use super::computed::tables_with_formulas;
use crate::error::{MergeError, Result};
use crate::merge::{merge_rows, preview};
use crate::options::Options;
use crate::outcome::Merged;
use crate::planner::Scope;
use crate::sides::Incoming;

/// A revert of versions, or a merge of a branch into a followed file.
pub struct Undo {
    /// The snapshots before and after the reverted versions.
    reverted: Option<[Snapshot; 2]>,
    /// Otherwise, the name of the merged branch.
    merged: String,
    pub(super) options: Options,
}

fn invalid<T>(message: impl Into<String>) -> Result<T> {
    Err(MergeError::BadArgument(message.into()))
}

impl Undo {
    /// Parses the JSON object that `docs/reference/options.md` describes.
    ///
    /// # Errors
    /// `BadArgument` if it is invalid, `Unconfirmed` if it reverts a resync without confirming
    /// that, and `Host` if a version is not retained.
    pub fn parse(branch: &Branch, json: &str) -> Result<Undo> {
        const USAGE: &str =
            r#"the request must be a JSON object such as {"revert": 42} or {"merge": "fix"}"#;
        let Ok(fields) = serde_json::from_str::<Map<String, Value>>(json) else {
            return invalid(USAGE);
        };

        let mut scope = Scope::default();
        let mut checks_foreign_keys = true;
        let mut versions = None;
        let mut merged = None;
        let mut words = None;
        let mut renames = None;
        let text = |value: &Value| {
            value
                .as_str()
                .map_or_else(|| value.to_string(), str::to_owned)
        };
        for (name, value) in fields.iter().filter(|(_, value)| !value.is_null()) {
            match (name.as_str(), value) {
                ("revert", _) => versions = Some(text(value)),
                ("merge", _) => merged = Some(text(value)),
                ("on_conflict", _) => words = Some(text(value)),
                ("table", _) => scope.table = Some(text(value).into()),
                ("key", _) => scope.key = Some(text(value)),
                ("renames", Value::Object(_)) => renames = Some(text(value)),
                ("foreign_keys", Value::Bool(checks)) => checks_foreign_keys = *checks,
                _ => {
                    return invalid(format!(
                        "the request's field \"{name}\" is unknown, or has the wrong type"
                    ));
                }
            }
        }

        let mut options = Options::parse(words.as_deref())?.with_renames(renames.as_deref())?;
        let is_of_file =
            branch.id == BranchId::MAIN && branch.store.followed_file().path()?.is_some();
        // The request must have exactly one of "revert" and "merge".
        if versions.is_some() == merged.is_some() {
            return invalid(USAGE);
        }
        if merged.is_some() && !is_of_file {
            return invalid("this branch follows no file: use maniac_merge");
        }
        if scope.key.is_some() && scope.table.is_none() {
            return invalid("a key needs its table");
        }

        let reverted = match versions {
            Some(versions) => Some(reverted(branch, &versions, &options)?),
            None => None,
        };
        if is_of_file
            && reverted
                .as_ref()
                .is_some_and(|[before, _]| before.page_count() == 0)
        {
            return invalid(
                "reverting the first copy of the file would drop its tables: choose a later version",
            );
        }
        options.ignores_foreign_keys |= !checks_foreign_keys;
        options.scope = Some(Scope {
            is_of_file,
            is_revert: reverted.is_some(),
            is_forced: options.is_forced,
            ignores_foreign_keys: options.ignores_foreign_keys,
            ..scope
        });
        Ok(Undo {
            reverted,
            merged: merged.unwrap_or_default(),
            options,
        })
    }

    /// Applies the undo to the branch that `db` has open as `main`.
    ///
    /// # Errors
    /// Fails as [`crate::merge()`] does.
    pub fn apply_to_branch(&self, db: &Connection, branch: &Branch) -> Result<Merged> {
        merge_rows(db, branch, self.source(), &self.options)
    }

    /// Applies the undo to a private draft of the branch. Also returns the changes that it has made
    /// there, with the columns of `maniac_diff`.
    ///
    /// # Errors
    /// Fails as [`crate::merge()`] does. [`Merged::outcome`] reports conflicts.
    pub fn preview(&self, branch: &Branch) -> Result<(Merged, Rows)> {
        let ours = branch.head()?;
        let (merged, draft) = self.draft(branch, &ours)?;
        // With `None`, all tables are compared.
        Ok((merged, relations::diff(&ours, &draft, None)?))
    }

    /// Applies the undo to a private draft of `ours`, and also returns that draft.
    pub(super) fn draft(&self, branch: &Branch, ours: &Snapshot) -> Result<(Merged, Snapshot)> {
        let outcome = preview(branch.vfs, ours, self.source(), &self.options);
        // SQLite reports corruption if it must remove an index entry that it computes differently.
        if let Err(error) = &outcome
            && error.kind() == Kind::Corrupt
            && let Some(file) = branch.store.followed_file().path()?
            && !tables_with_formulas(ours)?.is_empty()
        {
            let reason = format!(
                "SQLite {}, which this program has, does not find an index entry ({error}). It probably computes an \
                 indexed expression differently from the application's SQLite",
                rusqlite::version()
            );
            return Err(MergeError::UnsafeFile { file, reason });
        }
        outcome
    }

    /// Returns the changes that the undo brings in, as the source of a merge.
    pub(super) fn source(&self) -> Incoming<'_> {
        match &self.reverted {
            Some([before, after]) => Incoming::Revert { before, after },
            None => Incoming::Branch(&self.merged),
        }
    }
}

/// Takes back one transaction, and keeps the later ones.
///
/// # Errors
/// `BadArgument` if the version is not one transaction of the branch, or an error of a merge.
pub fn revert(db: &Connection, branch: &Branch, version: i64, options: &Options) -> Result<Merged> {
    let [before, after] = &reverted(branch, &version.to_string(), options)?;
    let options = Options {
        scope: Some(Scope {
            is_revert: true,
            is_forced: options.is_forced,
            ..Scope::default()
        }),
        ..options.clone()
    };
    merge_rows(db, branch, Incoming::Revert { before, after }, &options)
}

/// Returns the snapshots before and after a version, or the ends of a range.
fn reverted(branch: &Branch, versions: &str, options: &Options) -> Result<[Snapshot; 2]> {
    let Branch { store, id, .. } = branch;
    if let Some((from, to)) = versions.split_once("..") {
        let at = |text| {
            store.snapshot(
                *id,
                store
                    .refs()
                    .resolve(*id, VersionRef::parse(text)?.into_bound())?,
            )
        };
        let before = at(from)?;
        // A range without an end, such as `5..`, reaches the head.
        let after = if to.is_empty() {
            branch.head()?
        } else {
            at(to)?
        };
        if before.version() >= after.version() {
            return invalid(format!(
                "the range {versions} is empty: A..B is the versions after A, up to B"
            ));
        }
        return confirmed([before, after], branch, options);
    }

    // A text that is no number becomes 0, and is refused below.
    let version = Version(versions.parse().unwrap_or(0));
    if version.0 > 0 {
        // The snapshot is an older one if the version belongs to another branch.
        let after = store.snapshot(*id, version)?;
        if after.version() == version {
            let before = store.snapshot(*id, Version(version.0 - 1))?;
            return confirmed([before, after], branch, options);
        }
    }
    invalid(format!(
        "version {versions} is not a transaction of this branch; maniac_log lists them"
    ))
}

/// Returns the two snapshots, unless a resync lies between them that the caller has not confirmed.
fn confirmed(
    [before, after]: [Snapshot; 2],
    branch: &Branch,
    options: &Options,
) -> Result<[Snapshot; 2]> {
    if !options.allows_several {
        for entry in branch
            .store
            .entries(branch.id, before.version())?
            .up_to(after.version())
        {
            let entry = entry?;
            if entry.is_resync {
                return Err(MergeError::Unconfirmed(entry.version));
            }
        }
    }
    Ok([before, after])
}
