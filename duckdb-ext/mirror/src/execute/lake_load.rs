//! Loads a table of the hot tier from the lake, so that its old rows never enter native tables.
//!
//! The tiers apply their batches independently, so the lake may be at an earlier or at a later
//! version than the one to load. The difference between the two is written as ordinary changes.

use maniac_base::Version;
use maniac_model::error::Result;
use maniac_model::schema::{OnMismatch, REJECTS_TABLE};
use maniac_model::source::{ChangePieces, Source};
use maniac_model::sql::{literal, sql};
use maniac_sink::tiered::LakeInventory;
use maniac_sink::{OldRows, Operation, Target, repairs};

use crate::execute::context::Context;
use crate::execute::stats::WriteStats;
use crate::execute::upsert::Upsert;
use crate::plan::Obstacle;

/// Creates a table as of version `at`. Returns `None`, and creates nothing, if the sink is no hot
/// tier or the table must be copied from the source.
pub(crate) fn load_from_lake(
    cx: &mut Context,
    index: usize,
    at: Version,
) -> Result<Option<WriteStats>> {
    let Some(tier) = cx.sink.as_hot_tier_mut() else {
        return Ok(None);
    };
    let table = cx.state.tables[index].clone();
    let Some(inventory) = tier.inventory_for_load(&table, cx.source, at)? else {
        return Ok(None);
    };
    // The lake's rows are of no use if the source cannot supply the changes from their version.
    let Some(difference) = difference(cx.source, &table.source, inventory.version, at)? else {
        return Ok(None);
    };
    let lake = tier.link().lake.clone();
    let Some(rows) =
        tier.load_from_lake(&inventory, cx.state.tables.table(index), cx.source, at)?
    else {
        return Ok(None);
    };
    let rejected = copy_rejects(cx, index, &lake, &inventory)?;

    let changes = Upsert {
        index,
        at,
        keeps_schema: false,
    };
    // If the changes cannot be applied row by row, remove what was created, so that the caller can
    // copy the table from the source.
    let obstacle = changes.write_pieces(cx, difference, &mut WriteStats::default())?;
    if obstacle == Some(Obstacle::WrongRows) {
        repairs::report(cx.sink.target(), &table.name, "its lake has wrong rows");
    }
    if obstacle.is_some() {
        cx.rejects.delete(cx.sink.connection(), &table.name)?;
        cx.sink
            .execute(Operation::Drop(&table.name, OldRows::Valid))?;
        return Ok(None);
    }
    Ok(Some(WriteStats {
        rows,
        rejected,
        ..WriteStats::default()
    }))
}

/// Returns the changes of a table between two versions, if it has the same definition at both. They
/// come in pieces of bounded size. `None` also means that the table's pages cannot be compared.
fn difference(
    source: &dyn Source,
    table: &str,
    from: Version,
    to: Version,
) -> Result<Option<ChangePieces>> {
    if from == to {
        return Ok(Some(Box::new(std::iter::empty())));
    }
    let Some(pieces) = source.table_changes(from, to, table)? else {
        return Ok(None);
    };
    let definition_at = |version| -> Result<_> {
        let mut tables = source.tables(version)?.into_iter();
        Ok(tables.find(|other| other.name == table))
    };
    if definition_at(from)? != definition_at(to)? {
        return Ok(None);
    }
    Ok(Some(pieces))
}

/// Copies the table's rejected values from the lake, and returns their number.
fn copy_rejects(
    cx: &mut Context,
    index: usize,
    lake: &Target,
    inventory: &LakeInventory,
) -> Result<u64> {
    let session = cx.sink.session();
    let table = &cx.state.tables[index];
    // A user of this policy queries the rejects, so the table must exist while it is empty.
    if cx.options.on_mismatch == OnMismatch::Null {
        cx.rejects.create_table(session, cx.sink.target())?;
    }
    let Some(in_lake) = inventory
        .table(&table.source)
        .filter(|in_lake| in_lake.has_rejects)
    else {
        return Ok(0);
    };
    cx.rejects.create_table(session, cx.sink.target())?;
    cx.rejects.mark(&table.name);
    // Read the snapshot from which the rows came. The table may have another name in the lake.
    session.run(&sql!(
        "INSERT INTO {} SELECT * REPLACE ({} AS table_name) FROM {} AT (VERSION => {}) WHERE table_name = {}",
        cx.sink.target().table(REJECTS_TABLE),
        literal(&table.name),
        lake.table(REJECTS_TABLE),
        inventory.snapshot,
        literal(&in_lake.table.name)
    ))
}
