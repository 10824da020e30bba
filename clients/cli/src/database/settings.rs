//! Holds the settings of one database, and applies them to its store.

use std::fs;
use std::path::{Path, PathBuf};

use maniac_base::Kind;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_encode};
use serde::Deserialize;
use serde_json::json;
use sqlite_maniac::default_store;

use super::file_pattern::FilePattern;
use super::journal_mode::enable_wal;
use super::ownership::Ownership;
use super::rebuild::{RebuildOptions, Rebuilder};
use crate::args::{JsonObject, Restore};
use crate::context::options_text;
use crate::context::{Context, Session, utf8};
use crate::failure::{Failure, Result, at_path};
use crate::monitoring::is_node;
use crate::stop::Stop;

const ESCAPED_IN_URL: &AsciiSet = &NON_ALPHANUMERIC
    .remove(b'/')
    .remove(b'.')
    .remove(b'-')
    .remove(b'_');

/// The result of `_maniac_remote_of`.
#[derive(Deserialize)]
struct RememberedBucket {
    url: String,
    /// The options as they were saved. Any text but a JSON object stands for none.
    options: String,
}

/// One `[[database]]` of the configuration file. `docs/reference/options.md` describes the
/// settings.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct DatabaseSettings {
    /// The plain SQLite file to follow, or a pattern such as `runs/*.db`, for which each matching
    /// file is a database. A section needs `file` or `store`.
    pub file: Option<PathBuf>,
    /// The store's directory. The default is `file` with `.maniac` appended. With a pattern, it is
    /// the directory below which the stores are created.
    pub store: Option<PathBuf>,
    /// The file with the key that opens an encrypted store, or that encrypts a new one.
    pub keyfile: Option<PathBuf>,
    /// How much history the store keeps, as a duration such as `"30 days"`, or as a number of
    /// versions such as `"1000"`. A new store keeps seven days. The store remembers the value, also
    /// after you remove the setting.
    pub retention: Option<String>,
    /// The size of the history above which its oldest part is removed early, such as `"50 GB"`. A
    /// new store has a limit of 10 GB, or twice the checkpointed database if that is more. The
    /// store remembers the value, and `"default"` restores that limit.
    pub max_size: Option<String>,
    /// The URL of the bucket to which the store is uploaded. With a pattern, each file's path is
    /// appended to it. The store remembers its bucket, also after you remove the setting.
    pub remote: Option<String>,
    /// The options of that bucket, such as `{ upload_interval = "10s" }`. They need `remote`.
    pub remote_options: Option<JsonObject>,
    /// The settings of the node that the service runs for this store. A node cannot follow a
    /// `file`.
    pub cluster: Option<JsonObject>,
    /// Present if `file` has wildcards.
    #[serde(skip)]
    pub pattern: Option<FilePattern>,
    /// True if a pattern has matched the file, so that its deletion is not an error.
    #[serde(skip)]
    pub is_from_pattern: bool,
    // True if the capture may replace other content of `main`, as with `--replace`.
    #[serde(skip)]
    pub replaces: bool,
    #[serde(skip)]
    pub enables_wal: bool,
    #[serde(skip)]
    pub creates_cluster: bool,
    /// True if the process serves nothing else, and exits on an error that waiting cannot correct.
    #[serde(skip)]
    pub is_alone: bool,
    #[serde(skip)]
    pub rebuild: RebuildOptions,
}

impl DatabaseSettings {
    /// Returns the store's directory, which by default lies beside the file.
    pub(crate) fn directory(&self) -> Result<PathBuf> {
        match (&self.store, &self.file) {
            (None, Some(file)) => Ok(default_store(file)?),
            (store, _) => Ok(store.clone().unwrap_or_default()),
        }
    }

    /// Takes the bucket that the store remembers, unless one is named. All later decisions then
    /// need only these settings. The nodes of a cluster share their bucket through the log instead.
    pub(crate) fn with_remembered_bucket(mut self) -> Result<DatabaseSettings> {
        let store = self.directory()?;
        if self.remote.is_some() || is_node(&store) || !store.join("REMOTE").exists() {
            return Ok(self);
        }
        let read = || Session::without_key()?.json("SELECT _maniac_remote_of(?)", [utf8(&store)?]);
        // The last upload after a signal needs the bucket too.
        let remembered: Option<RememberedBucket> = Stop::default().enter(read)?;
        if let Some(bucket) = remembered {
            self.remote = Some(bucket.url);
            self.remote_options = serde_json::from_str(&bucket.options).ok();
        }
        Ok(self)
    }

    /// Returns the settings for one file of the pattern.
    pub(crate) fn for_match(&self, relative: &Path) -> DatabaseSettings {
        // Each match gets its own prefix in the bucket, and its own store below `store`.
        let name = percent_encode(relative.as_os_str().as_encoded_bytes(), ESCAPED_IN_URL);
        DatabaseSettings {
            file: self
                .pattern
                .as_ref()
                .map(|pattern| pattern.directory.join(relative)),
            store: self
                .store
                .as_ref()
                .map(|stores| stores.join(relative).with_added_extension("maniac")),
            remote: self
                .remote
                .as_ref()
                .map(|url| format!("{}/{name}", url.trim_end_matches('/'))),
            pattern: None,
            is_from_pattern: true,
            ..self.clone()
        }
    }

    /// Returns `None` without a bucket, and for a node, whose cluster elects the writer.
    pub(crate) fn ownership(&self, context: &Context) -> Result<Option<Ownership>> {
        if self.cluster.is_some() {
            return Ok(None);
        }
        let Some(url) = self.remote.clone() else {
            return Ok(None);
        };

        // The path identifies the lease, so it must not change when the file or the store appears.
        // Resolve only its parent.
        let mut store = Path::new(".").join(self.directory()?);
        if let Ok(parent) = store.with_file_name("").canonicalize()
            && let Some(name) = store.file_name()
        {
            store = parent.join(name);
        }
        Ok(Some(Ownership::new(
            context,
            url,
            options_text(self.remote_options.as_ref()),
            store,
        )))
    }

    /// Returns `None` unless the store follows a file and has a bucket.
    pub(crate) fn rebuilder(&self, context: &Context) -> Result<Option<Rebuilder>> {
        let Some((file, source)) = self.file.clone().zip(self.remote.clone()) else {
            return Ok(None);
        };
        let restore = Restore::newest(source, self.directory()?, self.remote_options.clone());
        Ok(Some(Rebuilder::new(context, file, restore, self.rebuild)))
    }

    /// Returns the error for a file that does not exist.
    pub(crate) fn missing_file(&self) -> Option<Failure> {
        let file = self.file.as_ref()?;
        let error = file.metadata().err()?;
        let failure = at_path(file)(error);
        failure.is(Kind::NotFound).then_some(failure)
    }

    /// Opens the store. It is created for a followed file, and for a node that creates or joins a
    /// cluster.
    pub(crate) fn open(&self, context: &Context) -> Result<Session> {
        let database = context.database(&self.directory()?);
        // The store of a match may lie in a subdirectory that does not exist yet.
        if self.is_from_pattern
            && let Some(parent) = database.path().parent()
        {
            fs::create_dir_all(parent).map_err(at_path(parent))?;
        }

        if let Some(file) = &self.file {
            if self.enables_wal {
                enable_wal(file)?;
            }
            return context.create_for(file, database.path());
        }
        if self.creates_cluster {
            return Ok(Session::new(database.create()?));
        }
        let joins = |node: &JsonObject| node.contains_key("join") || node.contains_key("members");
        if self.cluster.as_ref().is_some_and(joins) {
            // An application may commit as soon as the store exists, which is before the node
            // starts. The store is therefore marked as joining from its creation.
            return Ok(Session::new(database.create_joining()?));
        }
        self.open_existing(context)
    }

    /// Opens `main` of the store, and fails if that does not exist.
    pub(crate) fn open_existing(&self, context: &Context) -> Result<Session> {
        Ok(Session::new(
            context.locate(&self.directory()?)?.branch("main")?,
        ))
    }

    /// Starts to follow the file, and waits until its commits are recorded.
    pub(crate) fn record(&self, session: &Session) -> Result {
        let Some(file) = &self.file else {
            return Ok(());
        };
        let sql = if self.replaces {
            "SELECT maniac_follow(?, 'replace')"
        } else {
            "SELECT maniac_follow(?)"
        };
        session.value(sql, [utf8(file)?])?;
        Ok(())
    }

    /// Like `record`, but ignores a failure if the capture keeps trying and may overcome it.
    pub(crate) fn follow(&self, session: &Session) -> Result {
        let Err(failure) = self.record(session) else {
            return Ok(());
        };
        let is_running = || {
            session
                .value("SELECT state != 'stopped' FROM maniac_capture", [])
                .is_ok_and(|is_running| is_running == 1)
        };
        // A capture that is still running retries after a lock or a full disk by itself.
        if (failure.is(Kind::Busy) || failure.is(Kind::Full)) && is_running() {
            Ok(())
        } else {
            Err(failure)
        }
    }

    /// Starts the node, if there is one. The store's connection may be unusable until then.
    pub(crate) fn start_node(&self, context: &Context, session: &Session) -> Result {
        let Some(mut node) = self.cluster.clone() else {
            return Ok(());
        };
        if self.creates_cluster {
            session.value(
                "SELECT maniac_cluster_create(?)",
                [options_text(Some(&node))],
            )?;
            return Ok(());
        }

        if let Some(url) = &self.remote {
            let options = options_text(self.remote_options.as_ref()).unwrap_or_default();
            node.insert("bucket".into(), json!([url, options]));
        }
        let arguments = (
            options_text(Some(&node)),
            context.database(&self.directory()?).uri(None, None),
        );
        Session::without_key()?.value("SELECT maniac_cluster_start(?, ?)", arguments)?;
        Ok(())
    }

    /// Sets the retention and the maximum size of the history, if either is configured.
    pub(crate) fn configure(&self, session: &Session) -> Result {
        if self.retention.is_some() || self.max_size.is_some() {
            session.value(
                "SELECT maniac_retain(?, ?)",
                (&self.retention, &self.max_size),
            )?;
        }
        Ok(())
    }

    /// Starts the uploads without a lease.
    pub(crate) fn connect(&self, session: &Session) -> Result {
        let Some(url) = &self.remote else {
            return Ok(());
        };
        session.value(
            "SELECT maniac_remote(?, ?)",
            (url, options_text(self.remote_options.as_ref())),
        )?;
        Ok(())
    }
}
