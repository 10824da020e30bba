//! The option that says what a mirror's timestamps mean (docs/design/mirrors.md#time-zones).

use schemars::JsonSchema;
use serde::{Deserialize, Deserializer, Serialize, de};

use super::ColumnType;

/// The zone of the timestamps that SQLite stores without an offset.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, JsonSchema)]
pub enum TimeZone {
    /// They are in UTC, and become instants, of the type `TIMESTAMPTZ`.
    #[serde(rename = "UTC")]
    Utc,
    /// They stay plain `TIMESTAMP`s, which each session reads in its own zone.
    #[default]
    #[serde(rename = "none")]
    None,
}

impl TimeZone {
    /// Returns the type that a mirror with this zone has in place of a type without a zone.
    pub fn apply(self, column_type: ColumnType) -> ColumnType {
        match self {
            TimeZone::Utc => column_type.with_zone(),
            TimeZone::None => column_type,
        }
    }
}

impl<'de> Deserialize<'de> for TimeZone {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<TimeZone, D::Error> {
        match String::deserialize(deserializer)?.as_str() {
            "UTC" => Ok(TimeZone::Utc),
            "none" => Ok(TimeZone::None),
            _ => Err(de::Error::custom(
                "expected 'UTC' or 'none'. For the local times of another zone, give 'none', and \
                 convert them with AT TIME ZONE in a mapping",
            )),
        }
    }
}
