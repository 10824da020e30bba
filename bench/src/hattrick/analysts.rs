//! The analytical clients: a process of `analysts.py` that reads one command per line.

use std::io::{BufRead, BufReader, Write};
use std::path::Path;
use std::process::{Child, ChildStdin, ChildStdout, Command, Stdio};
use std::time::Duration;

use maniac_sql_tests::python::WITH_DUCKLAKE;
use maniac_sql_tests::tools::{python, workspace_root};
use rustix::process::{Pid, Signal, kill_process};

use super::data::WRITERS;
use crate::Outcome;

pub struct Analysts {
    process: Child,
    commands: ChildStdin,
    lines: BufReader<ChildStdout>,
}

/// A query's answer.
pub struct Answer {
    /// When the query began, in nanoseconds since 1970.
    pub start: u64,
    /// When it came, since the clients began.
    pub after: Duration,
    /// The last transaction of each writer that it shows.
    pub seen: Vec<u64>,
    /// Which of the queries it was.
    pub query: usize,
    /// With `|` between their values.
    pub rows: Vec<String>,
}

impl Analysts {
    /// `engine` is `sqlite` or `duckdb`.
    pub fn start(engine: &str, directory: &Path, file: &str) -> Outcome<Self> {
        let mut process = Command::new(python())
            .arg(workspace_root().join("bench/src/hattrick/analysts.py"))
            .args([engine, file])
            .env("PYTHONPATH", workspace_root().join(".venv/hosts").join(WITH_DUCKLAKE))
            .current_dir(directory)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()?;
        let commands = process.stdin.take().ok_or("no standard input")?;
        let lines = BufReader::new(process.stdout.take().ok_or("no standard output")?);
        Ok(Self { process, commands, lines })
    }

    pub fn tell(&mut self, command: &str) -> Outcome<()> {
        writeln!(self.commands, "{}", command.replace('\n', " "))?;
        Ok(())
    }

    /// What a command prints.
    pub fn ask(&mut self, command: &str) -> Outcome<Vec<String>> {
        self.tell(command)?;
        let mut lines = Vec::new();
        loop {
            let mut line = String::new();
            if self.lines.read_line(&mut line)? == 0 {
                return Err(format!("the clients that ask ended: {command}").into());
            }
            match line.trim_end() {
                "done" => return Ok(lines),
                line => lines.push(line.to_string()),
            }
        }
    }

    /// Lets so many clients ask without pause.
    pub fn work(&mut self, clients: usize, time: Duration) -> Outcome<Vec<Answer>> {
        let answer = |line: &String| -> Outcome<Answer> {
            let fields: Vec<&str> = line.split('\t').collect();
            let [start, after, query, first, ..] = fields[..] else {
                return Err(format!("a short line: {line}").into());
            };
            Ok(Answer {
                start: start.parse()?,
                after: Duration::from_nanos(after.parse()?),
                seen: first.split('|').take(WRITERS).map(str::parse).collect::<Result<_, _>>()?,
                query: query.parse()?,
                rows: fields[3..].iter().map(|row| row.to_string()).collect(),
            })
        };
        self.ask(&format!("ask {clients} {}", time.as_millis()))?.iter().map(answer).collect()
    }

    /// Stops the process or lets it continue, so that what a system does in the background falls
    /// into its own turns.
    pub fn set_stopped(&self, stopped: bool) -> Outcome<()> {
        Ok(kill_process(Pid::from_child(&self.process), if stopped { Signal::STOP } else { Signal::CONT })?)
    }
}

impl Drop for Analysts {
    /// One that is stopped would never see the end of its input.
    fn drop(&mut self) {
        _ = self.process.kill();
        _ = self.process.wait();
    }
}
