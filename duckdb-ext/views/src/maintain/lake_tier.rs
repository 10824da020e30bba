//! The partitioned views of a tiered mirror, which its lake tier maintains as tables of the lake.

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
        let own = lake
            .list
            .iter()
            .filter(|view| !view.partition_by.is_empty());
        own.map(View::request)
            .eq(self.partitioned().iter().map(View::request))
    }

    /// Replaces the partitioned views of a lake tier, in the current transaction. Those with a new
    /// definition are still to be computed.
    ///
    /// # Errors
    /// Fails if a statement fails.
    pub fn adopt_in(&self, lake: &mut MaterializedViews, writer: &mut dyn RowWriter) -> Result<()> {
        let mut wanted = self.partitioned();
        for mut own in std::mem::take(&mut lake.list) {
            match wanted.iter_mut().find(|view| view.is_named(&own.name)) {
                Some(view) if view.request() == own.request() => *view = own,
                None if own.partition_by.is_empty() => lake.list.push(own),
                _ => own.drop(writer)?,
            }
        }
        lake.list.splice(..0, wanted);
        lake.resolver.renames = Arc::new(self.renames.clone());
        lake.needs_replan = true;
        if lake.list.is_empty() {
            lake.write(writer)
        } else {
            lake.create_catalog(writer)
        }
    }
}
