//! Decides whether a store must be rebuilt and may be, and replaces it.

use std::collections::HashMap;
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant, SystemTime};

use maniac_base::Kind;
use maniac_disk::os::{access_for_copy, hand_over};

use super::inspection::{Inspection, Inventory};
use super::report::RebuildReport;
use crate::args::Restore;
use crate::context::options_text;
use crate::context::{Context, Session, utf8};
use crate::database::restore::{assign, rename, stage_store};
use crate::database::staging::{STORE, Staging};
use crate::failure::{Failure, Result, at_path};
use crate::output::service_log::log;
use crate::stop::Stop;

/// An inspection reads the whole store, so one error causes at most one in this time.
const INSPECTION_INTERVAL: Duration = Duration::from_secs(3600);

/// The facts about a database that its configuration does not have.
#[derive(Clone, Copy, Debug, Default)]
pub struct RebuildOptions {
    /// The operator has declared that the file is current.
    pub trusts_file: bool,
    /// The store must be inspected before it is opened.
    pub checks_store: bool,
    /// This instance has already continued the prefix's history with this file.
    pub is_owner: bool,
}

/// Distinguishes a file or directory from a later one of the same name.
type Identity = (u64, Option<SystemTime>);

fn identity(path: &Path) -> Option<Identity> {
    path.metadata()
        .ok()
        .map(|found| (found.ino(), found.created().ok()))
}

/// The finding that a store cannot be used.
struct Defect {
    reason: String,
    store: Option<Identity>,
    inventory: Option<Inventory>,
    /// It is remembered, because each attempt downloads the database.
    refusal: Option<Failure>,
}

/// Watches over the store of one followed file that has a bucket.
pub struct Rebuilder {
    context: Context,
    file: PathBuf,
    /// The bucket, and the store as its target.
    restore: Restore,
    options: RebuildOptions,
    /// The file with which this instance has become the prefix's writer.
    owned_file: Option<Identity>,
    /// The errors that have caused an inspection, without their numbers, each with its time.
    dismissed: HashMap<String, Instant>,
    defect: Option<Defect>,
}

impl Rebuilder {
    pub fn new(
        context: &Context,
        file: PathBuf,
        mut restore: Restore,
        options: RebuildOptions,
    ) -> Rebuilder {
        restore.target = restore.target.canonicalize().unwrap_or(restore.target);
        let (context, owned_file) = (
            context.clone(),
            identity(&file).filter(|_| options.is_owner),
        );
        Rebuilder {
            context,
            file,
            restore,
            options,
            owned_file,
            dismissed: HashMap::new(),
            defect: None,
        }
    }

    /// Records that this instance has become the prefix's writer, or has ceased to be.
    pub fn set_owner(&mut self, is_owner: bool) {
        self.owned_file = identity(&self.file).filter(|_| is_owner);
    }

    /// Returns true if the file belongs to the prefix, whatever has become of its store.
    pub fn knows_file(&self) -> bool {
        self.options.trusts_file
            || self.owned_file.is_some() && self.owned_file == identity(&self.file)
    }

    /// Returns true if a rebuild is due, and has not been refused.
    pub fn is_pending(&self) -> bool {
        self.defect
            .as_ref()
            .is_some_and(|defect| defect.refusal.is_none())
    }

    /// Returns true if the store must not be used. A check that is due reads all of it.
    pub fn is_needed(&mut self) -> Result<bool> {
        let (store, has_file) = (
            identity(self.store()),
            self.file.metadata().is_ok_and(|file| file.len() > 0),
        );
        // Another process may have rebuilt the store.
        self.defect
            .take_if(|defect| !has_file || store.is_some() && defect.store != store);
        if self.options.checks_store && has_file && store.is_some() && self.defect.is_none() {
            let Inspection {
                inventory,
                corruption,
            } = Inspection::of(&self.context, self.store())?;
            let reason = corruption.map(|corruption| format!("the store is corrupt: {corruption}"));
            self.defect = reason.map(|reason| Defect {
                reason,
                store,
                inventory,
                refusal: None,
            });
        }
        self.options.checks_store = false;
        Ok(self.defect.is_some())
    }

    /// Like `is_needed`, but inspects the store if one of these local errors is new.
    pub fn explains<'a>(&mut self, errors: impl IntoIterator<Item = &'a str>) -> Result<bool> {
        self.dismissed
            .retain(|_, time| time.elapsed() < INSPECTION_INTERVAL);
        for error in errors
            .into_iter()
            .map(|error| error.replace(|c: char| c.is_ascii_hexdigit(), ""))
        {
            self.options.checks_store |= !self.dismissed.contains_key(&error);
            self.dismissed.entry(error).or_insert_with(Instant::now);
        }
        self.is_needed()
    }

    /// Like `explains`, for the failure of a step. With `blames_bucket`, `Unavailable`
    /// is taken for an outage, which must not cost an inspection.
    pub fn explains_failure(&mut self, failure: &Failure, blames_bucket: bool) -> Result<bool> {
        let is_expected = [Kind::Busy, Kind::Stale, Kind::Full, Kind::Interrupted]
            .iter()
            .any(|kind| failure.is(*kind));
        let has = |name| self.store().join(name).exists();
        // `maniac_follow(NULL)` also removes SOURCE, so only the operator can declare it lost.
        let has_lost_source = self.options.trusts_file && has("REMOTE") && !has("SOURCE");
        if !is_expected
            && self.defect.is_none()
            && self.knows_file()
            && (!has("log") || has_lost_source)
        {
            self.require(if has("log") {
                "the store has lost the name of its file"
            } else {
                "the store was deleted"
            });
            return self.is_needed();
        }
        // A failed read of a local file is `Unavailable` too. Only its path distinguishes it.
        let directory = format!(
            "{}/",
            self.store()
                .file_name()
                .unwrap_or_default()
                .to_string_lossy()
        );
        let is_outage =
            blames_bucket && failure.is(Kind::Unavailable) && !failure.message.contains(&directory);
        let has_other_cause = failure.is(Kind::NewerFormat) || is_outage;
        Ok(
            !is_expected
                && self.explains((!has_other_cause).then_some(failure.message.as_str()))?,
        )
    }

    /// Makes a rebuild due, because the store is missing or has another history than the bucket.
    pub fn require(&mut self, reason: &str) {
        self.defect = Some(Defect {
            reason: reason.into(),
            store: identity(self.store()),
            inventory: None,
            refusal: None,
        });
    }

    /// Downloads the new store, and fails if the file may be older than that.
    pub fn stage(&mut self, holds_lease: impl FnOnce() -> bool) -> Result<Staging> {
        if let Some(refusal) = self
            .defect
            .as_ref()
            .and_then(|defect| defect.refusal.clone())
        {
            return Err(refusal);
        }
        let staging = match self.download() {
            Err(failure) if failure.is(Kind::NotFound) && self.is_prefix_empty()? => {
                let staging = Staging::open(self.store())?;
                return self
                    .context
                    .create_for(&self.file, &staging.path(STORE))
                    .and(Ok(staging));
            }
            staging => staging?,
        };
        // The evidence is gathered after the download, so that it covers all that was downloaded.
        if self.options.trusts_file
            || self.knows_file() && holds_lease()
            || self.is_last_writer()?
            || self.equals_file(&staging.path(STORE))?
        {
            return Ok(staging);
        }
        staging.remove_store()?;
        let (file, url) = (self.file.display(), &self.restore.source);
        let advice = format!(
            "{file} differs from the newest version of {url}, and may be stale. To continue from the bucket, move the \
             file and its store away, and keep the file, which may have rows that the bucket lacks. To continue from \
             the file, pass --rebuild-store to `maniac run` or `maniac follow` once: rows that only the bucket has \
             then remain only in its history"
        );
        Err(self.refuse(Kind::Input, &advice))
    }

    /// Replaces the store, which the caller has closed. Its next capture records the file.
    pub fn rebuild(&mut self, holds_lease: impl FnOnce() -> bool) -> Result {
        let staging = self.stage(holds_lease)?;
        let staged = staging.path(STORE);
        let new = Inspection::of(&self.context, &staged)?;
        if let Some(corruption) = new.corruption {
            staging.remove_store()?;
            let advice = format!(
                "Its copy from the bucket is corrupt too ({corruption}): check the disk, or move the store away and choose another prefix"
            );
            return Err(self.refuse(Kind::Corrupt, &advice));
        }
        let (true, Some(defect), store) = (self.is_needed()?, &self.defect, self.store()) else {
            return staging.remove_store();
        };
        let kept = self
            .kept_names()
            .find(|name| !name.exists())
            .filter(|_| store.exists());
        let report = RebuildReport::new(
            defect.reason.clone(),
            kept.clone(),
            defect.inventory.as_ref(),
            &new.inventory.unwrap_or_default(),
        );
        report.write(&staged)?;
        assign(&self.context, &staged, &self.file)?;
        access_for_copy(&self.file, store)
            .and_then(|access| hand_over(&staged, access))
            .map_err(at_path(store))?;
        // The link keeps the lease's token and lock. Without it, the holder writes them again.
        let _ = fs::hard_link(store.join("LEASE"), staged.join("LEASE"));
        kept.iter().try_for_each(|kept| rename(store, kept))?;
        rename(&staged, store)?;
        log(
            &self.context,
            "warning",
            &store.display().to_string(),
            &format!("rebuilt {report}"),
        );
        (self.defect, self.dismissed) = (None, HashMap::new());
        Ok(())
    }

    /// A restore rarely needs the key, and sets it for all stores that the process opens meanwhile.
    fn download(&self) -> Result<Staging> {
        match stage_store(
            &Context {
                keyfile: None,
                ..self.context
            },
            &self.restore,
        ) {
            Err(failure)
                if self.context.keyfile.is_some()
                    && (failure.is(Kind::Input) || failure.is(Kind::Corrupt)) =>
            {
                let staging = stage_store(&self.context, &self.restore);
                Stop::default()
                    .enter(|| self.session()?.value("SELECT maniac_key(NULL)", []))
                    .and(staging)
            }
            staging => staging,
        }
    }

    fn refuse(&mut self, kind: Kind, advice: &str) -> Failure {
        let Some(defect) = &mut self.defect else {
            return Failure::new(kind, advice);
        };
        defect
            .refusal
            .insert(Failure::new(kind, format!("{}. {advice}", defect.reason)))
            .clone()
    }

    fn is_prefix_empty(&self) -> Result<bool> {
        let parameters = (
            &self.restore.source,
            options_text(self.restore.options.as_ref()),
        );
        let histories = self
            .session()?
            .json("SELECT _maniac_remote_histories(?, ?)", parameters)?;
        Ok(histories[0]["kind"] != "current" || histories[0]["version"].is_null())
    }

    /// The kept stores count too, because a crash may have interrupted a rebuild.
    fn is_last_writer(&self) -> Result<bool> {
        for store in [self.store().to_owned()]
            .into_iter()
            .chain(self.kept_names().take_while(|name| name.exists()))
        {
            let parameters = (
                &self.restore.source,
                utf8(&store)?,
                options_text(self.restore.options.as_ref()),
            );
            if self
                .session()?
                .value("SELECT _maniac_remote_last_writer(?, ?, ?)", parameters)?
                == 1
            {
                return Ok(true);
            }
        }
        Ok(false)
    }

    fn equals_file(&self, staged: &Path) -> Result<bool> {
        let session = Session::new(self.context.database(staged).branch("main")?);
        let head = session.value("SELECT maniac_head()", [])?;
        Ok(session.value("SELECT maniac_follow(?, 'replace')", [utf8(&self.file)?])? == head)
    }

    fn kept_names(&self) -> impl Iterator<Item = PathBuf> {
        (1..u32::MAX).map(|number| {
            self.store()
                .with_added_extension(format!("corrupt-{number}"))
        })
    }

    fn session(&self) -> Result<Session> {
        Session::without_store(&Context {
            keyfile: None,
            ..self.context
        })
    }

    fn store(&self) -> &Path {
        &self.restore.target
    }
}
