//! Parses a configuration, and locates errors in it: `shop.toml, line 12, tables.orders.filter`.

use toml::de::{DeTable, DeValue};

use super::sections::Config;
use crate::error::{Error, Result};

/// The TOML text of a configuration.
pub struct Document {
    /// The path or description that error messages show.
    name: String,
    text: String,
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
            });
        }
        let text = std::fs::read_to_string(given)
            .map_err(|error| Error::not_found(format!("{given}: {error}")))?;
        Ok(Document {
            name: given.to_string(),
            text,
        })
    }

    /// Wraps a configuration that a mirror has stored.
    pub fn stored(text: &str) -> Document {
        Document {
            name: "the mirror's configuration".to_string(),
            text: text.to_string(),
        }
    }

    /// Parses the configuration.
    ///
    /// # Errors
    /// Fails on invalid TOML, an unknown key, or a value of the wrong type.
    pub fn read(&self) -> Result<Config> {
        toml::from_str(&self.text).map_err(|error| {
            let at = error.span().map(|span| span.start);
            let key = at.and_then(|at| self.find(&|_, span| span.contains(&at)));
            self.error(at, key.map(|(key, _)| key), error.message())
        })
    }

    /// Returns an error at the line of a dotted key, or of its nearest ancestor in the text.
    pub fn error_at(&self, key: &str, message: &str) -> Error {
        let mut parent = Some(key);
        while let Some(known) = parent {
            if let Some((_, at)) = self.find(&|other, _| other.eq_ignore_ascii_case(known)) {
                return self.error(Some(at), Some(key.to_string()), message);
            }
            parent = known.rsplit_once('.').map(|(parent, _)| parent);
        }
        self.error(None, Some(key.to_string()), message)
    }

    fn error(&self, at: Option<usize>, key: Option<String>, message: &str) -> Error {
        let line = at.map(|at| {
            format!(
                ", line {}",
                self.text[..at.min(self.text.len())].matches('\n').count() + 1
            )
        });
        let key = key.map(|key| format!(", {key}"));
        Error::input(format!(
            "{}{}{}: {message}",
            self.name,
            line.unwrap_or_default(),
            key.unwrap_or_default()
        ))
    }

    /// Returns the first matching key and its byte offset.
    fn find(
        &self,
        is_wanted: &dyn Fn(&str, std::ops::Range<usize>) -> bool,
    ) -> Option<(String, usize)> {
        let table = DeTable::parse(&self.text).ok()?;
        find_in(table.get_ref(), "", is_wanted)
    }
}

/// Converts the error of a key in a stored configuration.
pub fn stored_config_error((key, message): (String, String)) -> Error {
    Error::input(format!("{key} of the mirror's configuration: {message}"))
}

fn find_in(
    table: &DeTable<'_>,
    parent: &str,
    is_wanted: &dyn Fn(&str, std::ops::Range<usize>) -> bool,
) -> Option<(String, usize)> {
    table.iter().find_map(|(key, value)| {
        let name = format!("{parent}{}", key.get_ref());
        if is_wanted(&name, key.span())
            || is_wanted("", value.span()) && !matches!(value.get_ref(), DeValue::Table(_))
        {
            return Some((name, key.span().start));
        }
        match value.get_ref() {
            DeValue::Table(inner) => find_in(inner, &format!("{name}."), is_wanted),
            _ => None,
        }
    })
}
