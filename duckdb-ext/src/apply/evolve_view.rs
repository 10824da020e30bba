//! Another query for a view while the mirror goes on. Its shadow is a view too, which batches maintain, and so is the old one for
//! as long as it is kept.

use std::sync::Arc;
use std::sync::mpsc::RecvTimeoutError;
use std::time::Duration;

use super::Applier;
use super::configured::Evolution;
use crate::error::{Error, Result};
use crate::materialized::{Asked, Functions, Readiness};
use crate::target::Connection;

/// How long the next batch waits for the check.
const LOOK: Duration = Duration::from_millis(10);

impl Applier {
    pub fn evolve_view(&mut self, asked: &Asked<'_>, functions: Arc<Functions>, keep: Duration) -> Result<()> {
        let (name, new) = (asked.name, Evolution { is_view: true, ..self.new_evolution(asked.name, keep)? });
        if !self.maintained_views().iter().any(|view| view.name.eq_ignore_ascii_case(name)) {
            return Err(Error::input(format!("the mirror has no view {name}: make it with maniac_view")));
        }
        self.maintained.learn(functions);
        let plan = self.maintained.plan_or_refuse(self.writer.connection(), &self.tables, asked)?;
        self.note_evolution(&new, &|applier| {
            applier.drop_beside(name)?;
            applier.maintained.add(&mut *applier.writer, &Asked { name: &new.beside(), ..*asked }, plan.clone())?;
            applier.maintained.write(&*applier.writer)
        })
    }

    /// Does a step, and says whether that was the exchange.
    pub(super) fn build_view(&mut self, evolution: &Evolution) -> Result<bool> {
        let (shadow, check) = (evolution.beside(), self.building.view_check.take());
        let Connection { session, target, .. } = self.writer.connection();
        let check = match self.maintained.readiness(target, &shadow) {
            Readiness::Stopped(reason) => return Err(Error::input(reason)),
            Readiness::Filled(query) => check.map_or_else(|| session.ask_aside(query), Ok)?,
            Readiness::Filling(_) => {
                return self.change_maintained(&format!("{} evolves", evolution.table), &shadow, &|applier| {
                    applier.maintained.fill(&*applier.writer, &applier.tables, &shadow)?;
                    applier.maintained.finish(&mut *applier.writer, &applier.tables, false).map(|_| false)
                });
            }
        };
        let answer = match check.recv_timeout(LOOK) {
            Err(RecvTimeoutError::Timeout) => {
                self.building.view_check = Some(check);
                return Ok(false);
            }
            answer => answer.map_err(Error::source)??,
        };
        if answer.as_deref() != Some("true") {
            return Err(Error::source(format!("the rows of {shadow} are not those of its query")));
        }
        let next = evolution.exchanged_at(self.version);
        let kept_as = evolution.exchanged.is_none().then(|| next.beside());
        self.note_evolution(&next, &|applier| {
            applier.maintained.exchange(&mut *applier.writer, &evolution.table, &shadow, kept_as.as_deref())?;
            applier.maintained.finish(&mut *applier.writer, &applier.tables, true).map(drop)
        })?;
        Ok(true)
    }
}
