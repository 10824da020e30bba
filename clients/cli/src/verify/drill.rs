//! Compares stores with their files, their buckets and their mirrors.

use std::path::Path;

use maniac_base::Kind;
use serde_json::{Value, json};

use crate::args::Verify;
use crate::config::Config;
use crate::context::{Context, Session, source_name, utf8};
use crate::database::ownership::verify_bucket;
use crate::database::settings::DatabaseSettings;
use crate::failure::{Failure, FailureKind, Result};
use crate::mirror::{self, Mirror, MirrorSettings, literal};
use crate::monitoring::describe;
use crate::output::text;
use crate::signals;

/// The results of one verification. A failed check does not prevent the others.
pub(crate) struct Drill<'a> {
    /// Where to restore, if not inside each store.
    directory: Option<&'a Path>,
    /// The kind, name, version and result of each subject.
    rows: Vec<Vec<Value>>,
    failures: Vec<Failure>,
}

pub(crate) fn run(context: &Context, args: &Verify) -> Result {
    let config = args
        .store
        .extension()
        .filter(|extension| *extension == "toml")
        .map(|_| Config::read(&args.store));
    let config = config.transpose()?;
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
            mirror::kept(context, store.path()),
        ] {
            drill.attempt(|drill| {
                mirrors?
                    .iter()
                    .try_for_each(|mirror| drill.mirror(mirror, mirror.name()))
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
    let expand = |service: &DatabaseSettings| match &service.pattern {
        Some(pattern) => Vec::from_iter(
            pattern
                .list()
                .into_iter()
                .map(|file| Ok(service.for_match(&file?))),
        ),
        None => vec![Ok(service.clone())],
    };
    config.database.iter().flat_map(expand).collect()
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
                match service.remote.filter(|_| !is_uploaded) {
                    Some(url) => Err(Failure::new(
                        FailureKind::Problem,
                        format!("nothing is uploaded to {url} yet"),
                    )),
                    None => Ok(()),
                }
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

    fn attempt<T>(&mut self, check: impl FnOnce(&mut Self) -> Result<T>) {
        let failure = signals::check().and_then(|()| check(self)).err();
        self.failures.extend(failure);
    }

    /// Returns true if the store has a bucket.
    fn store(&mut self, context: &Context, store: &Path) -> Result<bool> {
        let session = Session::new(context.locate(store)?.branch("main")?);
        let status = describe(&session, store)?;
        let has_bucket = !status.remote.is_null();
        // In a cluster, only the leader's process may write to the bucket, and it verifies daily.
        if has_bucket
            && status.cluster.is_empty()
            && let Some(repair) = verify_bucket(&session, true)?
        {
            return Err(Failure::new(FailureKind::Problem, repair));
        }
        if has_bucket {
            session.wait_for_upload()?;
        }
        let result = match session.json(
            "SELECT maniac_verify(?)",
            [self.directory.map(utf8).transpose()?],
        ) {
            Err(failure) if has_bucket && failure.is(Kind::Corrupt) => {
                let outcome = match verify_bucket(&session, false) {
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
        for (kind, name) in [("file", &result["file"]), ("bucket", &result["url"])] {
            let row = vec![
                json!(kind),
                name.clone(),
                result["version"].clone(),
                json!("equal"),
            ];
            self.rows.extend(name.is_string().then_some(row));
        }
        match describe(&session, store)?.capture["corruption"].as_str() {
            Some(corruption) => Err(Failure::new(FailureKind::Problem, corruption)),
            None => Ok(has_bucket),
        }
    }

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
        let tenants =
            mirror.records("SELECT mirror FROM maniac_tenants() WHERE mirror IS NOT NULL")?;
        tenants
            .iter()
            .filter_map(|row| row["mirror"].as_str())
            .try_for_each(|tenant| self.mirror(&mirror, tenant))
    }

    fn mirror(&mut self, process: &Mirror, name: &str) -> Result {
        if name == process.name() {
            process.wait()?;
        }
        let tables = process.records(&format!("FROM maniac_verify({})", literal(name)))?;
        let differing = Vec::from_iter(tables.iter().filter(|table| table["result"] != "equal"));
        let listed = differing
            .iter()
            .map(|table| format!("{} {}", text(&table["table_name"]), text(&table["result"])));
        let result = if differing.is_empty() {
            "equal".to_owned()
        } else {
            Vec::from_iter(listed).join(", ")
        };
        // A correct view may differ from its query if rows tie at a limit.
        if differing
            .iter()
            .any(|table| table["result"] != "recomputed")
        {
            self.failures.push(Failure::new(
                FailureKind::Problem,
                format!("mirror {name} differed from its source: {result}"),
            ));
        }
        let version = tables
            .iter()
            .filter_map(|table| table["version"].as_u64())
            .max();
        self.rows.push(vec![
            json!("mirror"),
            json!(name),
            json!(version),
            json!(result),
        ]);
        Ok(())
    }
}
