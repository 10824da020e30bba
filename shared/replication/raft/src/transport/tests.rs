//! Runs two nodes and a read replica in one process, connected over loopback.

use std::net::TcpListener;
use std::sync::Arc;
use std::time::Duration;

use maniac_base::{BranchId, PageNo, PageSource};
use maniac_log::EntryKind;
use maniac_store::{Commit, Durability, KeyChoice, OpenOptions, Payload, Store, Transaction};

use super::Peer;
use crate::node_file::NodeFile;
use crate::runtime::new_runtime;
use crate::{
    ChangeKind, ClusterUrl, Config, ReplicaStart, attach, change, create, membership,
    open_read_replica, start, stop,
};

fn config(id: u64, more: &str) -> Config {
    let address = TcpListener::bind("127.0.0.1:0")
        .unwrap()
        .local_addr()
        .unwrap();
    let timeouts = r#""timeout": "60s", "election_timeout": "2s""#;
    Config::parse(&format!(
        r#"{{"id": {id}, "listen": "{address}", {timeouts}{more}}}"#
    ))
    .unwrap()
}

/// Commits a transaction that needs more than one fragment.
fn write(store: &Arc<Store>, byte: u8) {
    let mut lock = store.write_lock(BranchId::MAIN).unwrap();
    assert!(lock.try_acquire().unwrap());
    let mut transaction =
        Transaction::new(store.appender().snapshot_to_write(BranchId::MAIN).unwrap());
    for page in 1..=300 {
        transaction.write(PageNo(page), &[byte; 4096]).unwrap();
    }
    let changed = transaction.changed().unwrap();
    let commit = Commit {
        transaction: &transaction,
        lock: &lock,
        changed: &changed,
        payload: &Payload::default(),
    };
    store
        .commit(&[commit], Durability::Full, &mut |_, _| ())
        .unwrap();
    lock.release();
}

/// Returns the byte that the latest visible call of `write` has written.
fn read(store: &Arc<Store>) -> u8 {
    store
        .replication_target()
        .read_within(Duration::ZERO)
        .unwrap();
    store
        .snapshot(BranchId::MAIN, store.head())
        .unwrap()
        .page(PageNo(300))
        .unwrap()[0]
}

#[test]
fn snapshots_commits_and_leadership_pass_between_nodes() {
    let directory = tempfile::tempdir().unwrap();
    let open = |name: &str| {
        Store::open(
            &directory.path().join(name),
            OpenOptions {
                create: true,
                ..OpenOptions::default()
            },
        )
        .unwrap()
    };
    // The second path is too long for a Unix socket.
    let first = open("first");
    let second = open(&"second".repeat(20));

    // A store with data founds the cluster.
    write(&first, 1);
    let first_config = config(1, "");
    attach(&first);
    create(&first, &first_config).unwrap();

    // The second node joins, and receives that data.
    let second_config = config(2, &format!(r#", "join": "{}""#, first_config.listen));
    start(&second, &second_config, &|| true).unwrap();
    let second = second.replacement().unwrap().unwrap();
    change(
        &first,
        (ChangeKind::AddVoter, 2, &second_config.address()),
        &|| true,
    )
    .unwrap();
    assert_eq!(read(&second), 1);

    // A follower's commit reaches the leader and a read replica.
    write(&second, 2);
    assert_eq!(read(&first), 2);
    let url = format!(
        "maniac://{}?cache_dir={}/a/b",
        second_config.listen,
        directory.path().display()
    );
    let replica = open_read_replica(
        &ClusterUrl::parse(&url).unwrap().unwrap(),
        &KeyChoice::None,
        ReplicaStart::Recent,
    )
    .unwrap();
    assert_eq!(read(&replica), 2);

    // Commits continue under a new leader.
    change(&second, (ChangeKind::TransferLeader, 2, ""), &|| true).unwrap();
    write(&second, 3);
    assert_eq!([read(&first), read(&replica)], [3, 3]);

    // Another process can lease the branch and commit through the node's socket.
    let socket = NodeFile::current(&second).unwrap().socket;
    assert!(!socket.starts_with(directory.path()));
    new_runtime(1).unwrap().block_on(async {
        let peer = Peer::on_socket(&socket, second.id(), 2).await.unwrap();
        let timeout = Duration::from_secs(60);
        let grant = peer
            .lease(BranchId::MAIN, None, timeout)
            .await
            .unwrap()
            .unwrap();
        let blank = membership::entry(EntryKind::Blank, &[]);
        let version = peer
            .commit(&blank, Durability::Full, timeout, |_, _| ())
            .await
            .unwrap();
        assert!(version > grant.written);
    });

    assert!(stop(&first, false).unwrap());
    assert!(stop(&second, false).unwrap());
    std::fs::remove_dir_all(socket.parent().unwrap()).unwrap();
}
