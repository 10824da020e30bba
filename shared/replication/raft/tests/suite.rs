//! Runs openraft's storage test suite on the log store and the state machine.

use std::io;
use std::sync::Arc;

use futures_util::{Stream, StreamExt, stream};
use maniac_raft::{
    LogStore, Node, SnapshotBuilder, SnapshotData, StateMachine, TypeConfig, WorkerThread,
};
use maniac_store::{OpenOptions, Store};
use openraft::entry::RaftEntry;
use openraft::storage::{EntryResponder, IOFlushed, RaftLogStorage, RaftStateMachine};
use openraft::testing::log::{StoreBuilder, Suite};
use openraft::type_config::TypeConfigExt;
use openraft::type_config::alias::{
    EntryOf, LogIdOf, SnapshotMetaOf, SnapshotOf, StoredMembershipOf,
};
use openraft::{OptionalSend, StorageError};
use openraft_rt_tokio::TokioRuntime;

type Config = TypeConfig<TokioRuntime>;

/// The suite applies entries that it never appended. The state machine only publishes entries of
/// its own log, so this wrapper appends them first.
struct AppendingMachine {
    log: LogStore<TokioRuntime>,
    machine: StateMachine<TokioRuntime>,
}

impl AppendingMachine {
    /// Appends an entry, and fills any gap before it with blank entries.
    async fn feed(&mut self, entry: EntryOf<Config>) -> io::Result<()> {
        let last = self.log.get_log_state().await?.last_log_id;
        let id = entry.log_id();
        let first = last.map_or(id.index, |last| last.index + 1);
        let blank = |index| {
            EntryOf::<Config>::new_blank(LogIdOf::<Config>::new(*id.committed_leader_id(), index))
        };
        let entries: Vec<_> = (first..id.index).map(blank).chain([entry]).collect();
        let (sender, flushed) = Config::oneshot();
        self.log.append(entries, IOFlushed::signal(sender)).await?;
        flushed.await.map_err(io::Error::other)?
    }
}

impl RaftStateMachine<Config> for AppendingMachine {
    type SnapshotData = SnapshotData;
    type SnapshotBuilder = SnapshotBuilder<TokioRuntime>;

    async fn applied_state(
        &mut self,
    ) -> io::Result<(Option<LogIdOf<Config>>, StoredMembershipOf<Config>)> {
        self.machine.applied_state().await
    }

    async fn apply<S>(&mut self, mut entries: S) -> io::Result<()>
    where
        S: Stream<Item = io::Result<EntryResponder<Config>>> + Unpin + OptionalSend,
    {
        let mut fed = Vec::new();
        while let Some(next) = entries.next().await {
            let (entry, responder) = next?;
            self.feed(entry.clone()).await?;
            fed.push(Ok((entry, responder)));
        }
        self.machine.apply(stream::iter(fed)).await
    }

    async fn get_snapshot_builder(&mut self) -> Self::SnapshotBuilder {
        self.machine.get_snapshot_builder().await
    }

    async fn install_snapshot(
        &mut self,
        meta: &SnapshotMetaOf<Config>,
        data: SnapshotData,
    ) -> io::Result<()> {
        self.machine.install_snapshot(meta, data).await
    }

    async fn get_current_snapshot(
        &mut self,
    ) -> io::Result<Option<SnapshotOf<Config, SnapshotData>>> {
        self.machine.get_current_snapshot().await
    }
}

struct InDirectories;

fn node(path: &std::path::Path) -> Arc<Node> {
    let store = Store::open(
        path,
        OpenOptions {
            create: true,
            ..OpenOptions::default()
        },
    )
    .unwrap();
    Node::open(store, Arc::new(WorkerThread::new().unwrap())).unwrap()
}

impl StoreBuilder<Config, LogStore<TokioRuntime>, AppendingMachine, tempfile::TempDir>
    for InDirectories
{
    async fn build(
        &self,
    ) -> Result<(tempfile::TempDir, LogStore<TokioRuntime>, AppendingMachine), StorageError<Config>>
    {
        let dir = tempfile::tempdir().unwrap();
        let log_node = node(&dir.path().join("log"));
        let machine_node = node(&dir.path().join("machine"));
        let machine = AppendingMachine {
            log: LogStore::new(machine_node.clone()).unwrap(),
            machine: StateMachine::new(machine_node),
        };
        Ok((dir, LogStore::new(log_node).unwrap(), machine))
    }
}

#[test]
fn smoke_passes_the_suite_of_openraft() {
    Config::run(async { Suite::test_all(InDirectories).await.unwrap() });
}
