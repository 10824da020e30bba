//! Finds the mappings, views and histories of a mirror with the same name in another database.
//!
//! The lake of a tiered mirror keeps a backup of what only the hot tier has, so that it can be the
//! predecessor of a lost native database. See docs/design/mappings.md#lineage.
//!
//! A new mirror inherits these from such a *predecessor*, because the source cannot supply them.
//!
//! - A *target* is the database and the schema that hold a mirror's tables.
//! - A *tiered* mirror consists of two mirrors: the *lake tier* has all rows in a DuckLake, and the
//!   *hot tier* has the recent rows and changes in native DuckDB tables.
//! - A *history* is a table that keeps the earlier or deleted rows of a mapped table.
//! - `with_lakes_paused` keeps mirrors out of their transactions if a lake is in use, because
//!   DuckLake is not safe against a query over all catalogs during a schema change.

use maniac_base::Version;
use maniac_duckdb_host::sessions::Lease;
use maniac_duckdb_host::{Row, Session, columns};
use maniac_model::error::Result;
use maniac_model::schema::{BACKUP_TABLE, History, Lineage, Mappings, STATE_TABLE};
use maniac_model::source::Identity;
use maniac_model::sql::{literal, sql};
use maniac_sink::Target;
use maniac_sink::state::{self, StateRow};
use maniac_sink::upgrade::applied_version;
use maniac_views::ViewDefinitions;
use serde::{Deserialize, Serialize};

use crate::apply::mapper::{HistoryGap, Mapper};

/// The parts of a mirror that cannot be derived from its source.
#[derive(Clone, PartialEq, Serialize, Deserialize)]
pub(crate) struct Definition {
    /// The version that the mappings were written for, and that the histories have reached.
    pub version: u64,
    pub mappings: Mappings,
    pub lineage: Lineage,
    pub views: ViewDefinitions,
    /// See `Mapper::resynced_ms`.
    pub resynced_ms: i64,
    #[serde(default)]
    pub gaps: Vec<HistoryGap>,
}

impl Definition {
    /// Reads a mirror's definition at `version`, or the backup of its hot tier if it has one.
    pub(crate) fn read(session: &Session, target: &Target, version: Version) -> Result<Definition> {
        if let Some(backup) = Definition::backup(session, target)? {
            return Ok(backup);
        }
        let mapper = Mapper::read(session, target)?.unwrap_or_default();
        let views = ViewDefinitions::read(session, target)?;
        Ok(Definition {
            // Inherited histories may be ahead of the mirror's own version.
            version: version.0.max(mapper.histories_at()),
            mappings: mapper.mappings().clone(),
            lineage: mapper.lineage().clone(),
            views,
            resynced_ms: mapper.resynced_ms(),
            gaps: mapper.gaps().to_vec(),
        })
    }

    /// Returns the backup of a hot tier's definition, or `None` if the lake has none.
    pub(crate) fn backup(session: &Session, lake: &Target) -> Result<Option<Definition>> {
        state::read_document(session, lake, BACKUP_TABLE)
    }

    /// Returns the histories that exist in `target`, each with the name of its source table.
    pub(crate) fn histories(&self, session: &Session, target: &Target) -> Vec<(&str, History)> {
        let histories = self
            .mappings
            .iter()
            .filter_map(|(table, mapping)| Some((table, mapping.history().ok()??)));
        histories
            .filter(|(_, history)| target.columns(session, &history.name).is_some())
            .collect()
    }
}

/// A mirror of the same branch in another database, from which a new mirror inherits.
pub(crate) struct Predecessor {
    pub target: Target,
    pub state: StateRow,
    pub definition: Definition,
}

impl Predecessor {
    /// Returns the most recent mirror of the same branch and name. Looks into all databases.
    /// The caller must not hold `Sessions::work`.
    pub(crate) fn find(
        session: &Lease,
        target: &Target,
        of: &Identity,
    ) -> Result<Option<Predecessor>> {
        // Listing the tables of a thousand mirrors takes a tenth of a second, so first check
        // cheaply whether any other database may have this mirror.
        let others = sql!(
            "SELECT database_name, readonly::VARCHAR FROM duckdb_databases() \
             WHERE NOT internal AND type IN ('duckdb', 'ducklake') AND database_name <> {}",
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
            return Ok(None);
        }
        session.with_writers_paused(|session| Predecessor::search(session, target, of))
    }

    /// Reads the mirrors with this name in all other databases, and returns the newest one of the
    /// branch `of`.
    fn search(session: &Session, target: &Target, of: &Identity) -> Result<Option<Predecessor>> {
        let rows = session.query(&sql!(
            "SELECT database_name, type FROM duckdb_tables() JOIN duckdb_databases() USING (database_name) \
             WHERE lower(schema_name) = lower({}) AND table_name = '{STATE_TABLE}' AND database_name <> {} \
             ORDER BY type DESC, database_name",
            literal(&target.schema),
            literal(&target.catalog)
        ))?;
        let mut candidates = Vec::new();
        for mut row in rows.into_iter().map(Row::from) {
            let catalog: String = row.get()?;
            let kind: String = row.get()?;
            let target = Target::of_database_type(session, &kind, catalog, target.schema.clone())?;
            let state = state::read(session, &target)?;
            if state.store == of.store && state.branch_id == of.branch_id {
                // If the snapshots that recorded a later version have expired, the state row's
                // version counts.
                let version =
                    applied_version(session, &target, of, &state)?.unwrap_or(state.version);
                candidates.push(Predecessor {
                    definition: Definition::read(session, &target, version)?,
                    target,
                    state,
                });
            }
        }
        Ok(candidates
            .into_iter()
            .max_by_key(|candidate| candidate.definition.version))
    }
}
