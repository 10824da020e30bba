//! Creates and ends the records of evolutions inside a transaction, which may be a batch.
//!
//! An *evolution* changes a mapping or a view's query while the mirror runs. It builds a *shadow*
//! with the new definition, and then swaps it with the live table. An *overlay* is a table that
//! stores only the rows in which its branch differs, and reads the others from the mirror of
//! another branch, its *base mirror*.
//!
//! After the swap, the old table is *kept* for a while, so that the evolution can be rolled back.

use std::time::Duration;

use maniac_model::error::Result;
use maniac_model::schema::{Mapping, Tables};
use maniac_model::source::TableChange;
use maniac_sink::Sink;
use maniac_views::{OLD, SHADOW};

use crate::apply::loader;
use crate::apply::mapper::{Evolution, Stage};
use crate::apply::state::MirrorState;
use crate::load::rejects::Rejects;

/// Returns a new record whose shadow names are not in use. `keep` is how long the old table is
/// kept.
pub(crate) fn new_evolution(state: &mut MirrorState, table: &str, keep: Duration) -> Evolution {
    let numbers_in_use = state.mapper.evolutions().iter().map(|other| other.number);
    let mut number = numbers_in_use.max().unwrap_or(0) + 1;
    while [SHADOW, OLD]
        .iter()
        .any(|name| !state.tables.names().is_free(&format!("{name}{number}")))
    {
        number += 1;
    }

    Evolution {
        number,
        table: table.to_string(),
        is_view: false,
        is_copy: false,
        stage: Stage::Building,
        mapping: Mapping::default(),
        keep_ms: keep.as_millis().try_into().unwrap_or(i64::MAX),
        exchanged: None,
    }
}

/// Schedules the replacement of an overlay by a full copy, which is made between batches. Returns
/// false if the caller must reload the table itself: it is not an overlay, or its last evolution
/// has failed or can still be rolled back.
pub(crate) fn copy_in_background(
    sink: &dyn Sink,
    state: &mut MirrorState,
    index: usize,
) -> Result<bool> {
    let table = state.tables[index].source.clone();
    if !is_overlay(sink, &state.tables, &table) {
        return Ok(false);
    }
    match state.mapper.evolution_of(&table) {
        // A shadow that is being built will replace the overlay anyway.
        Some(Evolution {
            stage: Stage::Building,
            ..
        }) => Ok(true),
        Some(Evolution {
            stage: Stage::Failed(_) | Stage::Kept,
            ..
        }) => Ok(false),
        // The copy is an evolution to the same mapping, which need not keep the old table.
        _ => {
            let mapping = state.mapper.mapping_of(&table);
            let copy = Evolution {
                is_copy: true,
                mapping,
                ..new_evolution(state, &table, Duration::ZERO)
            };
            state.mapper.write_evolution(sink.connection(), &copy)?;
            Ok(true)
        }
    }
}

/// Returns true if a source table is mirrored as an overlay, the only kind that cannot be altered.
pub(crate) fn is_overlay(sink: &dyn Sink, tables: &Tables, table: &str) -> bool {
    tables
        .position(table)
        .is_some_and(|index| !sink.can_alter(&tables[index].name))
}

/// Ends the evolutions of renamed tables. A record identifies its table by name, and another table
/// may have that name after this commit.
pub(crate) fn end_for_renamed_tables(
    sink: &mut dyn Sink,
    state: &mut MirrorState,
    rejects: &Rejects,
    changes: &[TableChange],
) -> Result<()> {
    for change in changes {
        let (Some(before), Some(after)) = (&change.before, &change.after) else {
            continue;
        };
        let Some(evolution) = state.mapper.evolution_of(before) else {
            continue;
        };
        if evolution.is_view || before.eq_ignore_ascii_case(&after.name) {
            continue;
        }
        // A shadow that is being built is abandoned, and a kept table can no longer be restored.
        let stage = match evolution.stage {
            Stage::Building => {
                Stage::Failed(format!("the source has renamed {before} to {}", after.name))
            }
            Stage::Kept => Stage::Done,
            // The evolution has ended already.
            _ => continue,
        };
        drop_shadow(sink, state, rejects, before)?;
        state
            .mapper
            .write_evolution(sink.connection(), &Evolution { stage, ..evolution })?;
    }
    Ok(())
}

/// Drops the shadow, or the kept old version, of a table or view.
pub(crate) fn drop_shadow(
    sink: &mut dyn Sink,
    state: &mut MirrorState,
    rejects: &Rejects,
    table: &str,
) -> Result<()> {
    let Some(evolution) = state.mapper.evolution_of(table) else {
        return Ok(());
    };
    if evolution.is_view {
        state.views.remove(sink, &evolution.shadow_name())?;
        Ok(())
    } else {
        loader::drop_table(sink, state, rejects, &evolution.shadow_name())
    }
}
