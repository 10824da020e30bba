//! Gives a schema the views that another one has defined.
//!
//! Each tier has its own set of views. The writer's hot tier has the definitions. Its lake tier
//! adopts those with partition keys, and the hot tier of a standby adopts all.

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
        let keeps = |view: &View| self.keeps_unpartitioned(view);
        self.install(self.partitioned(), keeps, lake, sink)
    }

    /// Replaces `views` with these, in the current transaction. A view whose definition is
    /// unchanged keeps its rows, and the others are still to be computed.
    ///
    /// # Errors
    /// Fails if a statement fails.
    pub fn replace(&self, views: &mut MaterializedViews, sink: &mut Sink) -> Result<()> {
        let wanted = self.views.iter().cloned().map(View::from_stored);
        self.install(wanted.collect(), |_| false, views, sink)
    }

    /// Replaces `views` with the `wanted` ones of these definitions, and with those that `keeps`
    /// accepts.
    fn install(
        &self,
        mut wanted: Vec<View>,
        keeps: impl Fn(&View) -> bool,
        views: &mut MaterializedViews,
        sink: &mut Sink,
    ) -> Result<()> {
        let had_views = !views.list.is_empty();
        // Keep the views whose definition is unchanged.
        for mut existing in std::mem::take(&mut views.list) {
            match wanted.iter_mut().find(|view| view.is_named(&existing.name)) {
                Some(view) if view.request() == existing.request() => *view = existing,
                None if keeps(&existing) => views.list.push(existing),
                _ => existing.drop(sink)?,
            }
        }
        // The list is in dependency order, and a wanted view reads no other one.
        views.list.splice(..0, wanted);
        views.needs_replan = true;

        if *views.resolver.renames != self.renames {
            views.resolver.renames = Arc::new(self.renames.clone());
            self.renames.write(sink)?;
        }
        // `create_catalog` does nothing without views, but the former ones must still be deleted.
        if views.list.is_empty() && had_views {
            views.write(sink)
        } else {
            views.create_catalog(sink)
        }
    }
}
