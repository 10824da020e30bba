//! A duration that is written as text, such as `90 seconds`.

use std::borrow::Cow;
use std::time::Duration;

use maniac_base::duration;
use schemars::{JsonSchema, Schema, SchemaGenerator, json_schema};
use serde::de::Error as _;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

/// The `format` of an interval in a JSON schema. JSON Schema's own `duration` means ISO 8601.
pub(super) const FORMAT: &str = "interval";

/// The value of an option that is a duration, in whole milliseconds.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Interval(pub Duration);

impl Interval {
    /// The longest accepted duration, a thousand years. Adding it overflows neither a clock nor
    /// DuckDB's `INTERVAL`.
    pub const MAX: Duration = Duration::from_secs(365_250 * 24 * 3600);

    /// Rounds the duration up to whole seconds.
    pub fn whole_seconds(self) -> Duration {
        Duration::from_secs(self.0.as_millis().div_ceil(1000) as u64)
    }

    fn parse(text: &str) -> Result<Interval, String> {
        let Some(parsed) = duration::parse(text) else {
            return Err(format!(
                "must be a duration, such as '1 minute'; got '{text}'"
            ));
        };
        if parsed > Interval::MAX {
            return Err(format!("must be at most 1000 years; got '{text}'"));
        }
        let milliseconds = parsed.as_micros().div_ceil(1000) as u64;
        Ok(Interval(Duration::from_millis(milliseconds)))
    }
}

impl Serialize for Interval {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(&duration::format(self.0))
    }
}

impl<'de> Deserialize<'de> for Interval {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Interval, D::Error> {
        // SQL passes a number as its text, so a file's number gets the same answer: only 0 needs
        // no unit.
        let text = match toml::Value::deserialize(deserializer)? {
            toml::Value::String(text) => text,
            other => other.to_string(),
        };
        Interval::parse(&text).map_err(D::Error::custom)
    }
}

impl JsonSchema for Interval {
    fn schema_name() -> Cow<'static, str> {
        "Interval".into()
    }

    fn json_schema(_: &mut SchemaGenerator) -> Schema {
        json_schema!({"type": "string", "format": FORMAT})
    }
}
