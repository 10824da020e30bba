//! Defines the stored records of evolutions, which `crate::evolution` carries out.

use maniac_base::Version;
use maniac_model::schema::Mapping;
use maniac_model::source::now_ms;
use maniac_model::sql::Name;
use maniac_views::{OLD, SHADOW};
use serde::{Deserialize, Serialize};

/// The stored record of an online change to a table's mapping or a view's query. It builds a shadow
/// with the new definition, and then swaps that with the live table.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Evolution {
    /// The suffix of the name of the shadow table, which is built to replace the live one.
    pub number: u64,
    /// The table's name in the source, or the view's name.
    pub table: Name,
    /// Whether `table` names a materialized view.
    pub is_view: bool,
    /// The mirror started this evolution itself, to replace a large overlay with a full copy.
    pub is_copy: bool,
    /// The progress of the evolution.
    pub stage: Stage,
    /// The shadow's mapping: the new one before the swap, and the old one after it.
    pub mapping: Mapping,
    /// How long the old table is kept after the swap, in ms.
    pub keep_ms: i64,
    /// The version of the swap, and its time in ms since 1970.
    pub exchanged: Option<(u64, i64)>,
}

/// The stage of an evolution. The variant names are part of the stored format.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum Stage {
    /// The shadow is being prepared to replace the live table.
    Building,
    /// The tables have been swapped, and the old one is kept for a rollback.
    Kept,
    /// The evolution has finished, and the old table is gone.
    Done,
    /// The user has cancelled or reverted the evolution.
    RolledBack,
    /// The evolution was abandoned for this reason.
    Failed(String),
}

impl Evolution {
    /// Returns the name of the new table before the swap, and of the old table after it.
    pub(crate) fn shadow_name(&self) -> Name {
        let prefix = if self.exchanged.is_some() {
            OLD
        } else {
            SHADOW
        };
        format!("{prefix}{}", self.number).into()
    }

    /// Returns the record after a swap. A second swap is a rollback.
    pub(crate) fn exchanged_at(&self, version: Version) -> Evolution {
        let stage = if self.exchanged.is_some() {
            Stage::RolledBack
        } else {
            Stage::Kept
        };
        Evolution {
            stage,
            exchanged: Some((version.0, now_ms())),
            ..self.clone()
        }
    }

    /// Returns the time until which a rollback is possible, in ms since 1970.
    pub fn kept_until_ms(&self) -> Option<i64> {
        if self.stage != Stage::Kept {
            return None;
        }
        let (_, swapped_at_ms) = self.exchanged?;
        Some(swapped_at_ms.saturating_add(self.keep_ms))
    }
}
