//! What an applier keeps of its mirror's configuration.

use std::collections::BTreeMap;

use maniac_base::Version;
use serde::{Deserialize, Serialize};

use crate::config::{Config, Document};
use crate::error::{Error, Result};
use crate::host::Session;
use crate::materialized::{OLD, SHADOW};
use crate::schema::{Lineage, Mapping};
use crate::source::now_ms;
use crate::target::{Target, state};

/// What was configured for a mirror, and the mapped tables that have stopped, by their names in the source in lower case.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Mapped {
    #[serde(skip)]
    pub config: Config,
    pub stopped: BTreeMap<String, Stopped>,
    /// The last one of each table that has had one, from old to new.
    #[serde(skip)]
    pub evolutions: Vec<Evolution>,
    pub lineage: Lineage,
    /// Inherited histories already have the changes up to this version.
    pub histories_at: u64,
    /// No new row of a history is older than this, in ms since 1970: the time of the last resync.
    pub resynced_ms: i64,
}

impl Mapped {
    /// What is stored with a mirror.
    pub fn find(session: &Session, target: &Target) -> Result<Option<Mapped>> {
        let Some((config, stopped)) = state::read_config(session, target)? else { return Ok(None) };
        // Older mirrors have stored only the stopped tables.
        let older = |_| serde_json::from_str(&stopped).map(|stopped| Mapped { stopped, ..Mapped::default() });
        let stored: Mapped = serde_json::from_str(&stopped).or_else(older).map_err(Error::source)?;
        let evolutions = state::read_evolutions(session, target)?.map(|text| serde_json::from_str(&text));
        let evolutions = evolutions.transpose().map_err(Error::source)?.unwrap_or_default();
        Ok(Some(Mapped { config: Document::stored(&config).read()?, evolutions, ..stored }))
    }
}

/// A mapped table that gets no changes.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Stopped {
    /// Its name in the mirror, if it is there.
    pub table: Option<String>,
    pub reason: String,
}

/// A table's way to another form, and back.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Evolution {
    pub number: u64,
    /// The table's name in the source, or the view's.
    pub table: String,
    pub is_view: bool,
    /// Nobody has asked for it: the table stands over another mirror's, and is copied because much of it differs.
    #[serde(default)]
    pub is_copy: bool,
    pub stage: Stage,
    /// Of the table beside the mirror's own: first the new one, then the old one.
    pub mapping: Mapping,
    pub keep_ms: i64,
    /// The version at which the two were exchanged, and the time.
    pub exchanged: Option<(u64, i64)>,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum Stage {
    /// The table beside is made ready to take the place of the mirror's own.
    Building,
    /// The old one is there still.
    Kept,
    Done,
    RolledBack,
    Failed(String),
}

impl Evolution {
    /// The name of the table beside the mirror's own.
    pub fn beside(&self) -> String {
        format!("{}{}", if self.exchanged.is_some() { OLD } else { SHADOW }, self.number)
    }

    /// What it is after an exchange.
    pub fn exchanged_at(&self, version: Version) -> Evolution {
        let stage = if self.exchanged.is_some() { Stage::RolledBack } else { Stage::Kept };
        Evolution { stage, exchanged: Some((version.0, now_ms())), ..self.clone() }
    }

    /// Until when it can be rolled back.
    pub fn kept_until_ms(&self) -> Option<i64> {
        self.exchanged.filter(|_| self.stage == Stage::Kept).map(|(_, time_ms)| time_ms.saturating_add(self.keep_ms))
    }
}
