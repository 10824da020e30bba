//! Uploads in the background: a thread for each store of this process that is to be copied. Of several processes one sends.
//! In a cluster that is the leader's; the others look in the bucket how far it has come.

use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::{Acquire, Release};
use std::sync::{Arc, LazyLock, Weak};
use std::time::{Duration, Instant};

use maniac_base::{Kind, Version};
use maniac_disk::Disk;
use maniac_disk::os::Os;
use maniac_store::{LogPlace, Remote, RemoteSetting, Shipped, Store, Task, TaskLock};
use parking_lot::{Condvar, Mutex};

use crate::bucket::{Bucket, GoOn};
use crate::error::RemoteError;
use crate::garbage::BucketGarbage;
use crate::partial::fetch_in_background;
use crate::probe::probe;
use crate::turn::{lock, take_turn};
use crate::upload::{GRACE_MS, Uploader};
use crate::verify::Verification;

/// How often somebody who has nothing to send looks whether there is something.
const LOOK: Duration = Duration::from_millis(200);
/// After a failure; what fails again and again is tried half a minute apart.
const SHORTEST_PAUSE: Duration = Duration::from_millis(100);
const LONGEST_PAUSE: Duration = Duration::from_secs(30);
/// Or so long, while somebody waits.
const URGENT_PAUSE: Duration = Duration::from_secs(1);
/// How long the last connection that closes waits for a bucket that is silent or keeps failing.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(5);
/// How long it waits for the upload of another process, whose progress it cannot observe.
const OTHER_PROCESS_TIMEOUT: Duration = Duration::from_secs(60);
/// What is interrupted where nobody waits any longer.
const WAITING: &str = "waiting for an upload";

struct Upload {
    store: Weak<Store>,
    remote: Remote,
    uploader: Mutex<Uploader>,
    bucket: Arc<Bucket>,
    /// What was to be sent is not there yet.
    failed: AtomicBool,
    /// That was because the bucket's root or index is missing, or can't be read: it takes a person to mend it.
    lacks_root: AtomicBool,
    /// The newest version that this process knows to be in the bucket.
    confirmed: Mutex<Version>,
    /// Somebody waits: what is there is sent at once.
    urgent: Mutex<bool>,
    bell: Condvar,
}

/// Those of this process.
static RUNNING: LazyLock<Mutex<Vec<Arc<Upload>>>> = LazyLock::new(Mutex::default);

fn running(store: &Arc<Store>) -> Option<Arc<Upload>> {
    let mut running = RUNNING.lock();
    running.retain(|upload| upload.store.strong_count() > 0);
    running.iter().find(|upload| std::ptr::eq(upload.store.as_ptr(), &**store)).cloned()
}

/// Has a store copied to a bucket from now on, and makes that its own. `options` is a JSON object, or empty.
pub fn connect(store: &Arc<Store>, url: &str, options: &str, go_on: GoOn<'_>) -> Result<(), RemoteError> {
    let bucket = Bucket::open(url, options)?;
    if bucket.folder().is_some_and(|folder| folder.starts_with(store.path())) {
        return Err(RemoteError::BadUrl { url: bucket.url().to_owned(), reason: "it lies in the store itself".into() });
    }
    probe(&bucket, go_on)?;
    let writer = store.writer_to(bucket.url())?;
    let remote = Remote { url: bucket.url().to_owned(), options: bucket.shown_options().to_owned(), writer };
    let mut uploader = Uploader::new(bucket, writer);
    let lock = take_turn(store.path(), Task::Upload, WAITING, go_on)?;
    uploader.claim(store, go_on)?;
    store.set_remote(Some(&remote), None)?;
    drop(lock);
    begin(store, remote, uploader, true);
    Ok(())
}

/// Adopts the setting of another node if it is newer, and starts the uploads of this process.
/// During an upload the setting is not changed, so the caller must call again.
pub fn adopt(store: &Arc<Store>, setting: &RemoteSetting) -> Result<(), RemoteError> {
    if *setting > store.remote_setting()?
        && let Some(_lock) = TaskLock::take(&Os, store.path(), Task::Upload)?
        && *setting > store.remote_setting()?
    {
        let remote =
            |url: String| store.writer_to(&url).map(|writer| Remote { url, options: setting.options.clone(), writer });
        store.set_remote(setting.url.clone().map(remote).transpose()?.as_ref(), Some(setting.serial))?;
    }
    tend(store)
}

/// Copies nothing any more. What is there stays.
pub fn disconnect(store: &Arc<Store>) -> Result<(), RemoteError> {
    if let Some(upload) = running(store) {
        RUNNING.lock().retain(|other| !Arc::ptr_eq(other, &upload));
        // Whatever is under way gives up first.
        drop(upload.uploader.lock());
    }
    store.clear_rebase_directory();
    Ok(store.set_remote(None, None)?)
}

/// Goes on with what another connection or process has begun, if that is so. Called when a store is opened.
pub fn tend(store: &Arc<Store>) -> Result<(), RemoteError> {
    fetch_in_background(store)?;
    if !store.is_writable() || running(store).is_some() {
        return Ok(());
    }
    let Some(remote) = store.remote()? else { return Ok(()) };
    let bucket = Bucket::open(&remote.url, &remote.options)?;
    let uploader = Uploader::new(bucket, remote.writer);
    begin(store, remote, uploader, false);
    Ok(())
}

/// Has a thread upload, if there is none for the store yet, or it `replaces` that.
fn begin(store: &Arc<Store>, remote: Remote, uploader: Uploader, replaces: bool) {
    let upload = Arc::new(Upload {
        store: Arc::downgrade(store),
        remote,
        bucket: uploader.bucket.clone(),
        uploader: Mutex::new(uploader),
        failed: AtomicBool::new(false),
        lacks_root: AtomicBool::new(false),
        confirmed: Mutex::new(store.shipped().map_or(Version(0), |shipped| shipped.version)),
        urgent: Mutex::new(false),
        bell: Condvar::new(),
    });
    let before = {
        let mut running = RUNNING.lock();
        match running.iter().position(|other| std::ptr::eq(other.store.as_ptr(), &**store)) {
            Some(_) if !replaces => return,
            Some(n) => Some(std::mem::replace(&mut running[n], upload.clone())),
            None => {
                running.push(upload.clone());
                None
            }
        }
    };
    // Whatever is under way gives up first.
    drop(before.as_ref().map(|before| before.uploader.lock()));
    let run = move || upload.run();
    // Where there can be no more threads, what is there is sent when somebody waits for it, or when the store closes.
    let _ = std::thread::Builder::new().name("maniac-upload".into()).spawn(run);
}

/// Returns when a version is safe in the bucket, and gives the newest that is.
///
/// # Errors
/// `NotUploaded` after `timeout`; the upload continues. `Refused` if uploads have stopped, or the
/// bucket is known to be incomplete.
pub fn wait(store: &Arc<Store>, version: Version, timeout: Duration, go_on: GoOn<'_>) -> Result<Version, RemoteError> {
    let (failures, start) = (store.shipped()?.failures, Instant::now());
    loop {
        if store.remote()?.is_none() {
            return Err(RemoteError::NoRemote { path: store.path().display().to_string() });
        }
        tend(store)?;
        let shipped = store.shipped()?;
        if let Some(reason) = shipped.corruption {
            return Err(RemoteError::Refused { reason });
        }
        if shipped.version >= version {
            return Ok(shipped.version);
        }
        if !go_on() {
            return Err(RemoteError::Interrupted { what: "waiting for the bucket" });
        }
        let lacks_root = || running(store).is_some_and(|upload| upload.lacks_root.load(Acquire));
        if shipped.refused || shipped.failures > failures && lacks_root() {
            return Err(RemoteError::Refused { reason: shipped.error.unwrap_or_default() });
        }
        if start.elapsed() >= timeout {
            let cause = shipped.error.map_or_else(String::new, |error| format!(". The last error was: {error}"));
            return not_uploaded(
                store,
                version,
                format!("the timeout of {} ms has passed{cause}", timeout.as_millis()),
            );
        }
        if let Some(upload) = running(store) {
            *upload.urgent.lock() = true;
            upload.bell.notify_all();
        }
        store.wait_until(Some(LOOK / 4), || store.shipped().is_ok_and(|now| now.version > shipped.version))?;
    }
}

/// Removes what nothing in the bucket refers to, or says what that is.
pub fn collect_garbage(store: &Arc<Store>, dry_run: bool, go_on: GoOn<'_>) -> Result<BucketGarbage, RemoteError> {
    with_uploader(store, go_on, |uploader| uploader.collect(dry_run, go_on))
}

/// Downloads and checks every object that a restore may read, and uploads those again that are
/// missing or corrupt.
///
/// # Errors
/// `Damaged` if the store cannot repair the bucket without discarding history.
pub fn verify(store: &Arc<Store>, go_on: GoOn<'_>) -> Result<Verification, RemoteError> {
    with_uploader(store, go_on, |uploader| {
        let verification = crate::verify::verify(uploader, store, go_on)?;
        store.set_shipped(&Shipped { corruption: None, ..store.shipped()? })?;
        Ok(verification)
    })
}

/// Runs a maintenance task while no upload runs, and records the corruption that it reports.
fn with_uploader<T>(
    store: &Arc<Store>,
    go_on: GoOn<'_>,
    task: impl FnOnce(&mut Uploader) -> Result<T, RemoteError>,
) -> Result<T, RemoteError> {
    tend(store)?;
    let no_remote = || RemoteError::NoRemote { path: store.path().display().to_string() };
    let upload = running(store).ok_or_else(no_remote)?;
    if store.log().is_replica() && !store.leads() {
        return Err(RemoteError::Refused {
            reason: "in a cluster the leader writes to the bucket: ask in its process".into(),
        });
    }
    let mut uploader = lock(&upload.uploader, WAITING, go_on)?;
    let _lock = take_turn(store.path(), Task::Upload, WAITING, go_on)?;
    let result = task(&mut uploader);
    if let Err(error @ (RemoteError::Damaged { .. } | RemoteError::Empty { .. })) = &result {
        store.set_shipped(&Shipped { corruption: Some(error.to_string()), ..store.shipped()? })?;
    }
    result
}

/// Uploads all commits before the process closes a store or stops its node. It waits as long as the
/// upload makes progress. A follower leaves the upload to a leader that has a majority.
///
/// # Errors
/// `NotUploaded` if the bucket stays behind. The upload resumes when the store is next opened.
pub fn finish(store: &Arc<Store>) -> Result<(), RemoteError> {
    if store.check_process().is_err() {
        return Ok(());
    }
    if !store.is_in_place() {
        let Some(upload) = running(store).filter(|upload| *upload.confirmed.lock() < store.head()) else {
            return Ok(());
        };
        let reason = format!("{} was moved or deleted while it was open", store.path().display());
        return Err(RemoteError::NotUploaded {
            url: upload.remote.url.clone(),
            there: *upload.confirmed.lock(),
            wanted: store.head(),
            reason,
        });
    }
    if store.remote()?.is_none() {
        return Ok(());
    }
    let head = store.head();
    tend(store)?;
    let Some(upload) = running(store) else { return Ok(()) };
    let has_other_leader = || {
        let is_running = TaskLock::is_taken(&Os, store.path(), Task::Node).unwrap_or(false);
        is_running && store.read_within(Duration::ZERO).is_ok() && !store.leads()
    };
    if !is_uploader(store) && (store.shipped()?.version >= head || has_other_leader()) {
        return Ok(());
    }
    match upload.drain(store, head) {
        Err(error) if store.shipped()?.version < head => not_uploaded(store, head, error.to_string()),
        _ => Ok(()),
    }
}

/// Returns true unless another node or process of a cluster is responsible for uploads.
fn is_uploader(store: &Store) -> bool {
    !store.log().is_replica() || store.leads()
}

fn not_uploaded<T>(store: &Store, wanted: Version, reason: String) -> Result<T, RemoteError> {
    let (url, there) = (store.remote()?.unwrap_or_default().url, store.shipped()?.version);
    Err(RemoteError::NotUploaded { url, there, wanted, reason })
}

impl Upload {
    /// Sends until the bucket has `head`.
    fn drain(&self, store: &Arc<Store>, head: Version) -> Result<(), RemoteError> {
        let refused = |reason: &str| Err(RemoteError::Refused { reason: reason.into() });
        let is_alive = || !self.bucket.is_silent_for(CLOSE_TIMEOUT);
        let (start, failures, mut failing_since) = (Instant::now(), store.shipped()?.failures, None);
        loop {
            let sent = lock(&self.uploader, WAITING, &is_alive).and_then(|mut uploader| {
                let writes = is_uploader(store) || uploader.own(&is_alive).is_ok();
                self.send(store, &mut uploader, writes, &is_alive).map(|_| writes)
            });
            let shipped = store.shipped()?;
            let keeps_failing = (sent.is_err() || shipped.failures > failures)
                && failing_since.get_or_insert_with(Instant::now).elapsed() > CLOSE_TIMEOUT;
            match sent {
                _ if shipped.version >= head || store.remote()?.is_none() => return Ok(()),
                Err(RemoteError::Interrupted { .. }) => return refused("the bucket does not answer"),
                Err(error) if keeps_failing => return Err(error),
                _ if shipped.refused || keeps_failing => return refused(&shipped.error.unwrap_or_default()),
                Ok(false) => return refused("only the leader uploads, and this node cannot reach one"),
                Ok(true) if start.elapsed() > OTHER_PROCESS_TIMEOUT => {
                    return refused("another process is still uploading");
                }
                Ok(true) => std::thread::sleep(SHORTEST_PAUSE / 10),
                Err(_) => std::thread::sleep(SHORTEST_PAUSE),
            }
        }
    }

    fn run(&self) {
        let mut pause = SHORTEST_PAUSE;
        while let Some(store) = self.store.upgrade() {
            if store.check_process().is_err() || !self.is_wanted() {
                break;
            }
            // The directory may be moved back.
            if !store.is_in_place() {
                drop(store);
                self.sleep(LOOK);
                continue;
            }
            if store.remote().is_ok_and(|remote| remote.as_ref() != Some(&self.remote)) {
                // Another process has said where to from now on.
                RUNNING.lock().retain(|upload| !std::ptr::eq(&**upload, self));
                let _ = tend(&store);
                break;
            }
            let (sent, interval) = {
                let mut uploader = self.uploader.lock();
                (
                    self.send(&store, &mut uploader, is_uploader(&store), &|| self.is_wanted()),
                    uploader.bucket.interval(),
                )
            };
            drop(store);
            match sent {
                Ok(true) => {
                    pause = SHORTEST_PAUSE;
                    self.sleep(interval);
                }
                Ok(false) => self.sleep(LOOK),
                Err(_) => {
                    // Half of it is left to chance, so that not all who have failed together come back together.
                    let jittered = pause.mul_f64(0.5 + Os.random().map_or(0, |random| random % 500) as f64 / 1000.0);
                    std::thread::sleep(jittered.min(URGENT_PAUSE));
                    self.sleep(jittered.saturating_sub(URGENT_PAUSE));
                    pause = (pause * 2).min(LONGEST_PAUSE);
                }
            }
        }
        RUNNING.lock().retain(|upload| !std::ptr::eq(&**upload, self));
    }

    /// Not once the copying was ended, or another upload has taken this one's place.
    fn is_wanted(&self) -> bool {
        RUNNING.lock().iter().any(|upload| std::ptr::eq(&**upload, self))
    }

    /// For so long, or until somebody waits for what is to be sent.
    fn sleep(&self, time: Duration) {
        let mut urgent = self.urgent.lock();
        if !*urgent {
            self.bell.wait_for(&mut urgent, time);
        }
        *urgent = false;
    }

    /// Sends what is new, unless another process is at it, and tells all processes. Says whether there was something.
    /// Unless it `writes`, it only observes the leader's uploads.
    fn send(
        &self,
        store: &Arc<Store>,
        uploader: &mut Uploader,
        writes: bool,
        go_on: GoOn<'_>,
    ) -> Result<bool, RemoteError> {
        let before = store.shipped()?;
        let nothing =
            store.head() <= before.version && !self.failed.load(Acquire) && !uploader.has_checkpoint_due(store);
        if nothing || before.refused {
            return Ok(false);
        }
        let (requests, bytes) = uploader.bucket.totals();
        // Without the lock, which the leader may need, and not more often for those who wait.
        let observed = (!writes).then(|| {
            std::thread::sleep(SHORTEST_PAUSE);
            uploader.observe(store, go_on)
        });
        let Some(_lock) = TaskLock::take(&Os, store.path(), Task::Upload)? else {
            return Ok(false);
        };
        if store.remote()?.as_ref() != Some(&self.remote) {
            return Ok(false);
        }
        // Another process may have been at it just now.
        let before = store.shipped()?;
        if !writes && uploader.has_seen_another() {
            store.clear_rebase_directory();
        }
        let sent = observed.unwrap_or_else(|| uploader.flush(store, before.version, go_on).map(Some));
        let now = uploader.bucket.totals();
        let totals = Shipped {
            requests: before.requests + now.0 - requests,
            bytes: before.bytes + now.1 - bytes,
            foreign: if sent.is_ok() { uploader.foreign(store) } else { before.foreign },
            interval_ms: self.bucket.interval().as_millis() as u64,
            ..before.clone()
        };
        self.failed.store(sent.is_err(), Release);
        let lacks_root = matches!(
            sent,
            Err(RemoteError::Empty { .. } | RemoteError::Damaged { .. } | RemoteError::NewerFormat { .. })
        );
        self.lacks_root.store(lacks_root, Release);
        match sent {
            Ok(Some((LogPlace { version, segment, offset }, time_ms))) if writes || version > before.version => {
                *self.confirmed.lock() = version;
                let since_ms = before.orphans_ms;
                let orphans_ms =
                    if writes { without_orphans(since_ms, store.now_ms(), uploader, go_on) } else { since_ms };
                let error = uploader.complaint.as_ref().map(|(error, _)| error.to_string());
                store.set_shipped(&Shipped { version, segment, offset, time_ms, error, orphans_ms, ..totals })?;
                Ok(version > before.version)
            }
            // The leader has yet to send it.
            Ok(_) => Ok(store.set_shipped(&totals).map(|()| true)?),
            Err(error) => {
                let (failures, refused) = (totals.failures + 1, error.kind() == Kind::Input);
                let text = Some(error.to_string());
                let orphans_ms = store.shipped()?.orphans_ms;
                store.set_shipped(&Shipped { failures, refused, error: text, orphans_ms, ..totals })?;
                Err(error)
            }
        }
    }
}

/// Removes what a killed or failed upload has left, once it is old enough to be told from what is being written. Gives since
/// when there may be some.
fn without_orphans(since_ms: i64, now_ms: i64, uploader: &mut Uploader, go_on: GoOn<'_>) -> i64 {
    if since_ms == 0 || now_ms <= since_ms + GRACE_MS {
        return since_ms;
    }
    let Err(error) = uploader.collect(false, go_on) else { return 0 };
    uploader.complaint = Some((error, now_ms));
    now_ms
}
