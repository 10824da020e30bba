//! How an applier goes on with a mirror that is there: at the version that it shows, or with a new copy where that can't be.

use std::sync::Arc;

use super::applier::Doubt;
use super::attach::Progress;
use super::current::counted;
use super::{Applier, FailedMappings};
use crate::error::{Error, Result};
use crate::load::copy::Attached;
use crate::load::rejects::Rejects;
use crate::materialized::Functions;
use crate::schema::renew;
use crate::source::Identity;
use crate::target::state::{self, State};
use crate::target::{
    Connection, MaintenanceChange, Owner, Target, is_alive, may_live, shown_time, shown_version, upsert,
};

/// Seconds after which an applier of another machine that said that it was compacting is believed to be dead.
const COMPACTING_LIMIT: i64 = 10 * 60;

impl Applier {
    pub(super) fn resume(
        &mut self,
        state: &State,
        upkeep: MaintenanceChange,
        progress: Progress,
    ) -> Result<Vec<Attached>> {
        let Connection { session, target, owner, branch, .. } = self.writer.connection();
        let shown = target.shown();
        check_source(target, state, branch)?;
        self.version = shown_version(session, target, branch, state)?.unwrap_or(state.version);
        let head = self.source.head()?;
        if self.version > head {
            return Err(Error::input(format!(
                "{shown} shows version {} and {} is at {head}: the store is older than its mirror. Drop the schema \
                 {shown} to copy it anew",
                self.version, branch.location
            )));
        }
        if shown_time(session, target, branch, state)?.is_some_and(|time| self.source.lacks_commit(time)) {
            return Err(Error::input(format!(
                "{shown} shows a version {} that {} does not have: the store went back to a backup, and has another history \
                 since. Drop the schema {shown} to copy it anew",
                self.version, branch.location
            )));
        }
        if !self.terms.selection.is_all() && self.terms.selection != state.selection {
            return Err(Error::input(format!(
                "{shown} was made with other tables ({}): leave tables and exclude out to go on with those, choose another \
                 schema with schema := '...', or drop that one",
                state.selection.to_text()
            )));
        }
        self.terms.selection = state.selection.clone();
        self.terms.upkeep = upkeep.of(state.upkeep);
        check_rival(target, state, owner)?;
        self.read_tables()?;
        if crate::materialized::exist(self.writer.connection()) {
            let functions = self.writer.connection().session.look_around(Functions::read)?;
            self.maintained.learn(Arc::new(functions));
            self.find_maintained()?;
        }
        self.transaction(|applier| {
            let Connection { session, target, owner, .. } = applier.writer.connection();
            state::claim(session, target, owner, state, &applier.terms)?;
            applier.writer.fence(&applier.tables)?;
            applier.writer.mark("attached", None)
        })?;
        let Connection { session, target, .. } = self.writer.connection();
        self.rejects = Rejects::open(session, target)?;
        // Only now can nobody else move it any more.
        self.doubt.raise();
        match self.make_sure() {
            Err(Error::Expired(_)) => {
                self.doubt = Doubt::None;
                return self.start_over(progress);
            }
            sure => sure?,
        }
        let damage = self.find_damage()?;
        if damage.memory || damage.rejects {
            let copied = self.stopping(&|_, _| false, |applier, failed| {
                applier.renew_own_tables(true, true)?;
                applier.copy_again(failed, progress)
            })?;
            self.writer.changed_tables(self.version);
            return Ok(copied);
        }
        let sources = match self.selected(self.version) {
            // It was away for longer than the store keeps its past.
            Err(Error::Forgotten(_)) => return self.start_over(progress),
            sources => sources?,
        };
        let stored = self.tables.clone();
        let target = &self.writer.connection().target;
        let renewed = renew(&mut self.tables, &sources, &target.reserved_names());
        let known = self.tables.len();
        self.map_stored()?;
        // Views may read what mappings compute.
        self.find_maintained()?;
        let Connection { session, target, .. } = self.writer.connection();
        let mut damaged = session.look_around(|session| upsert::damaged(session, target, &self.tables))?;
        damaged.extend(renewed);
        damaged.extend(damage.tables);
        if !damaged.is_empty() || self.tables.len() < known {
            self.stopping(&|_, _| false, |applier, failed| applier.repair(&damaged, failed, &stored, progress))?;
            self.writer.changed_tables(self.version);
        }
        if !self.mapped.stopped.is_empty() {
            self.configure(self.config().clone(), progress)?;
        }
        self.counted()
    }

    /// Finds out, after a failure that could not be judged when it happened, which version the mirror shows.
    pub fn make_sure(&mut self) -> Result<()> {
        if self.doubt == Doubt::None {
            return Ok(());
        }
        self.writer.forget();
        let Connection { session, target, owner, branch, .. } = self.writer.connection();
        let state = state::read(session, target)?;
        if state.owner != owner.token() {
            return Err(state::overtaken(target));
        }
        let shown = shown_version(session, target, branch, &state)?;
        let shown = shown.ok_or_else(|| {
            Error::Expired(format!(
                "the snapshots of the lake that recorded which version {} shows are gone: detach it and attach it again, \
                 which copies the tables anew",
                target.shown()
            ))
        })?;
        if shown != self.version || self.doubt == Doubt::Configuration {
            self.version = shown;
            self.read_config()?;
            self.read_tables()?;
            self.map_stored()?;
            self.find_maintained()?;
        }
        self.doubt = Doubt::None;
        Ok(())
    }

    /// The mirror's tables with their rows.
    pub(super) fn counted(&self) -> Result<Vec<Attached>> {
        let Connection { session, target, .. } = self.writer.connection();
        counted(session, target, &self.tables)
    }

    /// Copies all tables again into a mirror of which nobody can tell any more what it shows.
    fn copy_again(&mut self, failed: &FailedMappings, progress: Progress) -> Result<Vec<Attached>> {
        let at = self.source.head()?;
        self.writer.pin_schema();
        let Connection { session, target, .. } = self.writer.connection();
        self.views.clear(session, target)?;
        self.maintained.clear(&mut *self.writer)?;
        state::settle(self.writer.connection(), at, false)?;
        let tables = self.fresh_tables(at, failed, false)?;
        for table in tables.iter() {
            self.drop_stopped(&table.source)?;
        }
        for table in std::mem::take(&mut self.tables).iter() {
            self.writer.drop_table(&table.name, true)?;
        }
        if !self.mappings().is_empty() {
            self.write_config()?;
        }
        self.copy_all(tables, at, None, progress)
    }

    /// Copies all tables as they are now, in one transaction: the store does not keep what follows the version that they show.
    fn start_over(&mut self, progress: Progress) -> Result<Vec<Attached>> {
        let copied = self.stopping(&|_, _| false, |applier, failed| applier.copy_again(failed, progress))?;
        self.writer.changed_tables(self.version);
        Ok(copied)
    }

    /// The same for a mirror that is attached.
    pub fn catch_up_by_copy(&mut self) -> Result<()> {
        // It may have been committed nevertheless.
        self.start_over(&|_, _| ()).inspect_err(|_| self.doubt.raise())?;
        self.writer.learn(&self.tables)?;
        self.finish_maintained(true)?;
        self.note_views(true);
        self.refresh_views();
        Ok(())
    }
}

/// Fails if the mirror is one of another branch.
fn check_source(target: &Target, state: &State, identity: &Identity) -> Result<()> {
    if state.store == identity.store && state.branch_id == identity.branch_id {
        return Ok(());
    }
    let (was, now) = ((&state.branch, &state.location), (&identity.branch, &identity.location));
    let which = match (was == now, state.store == identity.store) {
        (true, true) => {
            format!("a branch {} of {} that has been dropped, not the one of that name that is there now", now.0, now.1)
        }
        (true, false) => format!("a store that was at {} before, not the one that is there now", now.1),
        (false, _) => format!("branch {} of {}, not branch {} of {}", was.0, was.1, now.0, now.1),
    };
    Err(Error::input(format!(
        "{} mirrors {which}: choose another schema with schema := '...', or drop that one",
        target.shown()
    )))
}

/// Fails if another process applies the mirror, or may do so.
fn check_rival(target: &Target, state: &State, owner: &Owner) -> Result<()> {
    let Some(rival) = Owner::parse(&state.owner).filter(|rival| rival != owner) else { return Ok(()) };
    let (shown, process) = (target.shown(), rival.process);
    match state.compacting {
        Some(seconds @ ..COMPACTING_LIMIT) if may_live(&rival) => Err(Error::input(format!(
            "process {process} of another machine has been compacting {shown} for {seconds} s, and it can't be taken over \
             meanwhile: try again, or detach it there"
        ))),
        _ if is_alive(&rival) => Err(Error::input(format!(
            "process {process} on this machine applies changes to {shown}: call maniac_detach there first, or end it"
        ))),
        _ => Ok(()),
    }
}
