//! The partitioned views of a tiered mirror, which its lake tier maintains as tables of the lake.
//!
//! A tiered mirror has two sets of views. The hot tier, in native tables, has the definitions, and
//! the lake tier *adopts* those with partition keys.

use std::sync::Arc;

use super::definitions::ViewDefinitions;
use super::materialized_views::MaterializedViews;
use super::view::View;
use maniac_model::error::Result;
use maniac_sink::RowWriter;

impl ViewDefinitions {
    fn partitioned(&self) -> Vec<View> {
        self.views
            .iter()
            .filter(|view| !view.partition_by.is_empty())
            .cloned()
            .map(View::from_stored)
            .collect()
    }

    /// Returns true if the partitioned views of a lake tier are exactly those of these definitions.
    pub fn are_adopted_by(&self, lake: &MaterializedViews) -> bool {
        let adopted = lake
            .list
            .iter()
            .filter(|view| !view.partition_by.is_empty());
        adopted
            .map(View::request)
            .eq(self.partitioned().iter().map(View::request))
    }

    /// Replaces the partitioned views of a lake tier, in the current transaction. Those with a new
    /// definition are still to be computed.
    ///
    /// # Errors
    /// Fails if a statement fails.
    pub fn adopt_in(&self, lake: &mut MaterializedViews, writer: &mut dyn RowWriter) -> Result<()> {
        let mut partitioned = self.partitioned();
        // Keep the views whose definition is unchanged, and the lake's unpartitioned views.
        for mut existing in std::mem::take(&mut lake.list) {
            match partitioned
                .iter_mut()
                .find(|view| view.is_named(&existing.name))
            {
                Some(view) if view.request() == existing.request() => *view = existing,
                None if existing.partition_by.is_empty() => lake.list.push(existing),
                _ => existing.drop(writer)?,
            }
        }
        // The list is in dependency order, and a partitioned view reads no unpartitioned one.
        lake.list.splice(..0, partitioned);
        lake.resolver.renames = Arc::new(self.renames.clone());
        lake.needs_replan = true;
        // `create_catalog` does nothing without views, but the former ones must still be deleted.
        if lake.list.is_empty() {
            lake.write(writer)
        } else {
            lake.create_catalog(writer)
        }
    }
}
