//! The gRPC client for a node.
//!
//! raft.proto documents the requests. Large messages are `split` into fragments, and `join`
//! reassembles them.

use std::collections::hash_map::{Entry, HashMap};
use std::error::Error;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use futures_util::{Stream, StreamExt, TryStreamExt};
use maniac_base::{BranchId, Version};
use maniac_log::{Durability, EntryCopy, StoreId};
use parking_lot::Mutex;
use prost::Message;
use tokio::time::error::Elapsed;
use tonic::transport::Channel;
use tonic::{Request, Response, Status, Streaming};

use super::address_book::AddressBook;
use super::commit_error::CommitError;
use super::connection::{Connection, chain};
use super::fragments::{Messages, join, split};
use super::proto::node_client::NodeClient;
use super::proto::{
    AppendRequest, AppendResponse, BucketSetting, ChangeRequest, CommitProgress, CommitRequest,
    Empty, FeedMessage, FollowRequest, Fragment, HasRequest, HeadRequest, HeadResponse, Identity,
    LeaseRequest, MemberState, PackList, ProposeRequest, SnapshotPiece, Stage, SyncLevel,
    TransferRequest, VoteRequest, VoteResponse,
};
use super::tls::Tls;
use super::{BULK_TIMEOUT, MAX_MESSAGE, PEER_TIMEOUT, PROTOCOL, header};
use crate::config::Config;
use crate::leader::lease::LeaseGrant;
use crate::membership::MemberRecord;
use crate::runtime::blocking_if_large;

/// The time for a response beyond the timeout that the other side observes.
const RESPONSE_MARGIN: Duration = Duration::from_secs(1);
/// The same for a lease of the local node, which waits for other nodes' time slices and entries.
const LOCAL_LEASE_MARGIN: Duration = Duration::from_secs(5);
const IDENTIFY_TIMEOUT: Duration = Duration::from_secs(5);

/// The proof that a leader needs of its leadership, before it reports its committed version.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Confirmation {
    /// A quorum confirms it now. The leader also waits for entries that were acknowledged early.
    Quorum,
    /// Raft's leader lease suffices.
    LeaderLease,
}

impl From<HeadRequest> for Confirmation {
    fn from(request: HeadRequest) -> Confirmation {
        if request.confirmed {
            Confirmation::Quorum
        } else {
            Confirmation::LeaderLease
        }
    }
}

impl From<Confirmation> for HeadRequest {
    fn from(confirmation: Confirmation) -> HeadRequest {
        HeadRequest {
            confirmed: confirmation == Confirmation::Quorum,
        }
    }
}

/// The connections from one node to the other members. All of its tasks share them, so that a vote
/// needs no handshake.
#[derive(Clone)]
pub(crate) struct Peers {
    store: StoreId,
    cluster: u32,
    /// The id of this node.
    pub sender: u64,
    pub tls: Option<Arc<Tls>>,
    pub addresses: Arc<AddressBook>,
    by_address: Arc<Mutex<HashMap<String, Peer>>>,
}

/// The client of one node.
#[derive(Clone)]
pub(crate) struct Peer {
    control: Arc<Connection>,
    /// Entries and checkpoints use a second connection, where they delay no small message.
    bulk: Arc<Connection>,
    /// The headers of every request; see raft.proto.
    headers: Vec<(&'static str, String)>,
}

fn client(connection: &Connection) -> NodeClient<Channel> {
    NodeClient::new(connection.channel())
        .max_decoding_message_size(MAX_MESSAGE)
        .max_encoding_message_size(MAX_MESSAGE)
}

/// Replaces the message of a transport error with its chain of causes.
fn with_causes(status: Status) -> Status {
    match status.source() {
        Some(cause) => caused_by(Status::new(status.code(), chain(cause)), status),
        None => status,
    }
}

fn caused_by(mut status: Status, cause: impl Error + Send + Sync + 'static) -> Status {
    status.set_source(Arc::new(cause));
    status
}

pub(crate) fn timed_out(elapsed: Elapsed) -> Status {
    caused_by(Status::deadline_exceeded("the request timed out"), elapsed)
}

/// Returns true if the request timed out or its connection failed. A status that the other node has
/// sent has no source, because gRPC carries only the code and the message.
pub(crate) fn is_unanswered(status: &Status) -> bool {
    status.source().is_some()
}

pub(crate) fn unavailable(error: impl std::fmt::Display) -> Status {
    Status::unavailable(error.to_string())
}

/// Awaits the response of a unary call.
async fn unary<M>(
    timeout: Duration,
    call: impl Future<Output = Result<Response<M>, Status>>,
) -> Result<M, Status> {
    tokio::time::timeout(timeout, call)
        .await
        .map_err(timed_out)?
        .map(Response::into_inner)
        .map_err(with_causes)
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
                // A stream that is dropped early is reset, and HTTP/2 limits resets, so read to the
                // end.
                drop(updates.try_next().await);
                return Ok(Version(update.version));
            }
            stage => notify(stage, Version(update.version)),
        }
    }
    Err(Status::unavailable(
        "the process that ran the node has ended",
    ))
}

impl Peers {
    pub(crate) fn new(
        store: StoreId,
        cluster: u32,
        config: &Config,
        tls: Option<Arc<Tls>>,
    ) -> Peers {
        Peers {
            store,
            cluster,
            sender: config.id,
            tls,
            addresses: Arc::new(AddressBook::new(config.members.clone())),
            by_address: Arc::default(),
        }
    }

    /// Returns the client of a member, at the address that the [`AddressBook`] chooses now.
    pub(crate) fn member(&self, node: u64, record: &MemberRecord) -> Result<Peer, Status> {
        self.at(node, &self.addresses.address_of(node, record))
    }

    /// Returns the client of `node`. It shares the connections to `address` with earlier clients.
    pub(crate) fn at(&self, node: u64, address: &str) -> Result<Peer, Status> {
        let peer = match self.by_address.lock().entry(address.to_owned()) {
            Entry::Occupied(entry) => entry.get().clone(),
            Entry::Vacant(entry) => entry.insert(Peer::tcp(address, self.tls.as_ref())?).clone(),
        };
        let mut peer = peer.addressed_to(self.store, node).in_cluster(self.cluster);
        peer.headers.push((header::SENDER, self.sender.to_string()));
        Ok(peer)
    }
}

impl Peer {
    /// Prepares the two connections, each with the silence after which it counts as broken.
    fn tcp(address: &str, tls: Option<&Arc<Tls>>) -> Result<Peer, Status> {
        Ok(Peer {
            control: Connection::tcp(address, tls, PEER_TIMEOUT)?,
            bulk: Connection::tcp(address, tls, BULK_TIMEOUT)?,
            headers: Vec::new(),
        })
    }

    fn addressed_to(self, store: StoreId, node: u64) -> Peer {
        Peer {
            headers: vec![
                (header::STORE, format!("{:032x}", store.0)),
                (header::NODE, node.to_string()),
            ],
            ..self
        }
    }

    /// Names the cluster in each request. The connection reopens by itself, and may then lead to a
    /// node with the same store and id, as after a recovery.
    fn in_cluster(mut self, cluster: u32) -> Peer {
        self.headers.push((header::CLUSTER, cluster.to_string()));
        self
    }

    /// Connects to the process that runs a node on this machine.
    pub(crate) async fn on_socket(
        socket: &Path,
        store: StoreId,
        node: u64,
    ) -> Result<Peer, Status> {
        let control = Connection::unix(socket).await?;
        let peer = Peer {
            bulk: control.clone(),
            control,
            headers: Vec::new(),
        };
        Ok(peer.addressed_to(store, node))
    }

    /// Returns a client whose append requests do not queue behind entries.
    pub(crate) fn for_heartbeats(self) -> Peer {
        Peer {
            bulk: self.control.clone(),
            ..self
        }
    }

    /// Like `nodes`, and also maintains the second connection. A new leader must find that one
    /// open, and its own timeout is too long to notice a partition.
    pub(crate) async fn probe(self) -> Result<Vec<MemberState>, Status> {
        let view = match self.nodes(PEER_TIMEOUT).await {
            Ok(view) => view,
            Err(status) => {
                self.bulk.reset();
                return Err(status);
            }
        };
        drop(tokio::spawn(async move {
            unary(
                BULK_TIMEOUT,
                client(&self.bulk).nodes(self.request(Empty {})),
            )
            .await
        }));
        Ok(view)
    }

    /// Commits an entry through the local node, and reports the intermediate stages to `notify`.
    pub(crate) async fn commit(
        &self,
        entry: &EntryCopy,
        durability: Durability,
        within: Duration,
        notify: impl Fn(Stage, Version),
    ) -> Result<Version, CommitError> {
        let entry = blocking_if_large(entry.bytes().len(), || entry.bytes().to_vec());
        let level = SyncLevel::of(durability);
        let request = self.request(split(CommitRequest {
            entry,
            timeout_ms: within.as_millis() as u64,
            level,
        }));
        let decide = async {
            final_version(
                messages(client(&self.control).commit(request).await)?,
                notify,
            )
            .await
        };
        // Wait a little longer than the node, whose error is more specific than a timeout.
        let decided = tokio::time::timeout(within + RESPONSE_MARGIN, decide).await;
        Ok(decided.map_err(timed_out)??)
    }

    /// Proposes an entry. Returns `None` if the node is not the leader.
    pub(crate) async fn propose(
        &self,
        entry: &EntryCopy,
        durability: Durability,
        on_acknowledged: impl Fn(Version),
    ) -> Result<Option<Version>, Status> {
        let proposal = ProposeRequest {
            entry: blocking_if_large(entry.bytes().len(), || entry.bytes().to_vec()),
            level: SyncLevel::of(durability),
        };
        let progress = messages(
            client(&self.bulk)
                .propose(self.request(split(proposal)))
                .await,
        )?;
        let version = final_version(progress, |_, version| on_acknowledged(version)).await?;
        // Version 0 means that the node is not the leader.
        Ok((version > Version(0)).then_some(version))
    }

    /// Returns the leader's committed version.
    pub(crate) async fn leader_head(
        &self,
        confirmation: Confirmation,
        within: Duration,
    ) -> Result<HeadResponse, Status> {
        unary(
            within,
            client(&self.control).leader_head(self.request(HeadRequest::from(confirmation))),
        )
        .await
    }

    /// Requests a branch's write lease for `node`, or for the receiving node if `node` is `None`.
    pub(crate) async fn lease(
        &self,
        branch: BranchId,
        node: Option<u64>,
        timeout: Duration,
    ) -> Result<Option<LeaseGrant>, Status> {
        let acquire = async {
            let request = LeaseRequest {
                branch: branch.0,
                node,
                timeout_ms: timeout.as_millis() as u64,
            };
            let mut responses: Messages<HeadResponse> = messages(
                client(&self.control)
                    .lease(self.request(split(request)))
                    .await,
            )?;
            let Some(head) = responses.try_next().await? else {
                // The stream ends without a message if the lease was not granted in time.
                return Ok(None);
            };
            // The lease lasts as long as the stream is open, and a second message means that
            // another node wants it. Both parts of the grant therefore share the stream.
            let responses = Arc::new(tokio::sync::Mutex::new(responses));
            let lease = Box::new(responses.clone());
            let contended = Box::pin(async move { drop(responses.lock().await.next().await) });
            Ok(Some(LeaseGrant {
                lease,
                written: Version(head.version),
                contended,
            }))
        };
        let margin = if node.is_some() {
            RESPONSE_MARGIN
        } else {
            LOCAL_LEASE_MARGIN
        };
        tokio::time::timeout(timeout.saturating_add(margin), acquire)
            .await
            .map_err(timed_out)?
    }

    /// Returns the cluster's members as the node sees them.
    pub(crate) async fn nodes(&self, within: Duration) -> Result<Vec<MemberState>, Status> {
        let response = unary(within, client(&self.control).nodes(self.request(Empty {}))).await?;
        Ok(response.nodes)
    }

    /// Changes the cluster. The leader limits the time.
    pub(crate) async fn change(&self, change: ChangeRequest) -> Result<(), Status> {
        client(&self.control)
            .change(self.request(change))
            .await
            .map_err(with_causes)?;
        Ok(())
    }

    /// Streams the committed data after a read replica's position.
    pub(crate) async fn follow(
        &self,
        since: FollowRequest,
    ) -> Result<Messages<FeedMessage>, Status> {
        messages(client(&self.bulk).follow(self.request(split(since))).await)
    }

    /// Waits until the node stops or its process exits.
    pub(crate) async fn wait_for_exit(self) {
        // The node never responds, so the call ends only when the connection breaks.
        let _ = client(&self.control).attend(self.request(Empty {})).await;
    }

    pub(crate) async fn vote(
        &self,
        request: VoteRequest,
        within: Duration,
    ) -> Result<VoteResponse, Status> {
        unary(within, client(&self.control).vote(self.request(request))).await
    }

    pub(crate) async fn pre_vote(
        &self,
        request: VoteRequest,
        within: Duration,
    ) -> Result<VoteResponse, Status> {
        unary(
            within,
            client(&self.control).pre_vote(self.request(request)),
        )
        .await
    }

    pub(crate) async fn transfer(
        &self,
        request: TransferRequest,
        within: Duration,
    ) -> Result<Empty, Status> {
        unary(
            within,
            client(&self.control).transfer(self.request(request)),
        )
        .await
    }

    /// Tells the node that the leader is alive and busy with a large entry, so that it refuses
    /// votes.
    pub(crate) async fn hold_elections(&self, within: Duration) -> Result<Empty, Status> {
        unary(within, client(&self.control).hold(self.request(Empty {}))).await
    }

    /// Like `leader_head`, but fails unless the node itself is the leader.
    pub(crate) async fn head(
        &self,
        confirmation: Confirmation,
        within: Duration,
    ) -> Result<HeadResponse, Status> {
        unary(
            within,
            client(&self.control).head(self.request(HeadRequest::from(confirmation))),
        )
        .await
    }

    /// Fails with `NotFound` unless the node can read the branch at the version.
    pub(crate) async fn has_version(
        &self,
        branch: BranchId,
        at: Version,
        within: Duration,
    ) -> Result<Empty, Status> {
        unary(
            within,
            client(&self.control).has(self.request(HasRequest {
                branch: branch.0,
                version: at.0,
            })),
        )
        .await
    }

    pub(crate) async fn identity(&self, within: Duration) -> Result<Identity, Status> {
        unary(
            within,
            client(&self.control).identify(self.request(Empty {})),
        )
        .await
    }

    pub(crate) async fn bucket_setting(&self, within: Duration) -> Result<BucketSetting, Status> {
        unary(within, client(&self.control).bucket(self.request(Empty {}))).await
    }

    /// Lists the packs of the node's checkpoint. There is no timeout, because it hashes them all.
    pub(crate) async fn packs(&self) -> Result<PackList, Status> {
        unary(
            Duration::MAX,
            client(&self.control).packs(self.request(Empty {})),
        )
        .await
    }

    pub(crate) async fn send_snapshot(
        &self,
        pieces: impl Stream<Item = SnapshotPiece> + Send + 'static,
    ) -> Result<VoteResponse, Status> {
        client(&self.bulk)
            .checkpoint(self.request(pieces))
            .await
            .map(Response::into_inner)
            .map_err(with_causes)
    }

    pub(crate) async fn append(
        &self,
        requests: impl Stream<Item = AppendRequest> + Send + 'static,
    ) -> Result<Messages<AppendResponse>, Status> {
        messages(
            client(&self.bulk)
                .append(self.request(requests.flat_map(split)))
                .await,
        )
    }

    /// Wraps a message in a request with this client's headers and the protocol version.
    fn request<T>(&self, body: T) -> Request<T> {
        let mut request = Request::new(body);
        let headers = self
            .headers
            .iter()
            .map(|(name, value)| (*name, value.as_str()));
        for (name, value) in headers.chain([(header::PROTOCOL, PROTOCOL)]) {
            request
                .metadata_mut()
                .insert(name, value.parse().expect("digits"));
        }
        request
    }
}

/// A connection to a node, and the identity that the node reported.
pub(crate) struct Identified {
    pub peer: Peer,
    pub node: u64,
    pub store: StoreId,
    pub cluster: u32,
    pub key_file: Option<Vec<u8>>,
    /// The version before the first entry that the node's store retains.
    pub log_start: Version,
    /// The newest version that the node knows to be committed.
    pub version: Version,
}

/// Connects to the node at `address` without knowing its id or its store.
pub(crate) async fn identify(address: &str, tls: Option<&Arc<Tls>>) -> Result<Identified, Status> {
    let peer = Peer::tcp(address, tls)?;
    let Identity {
        store,
        node,
        key_file,
        cluster,
        log_start,
        version,
    } = peer.identity(IDENTIFY_TIMEOUT).await?;
    let store = store
        .try_into()
        .map_err(|_| Status::internal("the node sent an invalid store id"))?;
    let store = StoreId(u128::from_be_bytes(store));
    Ok(Identified {
        peer: peer.addressed_to(store, node).in_cluster(cluster),
        node,
        store,
        cluster,
        key_file,
        log_start: Version(log_start),
        version: Version(version),
    })
}
