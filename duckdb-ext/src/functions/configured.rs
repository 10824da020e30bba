//! What a call of `maniac_attach` has configured: checked before anything is done, with errors that say where they are.

use std::sync::Arc;
use std::time::Duration;

use maniac_base::Version;

use super::maintained::make_view;
use super::map::configure;
use crate::config::{Config, Document, OfKey, ViewText};
use crate::error::{Error, Result};
use crate::instance::Instance;
use crate::load::expressions;
use crate::mirror::Mirror;
use crate::schema::Pairs;
use crate::sessions::Lease;
use crate::source::{Source, SourceTable};

/// How long a mirror has to reach the source's newest schema.
const PATIENCE: Duration = Duration::from_secs(3600);

/// What a call has configured.
pub struct Configured {
    document: Document,
    pub config: Config,
    /// The source's tables that it is written for: those that `check` has seen.
    schema: Vec<SourceTable>,
}

impl Configured {
    pub fn read(given: &str) -> Result<Configured> {
        let document = Document::open(given)?;
        let config = document.read()?;
        Ok(Configured { document, config, schema: Vec::new() })
    }

    /// Says where the key is that is to blame.
    pub fn of_key<T>(&self, outcome: OfKey<T>) -> Result<T> {
        outcome.map_err(|(key, message)| self.document.complain(&key, &message))
    }

    pub fn locate(&self, error: Error) -> Error {
        match error {
            Error::Mapping { table, key, message } => {
                self.document.complain(&format!("tables.{table}.{key}"), &message)
            }
            error => error,
        }
    }

    /// Fails if the source has not the tables that are mapped, or an expression can't be computed.
    pub fn check(&mut self, session: &Lease, source: &dyn Source) -> Result<()> {
        self.schema = source.tables(source.head()?)?;
        let tables = &self.schema;
        for (name, mapping) in self.config.tables.iter() {
            let Some(table) = tables.iter().find(|table| table.name.eq_ignore_ascii_case(name)) else {
                let known: Vec<&str> = tables.iter().map(|table| table.name.as_str()).collect();
                let message = format!("the source has no such table, only {}", known.join(", "));
                return Err(self.document.complain(&format!("tables.{name}"), &message));
            };
            expressions::check(session, table, mapping).map_err(|error| self.locate(error))?;
        }
        Ok(())
    }

    /// What the mirror keeps of it as it is.
    pub fn stored(&self) -> Config {
        Config { views: Pairs::default(), ..self.config.clone() }
    }

    /// Waits for a mirror that has begun with an older schema than the one that the configuration is
    /// written for, and gives it that as it is. One that fails on the way stays as it was attached.
    pub fn catch_up(&self, mirror: &Arc<Mirror>, began: Version) -> Result<()> {
        let (source, config) = (&mirror.source, self.stored());
        let head = source.head()?;
        let is_behind = source.tables(began).ok().as_ref() != Some(&self.schema);
        if !is_behind || mirror.wait(head, PATIENCE).is_err() || mirror.report().mappings == config.tables {
            return Ok(());
        }
        // A table that was renamed since would lose its mapping.
        if source.tables(source.head()?)? != self.schema {
            return Err(Error::input("the source's schema has changed while the mirror caught up: attach it again"));
        }
        configure(mirror, |_| Ok(config)).map_err(|error| self.locate(error))?;
        Ok(())
    }

    /// Makes the views that the mirror has not, or not so. One that has stopped may stay so.
    pub fn make_views(&self, instance: &Arc<Instance>, mirror: &Mirror) -> Result<()> {
        let known = mirror.report().maintained_views;
        for (name, ViewText { query, refresh }) in &self.config.views.0 {
            let has_stopped =
                known.iter().any(|view| view.name.eq_ignore_ascii_case(name) && view.sql == *query && !view.is_live);
            match make_view(instance, mirror, name, query, refresh.as_deref()) {
                Err(Error::Input(_)) if has_stopped => {}
                Err(Error::Input(message)) => return Err(self.document.complain(&format!("views.{name}"), &message)),
                made => drop(made?),
            }
        }
        Ok(())
    }
}
