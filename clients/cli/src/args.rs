//! The command line. The doc comments are its help text.

use std::ffi::OsString;
use std::path::PathBuf;

use clap::{Parser, Subcommand};

use crate::help;
use crate::time_argument::{past_version, zoned_version};

const AFTER_HELP: &str = "\
A STORE is the directory of a store, or a plain SQLite file that has been followed.
A VERSION is a number, a tag, or a time such as 2026-05-01T12:00:00Z or '2 hours ago'.
A time must be in the past, and needs a zone unless this machine's zone is UTC.
The range A..B has the versions after A, up to and including B.

Examples:
  maniac query app.db \"SELECT customer, sum(amount) FROM orders GROUP BY ALL\"
  maniac follow app.db --remote s3://backups/app
  maniac log app.db
  maniac export app.db before.db --at 2026-05-01T12:00:00Z
  maniac help merge

Exit codes:
  0 success, 1 failure, 2 wrong usage, 3 conflicts or problems were found, 4 not found,
  5 busy (try again), 130 interrupted";

/// Returns the section of a subcommand's help that lists these example arguments.
fn examples(lines: &[&str]) -> String {
    let mut text = "Examples:".to_owned();
    for line in lines {
        text += "\n  maniac ";
        text += line;
    }
    text
}

/// Mirror SQLite into DuckDB or a lake as it commits, and give it history, branches and backups
#[derive(Parser)]
#[command(name = "maniac", version, help_template = help::template::<Command>(), after_help = AFTER_HELP)]
pub(crate) struct Args {
    /// Print results and errors as JSON
    #[arg(long, global = true)]
    pub json: bool,
    /// The key to open a store or to encrypt a new one [default: $MANIAC_KEYFILE]
    #[arg(long, global = true, value_name = "FILE")]
    pub keyfile: Option<PathBuf>,
    #[command(subcommand)]
    pub command: Command,
}

#[derive(Subcommand)]
pub(crate) enum Command {
    /// Record each commit to a plain SQLite file as a version, until interrupted
    #[command(after_help = examples(&["follow app.db", "follow app.db --remote s3://backups/app --retention \"30 days\""]))]
    Follow(Follow),
    /// Restore a file if necessary, and follow and upload it while an application runs
    #[command(after_help = examples(&["run app.db --remote s3://backups/app -- ./server", "run maniac.toml --handover -- ./server"]))]
    Run(Run),
    /// Keep running the mirrors, captures, uploads, publishers and nodes of a TOML file
    #[command(after_help = examples(&["serve /etc/maniac.toml", "serve maniac.toml --check"]))]
    Serve(Serve),
    /// Copy a plain SQLite file into a store, which is created if necessary
    #[command(after_help = examples(&["import shop.db shop.maniac"]))]
    Import(Import),
    /// Write one version of a branch to a new plain SQLite file
    #[command(after_help = examples(&["export shop.maniac shop.db", "export app.db before.db --at 2026-05-01T12:00:00Z"]))]
    Export(Export),
    /// Run SQL statements on a branch or an earlier version
    #[command(after_help = examples(&["sql shop.maniac \"SELECT count(*) FROM orders\" --at 41", "sql shop.maniac --branch dev < migration.sql"]))]
    Sql(Sql),
    /// Run a SELECT in DuckDB, on a mirror that has the newest commit
    #[command(after_help = examples(&["query app.db \"SELECT customer, sum(amount) FROM orders GROUP BY ALL\"", "query shop.maniac \"FROM orders\" --csv"]))]
    Query(Query),
    /// Show a store's version, size, capture and bucket
    #[command(after_help = examples(&["status app.db", "status shop.maniac --json"]))]
    Status(Store),
    /// List the versions of a branch, newest first
    #[command(after_help = examples(&["log app.db -n 5", "log app.db --table orders --op delete --since \"2 hours ago\"", "log app.db --follow"]))]
    Log(Log),
    /// Print the changes of one transaction
    #[command(after_help = examples(&["show app.db 42", "show app.db 42 --stat"]))]
    Show(Show),
    /// Show the version that last changed each column of a row
    #[command(after_help = examples(&["blame app.db orders 7"]))]
    Blame(Blame),
    /// List the rows that differ between two branches or versions
    #[command(after_help = examples(&["diff shop.maniac main dev", "diff app.db 41 42 --table orders"]))]
    Diff(Diff),
    /// List, create, rename or delete branches
    #[command(after_help = examples(&["branch shop.maniac", "branch app.db experiment", "branch shop.maniac --delete dev"]))]
    Branch(Branch),
    /// List, create or delete tags, which keep a version beyond the retention
    #[command(after_help = examples(&["tag app.db before-upgrade", "tag shop.maniac v1 41"]))]
    Tag(Tag),
    /// Merge one branch into another
    #[command(after_help = examples(&["merge shop.maniac dev --dry-run", "merge shop.maniac dev", "merge shop.maniac dev --rule orders=renumber", "merge app.db fix --apply"]))]
    Merge(Merge),
    /// Undo transactions and keep the later ones. Nothing changes without --apply
    #[command(after_help = examples(&["revert app.db 42", "revert app.db 40..42 --table orders --apply", "revert shop.maniac 42 --dry-run"]))]
    Revert(Revert),
    /// Commit the content of another branch, a tag or an earlier version to a branch
    #[command(after_help = examples(&["reset shop.maniac before-upgrade", "reset shop.maniac main --branch preview"]))]
    Reset(Reset),
    /// Run a schema migration while the application keeps writing
    #[command(after_help = examples(&["migrate shop.maniac 0007_prices.sql", "migrate shop.maniac --rollback 0007_prices"]))]
    Migrate(Migrate),
    /// Create a store from an origin in a bucket or a folder
    #[command(after_help = examples(&["clone s3://sync/shop shop.maniac", "clone /mnt/share/shop shop.maniac"]))]
    Clone(CloneArgs),
    /// Merge the origin's new commits into main
    #[command(after_help = examples(&["pull shop.maniac", "pull shop.maniac --on-conflict theirs"]))]
    Pull(Pull),
    /// Upload the changes of main to the origin
    #[command(after_help = examples(&["push shop.maniac s3://sync/shop", "push shop.maniac"]))]
    Push(Push),
    /// Pull and push at an interval, until interrupted
    #[command(after_help = examples(&["sync shop.maniac --interval \"5 seconds\" --on-conflict theirs"]))]
    Sync(SyncArgs),
    /// Keep sending change events to Kafka, NATS JetStream, a file or standard output
    #[command(after_help = examples(&["publish shop.maniac kafka://localhost:9092", "publish app.db nats://localhost:4222 --table orders", "publish shop.maniac - --once"]))]
    Publish(Publish),
    /// Copy a store with its history to a new directory, or upload it to a bucket
    #[command(after_help = examples(&["backup shop.maniac /mnt/backup/shop.maniac", "backup app.db s3://backups/app"]))]
    Backup(Backup),
    /// List the history in a bucket, and its diverged histories
    #[command(after_help = examples(&["histories s3://backups/app", "histories s3://backups/app --acknowledge"]))]
    Histories(Histories),
    /// Restore a store or a plain SQLite file from a bucket or a backup
    #[command(after_help = examples(&["restore s3://backups/app app.db --if-missing", "restore s3://backups/shop shop.maniac --at 2026-05-01T12:00:00Z"]))]
    Restore(Restore),
    /// Compare a restore from the bucket, the file and the mirrors with the store
    #[command(after_help = examples(&["verify app.db"]))]
    Verify(Verify),
    /// Check all files of a store for corruption
    #[command(after_help = examples(&["fsck shop.maniac", "fsck shop.maniac --rebuild"]))]
    Fsck(Fsck),
    /// Check a store on behalf of a service
    #[command(hide = true)]
    Inspect(Store),
    /// Delete the files or objects that the retention no longer needs
    #[command(after_help = examples(&["gc shop.maniac --dry-run", "gc shop.maniac --remote"]))]
    Gc(Gc),
    /// Remove old versions for good from a store, its bucket and its caches
    #[command(after_help = examples(&["erase app.db", "erase app.db --before 42 --yes"]))]
    Erase(Erase),
    /// Run the nodes of a cluster, and change its membership
    #[command(subcommand)]
    #[command(after_help = examples(&["cluster create one.maniac --id 1 --listen 127.0.0.1:5001", "cluster start two.maniac --id 2 --listen 127.0.0.1:5002 --join 127.0.0.1:5001", "cluster add one.maniac 2 127.0.0.1:5002"]))]
    Cluster(Cluster),
    /// Print the completion script for a shell
    #[command(after_help = examples(&["completions bash > ~/.local/share/bash-completion/completions/maniac"]))]
    Completions { shell: clap_complete::Shell },
}

#[derive(clap::Args)]
pub(crate) struct Store {
    pub store: PathBuf,
}

/// Selects a branch and a version.
#[derive(clap::Args, Default)]
pub(crate) struct Selection {
    /// The branch [default: main]
    #[arg(short, long)]
    pub branch: Option<String>,
    /// An earlier version, which is read-only
    #[arg(long, value_name = "VERSION", value_parser = past_version)]
    pub at: Option<String>,
}

#[derive(clap::Args)]
pub(crate) struct Follow {
    /// The application's database
    pub file: PathBuf,
    /// The store's directory [default: FILE.maniac]
    #[arg(long, value_name = "DIRECTORY")]
    pub store: Option<PathBuf>,
    /// Accept a store whose main branch has other content, which stays in the history
    #[arg(long)]
    pub replace: bool,
    /// Also upload the store to this bucket
    #[arg(long, value_name = "URL")]
    pub remote: Option<String>,
    /// The bucket's options, as for maniac_remote
    #[arg(long, value_name = "JSON", requires = "remote", value_parser = json_object)]
    pub options: Option<JsonObject>,
    /// How much history to keep; the store remembers it [default: 7 days]
    #[arg(long, value_name = "DURATION")]
    pub retention: Option<String>,
    /// First switch the file to WAL mode, which it remembers
    #[arg(long)]
    pub enable_wal: bool,
    /// Check the store, and rebuild a corrupt or lost one even if the file may be stale. Rows that
    /// only the bucket has then remain only in its history
    #[arg(long)]
    pub rebuild_store: bool,
    /// Record the file's current state, and exit
    #[arg(long)]
    pub once: bool,
}

#[derive(clap::Args)]
pub(crate) struct Run {
    /// The application's database, or the configuration file of `serve` if the name ends in .toml
    pub file: PathBuf,
    /// The bucket of the database
    #[arg(long, value_name = "URL")]
    pub remote: Option<String>,
    /// The bucket's options, as for maniac_remote
    #[arg(long, value_name = "JSON", requires = "remote", value_parser = json_object)]
    pub options: Option<JsonObject>,
    /// How much history to keep; the store remembers it [default: 7 days]
    #[arg(long, value_name = "DURATION", requires = "remote")]
    pub retention: Option<String>,
    /// Ask the running instance to stop its application, instead of waiting for its end
    #[arg(long)]
    pub handover: bool,
    /// Start with the existing file and store if the bucket does not answer. If another instance
    /// has taken over, the application reads stale rows, and its commits become a diverged history
    #[arg(long, conflicts_with = "handover")]
    pub start_offline: bool,
    /// Check the store, and rebuild a corrupt or lost one even if the file may be stale. Rows that
    /// only the bucket has then remain only in its history
    #[arg(long)]
    pub rebuild_store: bool,
    /// Run as the child process that opens the stores
    #[arg(long, hide = true)]
    pub worker: bool,
    /// The application and its arguments
    #[arg(last = true, required = true)]
    pub command: Vec<OsString>,
}

#[derive(clap::Args)]
pub(crate) struct Histories {
    /// The URL of a bucket
    pub url: String,
    /// No longer report the diverged histories and the unfinished owners as a problem
    #[arg(long)]
    pub acknowledge: bool,
    /// The bucket's options, as for maniac_remote
    #[arg(long, value_name = "JSON", value_parser = json_object)]
    pub options: Option<JsonObject>,
}

#[derive(clap::Args)]
pub(crate) struct Serve {
    /// The configuration file. Relative paths in it start at its directory
    pub config: PathBuf,
    /// Only check the file's syntax and settings
    #[arg(long)]
    pub check: bool,
    /// Bring everything up to date, do the work that is due, and exit
    #[arg(long, conflicts_with = "check")]
    pub once: bool,
}

#[derive(clap::Args)]
pub(crate) struct Import {
    pub file: PathBuf,
    pub store: PathBuf,
    /// The existing branch whose content is replaced [default: main]
    #[arg(short, long)]
    pub branch: Option<String>,
}

#[derive(clap::Args)]
pub(crate) struct Export {
    pub store: PathBuf,
    pub file: PathBuf,
    #[command(flatten)]
    pub selection: Selection,
    /// Copy a cluster's node as it is, although it may lack commits
    #[arg(long)]
    pub local: bool,
}

#[derive(clap::Args)]
pub(crate) struct Sql {
    pub store: PathBuf,
    /// The statements [default: standard input]
    pub sql: Option<String>,
    #[command(flatten)]
    pub selection: Selection,
    /// Create the store if it does not exist
    #[arg(long, conflicts_with_all = ["branch", "at"])]
    pub create: bool,
    /// Load an SQLite extension that the schema needs. The option can be repeated
    #[arg(long, value_name = "LIBRARY")]
    pub load: Vec<PathBuf>,
}

#[derive(clap::Args)]
pub(crate) struct Query {
    /// A store, the URL of a bucket or a cluster, or a plain SQLite file, which gets a store
    pub store: PathBuf,
    /// The query [default: standard input]
    pub sql: Option<String>,
    /// The branch [default: main]
    #[arg(short, long)]
    pub branch: Option<String>,
    /// Use this mirror of `maniac serve`
    #[arg(long, value_name = "NAME", conflicts_with = "branch")]
    pub mirror: Option<String>,
    /// Use no served mirror, and so none of its mappings and views
    #[arg(long, conflicts_with = "mirror")]
    pub unserved: bool,
    /// Read timestamps as instants in UTC, or leave them without a zone [default: none]
    #[arg(long, value_name = "ZONE", value_parser = ["UTC", "none"], conflicts_with = "mirror")]
    pub time_zone: Option<String>,
    /// What becomes of a value that does not fit its column's type [default: stop]
    #[arg(long, value_name = "POLICY", value_parser = ["stop", "widen", "round", "null"], conflicts_with = "mirror")]
    pub on_mismatch: Option<String>,
    /// Read a served mirror as it is, even if it is behind or has failed
    #[arg(long)]
    pub no_wait: bool,
    /// Read the store as it is, even if it may lack the newest commits of its file
    #[arg(long)]
    pub allow_stale: bool,
    /// Print the result as CSV
    #[arg(long)]
    pub csv: bool,
    /// Write the result to standard output as Parquet
    #[arg(long)]
    pub parquet: bool,
}

#[derive(clap::Args)]
pub(crate) struct Log {
    pub store: PathBuf,
    /// The number of versions
    #[arg(short = 'n', long, default_value_t = 20)]
    pub max_count: u32,
    #[command(flatten)]
    pub rows: RowFilter,
    /// Only versions with one of these kinds of change
    #[arg(long, value_delimiter = ',', ignore_case = true, value_parser = ["insert", "update", "delete", "schema"])]
    pub op: Vec<String>,
    /// Start at this time, or after this version
    #[arg(long, value_name = "VERSION", value_parser = past_version)]
    pub since: Option<String>,
    /// End at this time or version
    #[arg(long, value_name = "VERSION", value_parser = zoned_version)]
    pub until: Option<String>,
    /// Print the oldest first, and then each new version, until interrupted
    #[arg(short, long, conflicts_with_all = ["until", "at"])]
    pub follow: bool,
    #[command(flatten)]
    pub selection: Selection,
}

#[derive(clap::Args)]
pub(crate) struct Diff {
    pub store: PathBuf,
    /// A branch, a version, a range A..B, or A...B for the changes of B since it forked from A or
    /// last merged with it
    pub from: String,
    /// A branch or a version [default: the head of the branch]
    pub to: Option<String>,
    #[command(flatten)]
    pub options: DiffOptions,
}

#[derive(clap::Args)]
pub(crate) struct Show {
    pub store: PathBuf,
    #[arg(value_parser = past_version)]
    pub version: String,
    #[command(flatten)]
    pub options: DiffOptions,
}

#[derive(clap::Args)]
pub(crate) struct Blame {
    pub store: PathBuf,
    pub table: String,
    /// The primary key: a value, or a JSON array or object
    #[arg(allow_negative_numbers = true)]
    pub key: String,
    #[command(flatten)]
    pub selection: Selection,
}

#[derive(clap::Args)]
pub(crate) struct DiffOptions {
    /// The branch that versions and times refer to [default: main]
    #[arg(short, long)]
    pub branch: Option<String>,
    #[command(flatten)]
    pub rows: RowFilter,
    /// Only count the changed rows of each table
    #[arg(long)]
    pub stat: bool,
    /// Print the SQL script that makes these changes to a copy of the first version
    #[arg(long, conflicts_with_all = ["stat", "key"])]
    pub sql: bool,
}

/// Selects a table or one of its rows.
#[derive(clap::Args)]
pub(crate) struct RowFilter {
    /// Only the changes of this table
    #[arg(short, long)]
    pub table: Option<String>,
    /// Only the changes of the row with this primary key: a value, or a JSON array or object
    #[arg(short, long, requires = "table", allow_negative_numbers = true)]
    pub key: Option<String>,
}

#[derive(clap::Args)]
pub(crate) struct Branch {
    pub store: PathBuf,
    /// The branch to create, rename or delete
    pub name: Option<String>,
    /// The parent of the new branch
    #[arg(long, value_name = "BRANCH", default_value = "main", requires = "name")]
    pub from: String,
    /// The parent's version at which the new branch starts [default: its head]
    #[arg(long, value_name = "VERSION", value_parser = past_version, requires = "name")]
    pub at: Option<String>,
    /// Rename the branch
    #[arg(short = 'm', long, value_name = "NEW_NAME", requires = "name", conflicts_with_all = ["from", "at"])]
    pub rename: Option<String>,
    /// Delete the branch
    #[arg(short, long, requires = "name", conflicts_with_all = ["from", "at", "rename"])]
    pub delete: bool,
}

#[derive(clap::Args)]
pub(crate) struct Tag {
    pub store: PathBuf,
    /// The tag to create or delete
    pub name: Option<String>,
    /// The version to tag [default: the head of the branch]
    #[arg(value_name = "VERSION", value_parser = past_version)]
    pub at: Option<String>,
    /// The branch of that version [default: main]
    #[arg(short, long, requires = "name")]
    pub branch: Option<String>,
    /// Delete the tag
    #[arg(short, long, requires = "name", conflicts_with_all = ["at", "branch"])]
    pub delete: bool,
}

#[derive(clap::Args)]
pub(crate) struct Merge {
    pub store: PathBuf,
    /// The branch whose changes are merged
    pub source: String,
    /// The branch that receives them [default: main]
    #[arg(long, value_name = "BRANCH")]
    pub into: Option<String>,
    #[command(flatten)]
    pub policy: Policy,
    #[command(flatten)]
    pub undo: Undo,
}

/// The options of `merge` and `revert`.
#[derive(clap::Args)]
pub(crate) struct Undo {
    /// Only print the changes that would be made
    #[arg(long)]
    pub dry_run: bool,
    /// Make the changes of a revert, or of a merge into a followed file, in one transaction. The
    /// application may be running
    #[arg(long)]
    pub apply: bool,
    /// Confirm that the application is stopped or takes POSIX locks, as SQLite does by default.
    /// --apply needs this if the file is not in WAL mode, is locked exclusively, or is on FUSE or a
    /// network file system
    #[arg(long, requires = "apply")]
    pub assume_locks: bool,
    /// Print the statements instead of running them
    #[arg(long, conflicts_with = "apply")]
    pub sql: bool,
    /// Keep both rows that have one id. The new id goes to the restored row, or to the row that
    /// does not come from main
    #[arg(long)]
    pub renumber: bool,
    #[command(flatten)]
    pub renames: Renames,
    /// Undo even if that has been done before, or if rows have exchanged their ids
    #[arg(long)]
    pub force: bool,
    /// Accept rows that violate a foreign key, as an application does that does not enforce them
    #[arg(long)]
    pub ignore_foreign_keys: bool,
    /// Load an SQLite extension that the schema needs. The option can be repeated
    #[arg(long, value_name = "LIBRARY")]
    pub load: Vec<PathBuf>,
}

#[derive(Clone, PartialEq, clap::Args)]
pub(crate) struct Policy {
    /// What to do with a value that both sides have changed
    #[arg(long, default_value = "abort", value_parser = ["abort", "ours", "theirs"], overrides_with = "on_conflict")]
    pub on_conflict: String,
    /// Follow a merge rule in this call, such as notes.views=sum. The option can be repeated
    #[arg(long = "rule", value_name = "TARGET=RULE", value_parser = assignment)]
    pub rules: Vec<(String, String)>,
}

#[derive(clap::Args)]
pub(crate) struct Renames {
    /// Name a rename that a rebuild hides, such as users.city=town. The option can be repeated
    #[arg(long, value_name = "OLD=NEW", value_parser = assignment)]
    rename: Vec<(String, String)>,
}

impl Renames {
    pub(crate) fn to_json(&self) -> serde_json::Value {
        self.rename.iter().cloned().collect()
    }
}

/// Splits an argument of the form `NAME=VALUE`.
fn assignment(text: &str) -> Result<(String, String), &'static str> {
    text.split_once('=')
        .map(|(name, value)| (name.into(), value.into()))
        .ok_or("it has no equals sign")
}

impl Policy {
    /// Returns the `on_conflict` argument of an SQL function, with the words whose flags are set.
    pub(crate) fn with(&self, flags: &[(bool, &str)]) -> String {
        // The argument is a list such as `abort, notes.views=sum, dry run`.
        let mut text = self.on_conflict.clone();
        for (target, rule) in &self.rules {
            text += &format!(", {target}={rule}");
        }
        for (is_set, word) in flags {
            if *is_set {
                text += &format!(", {word}");
            }
        }
        text
    }
}

#[derive(clap::Args)]
pub(crate) struct Revert {
    pub store: PathBuf,
    /// A version's number, or A..B for the versions after A, up to and including B
    pub version: String,
    /// The branch [default: main]
    #[arg(short, long)]
    pub branch: Option<String>,
    #[command(flatten)]
    pub rows: RowFilter,
    #[command(flatten)]
    pub policy: Policy,
    /// Confirm undoing a resync, which may stand for several transactions
    #[arg(short, long)]
    pub yes: bool,
    #[command(flatten)]
    pub undo: Undo,
}

#[derive(clap::Args)]
pub(crate) struct Reset {
    pub store: PathBuf,
    /// A branch, a tag, or a version or time of the branch that is reset
    pub version: String,
    /// The branch [default: main]
    #[arg(short, long)]
    pub branch: Option<String>,
}

#[derive(clap::Args)]
pub(crate) struct Migrate {
    pub store: PathBuf,
    /// The SQL script, or - for standard input. Running it again resumes an interrupted migration
    /// [default: list the migrations]
    #[arg(group = "action")]
    pub script: Option<PathBuf>,
    /// The migration's name [default: the script's file name without its extension, or the folder
    /// of a migration.sql or an up.sql]
    #[arg(long, requires = "script")]
    pub name: Option<String>,
    /// The branch to migrate [default: main]
    #[arg(short, long)]
    pub branch: Option<String>,
    /// Enforce foreign keys, with their actions, until the script turns them off
    #[arg(long, requires = "script")]
    pub foreign_keys: bool,
    /// Stop when the migration is ready for its cutover
    #[arg(long, requires = "script")]
    pub no_cutover: bool,
    /// Cancel this migration, or undo its cutover
    #[arg(long, value_name = "NAME", group = "action")]
    pub rollback: Option<String>,
    /// Forget this migration, and free what a rollback would need
    #[arg(long, value_name = "NAME", group = "action")]
    pub drop: Option<String>,
}

#[derive(clap::Args)]
pub(crate) struct CloneArgs {
    /// The origin: the URL of a bucket, or a folder
    pub url: String,
    pub store: PathBuf,
    /// The bucket's options, as for maniac_remote
    #[arg(long, value_name = "JSON", value_parser = json_object)]
    pub options: Option<JsonObject>,
}

#[derive(clap::Args)]
pub(crate) struct Pull {
    pub store: PathBuf,
    #[command(flatten)]
    pub policy: Policy,
    /// Give the local row a new id if both sides inserted one id, as if all tables had that rule
    #[arg(long)]
    pub renumber: bool,
    /// Merge a different schema as a branch merge does, instead of asking for an upgrade
    #[arg(long)]
    pub merge_schemas: bool,
    #[command(flatten)]
    pub renames: Renames,
    /// Fetch, but only report what the merge would do
    #[arg(long)]
    pub dry_run: bool,
}

#[derive(clap::Args)]
pub(crate) struct Push {
    pub store: PathBuf,
    /// The URL of a bucket, or a folder, which becomes the origin [default: the store's origin]
    pub url: Option<String>,
    /// The bucket's options, as for maniac_remote
    #[arg(long, value_name = "JSON", requires = "url", value_parser = json_object)]
    pub options: Option<JsonObject>,
}

#[derive(clap::Args)]
pub(crate) struct SyncArgs {
    pub store: PathBuf,
    /// Do not sync, but list the tables that will conflict between clones, each with its remedy
    #[arg(long)]
    pub check: bool,
    /// The pause between two syncs
    #[arg(long, value_name = "DURATION", default_value = "1 second")]
    pub interval: String,
    #[command(flatten)]
    pub policy: Policy,
}

#[derive(clap::Args)]
pub(crate) struct Backup {
    pub store: PathBuf,
    /// A new directory, or the URL of a bucket. The store keeps uploading to a bucket while it is
    /// open
    pub destination: String,
    /// If the bucket has commits that the store lacks, replace its history. The old one stays as a
    /// diverged history for the retention
    #[arg(long)]
    pub replace: bool,
    /// The bucket's options, as for maniac_remote
    #[arg(long, value_name = "JSON", value_parser = json_object)]
    pub options: Option<JsonObject>,
}

#[derive(clap::Args)]
pub(crate) struct Restore {
    /// The URL of a bucket, or the directory of a backup
    pub source: String,
    /// A new store if the name ends in .maniac, and otherwise a new plain SQLite file
    pub target: PathBuf,
    /// An earlier version: a number, a tag, or a past time with its zone, such as
    /// 2026-05-01T14:00:00+02:00
    #[arg(long, value_name = "VERSION", value_parser = past_version)]
    pub at: Option<String>,
    /// Do nothing if the target exists
    #[arg(long)]
    pub if_missing: bool,
    /// Copy a cluster's node as it is, although it may lack commits
    #[arg(long)]
    pub local: bool,
    /// The bucket's options, as for maniac_restore
    #[arg(long, value_name = "JSON", value_parser = json_object)]
    pub options: Option<JsonObject>,
}

impl Restore {
    /// Returns the arguments that restore a bucket's newest version.
    pub(crate) fn newest(source: String, target: PathBuf, options: Option<JsonObject>) -> Restore {
        Restore {
            source,
            target,
            at: None,
            if_missing: false,
            local: false,
            options,
        }
    }
}

#[derive(clap::Args)]
pub(crate) struct Verify {
    /// A store, a followed file, or the .toml file of a service
    pub store: PathBuf,
    /// Where to write the temporary copy [default: inside the store]
    #[arg(long)]
    pub directory: Option<PathBuf>,
}

#[derive(clap::Args)]
pub(crate) struct Fsck {
    pub store: PathBuf,
    /// First write corrupt checkpoint files again, from the store's other files
    #[arg(long)]
    pub rebuild: bool,
}

#[derive(clap::Args)]
pub(crate) struct Gc {
    pub store: PathBuf,
    /// Only list what would be deleted
    #[arg(short = 'n', long)]
    pub dry_run: bool,
    /// Delete objects from the store's bucket, instead of local files
    #[arg(long)]
    pub remote: bool,
}

#[derive(clap::Args)]
pub(crate) struct Erase {
    pub store: PathBuf,
    /// The oldest version, time or tag to keep [default: the newest version]
    #[arg(long, value_name = "VERSION", value_parser = past_version)]
    pub before: Option<String>,
    /// Erase although tags, branches or diverged histories keep older data
    #[arg(long)]
    pub keep_holders: bool,
    /// Erase, instead of only showing what would remain
    #[arg(long)]
    pub yes: bool,
}

#[derive(Subcommand)]
pub(crate) enum Cluster {
    /// List the nodes as this one sees them
    Status(Store),
    /// Create a cluster with this store as its only node, and run the node until interrupted
    Create(Node),
    /// Run a node until interrupted. A new, empty one needs --join
    Start {
        #[command(flatten)]
        node: Node,
        /// The address of any member
        #[arg(long, value_name = "ADDRESS")]
        join: Option<String>,
    },
    /// Add a node that has started. STORE is that of any member
    Add {
        store: PathBuf,
        /// The number of the node
        id: u32,
        address: String,
        /// Replicate to the node, but give it no vote
        #[arg(long)]
        learner: bool,
    },
    /// Remove a node. STORE is that of any member
    Remove(Member),
    /// Make a learner a voter. STORE is that of any member
    Promote(Member),
    /// Make another voter the leader. STORE is that of any member
    TransferLeader(Member),
    /// Write the whole log of a stopped node to a standalone store, after its cluster is lost
    Recover { store: PathBuf, target: PathBuf },
}

#[derive(clap::Args)]
pub(crate) struct Node {
    pub store: PathBuf,
    /// The node's number
    #[arg(long)]
    pub id: u32,
    /// The address and port to listen on
    #[arg(long, value_name = "ADDRESS")]
    pub listen: String,
    /// Further settings, such as tls_cert, as for maniac_cluster_start
    #[arg(long, value_name = "JSON", value_parser = json_object)]
    pub options: Option<JsonObject>,
}

#[derive(clap::Args)]
pub(crate) struct Member {
    pub store: PathBuf,
    /// The node's name in `members`, or its number
    pub node: String,
}

pub(crate) type JsonObject = serde_json::Map<String, serde_json::Value>;

fn json_object(text: &str) -> serde_json::Result<JsonObject> {
    serde_json::from_str(text)
}

pub(crate) const EVENT_FORMATS: [&str; 3] = ["connect", "payload", "stored"];
pub(crate) const MISMATCH_POLICIES: [&str; 3] = ["error", "text", "null"];
pub(crate) const TIME_UNITS: [&str; 3] = ["auto", "seconds", "milliseconds"];
pub(crate) const REPLACEMENTS: [&str; 2] = ["delete", "truncate"];
pub(crate) const SNAPSHOT_MODES: [&str; 4] = ["initial", "when_needed", "always", "no_data"];

// A `[[publish]]` of the configuration file has the same settings.
#[derive(Clone, Debug, clap::Args, serde::Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Publish {
    #[serde(alias = "file")]
    pub store: PathBuf,
    // The command has a global option for it.
    #[arg(skip)]
    pub keyfile: Option<PathBuf>,
    /// kafka://HOST:PORT, nats://HOST:PORT, the path of a file, or - for standard output
    pub url: String,
    /// The branch [default: main]
    #[arg(short, long)]
    pub branch: Option<String>,
    /// The prefix of the topics [default: the store's name]
    #[arg(long)]
    pub name: Option<String>,
    /// Publish only this table. The option can be repeated
    #[arg(long = "table", value_name = "TABLE")]
    #[serde(default)]
    pub tables: Vec<String>,
    /// Publish all tables to a sink that has so far received only selected ones
    #[arg(long, conflicts_with = "tables")]
    #[serde(default)]
    pub all_tables: bool,
    /// Start after a version or an event's position, if the sink has no position
    #[arg(long, value_name = "VERSION", value_parser = past_version)]
    pub after: Option<String>,
    /// When to send all rows: to a new sink, also if its position is lost, at each start, or never
    /// [default: initial]
    #[arg(long, value_name = "MODE",  value_parser = SNAPSHOT_MODES)]
    pub snapshot: Option<String>,
    /// Declared types with or without Kafka Connect's schemas, or SQLite's stored values
    /// [default: that of the sink's events, or else connect]
    #[arg(long, value_parser = EVENT_FORMATS)]
    pub format: Option<String>,
    /// What becomes of a value that does not fit its declared type [default: as before, or else
    /// error]
    #[arg(long, value_name = "POLICY", value_parser = MISMATCH_POLICIES)]
    pub on_mismatch: Option<String>,
    /// The unit of the integers in columns of dates and times [default: as before, or else auto]
    #[arg(long, value_name = "UNIT", value_parser = TIME_UNITS)]
    pub time_unit: Option<String>,
    /// How a new snapshot removes the consumers' rows. Flink and Pathway cannot truncate
    /// [default: delete, or truncate in the format stored]
    #[arg(long, value_name = "OPERATION", value_parser = REPLACEMENTS)]
    pub replace_by: Option<String>,
    /// Exit when the sink has the current head
    #[arg(long)]
    #[serde(skip)]
    pub once: bool,
}
