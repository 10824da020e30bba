//! Gives the cache of a branch the definition of a served mirror, so that one query runs on both.

use maniac_model::config::{Config, Document, Options, ViewConfig};
use maniac_model::schema::{Mapping, Mappings, Pairs};
use maniac_route::protocol::Command;

use super::client::Mirror;
use super::socket::parse_answer;
use super::sql::literal;
use crate::failure::{Failure, Result};

/// A configuration for a cache.
pub(crate) struct Inherited {
    /// The mappings, and the views that the query may read.
    pub text: String,
    /// The same for every query, until the served mirror's definition changes.
    pub checksum: u64,
}

impl Inherited {
    /// Reads the definition of `served`, and keeps what `sql` needs.
    pub(crate) fn read(served: &Mirror, sql: &str) -> Result<Inherited> {
        let query = format!("FROM maniac_config({})", literal(served.name()));
        let text: String = parse_answer(served.socket.ask(&Command::Value(query))?)?;
        let Config {
            options,
            tables,
            views,
        } = Document::stored(&text)
            .read()
            .map_err(|error| Failure::new(error.kind(), error))?;

        let mut config = Config {
            options: shown_rows(options),
            tables: without_storage(&tables),
            views,
        };
        let checksum = maniac_base::checksum(config.to_text().as_bytes());
        config.views = needed_views(config.views, sql);
        Ok(Inherited {
            text: config.to_text() + "\n",
            checksum,
        })
    }
}

/// Returns the options that decide which values a mirror shows.
fn shown_rows(options: Options) -> Options {
    let mut shown = Options::default();
    shown.mirror.tables = options.mirror.tables;
    shown.mirror.exclude_tables = options.mirror.exclude_tables;
    shown.mirror.time_zone = options.mirror.time_zone;
    shown.mirror.on_mismatch = options.mirror.on_mismatch;
    shown
}

/// Removes histories, which a cache cannot have, and the options that only speed up queries.
fn without_storage(mappings: &Mappings) -> Mappings {
    let mut plain = Mappings::default();
    for (table, mapping) in mappings.without_histories().iter() {
        let mapping = Mapping {
            partition_by: Vec::new(),
            indexes: Vec::new(),
            keep_snapshots: false,
            ..mapping.clone()
        };
        plain.set(table, mapping);
    }
    plain
}

/// Returns the views that `sql` or another of them mentions, as views that store no rows.
fn needed_views(views: Pairs<ViewConfig>, sql: &str) -> Pairs<ViewConfig> {
    let mut mentions = sql.to_lowercase();
    let mut needed = Vec::new();
    // A view reads only earlier ones.
    for (name, view) in views.0.into_iter().rev() {
        if has_word(&mentions, &name.to_lowercase()) {
            mentions += " ";
            mentions += &view.query.to_lowercase();
            let plain = ViewConfig {
                query: view.query,
                refresh: Some("always".into()),
                deferred: false,
                partition_by: Vec::new(),
            };
            needed.insert(0, (name, plain));
        }
    }
    Pairs(needed)
}

/// Returns true if `text` has `word`, and not only as a part of a longer name.
fn has_word(text: &str, word: &str) -> bool {
    let is_letter = |letter: char| letter.is_alphanumeric() || letter == '_';
    text.match_indices(word).any(|(start, _)| {
        !text[..start].ends_with(is_letter) && !text[start + word.len()..].starts_with(is_letter)
    })
}
