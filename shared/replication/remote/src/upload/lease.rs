//! Acquires, renews and releases the lease of a prefix, as [`Ownership`] decides.
//!
//! The lock order is `Lease::protocol`, then any one of the other locks.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use maniac_base::Kind;
use maniac_disk::os::{ProcessLocal, host_id};
use maniac_store::{DivergedCount, PossibleLoss, Store, UploadRecord, time_text};
use parking_lot::{Mutex, MutexGuard};

use crate::client::bucket::{Bucket, ObjectVersion, ShouldContinue};
use crate::error::{RemoteError, io};
use crate::format::{LEASE_NAME, LeaseRecord, ROOT_NAME, Root, UnfinishedOwner};
use crate::lock::lock;
use crate::upload::histories::record_diverged;
use crate::upload::lease_file::{self, LeaseFile};
use crate::upload::ownership::{
    Goal, LeaseState, Milestone, Now, Ownership, RENEWALS_PER_TIMEOUT, Reply, Request, RootState,
    RootSummary,
};
use crate::upload::watcher::{self, POLL_INTERVAL, Watched};

/// A release or a check may take this long. So may a renewal, however short the lease's timeout is.
const ROUND_TIMEOUT: Duration = Duration::from_secs(5);
/// A listing costs as much as a renewal, so only every so many renewals look for diverged
/// histories.
const RENEWALS_PER_LISTING: u64 = 6;
/// Servers report the time of a write in whole seconds.
const SERVER_TICK_MS: i64 = 1000;
const WAITING: &str = "waiting for the lease";

/// The leases that this process holds or waits for.
static LEASES: ProcessLocal<Mutex<Vec<Arc<Lease>>>> = ProcessLocal::new(Mutex::default);

/// What this process knew about a prefix after its last request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LeaseStatus {
    /// Who has the lease.
    pub lease: LeaseState,
    /// Who has written the root.
    pub root: RootState,
    /// The checksum of that root, by which [`replace_history`](crate::replace_history) names it.
    pub root_checksum: Option<u64>,
    /// True if the bucket has lost a renewal since the last claim, and must therefore be verified.
    pub has_lost_writes: bool,
    /// The times between which the newest unfinished owner has ended, by its own clock, in
    /// milliseconds since the Unix epoch.
    pub unfinished_ms: Option<(i64, i64)>,
}

impl Default for LeaseStatus {
    fn default() -> LeaseStatus {
        LeaseStatus {
            lease: LeaseState::Released,
            root: RootState::Unclaimed,
            root_checksum: None,
            has_lost_writes: false,
            unfinished_ms: None,
        }
    }
}

/// The lease of one prefix, for one store directory. It is renewed in the background.
///
/// The lease is a small object in the prefix that names the owning instance of a service. Its
/// *token* identifies the holder's process, which rewrites it with a higher number at each
/// *renewal*. The holder may *claim* the prefix, which makes its store the root's writer.
pub struct Lease {
    bucket: Bucket,
    store: PathBuf,
    token: String,
    /// The origin of the state machine's monotonic time.
    opened_at: Instant,
    /// It stays locked during requests.
    protocol: Mutex<Protocol>,
    status: Mutex<LeaseStatus>,
    /// The time of the next renewal, while this process is the owner.
    due: Mutex<Option<Instant>>,
}

/// The state machine, and what is needed to perform its requests.
struct Protocol {
    ownership: Ownership,
    /// The version of the lease that was last read or written.
    lease_version: ObjectVersion,
    root: CachedRoot,
    /// It is locked while this process is the owner.
    file: Option<LeaseFile>,
}

/// The root that was last read. It is downloaded again only if it has changed.
struct CachedRoot {
    version: ObjectVersion,
    summary: Option<RootSummary>,
    checksum: Option<u64>,
}

impl CachedRoot {
    const ABSENT: CachedRoot = CachedRoot {
        version: ObjectVersion::ABSENT,
        summary: None,
        checksum: None,
    };

    fn refresh(
        &mut self,
        bucket: &Bucket,
        should_continue: ShouldContinue<'_>,
    ) -> Result<(), RemoteError> {
        match bucket.get_if_changed(ROOT_NAME, &self.version, should_continue) {
            Ok(Some((bytes, version))) => {
                self.version = version;
                let root = Root::decode(&bytes).ok();
                self.checksum = root.as_ref().map(Root::checksum);
                self.summary = root.map(|root| RootSummary {
                    writer: root.writer,
                    number: root.number,
                    version: root.end.version,
                });
            }
            // The root is unchanged, or is still absent.
            Ok(None) => {}
            // The root has been deleted since it was last read.
            Err(RemoteError::Empty { .. }) => *self = CachedRoot::ABSENT,
            Err(error) => return Err(error),
        }
        Ok(())
    }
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

    /// Like [`Lease::find`], but prepares a new lease if necessary. This makes no request. `store`
    /// is an absolute path, and need not exist yet.
    ///
    /// # Errors
    /// `BadUrl` or `BadOptions` if the bucket is invalid.
    pub fn open(url: &str, options: &str, store: &Path) -> Result<Arc<Lease>, RemoteError> {
        if let Some(lease) = Lease::find(url, store) {
            return Ok(lease);
        }
        let bucket = Bucket::open(url, options)?;
        let random = bucket
            .disk()
            .random()
            .map_err(io(store, "find a random number for"))?;
        let token = format!("{random:032x}");
        let host = host_id();
        // The host id is the host's name, a space and the boot id.
        let host_name = host.split(' ').next().unwrap_or_default();
        let name = format!("{host_name}:{}", store.display());
        let protocol = Protocol {
            ownership: Ownership::new(token.clone(), name, bucket.lease_timeout()),
            lease_version: ObjectVersion::ABSENT,
            root: CachedRoot::ABSENT,
            file: None,
        };
        let lease = Arc::new(Lease {
            bucket,
            store: store.to_owned(),
            token,
            opened_at: Instant::now(),
            protocol: Mutex::new(protocol),
            status: Mutex::default(),
            due: Mutex::default(),
        });
        LEASES.lock().push(lease.clone());
        Ok(lease)
    }

    /// Returns the status after the last attempt or renewal. This makes no request.
    pub fn status(&self) -> LeaseStatus {
        self.status.lock().clone()
    }

    /// Takes the lease if it is free, or was left by a crash on this disk. A held lease becomes
    /// free once repeated calls have found it unchanged for its timeout. If it `asks`, the call
    /// also requests a handover, which the holder grants only if the caller keeps asking.
    ///
    /// # Errors
    /// `Storage` or `Interrupted` if a request fails. A later call recognizes a write that
    /// succeeded.
    pub fn acquire(
        self: &Arc<Self>,
        asks: bool,
        should_continue: ShouldContinue<'_>,
    ) -> Result<(), RemoteError> {
        if asks {
            self.bucket.require_conditions("a handover")?;
        }
        let mut protocol = self.lock(should_continue)?;
        // Only an owner has a next renewal.
        let was_owner = protocol.ownership.renewal_delay().is_some();
        let local = lease_file::read(self.bucket.disk(), &self.store);
        let goal = if asks {
            Goal::AskForHandover(local)
        } else {
            Goal::Acquire(local)
        };
        let outcome = self.run_round(&mut protocol, goal, should_continue);

        // A new owner needs the watcher for its renewals. Without it, give the lease back.
        if !was_owner && let Some(delay) = protocol.ownership.renewal_delay() {
            *self.due.lock() = Some(Instant::now() + delay);
            if !watcher::park(self.clone()) {
                drop(protocol);
                self.release()?;
                let error = std::io::ErrorKind::WouldBlock.into();
                return Err(io(&self.store, "start a thread for")(error));
            }
        }
        outcome
    }

    /// Records that the store has just become the prefix's writer. From then on, each renewal
    /// compares the root with what the store has uploaded.
    ///
    /// # Errors
    /// `Storage` or `Interrupted` if the root cannot be requested.
    pub fn confirm_claim(&self, should_continue: ShouldContinue<'_>) -> Result<(), RemoteError> {
        let mut protocol = self.lock(should_continue)?;
        self.run_round(&mut protocol, Goal::ConfirmClaim, should_continue)
    }

    /// Updates the status of the root now. This makes no request before the first claim.
    ///
    /// # Errors
    /// `Storage` if the request fails or takes more than a few seconds, and `Interrupted`.
    pub fn check_root(&self, should_continue: ShouldContinue<'_>) -> Result<(), RemoteError> {
        let started_at = Instant::now();
        let is_in_time = || should_continue() && started_at.elapsed() < ROUND_TIMEOUT;
        let check = || -> Result<(), RemoteError> {
            let mut protocol = self.lock(&is_in_time)?;
            self.run_round(&mut protocol, Goal::CheckRoot, &is_in_time)
        };
        match check() {
            // The caller has not cancelled, so it was `ROUND_TIMEOUT` that ended the round.
            Err(RemoteError::Interrupted { .. }) if should_continue() => Err(RemoteError::storage(
                self.bucket.url(),
                "reading root",
                Kind::Unavailable,
                "the bucket does not answer",
            )),
            checked => checked,
        }
    }

    /// Records how far the service has come. This makes no request, but may wait for a renewal.
    pub fn reach(&self, milestone: Milestone) {
        self.protocol.lock().ownership.reach(milestone);
    }

    /// Releases the lease if this process holds it, and forgets it. A service that has started and
    /// not finished leaves it to expire instead.
    ///
    /// # Errors
    /// `Storage` or `Interrupted` if the bucket fails or is silent. The lease then expires.
    pub fn release(&self) -> Result<(), RemoteError> {
        LEASES.lock().retain(|lease| !std::ptr::eq(&**lease, self));
        // This cancels a running renewal.
        *self.due.lock() = None;
        let mut protocol = self.protocol.lock();
        let started_at = Instant::now();
        self.run_round(&mut protocol, Goal::Release, &|| {
            started_at.elapsed() < ROUND_TIMEOUT
        })
    }

    fn lock(
        &self,
        should_continue: ShouldContinue<'_>,
    ) -> Result<MutexGuard<'_, Protocol>, RemoteError> {
        lock(&self.protocol, WAITING, should_continue)
    }

    fn now(&self) -> Now {
        Now {
            monotonic: self.opened_at.elapsed(),
            unix_ms: self.bucket.disk().now_ms(),
        }
    }

    /// Performs the requests of one round, and publishes what the state machine has concluded.
    fn run_round(
        &self,
        protocol: &mut Protocol,
        goal: Goal,
        should_continue: ShouldContinue<'_>,
    ) -> Result<(), RemoteError> {
        let mut outcome = Ok(());
        let mut next = protocol.ownership.begin(goal, self.now());
        while let Some(request) = next {
            let reply = match self.perform(protocol, &request, should_continue) {
                Ok(reply) => reply,
                Err(error) => {
                    outcome = Err(error);
                    Reply::Failed
                }
            };
            next = protocol.ownership.advance(reply, self.now());
            // After a crash, an unsaved renewal makes the next start wait for the timeout, so save
            // it before the next request.
            self.save_renewal(protocol);
        }
        self.save_renewal(protocol);

        if protocol.ownership.renewal_delay().is_none() {
            // This process is not the owner, so unlock the store's lease file.
            protocol.file = None;
        }
        let unfinished = protocol.ownership.unfinished_owners().last();
        *self.status.lock() = LeaseStatus {
            unfinished_ms: unfinished.map(|owner| (owner.renewed_ms, owner.expired_ms)),
            lease: protocol.ownership.state().clone(),
            root: protocol.ownership.root_state(),
            root_checksum: protocol.root.checksum,
            has_lost_writes: protocol.ownership.has_lost_writes(),
        };
        outcome
    }

    fn perform(
        &self,
        protocol: &mut Protocol,
        request: &Request,
        should_continue: ShouldContinue<'_>,
    ) -> Result<Reply, RemoteError> {
        match request {
            Request::ReadLease => {
                let (record, version) = read(&self.bucket, should_continue)?;
                protocol.lease_version = version;
                Ok(Reply::Lease(record))
            }
            Request::WriteLease(record) => self.write(protocol, record, should_continue),
            Request::ReadRoot => {
                // Read the record first, so that an upload in between cannot make the root look
                // older than the record.
                let uploaded = UploadRecord::read(self.bucket.disk(), &self.store);
                protocol.root.refresh(&self.bucket, should_continue)?;
                let root = protocol.root.summary;
                Ok(Reply::Root { root, uploaded })
            }
        }
    }

    /// Replaces the lease, on the condition that it is the one that was last read or written.
    fn write(
        &self,
        protocol: &mut Protocol,
        record: &LeaseRecord,
        should_continue: ShouldContinue<'_>,
    ) -> Result<Reply, RemoteError> {
        let is_first = protocol.lease_version == ObjectVersion::ABSENT;
        // The lease may be the first object of a `file://` bucket, so create that directory with
        // the store's permissions.
        if let Some(folder) = self.bucket.folder()
            && is_first
            && Store::is_at(&self.store)
        {
            folder.create_for(&self.store)?;
        }
        let version = &protocol.lease_version;
        match self
            .bucket
            .swap(LEASE_NAME, version, record.encode(), should_continue)?
        {
            Some(version) => {
                protocol.lease_version = version;
                Ok(Reply::Written)
            }
            None => Ok(Reply::Conflict),
        }
    }

    /// Saves the last renewal once the store exists. Without it, a restart waits for the timeout.
    fn save_renewal(&self, protocol: &mut Protocol) {
        let Some(number) = protocol.ownership.renewal_number() else {
            return;
        };
        if !Store::is_at(&self.store) {
            return;
        }
        let disk = self.bucket.disk();
        match LeaseFile::save(protocol.file.take(), disk, &self.store, &self.token, number) {
            Ok(file) => protocol.file = Some(file),
            Err(error) => tracing::warn!(%error, "cannot save the renewal of the lease"),
        }
        let loss = possible_loss(protocol.ownership.unfinished_owners());
        if let Err(error) = loss.write(disk, &self.store) {
            tracing::warn!(%error, "cannot record the owners that did not finish");
        }
    }

    /// Renews the lease if that is due. Returns false once this process is no longer the owner.
    fn renew_if_due(&self) -> bool {
        let mut protocol = self.protocol.lock();
        let started_at = Instant::now();
        match *self.due.lock() {
            Some(due) if due > started_at => return true,
            Some(_) => {}
            None => return false,
        }

        // Limit the round, because the client's own retries would keep waiting after the end of an
        // outage.
        let limit = (self.bucket.lease_timeout() / RENEWALS_PER_TIMEOUT).max(ROUND_TIMEOUT);
        let should_continue = || self.due.lock().is_some() && started_at.elapsed() < limit;
        match self.run_round(&mut protocol, Goal::Renew, &should_continue) {
            Ok(()) => self.look_for_diverged_histories(&protocol.ownership, &should_continue),
            Err(error) => tracing::warn!(%error, "cannot renew the lease; retrying"),
        }

        let mut due = self.due.lock();
        // If `release` has cleared the time during the round, schedule nothing.
        if due.is_some() {
            let delay = protocol.ownership.renewal_delay();
            *due = delay.map(|delay| started_at + delay);
        }
        due.is_some()
    }

    /// Updates the store's count of diverged histories, during some of the renewals.
    ///
    /// An instance that was cut off may upload a diverged history at any time. While one is
    /// reported, each renewal looks again, so that the report ends soon after its resolution.
    fn look_for_diverged_histories(
        &self,
        ownership: &Ownership,
        should_continue: ShouldContinue<'_>,
    ) {
        let Some(number) = ownership.renewal_number() else {
            return;
        };
        let is_reported = DivergedCount::read(self.bucket.disk(), &self.store).0 > 0;
        if is_reported || number % RENEWALS_PER_LISTING == 0 {
            record_diverged(&self.bucket, &self.store, should_continue);
        }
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
        // If the watcher cannot be started, keep this thread and poll.
        while self.renew_if_due() && !watcher::park(self.clone()) {
            self.bucket.disk().sleep(POLL_INTERVAL);
        }
    }
}

fn possible_loss(owners: &[UnfinishedOwner]) -> PossibleLoss {
    let describe =
        |owner: &UnfinishedOwner| format!("{} at {}", owner.holder, time_text(owner.renewed_ms));
    let owners = Vec::from_iter(owners.iter().map(describe));
    PossibleLoss((!owners.is_empty()).then(|| owners.join(", ")))
}

/// Reads the lease. One that is missing or malformed is free.
fn read(
    bucket: &Bucket,
    should_continue: ShouldContinue<'_>,
) -> Result<(LeaseRecord, ObjectVersion), RemoteError> {
    let Some((bytes, version)) = bucket.get(LEASE_NAME, should_continue)? else {
        return Ok((LeaseRecord::default(), ObjectVersion::ABSENT));
    };
    Ok((serde_json::from_slice(&bytes).unwrap_or_default(), version))
}

/// Returns the lease if it is neither released nor held for the directory `store`.
fn read_foreign(
    bucket: &Bucket,
    store: &Path,
    should_continue: ShouldContinue<'_>,
) -> Result<Option<LeaseRecord>, RemoteError> {
    let disk = bucket.disk();
    let (record, _) = read(bucket, should_continue)?;
    let is_held_here = |lease: &Arc<Lease>| {
        lease.token == record.token && disk.resolve(&lease.store).is_ok_and(|path| path == store)
    };
    let is_own =
        LEASES.lock().iter().any(is_held_here) || lease_file::has_token(disk, store, &record.token);
    // A timeout of 0 marks a released lease.
    Ok((record.timeout_ms > 0 && !is_own).then_some(record))
}

/// Returns true if the lease is older than its timeout. The server's clock has to confirm that,
/// because the clocks of two instances may differ.
fn has_expired(
    bucket: &Bucket,
    record: &LeaseRecord,
    should_continue: ShouldContinue<'_>,
) -> Result<bool, RemoteError> {
    const CLOCK: &str = "probe/0000000000000000";
    let limit_ms = i64::from(record.timeout_ms) + SERVER_TICK_MS;
    // By the local clock, the lease is recent, so the server need not be asked.
    if bucket.disk().now_ms().abs_diff(record.renewed_ms) <= limit_ms as u64 {
        return Ok(false);
    }

    // Read the server's clock from the time at which it writes an empty object.
    bucket.put(CLOCK, Vec::new(), should_continue)?;
    let now_ms = bucket.written_ms(CLOCK, should_continue)?;
    let renewed_ms = bucket.written_ms(LEASE_NAME, should_continue)?;
    Ok(now_ms - renewed_ms > limit_ms)
}

/// Fails with `Leased` while a service holds the lease for another store directory. This guards an
/// explicit call that takes no lease itself, so the server's clock may show that it has expired.
pub(crate) fn check_not_taken(
    bucket: &Bucket,
    store: &Path,
    should_continue: ShouldContinue<'_>,
) -> Result<(), RemoteError> {
    let Some(record) = read_foreign(bucket, store, should_continue)? else {
        return Ok(());
    };
    if has_expired(bucket, &record, should_continue)? {
        return Ok(());
    }
    Err(RemoteError::Leased {
        url: bucket.url().to_owned(),
        holder: record.holder,
    })
}

/// Fails with `PossibleClone` unless the lease is released, or held for the directory `store`. An
/// expired lease does not suffice, because its holder may only be waiting for the end of an outage.
pub(crate) fn check_released(
    bucket: &Bucket,
    store: &Path,
    should_continue: ShouldContinue<'_>,
) -> Result<(), RemoteError> {
    match read_foreign(bucket, store, should_continue)? {
        None => Ok(()),
        Some(record) => Err(RemoteError::PossibleClone {
            url: bucket.url().to_owned(),
            holder: record.holder,
        }),
    }
}
