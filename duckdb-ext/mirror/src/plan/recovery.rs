//! Decides how to retry a batch whose transaction has rolled back.
//!
//! Each retry records a new fact or changes the state of a view, so the retries terminate.

use std::collections::{BTreeMap, HashSet};

use maniac_model::error::{Error, ErrorClass};
use maniac_model::source::{Commit, split_at_schema_changes};
use maniac_model::sql::Name;

use crate::state::stopped::StopCause;

/// The tables that must stop, by their source names after the batch.
pub(crate) type FailedMappings = BTreeMap<Name, StopCause>;

#[derive(Debug, PartialEq)]
pub(crate) enum Decision {
    Retry,
    Fail,
}

/// The findings of a batch's failed attempts, which change the next plan.
#[derive(Default)]
pub(crate) struct Recovery {
    changes_schema: bool,
    /// True if the batch has a schema change among several commits. The applier then splits the
    /// batch before it stops a table.
    must_split_first: bool,
    repaired_views: u64,
    /// The attempts that DuckDB has failed for a reason that may be an ALTER statement.
    suspected_alters: u32,
    drifted: HashSet<Name>,
    failed_mappings: FailedMappings,
}

impl Recovery {
    pub(crate) fn new(commits: &[Commit]) -> Recovery {
        let changes_schema = commits.iter().any(|commit| commit.schema.is_some());
        Recovery {
            changes_schema,
            must_split_first: changes_schema && commits.len() > 1,
            ..Recovery::default()
        }
    }

    /// Decides whether to retry after `error`. `find_drifted` returns the batch's tables that
    /// another client has altered or dropped, and is called only if the answer is needed.
    pub(crate) fn decide(
        &mut self,
        error: &Error,
        has_view_failed: bool,
        find_drifted: impl FnOnce() -> HashSet<Name>,
    ) -> Decision {
        if has_view_failed {
            self.repaired_views += 1;
            return Decision::Retry;
        }
        let is_new_finding = match (error, error.stopped_table()) {
            // The mirror has a row that it should not have, so the next attempt reloads that table.
            (Error::DuplicateKey { table, .. }, _) => self.drifted.insert(table.into()),
            // A batch with a schema change among several commits is split before any table stops.
            _ if self.must_split_first => false,
            // The error concerns one table's mapping, so the next attempt stops that table.
            (_, Some(table)) => self
                .failed_mappings
                .insert(table.into(), StopCause::of(error))
                .is_none(),
            // The storage has failed, which says nothing about the plan. The worker repeats it later.
            (Error::Database { class, .. }, _) if is_environmental(*class) => {
                self.find_drift(find_drifted)
            }
            // DuckDB refuses some statements that SQLite allows, such as dropping a column that
            // precedes an indexed one. The affected tables are reloaded instead.
            (Error::Database { .. }, _) if self.changes_schema && !self.is_alter_refused() => {
                self.find_drift(find_drifted);
                self.suspected_alters += 1;
                true
            }
            (Error::Database { .. }, _) => self.find_drift(find_drifted),
            _ => false,
        };
        if is_new_finding {
            Decision::Retry
        } else {
            Decision::Fail
        }
    }

    /// Looks for drifted tables, unless some are known. Returns true if it has found any.
    fn find_drift(&mut self, find_drifted: impl FnOnce() -> HashSet<Name>) -> bool {
        if !self.drifted.is_empty() {
            return false;
        }
        self.drifted = find_drifted();
        !self.drifted.is_empty()
    }

    /// Returns true if DuckDB has refused a statement, so that the applier must reload the tables
    /// with schema changes instead of altering them.
    pub(crate) fn is_alter_refused(&self) -> bool {
        // A lost connection to a lake's catalog can look like any error, but a refusal recurs.
        self.suspected_alters >= 2
    }

    /// Returns true if the mirror table of this source table must be reloaded.
    pub(crate) fn has_drifted(&self, source: &Name) -> bool {
        self.drifted.contains(source)
    }

    /// Returns the tables that must stop.
    pub(crate) fn failed_mappings(&self) -> &FailedMappings {
        &self.failed_mappings
    }

    pub(crate) fn repaired_views(&self) -> u64 {
        self.repaired_views
    }
}

/// Returns true for the errors whose cause is outside the statement.
fn is_environmental(class: ErrorClass) -> bool {
    matches!(
        class,
        ErrorClass::Io | ErrorClass::Interrupt | ErrorClass::OutOfMemory
    )
}

/// Splits a failed batch, so that the commits before the failing one can be applied. Returns no
/// parts if splitting cannot help.
pub(crate) fn split<'c>(
    commits: &'c [Commit],
    error: &Error,
    has_mismatch: impl Fn(&Commit) -> bool,
) -> Vec<&'c [Commit]> {
    let mut parts: Vec<&[Commit]> = match error {
        // These errors do not depend on the commits: another process owns the mirror, its version
        // is unknown, other writers keep winning, or the lake is not ready.
        Error::Fenced(_) | Error::Expired(_) | Error::Starved(_) | Error::LakeBehind(_) => {
            Vec::new()
        }
        _ if error.is_interrupt() => Vec::new(),
        _ if commits.iter().any(|commit| commit.schema.is_some()) => {
            split_at_schema_changes(commits).collect()
        }
        // Apply only the commits before the first one with a mismatch.
        Error::TypeMismatch { .. } => commits.split(has_mismatch).take(1).collect(),
        // The commit on whose row an expression fails is unknown, so try each one alone.
        Error::Transform { .. } => commits.chunks(1).collect(),
        _ => Vec::new(),
    };
    // A part that is the whole batch would only fail again.
    parts.retain(|part| !part.is_empty() && part.len() < commits.len());
    parts
}

#[cfg(test)]
mod tests {
    use super::Decision::{Fail, Retry};
    use super::*;
    use crate::fixtures::{commits, database_error, interrupt_error, mismatch_error, of_class};

    /// Returns the decisions for the same error twice in a row.
    fn twice(recovery: &mut Recovery, error: &Error, drifted: &[&str]) -> [Decision; 2] {
        let drifted = || drifted.iter().map(Name::from).collect();
        [(); 2].map(|()| recovery.decide(error, false, drifted))
    }

    fn mapping_error(table: &str) -> Error {
        Error::Mapping {
            table: table.into(),
            key: String::new(),
            message: String::new(),
        }
    }

    #[test]
    fn a_failed_view_causes_a_retry() {
        let mut recovery = Recovery::new(&commits("r"));
        let decide = |view| recovery.decide(&database_error(), view, HashSet::new);
        assert_eq!([true, false].map(decide), [Retry, Fail]);
        assert_eq!(recovery.repaired_views(), 1);
    }

    #[test]
    fn a_duplicate_key_reloads_its_table_once() {
        let mut recovery = Recovery::new(&commits("rs"));
        let error = Error::DuplicateKey {
            table: "a".into(),
            message: String::new(),
        };

        assert_eq!(twice(&mut recovery, &error, &[]), [Retry, Fail]);
        assert!(recovery.has_drifted(&"a".into()));
        assert!(!recovery.has_drifted(&"b".into()));
    }

    #[test]
    fn each_failing_mapping_stops_its_table() {
        let mut recovery = Recovery::new(&commits("s"));
        assert_eq!(
            twice(&mut recovery, &mapping_error("A"), &[]),
            [Retry, Fail]
        );
        assert_eq!(
            twice(&mut recovery, &mapping_error("b"), &[]),
            [Retry, Fail]
        );
        assert!(recovery.failed_mappings().keys().eq(["a", "b"]));
    }

    #[test]
    fn a_database_error_is_retried_only_if_a_reload_can_help() {
        let run = |batch, drifted: &[&str]| {
            let mut recovery = Recovery::new(&commits(batch));
            (
                twice(&mut recovery, &database_error(), drifted),
                recovery.is_alter_refused(),
            )
        };

        assert_eq!(run("rr", &[]), ([Fail, Fail], false));
        assert_eq!(run("rr", &["a"]), ([Retry, Fail], false));
    }

    #[test]
    fn only_a_recurring_error_of_a_statement_is_a_refused_alter() {
        let mut recovery = Recovery::new(&commits("s"));
        let mut decide = |error| {
            let decision = recovery.decide(&error, false, HashSet::new);
            (decision, recovery.is_alter_refused())
        };

        assert_eq!(decide(of_class(ErrorClass::Io)), (Fail, false));
        assert_eq!(decide(database_error()), (Retry, false));
        assert_eq!(decide(database_error()), (Retry, true));
        assert_eq!(decide(database_error()), (Fail, true));
    }

    #[test]
    fn a_schema_change_is_isolated_before_a_table_is_blamed() {
        let batch = commits("rrsr");
        for error in [database_error(), mapping_error("a")] {
            assert_eq!(
                twice(&mut Recovery::new(&batch), &error, &["a"]),
                [Fail, Fail]
            );
            assert_eq!(
                split(&batch, &error, |_| false),
                [&batch[..2], &batch[2..3], &batch[3..]]
            );
        }
    }

    #[test]
    fn commits_before_a_type_mismatch_are_applied() {
        let batch = commits("rrr");
        let split_at = |version| {
            split(&batch, &mismatch_error(), |commit| {
                commit.version.0 == version
            })
        };

        assert_eq!(split_at(3), [&batch[..2]]);
        assert!(split_at(1).is_empty());
        assert!(split_at(9).is_empty());
    }

    #[test]
    fn fenced_interrupted_and_single_commit_batches_are_not_split() {
        for (batch, error) in [
            ("rs", Error::Fenced(String::new())),
            ("rs", interrupt_error()),
            ("s", database_error()),
        ] {
            assert!(split(&commits(batch), &error, |_| false).is_empty());
        }
    }
}
