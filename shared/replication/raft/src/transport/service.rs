//! The gRPC server of a node. raft.proto documents its methods.
//!
//! Only another node sends the header `SENDER`; local processes and read replicas do not.

use std::convert::Infallible;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::task::{Context, Poll};
use std::time::Duration;

use futures_util::future::{BoxFuture, Either, pending, ready, select};
use futures_util::stream::{self, once, unfold};
use futures_util::{StreamExt, TryStreamExt};
use http::HeaderMap;
use maniac_base::{BranchId, Version};
use maniac_log::{EntryCopy, EntryKind};
use maniac_store::{Store, StoreError};
use openraft::async_runtime::watch::WatchReceiver;
use openraft::storage::Snapshot;
use prost::Message;
use tokio::sync::mpsc;
use tokio::task::spawn_blocking;
use tonic::body::Body;
use tonic::{Request, Response, Status, Streaming};

use super::commit_error::not_a_member;
use super::convert::parse_entry;
use super::feed::Feed;
use super::fragments::{Messages, join, split_all};
use super::leasing::Leasing;
use super::pace::BatchPacer;
use super::peer::unavailable;
use super::proposer::Proposer;
use super::proto::node_server::{self, NodeServer};
use super::proto::{
    AppendRequest, AppendResponse, BucketSetting, ChangeKind, ChangeRequest, CommitProgress,
    CommitRequest, Empty, FeedMessage, FollowRequest, Fragment, HasRequest, HeadRequest,
    HeadResponse, Identity, LeaseRequest, MemberStates, PackList, ProposeRequest, SnapshotPiece,
    Stage, TransferRequest, VoteRequest, VoteResponse,
};
use super::{Config, MAX_MESSAGE, PROTOCOL, Raft, header, snapshot};
use crate::election;
use crate::leader::lease::LeaseGrant;
use crate::node::Node;
use crate::runtime::blocking_if_large;

/// The upper limit on a timeout that a client requests.
const MAX_TIMEOUT: Duration = Duration::from_secs(3600);
/// A term further ahead than this is rejected, because it could exhaust the range of terms.
const MAX_ELECTIONS: u64 = 1 << 32;
/// How many responses of a stream may wait for a slow client.
const QUEUED_RESPONSES: usize = 4;

/// Checks the headers of each request, then passes it to the generated router.
#[derive(Clone)]
pub(crate) struct Service {
    handler: Arc<Handler>,
    router: NodeServer<Handler>,
    /// True for the Unix socket, which only users who may write to the store can reach.
    is_local: bool,
}

/// Applies an operator's change to the running node of a store. It blocks. The flag permits
/// forwarding the change to the leader.
type ApplyChange = fn(&Store, &ChangeRequest, bool) -> Result<(), StoreError>;

struct Handler {
    id: u64,
    cluster: u32,
    /// The expected values of the request headers.
    store_header: String,
    node_header: String,
    cluster_header: String,
    node: Arc<Node>,
    raft: Raft,
    proposer: Arc<Proposer>,
    leasing: Arc<Leasing>,
    pace: Arc<BatchPacer>,
    apply_change: ApplyChange,
    /// Held while a snapshot is being received.
    incoming: tokio::sync::Mutex<()>,
}

impl Service {
    pub(crate) fn new(
        proposer: Arc<Proposer>,
        leasing: Arc<Leasing>,
        pace: Arc<BatchPacer>,
        apply_change: ApplyChange,
    ) -> Service {
        let id = proposer.id;
        let node = proposer.node.clone();
        let raft = proposer.raft.clone();
        let cluster = node.state().cluster;
        let handler = Arc::new(Handler {
            id,
            cluster,
            store_header: format!("{:032x}", node.store.id().0),
            node_header: id.to_string(),
            cluster_header: cluster.to_string(),
            node,
            raft,
            proposer,
            leasing,
            pace,
            apply_change,
            incoming: tokio::sync::Mutex::default(),
        });
        let router = NodeServer::from_arc(handler.clone())
            .max_decoding_message_size(MAX_MESSAGE)
            .max_encoding_message_size(MAX_MESSAGE);
        Service {
            handler,
            router,
            is_local: false,
        }
    }

    /// Returns the service for the Unix socket.
    pub(crate) fn local(self) -> Service {
        Service {
            is_local: true,
            ..self
        }
    }

    /// Checks that a request is addressed to this node, before its body is read.
    fn check_headers(&self, headers: &HeaderMap, method: &str) -> Result<(), Status> {
        let value_of = |name| {
            headers
                .get(name)
                .and_then(|value| value.to_str().ok())
                .unwrap_or("")
        };
        if value_of(header::PROTOCOL) != PROTOCOL {
            let reason = format!(
                "this node speaks protocol {PROTOCOL} of Maniac, not {:?}",
                value_of(header::PROTOCOL)
            );
            return Err(Status::failed_precondition(reason));
        }
        // A client that asks for the node's identity cannot name its store yet.
        if method == "Identify" && value_of(header::STORE).is_empty() {
            return Ok(());
        }
        if value_of(header::STORE) != self.handler.store_header {
            return Err(Status::failed_precondition(
                "this node has another store: check the address",
            ));
        }
        if value_of(header::NODE) != self.handler.node_header {
            return Err(Status::failed_precondition(format!(
                "this is node {}, not {}",
                self.handler.id,
                value_of(header::NODE)
            )));
        }
        // The Unix socket is in the store, so it cannot lead to another cluster.
        if !self.is_local && value_of(header::CLUSTER) != self.handler.cluster_header {
            return Err(Status::failed_precondition(
                "this node belongs to another cluster, which has a copy of the store: check the address",
            ));
        }

        if let Some(sender) = sender(headers)
            && matches!(method, "Propose" | "Lease")
            && self.handler.proposer.is_non_member(sender)
        {
            return Err(not_a_member(sender));
        }
        Ok(())
    }
}

impl tower::Service<http::Request<Body>> for Service {
    type Response = http::Response<Body>;
    type Error = Infallible;
    type Future = BoxFuture<'static, Result<Self::Response, Infallible>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: http::Request<Body>) -> Self::Future {
        let method = request.uri().path().rsplit('/').next().unwrap_or_default();
        let checked = match method {
            "Change" if !self.is_local && sender(request.headers()).is_none() => Err(
                Status::permission_denied("only a node or a local process can change the cluster"),
            ),
            _ => self.check_headers(request.headers(), method),
        };
        if let Err(status) = checked {
            tracing::debug!(method, reason = status.message(), "request rejected");
            return Box::pin(ready(Ok(status.into_http())));
        }

        // These requests from another node mean that a client there waits for replication.
        if request.headers().contains_key(header::SENDER)
            && matches!(method, "Lease" | "Propose" | "Head")
        {
            self.handler.pace.suspend_batching();
        }
        self.router.call(request)
    }
}

/// Returns the id of the node that has sent a request.
fn sender(headers: &HeaderMap) -> Option<u64> {
    headers.get(header::SENDER)?.to_str().ok()?.parse().ok()
}

type Reply<M> = Result<Response<M>, Status>;
type Fragments = Request<Streaming<Fragment>>;
type Sender<M> = mpsc::Sender<Result<M, Status>>;

/// Reads one fragmented message, and streams back what the task started by `spawn` sends.
async fn stream_reply<Q, A>(
    request: Fragments,
    spawn: impl FnOnce(Q, Sender<A>),
) -> Reply<Messages<Fragment>>
where
    Q: Message + Default + 'static,
    A: Message + 'static,
{
    // The request is read to its end, because HTTP/2 resets a stream that is dropped early.
    let message = join(request.into_inner())
        .try_fold(None, |_, message| ready(Ok(Some(message))))
        .await?;
    let message = message.ok_or_else(|| Status::invalid_argument("the request is empty"))?;

    let (sender, mut receiver) = mpsc::channel(QUEUED_RESPONSES);
    spawn(message, sender);
    let responses = stream::poll_fn(move |context| receiver.poll_recv(context));
    Ok(Response::new(split_all(responses.boxed())))
}

/// Returns a callback that reports a stage. A slow client may miss it, but gets the final outcome.
fn notify(
    sender: &Sender<CommitProgress>,
    stage: Stage,
) -> impl Fn(Version) + Send + Sync + 'static {
    let sender = sender.clone();
    move |version| drop(sender.try_send(Ok(CommitProgress::new(version, stage))))
}

/// Validates an entry that a client proposes.
fn proposed(entry: Vec<u8>) -> Result<EntryCopy, Status> {
    let entry = parse_entry(entry)?;
    if entry.header().kind == Some(EntryKind::Membership) {
        return Err(Status::invalid_argument(
            "a membership entry cannot be proposed",
        ));
    }
    Ok(entry)
}

#[tonic::async_trait]
impl node_server::Node for Handler {
    type AppendStream = Messages<Fragment>;
    type ProposeStream = Messages<Fragment>;
    type CommitStream = Messages<Fragment>;
    type LeaseStream = Messages<Fragment>;
    type FollowStream = Messages<Fragment>;

    async fn append(self: Arc<Self>, request: Fragments) -> Reply<Messages<Fragment>> {
        let responses = self.serve_append(join(request.into_inner()));
        Ok(Response::new(split_all(responses)))
    }

    async fn vote(self: Arc<Self>, request: Request<VoteRequest>) -> Reply<VoteResponse> {
        let request = self.check_vote(request.into_inner())?;
        let response = election::vote(&self.raft, request)
            .await
            .map_err(unavailable)?;
        Ok(Response::new(VoteResponse::new(&response)))
    }

    async fn pre_vote(self: Arc<Self>, request: Request<VoteRequest>) -> Reply<VoteResponse> {
        let request = self.check_vote(request.into_inner())?;
        let response = self.raft.pre_vote(request).await.map_err(unavailable)?;
        Ok(Response::new(VoteResponse::new(&response)))
    }

    async fn transfer(self: Arc<Self>, request: Request<TransferRequest>) -> Reply<Empty> {
        let request = request.into_inner().validate()?;
        let response = self
            .raft
            .handle_transfer_leader(request)
            .await
            .map_err(unavailable)?;
        response.map_err(unavailable)?;
        Ok(Response::new(Empty {}))
    }

    async fn packs(self: Arc<Self>, _: Request<Empty>) -> Reply<PackList> {
        let store = self.node.store.clone();
        spawn_blocking(move || snapshot::packs_of(&store))
            .await
            .map(Response::new)
            .map_err(unavailable)
    }

    async fn checkpoint(
        self: Arc<Self>,
        request: Request<Streaming<SnapshotPiece>>,
    ) -> Reply<VoteResponse> {
        let response = self.receive_snapshot(request.into_inner()).await;
        response.map(Response::new).inspect_err(|status| {
            tracing::warn!(error = status.message(), "cannot receive snapshot")
        })
    }

    async fn hold(self: Arc<Self>, _: Request<Empty>) -> Reply<Empty> {
        self.proposer.election_hold.renew();
        Ok(Response::new(Empty {}))
    }

    async fn propose(self: Arc<Self>, request: Fragments) -> Reply<Messages<Fragment>> {
        stream_reply(request, |message, sender| {
            drop(tokio::spawn(self.serve_propose(message, sender)))
        })
        .await
    }

    async fn commit(self: Arc<Self>, request: Fragments) -> Reply<Messages<Fragment>> {
        stream_reply(request, |message, sender| {
            drop(tokio::spawn(self.serve_commit(message, sender)))
        })
        .await
    }

    async fn lease(self: Arc<Self>, request: Fragments) -> Reply<Messages<Fragment>> {
        stream_reply(request, |message, sender| {
            drop(tokio::spawn(self.serve_lease(message, sender)))
        })
        .await
    }

    async fn head(self: Arc<Self>, request: Request<HeadRequest>) -> Reply<HeadResponse> {
        self.proposer
            .head(request.into_inner().into())
            .await
            .map(Response::new)
    }

    async fn leader_head(self: Arc<Self>, request: Request<HeadRequest>) -> Reply<HeadResponse> {
        self.proposer
            .leader_head(request.into_inner().into())
            .await
            .map(Response::new)
    }

    async fn has(self: Arc<Self>, request: Request<HasRequest>) -> Reply<Empty> {
        let HasRequest { branch, version } = request.into_inner();
        self.proposer
            .has_version(BranchId(branch), Version(version))
            .await
            .map(Response::new)
    }

    async fn identify(self: Arc<Self>, _: Request<Empty>) -> Reply<Identity> {
        let key_file = self
            .node
            .store
            .replication_source()
            .key_file()
            .map_err(unavailable)?;
        Ok(Response::new(Identity {
            store: self.node.store.id().0.to_be_bytes().to_vec(),
            node: self.id,
            key_file,
            cluster: self.cluster,
            log_start: self.node.log().start().map_err(unavailable)?.0,
            version: self.node.store.head().0,
        }))
    }

    async fn nodes(self: Arc<Self>, _: Request<Empty>) -> Reply<MemberStates> {
        Ok(Response::new(MemberStates {
            nodes: self.proposer.nodes_with_locks(),
        }))
    }

    async fn change(self: Arc<Self>, request: Request<ChangeRequest>) -> Reply<Empty> {
        let sender = sender(request.metadata().as_ref());
        // A node outside the cluster may only ask for its admission.
        if let Some(id) = sender
            && request.get_ref().kind() != ChangeKind::Admit
            && self.proposer.is_non_member(id)
        {
            return Err(not_a_member(id));
        }
        // A request from another node has been forwarded already.
        let may_forward = sender.is_none();
        let apply = move || (self.apply_change)(&self.node.store, request.get_ref(), may_forward);
        match spawn_blocking(apply).await.map_err(unavailable)? {
            Ok(()) => Ok(Response::new(Empty {})),
            Err(StoreError::BadNode { reason }) => Err(Status::invalid_argument(reason)),
            Err(error) => Err(unavailable(error)),
        }
    }

    async fn bucket(self: Arc<Self>, _: Request<Empty>) -> Reply<BucketSetting> {
        let setting = self
            .node
            .store
            .upload_state()
            .remote_setting()
            .map_err(unavailable)?;
        Ok(Response::new(BucketSetting::from(setting)))
    }

    async fn attend(self: Arc<Self>, _: Request<Empty>) -> Reply<Empty> {
        pending().await
    }

    async fn follow(self: Arc<Self>, request: Fragments) -> Reply<Messages<Fragment>> {
        let spawn = |since: FollowRequest, sender: Sender<FeedMessage>| {
            let feed = Feed {
                node: self.node.clone(),
                sender,
            };
            drop(spawn_blocking(move || feed.run(since)));
        };
        stream_reply(request, spawn).await
    }
}

impl Handler {
    /// Validates a request for a vote or a pre-vote.
    fn check_vote(
        &self,
        request: VoteRequest,
    ) -> Result<openraft::raft::VoteRequest<Config>, Status> {
        let is_transfer = request.transfer;
        let request = request.validate(self.raft.metrics().borrow_watched().current_leader)?;
        self.check_term(request.vote.leader_id.term)?;
        // A transfer is the leader's own wish, so it is not postponed.
        if self.proposer.election_hold.is_active() && !is_transfer {
            return Err(Status::unavailable(
                "the leader is replicating a large entry",
            ));
        }
        Ok(request)
    }

    /// Rejects a term that is implausibly far ahead of this node's.
    fn check_term(&self, term: u64) -> Result<(), Status> {
        if term.saturating_sub(self.raft.metrics().borrow_watched().current_term) > MAX_ELECTIONS {
            Err(Status::invalid_argument(format!(
                "term {term} is too far ahead"
            )))
        } else {
            Ok(())
        }
    }

    /// Answers a leader's requests up to the first invalid one, and interleaves receipts.
    fn serve_append(
        self: &Arc<Self>,
        batches: Messages<AppendRequest>,
    ) -> Messages<AppendResponse> {
        let wants_receipts = Arc::new(AtomicBool::new(false));
        let batches = unfold(
            (batches, self.clone(), wants_receipts.clone()),
            |(mut batches, handler, wants_receipts)| async move {
                // The end of the stream and an error both end the responses.
                let batch = batches.try_next().await.ok()??;
                wants_receipts.store(batch.wants_receipt, Relaxed);
                let log_invalid = |status: &Status| {
                    tracing::warn!(error = status.message(), "invalid append request")
                };
                let batch = batch.validate().inspect_err(log_invalid).ok()?;
                // `check_term` rejects a term that is implausibly far ahead of this node's.
                handler
                    .check_term(batch.vote.leader_id.term)
                    .inspect_err(log_invalid)
                    .ok()?;
                handler.proposer.record_leader_contact();
                Some((batch, (batches, handler, wants_receipts)))
            },
        );

        let responses = self
            .raft
            .stream_append(batches)
            .map(|result| Ok(AppendResponse::new(&result.map_err(unavailable)?)));

        // Report each new end of the log, but only while the leader's last batch asks for that.
        let receipts = unfold(
            self.node.appender.received.subscribe(),
            |mut received| async move {
                received.changed().await.ok()?;
                let at = *received.borrow_and_update();
                Some((at, received))
            },
        );
        let receipts = receipts.filter_map(move |at| {
            ready(if wants_receipts.load(Relaxed) {
                at
            } else {
                None
            })
        });

        // Receipts never end, so mark the end of the responses with `None` and stop there.
        let receipts = receipts.map(|at| Some(Ok(AppendResponse::of_receipt(at))));
        let responses = responses.map(Some).chain(once(ready(None)));
        stream::select(responses, receipts)
            .scan((), |(), next| ready(next))
            .boxed()
    }

    /// Commits a follower's entry. Stops waiting if the follower disconnects.
    async fn serve_propose(
        self: Arc<Self>,
        proposal: ProposeRequest,
        sender: Sender<CommitProgress>,
    ) {
        let decide = async {
            let durability = proposal.level().durability();
            // Commit times come from the leader's clock.
            let time_ms = self
                .node
                .store
                .cluster_node()
                .commit_time(self.node.store.last_time_ms());
            let entry = proposed(proposal.entry)?;
            let entry = blocking_if_large(entry.bytes().len(), move || entry.at_time(time_ms))
                .map_err(unavailable)?;
            let version = self
                .proposer
                .commit_as_leader(entry, durability, notify(&sender, Stage::Acknowledged))
                .await?;
            // Version 0 tells the follower that this node is not the leader.
            Ok(CommitProgress::new(
                version.unwrap_or_default(),
                Stage::Decided,
            ))
        };
        if let Either::Left((decided, _)) = select(pin!(decide), pin!(sender.closed())).await {
            drop(sender.send(decided).await);
        }
    }

    /// Commits a local process's entry and reports its progress.
    async fn serve_commit(self: Arc<Self>, commit: CommitRequest, sender: Sender<CommitProgress>) {
        let decide = async {
            let durability = commit.level().durability();
            let within = Duration::from_millis(commit.timeout_ms);
            let entry = proposed(commit.entry)?;
            let branch = entry.header().branch;
            let _registration = self
                .node
                .appender
                .watchers
                .register(&entry, notify(&sender, Stage::Written));
            let committed = self.proposer.commit(
                entry,
                durability,
                within.min(MAX_TIMEOUT),
                notify(&sender, Stage::Acknowledged),
            );
            match committed.await {
                Ok(version) => Ok(CommitProgress::new(version, Stage::Decided)),
                Err(error) => {
                    // The cached lease may be obsolete, so make the next writer ask the leader.
                    self.leasing.evict(branch);
                    Err(Status::from(error))
                }
            }
        };
        let decided = decide.await;
        // The process may have exited, so ignore a failed send.
        let _ = sender.send(decided).await;
    }

    /// Acquires a lease and holds it until the client closes the stream, or stops answering
    /// heartbeats.
    async fn serve_lease(self: Arc<Self>, request: LeaseRequest, sender: Sender<HeadResponse>) {
        let LeaseRequest {
            branch,
            node,
            timeout_ms,
        } = request;
        let branch = BranchId(branch);
        let timeout = Duration::from_millis(timeout_ms).min(MAX_TIMEOUT);
        // The node's own cache handles contention, so a local process is never notified.
        let local_grant = |lease| LeaseGrant {
            lease,
            written: self.node.store.last_written(),
            contended: Box::pin(pending()),
        };
        // Another node names itself, and asks this one as the leader. A local process names none,
        // and this node acquires the lease on its behalf.
        let granted = match node {
            Some(node) => self.leasing.grant(branch, node, timeout).await,
            None => self
                .leasing
                .acquire(branch, timeout)
                .await
                .map(|lease| lease.map(local_grant)),
        };
        match granted {
            // The wait has timed out, and the stream ends without a response.
            Ok(None) => (),
            Ok(Some(LeaseGrant {
                lease,
                written,
                contended,
            })) => {
                let respond = || drop(sender.try_send(Ok(HeadResponse { version: written.0 })));
                let closed = pin!(sender.closed());
                let lost = pin!(self.leasing.holder_lost(node.unwrap_or(self.id)));
                let held = select(closed, lost);
                // The first response grants the lease. A second one reports that it is contended.
                respond();
                if let Either::Right(((), held)) = select(held, contended).await {
                    respond();
                    held.await;
                }
                drop(lease);
            }
            Err(status) => drop(sender.try_send(Err(status))),
        }
    }

    /// Receives a leader's checkpoint, installs it as a Raft snapshot, and returns this node's
    /// vote.
    async fn receive_snapshot(
        &self,
        mut pieces: Streaming<SnapshotPiece>,
    ) -> Result<VoteResponse, Status> {
        let _guard = self.incoming.lock().await;
        let first = pieces.message().await?.and_then(|piece| piece.header);
        let header = first.ok_or_else(|| Status::invalid_argument("the snapshot has no header"))?;
        let empty = header.empty;
        // `reused` lists the checkpoint's packs that this node has already, which are not sent.
        let reused = header.reused.clone();
        let (vote, meta) = header.validate()?;
        self.check_term(vote.leader_id.term)?;
        let image = if empty {
            // The leader's store has no pages.
            None
        } else {
            Some(snapshot::receive(self.node.store.clone(), reused, pieces).await?)
        };
        let snapshot = Snapshot {
            meta,
            snapshot: image,
        };
        let response = self
            .raft
            .install_full_snapshot(vote, snapshot)
            .await
            .map_err(unavailable)?;
        Ok(VoteResponse::of(&response.vote))
    }
}
