//! How an applier goes on with a mirror that is there: at the version that it shows, or with a new copy where that can't be.

use std::sync::Arc;

use maniac_base::Version;

use super::applier::Doubt;
use super::attach::Progress;
use super::current::counted;
use super::{Applier, FailedMappings};
use crate::error::{Error, Result};
use crate::load::copy::Attached;
use crate::load::rejects::Rejects;
use crate::materialized::Functions;
use crate::schema::renew;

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
        resync: bool,
        progress: Progress,
    ) -> Result<Vec<Attached>> {
        let Connection { session, target, owner, branch, .. } = self.writer.connection();
        self.version = shown_version(session, target, branch, state)?.unwrap_or(state.version);
        let common = match divergence(self.writer.connection(), state, self.version)? {
            Some((_, reason)) if !resync => {
                return Err(Error::input(format!(
                    "{} {reason}. Attach it with resync := true, which recopies its tables and keeps its mappings, \
                     histories and views, or choose another schema with schema := '...'",
                    target.shown()
                )));
            }
            diverged => diverged.map(|(common, _)| common),
        };
        if self.terms.selection.is_all() {
            self.terms.selection = state.selection.clone();
        }
        let has_new_selection = self.terms.selection != state.selection;
        if has_new_selection && self.selected(self.source.head()?)?.is_empty() {
            self.refuse_empty_choice(self.source.head()?)?;
        }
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
        if resync {
            return self.start_over(common, progress);
        }
        // Only now can nobody else move it any more.
        self.doubt.raise();
        match self.make_sure() {
            Err(Error::Expired(_)) => {
                self.doubt = Doubt::None;
                return self.start_over(None, progress);
            }
            sure => sure?,
        }
        let damage = self.find_damage()?;
        if damage.memory || damage.rejects {
            let copied = self.stopping(&|_, _| false, |applier, failed| {
                applier.renew_own_tables(true, true)?;
                applier.copy_again(None, failed, progress)
            })?;
            self.writer.changed_tables(self.version);
            return Ok(copied);
        }
        let sources = match self.selected(self.version) {
            // It was away for longer than the store keeps its past.
            Err(Error::Forgotten(_)) => return self.start_over(None, progress),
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
        if has_new_selection {
            self.source.check_readable(self.version, self.wanted())?;
        }
        if has_new_selection || !self.mapped.stopped.is_empty() {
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
    fn copy_again(
        &mut self,
        common: Option<Version>,
        failed: &FailedMappings,
        progress: Progress,
    ) -> Result<Vec<Attached>> {
        let (at, before, mapped) = (self.source.head()?, self.tables.clone(), self.mapped.clone());
        self.writer.pin_schema();
        let Connection { session, target, .. } = self.writer.connection();
        self.views.clear(session, target)?;
        self.maintained.clear(&mut *self.writer)?;
        state::rebase(self.writer.connection(), at, &self.terms.selection)?;
        common.map_or(Ok(()), |common| self.abandon_versions(common, at))?;
        let successors = self.follow_missed_migrations(at)?;
        self.drop_all_but(&self.selected(at)?)?;
        let tables = self.fresh_tables(at, failed, false)?;
        for table in std::mem::take(&mut self.tables).iter() {
            self.writer.drop_table(&table.name, true)?;
        }
        if !self.mappings().is_empty() {
            self.write_config()?;
        }
        let copied = self.copy_all(tables, at, None, progress)?;
        self.note_renames(&before, successors)?;
        self.end_histories(&before, &mapped, at).map(|()| copied)
    }

    /// Recopies all tables at the source's head, in one transaction. If the source has diverged from
    /// the mirror, `common` is the last version that they share.
    fn start_over(&mut self, common: Option<Version>, progress: Progress) -> Result<Vec<Attached>> {
        let copied = self.stopping(&|_, _| false, |applier, failed| applier.copy_again(common, failed, progress))?;
        self.writer.changed_tables(self.version);
        Ok(copied)
    }

    /// The same for a mirror that is attached.
    pub fn catch_up_by_copy(&mut self) -> Result<()> {
        // It may have been committed nevertheless.
        self.start_over(None, &|_, _| ()).inspect_err(|_| self.doubt.raise())?;
        self.writer.learn(&self.tables)?;
        self.finish_maintained(true)?;
        self.note_views(true);
        self.refresh_views();
        Ok(())
    }
}

/// If the source lacks the mirror's `version`, returns their last common version and a description.
fn divergence(connection: &Connection, state: &State, version: Version) -> Result<Option<(Version, String)>> {
    let Connection { session, target, branch: identity, source, .. } = connection;
    if state.store == identity.store && state.branch_id == identity.branch_id {
        let (head, location) = (source.head()?, &identity.location);
        let common = shown_time(session, target, identity, state)?.and_then(|time| source.diverged_at(version, time));
        return Ok(match version > head {
            true => Some((
                common.unwrap_or(head),
                format!("shows version {version} and {location} is at {head}: the store is older than its mirror"),
            )),
            false => common.map(|common| {
                (
                    common,
                    format!("shows a version {version} that {location} does not have: the store went back to a backup"),
                )
            }),
        });
    }
    let (was, now) = ((&state.branch, &state.location), (&identity.branch, &identity.location));
    let which = match (was == now, state.store == identity.store) {
        (true, true) => {
            format!("a branch {} of {} that has been dropped, not the one of that name that is there now", now.0, now.1)
        }
        (true, false) => format!("a store that was at {} before, not the one that is there now", now.1),
        (false, _) => format!("branch {} of {}, not branch {} of {}", was.0, was.1, now.0, now.1),
    };
    Ok(Some((Version(0), format!("mirrors {which}"))))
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
