//! `maniac_write_locks`: a row per open write transaction.

use std::sync::Arc;

use maniac_base::BranchId;
use maniac_history::relations::{Relation, Rows, Type};
use maniac_status::WriteLockRow;
use maniac_store::{Store, StoreError};

/// The declaration of `maniac_write_locks`.
pub const WRITE_LOCKS: Relation = Relation {
    name: "maniac_write_locks",
    description: "Lists the processes that hold the write lock of a branch, on any node.",
    columns: &[
        ("branch", Type::Text),
        ("node", Type::Integer),
        ("node_name", Type::Text),
        ("process_id", Type::Integer),
        ("held_ms", Type::Integer),
    ],
};

/// Returns the rows of `maniac_write_locks`. Outside a cluster, they have no node.
///
/// # Errors
/// `Cluster` if the process that runs the node does not respond in time, and `Log` if a file cannot
/// be read.
pub fn write_locks(store: &Arc<Store>) -> Result<Rows, StoreError> {
    let mut holders = maniac_cluster::lock_holders(store)?;
    // A capture holds the lock of `main` for as long as it runs, and no other writer may have it.
    // That is no open transaction, so leave it out.
    if store.followed_file().path()?.is_some() {
        holders.retain(|holder| holder.branch != BranchId::MAIN);
    }

    let branches = if holders.is_empty() {
        Vec::new()
    } else {
        store.refs().all_branches()?
    };
    let rows = holders.into_iter().map(move |holder| {
        // This node may not have received a new branch yet. Its name is then NULL.
        let branch = branches.iter().find(|branch| branch.id == holder.branch);
        let node = holder.node.as_ref();
        Ok(WRITE_LOCKS.row(&WriteLockRow {
            branch: branch.map(|branch| branch.name.clone()),
            node: node.map(|node| node.id as i64),
            node_name: node.and_then(|node| node.name.clone()),
            process_id: holder.process.into(),
            held_ms: holder.held_for.as_millis() as i64,
        }))
    });
    Ok(Box::new(rows))
}
