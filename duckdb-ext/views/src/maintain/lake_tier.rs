//! The partitioned views of a tiered mirror, which its lake tier maintains as tables of the lake.
//!
//! Each tier has its own set of views. The hot tier has the definitions, and the lake tier adopts
//! those with partition keys.

use std::sync::Arc;

use super::definitions::ViewDefinitions;
use super::materialized_views::MaterializedViews;
use super::view::{View, ViewState};
use maniac_model::error::Result;
use maniac_sink::Sink;

impl ViewDefinitions {
    fn partitioned(&self) -> Vec<View> {
        let views = self.views.iter().cloned().map(View::from_stored);
        views
            .filter(|view| !view.partition_by.is_empty() && !view.is_shadow_or_old())
            .collect()
    }

    /// Returns true if a lake tier may go on maintaining a view that it had before it got its hot
    /// tier, so that the lake's readers keep it. One that reads a history table has stopped.
    fn keeps_unpartitioned(&self, existing: &View) -> bool {
        let mut defined = self.views.iter().cloned().map(View::from_stored);
        existing.partition_by.is_empty()
            && !existing.is_shadow_or_old()
            && !matches!(existing.state, ViewState::Stopped(_))
            && defined.any(|view| view.request() == existing.request())
    }

    /// Returns true if a lake tier has exactly the partitioned views of these definitions, and no
    /// other view that they lack.
    pub fn are_adopted_by(&self, lake: &MaterializedViews) -> bool {
        let adopted = lake
            .list
            .iter()
            .filter(|view| !self.keeps_unpartitioned(view));
        adopted
            .map(View::request)
            .eq(self.partitioned().iter().map(View::request))
    }

    /// Replaces the partitioned views of a lake tier, in the current transaction. Those with a new
    /// definition are still to be computed.
    ///
    /// # Errors
    /// Fails if a statement fails.
    pub fn adopt_in(&self, lake: &mut MaterializedViews, sink: &mut Sink) -> Result<()> {
        let mut partitioned = self.partitioned();
        // Keep the views whose definition is unchanged.
        for mut existing in std::mem::take(&mut lake.list) {
            match partitioned
                .iter_mut()
                .find(|view| view.is_named(&existing.name))
            {
                Some(view) if view.request() == existing.request() => *view = existing,
                None if self.keeps_unpartitioned(&existing) => lake.list.push(existing),
                _ => existing.drop(sink)?,
            }
        }
        // The list is in dependency order, and a partitioned view reads no unpartitioned one.
        lake.list.splice(..0, partitioned);
        lake.resolver.renames = Arc::new(self.renames.clone());
        lake.needs_replan = true;
        // `create_catalog` does nothing without views, but the former ones must still be deleted.
        if lake.list.is_empty() {
            lake.write(sink)
        } else {
            lake.create_catalog(sink)
        }
    }
}
