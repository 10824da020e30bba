//! The tasks that keep a node's `Health` up to date until the node stops.
//!
//! A *default read* is one that does not ask the leader, but relies on this node's last
//! confirmation.

use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::task::{JoinHandle, spawn_blocking};
use tokio::time::{sleep, timeout};

use crate::admin::Admin;
use crate::fitness::FitnessCheck;
use crate::health::MAX_WRITER_LAG;
use crate::transport::Proposer;

const INTERVAL: Duration = Duration::from_secs(1);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Asks the leader for a version that a quorum confirms, and waits until that is visible here.
/// Default reads may then use the node until `read_bound` after the question.
pub(crate) async fn check_lag(proposer: Arc<Proposer>, read_bound: Duration) {
    let Proposer { store, health, .. } = &*proposer;
    loop {
        let asked_at = Instant::now();
        let current_until_ns = store.disk().monotonic_ns() + read_bound.as_nanos() as u64;
        let Ok(Ok(version)) = timeout(read_bound / 2, proposer.confirmed_head()).await else {
            sleep(POLL_INTERVAL).await;
            continue;
        };
        while store.head() < version {
            // While a lag is recorded, this node takes no write lease.
            if asked_at.elapsed() > MAX_WRITER_LAG || !health.report.lock().has_caught_up {
                health.record_lag(proposer.term(), version);
            }
            sleep(POLL_INTERVAL).await;
        }
        store.log().head().set_current_until(current_until_ns);

        // The cluster cannot tolerate the next failure before a new member votes, so a joining node
        // does not report itself as caught up.
        let is_joining = store.log().replica().is_joining();
        health.report.lock().has_caught_up = !is_joining;
        let interval = if is_joining { POLL_INTERVAL } else { INTERVAL };
        sleep(interval.saturating_sub(asked_at.elapsed())).await;
    }
}

/// Reports the node's [fitness](crate::fitness), and keeps an unfit node from leading while another
/// one can.
pub(crate) async fn check_fitness(admin: Arc<Admin>, check: Arc<FitnessCheck>) {
    let proposer = &admin.proposer;
    let mut last_corruption = None;
    let mut retest = BlockingTask::default();
    let mut resignation = BlockingTask::default();
    let mut led_at = None;
    loop {
        let corruption = proposer.store.corruption_marker().read();
        if corruption != last_corruption && corruption.is_some() {
            let store = proposer.store.clone();
            // The error may have been transient, or the files may have been repaired since, so
            // check the store again.
            drop(spawn_blocking(move || store.fsck().check()));
        }
        last_corruption = corruption;
        if check.is_retest_due() {
            let check = check.clone();
            retest.start_unless_running(move || check.retest());
        }

        let unfitness = check.unfitness();
        let is_fit = unfitness.is_none();
        report_fitness(proposer, unfitness);

        // If the fit nodes have had the time for two failovers, none of them can win.
        let grace_period = 2 * admin.config.failover_time();
        if proposer.leads() && proposer.proposals.has_quorum() {
            led_at = Some(Instant::now());
        }
        let has_led_recently = led_at.is_some_and(|at| at.elapsed() < grace_period);
        let is_last_resort = proposer.leader_silence() > grace_period && !has_led_recently;
        let may_stand = is_fit || is_last_resort || admin.is_only_voter();
        proposer.raft.runtime_config().elect(may_stand);
        if !is_fit && proposer.leads() {
            let admin = admin.clone();
            resignation.start_unless_running(move || admin.resign());
        }
        sleep(INTERVAL).await;
    }
}

fn report_fitness(proposer: &Proposer, unfitness: Option<String>) {
    let tls = proposer.peers.tls.as_deref();
    let certificate_expiry = tls.and_then(|tls| tls.current().expiry());
    let mut report = proposer.health.report.lock();
    match &unfitness {
        _ if unfitness == report.unfitness => {}
        Some(reason) => tracing::warn!(reason, "this node is unfit to lead"),
        None => tracing::info!("this node is fit again"),
    }
    report.unfitness = unfitness;
    report.certificate_expiry = certificate_expiry;
}

/// Work that a stalled disk may block, and that must not delay the checks.
#[derive(Default)]
struct BlockingTask(Option<JoinHandle<()>>);

impl BlockingTask {
    fn start_unless_running(&mut self, work: impl FnOnce() + Send + 'static) {
        if self.0.as_ref().is_none_or(JoinHandle::is_finished) {
            self.0 = Some(spawn_blocking(work));
        }
    }
}
