//! `maniac_cluster`: a row per node.

use maniac_history::relations::{Relation, Rows, Type};
use maniac_status::NodeRow;
use maniac_store::{Store, StoreError};

/// The declaration of `maniac_cluster`.
pub const CLUSTER: Relation = Relation {
    name: "maniac_cluster",
    description: "Lists the cluster's nodes as this node sees them.",
    columns: &[
        ("node", Type::Integer),
        ("role", Type::Text),
        ("address", Type::Text),
        ("is_local", Type::Integer),
        ("term", Type::Integer),
        ("version", Type::Integer),
        ("lag_versions", Type::Integer),
        ("last_contact_ms", Type::Integer),
        ("certificate_expires_in_ms", Type::Integer),
        ("problem", Type::Text),
        ("name", Type::Text),
    ],
};

/// Returns the rows of `maniac_cluster`, or none if no process runs the store as a node.
///
/// # Errors
/// `Cluster` if the process that runs the node does not respond in time.
pub fn cluster(store: &Store) -> Result<Rows, StoreError> {
    let head = store.head();
    let now_ms = store.now_ms();
    let nodes = maniac_cluster::nodes(store)?;
    let rows = nodes.into_iter().map(move |node| {
        Ok(CLUSTER.row(&NodeRow {
            node: node.id as i64,
            role: node.role,
            address: node.address,
            is_local: node.is_here,
            term: node.term as i64,
            version: node.version.map(|version| version as i64),
            // The lag is measured against this store's own newest version.
            lag_versions: node
                .version
                .map(|version| head.0.saturating_sub(version) as i64),
            last_contact_ms: node.silent_ms.map(|ms| ms as i64),
            // The expiry is a time in seconds since 1970, and the column is the time that remains.
            certificate_expires_in_ms: node
                .certificate_expiry
                .map(|seconds| seconds as i64 * 1000 - now_ms),
            problem: node.problem,
            name: node.name,
        }))
    });
    Ok(Box::new(rows))
}
