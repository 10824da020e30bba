//! Implements openraft's network traits over gRPC.
//!
//! A `Link` serves one other node. It sends AppendEntries requests through a `Pipeline`, which
//! keeps several in flight on one stream.

use std::future::Future;
use std::sync::Arc;

use futures_util::future::{BoxFuture, Either, select};
use futures_util::stream::{self, BoxStream};
use futures_util::{Stream, StreamExt};
use openraft::LogIdOptionExt;
use openraft::error::{NetworkError, RPCError, ReplicationClosed, StreamingError, Unreachable};
use openraft::network::{RPCOption, RaftNetworkFactory, RaftNetworkV2};
use openraft::raft::{
    AppendEntriesRequest, AppendResult, SnapshotResponse, TransferLeaderRequest,
    TransferLeaderResponse, VoteRequest, VoteResponse,
};
use openraft::type_config::alias::{SnapshotOf, VoteOf};
use tonic::{Code, Status};

use super::pace::BatchPacer;
use super::peer::{Peer, Peers};
use super::pipeline::Pipeline;
use super::proto::{self, Empty, SnapshotHeader, TransferRequest};
use super::reachability::Reachability;
use super::{Config, NO_QUORUM, PEER_TIMEOUT, snapshot};
use crate::config::is_local;
use crate::membership::MemberRecord;
use crate::node::Node;
use crate::storage::state_machine::SnapshotData;

type Answers<'s> = BoxStream<'s, Result<AppendResult<Config>, RPCError<Config>>>;

#[derive(Clone)]
pub(crate) struct Network {
    pub node: Arc<Node>,
    pub peers: Peers,
    pub reachability: Arc<Reachability>,
    pub pace: Arc<BatchPacer>,
}

/// The connection to one node. An invalid address makes the node appear unreachable.
pub(crate) struct Link {
    network: Network,
    to: u64,
    record: MemberRecord,
    is_for_heartbeats: bool,
    pipeline: Option<Pipeline>,
}

impl RaftNetworkFactory<Config> for Network {
    type Network = Link;

    async fn new_client(&mut self, to: u64, record: &MemberRecord) -> Link {
        Link {
            network: self.clone(),
            to,
            record: record.clone(),
            is_for_heartbeats: false,
            pipeline: None,
        }
    }

    async fn new_heartbeat_client(&mut self, to: u64, record: &MemberRecord) -> Link {
        Link {
            is_for_heartbeats: true,
            ..self.new_client(to, record).await
        }
    }
}

fn rpc_error(to: u64, status: &Status) -> RPCError<Config> {
    tracing::debug!(to, error = status.message(), "Raft request failed");
    match status.code() {
        // A timeout does not mean that the node is down, so openraft should not back off.
        Code::DeadlineExceeded => RPCError::Network(NetworkError::new(status)),
        _ => RPCError::Unreachable(Unreachable::new(status)),
    }
}

impl Link {
    /// Returns a new client for each use, because the member's address may have changed.
    fn peer(&self) -> Result<Peer, RPCError<Config>> {
        let peer = self.network.peers.member(self.to, &self.record);
        let peer = peer.map_err(|status| rpc_error(self.to, &status))?;
        Ok(if self.is_for_heartbeats {
            peer.for_heartbeats()
        } else {
            peer
        })
    }
}

impl RaftNetworkV2<Config> for Link {
    type SnapshotData = SnapshotData;

    async fn append_entries(
        &mut self,
        request: AppendEntriesRequest<Config>,
        option: RPCOption,
    ) -> Result<AppendResult<Config>, RPCError<Config>> {
        let response = self
            .stream_append(stream::iter([request]), option)
            .await?
            .next()
            .await;
        response.expect("each request has an answer")
    }

    fn stream_append<'s, S>(
        &'s mut self,
        requests: S,
        _: RPCOption,
    ) -> BoxFuture<'s, Result<Answers<'s>, RPCError<Config>>>
    where
        S: Stream<Item = AppendEntriesRequest<Config>> + Send + Unpin + 'static,
    {
        Box::pin(async move {
            // A leader that hears from no majority stops sending, so that its heartbeats cannot
            // prevent an election.
            if self.network.reachability.is_isolated() {
                return Err(rpc_error(self.to, &Status::unavailable(NO_QUORUM)));
            }
            // A pipeline with unanswered batches would match their responses to the new requests.
            if !self.pipeline.as_ref().is_some_and(Pipeline::is_idle) {
                let peer = self.peer()?;
                let Network { node, pace, .. } = &self.network;
                self.pipeline = Some(Pipeline::new(
                    node.clone(),
                    (self.to, peer),
                    pace.clone(),
                    !is_local(&self.record.address),
                ));
            }

            let to = self.to;
            let responses = stream::unfold(
                (&mut self.pipeline, requests.fuse()),
                move |(pipeline, mut requests)| async move {
                    let response = pipeline.as_mut()?.next(&mut requests).await.transpose()?;
                    // A pipeline is unusable after an error or a rejected batch, so discard it.
                    if !matches!(response, Ok(Ok(_))) {
                        *pipeline = None;
                    }
                    Some((
                        response.map_err(|status| rpc_error(to, &status)),
                        (pipeline, requests),
                    ))
                },
            );
            Ok(responses.boxed())
        })
    }

    async fn vote(
        &mut self,
        request: VoteRequest<Config>,
        option: RPCOption,
    ) -> Result<VoteResponse<Config>, RPCError<Config>> {
        let response = self
            .peer()?
            .vote(
                proto::VoteRequest::new(&request),
                option.soft_ttl().max(PEER_TIMEOUT),
            )
            .await;
        response
            .and_then(proto::VoteResponse::validate)
            .map_err(|status| rpc_error(self.to, &status))
    }

    async fn pre_vote(
        &mut self,
        request: VoteRequest<Config>,
        option: RPCOption,
    ) -> Result<VoteResponse<Config>, RPCError<Config>> {
        let response = self
            .peer()?
            .pre_vote(
                proto::VoteRequest::new(&request),
                option.soft_ttl().max(PEER_TIMEOUT),
            )
            .await;
        response
            .and_then(proto::VoteResponse::validate)
            .map_err(|status| rpc_error(self.to, &status))
    }

    async fn full_snapshot(
        &mut self,
        vote: VoteOf<Config>,
        snapshot: SnapshotOf<Config, SnapshotData>,
        cancel: impl Future<Output = ReplicationClosed> + Send + 'static,
        _: RPCOption,
    ) -> Result<SnapshotResponse<Config>, StreamingError<Config>> {
        let peer = self.peer()?;
        // The index after the snapshot's last entry equals that entry's version.
        let version = snapshot.meta.last_log_id.next_index();
        // The snapshot may lack history that a later entry refers to, so wait for a newer one.
        if self.network.node.is_outdated(version) {
            return Err(rpc_error(
                self.to,
                &Status::unavailable("a newer checkpoint is about to be made"),
            )
            .into());
        }
        tracing::debug!(to = self.to, version, "sending snapshot");
        let header = SnapshotHeader::new(&vote, &snapshot.meta, snapshot.snapshot.is_none());
        let sent = std::pin::pin!(snapshot::send(
            &peer,
            self.network.node.store.clone(),
            header,
            snapshot.snapshot
        ));
        match select(sent, std::pin::pin!(cancel)).await {
            Either::Left((response, _)) => {
                let response = response
                    .and_then(proto::VoteResponse::validate)
                    .map_err(|status| rpc_error(self.to, &status))?;
                tracing::info!(to = self.to, version, "snapshot sent");
                Ok(SnapshotResponse::new(response.vote))
            }
            Either::Right((closed, _)) => Err(StreamingError::Closed(closed)),
        }
    }

    async fn transfer_leader(
        &mut self,
        request: TransferLeaderRequest<Config>,
        option: RPCOption,
    ) -> Result<TransferLeaderResponse<Config>, RPCError<Config>> {
        let response = self
            .peer()?
            .transfer(
                TransferRequest::new(&request),
                option.soft_ttl().max(PEER_TIMEOUT),
            )
            .await;
        response
            .map(|Empty {}| Ok(()))
            .map_err(|status| rpc_error(self.to, &status))
    }
}
