//! Executes the parts of a plan that concern history tables.

use maniac_base::Version;
use maniac_model::error::Result;
use maniac_model::source::Commit;

use super::context::Context;
use crate::history::{columns, commits as of_commits, rows};
use crate::plan::{HistoryEnd, HistoryWrite, TablePlan, TableWrite};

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
                HistoryWrite::EachCommit => {
                    let on_mismatch = cx.options.on_mismatch;
                    of_commits::record(cx.sink, cx.state, cx.rejects, on_mismatch, index, commits)?;
                }
                HistoryWrite::AddColumns => columns::create_or_alter(cx.sink, cx.state, index)?,
                HistoryWrite::ChangedKeys => {
                    if let TableWrite::Upsert(changes) = &table.write {
                        let keys = changes.keys(|_| true);
                        rows::record(cx.sink, cx.state, index, at, Some(&keys))?;
                    }
                }
                HistoryWrite::AllRows => rows::record(cx.sink, cx.state, index, at, None)?,
            }
        }
    }
    Ok(())
}
