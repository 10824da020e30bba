//! Finds the schemas that have one mirror's name and branch, and decides whose definition holds.
//!
//! A move leaves a schema behind, a tiered mirror has two, and an old database file may return at
//! any time. See docs/design/definitions.md.

use maniac_base::Version;
use maniac_duckdb_host::sessions::Lease;
use maniac_duckdb_host::{Row, Session, columns};
use maniac_model::config::Attachment;
use maniac_model::error::Result;
use maniac_model::schema::{Mappings, STATE_TABLE};
use maniac_model::source::Identity;
use maniac_model::sql::{Name, literal, sql};
use maniac_sink::state::{self, StateRow};
use maniac_sink::upgrade::{applied_time, applied_version};
use maniac_sink::{DATABASE_TYPES, Owner, Target, is_alive};
use parking_lot::Mutex;

use crate::definition::Definition;
use crate::mirror::Mirror;

/// A schema from which a mirror may inherit its definition and its histories.
#[derive(Clone)]
pub(crate) struct Predecessor {
    pub target: Target,
    pub state: StateRow,
    /// The stored source and options, which are empty if they cannot be read.
    pub attachment: Attachment,
    pub definition: Definition,
    /// True for a lake that stores the definition of a tiered mirror.
    pub is_lake_tier: bool,
    /// The id of another process on this machine that runs the schema.
    pub other_process: Option<u32>,
}

impl Predecessor {
    pub(crate) fn read(
        session: &Session,
        target: Target,
        state: StateRow,
        of: &Identity,
    ) -> Result<Predecessor> {
        let of_tiers = Definition::of_tiers(session, &target)?;
        let is_lake_tier = of_tiers.is_some();
        let definition = match of_tiers {
            Some(definition) => definition,
            None => {
                // If the snapshots that recorded a later version have expired, the state row's
                // version counts.
                let version =
                    applied_version(session, &target, of, &state)?.unwrap_or(state.version);
                let committed_ms = applied_time(session, &target, of, &state)?;
                Definition::of_schema(session, &target, version, committed_ms)?
            }
        };
        Ok(Predecessor {
            target,
            attachment: state.attachment().unwrap_or_default(),
            other_process: other_process(&state),
            state,
            definition,
            is_lake_tier,
        })
    }

    /// Returns the schemas with the name of `target` in all other databases, whatever they mirror.
    /// The caller must not hold `Sessions::work`.
    pub(crate) fn others(
        session: &Lease,
        target: &Target,
        of: &Identity,
    ) -> Result<Vec<Predecessor>> {
        // Listing the tables of a thousand mirrors takes a tenth of a second, so first check
        // cheaply whether any other database may have this mirror.
        let others = sql!(
            "SELECT database_name, readonly::VARCHAR FROM duckdb_databases() \
             WHERE NOT internal AND type IN ({DATABASE_TYPES}) AND database_name <> {}",
            literal(&target.catalog)
        );
        // `columns` does not find the tables of a read-only database, so such a one always counts.
        let may_have_mirror = |row: &Vec<Option<String>>| match row.as_slice() {
            [Some(name), Some(readonly)] => {
                readonly == "true" || columns(session, name, &target.schema, STATE_TABLE).is_some()
            }
            _ => true,
        };
        let has_candidate = session.with_lakes_paused(|session| {
            let databases = session.catalog_query(&others)?;
            Ok(databases.iter().any(may_have_mirror))
        })?;
        if !has_candidate {
            return Ok(Vec::new());
        }
        session.with_writers_paused(|session| Predecessor::search(session, target, of))
    }

    fn search(session: &Session, target: &Target, of: &Identity) -> Result<Vec<Predecessor>> {
        let rows = session.query(&sql!(
            "SELECT database_name, type FROM duckdb_tables() JOIN duckdb_databases() USING (database_name) \
             WHERE lower(schema_name) = lower({}) AND table_name = '{STATE_TABLE}' AND database_name <> {} \
             ORDER BY type DESC, database_name",
            literal(&target.schema),
            literal(&target.catalog)
        ))?;
        let mut schemas = Vec::new();
        for mut row in rows.into_iter().map(Row::from) {
            let catalog: Name = row.get()?;
            let kind: String = row.get()?;
            let target = Target::of_database_type(session, &kind, catalog, target.schema.clone())?;
            let state = state::read(session, &target)?;
            schemas.push(Predecessor::read(session, target, state, of)?);
        }
        Ok(schemas)
    }

    /// Returns the schema whose definition holds, among those of one mirror. `lake` is the lake
    /// that a call makes a tier, if any.
    pub(crate) fn newest<'a>(
        schemas: &[&'a Predecessor],
        lake: Option<&Target>,
    ) -> Option<&'a Predecessor> {
        let generation = schemas.iter().map(|schema| schema.generation()).max()?;
        let mut current = schemas
            .iter()
            .copied()
            .filter(|schema| schema.generation() == generation);
        let is_owner = |schema: &&Predecessor| {
            schema.is_lake_tier || lake.is_some_and(|lake| schema.is_in(lake))
        };
        match current.clone().find(is_owner) {
            Some(owner) => current
                .find(|cache| cache.is_current_cache_of(owner))
                .or(Some(owner)),
            // These are independent mirrors, or there is only one.
            None => current.max_by_key(|schema| schema.definition.version),
        }
    }

    /// Returns true for native tables that have all that a lake's definition and histories have.
    /// They may also have a change that ended before the lake had stored it.
    fn is_current_cache_of(&self, lake: &Predecessor) -> bool {
        // Under another policy, the tiers would give the same commits different rows.
        if self.target.is_lake() || self.state.on_mismatch != lake.state.on_mismatch {
            return false;
        }
        let cached = &self.definition;
        let owned = &lake.definition;
        if cached.number > owned.number {
            return self.attachment.may_be_tier();
        }
        cached.number == owned.number
            && cached.declares_same(owned)
            && cached.version >= owned.version
            && !owned.has_rows_in(&cached.gaps)
    }

    /// Returns the names of the histories and the views, which a successor creates too.
    pub(crate) fn inherited_names(&self, session: &Session) -> Vec<Name> {
        let histories = self.definition.histories(session, &self.target);
        let views = self.definition.views.queries();
        let names = histories.into_iter().map(|history| history.name);
        names.chain(views.map(|(name, _)| name.into())).collect()
    }

    pub(crate) fn generation(&self) -> u32 {
        self.attachment.generation
    }

    pub(crate) fn is_in(&self, target: &Target) -> bool {
        self.target.catalog == target.catalog
    }

    pub(crate) fn mirrors(&self, branch: &Identity) -> bool {
        self.state.store == branch.store && self.state.branch_id == branch.branch_id
    }

    /// Returns the version that the definition holds for.
    pub(crate) fn version(&self) -> Version {
        Version(self.definition.version)
    }
}

/// Returns the id of another process on this machine that owns a mirror.
pub(super) fn other_process(row: &StateRow) -> Option<u32> {
    // A token that cannot be parsed, such as that of a released mirror, names no process.
    let owner = Owner::parse(&row.owner)?;
    is_alive(&owner).then_some(owner.process)
}

/// Returns the mappings with which a mirror has last run, in its target or elsewhere.
///
/// # Errors
/// Fails if the other databases cannot be read.
pub fn stored_mappings(session: &Lease, mirror: &Mirror) -> Result<Mappings> {
    let mirror = mirror.tiers().map_or(mirror, |(_, lake)| lake);
    let branch = mirror.source.identity();
    let mut schemas = Predecessor::others(session, &mirror.target, &branch)?;
    let _lake = mirror.lake_lock.as_deref().map(Mutex::lock);
    // The attach itself explains a target that cannot be read.
    let own = state::read(session, &mirror.target)
        .and_then(|row| Predecessor::read(session, mirror.target.clone(), row, &branch));
    schemas.extend(own);
    let newest = schemas
        .into_iter()
        .max_by_key(|schema| (schema.attachment.generation, schema.definition.number));
    Ok(newest
        .map(|schema| schema.definition.mappings)
        .unwrap_or_default())
}
