//! Alters, renames and drops tables, together with their rejects.

use maniac_model::error::Result;
use maniac_model::schema::{MirrorTable, Step};
use maniac_model::sql::Name;
use maniac_sink::Operation;

use super::context::Context;
use crate::plan::SchemaStep;

/// Executes one schema step of a plan.
pub(super) fn apply(cx: &mut Context, step: &SchemaStep) -> Result<()> {
    match step {
        SchemaStep::Table(step) => alter(cx, step),
        SchemaStep::RenameInViews { from, to } => cx.state.views.table_renamed(cx.sink, from, to),
        SchemaStep::DropSourceViews => cx.source_views.clear(cx.sink.connection()),
        SchemaStep::DropViews => cx.state.views.clear(cx.sink),
        SchemaStep::InvalidateViews => {
            cx.state.views.schedule_rebuilds();
            Ok(())
        }
    }
}

fn alter(cx: &mut Context, step: &Step) -> Result<()> {
    // The views that read a changed or dropped table must be rebuilt.
    if let Some(table) = step.changed() {
        cx.state.views.table_reloaded(table);
    }
    if let Step::RenameTable { to, .. } = step {
        cx.source_views
            .drop_conflicting_view(cx.sink.connection(), to)?;
    }
    cx.rejects.follow(cx.sink.connection(), step)?;
    cx.sink.execute(Operation::Alter(step))
}

/// Drops a table by its name in the mirror, and releases the name.
pub(crate) fn drop_table(cx: &mut Context, name: &Name) -> Result<()> {
    cx.state.tables.names().release(name);
    let table = name.clone();
    alter(cx, &Step::Drop { table })
}

/// Gives the rows and the rejects of a table another name.
pub(crate) fn move_rows(cx: &mut Context, table: &MirrorTable, to: &Name) -> Result<()> {
    cx.source_views
        .drop_conflicting_view(cx.sink.connection(), to)?;
    cx.rejects.rename(cx.sink.connection(), &table.name, to)?;
    cx.sink.execute(Operation::Move(table, to))
}
