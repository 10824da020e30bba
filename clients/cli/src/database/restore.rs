//! Makes a store or a plain file from a bucket or a backup, for `maniac restore` and the services.

use std::fs::{self, File};
use std::path::{Path, PathBuf};

use maniac_base::Kind;
use maniac_disk::Disk;
use maniac_disk::os::{Os, hand_over};
use serde_json::Value;

use super::histories::replaced_histories;
use super::staging::{STORE, Staging};
use crate::args::{Restore, Selection};
use crate::context::{Context, Session, utf8};
use crate::context::{committed_version, options_text};
use crate::failure::{Failure, Result, at_path};
use crate::output::service_log::log;
use crate::times;

/// Restores a plain file from a bucket, and makes `store` able to continue the bucket's history.
/// Without `at`, it fails with `NotFound` only if the prefix is known to have no transaction.
pub(crate) fn restore_file(context: &Context, args: &Restore, store: &Path) -> Result<Value> {
    let bucket = Bucket { context, args };
    // An empty directory does not count as a store.
    let has_store = match store.read_dir() {
        Ok(mut entries) => entries.next().is_some(),
        Err(_) => store.exists(),
    };
    let comparison = if has_store {
        match bucket.compare(store) {
            Ok(comparison) => Some(comparison),
            // An earlier version may be intact, so proceed as if the store equaled the bucket.
            Err(failure) if args.at.is_some() && failure.is(Kind::Corrupt) => Some("equal".into()),
            // `not_empty` turns `NotFound` into `Unavailable`, so that a missing local file does
            // not pass for an empty bucket.
            Err(failure) => return Err(not_empty(failure)),
        }
    } else {
        None
    };

    // Restore from whichever has all commits: the local store or the bucket.
    let info = |message: &str| log(context, "info", &store.display().to_string(), message);
    let with_new_store = || match &args.at {
        Some(at) => bucket.restore_version(Some(at), Some(store)),
        None => bucket.restore_with_store(store),
    };
    let version = match comparison.as_ref().and_then(Value::as_str) {
        // There is no local store.
        None => with_new_store(),
        // The local store stays as it is, and only the requested version is downloaded.
        Some("equal" | "ahead") if args.at.is_some() => {
            bucket.restore_version(args.at.as_deref(), None)
        }
        // A drill must check the bucket's content, so the local store cannot stand in for it.
        Some("equal") if bucket.is_drill() => bucket.restore_version(None, None),
        Some("equal") => restore_from_store(context, store, &args.target),
        Some("ahead") => {
            info("it has commits that the bucket lacks, so the file is restored from it");
            restore_from_store(context, store, &args.target)
        }
        // An older store is replaced only if no capture is writing to it.
        Some("behind") if capture_state(context, store)?.is_none_or(|state| state == "stopped") => {
            info("the bucket has all its commits and newer ones, so it is replaced");
            with_new_store()
        }
        Some("behind") => {
            let message = format!(
                "{} is older than the bucket, and in use: stop its capture",
                store.display()
            );
            Err(Failure::new(Kind::Busy, message))
        }
        // The store has diverged from the bucket, or is unrelated to it.
        _ => {
            let store = store.display();
            let url = &args.source;
            let file = args.target.display();
            let message = format!(
                "{store} has commits that {url} lacks, and does not continue that history. To restore from the \
                     bucket, move the store away. To restore from the store, run `maniac restore {store} {file}`"
            );
            Err(Failure::new(Kind::Exists, message))
        }
    }?;
    discard_staging(&args.target, store);
    Ok(version)
}

/// Writes a lost file from the newest version of its own store.
pub(crate) fn restore_from_store(context: &Context, store: &Path, target: &Path) -> Result<Value> {
    let file = StagedFile::begin(context, target)?;
    let version = file.export(store, None, utf8(store)?)?;
    file.install()?;
    // The store's capture is to continue with the new file. One that runs is left alone.
    if capture_state(context, store)?.is_some_and(|state| state == "stopped") {
        assign(context, store, target)?;
    }
    Ok(version)
}

/// Like `restore_from_store`, but also makes a store follow the file that has followed none.
pub(crate) fn restore_and_follow(context: &Context, store: &Path, target: &Path) -> Result {
    if capture_state(context, store)?.is_some() {
        restore_from_store(context, store, target)?;
        return Ok(());
    }
    let file = StagedFile::begin(context, target)?;
    file.export(store, None, utf8(store)?)?;
    // The store is marked as following before the file gets its name, and is then pointed to that
    // name.
    assign(context, store, &file.path)?;
    file.install()?;
    assign(context, store, target)
}

/// Downloads the newest version beside the store `args.target`, and leaves that unchanged.
pub(crate) fn stage_store(context: &Context, args: &Restore) -> Result<Staging> {
    Bucket { context, args }.stage_newest(&args.target)
}

/// The bucket of a restore.
pub(crate) struct Bucket<'a> {
    pub context: &'a Context,
    pub args: &'a Restore,
}

impl Bucket<'_> {
    /// Returns true if the bucket's content must be checked, so that no local copy can stand in.
    fn is_drill(&self) -> bool {
        self.args
            .options
            .as_ref()
            .is_some_and(|options| options.contains_key("integrity_check"))
    }

    /// Restores a new store in `directory`, and returns its version.
    pub(crate) fn download(&self, directory: &Path, at: Option<&str>) -> Result<Value> {
        let parameters = (
            &self.args.source,
            utf8(directory)?,
            at,
            options_text(self.args.options.as_ref()),
        );
        let session = Session::without_store(self.context)?;
        let version = match session.value("SELECT maniac_restore(?, ?, ?, ?)", parameters) {
            Err(failure) if at.is_some() && failure.is(Kind::NotFound) => {
                return Err(self.with_replaced_histories(&session, failure));
            }
            version => version?,
        };
        if let Some(at) = at
            && let Some(version) = version.as_i64()
        {
            times::report_restore(self.context, &self.args.source, at, directory, version);
        }
        Ok(version)
    }

    /// Names the histories that may have a version which the current one lacks.
    fn with_replaced_histories(&self, session: &Session, mut failure: Failure) -> Failure {
        let options = options_text(self.args.options.as_ref());
        let histories = replaced_histories(session, &self.args.source, options.as_deref());
        for history in histories.unwrap_or_default() {
            failure.message += &format!(". An earlier history is in {}", history.url);
        }
        failure
    }

    /// Returns how `store` relates to the bucket, such as `equal`, `ahead` or `behind`.
    fn compare(&self, store: &Path) -> Result<Value> {
        let branch = self
            .context
            .database(store)
            .read(None, None)
            .map_err(Failure::from)
            .map_err(|failure| Failure {
                message: format!(
                    "{}. To restore without {}, move it away",
                    failure.message,
                    store.display()
                ),
                ..failure
            })?;
        let parameters = (&self.args.source, options_text(self.args.options.as_ref()));
        Session::new(branch).value("SELECT _maniac_remote_compare(?, ?)", parameters)
    }

    /// Downloads the newest version beside `store`, unless an earlier attempt has.
    fn stage_newest(&self, store: &Path) -> Result<Staging> {
        let staging = Staging::open(store).map_err(not_empty)?;
        let staged = staging.path(STORE);
        if staged.exists() {
            // An earlier download is reused if it is current, and completed if it is older. It is
            // kept through an outage, and removed in all other cases.
            match self.compare(&staged) {
                Ok(comparison) if comparison == "equal" && !self.is_drill() => return Ok(staging),
                Ok(comparison) if comparison == "behind" && !self.is_drill() => {
                    staging.reopen_store()?
                }
                Err(failure) if failure.is(Kind::Unavailable) || failure.is(Kind::Interrupted) => {
                    return Err(failure);
                }
                _ => staging.remove_store()?,
            }
        }
        self.download(&staged, None)?;
        Ok(staging)
    }

    /// Restores the newest version to the file and to `store`, which it replaces.
    fn restore_with_store(&self, store: &Path) -> Result<Value> {
        let file = StagedFile::begin(self.context, &self.args.target)?;
        let staging = self.stage_newest(store)?;
        let version = file.export(&staging.path(STORE), None, &self.args.source)?;
        file.install_with(&staging, store)?;
        Ok(version)
    }

    /// Restores a version to the file. `new_store` gets the newest version, on top of which a
    /// capture will record the file.
    fn restore_version(&self, at: Option<&str>, new_store: Option<&Path>) -> Result<Value> {
        let file = StagedFile::begin(self.context, &self.args.target)?;
        let download = file.staging.path(STORE);
        // An earlier attempt may have left the download of another version.
        file.staging.remove_store()?;
        self.download(&download, at)?;
        let version = file.export(&download, None, &self.args.source);
        // The download is removed even if the export has failed.
        file.staging.remove_store()?;
        let version = version?;

        let Some(store) = new_store else {
            file.install()?;
            return Ok(version);
        };
        match self.stage_newest(store) {
            Ok(staging) => file.install_with(&staging, store)?,
            // Beside an older store, the file would pass for a stale copy, so do not install it.
            Err(failure) if failure.is(Kind::Interrupted) || store.join("log").exists() => {
                return Err(failure);
            }
            Err(failure) => {
                let message = format!(
                    "it was not restored, so the file cannot continue in this prefix: {failure}"
                );
                log(
                    self.context,
                    "warning",
                    &store.display().to_string(),
                    &message,
                );
                file.install()?;
            }
        }
        Ok(version)
    }
}

/// A plain file that gets its name once it is complete.
pub(crate) struct StagedFile<'a> {
    context: &'a Context,
    target: &'a Path,
    path: PathBuf,
    staging: Staging,
}

impl<'a> StagedFile<'a> {
    /// Opens the staging directory of `target`. Fails if SQLite's files of an earlier database
    /// remain.
    pub(crate) fn begin(context: &'a Context, target: &'a Path) -> Result<StagedFile<'a>> {
        for suffix in ["-wal", "-shm", "-journal"] {
            let leftover = format!("{}{suffix}", utf8(target)?);
            if Path::new(&leftover).exists() {
                let message = format!(
                    "{leftover} would corrupt the restored file: stop the application, and move it away"
                );
                return Err(Failure::new(Kind::Exists, message));
            }
        }
        let staging = Staging::open(target).map_err(not_empty)?;
        Ok(StagedFile {
            context,
            target,
            path: staging.path("file"),
            staging,
        })
    }

    /// Writes a version of `store`, and returns its number. Errors name `source`.
    pub(crate) fn export(&self, store: &Path, at: Option<String>, source: &str) -> Result<Value> {
        let selection = Selection { branch: None, at };
        let session = Session::for_copying(&self.context.database(store), &selection);
        // Only a requested version may be reported as not found.
        let session = if selection.at.is_some() {
            session?
        } else {
            session.map_err(not_empty)?
        };
        let version = committed_version(&session, source)?;
        times::report_selection(self.context, store, &selection);
        self.warn_if_corrupt(&session, &version, source)?;
        session
            .value("SELECT maniac_export(?)", [utf8(&self.path)?])
            .map_err(not_empty)?;
        Ok(version)
    }

    /// Warns if `version` follows a corruption. A capture records a corrupt file too, and tags the
    /// version before it.
    fn warn_if_corrupt(&self, session: &Session, version: &Value, source: &str) -> Result {
        const SQL: &str =
            "SELECT max(name) FROM maniac_tags WHERE name GLOB 'last-sound-*' AND version < ?";
        if let Some(tag) = session.value(SQL, [version.as_i64()])?.as_str() {
            let message = format!(
                "version {version} may be corrupt, because the file became corrupt after the tag {tag}. \
                 To get that version, restore with `--at {tag}`"
            );
            log(self.context, "warning", source, &message);
        }
        Ok(())
    }

    /// Gives the file its final name.
    pub(crate) fn install(&self) -> Result {
        let to_failure = |error| not_empty(at_path(self.target)(error));
        // Unlike a rename, a link does not replace a file that an application has just created.
        fs::hard_link(&self.path, self.target).map_err(to_failure)?;
        sync_parent(self.target).map_err(to_failure)
    }

    /// Installs the file together with the staged store. The store is first marked as following,
    /// then it gets its name, and the file gets its name last.
    fn install_with(&self, staging: &Staging, store: &Path) -> Result {
        let staged = staging.path(STORE);
        assign(self.context, &staged, &self.path)?;
        // If this process is root, the store is given to the file's owner.
        let handed_over = Os
            .stat(&self.path)
            .and_then(|file| hand_over(&staged, file.access));
        handed_over.map_err(at_path(store)).map_err(not_empty)?;
        if store.exists() {
            // The old store moves into the staging directory, whose cleanup deletes it.
            rename(store, &staging.path("replaced"))?;
        }
        rename(&staged, store)?;
        self.install()?;
        assign(self.context, store, self.target)
    }
}

/// Turns `NotFound` into `Unavailable`. That keeps a missing local file from passing for an empty
/// bucket, on which a container starts empty.
fn not_empty(failure: Failure) -> Failure {
    if failure.is(Kind::NotFound) {
        Failure::new(Kind::Unavailable, failure.message)
    } else {
        failure
    }
}

/// Removes what interrupted restores have left beside a file and its store.
pub(crate) fn discard_staging(file: &Path, store: &Path) {
    Staging::discard(file);
    Staging::discard(store);
}

/// Makes the entry of `path` in its directory durable.
pub(crate) fn sync_parent(path: &Path) -> std::io::Result<()> {
    File::open(path.with_file_name("."))?.sync_all()
}

/// Renames a file or a directory durably.
pub(crate) fn rename(from: &Path, to: &Path) -> Result {
    let to_failure = |error| not_empty(at_path(from)(error));
    fs::rename(from, to).map_err(to_failure)?;
    sync_parent(to).map_err(to_failure)
}

/// Returns `None` if the store follows no file.
fn capture_state(context: &Context, store: &Path) -> Result<Option<String>> {
    let session = context.read_store(store).map_err(not_empty)?;
    let state = session
        .value("SELECT max(state) FROM maniac_capture", [])
        .map_err(not_empty)?;
    Ok(state.as_str().map(str::to_owned))
}

/// Makes a store follow the file that was exported from it, without comparing the two.
pub(crate) fn assign(context: &Context, store: &Path, file: &Path) -> Result {
    let session = context.open_store(store).map_err(not_empty)?;
    session
        .value("SELECT maniac_follow(?, 'replace later')", [utf8(file)?])
        .map_err(not_empty)?;
    Ok(())
}
