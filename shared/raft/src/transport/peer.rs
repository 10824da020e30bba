//! The gRPC client for a node.

use std::path::Path;
use std::time::Duration;

use futures_util::{Stream, StreamExt, TryStreamExt};
use maniac_base::{BranchId, Version};
use maniac_log::{Durability, EntryCopy, StoreId};
use prost::Message;
use tokio::time::error::Elapsed;
use tonic::transport::{Channel, ClientTlsConfig, Endpoint};
use tonic::{Request, Response, Status, Streaming};

use super::commit_error::CommitError;
use super::fragments::{Messages, join, split};
use super::proto::node_client::NodeClient;
use super::proto::{
    AppendRequest, AppendResponse, BucketSetting, ChangeRequest, CommitProgress, CommitRequest, Empty, FeedMessage,
    FollowRequest, Fragment, HasRequest, HeadRequest, HeadResponse, Identity, LeaseRequest, MemberState, PackList,
    ProposeRequest, SnapshotPiece, Stage, SyncLevel, TransferRequest, VoteRequest, VoteResponse,
};
use super::{KEEPALIVE_INTERVAL, MAX_MESSAGE, PEER_TIMEOUT, PROTOCOL, header};
use crate::config::is_local;
use crate::leader::lease::LeaseGrant;
use crate::runtime::blocking_if_large;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);

/// Creates the connections from one node to the other members of its cluster.
#[derive(Clone)]
pub struct Peers {
    pub store: StoreId,
    pub cluster: u32,
    /// The id of this node.
    pub sender: u64,
    pub tls: Option<ClientTlsConfig>,
}

/// A connection to a node. It connects on first use and reconnects after a failure.
#[derive(Clone)]
pub struct Peer {
    channel: Channel,
    /// The headers of every request; see raft.proto.
    headers: Vec<(&'static str, String)>,
}

fn channel(address: &str, tls: Option<&ClientTlsConfig>) -> Result<Channel, Status> {
    let invalid = |error: tonic::transport::Error| Status::invalid_argument(format!("{address}: {}", chain(&error)));
    if tls.is_none() && !is_local(address) {
        return Err(Status::invalid_argument(format!(
            "{address} is not on this machine, so the connection requires TLS, but this node has no certificate: \
             set tls_cert, tls_key and tls_ca"
        )));
    }
    let scheme = if tls.is_some() { "https" } else { "http" };
    let endpoint = Endpoint::from_shared(format!("{scheme}://{address}")).map_err(invalid)?;
    let endpoint = endpoint.connect_timeout(CONNECT_TIMEOUT).tcp_nodelay(true);
    let mut endpoint = endpoint.http2_keep_alive_interval(KEEPALIVE_INTERVAL).keep_alive_timeout(PEER_TIMEOUT);
    if let Some(tls) = tls {
        endpoint = endpoint.tls_config(tls.clone()).map_err(invalid)?;
    }
    Ok(endpoint.connect_lazy())
}

/// Formats an error with its chain of causes, since the innermost is often the useful one.
fn chain(error: &dyn std::error::Error) -> String {
    let causes = std::iter::successors(Some(error), |error| error.source());
    let mut texts: Vec<String> = causes.map(ToString::to_string).collect();
    texts.dedup();
    texts.join(": ")
}

/// Replaces the message of a transport error with its chain of causes.
fn with_causes(status: Status) -> Status {
    match std::error::Error::source(&status) {
        Some(cause) => Status::new(status.code(), chain(cause)),
        None => status,
    }
}

pub fn timed_out(_: Elapsed) -> Status {
    Status::deadline_exceeded("the request timed out")
}

pub fn unavailable(error: impl std::fmt::Display) -> Status {
    Status::unavailable(error.to_string())
}

/// Awaits the response of a unary call.
async fn unary<M>(timeout: Duration, call: impl Future<Output = Result<Response<M>, Status>>) -> Result<M, Status> {
    tokio::time::timeout(timeout, call).await.map_err(timed_out)?.map(Response::into_inner).map_err(with_causes)
}

/// Reassembles the messages of a fragmented response.
fn messages<M: Message + Default + 'static>(
    response: Result<Response<Streaming<Fragment>>, Status>,
) -> Result<Messages<M>, Status> {
    Ok(join(response.map_err(with_causes)?.into_inner()))
}

/// Passes the intermediate stages of a commit to `notify`, and returns the final version.
async fn final_version(
    mut updates: Messages<CommitProgress>,
    notify: impl Fn(Stage, Version),
) -> Result<Version, Status> {
    while let Some(update) = updates.try_next().await.map_err(with_causes)? {
        match update.stage() {
            Stage::Decided => {
                // Read to the end. A stream that is dropped early is reset, and HTTP/2 limits
                // resets.
                drop(updates.try_next().await);
                return Ok(Version(update.version));
            }
            stage => notify(stage, Version(update.version)),
        }
    }
    Err(Status::unavailable("the process that ran the node has ended"))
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
        Ok(Peer::new(endpoint.connect_timeout(CONNECT_TIMEOUT).connect().await.map_err(unavailable)?, store, node))
    }

    /// Commits an entry through the local node, and reports the intermediate stages to `notify`.
    pub async fn commit(
        &self,
        entry: &EntryCopy,
        durability: Durability,
        within: Duration,
        notify: impl Fn(Stage, Version),
    ) -> Result<Version, CommitError> {
        let (entry, level) =
            (blocking_if_large(entry.bytes().len(), || entry.bytes().to_vec()), SyncLevel::of(durability));
        let request = self.request(split(CommitRequest { entry, timeout_ms: within.as_millis() as u64, level }));
        let decide = async { final_version(messages(self.client().commit(request).await)?, notify).await };
        // Wait a little longer than the node, whose error is more specific than a timeout.
        let decided = tokio::time::timeout(within + CONNECT_TIMEOUT, decide).await;
        Ok(decided.map_err(timed_out)??)
    }

    /// Proposes an entry. Returns `None` if the node is not the leader.
    pub async fn propose(
        &self,
        entry: &EntryCopy,
        durability: Durability,
        on_acknowledged: impl Fn(Version),
    ) -> Result<Option<Version>, Status> {
        let proposal = ProposeRequest {
            entry: blocking_if_large(entry.bytes().len(), || entry.bytes().to_vec()),
            level: SyncLevel::of(durability),
        };
        let progress = messages(self.client().propose(self.request(split(proposal))).await)?;
        let version = final_version(progress, |_, version| on_acknowledged(version)).await?;
        Ok((version > Version(0)).then_some(version))
    }

    /// Returns the leader's committed version, optionally confirmed by a quorum.
    pub async fn leader_head(&self, confirmed: bool, within: Duration) -> Result<HeadResponse, Status> {
        unary(within, self.client().leader_head(self.request(HeadRequest { confirmed }))).await
    }

    /// Requests a branch's write lease for `node`, or for the receiving node if `node` is `None`.
    pub async fn lease(
        &self,
        branch: BranchId,
        node: Option<u64>,
        timeout: Duration,
    ) -> Result<Option<LeaseGrant>, Status> {
        let acquire = async {
            let request = LeaseRequest { branch: branch.0, node, timeout_ms: timeout.as_millis() as u64 };
            let mut responses: Messages<HeadResponse> =
                messages(self.client().lease(self.request(split(request))).await)?;
            let head = responses.try_next().await?;
            Ok(head.map(|head| LeaseGrant { lease: Box::new(responses), written: Version(head.version) }))
        };
        tokio::time::timeout(timeout.saturating_add(CONNECT_TIMEOUT), acquire).await.map_err(timed_out)?
    }

    /// Returns the cluster's members as the node sees them.
    pub async fn nodes(&self, within: Duration) -> Result<Vec<MemberState>, Status> {
        Ok(unary(within, self.client().nodes(self.request(Empty {}))).await?.nodes)
    }

    /// Changes the cluster through the Unix socket of its leader, which limits the time.
    pub async fn change(&self, change: ChangeRequest) -> Result<(), Status> {
        self.client().change(self.request(change)).await.map(drop)
    }

    /// Streams the committed data after a read replica's position.
    pub async fn follow(&self, since: FollowRequest) -> Result<Messages<FeedMessage>, Status> {
        messages(self.client().follow(self.request(split(since))).await)
    }

    /// Waits until the node stops or its process exits.
    pub async fn wait_for_exit(&self) {
        // The node never responds, so the call ends only when the connection breaks.
        let _ = self.client().attend(self.request(Empty {})).await;
    }

    pub async fn vote(&self, request: VoteRequest, within: Duration) -> Result<VoteResponse, Status> {
        unary(within, self.client().vote(self.request(request))).await
    }

    pub async fn pre_vote(&self, request: VoteRequest, within: Duration) -> Result<VoteResponse, Status> {
        unary(within, self.client().pre_vote(self.request(request))).await
    }

    pub async fn transfer(&self, request: TransferRequest, within: Duration) -> Result<Empty, Status> {
        unary(within, self.client().transfer(self.request(request))).await
    }

    pub async fn hold_elections(&self, within: Duration) -> Result<Empty, Status> {
        unary(within, self.client().hold(self.request(Empty {}))).await
    }

    pub async fn head(&self, confirmed: bool, within: Duration) -> Result<HeadResponse, Status> {
        unary(within, self.client().head(self.request(HeadRequest { confirmed }))).await
    }

    pub async fn has_version(&self, branch: BranchId, at: Version, within: Duration) -> Result<Empty, Status> {
        unary(within, self.client().has(self.request(HasRequest { branch: branch.0, version: at.0 }))).await
    }

    pub async fn identity(&self, within: Duration) -> Result<Identity, Status> {
        unary(within, self.client().identify(self.request(Empty {}))).await
    }

    pub async fn bucket_setting(&self, within: Duration) -> Result<BucketSetting, Status> {
        unary(within, self.client().bucket(self.request(Empty {}))).await
    }

    pub async fn packs(&self) -> Result<PackList, Status> {
        unary(Duration::MAX, self.client().packs(self.request(Empty {}))).await
    }

    pub async fn send_snapshot(
        &self,
        pieces: impl Stream<Item = SnapshotPiece> + Send + 'static,
    ) -> Result<VoteResponse, Status> {
        self.client().checkpoint(self.request(pieces)).await.map(Response::into_inner).map_err(with_causes)
    }

    pub async fn append(
        &self,
        requests: impl Stream<Item = AppendRequest> + Send + 'static,
    ) -> Result<Messages<AppendResponse>, Status> {
        messages(self.client().append(self.request(requests.flat_map(split))).await)
    }

    fn client(&self) -> NodeClient<Channel> {
        let client = NodeClient::new(self.channel.clone());
        client.max_decoding_message_size(MAX_MESSAGE).max_encoding_message_size(MAX_MESSAGE)
    }

    fn request<T>(&self, body: T) -> Request<T> {
        let mut request = Request::new(body);
        let headers = self.headers.iter().map(|(name, value)| (*name, value.as_str()));
        for (name, value) in headers.chain([(header::PROTOCOL, PROTOCOL)]) {
            request.metadata_mut().insert(name, value.parse().expect("digits"));
        }
        request
    }
}

/// A connection to a node, and the identity that the node reported.
pub struct Identified {
    pub peer: Peer,
    pub store: StoreId,
    pub cluster: u32,
    pub key_file: Option<Vec<u8>>,
}

/// Connects to the node at `address` without knowing its id or its store.
pub async fn identify(address: &str, tls: Option<&ClientTlsConfig>) -> Result<Identified, Status> {
    let peer = Peer { channel: channel(address, tls)?, headers: Vec::new() };
    let Identity { store, node, key_file, cluster } = peer.identity(CONNECT_TIMEOUT * 5).await?;
    let store = store.try_into().map_err(|_| Status::internal("the node sent an invalid store id"))?;
    let store = StoreId(u128::from_be_bytes(store));
    Ok(Identified { peer: Peer::new(peer.channel, store, node), store, cluster, key_file })
}
