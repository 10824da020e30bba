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

/// Returns the path of DuckDB's shell.
pub(crate) fn find_program() -> Result<PathBuf> {
    let (candidates, problem) = match env::var_os("MANIAC_DUCKDB").filter(|path| !path.is_empty()) {
        Some(path) => (
            vec![PathBuf::from(&path)],
            format!(
                "MANIAC_DUCKDB names {}, which is not a file",
                path.display()
            ),
        ),
        None => {
            let bundled = duckdb_extension()?.with_file_name("duckdb");
            let path = env::var_os("PATH").unwrap_or_default();
            let directories = [bundled]
                .into_iter()
                .chain(env::split_paths(&path).filter(|path| path.is_absolute()));
            (
                directories
                    .map(|directory| directory.join("duckdb"))
                    .collect(),
                "there is no `duckdb` in PATH".into(),
            )
        }
    };
    let program = candidates.into_iter().find(|path| path.is_file()).ok_or_else(|| {
        let advice =
            "Install the wheel's extra `duckdb`, run `pip install duckdb-cli`, or set MANIAC_DUCKDB to the shell";
        Failure::new(Kind::Unavailable, format!("a mirror needs DuckDB 1.5 or newer, but {problem}. {advice}"))
    })?;
    Ok(std::path::absolute(program)?)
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
        command.args([
            "-unsigned",
            "-batch",
            "-bail",
            "-list",
            "-noheader",
            "-no-init",
        ]);
        let create = match database.filter(|path| !path.exists()).zip(block_bytes) {
            // The shell has no option for the size of blocks.
            Some((path, bytes)) => {
                let escaped = utf8(path)?
                    .replace('\\', r"\\")
                    .replace('"', "\\\"")
                    .replace('\n', r"\n");
                format!(
                    "ATTACH {} AS created (BLOCK_SIZE {bytes});\n.open \"{escaped}\"\n",
                    literal(utf8(path)?)
                )
            }
            None => {
                command.args(database);
                String::new()
            }
        };
        // In a group of its own, it does not receive the terminal's signals.
        command
            .stdin(Stdio::piped())
            .stdout(writer.try_clone()?)
            .stderr(writer)
            .process_group(0);
        if let Some(keyfile) = env::var_os("MANIAC_KEYFILE").filter(|path| !path.is_empty()) {
            command.env("MANIAC_KEYFILE", std::path::absolute(keyfile)?);
        }
        configure(&mut command);
        let socket = Socket(format!(
            "maniac/duckdb/{:x}",
            RandomState::new().hash_one(())
        ));
        let mut duckdb = DuckDb {
            child: command.spawn().map_err(at_path(&program))?,
            program,
            socket,
        };
        drop(command);
        prefer_for_oom_kill(duckdb.child.id());
        let script = format!(
            "{create}LOAD {}; SET allow_unsigned_extensions = false; {} CALL _maniac_command_socket({});\n",
            literal(utf8(&duckdb_extension()?)?),
            if database.is_none() {
                "SET temp_directory = '';"
            } else {
                ""
            },
            literal(&duckdb.socket.0),
        );
        // If the shell has exited, its output has the reason.
        let _ = duckdb
            .child
            .stdin
            .as_mut()
            .map(|input| input.write_all(script.as_bytes()));
        // DuckDB first replays its write-ahead log, for which each MiB adds a second.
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
                // line.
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
        load()
            .or_else(|_| {
                self.socket
                    .execute(&format!("INSTALL {name}"))
                    .and_then(|()| load())
            })
            .map_err(|cause| {
                let advice = format!(
                    "run `INSTALL {name}` in DuckDB as this user, or provide {}",
                    file.display()
                );
                Failure::new(
                    cause.kind,
                    format!(
                        "DuckDB lacks its extension {name}: {advice}. {}",
                        cause.message
                    ),
                )
            })
    }

    /// Replaces a failure by the exit status, if the process has ended.
    pub(crate) fn explain(&mut self, failure: Failure) -> Failure {
        let Some(status) = self.wait(10 * POLL_INTERVAL) else {
            return failure;
        };
        Failure::new(
            Kind::Unavailable,
            format!("DuckDB has ended ({status}). If it lacked memory, set `memory_limit`"),
        )
    }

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
        self.child.stdin = None;
        if self.wait(EXIT_TIMEOUT).is_none() && self.child.try_wait().is_ok() {
            // The program may be a launcher, with the shell as its child.
            let group = rustix::process::Pid::from_child(&self.child);
            let _ = rustix::process::kill_process_group(group, rustix::process::Signal::KILL);
            let _ = self.child.wait();
        }
    }
}
