//! Reads what an attach must know into plain data, from which the [plan](super::plan) is made.

use std::time::Duration;

use maniac_base::{Presence, Version};
use maniac_duckdb_host::sessions::Lease;
use maniac_model::error::Result;
use maniac_model::source::Source;
use maniac_sink::MissingFiles;
use maniac_sink::state::{self, StateRow};
use maniac_sink::upgrade::{applied_time, applied_version};
use parking_lot::Mutex;

use super::inspection::Inspection;
use super::predecessor::{Predecessor, other_process};
use crate::definition::Definition;
use crate::mirror::Mirror;
use crate::options::MirrorOptions;
use crate::role::Role;
use crate::state::mapper::Mapper;

/// How long an attach waits for its source to reach the version of its lake.
pub(super) const SOURCE_TIMEOUT: Duration = Duration::from_secs(60);

/// What the target, the other databases and the source say about a mirror.
///
/// The previous owner may still change it. The claim fails if the owner has changed since, and the
/// applied version is read again afterwards.
#[derive(Default)]
pub(super) struct Found {
    pub schema_exists: bool,
    pub stored: Stored,
    /// The missing files of the tables that are yet to be repaired.
    pub missing: MissingFiles,
    /// True if a metadata table is among those, so that all tables must be reloaded.
    pub lacks_metadata: bool,
    /// True if the target is a lake that stores the definition of a tiered mirror.
    pub has_tier_definition: bool,
    /// The schemas with the mirror's name, whatever they mirror. That of the target comes last, and
    /// is listed only if it must be compared with others or gets tiers.
    pub schemas: Vec<Predecessor>,
}

/// What the target's schema has of a mirror.
#[derive(Default)]
pub(super) enum Stored {
    #[default]
    Nothing,
    /// A mirror in a lake whose state row cannot be read.
    LostState,
    Mirror(Box<StoredState>),
}

/// A mirror's state row, and what is known of its source and its owner.
pub(super) struct StoredState {
    pub row: StateRow,
    /// The applied version, which an open row does not have.
    pub applied: Version,
    /// Says whether the source has the applied commit.
    pub presence: Presence,
    pub source_head: Version,
    /// The id of another process on this machine that runs the mirror.
    pub other_process: Option<u32>,
    /// The version of the hot tier. It is read only if a lake tier is to change its `on_mismatch`.
    pub hot_version: Option<Version>,
}

impl Found {
    /// Completes the inspection of a mirror's own target. The caller holds the lake's lock.
    pub(super) fn in_target(
        session: &Lease,
        mirror: &Mirror,
        options: &MirrorOptions,
        inspection: Inspection,
    ) -> Result<Found> {
        let has_tier_definition = inspection.has_mirror()
            && mirror.target.is_lake()
            && Definition::of_tiers(session, &mirror.target)?.is_some();
        let lacks_metadata = inspection.needs_rebuild();
        let stored = match inspection.state {
            Some(row) => {
                Stored::Mirror(Box::new(StoredState::read(session, mirror, options, row)?))
            }
            None if inspection.has_lost_state => Stored::LostState,
            None => Stored::Nothing,
        };
        Ok(Found {
            schema_exists: inspection.schema_exists,
            stored,
            missing: inspection.missing,
            lacks_metadata,
            has_tier_definition,
            schemas: Vec::new(),
        })
    }

    /// Adds the schemas in the other databases. The caller holds neither the lake's lock nor
    /// `Sessions::work`.
    pub(super) fn add_schemas(
        &mut self,
        session: &Lease,
        mirror: &Mirror,
        options: &MirrorOptions,
    ) -> Result<()> {
        let needs_schemas = match mirror.role {
            // The lake tier has compared them, and has emptied a hot tier that is out of date.
            Role::HotTier(_) => !self.has_mirror(),
            // A new overlay inherits from its base mirror.
            Role::Whole | Role::LakeTier(_) => self.has_mirror() || options.over.is_none(),
        };
        if !needs_schemas {
            return Ok(());
        }
        let branch = mirror.source.identity();
        self.schemas = Predecessor::others(session, &mirror.target, &branch)?;

        // Without its stored options, the target has no generation to compare.
        if let Some(StoredState { row, .. }) = self.state()
            && row.attachment().is_ok()
            && (!self.schemas.is_empty() || self.gets_first_tiers(&mirror.role))
        {
            let _lake = mirror.lake_lock.as_deref().map(Mutex::lock);
            let own = Predecessor::read(session, mirror.target.clone(), row.clone(), &branch)?;
            self.schemas.push(own);
        }
        Ok(())
    }

    pub(super) fn has_mirror(&self) -> bool {
        !matches!(self.stored, Stored::Nothing)
    }

    pub(super) fn state(&self) -> Option<&StoredState> {
        match &self.stored {
            Stored::Mirror(state) => Some(state),
            Stored::Nothing | Stored::LostState => None,
        }
    }

    /// Returns true if the target is to be a lake tier, and its stored options have no tiers.
    pub(super) fn gets_first_tiers(&self, role: &Role) -> bool {
        let attachment = self.state().and_then(|state| state.row.attachment().ok());
        role.is_lake_tier() && attachment.is_some_and(|stored| !stored.may_be_tier())
    }
}

impl StoredState {
    fn read(
        session: &Lease,
        mirror: &Mirror,
        options: &MirrorOptions,
        row: StateRow,
    ) -> Result<StoredState> {
        let branch = mirror.source.identity();
        let applied =
            applied_version(session, &mirror.target, &branch, &row)?.unwrap_or(row.version);
        if mirror.replica.is_some() && row.store == branch.store {
            await_commit(&*mirror.source, applied)?;
        }
        // Another store or branch has no version in common with the mirror.
        let presence = if row.store == branch.store && row.branch_id == branch.branch_id {
            find_applied_commit(session, mirror, &row, applied)?
        } else {
            Presence::Absent { common: Version(0) }
        };

        let mut hot_version = None;
        if let Role::LakeTier(link) = &mirror.role
            && options
                .on_mismatch
                .is_some_and(|new| new != row.on_mismatch)
        {
            let (_, hot) = session.with_lakes_paused(|session| state::find(session, &link.hot))?;
            hot_version = hot.map(|hot| hot.version);
        }
        // Among replicas, the lease decides who writes.
        let other_process = match mirror.replica {
            Some(_) => None,
            None => other_process(&row),
        };
        Ok(StoredState {
            applied,
            presence,
            source_head: mirror.source.head()?,
            other_process,
            hot_version,
            row,
        })
    }
}

/// Lets a source get a commit that another replica, whose source may be ahead, has written to the
/// lake. The source may still lack it afterwards.
pub(super) fn await_commit(source: &dyn Source, version: Version) -> Result<()> {
    if source.head()? < version {
        source.catch_up(SOURCE_TIMEOUT)?;
    }
    Ok(())
}

/// Asks the mirror's own store and branch for the applied commit.
fn find_applied_commit(
    session: &Lease,
    Mirror { source, target, .. }: &Mirror,
    row: &StateRow,
    applied: Version,
) -> Result<Presence> {
    // Histories need every commit since the applied one, which a replica may have to download.
    if !source.is_cached(applied)
        && Mapper::read(session, target)?.is_some_and(|mapper| mapper.has_histories())
    {
        source.fetch_history()?;
    }

    // A restored store reuses version numbers, so a commit is identified by its time too.
    let branch = source.identity();
    let time_ms = applied_time(session, target, &branch, row)?;
    let mut presence = source.find_commit(applied, time_ms)?;
    let former_cluster = row.attachment().unwrap_or_default().cluster;
    if presence == Presence::Unknown && former_cluster != branch.cluster {
        // A replica may only lack the older history, which would decide the question.
        source.fetch_history()?;
        presence = source.find_commit(applied, time_ms)?;
    }

    // The mirror has no time if the source lacked the entry when the tables were loaded. An entry
    // that has appeared since then is suspect, except in a cluster, whose nodes and replicas each
    // begin at another version.
    let may_lack_entry = branch.cluster.is_some() || source.time_of(applied).is_none();
    let has_no_time = time_ms.is_none() && may_lack_entry;
    if presence == Presence::Unknown && has_no_time && !has_left_cluster(row, branch.cluster) {
        return Ok(Presence::Present);
    }
    Ok(presence)
}

/// Returns true if a mirror has followed another cluster than the one that its source now has.
pub(super) fn has_left_cluster(row: &StateRow, cluster: Option<u32>) -> bool {
    let former = row.attachment().unwrap_or_default().cluster;
    former.is_some() && former != cluster
}
