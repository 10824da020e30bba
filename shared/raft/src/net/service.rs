//! A node's answers to the others.

use std::convert::Infallible;
use std::future::Future;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::task::{Context, Poll};
use std::time::Duration;

use futures_util::future::{Either, ready, select};
use futures_util::stream::{self, once, unfold};
use futures_util::{StreamExt, TryStreamExt};
use http::{HeaderMap, Request, Response};
use maniac_base::{BranchId, Version};
use maniac_log::{EntryCopy, EntryKind};
use openraft::async_runtime::watch::WatchReceiver;
use openraft::storage::Snapshot;
use prost::Message;
use tokio::sync::mpsc;
use tokio::task::spawn_blocking;
use tonic::body::Body;
use tonic::server::Grpc;
use tonic::{Status, Streaming};
use tonic_prost::ProstCodec;
use tower::service_fn;

use super::bucket_setting::BucketSetting;
use super::feed::Feed;
use super::fragments::{Fragment, Messages, join, split_all};
use super::messages::{
    Append, Appended, AskHead, AskLease, Ballot, Commit, Decision, Has, Head, Identity, MemberStates, News, Nothing,
    Piece, Proposal, Since, Stage, Transfer, Voted, copy,
};
use super::pace::Pace;
use super::peer::unavailable;
use super::proposer::Proposer;
use super::undecided::left_out;
use super::{MOST_MESSAGE, PROTOCOL, Raft, checkpoint, header, path};
use crate::election;
use crate::node::Node;
use crate::threads::blocking_if_large;

/// No commit waits longer.
const LONGEST: Duration = Duration::from_secs(3600);
/// No node has missed more elections. A term that is further ahead could be the last one there is.
const MOST_ELECTIONS: u64 = 1 << 32;

#[derive(Clone)]
pub struct Service(Arc<Shared>);

struct Shared {
    id: u64,
    cluster: u32,
    node: Arc<Node>,
    raft: Raft,
    proposer: Proposer,
    pace: Arc<Pace>,
    /// One checkpoint comes at a time.
    incoming: tokio::sync::Mutex<()>,
}

impl Service {
    pub fn new(id: u64, node: Arc<Node>, raft: Raft, proposer: Proposer, pace: Arc<Pace>) -> Service {
        let cluster = node.state().cluster;
        Service(Arc::new(Shared { id, cluster, node, raft, proposer, pace, incoming: tokio::sync::Mutex::default() }))
    }
}

impl tower::Service<Request<Body>> for Service {
    type Response = Response<Body>;
    type Error = Infallible;
    type Future = Pin<Box<dyn Future<Output = Result<Response<Body>, Infallible>> + Send>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        let shared = self.0.clone();
        Box::pin(async move { Ok(shared.answer(request).await) })
    }
}

fn grpc<Q, A>() -> Grpc<ProstCodec<A, Q>>
where
    Q: Message + Default + 'static,
    A: Message + Default + 'static,
{
    let grpc = Grpc::new(ProstCodec::default());
    grpc.max_decoding_message_size(MOST_MESSAGE).max_encoding_message_size(MOST_MESSAGE)
}

async fn one<Q, A, F>(request: Request<Body>, answer: impl Fn(Q) -> F) -> Response<Body>
where
    Q: Message + Default + 'static,
    A: Message + Default + 'static,
    F: Future<Output = Result<A, Status>>,
{
    let service = service_fn(|request: tonic::Request<Q>| {
        let answer = answer(request.into_inner());
        async { answer.await.map(tonic::Response::new) }
    });
    grpc::<Q, A>().unary(service, request).await
}

type Sender<A> = mpsc::Sender<Result<A, Status>>;

/// Answers with what somebody sends who was begun.
async fn many<Q, A>(request: Request<Body>, begin: impl Fn(Q, Sender<A>) + Sync) -> Response<Body>
where
    Q: Message + Default + 'static,
    A: Message + Default + 'static,
{
    let begin = &begin;
    let service = service_fn(|request: tonic::Request<Streaming<Fragment>>| async move {
        // The request is read to its end, because HTTP/2 resets a stream that is dropped early.
        let question = join(request.into_inner()).try_fold(None, |_, question| ready(Ok(Some(question)))).await?;
        let (sender, mut answers) = mpsc::channel(4);
        begin(question.ok_or_else(|| Status::invalid_argument("an empty request"))?, sender);
        Ok::<_, Status>(tonic::Response::new(split_all(
            stream::poll_fn(move |context| answers.poll_recv(context)).boxed(),
        )))
    });
    grpc::<Fragment, Fragment>().streaming(service, request).await
}

/// Tells of a stage. Whoever does not listen in time learns the rest.
fn tell(sender: &Sender<Decision>, stage: Stage) -> impl Fn(Version) + Send + Sync + 'static {
    let sender = sender.clone();
    move |version| drop(sender.try_send(Ok(Decision::new(version, stage))))
}

/// An entry that somebody wants to have committed.
fn proposed(entry: Vec<u8>) -> Result<EntryCopy, Status> {
    let entry = copy(entry)?;
    if entry.header().kind == Some(EntryKind::Membership) {
        return Err(Status::invalid_argument("an entry that only a leader makes"));
    }
    Ok(entry)
}

impl Shared {
    /// Whether a request is for this node. Nothing else of it has been read then.
    fn check(&self, headers: &HeaderMap, path: &str) -> Result<(), Status> {
        let said = |name| headers.get(name).and_then(|value| value.to_str().ok()).unwrap_or("");
        if said(header::PROTOCOL) != PROTOCOL {
            let reason = format!("this node speaks protocol {PROTOCOL} of Maniac, not {:?}", said(header::PROTOCOL));
            return Err(Status::failed_precondition(reason));
        }
        if path == path::IDENTIFY && said(header::STORE).is_empty() {
            return Ok(());
        }
        if said(header::STORE) != format!("{:032x}", self.node.log().id().0) {
            return Err(Status::failed_precondition("this node has another store"));
        }
        if said(header::NODE) != self.id.to_string() {
            return Err(Status::failed_precondition(format!("this is node {}, not {}", self.id, said(header::NODE))));
        }
        let Ok(sender) = said(header::SENDER).parse() else { return Ok(()) };
        if said(header::CLUSTER) != self.cluster.to_string() {
            return Err(Status::failed_precondition("this node is of another cluster, which has a copy of the store"));
        }
        if [path::PROPOSE, path::LEASE].contains(&path) && self.proposer.has_left_out(sender) {
            return Err(left_out(sender));
        }
        Ok(())
    }

    async fn answer(self: &Arc<Self>, request: Request<Body>) -> Response<Body> {
        let path = request.uri().path().to_owned();
        if let Err(status) = self.check(request.headers(), &path) {
            return status.into_http();
        }
        let is_of_node = request.headers().contains_key(header::SENDER);
        if is_of_node && [path::LEASE, path::PROPOSE, path::HEAD].contains(&path.as_str()) {
            self.pace.hurry();
        }
        let raft = &self.raft;
        match path.as_str() {
            path::APPEND => {
                let append = service_fn(|batches: tonic::Request<Streaming<Fragment>>| {
                    ready(Ok::<_, Status>(tonic::Response::new(split_all(self.append(join(batches.into_inner()))))))
                });
                grpc::<Fragment, Fragment>().streaming(append, request).await
            }
            path::LEASE => many(request, |asked, sender| drop(tokio::spawn(self.clone().lease(asked, sender)))).await,
            path::NODES => one(request, async |Nothing {}| Ok(MemberStates { nodes: self.proposer.nodes() })).await,
            path::BUCKET => {
                one(request, async |Nothing {}| {
                    self.node.store.remote_setting().map(BucketSetting::from).map_err(unavailable)
                })
                .await
            }
            path::HOLD => {
                self.proposer.election_hold().renew();
                one(request, async |Nothing {}| Ok(Nothing {})).await
            }
            path::HAS => {
                one(request, async |Has { branch, version }| {
                    self.proposer.has(BranchId(branch), Version(version)).await
                })
                .await
            }
            path::PACKS => {
                let packs = async |Nothing {}| {
                    let store = self.node.store.clone();
                    spawn_blocking(move || checkpoint::packs_of(&store)).await.map_err(unavailable)
                };
                one(request, packs).await
            }
            path::VOTE | path::PRE_VOTE => {
                let vote = async |ballot: Ballot| {
                    let ballot = ballot.open()?;
                    self.check_term(ballot.vote.leader_id.term)?;
                    if self.proposer.election_hold().is_active() && !ballot.leadership_transfer {
                        return Err(Status::unavailable("the leader is replicating a large entry"));
                    }
                    let voted = if path == path::VOTE {
                        election::vote(raft, ballot).await
                    } else {
                        raft.pre_vote(ballot).await
                    };
                    Ok(Voted::new(&voted.map_err(unavailable)?))
                };
                one(request, vote).await
            }
            path::TRANSFER => {
                let transfer = async |transfer: Transfer| {
                    let answer = raft.handle_transfer_leader(transfer.open()?).await.map_err(unavailable)?;
                    answer.map(|()| Nothing {}).map_err(unavailable)
                };
                one(request, transfer).await
            }
            path::PROPOSE => {
                many(request, |proposal, sender| drop(tokio::spawn(self.clone().propose(proposal, sender)))).await
            }
            path::HEAD => one(request, async |AskHead { confirmed }| self.proposer.head(confirmed).await).await,
            path::LEADER_HEAD => {
                one(request, async |AskHead { confirmed }| self.proposer.leader_head(confirmed).await).await
            }
            path::COMMIT => {
                let commit = |commit: Commit, sender| drop(tokio::spawn(self.clone().commit(commit, sender)));
                many(request, commit).await
            }
            path::ATTEND => {
                one(request, async |Nothing {}| std::future::pending::<Result<Nothing, Status>>().await).await
            }
            path::FOLLOW => {
                let follow = |since: Since, sender: Sender<News>| {
                    let feed = Feed { node: self.node.clone(), sender };
                    drop(spawn_blocking(move || feed.run(since)));
                };
                many(request, follow).await
            }
            path::IDENTIFY => {
                let identify = async |Nothing {}| {
                    let key_file = self.node.store.key_file().map_err(unavailable)?;
                    Ok(Identity {
                        store: self.node.log().id().0.to_be_bytes().to_vec(),
                        node: self.id,
                        key_file,
                        cluster: self.cluster,
                    })
                };
                one(request, identify).await
            }
            path::CHECKPOINT => {
                let receive = service_fn(async |pieces: tonic::Request<Streaming<Piece>>| {
                    self.receive(pieces.into_inner()).await.map(tonic::Response::new)
                });
                grpc::<Piece, Voted>().client_streaming(receive, request).await
            }
            _ => Status::unimplemented("a node does not know what is asked of it").into_http(),
        }
    }

    fn check_term(&self, term: u64) -> Result<(), Status> {
        match term.saturating_sub(self.raft.metrics().borrow_watched().current_term) > MOST_ELECTIONS {
            true => Err(Status::invalid_argument(format!("term {term} is too far ahead"))),
            false => Ok(()),
        }
    }

    /// Answers a leader's batches, up to the first one that is none. Receipts go in between.
    fn append(self: &Arc<Self>, batches: Messages<Append>) -> Messages<Appended> {
        let wanted = Arc::new(AtomicBool::new(false));
        let batches = unfold((batches, self.clone(), wanted.clone()), |(mut batches, shared, wanted)| async move {
            let batch = batches.try_next().await.ok()??;
            wanted.store(batch.wants_receipt, Relaxed);
            let batch = batch.open().ok()?;
            shared.check_term(batch.vote.leader_id.term).ok()?;
            shared.proposer.note_leader();
            Some((batch, (batches, shared, wanted)))
        });
        let answers = self.raft.stream_append(batches).map(|done| Ok(Appended::new(&done.map_err(unavailable)?)));
        let receipts = unfold(self.node.intake.received.subscribe(), |mut received| async move {
            received.changed().await.ok()?;
            let at = *received.borrow_and_update();
            Some((at, received))
        });
        let receipts = receipts.filter_map(move |at| ready(at.filter(|_| wanted.load(Relaxed))));
        let receipts = receipts.map(|at| Some(Ok(Appended::of_receipt(at))));
        let answers = answers.map(Some).chain(once(ready(None)));
        stream::select(answers, receipts).scan((), |(), next| ready(next)).boxed()
    }

    /// Has an entry of another node committed, for as long as that listens.
    async fn propose(self: Arc<Self>, proposal: Proposal, sender: Sender<Decision>) {
        let decide = async {
            let durability = proposal.level().durability();
            // Only the leader's clock counts.
            let time_ms = self.node.store.commit_time(self.node.store.last_time_ms());
            let entry = proposed(proposal.entry)?;
            let entry = blocking_if_large(entry.bytes().len(), move || entry.at_time(time_ms)).map_err(unavailable)?;
            let version = self.proposer.decide(entry, durability, tell(&sender, Stage::Held)).await?;
            Ok(Decision::new(version.unwrap_or_default(), Stage::Decided))
        };
        if let Either::Left((decided, _)) = select(pin!(decide), pin!(sender.closed())).await {
            drop(sender.send(decided).await);
        }
    }

    /// Has an entry of another process committed, and tells that of its stages.
    async fn commit(self: Arc<Self>, commit: Commit, sender: Sender<Decision>) {
        let decide = async {
            let (durability, within) = (commit.level().durability(), Duration::from_millis(commit.within_ms));
            let entry = proposed(commit.entry)?;
            let _awaited = self.node.intake.written.expect(&entry, tell(&sender, Stage::Written));
            let committed = self.proposer.commit(entry, durability, within.min(LONGEST), tell(&sender, Stage::Held));
            Ok(Decision::new(committed.await?, Stage::Decided))
        };
        let decided = decide.await;
        // That process may have ended.
        let _ = sender.send(decided).await;
    }

    /// Gets a lease, and keeps it until whoever has asked does not listen any more.
    async fn lease(self: Arc<Self>, AskLease { branch, node, patience_ms }: AskLease, sender: Sender<Head>) {
        match self.proposer.lease(BranchId(branch), node, Duration::from_millis(patience_ms).min(LONGEST)).await {
            Ok(None) => (),
            Ok(Some(granted)) => {
                if sender.try_send(Ok(Head { version: granted.written.0 })).is_ok() {
                    sender.closed().await;
                }
                drop(granted.lease);
            }
            Err(status) => drop(sender.try_send(Err(status))),
        }
    }

    async fn receive(&self, mut pieces: Streaming<Piece>) -> Result<Voted, Status> {
        let _alone = self.incoming.lock().await;
        let first = pieces.message().await?.and_then(|piece| piece.about);
        let about = first.ok_or_else(|| Status::invalid_argument("a checkpoint that does not say what it is"))?;
        let (empty, there) = (about.empty, about.there.clone());
        let (vote, meta) = about.open()?;
        self.check_term(vote.leader_id.term)?;
        let image = match empty {
            true => None,
            false => Some(checkpoint::receive(self.node.store.clone(), there, pieces).await?),
        };
        let snapshot = Snapshot { meta, snapshot: image };
        let answer = self.raft.install_full_snapshot(vote, snapshot).await.map_err(unavailable)?;
        Ok(Voted::of(&answer.vote))
    }
}
