//! Implements Raft's state machine. An entry's pages are already in the store's log, so applying it
//! only makes it visible.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use futures_util::{Stream, StreamExt};
use maniac_base::{BranchId, Version};
use maniac_log::{Adopted, BranchNote, EntryCopy, EntryKind, LogPoint, TagNote};
use maniac_store::{CheckpointImage, StoreError};
use openraft::OptionalSend;
use openraft::async_runtime::AsyncRuntime;
use openraft::entry::RaftEntry;
use openraft::storage::{
    EntryResponder, RaftSnapshotBuilder, RaftStateMachine, Snapshot, SnapshotMeta,
};
use openraft::type_config::alias::{SnapshotMetaOf, SnapshotOf, StoredMembershipOf};
use parking_lot::Mutex;

use crate::membership;
use crate::node::{Node, apply_snapshot_membership};
use crate::storage::point::{LogId, log_id, point};
use crate::storage::reader::point_at;
use crate::storage::worker::run;
use crate::types::TypeConfig;

/// The content of a Raft snapshot: a checkpoint, or `None` if the store has no pages.
pub type SnapshotData = Option<CheckpointImage>;

type CurrentSnapshot<R> = Arc<Mutex<Option<SnapshotOf<TypeConfig<R>, SnapshotData>>>>;

/// openraft's state machine for a [`Node`].
pub struct StateMachine<R: AsyncRuntime> {
    node: Arc<Node>,
    newest: CurrentSnapshot<R>,
}

impl<R: AsyncRuntime> StateMachine<R> {
    /// Creates the state machine of a node.
    pub fn new(node: Arc<Node>) -> StateMachine<R> {
        StateMachine {
            node,
            newest: CurrentSnapshot::<R>::default(),
        }
    }
}

/// Returns the branch and version that the entry refers to, if it creates a branch or a tag.
pub(crate) fn referenced_version(entry: &EntryCopy) -> Option<(BranchId, Version)> {
    match entry.header().kind? {
        EntryKind::BranchCreated => {
            BranchNote::decode(entry.note()).map(|note| (note.parent, note.fork))
        }
        EntryKind::Tagged => {
            TagNote::decode(entry.note()).map(|note| (entry.header().branch, note.version))
        }
        // A fast-forward takes its pages from a version of the branch that it merges.
        EntryKind::Transaction if entry.header().fast_forward => {
            maniac_log::TransactionNote::decode(entry.note())?.merged
        }
        _ => None,
    }
}

/// Returns the last committed membership.
fn membership<R: AsyncRuntime>(node: &Node) -> io::Result<StoredMembershipOf<TypeConfig<R>>> {
    let Some((point, members)) = node.state().membership else {
        return Ok(StoredMembershipOf::<TypeConfig<R>>::default());
    };
    let corrupt = || {
        io::Error::other(format!(
            "{}/RAFT contains an invalid membership",
            node.store.path().display()
        ))
    };
    let members = membership::decode(&members).ok_or_else(corrupt)?;
    Ok(StoredMembershipOf::<TypeConfig<R>>::new(
        Some(log_id::<R>(point)),
        members,
    ))
}

impl<R: AsyncRuntime> RaftStateMachine<TypeConfig<R>> for StateMachine<R> {
    type SnapshotData = SnapshotData;
    type SnapshotBuilder = SnapshotBuilder<R>;

    async fn applied_state(
        &mut self,
    ) -> io::Result<(Option<LogId<R>>, StoredMembershipOf<TypeConfig<R>>)> {
        let applied = point_at(&self.node, self.node.store.head()).map_err(io::Error::other)?;
        Ok((applied.map(log_id::<R>), membership::<R>(&self.node)?))
    }

    async fn apply<S>(&mut self, mut entries: S) -> io::Result<()>
    where
        S: Stream<Item = io::Result<EntryResponder<TypeConfig<R>>>> + Unpin + OptionalSend,
    {
        let mut newest = None;
        let mut responders = Vec::new();
        let mut referenced = Vec::new();
        while let Some(next) = entries.next().await {
            let (entry, responder) = next?;
            let at = point::<R>(&entry.log_id());
            if let Some(members) = entry.get_membership() {
                // A saved membership counts as committed after a restart, so sync its entry first.
                let members = membership::encode(&members);
                let node = self.node.clone();
                let truncations = self.node.store.truncations();
                run(&*self.node.worker, move || {
                    node.log()
                        .durable_to(at.version, truncations)
                        .map_err(io::Error::other)?;
                    node.update_state_blocking(|state| state.membership = Some((at, members)))
                })
                .await?;
            }
            // An entry that creates a branch or a tag refers to a version of a branch.
            referenced.extend(referenced_version(&entry.payload.0));
            responders.extend(responder.map(|responder| (at.version, responder)));
            newest = Some(at.version);
        }
        let Some(newest) = newest else { return Ok(()) };

        self.node.log().replica().publish_committed(newest);
        // A snapshot may lack the history behind a branch head. If an entry refers to such history,
        // record that older snapshots are outdated.
        let refers_to_history = referenced
            .into_iter()
            .any(|(branch, at)| self.node.store.branch_head(branch).ok() != Some(at));
        if refers_to_history {
            *self.node.last_history_reference.lock() = newest;
        }

        self.node.appender.committed(newest);
        for (version, responder) in responders {
            responder.send(version);
        }
        Ok(())
    }

    async fn get_snapshot_builder(&mut self) -> SnapshotBuilder<R> {
        SnapshotBuilder {
            node: self.node.clone(),
            newest: self.newest.clone(),
        }
    }

    async fn install_snapshot(
        &mut self,
        meta: &SnapshotMetaOf<TypeConfig<R>>,
        image: SnapshotData,
    ) -> io::Result<()> {
        let Some(last) = meta.last_log_id.as_ref().map(point::<R>) else {
            // A snapshot without any entry has nothing to install.
            return Ok(());
        };
        let membership = meta.last_membership.log_id().as_ref().map(point::<R>);
        let membership =
            membership.map(|at| (at, membership::encode(meta.last_membership.membership())));
        let node = self.node.clone();
        // The snapshot may replace the entries for which writers wait, so those are in doubt.
        node.appender.abandon();
        let install_blocking = move || {
            let _guard = node.checkpoint.lock();
            // Record the snapshot first, so that a restart after a crash can recognize it.
            node.update_state_blocking(|state| state.adopted = Some(Adopted { last, membership }))?;
            let image = install(&node, last, image)?;
            node.update_state_blocking(apply_snapshot_membership)?;
            Ok::<_, io::Error>(image)
        };
        let image = R::spawn_blocking(install_blocking).await??;
        tracing::info!(version = %last.version, "snapshot installed");
        *self.newest.lock() = Some(Snapshot {
            meta: meta.clone(),
            snapshot: image,
        });
        Ok(())
    }

    async fn get_current_snapshot(
        &mut self,
    ) -> io::Result<Option<SnapshotOf<TypeConfig<R>, SnapshotData>>> {
        Ok(self.newest.lock().clone())
    }
}

/// Makes the store reach `last`, and returns the snapshot's content as this node now has it.
fn install(node: &Node, last: LogPoint, image: SnapshotData) -> io::Result<SnapshotData> {
    if node.store.last_written() >= last.version {
        // The log has caught up with the snapshot in the meantime, so only publish its entries.
        node.log().replica().publish_committed(last.version);
        return Ok(image);
    }
    match &image {
        Some(image) => node
            .store
            .replication_target()
            .install(image)
            .map_err(io::Error::other)?,
        // The store has no pages, so only the log's start moves.
        None => node
            .log()
            .replica()
            .reset_after(last.version)
            .map_err(io::Error::other)?,
    }
    node.store
        .replication_source()
        .checkpoint_image()
        .map_err(io::Error::other)
}

/// Builds Raft snapshots by checkpointing the store.
pub struct SnapshotBuilder<R: AsyncRuntime> {
    node: Arc<Node>,
    newest: CurrentSnapshot<R>,
}

impl<R: AsyncRuntime> RaftSnapshotBuilder<TypeConfig<R>> for SnapshotBuilder<R> {
    type SnapshotData = SnapshotData;

    async fn build_snapshot(&mut self) -> io::Result<SnapshotOf<TypeConfig<R>, SnapshotData>> {
        let node = self.node.clone();
        let build_blocking = move || {
            let _guard = node.checkpoint.lock();
            let last_membership = membership::<R>(&node)?;
            // The snapshot must include the entry of the membership that it reports.
            let applied = last_membership
                .log_id()
                .as_ref()
                .map_or(Version(0), |id| point::<R>(id).version);
            let (version, image) = build(&node, applied).map_err(io::Error::other)?;
            tracing::info!(%version, "snapshot built");
            let last_log_id = point_at(&node, version)
                .map_err(io::Error::other)?
                .map(log_id::<R>);
            Ok::<_, io::Error>(Snapshot {
                meta: SnapshotMeta {
                    last_log_id,
                    last_membership,
                },
                snapshot: image,
            })
        };
        let snapshot = R::spawn_blocking(build_blocking).await??;
        *self.newest.lock() = Some(snapshot.clone());
        Ok(snapshot)
    }
}

/// Returns a checkpoint that includes the currently visible version.
pub(crate) fn checkpoint(node: &Node) -> Result<(Version, SnapshotData), StoreError> {
    let _guard = node.checkpoint.lock();
    build(node, Version(0))
}

/// Returns a checkpoint that includes the visible version and `min_version`, which must be
/// committed.
fn build(node: &Node, min_version: Version) -> Result<(Version, SnapshotData), StoreError> {
    node.log().replica().publish_committed(min_version);
    let visible = node.store.refresh()?;
    loop {
        node.store.checkpointer().run()?;
        let head = node.store.refresh()?;
        // A store without pages has no checkpoint, so its snapshot is empty.
        if node.store.page_size() == 0 && head >= visible {
            return Ok((head, None));
        }
        if let Some(image) = node.store.replication_source().checkpoint_image()?
            && image.version() >= visible
        {
            return Ok((image.version(), Some(image)));
        }
        // Another process is writing a checkpoint, so wait for it and try again.
        node.store.disk().sleep(Duration::from_millis(1));
    }
}
