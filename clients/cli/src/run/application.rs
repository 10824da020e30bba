//! The child process of `maniac run`.

use std::env;
use std::ffi::OsString;
use std::io::{self, IsTerminal};
use std::os::unix::fs::MetadataExt;
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::path::Path;
use std::process::{self, Child, Command, ExitStatus, Stdio};
use std::sync::mpsc::{self, Receiver};
use std::time::{Duration, Instant};

use maniac_base::Kind;
use maniac_disk::os::end_with_parent;
use rustix::process::{
    Pid, Signal, WaitOptions, kill_process, kill_process_group, test_kill_process_group, wait,
};
use signal_hook::consts::{SIGCHLD, SIGHUP, SIGINT, SIGQUIT, SIGTERM, SIGUSR1, SIGUSR2, SIGWINCH};

use crate::executable::own_program;
use crate::failure::{Failure, Result, at_path};
use crate::signals;
use crate::stop::Stop;

/// The signals that this process handles. All but SIGCHLD are forwarded to the application.
const SIGNALS: [i32; 8] = [
    SIGCHLD, SIGHUP, SIGINT, SIGQUIT, SIGTERM, SIGUSR1, SIGUSR2, SIGWINCH,
];
/// The longest wait for a signal. The end of a child is a signal too, so it is noticed at once.
const SIGNAL_TIMEOUT: Duration = Duration::from_millis(500);
/// The interval at which the processes that the application has left are looked for.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The time between SIGTERM and SIGKILL for the application and the processes that it leaves.
const STOP_TIMEOUT: Duration = Duration::from_secs(30);

/// A child that receives this process's signals, and is killed if the thread that started it ends.
pub(crate) struct Application {
    child: Child,
    signals: Receiver<i32>,
    _watchdog: Option<Watchdog>,
}

/// A shell that kills the application if this process dies. The kernel's own signal reaches neither
/// the rest of the process group nor a child that has changed its user.
struct Watchdog(Child);

impl Watchdog {
    /// Returns `None` without a shell. Such a container ends all its processes together anyway.
    fn start(application: &Child) -> Option<Watchdog> {
        // `read` returns when this process dies, because that closes the shell's input.
        let script = format!("read _; kill -9 -{0} || kill -9 {0}", application.id());
        let mut shell = Command::new("/bin/sh");
        shell
            .args(["-c", &script])
            .env_clear()
            .process_group(0)
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            .stderr(Stdio::null());
        shell.spawn().ok().map(Watchdog)
    }
}

impl Drop for Watchdog {
    fn drop(&mut self) {
        // Ignore a failure, which means that the shell has ended.
        if self.0.kill().is_ok() {
            let _ = self.0.wait();
        }
    }
}

/// Keeps other processes of the same user from reading `MANIAC_KEY` in this process's environment
/// or memory. That also prevents core dumps, so it is done only if the variable is set.
pub(crate) fn protect_key() {
    #[cfg(target_os = "linux")]
    if env::var_os("MANIAC_KEY").is_some() {
        use rustix::process::{DumpableBehavior, set_dumpable_behavior};
        // A sandbox may refuse the call, which must not keep the application from starting.
        let _ = set_dumpable_behavior(DumpableBehavior::NotDumpable);
    }
}

/// Fails if the application could not be started.
pub(crate) fn check_program(program: &Path) -> Result {
    let is_executable = |path: &Path| {
        path.metadata()
            .is_ok_and(|file| file.is_file() && file.mode() & 0o111 != 0)
    };
    let exists = if program.components().count() == 1 {
        // A bare name is looked up in PATH. Without that variable, assume that it exists.
        env::var_os("PATH").is_none_or(|directories| {
            env::split_paths(&directories).any(|path| is_executable(&path.join(program)))
        })
    } else {
        is_executable(program)
    };
    if !exists {
        let message = format!(
            "{} is not an executable program: check its path and its mode",
            program.display()
        );
        return Err(Failure::new(Kind::NotFound, message));
    }
    Ok(())
}

impl Application {
    /// Starts a command without the `hidden` variables of the environment.
    pub(crate) fn start(words: &[OsString], hidden: &[&str]) -> Result<Application> {
        let (sender, signals) = mpsc::channel();
        signals::handle(&SIGNALS, move |number| {
            let is_second_signal =
                [SIGINT, SIGTERM].contains(&number) && signals::record_termination();
            // The send fails after the application's end. Only a second signal then has an effect,
            // which is to give up the last upload.
            if sender.send(number).is_err() && is_second_signal {
                Stop::current().request();
            }
        })?;
        // A signal that has arrived before the handler was replaced cancels the start.
        signals::check()?;

        let mut command = Command::new(&words[0]);
        for name in hidden {
            command.env_remove(name);
        }
        // Only the foreground process group may read from a terminal, so an application that has
        // one stays in this process's group.
        if !io::stdin().is_terminal() {
            command.process_group(0);
        }
        let child = end_with_parent(command.args(&words[1..]))
            .spawn()
            .map_err(at_path(words[0].as_ref()))?;
        // The end of process 1 ends its whole container, so it needs no watchdog.
        let watchdog = if process::id() == 1 {
            None
        } else {
            Watchdog::start(&child)
        };
        Ok(Application {
            child,
            signals,
            _watchdog: watchdog,
        })
    }

    /// Forwards signals for a moment. Returns true if the application has exited.
    pub(crate) fn poll(&mut self) -> Result<bool> {
        let has_exited = self.child.try_wait()?.is_some();
        if !has_exited {
            self.forward_signal();
        }
        Ok(has_exited)
    }

    /// Waits for one signal, up to a timeout, and passes it on to the application.
    fn forward_signal(&self) {
        if let Ok(number) = self.signals.recv_timeout(SIGNAL_TIMEOUT)
            && number != SIGCHLD
            && let Some(signal) = Signal::from_named_raw(number)
        {
            // Ignore a failure, which occurs only for a child that has become another user.
            let _ = kill_process(Pid::from_child(&self.child), signal);
        }
    }

    /// Ends the application and its process group, so that nothing commits after the last upload.
    /// Returns its exit code.
    pub(crate) fn stop(mut self) -> Result<u8> {
        let id = Pid::from_child(&self.child);
        let start = Instant::now();
        if self.child.try_wait()?.is_none() {
            kill_process(id, Signal::TERM).map_err(io::Error::from)?;
        }
        // `poll` waits for a signal, so this loop does not spin.
        while !self.poll()? && start.elapsed() < STOP_TIMEOUT {}
        // This has no effect if the application has exited in time.
        self.child.kill()?;
        let status = self.child.wait()?;

        // End the processes that the application has left in its group. A shell exits at once, and
        // leaves the server that it has started, so they get the rest of the same timeout.
        if kill_process_group(id, Signal::TERM).is_ok() {
            // The test sends no signal, and succeeds while the group has a member.
            while test_kill_process_group(id).is_ok() && start.elapsed() < STOP_TIMEOUT {
                std::thread::sleep(POLL_INTERVAL);
            }
            // This fails if the group has ended.
            let _ = kill_process_group(id, Signal::KILL);
        }
        Ok(exit_code(status))
    }
}

/// As process 1 of a container, runs this command again as a child, reaps all orphans, and returns
/// its exit code. The command itself cannot reap them, because its threads wait for their own
/// children. Returns `None` in any other process.
pub(crate) fn run_as_init() -> Result<Option<u8>> {
    if process::id() != 1 {
        return Ok(None);
    }
    let words: Vec<_> = [own_program()]
        .into_iter()
        .chain(env::args_os().skip(1))
        .collect();
    // The child is this command itself, so no variable is hidden from it.
    let command = Application::start(&words, &[])?;
    loop {
        match wait(WaitOptions::NOHANG).map_err(io::Error::from)? {
            Some((id, status)) if id == Pid::from_child(&command.child) => {
                return Ok(Some(exit_code(ExitStatus::from_raw(status.as_raw()))));
            }
            // An orphan has been reaped, and more may be waiting.
            Some(_) => (),
            None => command.forward_signal(),
        }
    }
}

/// Returns the code that a shell would.
fn exit_code(status: ExitStatus) -> u8 {
    // A shell reports a death by a signal as this number plus the signal's.
    const SIGNAL_BASE: i32 = 128;
    match status.code() {
        Some(code) => code as u8,
        None => (SIGNAL_BASE + status.signal().unwrap_or_default()) as u8,
    }
}
