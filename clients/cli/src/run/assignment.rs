//! The state that the parent passes to each new worker.

use std::fs;

use maniac_base::Kind;
use serde::{Deserialize, Serialize};

use crate::args::Run;
use crate::config::Config;
use crate::database::settings::DatabaseSettings;
use crate::failure::{Failure, FailureKind, Result, at_path};

/// Completes the command's arguments, which the worker has too.
#[derive(Clone, Default, Deserialize, Serialize)]
pub(crate) struct Assignment {
    /// The configuration file as it was at the start.
    text: Option<String>,
    /// True once the application has started. Its files must then stay as they are.
    pub has_started: bool,
    /// True if the application has started without an answer from a bucket.
    pub is_offline: bool,
    /// True if a corrupt store may have ended the previous worker.
    pub checks_stores: bool,
}

impl Assignment {
    /// Returns the assignment of the first worker.
    pub(crate) fn first(args: &Run) -> Result<Assignment> {
        let is_config = args
            .file
            .extension()
            .is_some_and(|extension| extension == "toml");
        if is_config == args.remote.is_some() {
            return Err(Failure::new(
                FailureKind::Usage,
                "give a database with --remote, or a .toml file without it",
            ));
        }
        let text = if is_config {
            Some(fs::read_to_string(&args.file).map_err(at_path(&args.file))?)
        } else {
            None
        };
        Ok(Assignment {
            text,
            checks_stores: args.rebuild_store,
            ..Assignment::default()
        })
    }

    /// Returns the configuration of the file, or else one with the database of the arguments.
    pub(crate) fn config(&self, args: &Run) -> Result<Config> {
        if let Some(text) = &self.text {
            return Config::parse(&args.file, text);
        }
        let service = DatabaseSettings {
            file: Some(args.file.clone()),
            remote: args.remote.clone(),
            remote_options: args.options.clone(),
            retention: args.retention.clone(),
            ..DatabaseSettings::default()
        };
        let mut config = Config {
            database: vec![service],
            ..Config::default()
        };
        config
            .resolve("".as_ref())
            .map_err(|problem| Failure::new(Kind::Input, problem))?;
        Ok(config)
    }
}
