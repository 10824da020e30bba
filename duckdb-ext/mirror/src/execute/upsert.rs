//! Writes the changed rows of one table, at once or in pieces, and passes them on to the
//! materialized views that read it.

use maniac_base::Version;
use maniac_model::error::Result;
use maniac_model::source::ChangePieces;
use maniac_sink::netting::{NetTable, net};
use maniac_sink::upsert::{Outcome, has_row_filter};
use maniac_sink::{Changes, Connection};

use crate::convert::rejects::Resolution;
use crate::convert::transform::transform;
use crate::convert::whole_rows::{Patches, complete};
use crate::convert::{changed_rows, failed_rows};
use crate::execute::context::Context;
use crate::execute::stats::WriteStats;
use crate::plan::Obstacle;

/// Describes the changes of a table that are being written.
#[derive(Clone, Copy)]
pub(crate) struct Upsert {
    /// The table's index in the mirror's tables.
    pub index: usize,
    /// The version that the changes lead to.
    pub at: Version,
    /// True if no table's definition differs from that at the mirror's version.
    pub keeps_schema: bool,
}

/// The share of a table's changes that one call writes.
#[derive(Clone, Copy)]
enum Share {
    All,
    Piece,
}

impl Upsert {
    /// Writes the table's net changes, unless it meets an obstacle.
    pub(crate) fn write(
        self,
        cx: &mut Context,
        changes: &mut NetTable,
        stats: &mut WriteStats,
    ) -> Result<Option<Obstacle>> {
        self.write_share(cx, Share::All, changes, stats)
    }

    /// Like [`Upsert::write`], with only one piece in memory at a time. After an obstacle, some
    /// pieces may have been written, and the caller must reload the table.
    pub(crate) fn write_pieces(
        self,
        cx: &mut Context,
        pieces: ChangePieces,
        stats: &mut WriteStats,
    ) -> Result<Option<Obstacle>> {
        let table = cx.state.tables[self.index].clone();
        let mut written = WriteStats::default();
        for piece in pieces {
            let piece = piece?;
            if !piece.unkeyed.is_empty() {
                return Ok(Some(Obstacle::NullKey));
            }
            let Some((_, mut changes)) = net(&[piece]).pop() else {
                continue;
            };
            if let Some(reason) = cx.sink.advise(&table, &changes)? {
                return Ok(Some(Obstacle::Advice(reason)));
            }
            // Until the last piece, a lake shows the old rows beside the new ones. The delta of a
            // view cannot be computed from such a table.
            if cx.sink.target().is_lake() && changes.deleted() > 0 {
                cx.state.views.table_reloaded(&table.name);
            }
            let obstacle = self.write_share(cx, Share::Piece, &mut changes, &mut written)?;
            if obstacle.is_some() {
                return Ok(obstacle);
            }
            let rows = changes.changes.len() as u64;
            // A caller that waits for the mirror takes this count as a sign of progress.
            cx.sink.session().activity().add_loaded_rows(rows);
        }
        // A lake has postponed the deletions of all pieces until now.
        let outcome = cx.sink.write(&table, Changes::EndOfPieces)?;
        if outcome == Outcome::Applied {
            *stats += written;
        }
        Ok(Obstacle::of(outcome))
    }

    /// Writes all changes or one piece. Returns `Mismatches`, without writing, if columns need
    /// wider types.
    fn write_share(
        self,
        cx: &mut Context,
        share: Share,
        changes: &mut NetTable,
        stats: &mut WriteStats,
    ) -> Result<Option<Obstacle>> {
        let Upsert {
            index,
            at,
            keeps_schema,
        } = self;
        // Note the columns in which a number is first read as a time, since the status warns of
        // them.
        find_numeric_times(cx, index, changes);
        let table = &cx.state.tables[index];
        let on_mismatch = cx.options.on_mismatch;

        // Complete the rows, and make their values fit the columns.
        complete(
            cx.source,
            table,
            Patches::in_storage(cx.sink.storage(&table.name)),
            changes,
            at,
        )?;
        let connection @ Connection { session, .. } = cx.sink.connection();
        let resolution =
            cx.rejects
                .resolve_mismatches(connection, table, changes, on_mismatch, at)?;
        let (rounded, rejected) = match resolution {
            Resolution::Widen(columns) => return Ok(Some(Obstacle::Mismatches(columns))),
            Resolution::Fitting { rounded, rejected } => (rounded, rejected),
        };
        // After a schema change or a reject, a value that is unchanged in the source may still
        // change in the mirror, so write all columns.
        if !keeps_schema || cx.rejects.may_have(&table.name) {
            changes.unchanged.clear();
        }

        let target = &connection.target;
        failed_rows::check_placeholders(target, table, changes)?;
        // A search can miss a row through a file's statistics, or confuse two keys.
        let may_miss = target.is_lake() || table.keys_may_clash();
        if keeps_schema && may_miss && has_row_filter(table) {
            let before = cx.state.version;
            changes.included_before =
                changed_rows::count_included(session, cx.source, table, changes, before)?;
        }

        // The views need the old rows. Take them from the source if possible, and otherwise let
        // the views read them from the table before it changes.
        let old_and_new_rows = if keeps_schema && cx.state.views.needs_delta(table, changes) {
            changed_rows::register(session, cx.source, table, changes, cx.state.version)
        } else {
            None
        };
        if old_and_new_rows.is_none() {
            cx.state.views.before_write(connection, table, changes)?;
        }

        // For a mapped table, `mapped` holds the handle that keeps the rows available to the write
        // below, and the number of failed expressions.
        let mapped = transform(connection, table, cx.rejects, changes, on_mismatch, at)?;
        stats.failed += mapped.as_ref().map_or(0, |(_, failed)| *failed);
        let written = match share {
            Share::All => cx.sink.write(table, Changes::All(changes)),
            Share::Piece => cx.sink.write(table, Changes::Piece(changes)),
        };
        // A violated primary key becomes `DuplicateKey`, after which the batch is retried with a
        // reload.
        let outcome = written.map_err(|error| error.of_rows(&table.source))?;
        if outcome == Outcome::Applied {
            match &old_and_new_rows {
                Some([(_, old), (_, new)]) => cx.state.views.rows_replaced(
                    cx.sink.connection(),
                    table,
                    changes,
                    [old, new],
                )?,
                None => cx
                    .state
                    .views
                    .after_write(cx.sink.connection(), table, changes)?,
            }
            stats.rows += changes.changes.len() as u64;
            stats.rounded += rounded;
            stats.rejected += rejected;
        }
        Ok(Obstacle::of(outcome))
    }
}

/// Marks the columns in which the changes have the first number that is read as a time. The
/// mirror's status warns about such columns.
fn find_numeric_times(cx: &mut Context, index: usize, changes: &NetTable) {
    for position in 0..cx.state.tables[index].columns.len() {
        let column = &cx.state.tables[index].columns[position];
        let mut values = changes
            .changes
            .iter()
            .filter_map(|(_, net)| net.value(position));
        if column.column_type.is_temporal()
            && !column.has_numeric_times
            && values.any(|value| column.is_numeric_time(value))
        {
            cx.state.tables.table(index).columns[position].has_numeric_times = true;
        }
    }
}
