//! Finds DuckDB's shell, and runs it as a child process.

use std::env;
use std::hash::{BuildHasher, RandomState};
use std::io::{self, BufRead, BufReader, Write};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread;
use std::time::{Duration, Instant};

use maniac_base::Kind;
use maniac_disk::os::prefer_for_oom_kill;
use maniac_disk::threads;
use sqlite_maniac::duckdb_extension;

use super::socket::{ANSWER_TIMEOUT, POLL_INTERVAL, Socket};
use super::sql::literal;
use crate::context::utf8;
use crate::failure::{Failure, Result, at_path};
use crate::signals;

/// After this time a closing process is killed, which loses no committed transaction.
const EXIT_TIMEOUT: Duration = Duration::from_secs(3);
const EXIT_POLL_INTERVAL: Duration = Duration::from_millis(2);

/// Returns the path of DuckDB's shell: the one that `MANIAC_DUCKDB` names, or else the bundled one
/// or one in `PATH`.
pub(crate) fn find_program() -> Result<PathBuf> {
    if let Some(path) = env::var_os("MANIAC_DUCKDB").filter(|path| !path.is_empty()) {
        if !Path::new(&path).is_file() {
            let problem = format!(
                "MANIAC_DUCKDB names {}, which is not a file",
                path.display()
            );
            return Err(missing_program(&problem));
        }
        return Ok(std::path::absolute(path)?);
    }

    let bundled = duckdb_extension()?.with_file_name("duckdb");
    let path = env::var_os("PATH").unwrap_or_default();
    let searched = env::split_paths(&path).filter(|directory| directory.is_absolute());
    for directory in [bundled].into_iter().chain(searched) {
        let program = directory.join("duckdb");
        if program.is_file() {
            return Ok(std::path::absolute(program)?);
        }
    }
    Err(missing_program("there is no `duckdb` in PATH"))
}

fn missing_program(problem: &str) -> Failure {
    let advice = "Install the wheel's extra `duckdb2`, run `pip install duckdb-cli==2.0.0`, or set MANIAC_DUCKDB to the shell";
    let message = format!("a mirror needs DuckDB 1.5 or newer, but {problem}. {advice}");
    Failure::new(Kind::Unavailable, message)
}

/// Returns the commands that create and open a database file with blocks of this size. The shell
/// has no option for that.
fn creation_script(path: &Path, block_bytes: u32) -> Result<String> {
    let path = utf8(path)?;
    // The shell's `.open` takes a string with backslash escapes, unlike SQL's literals.
    let escaped = path
        .replace('\\', r"\\")
        .replace('"', "\\\"")
        .replace('\n', r"\n");
    Ok(format!(
        "ATTACH {} AS created (BLOCK_SIZE {block_bytes});\n.open \"{escaped}\"\n",
        literal(path)
    ))
}

/// A shell that has loaded the extension. It exits at the end of its input, and so with its parent.
pub(crate) struct DuckDb {
    child: Child,
    program: PathBuf,
    pub socket: Socket,
}

impl DuckDb {
    /// Opens a database file. Without one, the database is in memory and never spills to disk.
    /// `block_bytes` applies if the file is new.
    pub(crate) fn start(
        database: Option<&Path>,
        block_bytes: Option<u32>,
        configure: impl FnOnce(&mut Command),
    ) -> Result<DuckDb> {
        let program = find_program()?;
        let (output, writer) = io::pipe()?;
        let mut command = Command::new(&program);
        // Allow the unsigned extension, exit on an error, print bare values, and skip the user's
        // startup file.
        command.args([
            "-unsigned",
            "-batch",
            "-bail",
            "-list",
            "-noheader",
            "-no-init",
        ]);
        let create = match (database, block_bytes) {
            (Some(path), Some(bytes)) if !path.exists() => creation_script(path, bytes)?,
            _ => {
                command.args(database);
                String::new()
            }
        };
        // Give it a process group of its own, so that it does not receive the terminal's signals.
        command
            .stdin(Stdio::piped())
            .stdout(writer.try_clone()?)
            .stderr(writer)
            .process_group(0);
        // The shell of DuckDB 2.0 would add a hint about that mode to the reason for its exit.
        command.env("DUCKDB_AGENT_MODE", "0");
        // The child may get another working directory, so it needs an absolute path.
        for variable in ["MANIAC_KEYFILE", "MANIAC_MASK_KEYFILE"] {
            if let Some(keyfile) = env::var_os(variable).filter(|path| !path.is_empty()) {
                command.env(variable, std::path::absolute(keyfile)?);
            }
        }
        configure(&mut command);

        // The hash of a new `RandomState` serves as a random name.
        let socket = Socket(format!(
            "maniac/duckdb/{:x}",
            RandomState::new().hash_one(())
        ));
        let mut duckdb = DuckDb {
            child: command.spawn().map_err(at_path(&program))?,
            program,
            socket,
        };
        // The command holds the writing end of the pipe, which must close when the shell exits.
        drop(command);
        // If memory runs out, the kernel should kill this child rather than the service.
        prefer_for_oom_kill(duckdb.child.id());

        // Load the extension, and let it listen on the socket.
        let no_spilling = if database.is_none() {
            "SET temp_directory = '';"
        } else {
            ""
        };
        let script = format!(
            "{create}LOAD {}; SET allow_unsigned_extensions = false; {no_spilling} CALL _maniac_command_socket({});\n",
            literal(utf8(&duckdb_extension()?)?),
            literal(&duckdb.socket.0),
        );
        if let Some(input) = &mut duckdb.child.stdin {
            // Ignore a failure: if the shell has exited, its output has the reason.
            let _ = input.write_all(script.as_bytes());
        }

        // DuckDB first replays its write-ahead log, so allow another second for each MiB of that.
        let wal = database.and_then(|path| path.with_added_extension("wal").metadata().ok());
        let timeout = ANSWER_TIMEOUT + Duration::from_secs(wal.map_or(0, |wal| wal.len() >> 20));
        duckdb.wait_until_listening(output, timeout)?;
        Ok(duckdb)
    }

    /// Waits until the shell prints the socket's name. Its later output goes to standard error.
    fn wait_until_listening(&self, output: io::PipeReader, timeout: Duration) -> Result {
        let (sender, lines) = mpsc::channel();
        let mut printed = String::new();
        threads::spawn("maniac-duckdb", move || {
            for line in BufReader::new(output)
                .split(b'\n')
                .map_while(io::Result::ok)
            {
                // The receiver is dropped once the shell is ready, after which each send fails.
                if let Err(mpsc::SendError(line)) =
                    sender.send(String::from_utf8_lossy(&line).into_owned())
                {
                    let _ = io::stderr().write_all((line + "\n").as_bytes());
                }
            }
        })?;
        let start = Instant::now();
        let mut problem = format!("is not ready after {} s", timeout.as_secs());
        while start.elapsed() < timeout {
            match lines.recv_timeout(POLL_INTERVAL) {
                // A warning leaves the escape sequence that ends its colour at the start of the
                // line, so compare only the end.
                Ok(line) if line.ends_with(&self.socket.0) => return Ok(()),
                Ok(line) => printed += &format!(" {line}"),
                Err(RecvTimeoutError::Timeout) => signals::check()?,
                Err(RecvTimeoutError::Disconnected) => {
                    problem = "has not started".into();
                    break;
                }
            }
        }
        let message = format!(
            "{}, which must be DuckDB 1.5 or newer, {problem}:{printed}",
            self.program.display()
        );
        Err(Failure::new(Kind::Unavailable, message.trim_end()))
    }

    fn extension_file(&self, name: &str) -> PathBuf {
        self.program
            .with_file_name(format!("{name}.duckdb_extension"))
    }

    /// Loads an extension if its file is beside DuckDB's shell.
    pub(crate) fn load_if_provided(&self, name: &str) -> Result {
        let file = self.extension_file(name);
        if !file.is_file() {
            return Ok(());
        }
        self.socket
            .execute(&format!("LOAD {}", literal(utf8(&file)?)))
    }

    /// Loads one of DuckDB's extensions from the shell's directory, or has DuckDB install it.
    pub(crate) fn load(&self, name: &str) -> Result {
        let file = self.extension_file(name);
        if file.is_file() {
            return self.load_if_provided(name);
        }
        let load = || self.socket.execute(&format!("LOAD {name}"));
        if load().is_ok() {
            return Ok(());
        }

        let with_advice = |cause: Failure| {
            let advice = format!(
                "run `INSTALL {name}` in DuckDB as this user, or provide {}",
                file.display()
            );
            let message = format!(
                "DuckDB lacks its extension {name}: {advice}. {}",
                cause.message
            );
            Failure::new(cause.kind, message)
        };
        self.socket
            .execute(&format!("INSTALL {name}"))
            .map_err(with_advice)?;
        load().map_err(with_advice)
    }

    /// Replaces a failure by the exit status, if the process has ended.
    pub(crate) fn explain(&mut self, failure: Failure) -> Failure {
        // A process whose socket has just closed may need a moment to exit.
        let Some(status) = self.wait(10 * POLL_INTERVAL) else {
            return failure;
        };
        Failure::new(
            Kind::Unavailable,
            format!("DuckDB has ended ({status}). If it lacked memory, set `memory_limit`"),
        )
    }

    /// Returns the exit status, or `None` if the process has not ended within the timeout.
    fn wait(&mut self, timeout: Duration) -> Option<ExitStatus> {
        let deadline = Instant::now() + timeout;
        while matches!(self.child.try_wait(), Ok(None)) && Instant::now() < deadline {
            thread::sleep(EXIT_POLL_INTERVAL);
        }
        self.child.try_wait().ok()?
    }
}

impl Drop for DuckDb {
    fn drop(&mut self) {
        // The shell exits at the end of its input.
        self.child.stdin = None;
        if self.wait(EXIT_TIMEOUT).is_none() && self.child.try_wait().is_ok() {
            // The program may be a launcher, with the shell as its child, so kill the whole group.
            let group = rustix::process::Pid::from_child(&self.child);
            let _ = rustix::process::kill_process_group(group, rustix::process::Signal::KILL);
            let _ = self.child.wait();
        }
    }
}
