//! `maniac_origin` and `maniac_sync_check`, which describe a store as a clone.

use maniac_base::BranchId;
use maniac_history::relations::{Field, Relation, Rows, Type};
use maniac_sync::{OriginLocation, SyncError, Tracking};

use super::table_function::{Arguments, TableFunction};
use crate::errors::VfsResult;
use crate::session::Session;

const RELATION: Relation = Relation {
    name: "maniac_origin",
    description: "Reports the origin that the store pushes to and pulls from, without contacting it.",
    columns: &[
        ("url", Type::Text),
        ("commits", Type::Integer),
        ("has_unpushed", Type::Integer),
        ("has_unmerged", Type::Integer),
        ("is_syncing", Type::Integer),
        ("last_error", Type::Text),
    ],
};

pub(crate) const ORIGIN: TableFunction = TableFunction::new(RELATION, origin);

fn origin(session: &mut Session, _: &Arguments) -> VfsResult<Rows> {
    let store = session.database.store();
    // Without a tracking branch, the store is no clone, and the table is empty.
    let Some(tracking) = Tracking::read(store)? else {
        return Ok(Box::new(std::iter::empty()));
    };
    let url = match OriginLocation::of(store) {
        Err(SyncError::NoOrigin { .. }) => None,
        location => Some(location?.url().to_owned()),
    };
    let divergence =
        maniac_merge::divergence(&tracking, &store.newest_snapshot(BranchId::MAIN)?.1)?;
    let thread = session.background_sync.as_ref();
    let last_error = thread.and_then(|thread| thread.control.last_error.lock().clone());
    let row = vec![
        url.into(),
        Field::Integer(tracking.commits() as i64),
        Field::Integer(divergence.has_outgoing.into()),
        Field::Integer(divergence.has_incoming.into()),
        Field::Integer(thread.is_some().into()),
        last_error.into(),
    ];
    Ok(Box::new(std::iter::once(Ok(row))))
}

const WARNINGS: Relation = Relation {
    name: "maniac_sync_check",
    description: "Lists the tables and columns of main that will conflict between clones, each with its remedy.",
    columns: &[
        ("target", Type::Text),
        ("problem", Type::Text),
        ("remedy", Type::Text),
    ],
};

pub(crate) const SYNC_CHECK: TableFunction = TableFunction::new(WARNINGS, sync_check);

fn sync_check(session: &mut Session, _: &Arguments) -> VfsResult<Rows> {
    let warnings =
        maniac_merge::sync_check(&session.database.store().newest_snapshot(BranchId::MAIN)?.1)?;
    let rows = warnings.into_iter().map(|warning| {
        Ok(vec![
            Field::Text(warning.target),
            Field::Text(warning.problem),
            Field::Text(warning.remedy),
        ])
    });
    Ok(Box::new(rows))
}
