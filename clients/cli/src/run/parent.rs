//! Supervises the application, and keeps a worker running beside it.
//!
//! The parent holds the leases, and stops its application for a handover.

use std::sync::Arc;
use std::sync::mpsc::Sender;
use std::time::{Duration, Instant};

use maniac_base::{Backoff, Kind};

use super::application::{Application, check_program};
use super::assignment::Assignment;
use super::leases::Leases;
use super::ports::{DashboardProxy, check_ports};
use super::worker_process::{Suspicion, WorkerEvent, WorkerProcess};
use crate::args::Run;
use crate::config::Config;
use crate::context::{Context, Session};
use crate::database::lease::LeaseAction;
use crate::failure::{Failure, Result};
use crate::link::ToWorker;
use crate::output::service_log::{ProblemLog, log};
use crate::signals;

const STOP_INTERVAL: Duration = Duration::from_millis(50);
/// The delay between two workers.
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(250), MAX_RESTART_DELAY);
const MAX_RESTART_DELAY: Duration = Duration::from_secs(30);
/// Before the application's start, and after its end, this many deaths of a worker are a failure.
const MAX_DEATHS: u32 = 3;
/// Signals are not forwarded while the worker checks whether a handover is safe.
const HANDOVER_TIMEOUT: Duration = Duration::from_secs(5);
/// An application that fails within this time has crashed at its start.
const STARTUP_TIME: Duration = Duration::from_secs(60);

pub(crate) fn run(context: &Context, args: &Run) -> Result<u8> {
    let assignment = Assignment::first(args)?;
    let leases = Arc::new(Leases::new(context));
    let dashboard = DashboardProxy::default();
    let parent = Parent {
        context,
        assignment,
        leases: leases.clone(),
        dashboard,
        worker: None,
    };
    // This consumes the parent, so that the worker and the ports are closed before a successor can
    // have the leases.
    let code = parent.run(args);
    leases.release();
    code
}

/// What the parent waits for in [`Parent::drive`].
#[derive(Clone, Copy, PartialEq)]
enum Goal {
    /// The databases are ready for the application.
    Prepared,
    /// The worker has uploaded the last commits, and exits.
    Stopped {
        /// True if a signal has ended the application, and so no successor or restart is waiting.
        is_signalled: bool,
    },
}

/// The reason for which the application ends.
enum Ending {
    Exit,
    Handover,
}

struct Parent<'a> {
    context: &'a Context,
    assignment: Assignment,
    leases: Arc<Leases>,
    dashboard: DashboardProxy,
    worker: Option<WorkerProcess>,
}

impl Parent<'_> {
    fn run(mut self, args: &Run) -> Result<u8> {
        let session = Session::without_key()?;
        let config = self.assignment.config(args)?;
        check_program(args.command[0].as_ref())?;
        match self.dashboard.listen(self.context, &config) {
            // The previous owner may have the port until it releases the lease, so try again below.
            Err(failure) if failure.is(Kind::Exists) => {}
            listening => listening?,
        }

        // Prepare the databases, and start the application.
        let started = self
            .drive(Goal::Prepared)?
            .ok_or_else(|| Failure::new(Kind::Internal, "the worker has ended early"))?;
        self.dashboard.listen(self.context, &config)?;
        check_ports(&config)?;
        let mut application = Application::start(&args.command, hidden_variables(&config))?;
        self.assignment.has_started = true;
        // The preparation is over, so a later worker inspects the stores only if a corrupt one
        // may have ended its predecessor.
        self.assignment.checks_stores = false;
        // If the worker has died, the next one learns of the start from its assignment.
        let _ = started.send(());

        // Stop the application and then the worker, even after a failure. The worker's failure is
        // reported first.
        let started_at = Instant::now();
        let watched = self.watch(&session, &mut application);
        let has_exited = matches!(watched, Ok(Ending::Exit));
        let is_signalled = has_exited && signals::is_terminating();
        let is_early_exit = has_exited && !is_signalled && started_at.elapsed() < STARTUP_TIME;
        let code = application.stop();
        if is_early_exit && code != Ok(0) {
            self.leases.record(LeaseAction::Crashed)?;
        }
        // Only the worker can say that a database has finished, and only from now on.
        self.leases.record(LeaseAction::Started)?;
        self.drive(Goal::Stopped { is_signalled })?;
        watched?;
        code
    }

    /// Runs workers until one has finished, or has prepared the databases and awaits the start. In
    /// the second case, it returns the sender that tells the worker of the application's start.
    fn drive(&mut self, goal: Goal) -> Result<Option<Sender<()>>> {
        let mut deaths = 0;
        let mut is_stopping = false;
        loop {
            let worker = self.worker()?;
            let is_interrupted = signals::check().is_err();
            if goal != Goal::Prepared && is_interrupted {
                let message = "a second signal has ended the last upload, so keep this disk";
                return Err(Failure::new(Kind::Interrupted, message));
            }
            // Each worker is asked to stop once: at the end, or if a signal arrives before the
            // start.
            if !is_stopping && (goal != Goal::Prepared || is_interrupted) {
                let is_signalled = goal == Goal::Stopped { is_signalled: true };
                worker.link.notify(ToWorker::Stop { is_signalled });
                is_stopping = true;
            }
            match worker.event(STOP_INTERVAL) {
                Some(WorkerEvent::Prepared {
                    is_offline,
                    started,
                }) => {
                    self.assignment.is_offline = is_offline;
                    return Ok(Some(started));
                }
                Some(WorkerEvent::Finished(outcome)) => {
                    outcome?;
                    return Ok(None);
                }
                Some(WorkerEvent::Died { failure, suspicion }) => {
                    deaths += 1;
                    if deaths == MAX_DEATHS {
                        return Err(failure);
                    }
                    self.discard_worker(&failure, suspicion);
                    is_stopping = false;
                }
                None => {}
            }
        }
    }

    /// Returns when the application has exited, or shall stop for a handover. Fails if another
    /// instance has taken over.
    fn watch(&mut self, session: &Session, application: &mut Application) -> Result<Ending> {
        let mut refusals = ProblemLog::new(self.context, "handover".into());
        let mut start_at = Instant::now();
        let mut backoff = BACKOFF;
        while !application.poll()? {
            // Restart a worker that has ended, with a growing delay unless it has run for long.
            if start_at <= Instant::now() && !self.poll_worker() {
                if start_at.elapsed() > MAX_RESTART_DELAY {
                    backoff = BACKOFF;
                }
                start_at = Instant::now() + backoff.next_delay();
            }

            let Some((url, by)) = self.leases.requested_handover(session)? else {
                continue;
            };
            // Only a worker can confirm that the uploads work, so the handover waits for one.
            let Some(worker) = &self.worker else {
                continue;
            };
            match worker.link.call(ToWorker::CheckHandover, HANDOVER_TIMEOUT) {
                Ok(()) => {
                    let message = format!("stopping the application for a handover to {by}");
                    log(self.context, "info", &url, &message);
                    return Ok(Ending::Handover);
                }
                Err(Failure { message, .. }) => {
                    refusals.set(vec![format!(
                        "{by} must wait, because it would miss commits: {message}"
                    )]);
                }
            }
        }
        Ok(Ending::Exit)
    }

    /// Returns false if the worker has ended, or cannot be started.
    fn poll_worker(&mut self) -> bool {
        match self.worker().map(|worker| worker.event(Duration::ZERO)) {
            Ok(None | Some(WorkerEvent::Prepared { .. })) => {}
            Ok(Some(WorkerEvent::Died { failure, suspicion })) => {
                self.discard_worker(&failure, suspicion)
            }
            Ok(Some(WorkerEvent::Finished(Err(failure)))) | Err(failure) => {
                self.discard_worker(&failure, Suspicion::None)
            }
            Ok(Some(WorkerEvent::Finished(Ok(())))) => self.worker = None,
        }
        self.worker.is_some()
    }

    /// Returns the worker, which is started if there is none.
    fn worker(&mut self) -> Result<&mut WorkerProcess> {
        let worker = match self.worker.take() {
            Some(worker) => worker,
            None => {
                let worker = WorkerProcess::start(self.assignment.clone(), self.leases.clone())?;
                self.dashboard.forward_to(worker.link.clone());
                worker
            }
        };
        Ok(self.worker.insert(worker))
    }

    /// Logs a worker's failure, and drops it.
    fn discard_worker(&mut self, failure: &Failure, suspicion: Suspicion) {
        let message = format!("{}; restarting the worker", failure.message);
        log(self.context, "error", "process", &message);
        self.worker = None;
        self.assignment.checks_stores = suspicion == Suspicion::CorruptStore;
    }
}

/// Returns the variables to hide from the application. It needs the key only if it opens a store.
fn hidden_variables(config: &Config) -> &'static [&'static str] {
    let is_plain =
        !config.database.is_empty() && config.database.iter().all(|service| service.file.is_some());
    if is_plain {
        &["MANIAC_KEY", "MANIAC_KEYFILE"]
    } else {
        &[]
    }
}
