//! The store as Raft's state machine. What is to be applied is in its log already: to apply it is to show it.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use futures_util::{Stream, StreamExt};
use maniac_base::{BranchId, Version};
use maniac_log::{Adopted, BranchNote, EntryCopy, EntryKind, LogPoint, TagNote};
use maniac_store::{Image, StoreError};
use openraft::OptionalSend;
use openraft::async_runtime::AsyncRuntime;
use openraft::entry::RaftEntry;
use openraft::storage::{EntryResponder, RaftSnapshotBuilder, RaftStateMachine, Snapshot, SnapshotMeta};
use openraft::type_config::alias::{SnapshotMetaOf, SnapshotOf, StoredMembershipOf};
use parking_lot::Mutex;

use crate::members;
use crate::node::{Node, take_adopted_membership};
use crate::point::{LogId, log_id, point};
use crate::reader::point_at;
use crate::types::Types;
use crate::worker::run;

/// What is sent to a node that the log is too short for; nothing of a store that has no pages.
pub type Checkpointed = Option<Image>;

type Newest<R> = Arc<Mutex<Option<SnapshotOf<Types<R>, Checkpointed>>>>;

pub struct Machine<R: AsyncRuntime> {
    node: Arc<Node>,
    newest: Newest<R>,
}

impl<R: AsyncRuntime> Machine<R> {
    pub fn new(node: Arc<Node>) -> Machine<R> {
        Machine { node, newest: Newest::<R>::default() }
    }
}

/// The branch and version that a new branch or tag is of.
pub fn referred_by(entry: &EntryCopy) -> Option<(BranchId, Version)> {
    match entry.header().kind? {
        EntryKind::BranchCreated => BranchNote::decode(entry.note()).map(|note| (note.parent, note.fork)),
        EntryKind::Tagged => TagNote::decode(entry.note()).map(|note| (entry.header().branch, note.version)),
        _ => None,
    }
}

/// The newest committed membership.
fn membership<R: AsyncRuntime>(node: &Node) -> io::Result<StoredMembershipOf<Types<R>>> {
    let Some((point, members)) = node.state().membership else { return Ok(StoredMembershipOf::<Types<R>>::default()) };
    let damaged =
        || io::Error::other(format!("{}/RAFT does not say which nodes there are", node.store.path().display()));
    let members = members::decode(&members).ok_or_else(damaged)?;
    Ok(StoredMembershipOf::<Types<R>>::new(Some(log_id::<R>(point)), members))
}

impl<R: AsyncRuntime> RaftStateMachine<Types<R>> for Machine<R> {
    type SnapshotData = Checkpointed;
    type SnapshotBuilder = Builder<R>;

    async fn applied_state(&mut self) -> io::Result<(Option<LogId<R>>, StoredMembershipOf<Types<R>>)> {
        let applied = point_at(&self.node, self.node.log().visible()).map_err(io::Error::other)?;
        Ok((applied.map(log_id::<R>), membership::<R>(&self.node)?))
    }

    async fn apply<S>(&mut self, mut entries: S) -> io::Result<()>
    where
        S: Stream<Item = io::Result<EntryResponder<Types<R>>>> + Unpin + OptionalSend,
    {
        let (mut newest, mut responders, mut referred) = (None, Vec::new(), Vec::new());
        while let Some(next) = entries.next().await {
            let (entry, responder) = next?;
            let at = point::<R>(&entry.log_id());
            if let Some(members) = entry.get_membership() {
                let (members, node, losses) = (members::encode(&members), self.node.clone(), self.node.log().losses());
                run(&*self.node.worker, move || {
                    node.log().durable_to(at.version, losses).map_err(io::Error::other)?;
                    node.change_now(|state| state.membership = Some((at, members)))
                })
                .await?;
            }
            referred.extend(referred_by(&entry.payload.0));
            responders.extend(responder.map(|responder| (at.version, responder)));
            newest = Some(at.version);
        }
        let Some(newest) = newest else { return Ok(()) };
        self.node.log().publish_committed(newest);
        if referred.into_iter().any(|(branch, at)| self.node.store.branch_head(branch).ok() != Some(at)) {
            *self.node.looked_back.lock() = newest;
        }
        self.node.intake.committed(newest);
        for (version, responder) in responders {
            responder.send(version);
        }
        Ok(())
    }

    async fn get_snapshot_builder(&mut self) -> Builder<R> {
        Builder { node: self.node.clone(), newest: self.newest.clone() }
    }

    async fn install_snapshot(&mut self, meta: &SnapshotMetaOf<Types<R>>, image: Checkpointed) -> io::Result<()> {
        let Some(last) = meta.last_log_id.as_ref().map(point::<R>) else { return Ok(()) };
        let membership = meta.last_membership.log_id().as_ref().map(point::<R>);
        let membership = membership.map(|at| (at, members::encode(meta.last_membership.membership())));
        let node = self.node.clone();
        node.intake.give_up();
        let install = move || {
            let _alone = node.checkpoint.lock();
            node.change_now(|state| state.adopted = Some(Adopted { last, membership }))?;
            let image = install(&node, last, image)?;
            node.change_now(take_adopted_membership)?;
            Ok::<_, io::Error>(image)
        };
        let image = R::spawn_blocking(install).await??;
        *self.newest.lock() = Some(Snapshot { meta: meta.clone(), snapshot: image });
        Ok(())
    }

    async fn get_current_snapshot(&mut self) -> io::Result<Option<SnapshotOf<Types<R>, Checkpointed>>> {
        Ok(self.newest.lock().clone())
    }
}

fn install(node: &Node, last: LogPoint, image: Checkpointed) -> io::Result<Checkpointed> {
    if node.log().head().written() >= last.version {
        // All that it has came by the log meanwhile.
        node.log().publish_committed(last.version);
        return Ok(image);
    }
    match &image {
        Some(image) => node.store.adopt(image).map_err(io::Error::other)?,
        None => node.log().begin_behind(last.version).map_err(io::Error::other)?,
    }
    node.store.image().map_err(io::Error::other)
}

/// Makes checkpoints that can be sent.
pub struct Builder<R: AsyncRuntime> {
    node: Arc<Node>,
    newest: Newest<R>,
}

impl<R: AsyncRuntime> RaftSnapshotBuilder<Types<R>> for Builder<R> {
    type SnapshotData = Checkpointed;

    async fn build_snapshot(&mut self) -> io::Result<SnapshotOf<Types<R>, Checkpointed>> {
        let node = self.node.clone();
        let build = move || {
            let _alone = node.checkpoint.lock();
            let last_membership = membership::<R>(&node)?;
            let applied = last_membership.log_id().as_ref().map_or(Version(0), |id| point::<R>(id).version);
            let (version, image) = build(&node, applied).map_err(io::Error::other)?;
            let last_log_id = point_at(&node, version).map_err(io::Error::other)?.map(log_id::<R>);
            Ok::<_, io::Error>(Snapshot { meta: SnapshotMeta { last_log_id, last_membership }, snapshot: image })
        };
        let snapshot = R::spawn_blocking(build).await??;
        *self.newest.lock() = Some(snapshot.clone());
        Ok(snapshot)
    }
}

/// A checkpoint of what is visible now.
pub fn checkpoint(node: &Node) -> Result<(Version, Checkpointed), StoreError> {
    let _alone = node.checkpoint.lock();
    build(node, Version(0))
}

/// A checkpoint of what is committed, and at least of `least`, which is and may not be visible yet.
fn build(node: &Node, least: Version) -> Result<(Version, Checkpointed), StoreError> {
    node.log().publish_committed(least);
    let visible = node.store.refresh()?;
    loop {
        node.store.checkpoint()?;
        let now = node.store.refresh()?;
        if node.store.page_size() == 0 && now >= visible {
            return Ok((now, None));
        }
        if let Some(image) = node.store.image()?.filter(|image| image.version() >= visible) {
            return Ok((image.version(), Some(image)));
        }
        // Another process is at it.
        node.log().disk().sleep(Duration::from_millis(1));
    }
}
