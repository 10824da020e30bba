//! Chooses how a merge checks foreign keys, and runs the checks that only report violations.

use maniac_sql::Name;
use maniac_sqlite_host::Connection;
use maniac_sqlite_host::private_connection::to_snapshot;
use maniac_store::Snapshot;

use super::foreign_keys::{Violations, invalid_keys};
use super::guard::SettingsGuard;
use super::key_watch::KeyWatch;
use crate::conflict::{Kind, Policy};
use crate::error::Result;
use crate::outcome::Applied;
use crate::planner::MergePlan;
use crate::three_way::Pair;

/// A way to check foreign keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Method {
    Skip,
    /// Resolve the violations, or list them if the policy is `Abort`.
    Resolve,
    /// Check only the changed rows.
    Watch,
    /// Compare all violations before and after the merge.
    Compare,
}

/// What the choice of a [`Method`] depends on.
#[derive(Clone, Copy, Debug)]
struct Conditions {
    is_enforced: bool,
    policy: Policy,
    resolves_constraints: bool,
}

impl Conditions {
    fn method(self) -> Method {
        // A policy can remove a row that others refer to, so under one the keys are checked even if
        // the caller has asked to ignore them.
        if !self.is_enforced && self.policy == Policy::Abort {
            Method::Skip
        } else if self.resolves_constraints {
            Method::Resolve
        } else if self.is_enforced {
            Method::Watch
        } else {
            Method::Compare
        }
    }
}

/// The check of foreign keys during one execution of a plan.
pub(super) struct KeyCheck<'m> {
    db: &'m Connection,
    plan: &'m MergePlan,
    touched: Vec<Name>,
    is_enforced: bool,
    method: Method,
    /// Present with [`Method::Watch`].
    watch: Option<KeyWatch>,
    /// The violations before the merge, for [`Method::Compare`].
    earlier: Violations,
}

impl<'m> KeyCheck<'m> {
    /// Chooses the method for a plan that changes the tables `touched`, and starts to watch them.
    pub(super) fn begin(
        db: &'m Connection,
        plan: &'m MergePlan,
        policy: Policy,
        guard: &SettingsGuard<'_>,
        touched: Vec<Name>,
    ) -> Result<KeyCheck<'m>> {
        let is_enforced = guard.foreign_keys();
        let conditions = Conditions {
            is_enforced,
            policy,
            resolves_constraints: plan.resolves_constraints,
        };
        let mut method = conditions.method();
        if method == Method::Resolve
            && policy == Policy::Abort
            && !invalid_keys(db, &plan.tables, &touched)?.is_empty()
        {
            method = Method::Watch;
        }
        let mut watch = None;
        if method == Method::Watch {
            watch = KeyWatch::begin(db, plan, &touched)?;
            if watch.is_none() {
                method = Method::Compare;
            }
        }
        Ok(KeyCheck {
            db,
            plan,
            touched,
            is_enforced,
            method,
            watch,
            earlier: Violations::default(),
        })
    }

    /// Notes the violations that the merge does not cause. Must be called before any row changes.
    pub(super) fn note_earlier_violations(&mut self) -> Result<()> {
        if self.method == Method::Compare {
            self.earlier = Violations::find(self.db, "main", &self.touched)?;
        }
        Ok(())
    }

    /// Returns true if violations are left to [`Integrity`](super::integrity::Integrity).
    pub(super) fn resolves(&self) -> bool {
        self.method == Method::Resolve
    }

    /// Adds the violations that the merge has caused, and the keys that cannot be checked.
    pub(super) fn finish(self, sides: Pair<&Snapshot>, applied: &mut Applied) -> Result<()> {
        let db = self.db;
        if self.method != Method::Skip {
            applied.unchecked = invalid_keys(db, &self.plan.tables, &self.touched)?;
        }
        // Resolving a row that both sides changed, or a violated constraint, may have removed a row
        // that others refer to.
        let has_lost_rows = applied
            .conflicts
            .iter()
            .any(|conflict| matches!(conflict.kind, Kind::Both | Kind::Constraint));
        if let Some(watch) = self.watch {
            let broken = watch.finish(db)?;
            applied.rolled_back = !broken.is_empty();
            applied.conflicts.extend(broken);
        } else if self.method == Method::Compare && (self.is_enforced || has_lost_rows) {
            // Without enforcement, the result may violate as many foreign keys as either side did.
            let tolerated = || -> Result<usize> {
                let ours = Violations::count(&to_snapshot(sides.ours)?)?;
                let theirs = Violations::count(&to_snapshot(sides.theirs)?)?;
                Ok(ours.max(theirs))
            };
            let earlier = self.earlier.renamed(&self.plan.renamed);
            let broken = Violations::find(db, "main", &self.touched)?.since(&earlier);
            applied.rolled_back =
                !broken.is_empty() && (self.is_enforced || Violations::count(db)? > tolerated()?);
            if applied.rolled_back {
                applied.conflicts.extend(broken);
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::{Conditions, Method, Policy};

    #[test]
    fn keys_are_checked_if_they_are_enforced_or_a_policy_may_remove_rows() {
        for (is_enforced, policy, resolves_constraints, expected) in [
            (false, Policy::Abort, false, Method::Skip),
            (false, Policy::Abort, true, Method::Skip),
            (false, Policy::Ours, false, Method::Compare),
            (false, Policy::Theirs, true, Method::Resolve),
            (true, Policy::Abort, false, Method::Watch),
            (true, Policy::Abort, true, Method::Resolve),
            (true, Policy::Theirs, false, Method::Watch),
            (true, Policy::Ours, true, Method::Resolve),
        ] {
            let conditions = Conditions {
                is_enforced,
                policy,
                resolves_constraints,
            };
            assert_eq!(conditions.method(), expected, "{conditions:?}");
        }
    }
}
