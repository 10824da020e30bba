//! Reads and checks the configuration file. `docs/reference/options.md` describes the settings.

use std::collections::HashSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use maniac_base::{Kind, duration, size};
use serde::Deserialize;

use crate::args::JsonObject;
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
    /// Each `[[database]]` follows a file, uploads a store or runs a node of a cluster.
    #[serde(default)]
    pub database: Vec<DatabaseSettings>,
    /// Each `[[mirror]]` keeps a mirror current, in a DuckDB process of its own.
    #[serde(default)]
    pub mirror: Vec<MirrorSettings>,
    /// With `[dashboard]`, the service answers HTTP requests for its dashboard, its metrics and its
    /// health. By default, it does not listen for them.
    pub dashboard: Option<DashboardConfig>,
    /// With `[verify]`, the service regularly verifies its files, backups and mirrors. By default,
    /// it does not.
    pub verify: Option<VerifySettings>,
    /// Each `[[publish]]` sends the change events of a store to a sink.
    #[serde(default)]
    pub publish: Vec<PublishConfig>,
}

/// The section `[verify]`. `docs/reference/options.md` describes the settings.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct VerifySettings {
    /// The time between two verifications, such as `1 day`. It is required, and must be at least
    /// one second.
    #[serde(deserialize_with = "interval")]
    pub interval: Duration,
    /// The directory that gets the temporary copy which is restored from the bucket. The default is
    /// the store's directory.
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
            // The error's own text quotes the line, which may have a password, so report only the
            // line's number.
            let line = text
                .bytes()
                .take(error.span().unwrap_or_default().start)
                .filter(|byte| *byte == b'\n')
                .count();
            invalid(format!("line {}: {}", line + 1, error.message()))
        })?;

        // Each kind of service is an array of tables, unlike `[dashboard]` and `[verify]`.
        let has_services = text
            .parse::<toml::Table>()
            .is_ok_and(|sections| sections.values().any(toml::Value::is_array));
        if !has_services {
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
        if let Some(verify) = &mut self.verify
            && let Some(relative) = &mut verify.directory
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
        self.resolve_publishers(directory)
    }

    /// Resolves each `[[publish]]`. One whose source is a `[[database]]` takes that one's store,
    /// and by default its key.
    fn resolve_publishers(&mut self, directory: &Path) -> std::result::Result<(), String> {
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
                .find(|service| service.file.iter().chain(&service.store).any(is_source))
            {
                publish.args.keyfile = publish.args.keyfile.take().or(source.keyfile.clone());
                // A pattern stands for many stores, and a publisher reads one.
                if source.pattern.is_some() {
                    return Err(format!(
                        "[[publish]] number {number} names a pattern: give one file"
                    ));
                }
                publish.args.store = source.directory().map_err(|failure| failure.message)?;
                // A `[[database]]` with a `file` records that file in the store, so the publisher
                // will wait for the store's first commit.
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
        let paths = of_databases
            .chain(of_mirrors)
            .chain(self.publish.iter().map(|publish| &publish.args.keyfile))
            .flatten();
        for path in paths {
            read_key(path)?;
        }
        Ok(())
    }
}

/// Resolves and checks one `[[database]]`. `stores` has the locations of the earlier ones.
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
        // A link to a file that does not exist yet is replaced by the path that it will name.
        *relative = link_target(directory.join(&*relative));
    }
    if let Some(node) = &mut service.cluster {
        resolve_node(node, directory)?;
    }

    check_database(service)?;
    let store = service.directory().map_err(|failure| failure.message)?;
    if !stores.insert(location(&store)) {
        return Err("has the same store as an earlier one".into());
    }
    Ok(())
}

/// Resolves the TLS files of a node, and takes a missing name from the environment.
fn resolve_node(node: &mut JsonObject, directory: &Path) -> std::result::Result<(), String> {
    for (name, value) in node.iter_mut() {
        if name.starts_with("tls_")
            && let Some(relative) = value.as_str()
        {
            *value = directory.join(relative).to_string_lossy().into();
        }
    }
    // `members` lists all nodes by name, so the node must know which of them it is.
    if node.contains_key("members") && !node.contains_key("name") {
        let name = std::env::var("MANIAC_NODE").map_err(
            |_| "needs this member's `name` in `cluster`, or in the variable MANIAC_NODE",
        )?;
        node.insert("name".into(), name.into());
    }
    Ok(())
}

/// Checks that the settings of one `[[database]]` are complete and consistent.
fn check_database(service: &DatabaseSettings) -> std::result::Result<(), &'static str> {
    let is_retention = |text: &str| text.parse::<u64>().is_ok() || duration::parse(text).is_some();
    let is_size = |text: &str| text.eq_ignore_ascii_case("default") || size::parse(text).is_ok();

    if service.file.is_none() && service.store.is_none() {
        return Err("needs `file`, a plain SQLite file, or `store`");
    }
    if service.file.is_some() && service.cluster.is_some() {
        return Err("cannot both follow a `file` and belong to a `cluster`");
    }
    if service.remote.is_none() && service.remote_options.is_some() {
        return Err("has `remote_options`, but no `remote`");
    }
    if let Some(url) = &service.remote
        && !is_url(url)
    {
        return Err("needs a `remote` such as \"s3://bucket/prefix\"");
    }
    if let Some(text) = &service.retention
        && !is_retention(text.trim())
    {
        return Err("needs a `retention` such as \"30 days\"");
    }
    if let Some(text) = &service.max_size
        && !is_size(text.trim())
    {
        return Err("needs a `max_size` such as \"50 GB\"");
    }
    Ok(())
}
