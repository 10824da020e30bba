//! The text of a configuration, with which errors say where they are: `shop.toml, line 12, tables.orders.where: ...`.

use toml::de::{DeTable, DeValue};

use super::sections::Config;
use crate::error::{Error, Result};

pub struct Document {
    /// Where it comes from, for messages.
    name: String,
    text: String,
}

impl Document {
    /// Returns true if a user has given the path of a configuration rather than its text.
    pub fn is_path(given: &str) -> bool {
        given.ends_with(".toml") && !given.contains('\n')
    }

    /// Opens what a user has given: a path that ends in `.toml`, or the text itself.
    pub fn open(given: &str) -> Result<Document> {
        if !Document::is_path(given) {
            return Ok(Document { name: "config".to_string(), text: given.to_string() });
        }
        let text = std::fs::read_to_string(given).map_err(|error| Error::input(format!("{given}: {error}")))?;
        Ok(Document { name: given.to_string(), text })
    }

    /// One that a mirror has kept.
    pub fn stored(text: &str) -> Document {
        Document { name: "the mirror's configuration".to_string(), text: text.to_string() }
    }

    pub fn read(&self) -> Result<Config> {
        toml::from_str(&self.text).map_err(|error| {
            let at = error.span().map(|span| span.start);
            let key = at.and_then(|at| self.find(&|_, span| span.contains(&at)));
            self.error(at, key.map(|(key, _)| key), error.message())
        })
    }

    /// The error of a key, by the names that lead to it, joined by points; or of the nearest one above it that is there.
    pub fn complain(&self, key: &str, message: &str) -> Error {
        let mut above = Some(key);
        while let Some(known) = above {
            if let Some((_, at)) = self.find(&|other, _| other.eq_ignore_ascii_case(known)) {
                return self.error(Some(at), Some(key.to_string()), message);
            }
            above = known.rsplit_once('.').map(|(above, _)| above);
        }
        self.error(None, Some(key.to_string()), message)
    }

    fn error(&self, at: Option<usize>, key: Option<String>, message: &str) -> Error {
        let line = at.map(|at| format!(", line {}", self.text[..at.min(self.text.len())].matches('\n').count() + 1));
        let key = key.map(|key| format!(", {key}"));
        Error::input(format!("{}{}{}: {message}", self.name, line.unwrap_or_default(), key.unwrap_or_default()))
    }

    /// The first key that is wanted, and where it begins.
    fn find(&self, is_wanted: &dyn Fn(&str, std::ops::Range<usize>) -> bool) -> Option<(String, usize)> {
        let table = DeTable::parse(&self.text).ok()?;
        find_in(table.get_ref(), "", is_wanted)
    }
}

/// The error of a key of a configuration that a mirror has kept.
pub fn unusable((key, message): (String, String)) -> Error {
    Error::input(format!("{key} of the mirror's configuration: {message}"))
}

fn find_in(
    table: &DeTable<'_>,
    above: &str,
    is_wanted: &dyn Fn(&str, std::ops::Range<usize>) -> bool,
) -> Option<(String, usize)> {
    table.iter().find_map(|(key, value)| {
        let name = format!("{above}{}", key.get_ref());
        if is_wanted(&name, key.span()) || is_wanted("", value.span()) && !matches!(value.get_ref(), DeValue::Table(_))
        {
            return Some((name, key.span().start));
        }
        match value.get_ref() {
            DeValue::Table(inner) => find_in(inner, &format!("{name}."), is_wanted),
            _ => None,
        }
    })
}
