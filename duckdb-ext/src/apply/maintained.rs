//! Views that maintain themselves, as calls make and drop them, and where tables are made anew outside of batches.

use std::sync::Arc;
use std::time::Duration;

use super::Applier;
use crate::error::{Error, Result};
use crate::materialized::{Asked, Functions, MaintainedView, OLD, PlannedView, SHADOW};

impl Applier {
    /// The mirror's views that maintain themselves.
    pub fn maintained_views(&self) -> Vec<MaintainedView> {
        self.maintained.told(&self.writer.connection().target)
    }

    /// What a query would be as such a view.
    pub fn plan_view(&mut self, sql: &str, functions: Arc<Functions>) -> PlannedView {
        self.maintained.learn(functions);
        self.maintained.planned(self.writer.connection(), &self.tables, sql)
    }

    /// Makes such a view, or gives one another query.
    pub fn make_view(&mut self, asked: &Asked<'_>, functions: Arc<Functions>) -> Result<MaintainedView> {
        let name = asked.name;
        self.make_sure()?;
        self.maintained.learn(functions);
        if !self.maintained.has(self.writer.connection(), asked) {
            self.check_not_evolving(name)?;
            let shown = self.writer.connection().target.shown();
            let is_kept_free = name.starts_with(SHADOW) || name.starts_with(OLD);
            if is_kept_free || !self.maintained.knows(name) && !self.tables.names().is_free(name) {
                return Err(Error::input(format!(
                    "{shown} has a table {name} already: choose another name for the view"
                )));
            }
            let plan = self.maintained.plan_or_refuse(self.writer.connection(), &self.tables, asked)?;
            self.change_maintained(&format!("view {name} made"), name, &|applier| {
                applier.maintained.add(&mut *applier.writer, asked, plan.clone())?;
                applier.maintained.finish(&mut *applier.writer, &applier.tables, true).map(drop)
            })?;
            self.maintained.claim(&mut self.tables);
        }
        let made = self.maintained_views().into_iter().find(|view| view.name.eq_ignore_ascii_case(name));
        made.ok_or_else(|| Error::input(format!("view {name} was not made")))
    }

    pub fn drop_maintained(&mut self, name: &str) -> Result<()> {
        self.make_sure()?;
        self.check_not_evolving(name)?;
        let found = self.change_maintained(&format!("view {name} dropped"), name, &|applier| {
            applier.maintained.remove(&mut *applier.writer, name)
        })?;
        match found {
            true => self.tables.names().release(name),
            false => {
                let known: Vec<String> = self.maintained_views().into_iter().map(|view| view.name).collect();
                let known = if known.is_empty() { "none".to_string() } else { known.join(", ") };
                let shown = self.writer.connection().target.shown();
                return Err(Error::input(format!(
                    "{shown} has no view {name} made by maniac_view (there are: {known})"
                )));
            }
        }
        Ok(())
    }

    /// Finds the views that an earlier applier has left.
    pub(super) fn find_maintained(&mut self) -> Result<()> {
        self.maintained = self.maintained.reload(self.writer.connection(), &mut self.tables)?;
        Ok(())
    }

    /// How long until a view is to be computed anew without any change of rows.
    pub fn next_refresh(&self) -> Option<Duration> {
        self.maintained.next_refresh().into_iter().chain(self.restart.remaining()).min()
    }

    /// Recomputes the views, and restarts the tables, that are due.
    pub fn refresh_maintained(&mut self) -> Result<()> {
        if self.restart.take_due() {
            self.restart_stopped()?;
        }
        self.maintained.refresh();
        self.finish_maintained(false)
    }

    /// Computes views anew that are due, to be called where that was not in a batch. `copied`: their tables were made anew, perhaps
    /// with other types.
    pub(super) fn finish_maintained(&mut self, copied: bool) -> Result<()> {
        if !self.maintained.are_due() {
            return Ok(());
        }
        self.change_maintained("views computed anew", "", &|applier| {
            applier.maintained.finish(&mut *applier.writer, &applier.tables, copied).map(drop)
        })
    }

    /// Changes views in a transaction of their own, which is begun anew when other views fail in it than `own`.
    pub(super) fn change_maintained<T>(
        &mut self,
        what: &str,
        own: &str,
        change: &dyn Fn(&mut Applier) -> Result<T>,
    ) -> Result<T> {
        loop {
            let before = self.maintained.clone();
            let changed = self.transaction(|applier| {
                applier.writer.check_owner()?;
                let changed = change(applier)?;
                applier.writer.mark(what, Some(applier.version))?;
                Ok(changed)
            });
            let error = match changed {
                Ok(changed) => {
                    self.writer.forget();
                    self.writer.changed_tables(self.version);
                    return Ok(changed);
                }
                Err(error) => error,
            };
            self.doubt.raise();
            let is_own = self.maintained.has_failed(own);
            let is_of_other = self.maintained.undo(&before, &error) && !is_own;
            self.make_sure()?;
            if !is_of_other {
                self.find_maintained()?;
                return Err(error);
            }
        }
    }
}
