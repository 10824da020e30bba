//! Runs one .slt file: parsing, expectations and retries are sqllogictest's; connections, steps and
//! variables are ours.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::{Arc, Mutex};

use sqllogictest::{Connection, DB, DBOutput, QueryExpect, Record, RecordOutput, Runner};

use crate::lakes::Lake;
use crate::port::Port;
use crate::repairs::REPAIR_LOG;
use crate::session::Failure;
use crate::step::Sessions;
use crate::tools::Tools;
use crate::tools::{OLD_HOST, host};
use crate::value::Column;

/// The connection of a record that names none.
const DEFAULT_CONNECTION: &str = "sqlite:main";

/// One way to run the whole suite.
#[derive(Debug, Clone, Copy)]
pub struct Config {
    pub name: &'static str,
    /// Joined to every URI that names the VFS: `&page_size=512`.
    pub store_options: &'static str,
    /// For `onlyif` and `skipif`, beside the name.
    pub labels: &'static [&'static str],
    /// The oracle: stock SQLite on plain files in WAL mode instead of the extension and its stores.
    /// What a file expects of a store must hold there too.
    pub stock: bool,
    /// What `${LAKE}` attaches.
    pub lake: Lake,
    /// The sink that the files of `slt/sinks` test.
    pub sink: TestedSink,
    /// The version of DuckDB, unless `MANIAC_HOST` selects it.
    pub host: Option<&'static str>,
}

/// The values of the variables by which one file tests any sink. Its mirror is called `shop`.
#[derive(Debug, Clone, Copy)]
pub struct TestedSink {
    /// `${SINK}`: the options of `maniac_attach` that select the sink.
    pub options: &'static str,
    /// `${SCHEMA}`: the schema that has the mirror's tables.
    pub schema: &'static str,
    /// `${WAIT}`: the statements that wait until the sink has stored all commits.
    pub wait: &'static str,
}

impl Config {
    pub const DEFAULT: Self = Self {
        name: "default",
        store_options: "",
        labels: &[],
        stock: false,
        lake: Lake::File,
        sink: TestedSink {
            options: "database := 'olap'",
            schema: "olap.shop",
            wait: "CALL maniac_wait('shop')",
        },
        host: None,
    };
    pub const LAKE_SINK: Self = Self {
        name: "lake-sink",
        sink: TestedSink {
            options: "lake := 'lake'",
            schema: "lake.shop",
            ..Self::DEFAULT.sink
        },
        ..Self::DEFAULT
    };
    /// The old rows of the table `t` are read from the lake.
    pub const TIERED_SINK: Self = Self {
        name: "tiered-sink",
        sink: TestedSink {
            options: "lake := 'lake', tiered := true, hot_for := '1 day', age_column := {t: 'day'}",
            wait: "CALL maniac_wait('shop'); CALL maniac_flush('shop')",
            ..Self::DEFAULT.sink
        },
        ..Self::DEFAULT
    };
    pub const STOCK: Self = Self {
        name: "stock",
        stock: true,
        ..Self::DEFAULT
    };
    pub const SQLITE_CATALOG: Self = Self {
        name: "sqlite-catalog",
        labels: &["sqlite-catalog"],
        lake: Lake::Sqlite,
        ..Self::DEFAULT
    };
    pub const POSTGRES_CATALOG: Self = Self {
        name: "postgres-catalog",
        labels: &["postgres-catalog"],
        lake: Lake::Postgres,
        ..Self::DEFAULT
    };
    pub const S3_DATA: Self = Self {
        name: "s3-data",
        lake: Lake::S3,
        ..Self::DEFAULT
    };
    pub const OLD_FORMAT: Self = Self {
        name: "format-1.0",
        lake: Lake::SqliteOfOldFormat,
        ..Self::SQLITE_CATALOG
    };
    pub const OLD_HOST: Self = Self::DEFAULT.in_old_host("duckdb-1.5");
    pub const OLD_HOST_SQLITE_CATALOG: Self =
        Self::SQLITE_CATALOG.in_old_host("sqlite-catalog-1.5");
    pub const OLD_HOST_POSTGRES_CATALOG: Self =
        Self::POSTGRES_CATALOG.in_old_host("postgres-catalog-1.5");
    pub const OLD_HOST_LAKE_SINK: Self = Self::LAKE_SINK.in_old_host("lake-sink-1.5");
    pub const OLD_HOST_TIERED_SINK: Self = Self::TIERED_SINK.in_old_host("tiered-sink-1.5");

    const fn in_old_host(self, name: &'static str) -> Self {
        Self {
            name,
            host: Some(OLD_HOST),
            ..self
        }
    }
}

/// Runs a file in a fresh temporary directory, which `MANIAC_SLT_KEEP=1` keeps after a failure.
///
/// # Errors
/// Returns the location and the description of the first record that fails.
pub fn run_file(path: &Path, tools: &Tools, config: &Config) -> Result<(), String> {
    let records = sqllogictest::parse_file::<Column>(path).map_err(|error| error.to_string())?;
    run_records(records, tools, config)
}

/// Like [`run_file`], for a script that is given as text.
///
/// # Errors
/// Fails like [`run_file`].
pub fn run_text(script: &str, tools: &Tools, config: &Config) -> Result<(), String> {
    let records = sqllogictest::parse_with_name::<Column>(script, "script")
        .map_err(|error| error.to_string())?;
    run_records(records, tools, config)
}

fn run_records(records: Vec<Record<Column>>, tools: &Tools, config: &Config) -> Result<(), String> {
    let scratch = tempfile::Builder::new()
        .prefix("maniac-slt-")
        .tempdir()
        .map_err(|error| error.to_string())?;
    let lake = config.lake.attach(tools, Lake::next())?;
    let mut script = Script::new(tools, config, scratch.path(), lake);
    let ports = (0..3)
        .map(|_| Port::reserve())
        .collect::<Result<Vec<_>, _>>()
        .map_err(|error| error.to_string())?;
    for (number, port) in (1..).zip(&ports) {
        script
            .variables
            .insert(format!("ADDRESS{number}"), port.address.to_string());
    }
    let outcome = script.run(records);
    match outcome {
        Err(error) if std::env::var_os("MANIAC_SLT_KEEP").is_some() => {
            Err(format!("{error}\nkept: {}", scratch.keep().display()))
        }
        outcome => outcome,
    }
}

struct Script {
    sessions: Arc<Mutex<Sessions>>,
    variables: BTreeMap<String, String>,
    config: Config,
}

impl Script {
    fn new(tools: &Tools, config: &Config, directory: &Path, lake: String) -> Self {
        let variables = [
            ("DIR", directory.display().to_string()),
            ("DIST", tools.dist.display().to_string()),
            ("DUCKLAKE", tools.ducklake.display().to_string()),
            ("LAKE", lake),
            ("SINK", config.sink.options.to_owned()),
            ("SCHEMA", config.sink.schema.to_owned()),
            ("WAIT", config.sink.wait.to_owned()),
        ];
        Self {
            sessions: Arc::new(Mutex::new(Sessions::new(
                tools.clone(),
                directory.to_path_buf(),
                config.stock,
            ))),
            variables: variables
                .map(|(name, value)| (name.to_string(), value))
                .into(),
            config: *config,
        }
    }

    fn run(mut self, records: Vec<Record<Column>>) -> Result<(), String> {
        // sqllogictest asks for a connection without saying which: the name goes through here.
        let naming = Arc::new(Mutex::new(String::new()));
        let asked = naming.clone();
        let sessions = self.sessions.clone();
        let mut runner = Runner::new(move || {
            let handle = Handle {
                name: lock(&asked).clone(),
                sessions: sessions.clone(),
            };
            async move { Ok(handle) }
        });
        runner.with_column_validator(|actual, expected| {
            // The shells print nothing for an empty result, so it has no columns to check.
            actual.is_empty()
                || (actual.len() == expected.len()
                    && actual
                        .iter()
                        .zip(expected)
                        .all(|(actual, expected)| actual.satisfies(expected)))
        });
        if self.config.host.unwrap_or_else(host) == OLD_HOST {
            runner.add_label("duckdb-1.5");
        }
        for label in self.config.labels.iter().chain([&self.config.name]) {
            runner.add_label(label);
        }

        for record in records {
            if matches!(record, Record::Halt { .. }) {
                break;
            }
            let record = self.prepare(record, &naming)?;
            let variables = match &record {
                Record::Let { variables, .. } => variables.clone(),
                _ => Vec::new(),
            };
            let outcome = runner.run(record);
            if let Some(fatal) = lock(&self.sessions).fatal.take() {
                let location = outcome
                    .err()
                    .map(|error| format!("\nat {}", error.location()))
                    .unwrap_or_default();
                return Err(format!("{fatal}{location}"));
            }
            let output = outcome.map_err(|error| error.display(false).to_string())?;
            if let RecordOutput::Let { values, .. } = output {
                self.variables.extend(variables.into_iter().zip(values));
            }
        }
        let mut sessions = lock(&self.sessions);
        sessions.exit_all().map_err(|error| error.to_string())?;
        sessions.check_repairs()
    }

    /// Puts variables in, and notes the connection's name.
    fn prepare(
        &self,
        mut record: Record<Column>,
        naming: &Mutex<String>,
    ) -> Result<Record<Column>, String> {
        if let Record::Query {
            expected: QueryExpect::Results { results, .. },
            ..
        } = &mut record
        {
            // An unknown `${NAME}` is left as it is, because it may be the query's real result.
            for line in results {
                if let Ok(substituted) = self.substitute(line) {
                    *line = substituted;
                }
            }
        }
        let (text, connection, conditions) = match &mut record {
            Record::Statement {
                sql,
                connection,
                conditions,
                ..
            }
            | Record::Query {
                sql,
                connection,
                conditions,
                ..
            }
            | Record::Let {
                sql,
                connection,
                conditions,
                ..
            } => (sql, Some(connection), conditions),
            Record::System {
                command,
                conditions,
                ..
            } => (command, None, conditions),
            _ => return Ok(record),
        };
        match self.substitute(text) {
            Ok(done) => *text = done,
            // Under a condition the `let` may have been skipped as this record will be; if it runs,
            // the program will refuse the bare variable.
            Err(_) if !conditions.is_empty() => {}
            Err(error) => return Err(error),
        }
        match connection {
            Some(Connection::Named(name)) => lock(naming).clone_from(name),
            Some(Connection::Default) => *lock(naming) = DEFAULT_CONNECTION.into(),
            None => {
                let sessions = lock(&self.sessions);
                let log = sessions.repair_log.path().display();
                let directory = &self.variables["DIR"];
                *text = format!("export {REPAIR_LOG}='{log}'; cd '{directory}' && {{ {text}\n}}");
            }
        }
        Ok(record)
    }

    /// `${NAME}` becomes its value. A name that nothing has set is a mistake in the file.
    fn substitute(&self, text: &str) -> Result<String, String> {
        let mut done = String::new();
        let mut rest = text;
        while let Some((before, after)) = rest.split_once("${") {
            let (name, remainder) = after
                .split_once('}')
                .ok_or_else(|| format!("no closing brace in {text:?}"))?;
            let value = self
                .variables
                .get(name)
                .ok_or_else(|| format!("no variable ${{{name}}} in {text:?}"))?;
            done += before;
            done += value;
            rest = remainder;
        }
        done += rest;
        // A plain file's URI keeps its `file:` and its name.
        let option = if self.config.stock {
            String::new()
        } else {
            format!("vfs=maniac{}", self.config.store_options)
        };
        Ok(done.replace("vfs=maniac", &option))
    }
}

/// A connection as sqllogictest sees it, which is only the name of a session.
struct Handle {
    name: String,
    sessions: Arc<Mutex<Sessions>>,
}

impl DB for Handle {
    type Error = Failure;
    type ColumnType = Column;

    fn run(&mut self, sql: &str) -> Result<DBOutput<Column>, Failure> {
        let rows = lock(&self.sessions).run(&self.name, sql)?;
        let types = Column::of(&rows);
        let rows = rows
            .into_iter()
            .map(|row| row.iter().map(ToString::to_string).collect())
            .collect();
        Ok(DBOutput::Rows { types, rows })
    }
}

/// Everything here runs on one thread; a panic elsewhere in the test has already failed it.
fn lock<T>(shared: &Mutex<T>) -> std::sync::MutexGuard<'_, T> {
    shared
        .lock()
        .unwrap_or_else(std::sync::PoisonError::into_inner)
}
