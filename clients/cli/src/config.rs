//! Reads and checks the configuration file. `docs/reference/command.md` describes the settings.

use std::collections::HashSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use maniac_base::{Kind, duration, size};
use serde::Deserialize;

use crate::context::options_text;
use crate::context::{Context, Session, is_url, link_target, read_key};
use crate::database::file_pattern::FilePattern;
use crate::database::settings::DatabaseSettings;
use crate::failure::{Failure, Result, at_path};
use crate::mirror::{self, MirrorSettings};
use crate::monitoring::{DashboardConfig, location};
use crate::serve::publisher::PublishConfig;

/// Everything that one process serves.
#[derive(Clone, Default, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Config {
    /// The file that a reload reads.
    #[serde(skip)]
    pub path: Option<PathBuf>,
    #[serde(default)]
    pub database: Vec<DatabaseSettings>,
    #[serde(default)]
    pub mirror: Vec<MirrorSettings>,
    pub dashboard: Option<DashboardConfig>,
    pub verify: Option<VerifySettings>,
    #[serde(default)]
    pub publish: Vec<PublishConfig>,
}

/// The section `[verify]`. `docs/guides/verify.md` describes the settings.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct VerifySettings {
    #[serde(deserialize_with = "interval")]
    pub interval: Duration,
    pub directory: Option<PathBuf>,
}

fn interval<'de, D: serde::Deserializer<'de>>(input: D) -> std::result::Result<Duration, D::Error> {
    duration::parse_option(
        "interval",
        &String::deserialize(input)?,
        Duration::from_secs(1),
    )
    .map_err(serde::de::Error::custom)
}

impl Config {
    /// Returns the configuration of a command that runs one database, and exits on a lasting error.
    pub(crate) fn of(service: DatabaseSettings) -> Config {
        Config {
            database: vec![DatabaseSettings {
                is_alone: true,
                ..service
            }],
            ..Config::default()
        }
    }

    pub(crate) fn read(path: &Path) -> Result<Config> {
        Config::parse(path, &fs::read_to_string(path).map_err(at_path(path))?)
    }

    /// Parses the text that the file at `path` has, or had.
    pub(crate) fn parse(path: &Path, text: &str) -> Result<Config> {
        let invalid =
            |reason: String| Failure::new(Kind::Input, format!("{}: {reason}", path.display()));
        let mut config: Config = toml::from_str(text).map_err(|error| {
            // The error's own text quotes the line, which may have a password.
            let line = text
                .bytes()
                .take(error.span().unwrap_or_default().start)
                .filter(|byte| *byte == b'\n')
                .count();
            invalid(format!("line {}: {}", line + 1, error.message()))
        })?;
        if !text
            .parse::<toml::Table>()
            .is_ok_and(|sections| sections.values().any(toml::Value::is_array))
        {
            return Err(invalid(
                "there is nothing to serve: add a [[database]]".into(),
            ));
        }
        config.resolve(&path.with_file_name("")).map_err(invalid)?;
        Ok(Config {
            path: Some(path.to_owned()),
            ..config
        })
    }

    /// Makes relative paths start at `directory`, and checks the settings.
    pub(crate) fn resolve(&mut self, directory: &Path) -> std::result::Result<(), String> {
        let mut stores = HashSet::new();
        for (number, service) in (1..).zip(&mut self.database) {
            resolve_database(service, directory, &mut stores)
                .map_err(|problem| format!("[[database]] number {number} {problem}"))?;
        }
        mirror::resolve(&mut self.mirror, directory, &self.database)?;
        if let Some(VerifySettings {
            directory: Some(relative),
            ..
        }) = &mut self.verify
        {
            *relative = directory.join(&*relative);
        }
        if let Some(dashboard) = &mut self.dashboard {
            dashboard.resolve(directory);
            dashboard
                .options()
                .validate()
                .map_err(|error| format!("[dashboard]: {error}"))?;
        }
        let mut labels = HashSet::new();
        for (number, publish) in (1..).zip(&mut self.publish) {
            publish
                .resolve(directory)
                .map_err(|problem| format!("[[publish]] number {number} {problem}"))?;
            if !labels.insert(publish.label.clone()) {
                return Err(format!(
                    "[[publish]] number {number} repeats an earlier one: give it another `name`"
                ));
            }
            let is_source = |path: &PathBuf| location(path) == location(&publish.args.store);
            if let Some(source) = self
                .database
                .iter()
                .find(|its| its.file.iter().chain(&its.store).any(is_source))
            {
                publish.args.keyfile = publish.args.keyfile.take().or(source.keyfile.clone());
                if source.pattern.is_some() {
                    return Err(format!(
                        "[[publish]] number {number} names a pattern: give one file"
                    ));
                }
                publish.args.store = source.directory().map_err(|failure| failure.message)?;
                publish.is_followed_here = source.file.is_some();
            }
        }
        Ok(())
    }

    /// Checks the settings of buckets and nodes, without a request. At the start, a mistake in them
    /// fails only its own database.
    pub(crate) fn check_settings(&self, context: &Context) -> Result {
        let session = Session::without_store(context)?;
        for service in self
            .database
            .iter()
            .filter(|service| service.remote.is_some())
        {
            let options = options_text(service.remote_options.as_ref());
            session.value(
                "SELECT _maniac_remote_check(?, ?)",
                (&service.remote, options),
            )?;
        }
        for node in self
            .database
            .iter()
            .filter_map(|service| options_text(service.cluster.as_ref()))
        {
            session.value("SELECT _maniac_cluster_check(?)", [node])?;
        }
        Ok(())
    }

    /// Checks that the key files can be read.
    pub(crate) fn check_keys(&self) -> Result {
        let of_databases = self.database.iter().map(|service| &service.keyfile);
        let of_mirrors = self.mirror.iter().map(|mirror| &mirror.keyfile);
        let mut paths = of_databases
            .chain(of_mirrors)
            .chain(self.publish.iter().map(|publish| &publish.args.keyfile))
            .flatten();
        paths.try_for_each(|path| read_key(path).map(drop))
    }
}

fn resolve_database(
    service: &mut DatabaseSettings,
    directory: &Path,
    stores: &mut HashSet<String>,
) -> std::result::Result<(), String> {
    if service
        .keyfile
        .as_ref()
        .is_some_and(|path| path.as_os_str().is_empty())
    {
        return Err("has an empty `keyfile`: name the file, or remove the setting".into());
    }
    if let Some(file) = &service.file {
        service.pattern = FilePattern::parse(directory, file)
            .map_err(|error| format!("has an invalid `file`: {error}"))?;
    }
    for relative in [&mut service.file, &mut service.store, &mut service.keyfile]
        .into_iter()
        .flatten()
    {
        *relative = link_target(directory.join(&*relative));
    }
    for (_, pem) in service
        .cluster
        .iter_mut()
        .flatten()
        .filter(|(name, _)| name.starts_with("tls_"))
    {
        *pem = pem.as_str().map_or(pem.clone(), |relative| {
            directory.join(relative).to_string_lossy().into()
        });
    }
    if let Some(node) = service
        .cluster
        .as_mut()
        .filter(|node| node.contains_key("members") && !node.contains_key("name"))
    {
        let name = std::env::var("MANIAC_NODE").map_err(
            |_| "needs this member's `name` in `cluster`, or in the variable MANIAC_NODE",
        )?;
        node.insert("name".into(), name.into());
    }
    let is_retention = |text: &str| text.parse::<u64>().is_ok() || duration::parse(text).is_some();
    let is_size = |text: &str| text.eq_ignore_ascii_case("default") || size::parse(text).is_ok();
    let problem = match &*service {
        DatabaseSettings {
            file: None,
            store: None,
            ..
        } => "needs `file`, a plain SQLite file, or `store`",
        DatabaseSettings {
            file: Some(_),
            cluster: Some(_),
            ..
        } => "cannot both follow a `file` and belong to a `cluster`",
        DatabaseSettings {
            remote: None,
            remote_options: Some(_),
            ..
        } => "has `remote_options`, but no `remote`",
        DatabaseSettings {
            remote: Some(url), ..
        } if !is_url(url) => "needs a `remote` such as \"s3://bucket/prefix\"",
        DatabaseSettings {
            retention: Some(text),
            ..
        } if !is_retention(text.trim()) => "needs a `retention` such as \"30 days\"",
        DatabaseSettings {
            max_size: Some(text),
            ..
        } if !is_size(text.trim()) => "needs a `max_size` such as \"50 GB\"",
        _ if !stores.insert(location(
            &service.directory().map_err(|failure| failure.message)?,
        )) =>
        {
            "has the same store as an earlier one"
        }
        _ => return Ok(()),
    };
    Err(problem.to_owned())
}
