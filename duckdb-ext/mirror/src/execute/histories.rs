//! Executes the parts of a plan that concern history tables.

use maniac_base::Version;
use maniac_model::error::{Error, Result};
use maniac_model::source::Commit;

use super::context::Context;
use super::missed_commits;
use crate::history::commits::{self as of_commits, Recorded};
use crate::history::{columns, rows};
use crate::plan::{HistoryEnd, HistoryWrite, TablePlan, TableWrite};
use crate::state::mapper::Mapper;

/// Gives the histories of the tables that had stopped under the mapper `before` the commits that
/// they have missed since.
pub(super) fn record_missed(
    cx: &mut Context,
    tables: &[TablePlan],
    before: &Mapper,
    at: Version,
) -> Result<()> {
    for TablePlan { index, .. } in tables {
        if before.is_stopped(&cx.state.tables[*index].source) {
            missed_commits::record(cx, *index, at)?;
        }
    }
    Ok(())
}

/// Brings the histories to the version `at`, after their tables have been written.
pub(super) fn write(
    cx: &mut Context,
    ends: &[HistoryEnd],
    tables: &[TablePlan],
    commits: &[Commit],
    at: Version,
) -> Result<()> {
    for end in ends {
        let connection = cx.sink.connection();
        match end {
            HistoryEnd::TableDropped(history) => {
                rows::close_rows(connection, &cx.state.mapper, history, at)?
            }
            HistoryEnd::VersionsLost(history, common) => {
                rows::abandon_versions(connection, history, *common, at)?
            }
        }
    }

    for table in tables {
        let index = table.index;
        for write in &table.history {
            match write {
                HistoryWrite::EachCommit => record_each_commit(cx, table, commits, at)?,
                HistoryWrite::AddColumns => columns::create_or_alter(cx.sink, cx.state, index)?,
                HistoryWrite::ChangedKeys => compare_changed_keys(cx, table, at)?,
                HistoryWrite::AllRows => rows::record(cx.sink, cx.state, index, at, None)?,
            }
        }
    }
    Ok(())
}

fn record_each_commit(
    cx: &mut Context,
    table: &TablePlan,
    commits: &[Commit],
    at: Version,
) -> Result<()> {
    let index = table.index;
    let on_mismatch = cx.options.on_mismatch;
    match of_commits::record(cx.sink, cx.state, cx.rejects, on_mismatch, index, commits)? {
        Recorded::Done => Ok(()),
        Recorded::Widened => rows::record(cx.sink, cx.state, index, at, None),
        Recorded::KeysClash(_) if commits.len() == 1 => compare_changed_keys(cx, table, at),
        // This error makes the applier split the batch into single commits.
        Recorded::KeysClash(key) => Err(Error::Transform {
            table: cx.state.tables[index].name.to_string(),
            column: "the key".into(),
            key,
            reason: "two source rows have this key in the mirror".into(),
        }),
    }
}

fn compare_changed_keys(cx: &mut Context, table: &TablePlan, at: Version) -> Result<()> {
    let TableWrite::Upsert(changes) = &table.write else {
        return Ok(());
    };
    let keys = changes.keys(|_| true);
    rows::record(cx.sink, cx.state, table.index, at, Some(&keys))
}
