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
use maniac_log::{Draft, Durability, EntryCopy, EntryKind, Log, TruncationCount};

use crate::checkpoint::checkpointer::Checkpointer;
use crate::cluster_node::ClusterNode;
use crate::commit::id::{CommitId, PendingCommit};
use crate::commit::request::{AppendRequest, Appended};
use crate::conflict;
use crate::epoch_set::EpochSet;
use crate::error::StoreError;
use crate::store::{Acknowledged, Store};
use crate::tail_reader::{Tail, TailReader};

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
        let (Some(request), true) = (requests.pop(), requests.is_empty()) else {
            let reason =
                "a transaction over several branches can't be committed in a cluster".into();
            return Err(StoreError::Cluster { reason });
        };
        let truncations = self.log.truncations();
        let entry = self.build_entry(request)?;
        let Some(id) = CommitId::of(&entry) else {
            let (Acknowledged::Committed(version) | Acknowledged::Pending(version)) = cluster
                .commit(
                    self.store,
                    &entry,
                    truncations,
                    Durability::Full,
                    &mut |_| false,
                )?;
            return self.epochs.refresh().map(|_| Appended {
                first: version,
                pending: None,
            });
        };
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
                reported == Some(version) && !self.store.is_lost(version, truncations)
            },
        );
        if let Ok(Acknowledged::Pending(version)) = committed {
            self.log.head().set_acknowledged(version);
            Checkpointer::new(self.store).schedule_if_due();
            return Ok(Appended {
                first: version,
                pending: Some(PendingCommit { id, truncations }),
            });
        }
        let found = committed.and_then(|_| {
            let store = self.epochs.refresh().map_or(0, |_| self.store.page_size());
            let asked = entry.header().page_size;
            if store != 0 && store != asked {
                return Err(StoreError::PageSize { store, asked });
            }
            let found = self.resolve_outcome(id, entry.header().term, truncations);
            let found = match (found, reported) {
                (Err(StoreError::HistoryPruned { .. }), Some(reported))
                    if self.is_committed_at(reported, id.branch, truncations) =>
                {
                    Ok(reported)
                }
                (found, _) => found,
            };
            found.map_err(|error| match error.kind() {
                Kind::Stale | Kind::Undecided => error,
                // The lookup failed, but the transaction may have taken effect.
                _ => StoreError::InDoubt {
                    reason: error.to_string(),
                },
            })
        });
        let version = found.map_err(|error| match error {
            StoreError::InDoubt { reason } => {
                tracing::warn!(commit = %id, reason, "the outcome of a commit is unknown");
                id.in_doubt(&reason)
            }
            error => error,
        })?;
        if reported.is_none() {
            appended(version, truncations);
        }
        Checkpointer::new(self.store).schedule_if_due();
        Ok(Appended {
            first: version,
            pending: None,
        })
    }

    /// Checks a request for conflicts and encodes it. The entry gets the term of its base if the
    /// base is not committed yet.
    pub(crate) fn build_entry(&self, request: AppendRequest<'_>) -> Result<EntryCopy, StoreError> {
        self.epochs.refresh()?;
        let tail = if request.is_control {
            Tail::default()
        } else {
            TailReader::new(self.epochs).summary()?
        };
        if let Some((version, truncations)) = request.truncations
            && self.store.is_lost(version, truncations)
        {
            return Err(self.store.lost(version).into());
        }
        let epoch = self.epochs.current();
        let draft = (request.draft)(&epoch.index.read(), &tail)?;
        let term = tail.head(draft.branch).map_or(Term(0), |head| head.term);
        let note = match draft.kind {
            EntryKind::Transaction => {
                let identity = self
                    .log
                    .disk()
                    .random()
                    .map_err(StoreError::io(self.log.path(), "find a random number for"))?;
                let note = [&draft.note[..], &identity.to_le_bytes()].concat();
                Cow::Owned(note)
            }
            _ => draft.note.clone(),
        };
        Ok(Draft {
            note,
            term,
            ..draft
        }
        .copy(ClusterNode::new(self.store).commit_time(self.store.last_time_ms()))?)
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
        let is_over =
            is_lost && ClusterNode::new(self.store).term_of(self.epochs.refresh()?)? > Some(term);
        match ClusterNode::new(self.store).committed_as(id)? {
            Some(version) => Ok(version),
            // No entry of the old leader can follow an entry of a later term.
            None if is_over => Err(self.store.lost(id.base).into()),
            None if is_lost => Err(StoreError::InDoubt {
                reason: "the leader that received it is no longer available".into(),
            }),
            None => {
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
        let is_there = self.epochs.refresh().is_ok_and(|head| head >= version)
            && !self.store.is_lost(version, truncations);
        is_there && self.epochs.current().index.read().branch(branch).is_some()
    }
}
