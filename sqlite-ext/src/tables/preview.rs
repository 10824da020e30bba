//! `maniac_merge_diff`, `maniac_undo_diff` and `maniac_undo_sql`: what a merge or an undo would do.
//!
//! These tables are not "innocuous", so SQLite does not let views and triggers use them.

use maniac_history::relations::{DIFF, Relation, Rows, Type};
use maniac_merge::{Merged, Options, Undo};
use maniac_sqlite_host::Branch;

use super::table_function::{Arguments, TableFunction};
use crate::connection::StoreVfs;
use crate::errors::{VfsError, VfsResult};
use crate::session::Session;

pub(crate) const MERGE_DIFF: TableFunction = TableFunction {
    arguments: &[
        ("source", "TEXT"),
        ("on_conflict", "TEXT"),
        ("renames", "TEXT"),
        ("foreign_keys", "INTEGER"),
    ],
    required: 1,
    is_innocuous: false,
    ..TableFunction::new(
        Relation {
            name: "maniac_merge_diff",
            description: "Lists the changes that maniac_merge would make. It enforces foreign keys unless foreign_keys is 0.",
            ..DIFF
        },
        |session, arguments| {
            merge_diff(session, arguments).map_err(VfsError::with_extension_advice)
        },
    )
};

pub(crate) const UNDO_DIFF: TableFunction = TableFunction {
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
            preview(session, arguments, UndoOutput::Diff).map_err(VfsError::with_extension_advice)
        },
    )
};

pub(crate) const UNDO_SQL: TableFunction = TableFunction {
    relation: Relation {
        name: "maniac_undo_sql",
        description: "Returns the lines of a script that makes the changes of maniac_undo in any SQLite client.",
        columns: &[("sql", Type::Text)],
    },
    rows: |session, arguments| preview(session, arguments, UndoOutput::Script),
    ..UNDO_DIFF
};

fn merge_diff(session: &mut Session, arguments: &Arguments) -> VfsResult<Rows> {
    session.conflicts.clear();
    let source = arguments.text("source")?.unwrap_or_default();
    let mut options = Options::parse(arguments.text("on_conflict")?.as_deref())?
        .with_renames(arguments.text("renames")?.as_deref())?;
    // Foreign keys are enforced unless the argument is 0.
    options.ignores_foreign_keys |= arguments.integer("foreign_keys")? == Some(0);
    let (merged, rows) = maniac_merge::merge_diff(&branch_of(session), &source, &options)?;
    report(session, merged, rows)
}

/// The form in which a preview shows the changes of an undo.
#[derive(Clone, Copy)]
enum UndoOutput {
    Diff,
    Script,
}

fn preview(session: &mut Session, arguments: &Arguments, output: UndoOutput) -> VfsResult<Rows> {
    session.conflicts.clear();
    let branch = branch_of(session);
    let undo = Undo::parse(&branch, &arguments.text("request")?.unwrap_or_default())?;
    let (merged, rows) = match output {
        UndoOutput::Script => undo.script(&branch.head()?)?,
        UndoOutput::Diff => undo.preview(&branch)?,
    };
    report(session, merged, rows)
}

fn branch_of(session: &Session) -> Branch {
    Branch {
        vfs: &StoreVfs,
        store: session.database.store().clone(),
        id: session.database.branch(),
    }
}

/// Makes `maniac_conflicts` list the conflicts, and returns the rows if the merge succeeds.
fn report(session: &mut Session, merged: Merged, rows: Rows) -> VfsResult<Rows> {
    // This is an error if conflicts would roll the merge back.
    let outcome = merged.outcome();
    session.conflicts = merged.applied.conflicts;
    outcome?;
    Ok(rows)
}
