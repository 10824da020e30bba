//! Compares stores with their files, their buckets and their mirrors.

use std::path::Path;

use maniac_base::Kind;
use serde::Deserialize;
use serde_json::{Value, json};

use crate::args::Verify;
use crate::config::Config;
use crate::context::{Context, Session, source_name, utf8};
use crate::database::ownership::{Depth, verify_bucket};
use crate::database::settings::DatabaseSettings;
use crate::failure::{Failure, FailureKind, Result};
use crate::mirror::{self, Mirror, MirrorSettings, literal};
use crate::monitoring::describe;
use crate::output::escaped;
use crate::signals;

/// One verification, with its results. A failed check does not prevent the others.
///
/// It restores each backup, and compares it, the followed file and the mirrors with the store.
pub(crate) struct Drill<'a> {
    /// Where to restore, if not inside each store.
    directory: Option<&'a Path>,
    /// The kind, name, version and result of each subject.
    rows: Vec<Vec<Value>>,
    failures: Vec<Failure>,
}

/// The result of `maniac_verify` in SQLite.
#[derive(Deserialize)]
struct VerifiedStore {
    version: u64,
    /// The followed file, if the store has one.
    file: Option<String>,
    /// The bucket, if the store has one.
    url: Option<String>,
}

/// A row of `maniac_verify` in DuckDB.
#[derive(Deserialize)]
struct VerifiedTable {
    table_name: String,
    version: u64,
    result: String,
}

/// A row of `maniac_tenants` that has a mirror.
#[derive(Deserialize)]
struct Tenant {
    mirror: String,
}

pub(crate) fn run(context: &Context, args: &Verify) -> Result {
    let is_config = args
        .store
        .extension()
        .is_some_and(|extension| extension == "toml");
    let config = if is_config {
        Some(Config::read(&args.store)?)
    } else {
        None
    };
    let configured = config
        .as_ref()
        .and_then(|config| config.verify.as_ref()?.directory.as_deref());
    let mut drill = Drill::new(args.directory.as_deref().or(configured));

    if let Some(config) = &config {
        drill.configuration(context, config);
    } else if source_name(&args.store)?.kind.is_remote() {
        return Err(Failure::new(
            Kind::Input,
            "a bucket is compared with its source, and a cluster on its nodes: name the file or the store",
        ));
    } else {
        let store = context.locate(&args.store)?;
        drill.attempt(|drill| drill.store(context, store.path()));
        for mirrors in [
            mirror::served(store.path()),
            mirror::cached(context, store.path()),
        ] {
            drill.attempt(|drill| {
                for mirror in &mirrors? {
                    drill.mirror(mirror, mirror.name())?;
                }
                Ok(())
            });
        }
    }

    signals::check()?;
    context.output.rows(
        &["kind", "name", "version", "result"].map(String::from),
        drill.rows.iter().cloned().map(Ok),
    )?;
    drill.finish()
}

/// Returns the databases of a configuration, with the files that its patterns match now.
pub(crate) fn databases(config: &Config) -> Vec<Result<DatabaseSettings>> {
    let mut databases = Vec::new();
    for service in &config.database {
        let Some(pattern) = &service.pattern else {
            databases.push(Ok(service.clone()));
            continue;
        };
        for file in pattern.list() {
            databases.push(file.map(|file| service.for_match(&file)));
        }
    }
    databases
}

impl<'a> Drill<'a> {
    pub(crate) fn new(directory: Option<&'a Path>) -> Drill<'a> {
        Drill {
            directory,
            rows: Vec::new(),
            failures: Vec::new(),
        }
    }

    /// Checks all databases and mirrors of a running service.
    pub(crate) fn configuration(&mut self, context: &Context, config: &Config) {
        for service in databases(config) {
            self.attempt(|drill| {
                let service = service?;
                let is_uploaded = drill.store(
                    &context.with_key(service.keyfile.as_ref()),
                    &service.directory()?,
                )?;
                if !is_uploaded && let Some(url) = service.remote {
                    let message = format!("nothing is uploaded to {url} yet");
                    return Err(Failure::new(FailureKind::Problem, message));
                }
                Ok(())
            });
        }
        for settings in config.mirror.iter() {
            self.attempt(|drill| drill.served(settings));
        }
    }

    /// Fails if a check has failed, or none was possible.
    pub(crate) fn finish(self) -> Result {
        let messages = Vec::from_iter(self.failures.iter().map(|failure| failure.message.as_str()));
        match self.failures.first() {
            // Corruption is what a verification looks for, so it gets the exit code of a problem.
            Some(first) if first.is(Kind::Corrupt) => {
                Err(Failure::new(FailureKind::Problem, messages.join("; ")))
            }
            Some(first) => Err(Failure::new(first.kind, messages.join("; "))),
            None if self.rows.is_empty() => {
                let message = "there is no followed file, bucket or running mirror to compare; \
                               `maniac fsck` checks the store itself";
                Err(Failure::new(Kind::NotFound, message))
            }
            None => Ok(()),
        }
    }

    /// Runs a check unless a signal has arrived, and records its failure.
    fn attempt<T>(&mut self, check: impl FnOnce(&mut Self) -> Result<T>) {
        if let Err(interrupted) = signals::check() {
            self.failures.push(interrupted);
        } else if let Err(failure) = check(self) {
            self.failures.push(failure);
        }
    }

    /// Compares a store with its file and its bucket. Returns true if it has a bucket.
    fn store(&mut self, context: &Context, store: &Path) -> Result<bool> {
        let session = Session::new(context.locate(store)?.branch("main")?);
        let status = describe(&session, store)?;
        let has_bucket = status.remote.is_some();

        // In a cluster, only the leader's process may write to the bucket, and it verifies daily. A
        // node's bucket is therefore not repaired here.
        if has_bucket
            && status.cluster.is_empty()
            && let Some(repair) = verify_bucket(&session, Depth::Quick)?
        {
            return Err(Failure::new(FailureKind::Problem, repair));
        }
        if has_bucket {
            session.wait_for_upload()?;
        }

        let directory = self.directory.map(utf8).transpose()?;
        // This restores the backup into `directory`, and compares it and the file with the store.
        let verified: VerifiedStore = match session.json("SELECT maniac_verify(?)", [directory]) {
            // Find out whether the bucket is at fault, and repair it if so.
            Err(failure) if has_bucket && failure.is(Kind::Corrupt) => {
                let outcome = match verify_bucket(&session, Depth::Full) {
                    Ok(repair) => {
                        repair.unwrap_or_else(|| "the bucket's objects are intact".to_owned())
                    }
                    Err(failure) => format!("the bucket cannot be repaired: {}", failure.message),
                };
                return Err(Failure::new(
                    failure.kind,
                    format!("{}; {outcome}", failure.message),
                ));
            }
            result => result?,
        };
        for (kind, name) in [("file", verified.file), ("bucket", verified.url)] {
            if let Some(name) = name {
                self.rows.push(vec![
                    json!(kind),
                    json!(name),
                    json!(verified.version),
                    json!("equal"),
                ]);
            }
        }

        let capture = describe(&session, store)?.capture;
        match capture.and_then(|capture| capture.corruption) {
            Some(corruption) => Err(Failure::new(FailureKind::Problem, corruption)),
            None => Ok(has_bucket),
        }
    }

    /// Verifies a mirror of the running service, or the mirror of each of its tenants.
    fn served(&mut self, settings: &MirrorSettings) -> Result {
        let name = &settings.name;
        let running = mirror::served(&settings.store)?
            .into_iter()
            .find(|mirror| mirror.name() == name);
        let down = || {
            Failure::new(
                Kind::Unavailable,
                format!("mirror {name} does not run: see the log of `maniac serve`"),
            )
        };
        let mirror = running.ok_or_else(down)?;
        if !settings.has_tenants {
            return self.mirror(&mirror, name);
        }
        mirror.wait()?;
        let tenants: Vec<Tenant> =
            mirror.rows("SELECT mirror FROM maniac_tenants() WHERE mirror IS NOT NULL")?;
        for tenant in tenants {
            self.mirror(&mirror, &tenant.mirror)?;
        }
        Ok(())
    }

    /// Compares the mirror `name`, which `process` runs, with its source.
    fn mirror(&mut self, process: &Mirror, name: &str) -> Result {
        // For a tenant, the caller has already waited for the whole process.
        if name == process.name() {
            process.wait()?;
        }
        let tables: Vec<VerifiedTable> =
            process.rows(&format!("FROM maniac_verify({})", literal(name)))?;
        let differing = Vec::from_iter(tables.iter().filter(|table| table.result != "equal"));
        let listed = differing
            .iter()
            .map(|table| format!("{} {}", escaped(&table.table_name), escaped(&table.result)));
        let result = if differing.is_empty() {
            "equal".to_owned()
        } else {
            Vec::from_iter(listed).join(", ")
        };

        // A correct view may differ from its query if rows tie at a limit, so a view that was
        // recomputed is no failure.
        if differing.iter().any(|table| table.result != "recomputed") {
            self.failures.push(Failure::new(
                FailureKind::Problem,
                format!("mirror {name} differed from its source: {result}"),
            ));
        }
        let version = tables.iter().map(|table| table.version).max();
        self.rows.push(vec![
            json!("mirror"),
            json!(name),
            json!(version),
            json!(result),
        ]);
        Ok(())
    }
}
