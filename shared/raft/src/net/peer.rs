//! The way to another node.

use std::path::Path;
use std::time::Duration;

use futures_util::{Stream, StreamExt, TryStreamExt};
use http::uri::PathAndQuery;
use maniac_base::{BranchId, Version};
use maniac_log::{Durability, EntryCopy, StoreId};
use prost::Message;
use tokio::time::error::Elapsed;
use tonic::client::Grpc;
use tonic::transport::{Channel, ClientTlsConfig, Endpoint};
use tonic::{Request, Status};
use tonic_prost::ProstCodec;

use super::fragments::{Messages, join, split};
use super::lease::Granted;
use super::messages::{
    AskHead, AskLease, Commit, Decision, Head, Identity, Level, MemberState, MemberStates, News, Nothing, Proposal,
    Since, Stage,
};
use super::undecided::Undecided;
use super::{MOST_MESSAGE, PING, PROTOCOL, SILENCE, header, path};
use crate::config::is_local;
use crate::threads::blocking_if_large;

const CONNECT: Duration = Duration::from_secs(1);

/// How other nodes of a store are reached.
#[derive(Clone)]
pub struct Peers {
    pub store: StoreId,
    /// The cluster and the id of the node that reaches them.
    pub cluster: u32,
    pub sender: u64,
    pub tls: Option<ClientTlsConfig>,
}

/// One that is connected when it is first needed, and again after it was gone.
#[derive(Clone)]
pub struct Peer {
    channel: Channel,
    /// What each request says first.
    headers: Vec<(&'static str, String)>,
}

fn channel(address: &str, tls: Option<&ClientTlsConfig>) -> Result<Channel, Status> {
    let refused = |error: tonic::transport::Error| Status::invalid_argument(format!("{address}: {}", chain(&error)));
    if tls.is_none() && !is_local(address) {
        return Err(Status::invalid_argument(format!(
            "{address} is not on this machine, and this node has no certificate"
        )));
    }
    let scheme = if tls.is_some() { "https" } else { "http" };
    let endpoint = Endpoint::from_shared(format!("{scheme}://{address}")).map_err(refused)?;
    let endpoint = endpoint.connect_timeout(CONNECT).tcp_nodelay(true);
    let mut endpoint = endpoint.http2_keep_alive_interval(PING).keep_alive_timeout(SILENCE);
    if let Some(tls) = tls {
        endpoint = endpoint.tls_config(tls.clone()).map_err(refused)?;
    }
    Ok(endpoint.connect_lazy())
}

/// An error with what has caused it: the words that help are often the last ones.
fn chain(error: &dyn std::error::Error) -> String {
    let causes = std::iter::successors(Some(error), |error| error.source());
    let mut words: Vec<String> = causes.map(ToString::to_string).collect();
    words.dedup();
    words.join(": ")
}

/// A failure of the connection, with its causes.
fn explained(status: Status) -> Status {
    match std::error::Error::source(&status) {
        Some(cause) => Status::new(status.code(), chain(cause)),
        None => status,
    }
}

pub fn late(_: Elapsed) -> Status {
    Status::deadline_exceeded("no answer in time")
}

pub fn unavailable(error: impl std::fmt::Display) -> Status {
    Status::unavailable(error.to_string())
}

impl Peers {
    pub fn at(&self, node: u64, address: &str) -> Result<Peer, Status> {
        let mut peer = Peer::new(channel(address, self.tls.as_ref())?, self.store, node);
        peer.headers.extend([(header::CLUSTER, self.cluster.to_string()), (header::SENDER, self.sender.to_string())]);
        Ok(peer)
    }
}

impl Peer {
    fn new(channel: Channel, store: StoreId, node: u64) -> Peer {
        Peer { channel, headers: vec![(header::STORE, format!("{:032x}", store.0)), (header::NODE, node.to_string())] }
    }

    /// Connects to the process that runs a node on this machine.
    pub async fn on_socket(socket: &Path, store: StoreId, node: u64) -> Result<Peer, Status> {
        let unavailable = |error: tonic::transport::Error| Status::unavailable(chain(&error));
        let endpoint = Endpoint::from_shared(format!("unix:{}", socket.display())).map_err(unavailable)?;
        Ok(Peer::new(endpoint.connect_timeout(CONNECT).connect().await.map_err(unavailable)?, store, node))
    }

    /// Has that process see to it that an entry is committed. `tell` hears of its stages until then.
    pub async fn commit(
        &self,
        entry: &EntryCopy,
        durability: Durability,
        within: Duration,
        tell: impl Fn(Stage, Version),
    ) -> Result<Version, Undecided> {
        let (entry, level) = (blocking_if_large(entry.bytes().len(), || entry.bytes().to_vec()), Level::of(durability));
        let decide = self.decide(path::COMMIT, Commit { entry, within_ms: within.as_millis() as u64, level }, tell);
        // If it takes too long, that process knows best why.
        let decided = tokio::time::timeout(within + CONNECT, decide).await;
        Ok(decided.map_err(late)??)
    }

    /// Has a node commit an entry; nothing if it does not lead.
    pub async fn propose(
        &self,
        entry: &EntryCopy,
        durability: Durability,
        held: impl Fn(Version),
    ) -> Result<Option<Version>, Status> {
        let proposal = Proposal {
            entry: blocking_if_large(entry.bytes().len(), || entry.bytes().to_vec()),
            level: Level::of(durability),
        };
        let version = self.decide(path::PROPOSE, proposal, |_, version| held(version)).await?;
        Ok((version > Version(0)).then_some(version))
    }

    async fn decide<Q>(&self, path: &'static str, question: Q, tell: impl Fn(Stage, Version)) -> Result<Version, Status>
    where
        Q: Message + 'static,
    {
        let mut decisions: Messages<Decision> = self.listen(path, question).await?;
        while let Some(decision) = decisions.try_next().await.map_err(explained)? {
            match decision.stage() {
                Stage::Decided => {
                    // A request that is dropped before its end is reset, and HTTP/2 bears only so many resets.
                    drop(decisions.try_next().await);
                    return Ok(Version(decision.version));
                }
                stage => tell(stage, Version(decision.version)),
            }
        }
        Err(Status::unavailable("the process that ran the node has ended"))
    }

    /// Asks that process how far the leader is; `confirmed` by a majority.
    pub async fn leader_head(&self, confirmed: bool, within: Duration) -> Result<Head, Status> {
        self.ask(path::LEADER_HEAD, AskHead { confirmed }, within).await
    }

    /// Asks the leader for a node's turn on a branch. Without a node, has that process ask for its own.
    pub async fn lease(
        &self,
        branch: BranchId,
        node: Option<u64>,
        patience: Duration,
    ) -> Result<Option<Granted>, Status> {
        let ask = async {
            let question = AskLease { branch: branch.0, node, patience_ms: patience.as_millis() as u64 };
            let mut answers: Messages<Head> = self.listen(path::LEASE, question).await?;
            let head = answers.try_next().await?;
            Ok(head.map(|head| Granted { lease: Box::new(answers), written: Version(head.version) }))
        };
        tokio::time::timeout(patience.saturating_add(CONNECT), ask).await.map_err(late)?
    }

    /// The cluster's nodes, as that process sees them.
    pub async fn nodes(&self, within: Duration) -> Result<Vec<MemberState>, Status> {
        Ok(self.ask::<_, MemberStates>(path::NODES, Nothing {}, within).await?.nodes)
    }

    /// Everything that is committed behind what a copy has.
    pub async fn follow(&self, since: Since) -> Result<Messages<News>, Status> {
        self.listen(path::FOLLOW, since).await
    }

    /// Returns when that process has ended, or runs the node no more.
    pub async fn attend(&self) {
        // It never answers, so that this is the end of the connection.
        let _ = self.ask::<Nothing, Nothing>(path::ATTEND, Nothing {}, Duration::MAX).await;
    }

    pub async fn ask<Q, A>(&self, path: &'static str, question: Q, within: Duration) -> Result<A, Status>
    where
        Q: Message + 'static,
        A: Message + Default + 'static,
    {
        let ask = async {
            let mut grpc = self.ready().await?;
            let request = self.introduce(Request::new(question));
            let answer = grpc.unary(request, PathAndQuery::from_static(path), ProstCodec::<Q, A>::default());
            Ok(answer.await.map_err(explained)?.into_inner())
        };
        tokio::time::timeout(within, ask).await.map_err(late)?
    }

    /// Asks what has more than one answer.
    async fn listen<Q, A>(&self, path: &'static str, question: Q) -> Result<Messages<A>, Status>
    where
        Q: Message + 'static,
        A: Message + Default + 'static,
    {
        self.exchange(path, futures_util::stream::iter([question])).await
    }

    /// Sends a sequence of messages, which has a sequence of answers.
    pub async fn exchange<Q, A>(
        &self,
        path: &'static str,
        questions: impl Stream<Item = Q> + Send + 'static,
    ) -> Result<Messages<A>, Status>
    where
        Q: Message + 'static,
        A: Message + Default + 'static,
    {
        let mut grpc = self.ready().await?;
        let (request, path) =
            (self.introduce(Request::new(questions.flat_map(split))), PathAndQuery::from_static(path));
        let answers = grpc.streaming(request, path, ProstCodec::default());
        Ok(join(answers.await.map_err(explained)?.into_inner()))
    }

    /// Sends a sequence of messages, which has one answer.
    pub async fn send<Q, A>(
        &self,
        path: &'static str,
        questions: impl Stream<Item = Q> + Send + 'static,
    ) -> Result<A, Status>
    where
        Q: Message + 'static,
        A: Message + Default + 'static,
    {
        let mut grpc = self.ready().await?;
        let request = self.introduce(Request::new(questions));
        let answer = grpc.client_streaming(request, PathAndQuery::from_static(path), ProstCodec::<Q, A>::default());
        Ok(answer.await.map_err(explained)?.into_inner())
    }

    async fn ready(&self) -> Result<Grpc<Channel>, Status> {
        let grpc = Grpc::new(self.channel.clone());
        let mut grpc = grpc.max_decoding_message_size(MOST_MESSAGE).max_encoding_message_size(MOST_MESSAGE);
        grpc.ready().await.map_err(|error| Status::unavailable(chain(&error)))?;
        Ok(grpc)
    }

    fn introduce<T>(&self, mut request: Request<T>) -> Request<T> {
        let headers = self.headers.iter().map(|(name, value)| (*name, value.as_str()));
        for (name, value) in headers.chain([(header::PROTOCOL, PROTOCOL)]) {
            request.metadata_mut().insert(name, value.parse().expect("digits"));
        }
        request
    }
}

/// A node, and the store that it is of.
pub struct Identified {
    pub peer: Peer,
    pub store: StoreId,
    pub cluster: u32,
    pub key_file: Option<Vec<u8>>,
}

/// Asks a node, whichever it is, of what store it is.
pub async fn identify(address: &str, tls: Option<&ClientTlsConfig>) -> Result<Identified, Status> {
    let peer = Peer { channel: channel(address, tls)?, headers: Vec::new() };
    let Identity { store, node, key_file, cluster } = peer.ask(path::IDENTIFY, Nothing {}, CONNECT * 5).await?;
    let store = store.try_into().map_err(|_| Status::internal("a node that does not know its store"))?;
    let store = StoreId(u128::from_be_bytes(store));
    Ok(Identified { peer: Peer::new(peer.channel, store, node), store, cluster, key_file })
}
