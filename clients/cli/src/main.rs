//! The `maniac` command. Each subcommand calls the SQL functions of the SQLite extension.
//!
//! Start from [`args`], which defines the command line, and from [`context`], which opens a store
//! and runs statements on it. The subcommands that run once are in [`commands`]. The services are
//! in [`serve`], [`mod@run`] and [`publish`], and [`mirror`] runs DuckDB as a child process.
//!
//! Storage, merges and replication are left to the extension and the crates behind it.
//!
//! # Terms
//!
//! docs/concepts.md defines the manual's terms, such as followed file, capture, bucket, node and
//! lake. docs/guides/clones.md introduces clones and their origin. These types define the others:
//!
//! - [`Ownership`](database::ownership::Ownership): a prefix, its root, its owner, and a standby.
//! - [`Lease`](database::lease::Lease): a prefix's lease, and a handover.
//! - [`History`](database::histories::History): a current, a replaced and a diverged history.
//! - [`Staging`](database::staging::Staging): to stage a file or a store.
//! - [`Mirror`](mirror::Mirror): a served and a cached mirror.
//! - [`Stop`](stop::Stop): the cancellation token of a thread.

mod args;
mod commands;
mod config;
mod context;
mod database;
mod executable;
mod extensions;
mod failure;
mod help;
mod link;
mod mirror;
mod monitoring;
mod output;
mod publish;
mod results;
mod run;
mod serve;
mod signals;
mod stop;
#[cfg(test)]
mod tests;
mod time_argument;
mod times;
mod verify;

use std::io::Write;
use std::process::ExitCode;

use clap::{CommandFactory, Parser};

use crate::args::{Args, Command};
use crate::commands::{
    cluster, diff, erase, history, log, maintenance, merge, migrate, restore, sync, transfer,
};
use crate::context::Context;
use crate::database::rebuild;
use crate::failure::{Failure, FailureKind, Result};
use crate::output::Output;

fn main() -> ExitCode {
    let Args {
        json,
        keyfile,
        command,
    } = match Args::try_parse() {
        Ok(args) => args,
        // With `--json`, a usage error is printed as JSON too. Help and the version are not errors.
        Err(error)
            if error.use_stderr() && std::env::args_os().any(|argument| argument == "--json") =>
        {
            return Failure::new(FailureKind::Usage, error).report(true);
        }
        Err(error) => error.exit(),
    };
    let context = Context {
        output: Output { json },
        keyfile,
    };
    load_without_default_log();
    if let Err(failure) = signals::install() {
        return failure.report(json);
    }
    match run(&context, command) {
        Ok(code) => code,
        Err(failure) => failure.report(json),
    }
}

/// Loads the extension with its log turned off, unless the user has configured one. The command
/// reports errors itself, so the default log would repeat them, and would break the output of
/// `--json`. Child processes keep their default.
#[allow(
    unsafe_code,
    clippy::disallowed_methods,
    reason = "the command owns its process"
)]
fn load_without_default_log() {
    if ["MANIAC_LOG", "MANIAC_LOG_FILE"]
        .iter()
        .all(|name| std::env::var_os(name).is_none_or(|value| value.is_empty()))
    {
        // SAFETY: the process has one thread, and loading the extension starts none.
        unsafe {
            std::env::set_var("MANIAC_LOG", "off");
            // A subcommand that needs the extension loads it again, and reports the failure.
            let _ = sqlite_maniac::load();
            std::env::remove_var("MANIAC_LOG");
        }
    }
}

fn run(context: &Context, command: Command) -> Result<ExitCode> {
    // The application of `maniac run` has the same user, and must not read the key from here.
    if matches!(command, Command::Run(_) | Command::Inspect(_)) {
        run::application::protect_key();
    }
    let outcome = match command {
        Command::Run(args) => return run::run(context, &args).map(ExitCode::from),
        Command::Follow(args) => serve::follow(context, args),
        Command::Serve(args) => serve::serve(context, &args),
        Command::Import(args) => transfer::import(context, &args),
        Command::Export(args) => transfer::export(context, &args),
        Command::Backup(args) => transfer::backup(context, &args),
        Command::Histories(args) => transfer::histories(context, &args),
        Command::Restore(args) => restore::run(context, &args),
        Command::Sql(args) => history::sql(context, args),
        Command::Query(args) => mirror::query(context, &args),
        Command::Log(args) => log::run(context, &args),
        Command::Diff(args) => diff::diff(context, &args),
        Command::Show(args) => diff::show(context, &args),
        Command::Blame(args) => diff::blame(context, &args),
        Command::Branch(args) => history::branch(context, &args),
        Command::Tag(args) => history::tag(context, &args),
        Command::Merge(args) => merge::merge(context, &args),
        Command::Revert(args) => merge::revert(context, &args),
        Command::Reset(args) => merge::reset(context, &args),
        Command::Migrate(args) => migrate::run(context, &args),
        Command::Clone(args) => sync::clone(context, args),
        Command::Pull(args) => sync::pull(context, &args),
        Command::Push(args) => sync::push(context, args),
        Command::Sync(args) => sync::run(context, &args),
        Command::Publish(args) => publish::run(context, &args),
        Command::Status(args) => maintenance::status(context, &args),
        Command::Fsck(args) => maintenance::fsck(context, &args),
        Command::Inspect(args) => rebuild::inspect(context, &args.store),
        Command::Verify(args) => verify::run(context, &args),
        Command::Gc(args) => maintenance::gc(context, &args),
        Command::Erase(args) => erase::run(context, &args),
        Command::Cluster(command) => cluster::run(context, command),
        Command::Completions { shell } => {
            let mut script = Vec::new();
            clap_complete::generate(shell, &mut Args::command(), "maniac", &mut script);
            Ok(std::io::stdout().write_all(&script)?)
        }
    };
    outcome?;
    Ok(ExitCode::SUCCESS)
}
