//! `maniac_repair_diff` and `maniac_repair_sql`: what `maniac_repair` would do.

use maniac_history::relations::{DIFF, Relation, Rows, Type};
use maniac_merge::Repair;
use maniac_sqlite_host::Branch;

use super::table_function::{Arguments, TableFunction};
use crate::connection::StoreVfs;
use crate::errors::{VfsError, VfsResult};
use crate::session::Session;

pub const REPAIR_DIFF: TableFunction = TableFunction {
    arguments: &[("request", "TEXT")],
    required: 1,
    is_innocuous: false,
    ..TableFunction::new(
        Relation {
            name: "maniac_repair_diff",
            description: "Lists the changes that maniac_repair would make.",
            ..DIFF
        },
        |session, arguments| preview(session, arguments, false).map_err(VfsError::with_extension_advice),
    )
};

pub const REPAIR_SQL: TableFunction = TableFunction {
    relation: Relation {
        name: "maniac_repair_sql",
        description: "Returns the lines of a script that makes the changes of maniac_repair in any SQLite client.",
        columns: &[("sql", Type::Text)],
    },
    rows: |session, arguments| preview(session, arguments, true),
    ..REPAIR_DIFF
};

fn preview(
    Session { database, conflicts, .. }: &mut Session,
    arguments: &Arguments,
    is_script: bool,
) -> VfsResult<Rows> {
    conflicts.clear();
    let branch = Branch { vfs: &StoreVfs, store: database.store().clone(), id: database.branch() };
    let repair = Repair::parse(&branch, &arguments.text("request")?.unwrap_or_default())?;
    let (merged, rows) = if is_script { repair.script(&branch.head()?) } else { repair.preview(&branch) }?;
    let outcome = merged.outcome();
    *conflicts = merged.applied.conflicts;
    Ok(outcome.map(|_| rows)?)
}
