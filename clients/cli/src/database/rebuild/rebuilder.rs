//! Decides whether a store must be rebuilt and may be, and replaces it.
//!
//! The followed file is the truth as long as no other instance has uploaded newer commits. See
//! docs/design/services.md#running-an-application.

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant, SystemTime};

use maniac_base::Kind;
use maniac_disk::os::{ForeignFile, access_for_copy, hand_over};

use super::inspection::{Inspection, Inventory};
use super::report::RebuildReport;
use crate::args::Restore;
use crate::context::options_text;
use crate::context::{Context, Session, utf8};
use crate::database::histories::{History, current_history};
use crate::database::kept::{self, KeptReason};
use crate::database::restore::{assign, rename, stage_store};
use crate::database::staging::{STORE, Staging};
use crate::failure::{Failure, Result, at_path};
use crate::output::service_log::log;
use crate::output::text;
use crate::stop::Stop;

/// An inspection reads the whole store, so one error causes at most one in this time.
const INSPECTION_INTERVAL: Duration = Duration::from_secs(3600);
/// A file that was corrupt is copied into a new store again after this time.
const CORRUPT_FILE_INTERVAL: Duration = Duration::from_secs(60);
/// A store that comes from the bucket may need a second rebuild, if the file has another page size.
pub(crate) const MAX_REBUILDS: usize = 2;

/// The facts about a database that its configuration does not have.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct RebuildOptions {
    /// The operator has declared that the file is current.
    pub trusts_file: bool,
    /// The store must be inspected before it is opened.
    pub checks_store: bool,
    /// This instance has become the prefix's writer, and no other is known to have taken over.
    pub is_owner: bool,
}

/// Distinguishes a file or directory from a later one of the same name.
#[derive(Clone, Copy, PartialEq)]
struct Identity {
    inode: u64,
    created: Option<SystemTime>,
}

fn identity(path: &Path) -> Option<Identity> {
    let metadata = path.metadata().ok()?;
    Some(Identity {
        inode: metadata.ino(),
        created: metadata.created().ok(),
    })
}

/// Returns the page size in the header of an SQLite file, in bytes.
/// See <https://sqlite.org/fileformat.html#page_size>.
fn page_size_of(file: &Path) -> Option<u32> {
    const MAGIC: &[u8; 16] = b"SQLite format 3\0";
    let mut header = [0; MAGIC.len() + 2];
    // Closing an ordinary descriptor would release the locks that this process has on the file, so
    // use a `ForeignFile`.
    ForeignFile::open(file).ok()?.read(&mut header, 0).ok()?;
    let size = header.strip_prefix(MAGIC)?.try_into().ok()?;
    match u16::from_be_bytes(size) {
        // The largest size does not fit in the two bytes, and is stored as 1.
        1 => Some(1 << 16),
        size => Some(size.into()),
    }
}

/// Why a store cannot be used.
#[derive(Clone, Copy, PartialEq)]
enum Cause {
    Corruption,
    /// It is missing, or has another history than the bucket.
    OtherHistory,
    /// The file now has pages of this many bytes, which the store cannot hold.
    PageSize(u32),
}

/// The finding that a store cannot be used.
struct Defect {
    cause: Cause,
    reason: String,
    store: Option<Identity>,
    inventory: Option<Inventory>,
    /// Why the rebuild was refused. It is remembered, because each attempt downloads or copies the
    /// database.
    refusal: Option<Failure>,
    /// The time at which the store is inspected again, if the refusal may end by itself.
    expires_at: Option<Instant>,
}

/// A new store that is ready to replace the defective one.
pub(crate) struct StagedStore {
    staging: Staging,
    /// The checksum of the root whose history it replaces, unless it continues that history.
    replaces_root: Option<String>,
}

/// Watches over the store of one followed file that has a bucket.
pub(crate) struct Rebuilder {
    context: Context,
    file: PathBuf,
    /// The bucket, and the store as its target.
    restore: Restore,
    options: RebuildOptions,
    /// True if the application has run while this instance owned the prefix.
    was_owner: bool,
    /// The errors that have caused an inspection, without their numbers, each with its time.
    dismissed: HashMap<String, Instant>,
    defect: Option<Defect>,
}

impl Rebuilder {
    pub(crate) fn new(
        context: &Context,
        file: PathBuf,
        mut restore: Restore,
        options: RebuildOptions,
    ) -> Rebuilder {
        restore.target = restore.target.canonicalize().unwrap_or(restore.target);
        Rebuilder {
            context: context.clone(),
            file,
            restore,
            options,
            was_owner: options.is_owner,
            dismissed: HashMap::new(),
            defect: None,
        }
    }

    /// Records that this instance has become the prefix's writer, or has ceased to be.
    pub(crate) fn set_owner(&mut self, is_owner: bool) {
        self.options.is_owner = is_owner;
        self.was_owner |= is_owner;
    }

    /// Returns true if the file belongs to the prefix, whatever has become of its store.
    pub(crate) fn knows_file(&self) -> bool {
        self.options.trusts_file || self.options.is_owner
    }

    /// Returns true if the operator has declared that the file is current.
    pub(crate) fn trusts_file(&self) -> bool {
        self.options.trusts_file
    }

    /// Returns the error that ends the use of a store for which a rebuild is due.
    pub(crate) fn failure(&self) -> Option<Failure> {
        let defect = self.defect.as_ref()?;
        let kind = match defect.cause {
            Cause::Corruption => Kind::Corrupt,
            Cause::OtherHistory | Cause::PageSize(_) => Kind::Unavailable,
        };
        Some(Failure::new(
            kind,
            format!("{}, so the store must be rebuilt", defect.reason),
        ))
    }

    /// Returns true if a rebuild is due, and has not been refused.
    pub(crate) fn is_pending(&self) -> bool {
        self.defect
            .as_ref()
            .is_some_and(|defect| defect.refusal.is_none())
    }

    /// Returns true if the store must not be used. A check that is due reads all of it.
    pub(crate) fn is_needed(&mut self) -> Result<bool> {
        let store = identity(self.store());
        let has_file = self.file.metadata().is_ok_and(|file| file.len() > 0);
        if let Some(defect) = &self.defect {
            // Another process may have rebuilt the store.
            let has_new_store = store.is_some() && defect.store != store;
            let has_new_file = matches!(defect.cause, Cause::PageSize(size) if page_size_of(&self.file) != Some(size));
            let has_expired = defect.expires_at.is_some_and(|time| time <= Instant::now());
            // Only an inspection finds such a defect again, and the same error will not cause one,
            // so request it here.
            if has_new_file || has_expired {
                self.options.checks_store = true;
            }
            // Forget a defect whose circumstances have changed. Without a file, there is nothing to
            // rebuild from.
            if !has_file || has_new_store || has_new_file || has_expired {
                self.defect = None;
                // `dismissed` has the errors that have already caused an inspection.
                self.dismissed.clear();
            }
        }

        if self.options.checks_store && has_file && store.is_some() && self.defect.is_none() {
            self.inspect()?;
        }
        self.options.checks_store = false;
        Ok(self.defect.is_some())
    }

    /// Checks the store in a child process, and records a corruption or a changed page size.
    fn inspect(&mut self) -> Result {
        let Inspection {
            inventory,
            corruption,
        } = Inspection::of(&self.context, self.store())?;
        // Before the first commit, this is `None` or 0, and any file fits the store.
        let store_page_size = inventory.as_ref().and_then(|inventory| inventory.page_size);
        if let Some(corruption) = corruption {
            let reason = format!("the store is corrupt: {corruption}");
            self.set_defect(Cause::Corruption, reason, inventory);
        } else if let Some(old @ 1..) = store_page_size
            && let Some(new) = page_size_of(&self.file)
            && old != new
        {
            let reason = format!("the file's page size has changed from {old} to {new} bytes");
            self.set_defect(Cause::PageSize(new), reason, inventory);
        }
        Ok(())
    }

    fn set_defect(&mut self, cause: Cause, reason: String, inventory: Option<Inventory>) {
        self.defect = Some(Defect {
            cause,
            reason,
            store: identity(self.store()),
            inventory,
            refusal: None,
            expires_at: None,
        });
    }

    /// Like `is_needed`, but inspects the store if one of these local errors is new.
    pub(crate) fn explains<'a>(
        &mut self,
        errors: impl IntoIterator<Item = &'a str>,
    ) -> Result<bool> {
        self.dismissed
            .retain(|_, time| time.elapsed() < INSPECTION_INTERVAL);
        for error in errors {
            // Remove the numbers, so that errors which differ only in them count as one.
            let error = error.replace(|c: char| c.is_ascii_hexdigit(), "");
            if let Entry::Vacant(entry) = self.dismissed.entry(error) {
                entry.insert(Instant::now());
                self.options.checks_store = true;
            }
        }
        self.is_needed()
    }

    /// Like `explains`, for the failure of a step. With `blames_bucket`, `Unavailable`
    /// is taken for an outage, which must not cost an inspection.
    pub(crate) fn explains_failure(
        &mut self,
        failure: &Failure,
        blames_bucket: bool,
    ) -> Result<bool> {
        // These failures have ordinary causes, and say nothing about the store's files.
        let is_expected = [Kind::Busy, Kind::Stale, Kind::Full, Kind::Interrupted]
            .iter()
            .any(|kind| failure.is(*kind));
        if is_expected {
            return Ok(false);
        }

        // A store that has lost its files needs no inspection.
        let has = |name| self.store().join(name).exists();
        // The file `REMOTE` has the bucket's settings, and `SOURCE` the path of the followed file.
        // `maniac_follow(NULL)` removes `SOURCE` on purpose, so it counts as lost only if the
        // operator has declared that the file is current (`trusts_file`).
        let has_lost_source = self.options.trusts_file && has("REMOTE") && !has("SOURCE");
        if self.defect.is_none() && self.knows_file() && (!has("log") || has_lost_source) {
            let reason = if has("log") {
                "the store has lost the name of its file"
            } else {
                "the store was deleted"
            };
            self.require(reason);
            return self.is_needed();
        }

        // A failed read of a local file is `Unavailable` too. Only its path distinguishes it from
        // an outage, so look for the store's directory in the message.
        let store_name = self.store().file_name().unwrap_or_default();
        let directory = format!("{}/", store_name.to_string_lossy());
        let is_outage =
            blames_bucket && failure.is(Kind::Unavailable) && !failure.message.contains(&directory);
        let has_other_cause = failure.is(Kind::NewerFormat) || is_outage;
        let local_error = if has_other_cause {
            None
        } else {
            Some(failure.message.as_str())
        };
        self.explains(local_error)
    }

    /// Makes a rebuild due, because the store is missing or has another history than the bucket.
    pub(crate) fn require(&mut self, reason: &str) {
        self.set_defect(Cause::OtherHistory, reason.into(), None);
    }

    /// Prepares the new store, and fails if the file may be older than the bucket. `owns_prefix`
    /// returns true if this instance holds the lease, and was the last to write to the prefix.
    pub(crate) fn stage(
        &mut self,
        owns_prefix: impl FnOnce() -> Result<bool>,
    ) -> Result<StagedStore> {
        if let Some(defect) = &self.defect {
            if let Some(refusal) = &defect.refusal {
                return Err(refusal.clone());
            }
            if matches!(defect.cause, Cause::PageSize(_)) {
                // The bucket's history has the old page size, so the file cannot continue it.
                return self.stage_from_file(owns_prefix);
            }
        }
        Ok(StagedStore {
            staging: self.stage_from_bucket(owns_prefix)?,
            replaces_root: None,
        })
    }

    /// Downloads the bucket's store, or creates an empty one if the bucket has no history.
    fn stage_from_bucket(&mut self, owns_prefix: impl FnOnce() -> Result<bool>) -> Result<Staging> {
        let staging = match self.download() {
            Err(failure) if failure.is(Kind::NotFound) && self.current_history()?.is_none() => {
                let staging = Staging::open(self.store())?;
                self.context.create_for(&self.file, &staging.path(STORE))?;
                return Ok(staging);
            }
            staging => staging?,
        };
        // The evidence is gathered after the download, so that it covers all that was downloaded.
        if self.is_file_current(owns_prefix)? || self.equals_file(&staging.path(STORE))? {
            return Ok(staging);
        }
        Err(self.refuse_stale_file(staging)?)
    }

    /// Copies the file into a new store. Only a sound file may replace the bucket's history.
    fn stage_from_file(
        &mut self,
        owns_prefix: impl FnOnce() -> Result<bool>,
    ) -> Result<StagedStore> {
        // The evidence is gathered after the root is read, so that it covers that root.
        let current = self.current_history()?;
        let staging = Staging::open(self.store())?;
        // An empty prefix has no commits that the file could lack.
        if current.is_some() && !self.is_file_current(owns_prefix)? {
            return Err(self.refuse_stale_file(staging)?);
        }

        staging.remove_store()?;
        let session = self.context.create_for(&self.file, &staging.path(STORE))?;
        let inventory = self
            .defect
            .as_ref()
            .and_then(|defect| defect.inventory.as_ref());
        if let Some(retention) = inventory.and_then(|inventory| inventory.retention.as_ref()) {
            session.value("SELECT maniac_retain(?)", [retention])?;
        }
        // Copy the file into the new store. The capture checks it for corruption on the way.
        session.follow(&self.file)?;
        let corruption = session.value("SELECT corruption FROM maniac_capture", [])?;
        drop(session);

        if !corruption.is_null() {
            staging.remove_store()?;
            if let Some(defect) = &mut self.defect {
                defect.expires_at = Some(Instant::now() + CORRUPT_FILE_INTERVAL);
            }
            let advice = format!(
                "{} is corrupt, so it does not replace the bucket's history: repair or restore it",
                self.file.display()
            );
            return Err(self.refuse(Kind::Corrupt, &advice));
        }
        Ok(StagedStore {
            staging,
            replaces_root: current.and_then(|history| history.root_checksum),
        })
    }

    /// Returns true if no other instance can have commits that the file lacks.
    fn is_file_current(&self, owns_prefix: impl FnOnce() -> Result<bool>) -> Result<bool> {
        Ok(self.options.trusts_file || owns_prefix()? || self.is_last_writer()?)
    }

    /// Returns the refusal. If this instance has lost the prefix, the file has commits that no
    /// store could record, so it is first uploaded as a diverged history.
    fn refuse_stale_file(&mut self, staging: Staging) -> Result<Failure> {
        staging.remove_store()?;
        let mut rescue = String::new();
        if self.was_owner {
            let uploaded = self.upload_file_as_diverged(&staging);
            staging.remove_store()?;
            rescue = format!(
                ". The file was uploaded as a diverged history, to {}",
                uploaded?
            );
        }
        let file = self.file.display();
        let url = &self.restore.source;
        let advice = format!(
            "{file} differs from the newest version of {url}, and may be stale{rescue}. To continue from the bucket, move the \
             file and its store away, and keep the file, which may have rows that the bucket lacks. To continue from \
             the file, pass --rebuild-store to `maniac run` or `maniac follow` once: rows that only the bucket has \
             then remain only in its history"
        );
        Ok(self.refuse(Kind::Input, &advice))
    }

    /// Uploads the file through a temporary store, and returns the URL of the diverged history.
    fn upload_file_as_diverged(&self, staging: &Staging) -> Result<String> {
        let session = self.context.create_for(&self.file, &staging.path(STORE))?;
        session.follow(&self.file)?;
        let options = options_text(self.restore.options.as_ref());
        let sql = "SELECT _maniac_remote_upload_diverged(?, ?) ->> 'url'";
        Ok(text(&session.value(sql, (&self.restore.source, options))?))
    }

    /// Replaces the store, which the caller has closed. Its next capture records the file.
    pub(crate) fn rebuild(&mut self, owns_prefix: impl FnOnce() -> Result<bool>) -> Result {
        let StagedStore {
            staging,
            replaces_root,
        } = self.stage(owns_prefix)?;
        let staged = staging.path(STORE);
        let new = Inspection::of(&self.context, &staged)?;
        if let Some(corruption) = new.corruption {
            staging.remove_store()?;
            let advice = format!(
                "Its copy from the bucket is corrupt too ({corruption}): check the disk, or move the store away and choose another prefix"
            );
            return Err(self.refuse(Kind::Corrupt, &advice));
        }

        // Another process may have rebuilt the store meanwhile.
        let is_needed = self.is_needed()?;
        let defect = match &self.defect {
            Some(defect) if is_needed => defect,
            _ => return staging.remove_store(),
        };

        // Complete the new store while it is still staged.
        let store = self.store();
        let kept_reason = match defect.cause {
            Cause::Corruption => KeptReason::Corrupt,
            Cause::OtherHistory | Cause::PageSize(_) => KeptReason::Replaced,
        };
        let kept = store.exists().then(|| kept::free_name(store, kept_reason));
        let report = RebuildReport::new(
            defect.reason.clone(),
            kept.clone(),
            defect.inventory.as_ref(),
            &new.inventory.unwrap_or_default(),
            replaces_root,
        );
        report.write(&staged)?;
        // Make the new store follow the file. If this process is root, also give the store to the
        // file's owner.
        assign(&self.context, &staged, &self.file)?;
        access_for_copy(&self.file, store)
            .and_then(|access| hand_over(&staged, access))
            .map_err(at_path(store))?;
        // The link keeps the lease's token and lock. Without it, the holder writes them again.
        let _ = fs::hard_link(store.join("LEASE"), staged.join("LEASE"));

        // Exchange the stores.
        if let Some(kept) = &kept {
            rename(store, kept)?;
        }
        rename(&staged, store)?;
        log(
            &self.context,
            "warning",
            &store.display().to_string(),
            &format!("rebuilt {report}"),
        );
        self.defect = None;
        self.dismissed = HashMap::new();
        Ok(())
    }

    /// Stages the bucket's store. A restore rarely needs the key, and sets it for all stores that
    /// the process opens meanwhile. The first attempt is therefore made without it.
    fn download(&self) -> Result<Staging> {
        let failure = match stage_store(&self.context_without_key(), &self.restore) {
            Ok(staging) => return Ok(staging),
            Err(failure) => failure,
        };
        // An encrypted backup that needs its key fails with one of these kinds.
        let may_need_key = failure.is(Kind::Input) || failure.is(Kind::Corrupt);
        if self.context.keyfile.is_none() || !may_need_key {
            return Err(failure);
        }

        let staging = stage_store(&self.context, &self.restore);
        // Remove the key from the process again, even after a failure or a signal.
        Stop::default().enter(|| self.session()?.value("SELECT maniac_key(NULL)", []))?;
        staging
    }

    /// Returns the error that refuses the rebuild, and remembers it for later attempts.
    fn refuse(&mut self, kind: Kind, advice: &str) -> Failure {
        let Some(defect) = &mut self.defect else {
            return Failure::new(kind, advice);
        };
        let refusal = Failure::new(kind, format!("{}. {advice}", defect.reason));
        defect.refusal = Some(refusal.clone());
        refusal
    }

    fn current_history(&self) -> Result<Option<History>> {
        let options = options_text(self.restore.options.as_ref());
        current_history(&self.session()?, &self.restore.source, options.as_deref())
    }

    /// Returns true if the store was the last to write to the prefix. The kept stores count too,
    /// because a crash may have interrupted a rebuild.
    fn is_last_writer(&self) -> Result<bool> {
        let kept_stores = kept::list(self.store()).into_iter().map(|kept| kept.path);
        for store in [self.store().to_owned()].into_iter().chain(kept_stores) {
            let parameters = (
                &self.restore.source,
                utf8(&store)?,
                options_text(self.restore.options.as_ref()),
            );
            let sql = "SELECT _maniac_remote_last_writer(?, ?, ?)";
            if self.session()?.value(sql, parameters)? == 1 {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Returns true if the staged store has the file's content, so that recording the file in it
    /// adds no version.
    fn equals_file(&self, staged: &Path) -> Result<bool> {
        let session = Session::new(self.context.database(staged).branch("main")?);
        // A capture refuses a file with another page size, so compare that first.
        let page_size = session.value("SELECT page_size FROM maniac_store", [])?;
        if page_size_of(&self.file).is_some_and(|of_file| page_size != of_file) {
            return Ok(false);
        }
        let head = session.value("SELECT maniac_head()", [])?;
        // `replace` lets the store accept a file with other content, which then adds a version.
        Ok(session.value("SELECT maniac_follow(?, 'replace')", [utf8(&self.file)?])? == head)
    }

    fn session(&self) -> Result<Session> {
        Session::without_store(&self.context_without_key())
    }

    fn context_without_key(&self) -> Context {
        Context {
            keyfile: None,
            ..self.context
        }
    }

    fn store(&self) -> &Path {
        &self.restore.target
    }
}
