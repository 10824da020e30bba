//! Parses a configuration, and locates errors in it: `shop.toml, line 12, tables.orders.filter`.
//!
//! A configuration is a TOML text with sections of options, the mappings under `tables`, and the
//! materialized views under `views`. Options may contain environment variables, as in `${LAKE}`.

use serde::Deserialize;
use serde::de::DeserializeOwned;
use toml::de::{DeTable, DeValue};
use toml::{Table, Value};

use super::file::{Config, ViewConfig};
use super::options::{OptionError, Options};
use super::schema::OPTIONS;
use super::variables::expand_value;
use crate::error::{Error, Result};
use crate::schema::{Mappings, Pairs};

/// The TOML text of a configuration.
pub struct Document {
    /// The path or description that error messages show.
    name: String,
    text: String,
    expands_variables: bool,
}

impl Document {
    /// Returns true if a user has given the path of a configuration rather than its text.
    pub fn is_path(given: &str) -> bool {
        given.ends_with(".toml") && !given.contains('\n')
    }

    /// Reads the file if `given` is a path that ends in `.toml`, and otherwise uses it as the text.
    ///
    /// # Errors
    /// Fails if the file cannot be read.
    pub fn open(given: &str) -> Result<Document> {
        if !Document::is_path(given) {
            return Ok(Document {
                name: "config".to_string(),
                text: given.to_string(),
                expands_variables: true,
            });
        }
        let text = std::fs::read_to_string(given)
            .map_err(|error| Error::not_found(format!("{given}: {error}")))?;
        Ok(Document {
            name: given.to_string(),
            text,
            expands_variables: true,
        })
    }

    /// Wraps a configuration that a set of tenants has stored. Its variables are not expanded,
    /// because the writer of a lake could otherwise read this process's environment.
    pub fn stored(text: &str) -> Document {
        Document {
            name: "the stored configuration".to_string(),
            text: text.to_string(),
            expands_variables: false,
        }
    }

    /// Parses the configuration. It does not check how the options combine.
    ///
    /// # Errors
    /// Fails on invalid TOML, an unknown key, a missing variable, or a value of the wrong type.
    pub fn read(&self) -> Result<Config> {
        // The text is parsed twice: into types for the mappings and views, and into plain values
        // for the options, whose variables must be expanded first.
        let Definitions { tables, views } = self.parse()?;

        let mut options = Options::default();
        for (section, fields) in self.parse::<Table>()? {
            if section == "tables" || section == "views" {
                continue;
            }
            if !OPTIONS.iter().any(|option| option.section == section) {
                return Err(self.error_at(&section, &unknown_section()));
            }
            let Value::Table(fields) = fields else {
                return Err(
                    self.error_at(&section, &format!("must be a section: write [{section}]"))
                );
            };
            for (name, value) in fields {
                self.read_option(&mut options, &section, &name, value)
                    .map_err(|error| self.error_at(&error.key, &error.message))?;
            }
        }
        Ok(Config {
            options,
            tables,
            views,
        })
    }

    /// Expands the variables in one option's value, and stores it in `options`.
    fn read_option(
        &self,
        options: &mut Options,
        section: &str,
        name: &str,
        mut value: Value,
    ) -> std::result::Result<(), OptionError> {
        // An unknown option has no declaration. `set` refuses it below.
        let declared = OPTIONS
            .iter()
            .find(|option| option.section == section && option.name == name);
        if let Some(option) = declared
            && self.expands_variables
        {
            value = expand_value(value, option.kind)
                .map_err(|message| OptionError::new(format!("{section}.{name}"), message))?;
        }
        options.set(section, name, value)
    }

    /// Deserializes the whole text. An error names the line and the key at which it occurred.
    fn parse<T: DeserializeOwned>(&self) -> Result<T> {
        toml::from_str(&self.text).map_err(|error| {
            let at = error.span().map(|span| span.start);
            let key = at.and_then(|at| self.find(&|_, span| span.contains(&at)));
            self.error(at, key.map(|(key, _)| key), error.message())
        })
    }

    /// Returns an error at the line of a dotted key, or of its nearest ancestor in the text.
    pub fn error_at(&self, key: &str, message: &str) -> Error {
        let mut next = Some(key);
        while let Some(ancestor) = next {
            if let Some((_, at)) = self.find(&|other, _| other.eq_ignore_ascii_case(ancestor)) {
                return self.error(Some(at), Some(key.to_string()), message);
            }
            next = ancestor.rsplit_once('.').map(|(parent, _)| parent);
        }
        self.error(None, Some(key.to_string()), message)
    }

    /// Returns an error that names the document, the line of the byte offset `at`, and the key.
    fn error(&self, at: Option<usize>, key: Option<String>, message: &str) -> Error {
        let mut location = self.name.clone();
        if let Some(at) = at {
            let preceding = &self.text[..at.min(self.text.len())];
            let line = preceding.matches('\n').count() + 1;
            location += &format!(", line {line}");
        }
        if let Some(key) = key {
            location += &format!(", {key}");
        }
        Error::input(format!("{location}: {message}"))
    }

    /// Returns the first matching key and its byte offset.
    fn find(
        &self,
        is_wanted: &dyn Fn(&str, std::ops::Range<usize>) -> bool,
    ) -> Option<(String, usize)> {
        // A text with a syntax error has no keys to search.
        let table = DeTable::parse(&self.text).ok()?;
        find_in(table.get_ref(), "", is_wanted)
    }
}

/// The sections that have no options, and therefore no variables.
#[derive(Default, Deserialize)]
#[serde(default)]
struct Definitions {
    tables: Mappings,
    views: Pairs<ViewConfig>,
}

fn unknown_section() -> String {
    let mut sections: Vec<&str> = OPTIONS
        .iter()
        .map(|option| option.section.as_str())
        .collect();
    sections.extend(["tables", "views"]);
    sections.sort_unstable();
    sections.dedup();
    format!("unknown section, expected one of {}", sections.join(", "))
}

/// Searches a table depth first. `is_wanted` gets each dotted key with its span, and an empty key
/// with the span of each value.
fn find_in(
    table: &DeTable<'_>,
    parent: &str,
    is_wanted: &dyn Fn(&str, std::ops::Range<usize>) -> bool,
) -> Option<(String, usize)> {
    for (key, value) in table.iter() {
        let name = format!("{parent}{}", key.get_ref());
        if is_wanted(&name, key.span()) {
            return Some((name, key.span().start));
        }
        if let DeValue::Table(inner) = value.get_ref() {
            if let Some(nested) = find_in(inner, &format!("{name}."), is_wanted) {
                return Some(nested);
            }
        } else if is_wanted("", value.span()) {
            return Some((name, key.span().start));
        }
    }
    None
}
