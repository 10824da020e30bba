//! Commits on a cluster node: the entry goes to the leader and returns through replication.
//!
//! ```text
//!   entry ──> leader ──> every node's log ──committed──> visible here ──> found by its CommitId
//! ```
//!
//! Only one transaction can take effect on a given base, so proposals are idempotent and can be
//! retried after a lost reply. The branch's next entry after the base reveals the outcome.
//!
//! If the base is not committed yet, the entry carries the term in which the base was written. Only
//! the leader of that term may accept it, because another leader may have a different entry under
//! the base's version.

use std::borrow::Cow;
use std::sync::Arc;

use maniac_base::{BranchId, Kind, Term, Version};
use maniac_log::{Durability, EntryCopy, EntryKind, Log, NewEntry, TruncationCount};

use crate::checkpoint::checkpointer::Checkpointer;
use crate::cluster_node::ClusterNode;
use crate::commit::id::{CommitId, PendingCommit};
use crate::commit::request::{AppendRequest, Appended};
use crate::conflict;
use crate::epoch_set::EpochSet;
use crate::error::StoreError;
use crate::store::{Acknowledged, Store};
use crate::tail_reader::{TailReader, TailSummary};

/// Proposes an entry to the cluster and determines its outcome.
pub(crate) struct ClusterAppender<'a> {
    store: &'a Arc<Store>,
    log: &'a Arc<Log>,
    epochs: &'a EpochSet,
}

impl<'a> ClusterAppender<'a> {
    pub(crate) fn new(store: &'a Arc<Store>) -> Self {
        ClusterAppender {
            store,
            log: store.log(),
            epochs: store.epochs(),
        }
    }

    /// Commits one entry through the leader. For a transaction, success means that it had no
    /// conflict.
    pub(crate) fn append(
        &self,
        durability: Durability,
        mut requests: Vec<AppendRequest<'_>>,
        appended: &mut dyn FnMut(Version, TruncationCount),
    ) -> Result<Appended, StoreError> {
        let cluster = ClusterNode::new(self.store).cluster()?;
        // Exactly one request is allowed, because a change of leader could separate several
        // entries.
        let (Some(request), true) = (requests.pop(), requests.is_empty()) else {
            let reason =
                "a transaction over several branches can't be committed in a cluster".into();
            return Err(StoreError::Cluster { reason });
        };
        let truncations = self.log.truncations();
        let entry = self.build_entry(request)?;

        // An entry without a commit id is a control entry. It always waits for the quorum.
        let Some(id) = CommitId::of(&entry) else {
            // The callback returns false, so that the entry is never acknowledged early.
            let (Acknowledged::Committed(version) | Acknowledged::Pending(version)) = cluster
                .commit(
                    self.store,
                    &entry,
                    truncations,
                    Durability::Full,
                    &mut |_| false,
                )?;
            self.epochs.refresh()?;
            return Ok(Appended {
                first: version,
                pending: None,
            });
        };

        // Propose the transaction, and report its version as soon as it is known to take effect.
        let mut reported = None;
        let committed = cluster.commit(
            self.store,
            &entry,
            truncations,
            durability,
            &mut |version| {
                // If the outcome is not known yet, it is reported after the entry is committed.
                if reported.is_none()
                    && TailReader::new(self.epochs)
                        .will_take_effect(version)
                        .unwrap_or(false)
                {
                    reported = Some(version);
                    appended(version, truncations);
                }
                // True allows the cluster to acknowledge the entry before it is committed.
                reported == Some(version) && !self.store.is_lost(version, truncations)
            },
        );
        // Record the early acknowledgement in `HEAD`, so that local readers wait for this version.
        if let Ok(Acknowledged::Pending(version)) = committed {
            self.log.head().set_acknowledged(version);
            Checkpointer::new(self.store).schedule_if_due();
            return Ok(Appended {
                first: version,
                pending: Some(PendingCommit { id, truncations }),
            });
        }

        let outcome = match committed {
            Ok(_) => self.confirm(&entry, id, reported, truncations),
            Err(error) => Err(error),
        };
        let version = match outcome {
            Ok(version) => version,
            Err(StoreError::InDoubt { reason }) => {
                tracing::warn!(commit = %id, reason, "the outcome of a commit is unknown");
                // The error names the commit's id, by which the application can look up the
                // outcome.
                return Err(id.in_doubt(&reason));
            }
            Err(error) => return Err(error),
        };
        if reported.is_none() {
            appended(version, truncations);
        }
        Checkpointer::new(self.store).schedule_if_due();
        Ok(Appended {
            first: version,
            pending: None,
        })
    }

    /// Returns the version of a transaction whose entry the cluster has committed, or the reason
    /// why it had no effect. `reported` is the version at which it was expected to take effect.
    fn confirm(
        &self,
        entry: &EntryCopy,
        id: CommitId,
        reported: Option<Version>,
        truncations: TruncationCount,
    ) -> Result<Version, StoreError> {
        // An entry with another page size than the store's has no effect.
        let known_size = if self.epochs.refresh().is_ok() {
            Some(self.store.page_size()).filter(|size| *size > 0)
        } else {
            None
        };
        let asked = entry.header().page_size;
        if let Some(store) = known_size
            && store != asked
        {
            return Err(StoreError::PageSize { store, asked });
        }

        let error = match self.resolve_outcome(id, entry.header().term, truncations) {
            Ok(version) => return Ok(version),
            Err(error) => error,
        };
        // The log that would show the outcome is pruned, so rely on the earlier prediction.
        if matches!(error, StoreError::HistoryPruned { .. })
            && let Some(reported) = reported
            && self.is_committed_at(reported, id.branch, truncations)
        {
            return Ok(reported);
        }
        match error.kind() {
            // `Stale` means that the entry has lost a conflict, and `Undecided` is already in
            // doubt.
            Kind::Stale | Kind::Undecided => Err(error),
            // The lookup failed, but the transaction may have taken effect, so it is in doubt.
            _ => Err(StoreError::InDoubt {
                reason: error.to_string(),
            }),
        }
    }

    /// Checks a request for conflicts and encodes it. The entry gets the term of its base if the
    /// base is not committed yet.
    pub(crate) fn build_entry(&self, request: AppendRequest<'_>) -> Result<EntryCopy, StoreError> {
        self.epochs.refresh()?;
        // A control entry is checked against the visible state only.
        let tail = if request.is_control {
            TailSummary::default()
        } else {
            TailReader::new(self.epochs).summary()?
        };
        if let Some((version, truncations)) = request.truncations
            && self.store.is_lost(version, truncations)
        {
            return Err(self.store.lost(version).into());
        }
        let epoch = self.epochs.current();
        let new_entry = (request.build)(&epoch.index.read(), &tail)?;
        // Term 0 means that the base is committed, so any leader may accept the entry.
        let term = tail
            .head(new_entry.branch)
            .map_or(Term(0), |head| head.term);
        // A transaction gets a random identity, by which its outcome can be looked up.
        let note = match new_entry.kind {
            EntryKind::Transaction => {
                let identity = self
                    .log
                    .disk()
                    .random()
                    .map_err(StoreError::io(self.log.path(), "find a random number for"))?;
                let note = [&new_entry.note[..], &identity.to_le_bytes()].concat();
                Cow::Owned(note)
            }
            _ => new_entry.note.clone(),
        };
        let new_entry = NewEntry {
            note,
            term,
            ..new_entry
        };
        let time_ms = ClusterNode::new(self.store).commit_time(self.store.last_time_ms());
        Ok(new_entry.copy(time_ms)?)
    }

    /// Returns the version of a transaction after the cluster has replied, or the reason why it had
    /// no effect. `term` and `truncations` are those of the proposal.
    fn resolve_outcome(
        &self,
        id: CommitId,
        term: Term,
        truncations: TruncationCount,
    ) -> Result<Version, StoreError> {
        // Read these before the search, so that the search covers every entry they account for.
        let is_lost = self.store.is_lost(id.base, truncations);
        let is_term_over =
            is_lost && ClusterNode::new(self.store).term_of(self.epochs.refresh()?)? > Some(term);
        match ClusterNode::new(self.store).committed_as(id)? {
            Some(version) => Ok(version),
            // No entry of the old leader can follow an entry of a later term, so it is lost.
            None if is_term_over => Err(self.store.lost(id.base).into()),
            // The base is gone from this node, but the old leader's entries may still be committed.
            None if is_lost => Err(StoreError::InDoubt {
                reason: "the leader that received it is no longer available".into(),
            }),
            None => {
                // The base is intact and the entry had no effect, so another one must have won.
                let (name, head) = self.epochs.branch_name_and_head(id.branch)?;
                conflict::check(&name, id.base, head)?;
                Err(StoreError::Cluster {
                    reason: "a transaction that was committed is not in the log".into(),
                })
            }
        }
    }

    /// Returns true if an entry that was expected to take effect did so, when its log is already
    /// pruned: the version is visible, it was not replaced, and its branch still exists.
    fn is_committed_at(
        &self,
        version: Version,
        branch: BranchId,
        truncations: TruncationCount,
    ) -> bool {
        // Read the head first: another entry can become visible under a truncated version.
        let is_visible = self.epochs.refresh().is_ok_and(|head| head >= version)
            && !self.store.is_lost(version, truncations);
        is_visible && self.epochs.current().index.read().branch(branch).is_some()
    }
}
