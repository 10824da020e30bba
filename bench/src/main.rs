//! Figures, each a ratio within one run: `make bench-full` runs everything and writes `results/`.
//!
//! ```text
//! maniac-bench sqlite   commits, bulk insert, reads: a store against stock SQLite in WAL mode
//! maniac-bench shapes   what applications do, from Python: speed and disk space against SQLite
//! maniac-bench speedtest1  SQLite's own benchmark, on a store and in WAL mode
//! maniac-bench follow   what following a plain file costs its application, against Litestream
//! maniac-bench store    many writers, branches, opening, mixed work
//! maniac-bench life     a million small commits, commits beside checkpoints, opening 1 MB to 10 GB
//! maniac-bench writers  many processes that write to one branch, against one plain file
//! maniac-bench capture  differences, merges and changesets
//! maniac-bench delay    from a commit in SQLite until DuckDB's answer shows it
//! maniac-bench backlog  a mirror that comes back to a million transactions
//! maniac-bench mappings   mapped tables against plain ones, and their evolution
//! maniac-bench monitoring  what scraping /metrics costs a busy mirror
//! maniac-bench sustained  a mirror that follows a writer which never rests
//! maniac-bench mixed    a client that commits and one that asks a mirror, by its kind
//! maniac-bench hattrick [orders]  clients that write and clients that ask, against other ways to have both
//! maniac-bench cluster  three nodes, against one and against etcd, and a leader that is killed
//! maniac-bench remote   a store that is copied to an S3 server, and restored from it
//! maniac-bench lazy     a store of ten gigabytes, opened while its pages are in the bucket
//! maniac-bench lake     files and queries of a lake under updates, with and without maintenance
//! maniac-bench lake_cost  what a lake costs as it ages, against the build in MANIAC_BASELINE
//! maniac-bench large_file the backup of a 2 GB file, against Litestream
//! maniac-bench tiers    bytes and requests to S3 of a tiered mirror's lake
//! maniac-bench scan     a table read and copied into DuckDB, against sqlite_scanner
//! maniac-bench analytics  queries of a mirror, against stock SQLite
//! maniac-bench schema   changes of the schema beside 10, 100 and 1,000 tables
//! maniac-bench branches  a branch's mirror over that of `main`, against a copy
//! maniac-bench updates  random updates of tables of 1, 10 and 50 million rows
//! maniac-bench keys     a mirror of a table with integer, text and composite keys, or a history
//! maniac-bench views    incremental materialized views, against recomputing them
//! maniac-bench pages    pages at rest, compressed and encrypted, against stock SQLite
//! maniac-bench sizes    what TPC-H and its branches take on disk
//! maniac-bench large [rows]  transactions of `rows` (3 million) rows, against initial loads
//! ```
//!
//! `MANIAC_BENCH_SCALE=10` runs a tenth of the work, to see that it runs.

mod analytics;
mod backlog;
mod branches;
mod capture;
mod cluster;
mod delay;
mod engine;
mod etcd;
mod figures;
mod hattrick;
mod keys;
mod lake;
mod large;
mod life;
mod litestream;
mod mappings;
mod mirrors;
mod mixed;
mod pages;
mod pg_ivm;
mod remote;
mod scan;
mod schema;
mod sizes;
mod sqlite;
mod store;
mod sustained;
mod tiers;
mod updates;
mod views;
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
        Some("shapes") => script("shapes.py"),
        Some("follow") => script("follow.py"),
        Some("migrations") => script("migrations.py"),
        Some("clones") => script("clones.py"),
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
        Some("life") => life::run(),
        Some("writers") => writers::run(),
        Some("capture") => capture::run(),
        Some("delay") => delay::run(),
        Some("backlog") => backlog::run(),
        Some("mappings") => mappings::run(),
        Some("sustained") => sustained::run(),
        Some("mixed") => mixed::run(),
        Some("hattrick") => rows(arguments.get(1)).and_then(hattrick::run),
        Some("lake") => lake::run(),
        Some("lake_cost") => script("lake_cost.py"),
        Some("large_file") => script("large_file.py"),
        Some("tiers") => tiers::run(),
        Some("remote") => remote::run(),
        Some("lazy") => remote::lazy(),
        Some("cluster") => cluster::run(),
        Some("scan") => scan::run(),
        Some("analytics") => analytics::run(),
        Some("branches") => branches::run(),
        Some("updates") => updates::run(),
        Some("keys") => keys::run(),
        Some("views") => views::run(),
        Some("pages") => pages::run(),
        Some("sizes") => sizes::run(),
        Some("schema") => schema::run(),
        Some("large") => rows(arguments.get(1)).and_then(large::run),
        _ => {
            let names = "sqlite|shapes|speedtest1|follow|large_file|store|life|writers|capture|delay|backlog|sustained|mixed|hattrick|remote|lazy|cluster|lake|lake_cost|tiers|scan|analytics|branches|mappings|updates|keys|views|schema|pages|sizes|large";
            Err(format!("usage: maniac-bench {names} [rows]").into())
        }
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
