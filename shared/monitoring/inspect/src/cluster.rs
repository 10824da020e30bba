//! `maniac_cluster`: a row per node.

use maniac_history::relations::{Field, Relation, Rows, Type};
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
    let number =
        |number: Option<u64>| number.map_or(Field::Null, |number| Field::Integer(number as i64));
    let rows = nodes.into_iter().map(move |node| {
        Ok(vec![
            number(Some(node.id)),
            Field::Text(node.role),
            Field::Text(node.address),
            number(Some(node.is_here.into())),
            number(Some(node.term)),
            number(node.version),
            number(node.version.map(|version| head.0.saturating_sub(version))),
            number(node.silent_ms),
            node.certificate_expiry.map_or(Field::Null, |seconds| {
                Field::Integer(seconds as i64 * 1000 - now_ms)
            }),
            node.problem.map_or(Field::Null, Field::Text),
            node.name.map_or(Field::Null, Field::Text),
        ])
    });
    Ok(Box::new(rows))
}
