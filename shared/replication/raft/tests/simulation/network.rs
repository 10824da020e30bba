//! A simulated network that delays, duplicates and drops messages.

use std::collections::{BTreeMap, BTreeSet};
use std::future::Future;
use std::io;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use maniac_raft::{MemberRecord, Node, Proposals, SnapshotData, StateMachine, TypeConfig, vote};
use maniac_store::Store;
use openraft::error::{
    NetworkError, RPCError, RaftError, ReplicationClosed, StreamingError, Unreachable,
};
use openraft::network::{RPCOption, RaftNetworkFactory, RaftNetworkV2};
use openraft::raft::{
    AppendEntriesRequest, AppendResult, SnapshotResponse, TransferLeaderRequest,
    TransferLeaderResponse, VoteRequest, VoteResponse,
};
use openraft::type_config::alias::{SnapshotOf, VoteOf};

use super::runtime::{Simulated, below, sleep, spawn_on};

pub(crate) type Config = TypeConfig<Simulated>;
pub(crate) type Raft = openraft::Raft<Config, StateMachine<Simulated>>;

/// The components of a running node.
#[derive(Clone)]
pub(crate) struct Running {
    pub store: Arc<Store>,
    pub node: Arc<Node>,
    pub raft: Raft,
    pub proposals: Arc<Proposals<Simulated>>,
}

#[derive(Default)]
pub(crate) struct Links {
    pub nodes: BTreeMap<u64, Running>,
    /// The `(from, to)` links that drop all messages.
    pub cut: BTreeSet<(u64, u64)>,
    /// The number of lost messages per thousand.
    pub lost: u64,
}

/// The network as one node sees it.
#[derive(Clone)]
pub(crate) struct Network {
    pub links: Arc<Mutex<Links>>,
    pub from: u64,
}

pub(crate) struct Link {
    network: Network,
    to: u64,
}

impl RaftNetworkFactory<Config> for Network {
    type Network = Link;

    async fn new_client(&mut self, to: u64, _: &MemberRecord) -> Link {
        Link {
            network: self.clone(),
            to,
        }
    }
}

impl Link {
    fn is_delivered(&self, from: u64, to: u64) -> bool {
        let links = self.network.links.lock().unwrap();
        !links.cut.contains(&(from, to)) && below(1000) >= links.lost
    }

    /// Runs a request on the other node. The request or its response may be lost.
    async fn ask<Q, T, F>(
        &self,
        request: Q,
        option: RPCOption,
        ask: impl Fn(Raft, Q) -> F,
    ) -> Result<T, RPCError<Config>>
    where
        Q: Clone,
        T: Send + 'static,
        F: Future<Output = Result<T, RaftError<Config>>> + Send + 'static,
    {
        let from = self.network.from;
        let to = self.to;
        // A few messages are delayed long enough to be reordered.
        let delay = || {
            Duration::from_micros(if below(20) == 0 {
                below(300_000)
            } else {
                100 + below(2_000)
            })
        };
        let network_error =
            |reason: &'static str| RPCError::Network(NetworkError::new(&io::Error::other(reason)));
        sleep(delay()).await;
        let target = self
            .network
            .links
            .lock()
            .unwrap()
            .nodes
            .get(&to)
            .map(|running| running.raft.clone());
        let Some(raft) = target else {
            return Err(RPCError::Unreachable(Unreachable::new(&io::Error::other(
                "the node is down",
            ))));
        };
        if !self.is_delivered(from, to) {
            sleep(option.hard_ttl()).await;
            return Err(network_error("the message is lost"));
        }
        // Now and then a request arrives a second time, much later.
        if below(50) == 0 {
            let duplicate = ask(raft.clone(), request.clone());
            let late = Duration::from_micros(below(1_000_000));
            drop(spawn_on(Some(to as usize), async move {
                sleep(late).await;
                let _ = duplicate.await;
            }));
        }
        let answer = spawn_on(Some(to as usize), ask(raft, request)).await;
        sleep(delay()).await;
        if !self.is_delivered(to, from) {
            sleep(option.hard_ttl()).await;
            return Err(network_error("the answer is lost"));
        }
        match answer {
            Ok(Ok(answer)) => Ok(answer),
            Ok(Err(error)) => Err(RPCError::Unreachable(Unreachable::new(&error))),
            Err(gone) => Err(RPCError::Unreachable(Unreachable::new(&gone))),
        }
    }
}

impl RaftNetworkV2<Config> for Link {
    type SnapshotData = SnapshotData;

    async fn append_entries(
        &mut self,
        request: AppendEntriesRequest<Config>,
        option: RPCOption,
    ) -> Result<AppendResult<Config>, RPCError<Config>> {
        self.ask(request, option, |raft, request| async move {
            raft.append_entries(request).await
        })
        .await
    }

    async fn vote(
        &mut self,
        request: VoteRequest<Config>,
        option: RPCOption,
    ) -> Result<VoteResponse<Config>, RPCError<Config>> {
        self.ask(request, option, |raft, request| async move {
            vote(&raft, request).await
        })
        .await
    }

    async fn pre_vote(
        &mut self,
        request: VoteRequest<Config>,
        option: RPCOption,
    ) -> Result<VoteResponse<Config>, RPCError<Config>> {
        self.ask(request, option, |raft, request| async move {
            raft.pre_vote(request).await
        })
        .await
    }

    async fn full_snapshot(
        &mut self,
        vote: VoteOf<Config>,
        snapshot: SnapshotOf<Config, SnapshotData>,
        _: impl Future<Output = ReplicationClosed> + Send + 'static,
        option: RPCOption,
    ) -> Result<SnapshotResponse<Config>, StreamingError<Config>> {
        let install = |raft: Raft, (vote, snapshot)| async move {
            raft.install_full_snapshot(vote, snapshot)
                .await
                .map_err(RaftError::Fatal)
        };
        self.ask((vote, snapshot), option, install)
            .await
            .map_err(|error| match error {
                RPCError::Network(error) => StreamingError::Network(error),
                RPCError::Unreachable(error) => StreamingError::Unreachable(error),
                error => StreamingError::Unreachable(Unreachable::new(&error)),
            })
    }

    async fn transfer_leader(
        &mut self,
        request: TransferLeaderRequest<Config>,
        option: RPCOption,
    ) -> Result<TransferLeaderResponse<Config>, RPCError<Config>> {
        let transfer = |raft: Raft, request| async move {
            raft.handle_transfer_leader(request)
                .await
                .map_err(RaftError::Fatal)
        };
        self.ask(request, option, transfer).await
    }
}
