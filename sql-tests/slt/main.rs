//! Every .slt file in this crate, one test each, named by folder and file: `vfs/transactions`.
//!
//! Every file of `lake/` runs with the default lake. The other lakes run a sample, which
//! `MANIAC_SEED` shifts, and the other catalogs also run `OF_CATALOGS`. With `MANIAC_STRIDE=1`, all
//! lakes run all files. The folders about mirrors also run in DuckDB 1.5.

use std::path::{Path, PathBuf};
use std::process::ExitCode;

use libtest_mimic::{Arguments, Trial};
use maniac_sql_tests::lakes::Lake;
use maniac_sql_tests::script::{Config, run_file};
use maniac_sql_tests::{Tools, number};

/// The ways to run the suite, and the folders that each runs (none named: all). The first one's
/// tests carry no prefix.
const CONFIGS: &[(Config, &[&str])] = &[
    (Config::DEFAULT, &[]),
    (Config::STOCK, &["vfs"]),
    (Config::SQLITE_CATALOG, &["lake"]),
    (Config::POSTGRES_CATALOG, &["lake"]),
    (Config::S3_DATA, &["lake"]),
    (Config::LAKE_SINK, &["sinks"]),
    (Config::TIERED_SINK, &["sinks"]),
    (Config::OLD_FORMAT, &["lake"]),
    (
        Config::OLD_HOST,
        &["lake", "mirror", "sinks", "tiers", "views"],
    ),
    (Config::OLD_HOST_SQLITE_CATALOG, &["lake"]),
    (Config::OLD_HOST_POSTGRES_CATALOG, &["lake"]),
    (Config::OLD_HOST_LAKE_SINK, &["sinks"]),
    (Config::OLD_HOST_TIERED_SINK, &["sinks"]),
];

/// The files of `lake/` that are about what differs between catalogs. All catalogs run them.
const OF_CATALOGS: [&str; 9] = [
    "doubles",
    "long_texts",
    "maintain",
    "other_letters",
    "reserved_names",
    "snapshot",
    "state",
    "tables",
    "timestamp_default",
];

fn main() -> ExitCode {
    let mut arguments = Arguments::from_args();
    // Two processes per test and more: a few at once keep a small machine responsive enough for the
    // watchdogs.
    arguments
        .test_threads
        .get_or_insert(std::thread::available_parallelism().map_or(2, |cores| cores.get().min(4)));
    let folder = Path::new(env!("CARGO_MANIFEST_DIR"));
    let files = slt_files(folder);
    assert!(
        !files.is_empty(),
        "no .slt files under {}",
        folder.display()
    );
    let mut trials = Vec::new();
    let stride = number("MANIAC_STRIDE", 12) as usize;
    let seed = number("MANIAC_SEED", 0) as usize;
    for (turn, (config, only)) in CONFIGS.iter().enumerate() {
        let wanted = |file: &&PathBuf| {
            only.is_empty() || only.iter().any(|name| file.starts_with(folder.join(name)))
        };
        let is_due = |(index, file): &(usize, &PathBuf)| {
            let is_of_catalogs = config.lake != Lake::S3
                && OF_CATALOGS
                    .iter()
                    .any(|name| file.file_stem() == Some(name.as_ref()));
            config.lake == Lake::File
                || is_of_catalogs
                || (index + turn + seed).is_multiple_of(stride)
        };
        let due = files.iter().filter(wanted).enumerate().filter(is_due);
        trials.extend(due.map(|(_, file)| trial(config, folder, file)));
    }
    libtest_mimic::run(&arguments, trials).exit_code()
}

fn trial(config: &'static Config, folder: &Path, file: &Path) -> Trial {
    let name = file
        .strip_prefix(folder)
        .expect("found under it")
        .with_extension("")
        .display()
        .to_string();
    let name = if config.name == "default" {
        name
    } else {
        format!("{}/{name}", config.name)
    };
    let file = file.to_path_buf();
    let tools = config.host.map_or_else(Tools::find, Tools::of_host);
    Trial::test(name, move || {
        run_file(&file, &tools, config).map_err(Into::into)
    })
}

/// One folder per feature, the files of a feature in it.
fn slt_files(folder: &Path) -> Vec<PathBuf> {
    let list = |folder: &Path| -> Vec<PathBuf> {
        let entries = std::fs::read_dir(folder)
            .unwrap_or_else(|error| panic!("{}: {error}", folder.display()));
        entries
            .map(|entry| entry.expect("readable folder").path())
            .collect()
    };
    let mut files: Vec<PathBuf> = list(folder)
        .iter()
        .filter(|path| path.is_dir())
        .flat_map(|path| list(path))
        .collect();
    files.retain(|path| path.extension().is_some_and(|extension| extension == "slt"));
    files.sort();
    files
}
