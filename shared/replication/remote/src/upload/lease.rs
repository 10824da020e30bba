//! Acquires, renews and releases the lease of a prefix. See docs/design/buckets.md#the-lease.
//!
//! The lease decides who may become the writer. It does not protect the history: the conditional
//! write of the root does, whatever the clocks say.
//!
//! The lock order is `Lease::known`, then any one of the other locks.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use maniac_disk::Locks;
use maniac_disk::os::{ProcessLocal, host_id};
use maniac_store::Store;
use parking_lot::Mutex;

use crate::client::bucket::{Bucket, ObjectVersion, ShouldContinue};
use crate::error::{RemoteError, io};
use crate::format::{LEASE_NAME, LeaseRecord};
use crate::lock::lock;
use crate::upload::lease_file;
use crate::upload::watcher::{self, POLL_INTERVAL, Watched};

const RENEWALS_PER_TIMEOUT: u32 = 3;
/// The maximum delay of the renewal that follows a failure, or a first request for a handover.
const RECHECK_DELAY: Duration = Duration::from_secs(1);
const RELEASE_TIMEOUT: Duration = Duration::from_secs(5);
/// For this many timeouts, the instance that has handed over cannot ask for the lease back. Its
/// supervisor may restart it before the deployment removes it.
const HAND_BACK_TIMEOUTS: u32 = 4;
/// Servers report the time of a write in whole seconds.
const SERVER_TICK_MS: i64 = 1000;
const WAITING: &str = "waiting for the lease";

/// The leases that this process holds or waits for.
static LEASES: ProcessLocal<Mutex<Vec<Arc<Lease>>>> = ProcessLocal::new(Mutex::default);

/// The relation of this process to a lease.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LeaseState {
    /// This process has not asked for the lease, or has released it.
    Released,
    /// This process holds the lease.
    Held,
    /// This process holds the lease, and the named instance asks for a handover.
    Requested(String),
    /// Another process holds the lease for the same store directory.
    Shared,
    /// The named instance holds the lease, with this timeout.
    Taken(String, Duration),
}

/// The lease of one prefix, for one store directory. It is renewed in the background.
pub struct Lease {
    bucket: Bucket,
    store: PathBuf,
    token: String,
    /// The host and the store.
    name: String,
    /// It stays locked during requests.
    known: Mutex<KnownLease>,
    state: Mutex<LeaseState>,
    /// The time of the next renewal, while this process holds the lease.
    due: Mutex<Option<Instant>>,
    file: Mutex<Option<Box<dyn Locks>>>,
}

/// The lease as this process last read or wrote it.
struct KnownLease {
    record: LeaseRecord,
    version: ObjectVersion,
    /// When this process first saw the record's renewal.
    since: Instant,
    /// The instance that had asked for a handover at the last renewal.
    successor: Option<String>,
    /// The instance that this one has asked for a handover, and when.
    predecessor: Option<(String, Instant)>,
}

impl Lease {
    /// Returns the lease that this process has opened and not released, if there is one.
    pub fn find(url: &str, store: &Path) -> Option<Arc<Lease>> {
        let url = url.trim_end_matches('/');
        LEASES
            .lock()
            .iter()
            .find(|lease| lease.bucket.url() == url && lease.store == store)
            .cloned()
    }

    /// Like [`Lease::find`], but prepares a new lease if necessary. This makes no request. `store` is
    /// an absolute path, and need not exist yet.
    ///
    /// # Errors
    /// `BadUrl` or `BadOptions` if the bucket is invalid.
    pub fn open(url: &str, options: &str, store: &Path) -> Result<Arc<Lease>, RemoteError> {
        if let Some(lease) = Lease::find(url, store) {
            return Ok(lease);
        }
        let bucket = Bucket::open(url, options)?;
        let (record, version) = (LeaseRecord::default(), ObjectVersion::ABSENT);
        let lease = Arc::new(Lease {
            token: format!(
                "{:032x}",
                bucket
                    .disk()
                    .random()
                    .map_err(io(store, "find a random number for"))?
            ),
            name: format!(
                "{}:{}",
                host_id().split(' ').next().unwrap_or_default(),
                store.display()
            ),
            bucket,
            store: store.to_owned(),
            known: Mutex::new(KnownLease {
                record,
                version,
                since: Instant::now(),
                successor: None,
                predecessor: None,
            }),
            state: Mutex::new(LeaseState::Released),
            due: Mutex::default(),
            file: Mutex::default(),
        });
        LEASES.lock().push(lease.clone());
        Ok(lease)
    }

    /// Returns the state after the last attempt or renewal. This makes no request.
    pub fn state(&self) -> LeaseState {
        self.state.lock().clone()
    }

    /// Takes the lease if it is free, has expired, or belonged to this store. Otherwise it `asks` for
    /// a handover, which the holder grants only if the caller keeps asking.
    ///
    /// # Errors
    /// `Storage` or `Interrupted` if a request fails. A later call recognizes a write that succeeded.
    pub fn acquire(
        self: &Arc<Self>,
        asks: bool,
        should_continue: ShouldContinue<'_>,
    ) -> Result<(), RemoteError> {
        if asks {
            self.bucket.require_conditions("a handover")?;
        }
        let (disk, known) = (
            self.bucket.disk(),
            &mut *lock(&self.known, WAITING, should_continue)?,
        );
        while self.due.lock().is_none() {
            let is_shared = lease_file::is_locked(disk, &self.store);
            if asks || !is_shared {
                known.refresh(&self.bucket, should_continue)?;
            }
            if is_shared || !self.may_take(known, should_continue)? {
                *self.state.lock() = if is_shared {
                    LeaseState::Shared
                } else {
                    known.taken()
                };
                return if asks {
                    self.ask(known, should_continue)
                } else {
                    Ok(())
                };
            }
            if let Some(folder) = self.bucket.folder().filter(|_| Store::is_at(&self.store)) {
                folder.create_for(&self.store)?;
            }
            if self.write(known, self.bucket.lease_timeout(), should_continue)? {
                *self.state.lock() = LeaseState::Held;
                *self.due.lock() = Some(Instant::now() + self.interval());
                if !watcher::park(self.clone()) {
                    self.end(LeaseState::Released);
                    return Err(io(&self.store, "start a thread for")(
                        std::io::ErrorKind::WouldBlock.into(),
                    ));
                }
            }
        }
        self.save_token();
        Ok(())
    }

    /// Releases the lease if this process holds it, and forgets it.
    ///
    /// # Errors
    /// `Storage` or `Interrupted` if the bucket fails or is silent. The lease then expires.
    pub fn release(&self) -> Result<(), RemoteError> {
        LEASES.lock().retain(|lease| !std::ptr::eq(&**lease, self));
        // This cancels a running renewal.
        *self.due.lock() = None;
        let (known, start) = (&mut *self.known.lock(), Instant::now());
        let released = match known.record.token == self.token {
            true => self
                .rewrite(known, Duration::ZERO, &|| start.elapsed() < RELEASE_TIMEOUT)
                .map(drop),
            false => Ok(()),
        };
        self.end(LeaseState::Released);
        released
    }

    fn end(&self, state: LeaseState) {
        *self.due.lock() = None;
        *self.file.lock() = None;
        *self.state.lock() = state;
    }

    fn interval(&self) -> Duration {
        self.bucket.lease_timeout() / RENEWALS_PER_TIMEOUT
    }

    fn may_take(
        &self,
        known: &KnownLease,
        should_continue: ShouldContinue<'_>,
    ) -> Result<bool, RemoteError> {
        Ok(known.record.token == self.token
            || known.since.elapsed() >= known.timeout()
            || lease_file::has_token(self.bucket.disk(), &self.store, &known.record.token)
            || has_expired(&self.bucket, &known.record, should_continue)?)
    }

    fn ask(
        &self,
        known: &mut KnownLease,
        should_continue: ShouldContinue<'_>,
    ) -> Result<(), RemoteError> {
        known.predecessor = Some((known.record.holder.clone(), Instant::now()))
            .filter(|(name, _)| *name != self.name);
        if known.record.successor.is_none() {
            let request = LeaseRecord {
                successor: Some(self.name.clone()),
                ..known.record.clone()
            };
            self.bucket.swap(
                LEASE_NAME,
                &known.version,
                request.encode(),
                should_continue,
            )?;
        }
        Ok(())
    }

    /// Saves the token once the store exists. Without it, a restart has to wait for the timeout.
    fn save_token(&self) {
        let disk = self.bucket.disk();
        let mut file = self.file.lock();
        if Store::is_at(&self.store)
            && (file.is_none() || !lease_file::has_token(disk, &self.store, &self.token))
        {
            *file = None;
            *file = lease_file::write(disk, &self.store, &self.token)
                .inspect_err(|error| tracing::warn!(%error, "cannot save the token of the lease"))
                .ok();
        }
    }

    /// Replaces the known version of the lease. Returns false if the bucket has another one.
    fn write(
        &self,
        known: &mut KnownLease,
        timeout: Duration,
        should_continue: ShouldContinue<'_>,
    ) -> Result<bool, RemoteError> {
        // The record is saved first, because a write that fails may still take effect.
        known.record = LeaseRecord {
            token: self.token.clone(),
            holder: self.name.clone(),
            number: known.record.number.wrapping_add(1),
            renewed_ms: self.bucket.disk().now_ms(),
            timeout_ms: timeout.as_millis().try_into().unwrap_or(u32::MAX),
            successor: None,
        };
        let written = self.bucket.swap(
            LEASE_NAME,
            &known.version,
            known.record.encode(),
            should_continue,
        )?;
        Ok(written.map(|version| known.version = version).is_some())
    }

    /// Writes the lease again, and returns the state that it had: held, requested or taken.
    fn rewrite(
        &self,
        known: &mut KnownLease,
        timeout: Duration,
        should_continue: ShouldContinue<'_>,
    ) -> Result<LeaseState, RemoteError> {
        match self.write(known, timeout, should_continue) {
            Ok(true) => return Ok(LeaseState::Held),
            Err(error) if error.kind() != maniac_base::Kind::NotFound => return Err(error),
            _ => (),
        }
        loop {
            known.refresh(&self.bucket, should_continue)?;
            // A lease that was deleted has no token.
            if !known.record.token.is_empty() && known.record.token != self.token {
                return Ok(known.taken());
            }
            let state = known
                .record
                .successor
                .take()
                .map_or(LeaseState::Held, LeaseState::Requested);
            if self.write(known, timeout, should_continue)? {
                return Ok(state);
            }
        }
    }

    /// A renewal erases a request for a handover. Only a repeated request counts, so that an
    /// instance which has died since its request stops no application.
    fn renew(&self) {
        let (known, timeout) = (&mut *self.known.lock(), self.bucket.lease_timeout());
        let is_held = || self.due.lock().is_some();
        if !is_held() {
            return;
        }
        let protected = known
            .predecessor
            .clone()
            .filter(|(_, since)| since.elapsed() / HAND_BACK_TIMEOUTS < timeout);
        let (earlier, mut delay) = (known.successor.take(), self.interval());
        match self.rewrite(known, timeout, &is_held) {
            Ok(taken @ LeaseState::Taken(..)) => return self.end(taken),
            Ok(LeaseState::Requested(name))
                if protected.is_none_or(|(protected, _)| protected != name) =>
            {
                match earlier {
                    Some(_) => *self.state.lock() = LeaseState::Requested(name.clone()),
                    None => delay = delay.min(RECHECK_DELAY),
                }
                known.successor = Some(name);
            }
            Ok(_) => *self.state.lock() = LeaseState::Held,
            Err(error) => {
                tracing::warn!(%error, "cannot renew the lease; retrying");
                delay = delay.min(RECHECK_DELAY);
            }
        }
        self.save_token();
        self.due
            .lock()
            .iter_mut()
            .for_each(|due| *due = Instant::now() + delay);
    }
}

/// A lease that has ended has work too: its thread removes it from the watcher.
impl Watched for Lease {
    fn has_urgent_work(&self) -> bool {
        self.due.lock().is_none_or(|due| due <= Instant::now())
    }

    fn has_work(&self) -> bool {
        self.has_urgent_work()
    }

    fn run(self: Arc<Self>) {
        loop {
            if self.has_urgent_work() {
                self.renew();
            }
            if self.due.lock().is_none() || watcher::park(self.clone()) {
                return;
            }
            self.bucket.disk().sleep(POLL_INTERVAL);
        }
    }
}

impl KnownLease {
    fn refresh(
        &mut self,
        bucket: &Bucket,
        should_continue: ShouldContinue<'_>,
    ) -> Result<(), RemoteError> {
        let (record, version) = read(bucket, should_continue)?;
        if (&record.token, record.number) != (&self.record.token, self.record.number) {
            self.since = Instant::now();
        }
        (self.record, self.version) = (record, version);
        Ok(())
    }

    fn timeout(&self) -> Duration {
        Duration::from_millis(self.record.timeout_ms.into())
    }

    fn taken(&self) -> LeaseState {
        LeaseState::Taken(self.record.holder.clone(), self.timeout())
    }
}

/// Reads the lease. One that is missing or malformed is free.
fn read(
    bucket: &Bucket,
    should_continue: ShouldContinue<'_>,
) -> Result<(LeaseRecord, ObjectVersion), RemoteError> {
    let (bytes, version) = bucket
        .get(LEASE_NAME, should_continue)?
        .unwrap_or((Default::default(), ObjectVersion::ABSENT));
    Ok((serde_json::from_slice(&bytes).unwrap_or_default(), version))
}

/// Returns true if the lease is older than its timeout. The server's clock has to confirm that,
/// because the clocks of two instances may differ.
fn has_expired(
    bucket: &Bucket,
    record: &LeaseRecord,
    should_continue: ShouldContinue<'_>,
) -> Result<bool, RemoteError> {
    let limit_ms = i64::from(record.timeout_ms) + SERVER_TICK_MS;
    if record.timeout_ms == 0
        || bucket.disk().now_ms().abs_diff(record.renewed_ms) <= limit_ms as u64
    {
        return Ok(record.timeout_ms == 0);
    }
    const CLOCK: &str = "probe/0000000000000000";
    bucket.put(CLOCK, Vec::new(), should_continue)?;
    Ok(bucket.written_ms(CLOCK, should_continue)?
        - bucket.written_ms(LEASE_NAME, should_continue)?
        > limit_ms)
}

/// Fails with `Leased` while a service holds the lease for another store directory.
pub fn check_not_taken(
    bucket: &Bucket,
    store: &Path,
    should_continue: ShouldContinue<'_>,
) -> Result<(), RemoteError> {
    let (disk, (record, _)) = (bucket.disk(), read(bucket, should_continue)?);
    let is_own = |lease: &Arc<Lease>| {
        lease.token == record.token && disk.resolve(&lease.store).is_ok_and(|path| path == store)
    };
    let is_own =
        LEASES.lock().iter().any(is_own) || lease_file::has_token(disk, store, &record.token);
    match is_own || has_expired(bucket, &record, should_continue)? {
        true => Ok(()),
        false => Err(RemoteError::Leased {
            url: bucket.url().to_owned(),
            holder: record.holder,
        }),
    }
}
