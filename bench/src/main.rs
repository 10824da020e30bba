//! Runs one benchmark, and prints its figures as Markdown. `bench/run.sh` lists the names, and each
//! module or script describes what it measures.
//!
//! `MANIAC_BENCH_SCALE=10` runs a tenth of the work, to see that it runs.

mod analytics;
mod cluster;
mod delay;
mod engine;
mod etcd;
mod figures;
mod hattrick;
mod keys;
mod pages;
mod scan;
mod sqlite;
mod store;
mod writers;

use std::error::Error;
use std::process::{Command, ExitCode, Stdio};

use maniac_sql_tests::Tools;
use maniac_sql_tests::tools::{python, workspace_root};

type Outcome<T> = Result<T, Box<dyn Error>>;

/// One commit, or put.
type Write = Box<dyn FnMut() -> Outcome<()>>;

/// Divides the amounts of work.
fn scale() -> u64 {
    std::env::var("MANIAC_BENCH_SCALE").ok().and_then(|scale| scale.parse().ok()).unwrap_or(1).max(1)
}

/// The number of rows that was given, if one was.
fn rows(argument: Option<&String>) -> Outcome<Option<u64>> {
    let rows = argument.map(|rows| rows.parse().map_err(|error| format!("{rows} is no number of rows: {error}")));
    Ok(rows.transpose()?)
}

/// Runs a Python script that prints its own report.
fn script(name: &str) -> Outcome<String> {
    script_in(python(), name)
}

fn script_in(python: std::path::PathBuf, name: &str) -> Outcome<String> {
    let (directory, extension) = (engine::scratch()?, Tools::find().dist.join("maniac"));
    let mut python = Command::new(python);
    python.arg(workspace_root().join("bench").join(name)).arg(extension).arg(directory.path()).stderr(Stdio::inherit());
    let output = python.output()?;
    if output.status.success() { Ok(String::from_utf8(output.stdout)?) } else { Err(format!("{name} failed").into()) }
}

fn main() -> ExitCode {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    if let Some((writer, rest)) = arguments.split_first().filter(|(first, _)| *first == "writer") {
        return match writers::worker(rest) {
            Ok(()) => ExitCode::SUCCESS,
            Err(error) => {
                eprintln!("maniac-bench {writer}: {error}");
                ExitCode::FAILURE
            }
        };
    }
    let which = arguments.first();
    let outcome = match which.map(String::as_str) {
        Some("sqlite") => sqlite::run(),
        Some("commits") => script("commits.py"),
        Some("shapes") => script("shapes.py"),
        Some("follow") => script("follow.py"),
        Some("migrations") => script("migrations.py"),
        Some("clones") => script("clones.py"),
        Some("branches") => script("branches.py"),
        Some("undo") => script("undo.py"),
        Some("memory") => script("memory.py"),
        Some("monitoring") => script("monitoring.py"),
        Some("events") => script("events.py"),
        Some("routing") => script("routing.py"),
        Some("tenants") => script("tenants.py"),
        Some("iceberg") => script_in(workspace_root().join(".venv/bin/python"), "iceberg.py"),
        Some("dashboard_views") => script_in(workspace_root().join(".venv/bin/python"), "dashboard_views.py"),
        Some("tpc_views") => script_in(workspace_root().join(".venv/bin/python"), "tpc_views.py"),
        Some("wide_tables") => script_in(workspace_root().join(".venv/bin/python"), "wide_tables.py"),
        Some("speedtest1") => script("speedtest1.py"),
        Some("store") => store::run(),
        Some("writers") => writers::run(),
        Some("delay") => delay::run(),
        Some("hattrick") => rows(arguments.get(1)).and_then(hattrick::run),
        Some("lake_cost") => script("lake_cost.py"),
        Some("lake_bucket") => script("lake_bucket.py"),
        Some("query") => script("query.py"),
        Some("regions") => script("regions.py"),
        Some("pipeline") => script("pipeline.py"),
        Some("large_file") => script("large_file.py"),
        Some("cluster") => cluster::run(),
        Some("scan") => scan::run(),
        Some("analytics") => analytics::run(),
        Some("keys") => keys::run(),
        Some("pages") => pages::run(),
        _ => Err("usage: maniac-bench NAME, where NAME is one of those in bench/run.sh".into()),
    };
    match outcome {
        Ok(report) => {
            print!("{report}");
            ExitCode::SUCCESS
        }
        Err(error) => {
            eprintln!("maniac-bench: {error}");
            ExitCode::FAILURE
        }
    }
}
