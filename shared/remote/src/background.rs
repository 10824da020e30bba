//! Uploads in the background: a thread for each store of this process that is to be copied. Of several processes one sends.
//! In a cluster that is the leader's; the others look in the bucket how far it has come.

use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::{Acquire, Release};
use std::sync::{Arc, LazyLock, Weak};
use std::time::{Duration, Instant};

use maniac_base::{Kind, Version};
use maniac_disk::Disk;
use maniac_disk::os::Os;
use maniac_store::{LogPlace, Remote, Shipped, Store, Task, TaskLock};
use parking_lot::{Condvar, Mutex};

use crate::bucket::{Bucket, GoOn};
use crate::error::RemoteError;
use crate::garbage::BucketGarbage;
use crate::partial::fetch_in_background;
use crate::turn::{lock, take_turn};
use crate::upload::{GRACE_MS, Uploader};

/// How often somebody who has nothing to send looks whether there is something.
const LOOK: Duration = Duration::from_millis(200);
/// After a failure; what fails again and again is tried half a minute apart.
const SHORTEST_PAUSE: Duration = Duration::from_millis(100);
const LONGEST_PAUSE: Duration = Duration::from_secs(30);
/// Or so long, while somebody waits.
const URGENT_PAUSE: Duration = Duration::from_secs(1);
/// How long the last connection that closes waits for what is still to be sent.
const PATIENCE: Duration = Duration::from_secs(5);
/// What is interrupted where nobody waits any longer.
const WAITING: &str = "waiting for an upload";

struct Upload {
    store: Weak<Store>,
    remote: Remote,
    uploader: Mutex<Uploader>,
    /// The thread has the store open, as a connection would.
    holds: AtomicBool,
    /// What was to be sent is not there yet.
    failed: AtomicBool,
    /// That was because the bucket's root or index is missing, or can't be read: it takes a person to mend it.
    lacks_root: AtomicBool,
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
    let writer = store.writer_to(bucket.url())?;
    let remote = Remote { url: bucket.url().to_owned(), options: bucket.shown_options().to_owned(), writer };
    let mut uploader = Uploader::new(bucket, writer);
    let lock = take_turn(store.path(), Task::Upload, WAITING, go_on)?;
    uploader.claim(store, go_on)?;
    store.set_remote(Some(&remote))?;
    drop(lock);
    begin(store, remote, uploader, true);
    Ok(())
}

/// Copies nothing any more. What is there stays.
pub fn disconnect(store: &Arc<Store>) -> Result<(), RemoteError> {
    if let Some(upload) = running(store) {
        RUNNING.lock().retain(|other| !Arc::ptr_eq(other, &upload));
        // Whatever is under way gives up first.
        drop(upload.uploader.lock());
    }
    store.clear_rebase_directory();
    Ok(store.set_remote(None)?)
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
        uploader: Mutex::new(uploader),
        holds: AtomicBool::new(false),
        failed: AtomicBool::new(false),
        lacks_root: AtomicBool::new(false),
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
pub fn wait(store: &Arc<Store>, version: Version, go_on: GoOn<'_>) -> Result<Version, RemoteError> {
    let failures = store.shipped()?.failures;
    loop {
        if store.remote()?.is_none() {
            return Err(RemoteError::NoRemote { path: store.path().display().to_string() });
        }
        tend(store)?;
        let shipped = store.shipped()?;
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
        if let Some(upload) = running(store) {
            *upload.urgent.lock() = true;
            upload.bell.notify_all();
        }
        store.wait_until(Some(LOOK / 4), || store.shipped().is_ok_and(|now| now.version > shipped.version))?;
    }
}

/// Removes what nothing in the bucket refers to, or says what that is.
pub fn collect_garbage(store: &Arc<Store>, dry_run: bool, go_on: GoOn<'_>) -> Result<BucketGarbage, RemoteError> {
    tend(store)?;
    let no_remote = || RemoteError::NoRemote { path: store.path().display().to_string() };
    let upload = running(store).ok_or_else(no_remote)?;
    if store.log().is_replica() && !store.leads() {
        return Err(RemoteError::Refused {
            reason: "in a cluster the leader writes to the bucket: ask in its process".into(),
        });
    }
    let uploader = lock(&upload.uploader, WAITING, go_on)?;
    let _lock = take_turn(store.path(), Task::Upload, WAITING, go_on)?;
    uploader.collect(dry_run, go_on)
}

/// Sends what is left when the last connection of this process to a store closes.
pub fn finish(store: &Arc<Store>) {
    let Some(upload) = running(store) else { return };
    let others = Arc::strong_count(store) - 1;
    if others > usize::from(upload.holds.load(Acquire)) {
        return;
    }
    let until = Instant::now() + PATIENCE;
    if let Some(mut uploader) = upload.uploader.try_lock_until(until) {
        // What could not be sent is sent when the store is next opened.
        let _ = upload.send(store, &mut uploader, &|| Instant::now() < until);
    }
}

impl Upload {
    fn run(&self) {
        let mut pause = SHORTEST_PAUSE;
        while let Some(store) = self.store.upgrade() {
            self.holds.store(true, Release);
            let is_ours = store.check_process().is_ok() && store.is_in_place() && self.is_wanted();
            if !is_ours {
                break;
            }
            if store.remote().is_ok_and(|remote| remote.as_ref() != Some(&self.remote)) {
                // Another process has said where to from now on.
                RUNNING.lock().retain(|upload| !std::ptr::eq(&**upload, self));
                let _ = tend(&store);
                break;
            }
            let (sent, interval) = {
                let mut uploader = self.uploader.lock();
                (self.send(&store, &mut uploader, &|| self.is_wanted()), uploader.bucket.interval())
            };
            drop(store);
            self.holds.store(false, Release);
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
    fn send(&self, store: &Arc<Store>, uploader: &mut Uploader, go_on: GoOn<'_>) -> Result<bool, RemoteError> {
        let before = store.shipped()?;
        let nothing =
            store.head() <= before.version && !self.failed.load(Acquire) && !uploader.has_checkpoint_due(store);
        if nothing || before.refused {
            return Ok(false);
        }
        let ((requests, bytes), writes) = (uploader.bucket.totals(), !store.log().is_replica() || store.leads());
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
