//! `maniac_undo_diff` and `maniac_undo_sql`: what `maniac_undo` would do.

use maniac_history::relations::{DIFF, Relation, Rows, Type};
use maniac_merge::Undo;
use maniac_sqlite_host::Branch;

use super::table_function::{Arguments, TableFunction};
use crate::connection::StoreVfs;
use crate::errors::{VfsError, VfsResult};
use crate::session::Session;

pub const UNDO_DIFF: TableFunction = TableFunction {
    arguments: &[("request", "TEXT")],
    required: 1,
    is_innocuous: false,
    ..TableFunction::new(
        Relation {
            name: "maniac_undo_diff",
            description: "Lists the changes that maniac_undo would make.",
            ..DIFF
        },
        |session, arguments| {
            preview(session, arguments, false).map_err(VfsError::with_extension_advice)
        },
    )
};

pub const UNDO_SQL: TableFunction = TableFunction {
    relation: Relation {
        name: "maniac_undo_sql",
        description: "Returns the lines of a script that makes the changes of maniac_undo in any SQLite client.",
        columns: &[("sql", Type::Text)],
    },
    rows: |session, arguments| preview(session, arguments, true),
    ..UNDO_DIFF
};

fn preview(
    Session {
        database,
        conflicts,
        ..
    }: &mut Session,
    arguments: &Arguments,
    is_script: bool,
) -> VfsResult<Rows> {
    conflicts.clear();
    let branch = Branch {
        vfs: &StoreVfs,
        store: database.store().clone(),
        id: database.branch(),
    };
    let undo = Undo::parse(&branch, &arguments.text("request")?.unwrap_or_default())?;
    let (merged, rows) = if is_script {
        undo.script(&branch.head()?)
    } else {
        undo.preview(&branch)
    }?;
    let outcome = merged.outcome();
    *conflicts = merged.applied.conflicts;
    Ok(outcome.map(|_| rows)?)
}
