//! Checks the `[[mirror]]` sections of a configuration. `docs/reference/options.md` describes the
//! settings.

use std::collections::HashSet;
use std::fs;
use std::path::{Path, PathBuf};

use maniac_base::size;
use maniac_model::config::{self, Arguments, Document, Options, Scope};
use serde::Deserialize;
use serde_json::{Value, json};

use super::files::{default_name, resolved};
use super::quack::Quack;
use crate::args::JsonObject;
use crate::context::{is_url, source_name};
use crate::database::settings::DatabaseSettings;
use crate::monitoring::DashboardConfig;

/// The result of a check, whose error describes the problem.
type Checked<T = ()> = Result<T, String>;

/// The name under which a served mirror's lake is attached.
pub(crate) const LAKE_ALIAS: &str = "lake";
/// The default time between two batches of a mirror whose readers all wait for the newest commit.
const ON_DEMAND_BATCH_INTERVAL: &str = "2 seconds";
/// The parameters of `maniac_attach` that a `[[mirror]]` has settings for, or that need none.
const NOT_AMONG_OPTIONS: [&str; 8] = [
    "schema",
    "branch",
    "keyfile",
    "config",
    "lake",
    "database",
    "store_dir",
    "base_mirror",
];

/// One `[[mirror]]`, which `docs/reference/options.md` describes. After `resolve`, its paths are
/// absolute, and `name` and `store` are set.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct MirrorSettings {
    /// The source, if it is a plain file that a `[[database]]` follows. A section needs either
    /// `file` or `store`. A pattern in either one mirrors tenants, and needs `name` and `database`.
    pub file: Option<PathBuf>,
    /// The source, if it is a store's directory or the URL of a bucket or a cluster.
    pub store: PathBuf,
    /// The file with the store's key. The default is that of the source's `[[database]]`.
    pub keyfile: Option<PathBuf>,
    /// The mirror's name, which is also the schema of its tables. The default is `app` for
    /// `app.db`, and `app__dev` for its branch `dev`. No two mirrors may have the same name.
    pub name: String,
    /// The branch to mirror. The default is `main`.
    pub branch: Option<String>,
    /// The DuckDB file, which is not encrypted. By default, it is in the directory `STORE-mirrors`
    /// beside the store. For an encrypted store or a URL, the default is a database in memory, and
    /// a file for the former needs `allow_plaintext` among the `options`.
    pub database: Option<PathBuf>,
    /// The catalog of the DuckLake that gets the tables: `FILE`, `sqlite:FILE`, `postgres:host=...`
    /// or `postgresql://...`. Each served mirror is a process, so only a catalog in PostgreSQL can
    /// have several. By default, the mirror has native tables.
    pub lake: Option<String>,
    /// The directory or the URL of the lake's files. This setting needs `lake`.
    pub data_path: Option<PathBuf>,
    /// A configuration file with the mirror's mappings, materialized views and options. The service
    /// reads it when it starts and when it reloads its own file.
    pub config: Option<PathBuf>,
    /// The other parameters of `maniac_attach` or `maniac_attach_all`, such as `{ tiered = true }`.
    /// They take precedence over those in `config`. The parameters `schema`, `branch`, `keyfile`,
    /// `config`, `lake` and `database` are refused here, because the section has settings for them,
    /// and so are `base_mirror` and `store_dir`.
    pub options: JsonObject,
    /// The memory limit of the mirror's DuckDB, such as `"2 GB"`. The default is 80% of the
    /// machine's memory for each mirror, so set it if there are several.
    pub memory_limit: Option<String>,
    /// SQL statements that DuckDB runs before the attach, such as `CREATE SECRET` or `SET GLOBAL`.
    pub setup: Vec<String>,
    /// The settings of the HTTP endpoint at which the mirror serves an Iceberg REST catalog. This
    /// setting needs `lake`. By default, there is no such endpoint.
    pub iceberg_catalog: Option<DashboardConfig>,
    /// The settings with which a native mirror lets other DuckDB processes read it. The mirror's
    /// process then loses its access to files, so this setting excludes `lake`, `setup`, tenants
    /// and a URL as the source.
    pub quack: Option<Quack>,
    /// The content of `config`, so that only a reload applies a change.
    #[serde(skip)]
    pub config_text: Option<String>,
    /// The options in `config`.
    #[serde(skip)]
    pub configured: Options,
    /// The directory of the configuration file.
    #[serde(skip)]
    pub directory: PathBuf,
    /// True if the mirror follows many stores or branches at once: its tenants. Each of them has a
    /// mirror of its own.
    #[serde(skip)]
    pub has_tenants: bool,
}

/// Makes relative paths start at `directory`, and checks the settings.
pub(crate) fn resolve(
    mirrors: &mut [MirrorSettings],
    directory: &Path,
    databases: &[DatabaseSettings],
) -> Checked {
    let mut used = HashSet::new();
    for (number, mirror) in (1..).zip(mirrors) {
        let locate = |problem| format!("[[mirror]] number {number}: {problem}");
        mirror.directory = resolved(&Path::new(".").join(directory));
        mirror.resolve(databases).map_err(locate)?;
        mirror.check().map_err(locate)?;

        // No two mirrors may share these settings.
        let database = mirror
            .database
            .as_ref()
            .map(|path| path.display().to_string());
        for (setting, value) in [
            ("name", Some(mirror.name.to_lowercase())),
            ("database", database),
            ("quack", mirror.quack.as_ref().map(Quack::uri)),
        ] {
            if let Some(value) = value
                && !used.insert((setting, value))
            {
                return Err(locate(format!(
                    "an earlier one has the same `{setting}`: choose another"
                )));
            }
        }
        if let Some(lake) = &mirror.lake
            && lake.contains("sqlite:")
            && !used.insert(("lake", lake.clone()))
        {
            return Err(locate(
                "an earlier one has the same `lake`: several writers need a catalog in PostgreSQL"
                    .into(),
            ));
        }
    }
    Ok(())
}

impl MirrorSettings {
    pub(crate) fn branch(&self) -> &str {
        self.branch.as_deref().unwrap_or("main")
    }

    /// Returns the content of `config`, unless that belongs to a set of tenants.
    pub(crate) fn declared_text(&self) -> Option<&String> {
        if self.has_tenants {
            return None;
        }
        self.config_text.as_ref()
    }

    pub(crate) fn is_local(&self) -> bool {
        !is_url(&self.store.to_string_lossy())
    }

    /// Determines the mirror's source, name and absolute paths.
    fn resolve(&mut self, databases: &[DatabaseSettings]) -> Checked {
        // Exactly one of the two must be given.
        if self.file.is_some() != self.store.as_os_str().is_empty() {
            return Err("give either `file`, a plain SQLite file, or `store`".into());
        }
        let given = self.file.clone().unwrap_or_else(|| self.store.clone());
        // A URL may name a branch, which applies unless `branch` is set.
        let named = source_name(&given)
            .map_err(|failure| failure.message)?
            .branch;
        self.branch = self.branch.take().or(named);
        // A name with a wildcard character is no pattern if such a file exists.
        let is_pattern = given.to_string_lossy().contains(['*', '?', '['])
            && !self.directory.join(&given).exists();
        self.has_tenants = (is_pattern && self.is_local()) || self.options.contains_key("branches");

        let paths = [
            &mut self.file,
            &mut self.keyfile,
            &mut self.database,
            &mut self.data_path,
            &mut self.config,
        ];
        for path in paths.into_iter().flatten().chain([&mut self.store]) {
            if !is_url(&path.to_string_lossy()) {
                *path = resolved(&self.directory.join(&*path));
            }
        }

        // Take the store and the key from the `[[database]]` that serves the source. One that names
        // the source precedes one whose pattern matches it.
        let source = databases
            .iter()
            .filter_map(|database| self.source_in(database))
            .min_by_key(|source| source.is_from_pattern);
        match source {
            Some(source) => {
                self.store = resolved(&source.directory().map_err(|failure| failure.message)?);
                self.file = source.file.as_deref().map(resolved);
                self.keyfile = self
                    .keyfile
                    .take()
                    .or(source.keyfile.as_deref().map(resolved));
            }
            // A mirror only reads a store, so a plain file needs a `[[database]]` that records it.
            None if self.file.is_some() || self.store.is_file() => {
                return Err(format!(
                    "no [[database]] has the `file` {}: add one, or name a store",
                    given.display()
                ));
            }
            None => {}
        }

        self.read_config()?;
        if self.name.is_empty() && !self.has_tenants {
            self.name = default_name(&given, self.branch());
        }
        if let Some(catalog) = &mut self.iceberg_catalog {
            catalog.resolve(&self.directory);
            catalog
                .options()
                .validate()
                .map_err(|error| format!("`iceberg_catalog`: {error}"))?;
        }
        if let Some(quack) = &mut self.quack {
            quack.resolve(&self.directory)?;
        }
        Ok(())
    }

    /// Returns the settings of the mirror's source, if `database` serves it.
    fn source_in(&self, database: &DatabaseSettings) -> Option<DatabaseSettings> {
        let path = self.file.as_ref().unwrap_or(&self.store);
        let Some(pattern) = &database.pattern else {
            let is_named = database
                .file
                .iter()
                .chain(&database.directory())
                .any(|served| resolved(served) == *path);
            return is_named.then(|| database.clone());
        };
        let relative = self
            .file
            .as_ref()?
            .strip_prefix(resolved(&pattern.directory))
            .ok()?;
        pattern
            .covers(relative)
            .then(|| database.for_match(relative))
    }

    /// Reads `config`, which supplies the defaults of `name` and `branch`.
    fn read_config(&mut self) -> Checked {
        let Some(path) = &self.config else {
            return Ok(());
        };
        let text =
            fs::read_to_string(path).map_err(|error| format!("{}: {error}", path.display()))?;
        let text = text + "\n";
        let invalid = |error| format!("{}: {error}", path.display());
        let config = Document::open(&text)
            .and_then(|document| document.read())
            .map_err(|error| invalid(error.to_string()))?;
        self.configured = config.options;
        if self.name.is_empty() {
            self.name = self.configured.mirror.schema.clone().unwrap_or_default();
        }
        self.branch = self.branch.take().or(self.configured.mirror.branch.clone());
        self.config_text = Some(text);
        Ok(())
    }

    fn scope(&self) -> Scope {
        if self.has_tenants {
            Scope::Tenants
        } else {
            Scope::Mirror
        }
    }

    /// Returns true if only commands read the mirror, and the user has not chosen its pace. A
    /// command first waits for the newest commit, so frequent batches would make no answer newer.
    fn is_read_on_demand(&self) -> bool {
        let is_routed = match self.options.get("routing") {
            Some(routing) => *routing != json!(false),
            None => self.configured.mirror.routing == Some(true),
        };
        // A statement of `setup` can start a server in DuckDB, so it counts as a reader.
        let has_other_readers =
            is_routed || self.quack.is_some() || self.lake.is_some() || !self.setup.is_empty();
        let has_pace = self.options.contains_key("mode")
            || self.options.contains_key("batch_interval")
            || self.configured.ingestion.mode.is_some()
            || self.configured.ingestion.batch_interval.is_some();
        !has_other_readers && !has_pace
    }

    /// Returns the named arguments of the call that attaches the mirror. Null stands for NULL.
    pub(crate) fn arguments(&self) -> JsonObject {
        let mut arguments = JsonObject::new();
        // The file says how the mirror runs, so an option that leaves the file returns to its
        // default. The choice of tables and a lake's retention stay, because their defaults would
        // reveal or delete rows.
        for option in config::parameters(self.scope()) {
            let is_about_running =
                ["ingestion", "tiers", "tenants"].contains(&option.section.as_str());
            if is_about_running || option.name == "routing" {
                arguments.insert(option.name.clone(), Value::Null);
            }
        }

        for (name, value) in [
            ("schema", json!(self.name)),
            ("branch", json!(self.branch)),
            ("keyfile", json!(self.keyfile)),
            ("lake", json!(self.lake.is_some().then_some(LAKE_ALIAS))),
            // The file names the target, so a change of it is deliberate.
            ("move", json!(true)),
            // The service reports the progress, and each query waits for the newest commit.
            ("wait", json!(false)),
        ] {
            arguments.insert(name.to_owned(), value);
        }
        // If only commands read the mirror, each waits for the newest commit anyway, so frequent
        // batches would make no answer newer.
        if self.is_read_on_demand() {
            arguments.insert("batch_interval".to_owned(), json!(ON_DEMAND_BATCH_INTERVAL));
        }
        if let Some(text) = &self.config_text {
            arguments.insert("config".to_owned(), json!(text));
        }
        arguments.extend(self.options.clone());
        arguments
    }

    /// Refuses the options that the attach would refuse, before that can stop a running mirror.
    fn check_options(&self) -> Checked {
        if let Some(name) = NOT_AMONG_OPTIONS
            .iter()
            .find(|name| self.options.contains_key(**name))
        {
            return Err(format!(
                "`{name}` is not among the `options`: see docs/reference/options.md#served-mirrors"
            ));
        }
        let arguments =
            Arguments::from_json(&self.arguments()).map_err(|error| error.to_string())?;
        if self.has_tenants && arguments.call.resync == Some(true) {
            return Err(
                "resync: a set has no such option: call maniac_resync on a tenant's mirror".into(),
            );
        }
        // The section's own options take precedence over those in the file `config`.
        let options = arguments.options.or(&self.configured);
        options
            .validate(self.scope())
            .map_err(|error| error.to_string())
    }

    /// Refuses the settings that contradict each other.
    fn check(&self) -> Checked {
        self.check_options()?;
        let needs_lake = self.data_path.is_some() || self.iceberg_catalog.is_some();
        let needs_access =
            self.lake.is_some() || !self.setup.is_empty() || self.has_tenants || !self.is_local();
        let problem = if self.has_tenants && (self.name.is_empty() || self.database.is_none()) {
            "a mirror of tenants needs `name` and `database`"
        } else if needs_lake && self.lake.is_none() {
            "`data_path` and `iceberg_catalog` need a `lake`"
        } else if self.quack.is_some() && needs_access {
            "`quack` turns off DuckDB's access to files and secrets, which `lake`, `setup`, tenants and URLs need. \
             Let clients read a lake, or add a native [[mirror]] for them"
        } else if self
            .memory_limit
            .as_ref()
            .is_some_and(|limit| size::parse(limit).is_err())
        {
            "`memory_limit` must be a size such as \"2 GB\""
        } else {
            return Ok(());
        };
        Err(problem.into())
    }
}
