//! openraft's requests to other nodes.

use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{BoxFuture, Either, select};
use futures_util::stream::{self, BoxStream};
use futures_util::{Stream, StreamExt};
use openraft::LogIdOptionExt;
use openraft::error::{NetworkError, RPCError, ReplicationClosed, StreamingError, Unreachable};
use openraft::network::{RPCOption, RaftNetworkFactory, RaftNetworkV2};
use openraft::raft::{
    AppendEntriesRequest, AppendEntriesResponse, SnapshotResponse, StreamAppendResult, TransferLeaderRequest,
    TransferLeaderResponse, VoteRequest, VoteResponse,
};
use openraft::type_config::alias::{SnapshotOf, VoteOf};
use prost::Message;
use tonic::{Code, Status};

use super::messages::{About, Ballot, Nothing, Transfer, Voted};
use super::pace::Pace;
use super::peer::{Peer, Peers};
use super::pipeline::Pipeline;
use super::{Config, checkpoint, path};
use crate::config::is_local;
use crate::machine::Checkpointed;
use crate::members::Address;
use crate::node::Node;

type Answers<'s> = BoxStream<'s, Result<StreamAppendResult<Config>, RPCError<Config>>>;

pub struct Network {
    pub node: Arc<Node>,
    pub peers: Peers,
    pub pace: Arc<Pace>,
}

/// A node that can't be named is as good as one that is not there.
pub struct Link {
    node: Arc<Node>,
    to: u64,
    peer: Result<Peer, Status>,
    pace: Arc<Pace>,
    is_far: bool,
    pipeline: Option<Pipeline>,
}

impl RaftNetworkFactory<Config> for Network {
    type Network = Link;

    async fn new_client(&mut self, to: u64, address: &Address) -> Link {
        Link {
            node: self.node.clone(),
            to,
            pace: self.pace.clone(),
            peer: self.peers.at(to, &address.0),
            is_far: !is_local(&address.0),
            pipeline: None,
        }
    }
}

fn failed(status: &Status) -> RPCError<Config> {
    match status.code() {
        // The connection is there.
        Code::DeadlineExceeded => RPCError::Network(NetworkError::new(status)),
        _ => RPCError::Unreachable(Unreachable::new(status)),
    }
}

impl Link {
    async fn ask<Q, A, T>(
        &self,
        path: &'static str,
        question: Q,
        within: Duration,
        open: impl FnOnce(A) -> Result<T, Status>,
    ) -> Result<T, RPCError<Config>>
    where
        Q: Message + 'static,
        A: Message + Default + 'static,
    {
        let peer = self.peer.as_ref().map_err(failed)?;
        peer.ask(path, question, within).await.and_then(open).map_err(|status| failed(&status))
    }
}

impl RaftNetworkV2<Config> for Link {
    type SnapshotData = Checkpointed;

    async fn append_entries(
        &mut self,
        request: AppendEntriesRequest<Config>,
        option: RPCOption,
    ) -> Result<AppendEntriesResponse<Config>, RPCError<Config>> {
        let answer = self.stream_append(stream::iter([request]), option).await?.next().await;
        answer.expect("each request has an answer").map(Into::into)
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
            if !self.pipeline.as_ref().is_some_and(Pipeline::is_idle) {
                let peer = self.peer.as_ref().map_err(failed)?.clone();
                self.pipeline = Some(Pipeline::new(self.node.clone(), (self.to, peer), self.pace.clone(), self.is_far));
            }
            let answers =
                stream::unfold((&mut self.pipeline, requests.fuse()), |(pipeline, mut requests)| async move {
                    let answer = pipeline.as_mut()?.next(&mut requests).await.transpose()?;
                    if !matches!(answer, Ok(Ok(_))) {
                        *pipeline = None;
                    }
                    Some((answer.map_err(|status| failed(&status)), (pipeline, requests)))
                });
            Ok(answers.boxed())
        })
    }

    async fn vote(
        &mut self,
        request: VoteRequest<Config>,
        option: RPCOption,
    ) -> Result<VoteResponse<Config>, RPCError<Config>> {
        self.ask(path::VOTE, Ballot::new(&request), option.soft_ttl(), Voted::open).await
    }

    async fn pre_vote(
        &mut self,
        request: VoteRequest<Config>,
        option: RPCOption,
    ) -> Result<VoteResponse<Config>, RPCError<Config>> {
        self.ask(path::PRE_VOTE, Ballot::new(&request), option.soft_ttl(), Voted::open).await
    }

    async fn full_snapshot(
        &mut self,
        vote: VoteOf<Config>,
        snapshot: SnapshotOf<Config, Checkpointed>,
        cancel: impl Future<Output = ReplicationClosed> + Send + 'static,
        _: RPCOption,
    ) -> Result<SnapshotResponse<Config>, StreamingError<Config>> {
        let peer = self.peer.as_ref().map_err(failed)?;
        if self.node.is_outdated(snapshot.meta.last_log_id.next_index()) {
            return Err(failed(&Status::unavailable("a newer checkpoint is about to be made")).into());
        }
        let about = About::new(&vote, &snapshot.meta, snapshot.snapshot.is_none());
        let sent = std::pin::pin!(checkpoint::send(peer, self.node.store.id(), about, snapshot.snapshot));
        match select(sent, std::pin::pin!(cancel)).await {
            Either::Left((answer, _)) => {
                let answer = answer.and_then(Voted::open).map_err(|status| failed(&status))?;
                Ok(SnapshotResponse::new(answer.vote))
            }
            Either::Right((closed, _)) => Err(StreamingError::Closed(closed)),
        }
    }

    async fn transfer_leader(
        &mut self,
        request: TransferLeaderRequest<Config>,
        option: RPCOption,
    ) -> Result<TransferLeaderResponse<Config>, RPCError<Config>> {
        let open = |Nothing {}| Ok(Ok(()));
        self.ask(path::TRANSFER, Transfer::new(&request), option.soft_ttl(), open).await
    }
}
