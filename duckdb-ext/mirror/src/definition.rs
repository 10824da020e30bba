//! Reads what the user has declared for a mirror. See docs/design/definitions.md.

use maniac_base::Version;
use maniac_duckdb_host::Session;
use maniac_model::error::Result;
use maniac_model::schema::{BACKUP_TABLE, HistoryValues, Lineage, Mappings};
use maniac_model::sql::Name;
use maniac_sink::{Connection, Target, state};
use maniac_views::ViewDefinitions;
use serde::{Deserialize, Serialize};

use crate::state::evolution::Evolution;
use crate::state::mapper::{HistoryGap, Mapper};

/// The parts of a mirror that cannot be derived from its source, apart from its options and the
/// rows of its histories.
///
/// A mirror's schema stores them in several metadata tables. A tiered mirror's lake stores them as
/// one document, of which the hot tier's tables are a cache. The field names are part of that
/// format.
#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct Definition {
    /// Rises with each change of the mappings, the views or the evolutions, and with each resync
    /// that abandons versions.
    #[serde(default)]
    pub number: u64,
    /// The version that the mappings were written for, and that the histories have reached.
    pub version: u64,
    /// The commit time of that version in ms since 1970, which a restored store does not repeat.
    #[serde(default)]
    pub committed_ms: Option<i64>,
    pub mappings: Mappings,
    pub lineage: Lineage,
    pub views: ViewDefinitions,
    #[serde(default)]
    pub evolutions: Vec<Evolution>,
    /// See `Mapper::resynced_ms`.
    pub resynced_ms: i64,
    #[serde(default)]
    pub gaps: Vec<HistoryGap>,
}

/// A history table that exists, whether or not a mapping still adds to it.
pub(crate) struct RecordedHistory {
    pub name: Name,
    /// The name of its table in the source, if that is known.
    pub table: Option<Name>,
}

impl Definition {
    /// Reads the definition from the metadata tables of a schema whose tables are at `version`.
    pub(crate) fn of_schema(
        session: &Session,
        target: &Target,
        version: Version,
        committed_ms: Option<i64>,
    ) -> Result<Definition> {
        let mapper = Mapper::read(session, target)?.unwrap_or_default();
        // Inherited histories may be ahead of the mirror's own version.
        let is_ahead = mapper.histories_at() > version.0;
        Ok(Definition {
            number: mapper.number(),
            version: version.0.max(mapper.histories_at()),
            committed_ms: if is_ahead { None } else { committed_ms },
            mappings: mapper.mappings().clone(),
            lineage: mapper.lineage().clone(),
            views: ViewDefinitions::read(session, target)?,
            evolutions: mapper.evolutions().to_vec(),
            resynced_ms: mapper.resynced_ms(),
            gaps: mapper.gaps().to_vec(),
        })
    }

    /// Like [`Definition::of_schema`], at the version in the schema's state row.
    pub(crate) fn current(session: &Session, target: &Target) -> Result<Definition> {
        let state = state::read(session, target)?;
        Definition::of_schema(session, target, state.version, state.committed_ms)
    }

    /// Reads the definition of a tiered mirror from its lake. Returns `None` for any other schema.
    pub(crate) fn of_tiers(session: &Session, lake: &Target) -> Result<Option<Definition>> {
        state::read_document(session, lake, BACKUP_TABLE)
    }

    /// Writes the definition of a tiered mirror to its lake, in the current transaction.
    pub(crate) fn write_for_tiers(&self, lake: &Connection) -> Result<()> {
        state::write_document(lake, BACKUP_TABLE, self)
    }

    /// Returns the mapper of a schema that continues this definition. Its histories already have
    /// the changes up to the definition's version.
    pub(crate) fn to_mapper(&self) -> Mapper {
        let mut mapper = Mapper::new(self.mappings.clone());
        mapper.set_inherited(self.number, self.evolutions.clone());
        mapper.set_lineage(self.lineage.clone());
        mapper.gaps_mut().clone_from(&self.gaps);
        let histories_at = if mapper.has_histories() {
            self.version
        } else {
            0
        };
        mapper.set_history_start(histories_at, self.resynced_ms);
        mapper
    }

    /// Returns true if both declare the same, whatever their numbers and versions are.
    pub(crate) fn declares_same(&self, other: &Definition) -> bool {
        self.mappings == other.mappings
            && self.views == other.views
            && self.evolutions == other.evolutions
            && self.resynced_ms == other.resynced_ms
    }

    /// Returns true if this definition's histories have rows that fall into one of these gaps.
    pub(crate) fn has_rows_in(&self, gaps: &[HistoryGap]) -> bool {
        let is_shared = |gap: &HistoryGap| {
            let mut own = self.gaps.iter().filter(|own| own.history == gap.history);
            own.any(|own| {
                let end = gap.until.unwrap_or(u64::MAX).min(self.version);
                own.after <= gap.after && own.until.is_none_or(|until| until >= end)
            })
        };
        gaps.iter()
            .any(|gap| gap.after < self.version && self.records(&gap.history) && !is_shared(gap))
    }

    /// Returns true if a mapping adds to the history with this name.
    pub(crate) fn records(&self, history: &str) -> bool {
        self.mappings.with_history(history).is_some()
    }

    /// Returns the histories that exist in `target`. One that has outlived its mapping is known by
    /// its open gap.
    pub(crate) fn histories(&self, session: &Session, target: &Target) -> Vec<RecordedHistory> {
        let mut histories = Vec::new();
        for (table, _) in self.mappings.iter() {
            if let Some(history) = self.mappings.history_of(table) {
                histories.push(RecordedHistory {
                    name: history.name,
                    table: Some(table.into()),
                });
            }
        }
        for gap in self.gaps.iter().filter(|gap| gap.until.is_none()) {
            histories.push(RecordedHistory {
                name: gap.history.clone(),
                table: gap.table.clone(),
            });
        }

        let mut existing: Vec<RecordedHistory> = Vec::new();
        for history in histories {
            let mut listed = existing.iter();
            let is_listed = listed.any(|other| other.name == history.name);
            if !is_listed && target.columns(session, &history.name).is_some() {
                existing.push(history);
            }
        }
        existing
    }

    /// Returns the columns that a copy of a history must lack, because the mapping that continues
    /// it leaves them out and erases them. Each is listed by its name in the source, and by any that this
    /// definition gives it.
    pub(crate) fn omitted_columns(&self, history: &str, mappings: &Mappings) -> Vec<Name> {
        let Some((table, mapping)) = mappings.with_history(history) else {
            return Vec::new();
        };
        if mapping.history_values != Some(HistoryValues::Erase) {
            return Vec::new();
        }
        let mut names = self.lineage.omitted_columns(table, mapping);
        if let Some(own) = self.mappings.get(table) {
            let renamed = names.iter().filter_map(|name| own.rename.get(name));
            names.extend(Vec::from_iter(renamed.map(Name::from)));
        }
        // A mapping may give the name of an omitted column to another one.
        let is_reused = |name: &Name| {
            let mut renames = mapping.rename.0.iter();
            mapping.computed.get(name).is_some() || renames.any(|(_, to)| to == name)
        };
        names.retain(|name| !is_reused(name));
        names
    }
}
