//! The results of changesets and merges, and the advice for their conflicts.

use maniac_base::Version;
use maniac_sqlite_host::Cause;

use crate::conflict::{Conflict, Kind};
use crate::error::{MergeError, Result};
use crate::planner::Renumbered;

/// The result of applying changes.
#[derive(Default)]
pub struct Applied {
    /// The number of changed rows.
    pub rows: u64,
    /// The conflicts, whether resolved or not.
    pub conflicts: Vec<Conflict>,
    /// True if a conflict caused all changes to be rolled back.
    pub rolled_back: bool,
    /// The rows to which a merge has given new ids.
    pub renumbered: Vec<Renumbered>,
    /// The foreign keys that a merge could not check, as `child(columns) REFERENCES parent`.
    pub unchecked: Vec<String>,
    /// The rows of the source that have other ids here.
    pub renumbered_source: Vec<Renumbered>,
}

impl Applied {
    /// Makes an undo fail because it would change nothing, and lists that as its first conflict.
    pub(crate) fn refuse_empty_undo(&mut self) {
        self.conflicts.insert(
            0,
            Conflict::of_undo("the undo would restore nothing".into()),
        );
        self.rolled_back = true;
    }

    /// Returns the number of changed rows.
    ///
    /// # Errors
    /// `Conflicts`, which ends with `advice`, if the changes were rolled back.
    pub fn outcome(&self, advice: &str) -> Result<u64> {
        if !self.rolled_back {
            return Ok(self.rows);
        }
        let message = match self.conflicts.len() {
            1 => format!(
                "1 conflict, nothing changed; SELECT * FROM maniac_conflicts shows it, {advice}"
            ),
            n => format!(
                "{n} conflicts, nothing changed; SELECT * FROM maniac_conflicts lists them, {advice}"
            ),
        };
        Err(MergeError::Conflicts(message))
    }
}

/// The result of a merge.
#[derive(Default)]
pub struct Merged {
    /// The changed rows and the conflicts.
    pub applied: Applied,
    /// If the merge was rolled back, the values of `on_conflict` with which it would succeed.
    /// None are tried for an undo, or if the schema needs what only the caller's connection has.
    pub viable_policies: Option<Vec<&'static str>>,
    /// The version of the newest merge base.
    pub ancestor: Version,
    /// The version that was merged.
    pub source: Version,
    /// True if the branch has taken the source's pages, so that no rows were counted.
    pub is_fast_forward: bool,
    /// True for an undo, and for a merge into a followed file.
    pub is_undo: bool,
}

impl Merged {
    /// Returns the number of changed rows, or `None` after a fast-forward.
    ///
    /// # Errors
    /// `Conflicts` if the merge was rolled back.
    pub fn outcome(&self) -> Result<Option<u64>> {
        let mut advice = if self.is_undo {
            let remedy = self
                .applied
                .conflicts
                .iter()
                .find_map(|conflict| conflict.remedy.as_deref());
            remedy
                .unwrap_or("give rules or a policy in on_conflict, or select a table or a key")
                .to_owned()
        } else {
            advice(&self.applied.conflicts, self.viable_policies.as_deref())
        };
        // `advice` does not include the reasons of conflicts between two changes of a row.
        let explained = self
            .applied
            .conflicts
            .iter()
            .filter(|conflict| conflict.kind == Kind::Both || self.is_undo)
            .find_map(|conflict| conflict.reason.as_ref());
        if let Some(reason) = explained {
            advice += &format!("; {reason}");
        }

        // `Cause::of` classifies SQLite's message, and finds a violated UNIQUE constraint.
        let is_unique = |conflict: &Conflict| {
            conflict
                .reason
                .as_ref()
                .is_some_and(|reason| Cause::of(reason) == Some(Cause::Duplicate))
        };
        if self.applied.conflicts.iter().any(is_unique) {
            advice += "; a row that loses its unique key leaves with its children, unless its table has the rule 'identified by'";
        }

        let rule = self
            .applied
            .conflicts
            .iter()
            .find_map(|conflict| conflict.rules.first());
        if let Some(rule) = rule {
            advice += &format!("; consider the rule {rule}");
        }

        // This fails with the advice if the merge was rolled back.
        let rows = self.applied.outcome(&advice)?;
        Ok((!self.is_fast_forward).then_some(rows))
    }
}

/// Returns advice for the error message. It promises only policies that were tried successfully.
/// `viable_policies` is `None` if none were tried, and empty if both have failed.
fn advice(conflicts: &[Conflict], viable_policies: Option<&[&str]>) -> String {
    let reason = |kind: Kind| {
        let mut of_kind = conflicts.iter().filter(|conflict| conflict.kind == kind);
        of_kind.find_map(|conflict| conflict.reason.as_deref())
    };
    let remedy = conflicts
        .iter()
        .find_map(|conflict| conflict.remedy.as_deref());
    // If no policy is known to help, the reason of such a conflict says what to do.
    if viable_policies.is_none_or(<[_]>::is_empty)
        && let Some(reason) = reason(Kind::VirtualTable).or(reason(Kind::Constraint))
    {
        return match remedy {
            Some(remedy) => format!("{reason}; {remedy}"),
            None => reason.to_owned(),
        };
    }

    let has_orphans = conflicts
        .iter()
        .any(|conflict| conflict.kind == Kind::ForeignKey);

    let which = if conflicts.len() == 1 { "it" } else { "them" };
    let choices = match (viable_policies, remedy) {
        (Some([]) | None, Some(remedy)) => remedy.to_owned(),
        (None, None) => format!("on_conflict 'ours' or 'theirs' may resolve {which}"),
        (Some([]), None) if has_orphans => {
            return "first fix, on one branch, the rows whose parent row would be deleted or replaced".into();
        }
        (Some([]), None) if conflicts.iter().all(|conflict| conflict.kind == Kind::Both) => {
            format!("no policy resolves {which}")
        }
        (Some([]), None) => "change the schema of one branch first".to_owned(),
        (Some([policy]), None) => {
            format!(
                "on_conflict '{policy}' resolves {which}, or change the schema of one branch first"
            )
        }
        (Some(policies), None) => {
            format!("on_conflict '{}' resolves {which}", policies.join("' or '"))
        }
        (Some(policies), Some(remedy)) => {
            format!(
                "{remedy}; or on_conflict '{}' resolves {which} with a loss",
                policies.join("' or '")
            )
        }
    };
    match reason(Kind::Broken)
        .or(reason(Kind::Schema))
        .or(reason(Kind::Counter))
    {
        Some(reason) => format!("{reason}; {choices}"),
        None => choices,
    }
}
