//! Reads the inputs of a plan: the next commits, their net changes, and facts about the target.

pub(crate) mod batch_reader;
pub(crate) mod changes;
pub(crate) mod facts;

use std::sync::Arc;

use maniac_model::source::TableFilter;
use maniac_sink::state::StoredOptions;

/// Returns a test for the source tables that the mirror's selection includes.
pub(crate) fn table_filter(options: &StoredOptions) -> TableFilter {
    let selection = options.selection.clone();
    Arc::new(move |table, is_virtual| selection.has_table(table, is_virtual))
}
