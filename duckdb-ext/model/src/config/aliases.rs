//! Deprecated names of DuckDB parameters and configuration keys.
//!
//! Existing mirrors have stored their configuration under these names, so they must stay readable.

use maniac_base::Alias;
use serde::de::Error as _;
use serde::{Deserialize, Deserializer};
use toml::de::{DeTable, DeValue};

use crate::schema::{Mapping, Mappings, Pairs};

/// Aliases of `maniac_attach`, and of the configuration sections that hold its parameters.
const ATTACH: &[Alias] = &[
    Alias::new("over", "base_mirror"),
    Alias::new("exclude", "exclude_tables"),
    Alias::with_unit("batch_timeout_ms", "batch_interval", "ms"),
    Alias::with_unit("maintain_every_s", "maintenance_interval", "seconds"),
    Alias::with_unit("keep_snapshots_s", "snapshot_retention", "seconds"),
    Alias::new("hot", "hot_for"),
    Alias::new("warm", "cold_after"),
    Alias::new("cold", "cold_path"),
    Alias::new("age_by", "age_column"),
    Alias::new("warm_up", "keep_hot"),
    Alias::new("flush_after", "flush_interval"),
    Alias::new("temperature", "temperature_half_life"),
];

/// Aliases of `maniac_evolve`. All except the last also apply to `maniac_map`.
const EVOLVE: &[Alias] = &[
    Alias::new("exclude", "exclude_columns"),
    Alias::new("where", "filter"),
    Alias::new("history", "history_table"),
    Alias::new("soft_deletes", "soft_delete_table"),
    Alias::new("keep", "rollback_window"),
];

/// Aliases of `maniac_map` and of the `[tables.*]` sections.
const MAP: &[Alias] = EVOLVE.split_at(EVOLVE.len() - 1).0;

/// Returns the aliases of the named parameters of a DuckDB function.
pub fn of_function(name: &str) -> &'static [Alias] {
    match name {
        "maniac_attach" => ATTACH,
        "maniac_evolve" => EVOLVE,
        "maniac_map" => MAP,
        "maniac_wait" => const { &[Alias::with_unit("timeout_ms", "timeout", "ms")] },
        "maniac_maintain" => const { &[Alias::with_unit("older_than_s", "older_than", "seconds")] },
        "maniac_query_at" => const { &[Alias::new("version", "at")] },
        "maniac_changes" => const { &[Alias::new("from", "from_version"), Alias::new("to", "to_version")] },
        "maniac_diff" => {
            const { &[Alias::new("a", "from_version"), Alias::new("b", "to_version"), Alias::new("table", "table_name")] }
        }
        _ => &[],
    }
}

/// Deserializes a mapping that a mirror has stored as JSON, under current or deprecated names.
///
/// # Errors
/// Fails if the value is not a valid mapping.
pub fn stored_mapping<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Mapping, D::Error> {
    // Unlike a JSON map, a TOML table preserves the order of computed columns.
    let mut table = toml::Table::deserialize(deserializer)?;
    for alias in MAP {
        if let Some(value) = table.remove(alias.old) {
            table.insert(alias.new.to_owned(), value);
        }
    }
    table.try_into().map_err(D::Error::custom)
}

/// Like [`stored_mapping`], for the mappings of all tables.
///
/// # Errors
/// Fails if a value is not a valid mapping.
pub fn stored_mappings<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Mappings, D::Error> {
    let mut mappings = Mappings::default();
    for (table, mapping) in Pairs::<toml::Table>::deserialize(deserializer)?.0 {
        mappings.set(&table, stored_mapping(mapping).map_err(D::Error::custom)?);
    }
    Ok(mappings)
}

/// Replaces the deprecated keys of a parsed configuration, keeping their positions in the text.
/// If a key is given under both names, fails with its byte offset and a message.
pub(super) fn resolve(document: &mut DeTable<'_>) -> Result<(), (usize, String)> {
    for (name, section) in document.iter_mut() {
        match (&**name.get_ref(), section.get_mut()) {
            ("tables", DeValue::Table(tables)) => {
                tables.iter_mut().try_for_each(|(_, mapping)| rename_keys(mapping.get_mut(), MAP))?;
            }
            ("mirror" | "ingestion" | "maintenance" | "tiers", section) => rename_keys(section, ATTACH)?,
            _ => {}
        }
    }
    Ok(())
}

fn rename_keys(section: &mut DeValue<'_>, aliases: &[Alias]) -> Result<(), (usize, String)> {
    let DeValue::Table(section) = section else { return Ok(()) };
    let given = std::mem::take(section);
    for (mut key, mut value) in given.clone() {
        let alias = Alias::find(aliases, key.get_ref(), |new| given.contains_key(new));
        if let Some(alias) = alias.map_err(|message| (key.span().start, message))? {
            *key.get_mut() = alias.new.into();
            let converted = match value.get_ref() {
                DeValue::Integer(number) => alias.convert(number),
                // The number may come from an environment variable.
                DeValue::String(text) => alias.convert(text),
                _ => None,
            };
            if let Some(text) = converted {
                *value.get_mut() = DeValue::String(text.into());
            }
        }
        section.insert(key, value);
    }
    Ok(())
}
