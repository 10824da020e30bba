//! Deserializes the named arguments of a call, or the `options` of a served mirror.
//!
//! A served mirror is one that the configuration file of `maniac serve` lists. Both forms are
//! converted to TOML values, so that they are checked like the options of a configuration file.

use std::sync::LazyLock;

use schemars::JsonSchema;
use serde::Deserialize;
use toml::{Table, Value};

use super::interval::Interval;
use super::options::{OptionError, Options, Scope};
use super::schema::{OPTIONS, OptionInfo, describe, json_schema};
use crate::field::Field;
use crate::source::Value as SqlValue;

/// The section of the options that apply to one call. No configuration file has it.
const CALL_SECTION: &str = "call";

static CALL_OPTIONS: LazyLock<Vec<OptionInfo>> =
    LazyLock::new(|| describe(CALL_SECTION, &json_schema::<CallOptions>()));

/// The options that apply to one call, and that a mirror therefore does not store.
#[derive(Clone, Debug, Default, PartialEq, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub struct CallOptions {
    /// A configuration in TOML, as a path or as the text itself. The call's other options take
    /// precedence over it. The mirror stores its content, so a later call can leave it out. An
    /// empty text removes the mappings, and NULL is refused.
    pub config: Option<String>,
    /// Whether the call returns only when the tables have every earlier commit. The default is
    /// `true`, with which the call also fails if a table has stopped, and does the mirror's overdue
    /// work. With `false`, it returns as soon as the tables exist.
    pub wait: Option<bool>,
    /// How long that wait may make no progress. The default is one minute. The call then fails, but
    /// the mirror stays attached and keeps trying. It also limits the wait for overdue work, which
    /// then ends with a warning.
    pub timeout: Option<Interval>,
    /// Whether the wait accepts the store as it is, without a proof that it has the newest commits
    /// of the file, the bucket or the cluster that it follows. The default is `false`.
    pub allow_stale: Option<bool>,
    /// Whether the call is allowed inside a transaction, whose snapshot does not show the new rows.
    /// With `true`, you must end that transaction before you query the tables. The default is
    /// `false`.
    pub next_transaction: Option<bool>,
    /// Whether all tables are copied again, which is necessary after the source was restored or
    /// replaced. Mappings, histories and materialized views are kept. The default is `false`. A set
    /// of tenants has no such option: call `maniac_resync` on a tenant's mirror.
    pub resync: Option<bool>,
    /// Whether the mirror may leave the database or the lake that has its tables for the one that
    /// the call names. The old one must be attached. The default is `false`.
    #[serde(rename = "move")]
    pub may_move: Option<bool>,
}

/// The named arguments of one call.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Arguments {
    /// The options that the mirror keeps.
    pub options: Options,
    /// The options of this call alone.
    pub call: CallOptions,
    /// The keys of the options that were given as NULL, which return to their defaults.
    pub reset: Vec<String>,
}

/// Lists the named parameters of `maniac_attach`, or those of `maniac_attach_all`.
pub fn parameters(scope: Scope) -> impl Iterator<Item = &'static OptionInfo> {
    // Only a set of tenants has the section `tenants`, and a tenant cannot have tiers.
    let other_section = match scope {
        Scope::Mirror => "tenants",
        Scope::Tenants => "tiers",
    };
    all_parameters().filter(move |option| option.section != other_section)
}

/// DuckDB's own limits are not parameters, because SQL has `SET` for them.
fn all_parameters() -> impl Iterator<Item = &'static OptionInfo> {
    let options = OPTIONS.iter().filter(|option| option.section != "duckdb");
    options.chain(CALL_OPTIONS.iter())
}

impl Arguments {
    /// Reads the arguments that a call of a SQL function has given.
    ///
    /// # Errors
    /// Fails if a value does not have its option's type.
    pub fn from_sql<'a>(
        given: impl IntoIterator<Item = (&'a str, &'a Field)>,
    ) -> Result<Arguments, OptionError> {
        let mut values = Vec::new();
        for (name, field) in given {
            let value = value_of(field).map_err(|message| OptionError::new(name, message))?;
            values.push((name, value));
        }
        Arguments::from_values(values)
    }

    /// Reads the arguments of a call that are written as a JSON object. Null stands for NULL.
    ///
    /// # Errors
    /// Fails if an option does not exist, or a value does not have its type.
    pub fn from_json(
        given: &serde_json::Map<String, serde_json::Value>,
    ) -> Result<Arguments, OptionError> {
        // TOML has no null, so a JSON null fails to convert and becomes `None`.
        let values = given
            .iter()
            .map(|(name, value)| (name.as_str(), Value::try_from(value).ok()));
        Arguments::from_values(values)
    }

    /// Sorts each value into the mirror's options or those of the call. `None` stands for NULL,
    /// which resets the option to its default.
    fn from_values<'a>(
        given: impl IntoIterator<Item = (&'a str, Option<Value>)>,
    ) -> Result<Arguments, OptionError> {
        let mut arguments = Arguments::default();
        let mut call = Table::new();
        for (name, value) in given {
            let Some(option) = all_parameters().find(|option| option.name == name) else {
                return Err(OptionError::new(
                    name,
                    "there is no such option: see docs/reference/options.md#mirrors",
                ));
            };
            match value {
                None if name == "config" => {
                    // The mappings may hide columns, so a variable that is not set must not remove
                    // them.
                    let message = "NULL is no configuration: leave it out to keep the mappings, or give '' to remove them";
                    return Err(OptionError::new(name, message));
                }
                None => arguments.reset.push(format!("{}.{name}", option.section)),
                Some(value) if option.section == CALL_SECTION => {
                    // The earlier values were accepted, so an error is this value's.
                    call.insert(name.to_owned(), value);
                    let parsed = call.clone().try_into::<CallOptions>();
                    arguments.call =
                        parsed.map_err(|error| OptionError::new(name, error.message()))?;
                }
                Some(value) => arguments.options.set(&option.section, name, value)?,
            }
        }
        Ok(arguments)
    }
}

/// Converts the value of a SQL argument. Returns `None` for NULL.
fn value_of(field: &Field) -> Result<Option<Value>, &'static str> {
    Ok(Some(match field {
        Field::Null => return Ok(None),
        Field::Text(text) => text.as_str().into(),
        Field::Integer(number) => (*number).into(),
        Field::Double(number) => (*number).into(),
        Field::Boolean(is_on) => (*is_on).into(),
        Field::Texts(texts) => texts.clone().into(),
        // An argument of any type gives NULL as its only member, which has no name.
        Field::Values(members) if members == &[(String::new(), SqlValue::Null)] => return Ok(None),
        Field::Values(members) => Value::Table(table_of(members)?),
    }))
}

/// Converts the members of a SQL struct to a TOML table.
fn table_of(members: &[(String, SqlValue)]) -> Result<Table, &'static str> {
    const EXPECTED: &str =
        "must be a struct of texts or whole numbers, such as {orders: 'created'}";
    let mut table = Table::new();
    for (name, member) in members {
        let value = match member {
            // A list and a single value have members without names.
            _ if name.is_empty() => return Err(EXPECTED),
            SqlValue::Text(text) => String::from_utf8_lossy(text).into_owned().into(),
            SqlValue::Integer(number) => (*number).into(),
            _ => return Err(EXPECTED),
        };
        table.insert(name.clone(), value);
    }
    Ok(table)
}
