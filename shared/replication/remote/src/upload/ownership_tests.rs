//! Runs two instances of [`Ownership`] against a model of a bucket, one request at a time.
//!
//! Each seed chooses outages, pauses, crashes, cloned disks, and times at which the bucket goes
//! back. The model of a service follows `maniac run`. `MANIAC_SEED` and `MANIAC_CASES` select the
//! seeds.

use std::collections::BTreeSet;
use std::time::Duration;

use maniac_base::{Version, checksum};
use maniac_disk::sim::each_seed;
use maniac_store::UploadRecord;

use super::ownership::{
    Goal, LeaseState, LocalLease, Milestone, Now, Ownership, Reply, Request, RootState, RootSummary,
};
use crate::format::LeaseRecord;

const TIMEOUT: Duration = Duration::from_secs(12);
/// Each instance makes at most one request in this time.
const TICK: Duration = Duration::from_millis(100);
const POLL_INTERVAL: Duration = Duration::from_secs(1);

type Commit = u32;

#[derive(Clone)]
struct Root {
    writer: u128,
    number: u64,
    commits: Vec<Commit>,
}

#[derive(Clone, Default)]
struct Bucket {
    lease: LeaseRecord,
    root: Option<Root>,
    diverged: Vec<Vec<Commit>>,
}

impl Bucket {
    fn history(&self) -> &[Commit] {
        self.root.as_ref().map_or(&[], |root| &root.commits)
    }

    fn all_commits(&self) -> BTreeSet<Commit> {
        let diverged = self.diverged.iter().flatten();
        self.history().iter().chain(diverged).copied().collect()
    }

    fn write_root(&mut self, writer: u128, commits: Vec<Commit>) {
        let number = self.root.as_ref().map_or(0, |root| root.number) + 1;
        self.root = Some(Root {
            writer,
            number,
            commits,
        });
    }
}

#[derive(Clone, Default)]
struct Disk {
    commits: Vec<Commit>,
    writer: Option<u128>,
    uploaded: Option<Version>,
    /// The token and the number of the last renewal in this boot.
    renewal: Option<(String, u64)>,
    /// True after a reboot or a block copy, until the next claim.
    may_be_clone: bool,
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Phase {
    Starting,
    Running,
    /// The application has ended, and its commits have yet to reach the bucket.
    Stopping,
    Releasing,
    Ended,
}

struct Instance {
    ownership: Ownership,
    token: String,
    disk: Disk,
    phase: Phase,
    asks_for_handover: bool,
    request: Option<Request>,
    /// The lease that a conditional write expects.
    expected_lease: LeaseRecord,
    next_round_at: Duration,
    is_online: bool,
    is_paused: bool,
    /// The last time at which it was offline or paused, or had a request fail.
    disturbed_at: Duration,
    failed_at: Duration,
    /// True if the other one has written, renewed or asked since this one took the lease.
    has_rival: bool,
}

struct Simulation {
    seed: u64,
    draws: u64,
    time: Duration,
    bucket: Bucket,
    /// The states to which the bucket may go back, oldest first.
    snapshots: Vec<Bucket>,
    went_back_at: Option<Duration>,
    instances: Vec<Instance>,
    /// For each acknowledged commit, the one that preceded it in its database.
    acknowledged: Vec<Option<Commit>>,
    /// The commits of which the bucket had the only copy when it went back.
    lost_by_bucket: BTreeSet<Commit>,
    forced_stops: u32,
    /// The missing commits whose report an operator has acknowledged.
    excused: BTreeSet<Commit>,
    /// The number of starts that lacked a commit, and reported that.
    reported_starts: u32,
}

impl Simulation {
    fn new(seed: u64) -> Simulation {
        let mut simulation = Simulation {
            seed,
            draws: 0,
            time: TIMEOUT,
            bucket: Bucket::default(),
            snapshots: vec![Bucket::default()],
            went_back_at: None,
            instances: Vec::new(),
            acknowledged: Vec::new(),
            lost_by_bucket: BTreeSet::new(),
            forced_stops: 0,
            excused: BTreeSet::new(),
            reported_starts: 0,
        };
        for _ in 0..2 {
            let instance = simulation.new_instance(Disk::default());
            simulation.instances.push(instance);
        }
        simulation
    }

    /// Returns a simulation in which instance 0 runs its application, and instance 1 waits.
    fn with_owner_and_standby() -> Simulation {
        let mut simulation = Simulation::new(1);
        simulation.instances[1].is_paused = true;
        simulation.run(TIMEOUT);
        simulation.instances[1].is_paused = false;
        simulation.run(TIMEOUT);
        assert_eq!(simulation.phases(), [Phase::Running, Phase::Starting]);
        simulation
    }

    fn draw(&mut self, choices: u64) -> u64 {
        self.draws += 1;
        let input = [self.seed.to_le_bytes(), self.draws.to_le_bytes()].concat();
        // A CRC is linear, so a multiplication has to mix its bits.
        (checksum(&input).wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 32) % choices
    }

    fn new_instance(&mut self, disk: Disk) -> Instance {
        let token = format!("process {}", self.draw(u64::MAX));
        Instance {
            ownership: Ownership::new(token.clone(), token.clone(), TIMEOUT),
            token,
            disk,
            phase: Phase::Starting,
            asks_for_handover: false,
            request: None,
            expected_lease: LeaseRecord::default(),
            next_round_at: self.time,
            is_online: true,
            is_paused: false,
            disturbed_at: self.time,
            failed_at: Duration::ZERO,
            has_rival: false,
        }
    }

    fn phases(&self) -> [Phase; 2] {
        [self.instances[0].phase, self.instances[1].phase]
    }

    fn now(&self) -> Now {
        Now {
            monotonic: self.time,
            unix_ms: 0,
        }
    }

    fn run(&mut self, duration: Duration) {
        let end = self.time + duration;
        while self.time < end {
            self.time += TICK;
            let first = self.draw(2) as usize;
            for index in [first, 1 - first] {
                self.step(index);
            }
        }
    }

    fn step(&mut self, index: usize) {
        let instance = &mut self.instances[index];
        if instance.is_paused || !instance.is_online {
            instance.disturbed_at = self.time;
        }
        if instance.is_paused || instance.phase == Phase::Ended {
            return;
        }
        if instance.phase == Phase::Running {
            self.run_application(index);
        }

        let now = self.now();
        if let Some(request) = self.instances[index].request.take() {
            let reply = self.perform(index, request);
            let instance = &mut self.instances[index];
            instance.request = instance.ownership.advance(reply, now);
            if let Some(number) = instance.ownership.renewal_number() {
                instance.disk.renewal = Some((instance.token.clone(), number));
            }
            return;
        }
        if self.instances[index].is_online {
            self.run_service(index);
        }
        self.begin_round_if_due(index);
    }

    fn run_application(&mut self, index: usize) {
        if self.draw(10) == 0 {
            let commit = self.acknowledged.len() as Commit;
            let commits = &mut self.instances[index].disk.commits;
            self.acknowledged.push(commits.last().copied());
            commits.push(commit);
        }
        let state = self.instances[index].ownership.state();
        if matches!(state, LeaseState::Taken(_) | LeaseState::Requested(_)) {
            self.force_stop(index);
        }
    }

    fn force_stop(&mut self, index: usize) {
        let instance = &mut self.instances[index];
        assert!(instance.has_rival, "an instance was stopped without proof");
        instance.phase = Phase::Stopping;
        self.forced_stops += 1;
    }

    fn begin_round_if_due(&mut self, index: usize) {
        let now = self.now();
        let instance = &mut self.instances[index];
        if instance.request.is_some() || self.time < instance.next_round_at {
            return;
        }
        let local = match instance.disk.renewal.clone() {
            Some((token, number)) => LocalLease::Saved { token, number },
            None => LocalLease::Unknown,
        };
        let goal = match instance.ownership.renewal_delay() {
            Some(delay) if self.time < instance.next_round_at - POLL_INTERVAL + delay => return,
            Some(_) => Goal::Renew,
            None if instance.phase != Phase::Starting => return,
            None if instance.asks_for_handover => Goal::AskForHandover(local),
            None => Goal::Acquire(local),
        };
        instance.request = instance.ownership.begin(goal, now);
        instance.next_round_at = self.time + POLL_INTERVAL;
    }

    fn perform(&mut self, index: usize, request: Request) -> Reply {
        let loses_reply = self.draw(50) == 0 && self.seed > 1;
        let reply = match request {
            _ if !self.instances[index].is_online => Reply::Failed,
            Request::ReadLease => {
                self.instances[index].expected_lease = self.bucket.lease.clone();
                Reply::Lease(self.bucket.lease.clone())
            }
            Request::ReadRoot => self.read_root(index),
            Request::WriteLease(_) if self.instances[index].expected_lease != self.bucket.lease => {
                Reply::Conflict
            }
            Request::WriteLease(record) => {
                self.write_lease(index, record.clone());
                if loses_reply {
                    Reply::Failed
                } else {
                    self.instances[index].expected_lease = record;
                    Reply::Written
                }
            }
        };
        if matches!(reply, Reply::Failed) {
            self.instances[index].disturbed_at = self.time;
            if !self.instances[index].is_online {
                self.instances[index].failed_at = self.time;
            }
        }
        reply
    }

    fn read_root(&self, index: usize) -> Reply {
        let disk = &self.instances[index].disk;
        Reply::Root {
            root: self.bucket.root.as_ref().map(|root| RootSummary {
                writer: root.writer,
                number: root.number,
                version: Version(root.commits.len() as u64),
            }),
            uploaded: disk.writer.map(|writer| UploadRecord {
                writer,
                version: disk.uploaded,
            }),
        }
    }

    fn write_lease(&mut self, index: usize, record: LeaseRecord) {
        let previous = std::mem::replace(&mut self.bucket.lease, record.clone());
        if previous.token == record.token {
            // This is a renewal, a release, or a request for a handover.
            self.instances[1 - index].has_rival |= record.timeout_ms > 0;
            return;
        }
        let taker = &self.instances[index];
        let holder = &self.instances[1 - index];
        if previous.token != holder.token || previous.timeout_ms == 0 {
            return;
        }
        let has_failed = self.time - taker.failed_at < TIMEOUT;
        assert!(!has_failed, "an outage counted toward the timeout");
        let is_healthy =
            holder.phase == Phase::Running && self.time - holder.disturbed_at > TIMEOUT;
        let went_back = self
            .went_back_at
            .is_some_and(|at| self.time - at < 2 * TIMEOUT);
        assert!(!is_healthy || went_back, "a healthy owner lost its lease");
    }

    /// Performs a whole round without a fault, as a service does between its other steps.
    fn run_round(&mut self, index: usize, goal: Goal) {
        let now = self.now();
        let mut next = self.instances[index].ownership.begin(goal, now);
        while let Some(request) = next {
            let reply = self.perform(index, request);
            next = self.instances[index].ownership.advance(reply, now);
        }
    }

    fn run_service(&mut self, index: usize) {
        let instance = &self.instances[index];
        let holds_lease = *instance.ownership.state() == LeaseState::Held;
        match instance.phase {
            Phase::Starting if holds_lease => self.restore_and_claim(index),
            Phase::Running => {
                let is_fenced = !self.upload(index);
                let ownership = &self.instances[index].ownership;
                if is_fenced
                    || ownership.has_lost_writes()
                    || ownership.root_state() != RootState::Own
                {
                    self.reconnect(index);
                }
            }
            Phase::Stopping => {
                if self.upload(index) {
                    self.instances[index].ownership.reach(Milestone::Finished);
                } else {
                    self.keep_local_commits(index);
                }
                self.instances[index].phase = Phase::Releasing;
            }
            Phase::Releasing => {
                self.run_round(index, Goal::Release);
                self.instances[index].phase = Phase::Ended;
            }
            Phase::Starting | Phase::Ended => {}
        }
    }

    fn continues_history(&self, index: usize) -> bool {
        let commits = &self.instances[index].disk.commits;
        commits.starts_with(self.bucket.history())
    }

    /// Uploads new commits, under the condition of the root. Returns false if that is not met.
    fn upload(&mut self, index: usize) -> bool {
        let disk = &self.instances[index].disk;
        let version = Version(disk.commits.len() as u64);
        if disk.uploaded == Some(version) {
            return true;
        }
        let root_writer = self.bucket.root.as_ref().map(|root| root.writer);
        let Some(writer) = root_writer.filter(|writer| disk.writer == Some(*writer)) else {
            return false;
        };
        if !self.continues_history(index) {
            return false;
        }
        self.write_root(index, writer);
        true
    }

    fn write_root(&mut self, index: usize, writer: u128) {
        let disk = &mut self.instances[index].disk;
        disk.writer = Some(writer);
        disk.uploaded = Some(Version(disk.commits.len() as u64));
        self.bucket.write_root(writer, disk.commits.clone());
        self.instances[1 - index].has_rival = true;
        self.check_history();
    }

    fn claim(&mut self, index: usize) {
        let new_writer = u128::from(self.draw(u64::MAX));
        let disk = &mut self.instances[index].disk;
        let writer = match disk.writer {
            Some(writer) if !disk.may_be_clone => writer,
            _ => new_writer,
        };
        disk.may_be_clone = false;
        self.write_root(index, writer);
        self.run_round(index, Goal::ConfirmClaim);
    }

    /// Uploads a diverged history, unless the current one has all commits of the disk.
    fn keep_local_commits(&mut self, index: usize) {
        let commits = &self.instances[index].disk.commits;
        if !self.bucket.history().starts_with(commits) {
            self.bucket.diverged.push(commits.clone());
        }
    }

    fn restore_and_claim(&mut self, index: usize) {
        // A claim reads the lease again, because the instance may have been paused since.
        if self.bucket.lease.token != self.instances[index].token {
            return;
        }
        if !self.continues_history(index) {
            self.keep_local_commits(index);
            let disk = &mut self.instances[index].disk;
            disk.commits = self.bucket.history().to_vec();
            disk.writer = None;
        }
        self.claim(index);
        self.instances[index].phase = Phase::Running;
        self.instances[index].has_rival = false;
        self.instances[index].ownership.reach(Milestone::Started);
        self.check_start(index);
    }

    /// Returns the acknowledged commits that an instance lacks, and that no operator knows about.
    fn missing_commits(&self, index: usize) -> BTreeSet<Commit> {
        let mut missing = BTreeSet::from_iter(0..self.acknowledged.len() as Commit);
        for commit in self.instances[index]
            .disk
            .commits
            .iter()
            .chain(&self.excused)
        {
            missing.remove(commit);
        }
        missing
    }

    /// Fails if an instance starts without a commit, and does not report the possible loss.
    fn check_start(&mut self, index: usize) {
        // A bucket that goes back loses the report too.
        if self.went_back_at.is_none() && !self.missing_commits(index).is_empty() {
            let owners = self.instances[index].ownership.unfinished_owners();
            assert!(!owners.is_empty(), "a loss was not reported");
            self.reported_starts += 1;
        }
    }

    /// Ends the running instance in one of the ways in which a deployment does, and starts another.
    fn end_owner(&mut self) {
        let index = usize::from(self.phases()[1] == Phase::Running);
        assert_eq!(self.phases()[index], Phase::Running);
        if self.draw(2) == 0 {
            self.excused.extend(self.missing_commits(index));
            self.bucket.lease.unfinished.clear();
        }
        // An outage, or a full disk that pauses the capture, leaves commits out of the bucket.
        let is_cut_off = self.draw(2) == 0;
        self.instances[index].is_online = !is_cut_off;
        self.run(TIMEOUT / 4);

        let mut disk = self.instances[index].disk.clone();
        match self.draw(4) {
            // After a signal, the service waits for the end of the outage.
            0 => {
                self.instances[index].phase = Phase::Stopping;
                self.instances[index].is_online = true;
                self.run(TIMEOUT / 4);
                disk = self.instances[index].disk.clone();
            }
            // The service gives up its last upload, although it can reach the lease.
            1 => {
                self.instances[index].is_online = true;
                self.run_round(index, Goal::Release);
            }
            // A power loss takes the commits that were not uploaded, and ends the boot.
            2 => {
                disk = self.clone_of(index);
                disk.commits.truncate(self.bucket.history().len());
            }
            // The process is killed.
            _ => {}
        }
        let keeps_disk = self.draw(2) == 0;
        self.restart(index, if keeps_disk { disk } else { Disk::default() });
        self.instances[index].is_online = true;
        self.run(3 * TIMEOUT);
    }

    fn reconnect(&mut self, index: usize) {
        self.run_round(index, Goal::CheckRoot);
        let instance = &self.instances[index];
        let holds_lease = *instance.ownership.state() == LeaseState::Held
            && self.bucket.lease.token == instance.token;
        match (
            self.continues_history(index),
            instance.ownership.root_state(),
        ) {
            (false, RootState::Foreign | RootState::Unclaimed) => self.force_stop(index),
            _ if !holds_lease => {}
            (true, _) => self.claim(index),
            (false, RootState::Outdated) => {
                self.bucket.diverged.push(self.bucket.history().to_vec());
                self.claim(index);
            }
            (false, RootState::Own) => panic!("another instance has written with this one's id"),
        }
    }

    /// Fails if the current history has a commit that was made on top of another history.
    fn check_history(&self) {
        let mut previous = None;
        for commit in self.bucket.history() {
            assert_eq!(
                self.acknowledged[*commit as usize], previous,
                "histories were mixed"
            );
            previous = Some(*commit);
        }
    }

    fn go_back(&mut self, snapshot: usize) {
        self.snapshots.truncate(snapshot + 1);
        let before = std::mem::replace(&mut self.bucket, self.snapshots[snapshot].clone());
        let disks = self.instances.iter().map(|instance| &instance.disk.commits);
        let mut remaining = self.bucket.all_commits();
        remaining.extend(disks.flatten());
        self.lost_by_bucket
            .extend(before.all_commits().difference(&remaining));
        self.went_back_at = Some(self.time);
    }

    /// Ends the process of an instance at once, and starts another one on a disk.
    fn restart(&mut self, index: usize, disk: Disk) {
        let is_online = self.instances[index].is_online;
        self.instances[index] = self.new_instance(disk);
        self.instances[index].is_online = is_online;
    }

    /// Returns the disk as another boot or another device sees it.
    fn clone_of(&self, index: usize) -> Disk {
        Disk {
            renewal: None,
            may_be_clone: true,
            ..self.instances[index].disk.clone()
        }
    }

    fn inject_fault(&mut self) {
        let index = self.draw(2) as usize;
        let instance = &self.instances[index];
        let in_bucket = self.bucket.all_commits();
        let may_lose_disk = instance.phase != Phase::Running
            && instance
                .disk
                .commits
                .iter()
                .all(|commit| in_bucket.contains(commit));
        match self.draw(12) {
            0 | 1 => self.instances[index].is_online ^= true,
            2 => {
                for instance in &mut self.instances {
                    instance.is_online = false;
                }
            }
            3 => self.instances[index].is_paused ^= true,
            4 => self.restart(index, self.instances[index].disk.clone()),
            5 => self.restart(index, self.clone_of(index)),
            6 if may_lose_disk => self.restart(index, self.clone_of(1 - index)),
            7 if may_lose_disk => {
                self.restart(index, Disk::default());
                self.instances[index].asks_for_handover = self.draw(2) == 0;
            }
            8 => {
                let snapshot = self.draw(self.snapshots.len() as u64);
                self.go_back(snapshot as usize);
            }
            _ => {
                self.instances[index].is_online = true;
                self.instances[index].is_paused = false;
            }
        }
    }

    /// Ends all faults, lets each disk run once more, and checks that no commit is missing.
    fn finish(&mut self) {
        for instance in &mut self.instances {
            instance.is_online = true;
            instance.is_paused = false;
        }
        self.run(4 * TIMEOUT);
        let running = self
            .phases()
            .into_iter()
            .filter(|phase| *phase == Phase::Running);
        assert!(running.count() <= 1, "two applications keep running");

        for index in 0..2 {
            self.instances[1 - index].phase = Phase::Ended;
            self.restart(index, self.instances[index].disk.clone());
            self.run(3 * TIMEOUT);
            assert_eq!(self.instances[index].phase, Phase::Running);
            self.instances[index].phase = Phase::Stopping;
            self.run(TIMEOUT);
        }
        let mut accounted = self.bucket.all_commits();
        accounted.extend(&self.lost_by_bucket);
        assert_eq!(
            accounted.len(),
            self.acknowledged.len(),
            "commits are missing"
        );
    }
}

#[test]
fn random_faults_stop_no_instance_without_proof_and_lose_no_commit() {
    let forced_stops = each_seed("ownership", 200, |seed| {
        let mut simulation = Simulation::new(seed);
        for _ in 0..40 {
            simulation.snapshots.push(simulation.bucket.clone());
            simulation.inject_fault();
            let ticks = simulation.draw(200) as u32;
            simulation.run(TICK * ticks);
        }
        simulation.finish();
        simulation.forced_stops.into()
    });
    let is_replay = forced_stops.len() < 200;
    assert!(is_replay || forced_stops.iter().any(|stops| *stops > 0));
}

#[test]
fn the_next_instance_has_every_commit_or_reports_the_loss() {
    let reported_starts = each_seed("endings", 100, |seed| {
        let mut simulation = Simulation::new(seed);
        simulation.run(3 * TIMEOUT);
        for _ in 0..20 {
            simulation.end_owner();
        }
        simulation.reported_starts.into()
    });
    let is_replay = reported_starts.len() < 100;
    assert!(is_replay || reported_starts.iter().any(|starts| *starts > 0));
}

#[test]
fn an_orderly_stop_and_a_restart_on_the_same_disk_report_nothing() {
    let mut simulation = Simulation::with_owner_and_standby();
    simulation.restart(0, simulation.instances[0].disk.clone());
    simulation.run(TIMEOUT);
    simulation.instances[0].phase = Phase::Stopping;
    simulation.run(TIMEOUT / 2);

    assert_eq!(simulation.phases(), [Phase::Ended, Phase::Running]);
    assert!(simulation.bucket.lease.unfinished.is_empty());
}

#[test]
fn the_owner_keeps_its_lease_after_a_shared_outage_that_ends_in_either_order() {
    for first in 0..2 {
        let mut simulation = Simulation::with_owner_and_standby();
        simulation.instances[0].is_online = false;
        simulation.instances[1].is_online = false;
        simulation.run(5 * TIMEOUT);

        simulation.instances[first].is_online = true;
        simulation.run(TIMEOUT * 2 / 3);
        simulation.instances[1 - first].is_online = true;
        simulation.run(5 * TIMEOUT);

        assert_eq!(simulation.phases(), [Phase::Running, Phase::Starting]);
        assert!(simulation.bucket.diverged.is_empty());
    }
}

#[test]
fn the_owner_keeps_its_lease_after_a_shared_pause() {
    let mut simulation = Simulation::with_owner_and_standby();
    simulation.instances[0].is_paused = true;
    simulation.instances[1].is_paused = true;
    simulation.run(5 * TIMEOUT);

    simulation.instances[1].is_paused = false;
    simulation.run(TIMEOUT / 6);
    simulation.instances[0].is_paused = false;
    simulation.run(5 * TIMEOUT);

    assert_eq!(simulation.phases(), [Phase::Running, Phase::Starting]);
}

#[test]
fn the_owner_repairs_a_bucket_that_went_back_while_a_standby_waits() {
    let mut simulation = Simulation::with_owner_and_standby();

    simulation.go_back(0);
    simulation.run(5 * TIMEOUT);

    assert_eq!(simulation.phases(), [Phase::Running, Phase::Starting]);
    assert!(simulation.bucket.history().len() + 2 >= simulation.acknowledged.len());
}

#[test]
fn a_lease_of_the_predecessor_that_reappears_stops_no_application() {
    let mut simulation = Simulation::with_owner_and_standby();
    simulation.snapshots.push(simulation.bucket.clone());
    simulation.instances[0].phase = Phase::Ended;
    simulation.run(2 * TIMEOUT);
    simulation.restart(0, Disk::default());
    simulation.run(TIMEOUT);

    simulation.go_back(1);
    simulation.run(5 * TIMEOUT);

    assert_eq!(simulation.phases(), [Phase::Starting, Phase::Running]);
    assert_eq!(simulation.bucket.lease.token, simulation.instances[1].token);
}

#[test]
fn an_owner_that_was_cut_off_is_stopped_and_its_commits_are_reported() {
    let mut simulation = Simulation::with_owner_and_standby();
    simulation.instances[0].is_online = false;
    simulation.run(2 * TIMEOUT);

    simulation.instances[0].is_online = true;
    simulation.run(TIMEOUT);

    assert_eq!(simulation.phases(), [Phase::Ended, Phase::Running]);
    assert_eq!(simulation.forced_stops, 1);
    assert_eq!(simulation.bucket.diverged.len(), 1);
}

#[test]
fn only_the_last_saved_renewal_is_resumed_at_once() {
    let mut simulation = Simulation::with_owner_and_standby();
    let earlier_disk = simulation.instances[0].disk.clone();
    simulation.run(TIMEOUT);

    simulation.restart(1, earlier_disk);
    simulation.run(3 * TIMEOUT);
    assert_eq!(simulation.phases(), [Phase::Running, Phase::Starting]);

    simulation.restart(0, simulation.instances[0].disk.clone());
    simulation.run(POLL_INTERVAL);
    assert_eq!(simulation.phases(), [Phase::Running, Phase::Starting]);
}
