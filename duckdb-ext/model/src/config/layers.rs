//! Combines and compares options by their serialized form, so that no option is named here twice.
//!
//! The options of a call take precedence over those of its configuration file, and those over the
//! ones that the mirror has stored.
//!
//! An option's key is its section and its name, such as `ingestion.mode`.

use std::collections::BTreeMap;
use std::fmt;

use toml::{Table, Value};

use super::options::{Maintenance, Mode, OptionError, Options, Tiers};
use crate::schema::{OnMismatch, TimeZone};

/// An option's section and name.
type Key = (String, String);

/// An option that a call gives another value than a running mirror has.
#[derive(Clone, Debug, PartialEq)]
pub struct Difference {
    /// The option's name.
    name: String,
    /// The mirror's value in TOML, or `None` if the option is not set.
    current: Option<String>,
    /// The call's value in TOML, or `None` if it resets the option.
    requested: Option<String>,
}

impl fmt::Display for Difference {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let current = self.current.as_deref().unwrap_or("the default");
        let requested = self.requested.as_deref().unwrap_or("the default");
        write!(formatter, "{} is {current}, not {requested}", self.name)
    }
}

impl Options {
    /// Sets one option.
    ///
    /// # Errors
    /// Fails if the option does not exist, or the value does not have its type.
    pub(super) fn set(
        &mut self,
        section: &str,
        name: &str,
        value: Value,
    ) -> Result<(), OptionError> {
        // Deserializing options that have only this entry checks its name and its type.
        let entry = ((section.to_owned(), name.to_owned()), value);
        let single = Options::from_entries([entry]).map_err(|error| {
            // "Variant" is serde's word for one of an option's choices.
            let message = error.message().replace("unknown variant", "unknown value");
            OptionError::new(format!("{section}.{name}"), message)
        })?;
        *self = single.or(self);
        Ok(())
    }

    /// Returns true if the option with this key, such as `ingestion.mode`, is given.
    pub fn has(&self, key: &str) -> bool {
        let parts = key.split_once('.');
        self.entries()
            .keys()
            .any(|(section, name)| parts == Some((section, name)))
    }

    /// Returns the keys of the options that are given.
    pub fn keys(&self) -> Vec<String> {
        let keys = self.entries().into_keys();
        keys.map(|(section, name)| format!("{section}.{name}"))
            .collect()
    }

    /// Returns these options, with those of `fallback` for the ones that are not given.
    #[must_use]
    pub fn or(&self, fallback: &Options) -> Options {
        let mut entries = fallback.entries();
        entries.extend(self.entries());
        Options::from_entries(entries).expect("serialized options deserialize")
    }

    /// Returns these options without the ones that have these keys.
    #[must_use]
    pub fn without(&self, keys: &[String]) -> Options {
        let mut entries = self.entries();
        entries.retain(|(section, name), _| !keys.contains(&format!("{section}.{name}")));
        Options::from_entries(entries).expect("serialized options deserialize")
    }

    /// Completes the options of a call with those that the mirror has stored.
    ///
    /// A stored option is left out if its key is in `reset`, or if it does not apply to the target
    /// that the call chooses. It would otherwise be refused, although the caller never wrote it.
    #[must_use]
    pub fn resuming(&self, stored: &Options, reset: &[String]) -> Options {
        let mut inherited = stored.without(reset);

        // The name has selected this mirror, and another one would start a second mirror. So it
        // cannot be reset.
        inherited.mirror.schema.clone_from(&stored.mirror.schema);

        let is_tiered = self.tiers.tiered.or(inherited.tiers.tiered) == Some(true);
        if !is_tiered {
            // Without tiers, a mirror is either in a lake or in a database.
            inherited.tiers = Tiers::default();
            if self.mirror.database.is_some() {
                inherited.mirror.lake = None;
            } else if self.mirror.lake.is_some() || inherited.mirror.lake.is_some() {
                inherited.mirror.database = None;
            }
        }
        // Only a mirror in a lake may have maintenance options.
        if self.mirror.lake.is_none() && inherited.mirror.lake.is_none() {
            inherited.maintenance = Maintenance::default();
        }
        if self.ingestion.batch_interval.is_some() {
            // A stored mode `streaming` would override the new interval, so forget the mode.
            inherited.ingestion.mode = None;
        }
        self.or(&inherited)
    }

    /// Returns these options, with the defaults that are not otherwise visible in a running mirror.
    #[must_use]
    pub fn with_defaults(&self) -> Options {
        let mut defaults = Options::default();
        defaults.mirror.on_mismatch = Some(OnMismatch::default());
        defaults.mirror.time_zone = Some(TimeZone::default());
        defaults.ingestion.mode = Some(Mode::MicroBatch);
        defaults.ingestion.batch_size = Some(self.batch_size());
        self.or(&defaults)
    }

    /// Lists the options whose values in `requested` differ from these.
    pub fn differences(&self, requested: &Options) -> Vec<Difference> {
        let current = self.effective_entries();
        let requested = requested.effective_entries();
        let mut keys: Vec<&Key> = current.keys().chain(requested.keys()).collect();
        keys.sort();
        keys.dedup();

        let mut differences = Vec::new();
        for key in keys {
            if current.get(key) != requested.get(key) {
                differences.push(Difference {
                    name: key.1.clone(),
                    current: current.get(key).map(Value::to_string),
                    requested: requested.get(key).map(Value::to_string),
                });
            }
        }
        differences
    }

    /// Returns the entries in a form that is equal for options with the same effect.
    fn effective_entries(&self) -> BTreeMap<Key, Value> {
        let mut entries = self.with_defaults().entries();
        // A switch that is off and an empty list have the same effect as an option that is not
        // given.
        entries.retain(|_, value| match value {
            Value::Boolean(is_on) => *is_on,
            Value::Array(items) => !items.is_empty(),
            _ => true,
        });
        entries
    }

    /// Returns the values of the options that are given. Serialization omits the others.
    fn entries(&self) -> BTreeMap<Key, Value> {
        let sections = Table::try_from(self).expect("options are tables of plain values");
        let mut entries = BTreeMap::new();
        for (section, fields) in sections {
            let Value::Table(fields) = fields else {
                continue;
            };
            for (name, value) in fields {
                entries.insert((section.clone(), name), value);
            }
        }
        entries
    }

    /// Deserializes options from their entries. Fails on an unknown option or a value of the wrong
    /// type.
    fn from_entries(
        entries: impl IntoIterator<Item = (Key, Value)>,
    ) -> Result<Options, toml::de::Error> {
        let mut sections: BTreeMap<String, Table> = BTreeMap::new();
        for ((section, name), value) in entries {
            sections.entry(section).or_default().insert(name, value);
        }
        let sections = sections
            .into_iter()
            .map(|(section, fields)| (section, Value::Table(fields)));
        sections.collect::<Table>().try_into()
    }
}
