//! `maniac_branches`: a row per branch, in the order in which they were made.

use std::sync::Arc;

use maniac_store::Store;

use super::{Field, Relation, Rows, Type};
use crate::HistoryError;

/// The declaration of `maniac_branches`.
pub const BRANCHES: Relation = Relation {
    name: "maniac_branches",
    description: "Lists the branches in order of creation.",
    columns: &[
        ("name", Type::Text),
        ("parent", Type::Text),
        ("fork_version", Type::Integer),
        ("head_version", Type::Integer),
        ("created_at", Type::Time),
        ("pages", Type::Integer),
        ("commits", Type::Integer),
    ],
};

/// Returns the rows of `maniac_branches`.
///
/// # Errors
/// `Store` if the log cannot be read.
pub fn branches(store: &Arc<Store>) -> Result<Rows, HistoryError> {
    let branches = store.refs().all_branches()?;
    let name_of = |id| {
        let index = branches
            .binary_search_by_key(&id, |branch| branch.id)
            .ok()?;
        Some(branches[index].name.clone())
    };
    let row = |branch: &maniac_store::Branch| {
        Ok(vec![
            Field::text(&branch.name),
            branch.parent.and_then(name_of).into(),
            Field::count(branch.fork.0),
            Field::count(branch.head.0),
            // `main` has no creation time of its own.
            if branch.created_ms == 0 {
                Field::Null
            } else {
                Field::Time(branch.created_ms)
            },
            Field::count(branch.pages),
            Field::count(branch.commits),
        ])
    };
    Ok(Box::new(
        branches.iter().map(row).collect::<Vec<_>>().into_iter(),
    ))
}
