//! Tests the refusals of a build without Raft, whatever the features of this build are.

#[allow(unused, unreachable_pub, reason = "only the hosts use the rest")]
#[path = "../src/disabled.rs"]
mod disabled;

use maniac_log::ReplicaState;
use maniac_store::{OpenOptions, Store};

#[test]
fn without_raft_a_node_is_never_written_as_a_local_store() {
    let directory = tempfile::tempdir().unwrap();
    let options = OpenOptions {
        create: true,
        ..OpenOptions::default()
    };
    let store = Store::open(&directory.path().join("s.maniac"), options).unwrap();

    // A local store is accepted.
    disabled::check_supported(&store).unwrap();
    disabled::attach(&store);
    assert!(disabled::ClusterUrl::parse("s.maniac").unwrap().is_none());

    // Once the store is a node, each use of it is refused with the name of the missing feature.
    store
        .log()
        .replica()
        .save_state(&ReplicaState {
            joins: true,
            ..ReplicaState::default()
        })
        .unwrap();
    std::fs::write(store.path().join("NODE"), "{}").unwrap();
    for error in [
        store.refs().create_branch("dev", "main", None).err(),
        disabled::check_supported(&store).err(),
        disabled::Config::parse("{}").err(),
        disabled::ClusterUrl::parse("maniac://localhost:1").err(),
    ] {
        assert!(
            error
                .as_ref()
                .is_some_and(|error| error.to_string().contains("feature `raft`")),
            "{error:?}"
        );
    }
}
