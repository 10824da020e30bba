//! Finds the programs and the built extensions.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

/// The version of DuckDB in which the tests run, unless they or `MANIAC_HOST` select another.
pub const MAIN_HOST: &str = "2.0.0";
/// The other version with a shell and extensions. It alone has Quack and TPC-H.
pub const OLD_HOST: &str = "1.5.5";

/// Returns the version of DuckDB that `MANIAC_HOST` selects.
pub fn host() -> &'static str {
    match std::env::var("MANIAC_HOST").as_deref() {
        Err(_) | Ok("" | MAIN_HOST) => MAIN_HOST,
        Ok(OLD_HOST) => OLD_HOST,
        Ok(other) => panic!("MANIAC_HOST must be {MAIN_HOST} or {OLD_HOST}, and is {other}"),
    }
}

/// The programs and files that a test run needs. Each has an environment variable that overrides
/// its place.
#[derive(Debug, Clone)]
pub struct Tools {
    /// `MANIAC_SQLITE3`; else `sqlite3` from the search path.
    pub sqlite3: PathBuf,
    /// `MANIAC_DUCKDB`; else what `make setup` linked.
    pub duckdb: PathBuf,
    /// `MANIAC_DUCKLAKE`; else what `make setup` linked.
    pub ducklake: PathBuf,
    /// `MANIAC_DIST`: the folder with `maniac.so` and `maniac.duckdb_extension`; else `dist/` of
    /// this checkout.
    pub dist: PathBuf,
    /// The folder in which `make setup` has linked the host's shell and extensions.
    pub folder: PathBuf,
}

impl Tools {
    pub fn find() -> Self {
        Self::of_host(host())
    }

    /// Like [`Tools::find`], with the shell and the extensions of [`MAIN_HOST`] or [`OLD_HOST`].
    pub fn of_host(host: &str) -> Self {
        let root = workspace_root();
        let folder = match host {
            MAIN_HOST => root.join(".venv/tools"),
            _ => root.join(format!(".venv/tools-{host}")),
        };
        let locate = |variable: &str, default: PathBuf| {
            std::env::var_os(variable)
                .map(PathBuf::from)
                .unwrap_or(default)
        };
        Self {
            sqlite3: locate("MANIAC_SQLITE3", PathBuf::from("sqlite3")),
            duckdb: locate("MANIAC_DUCKDB", folder.join("duckdb")),
            ducklake: locate("MANIAC_DUCKLAKE", folder.join("ducklake.duckdb_extension")),
            dist: locate("MANIAC_DIST", root.join("dist")),
            folder,
        }
    }

    /// What `.load` takes: without the suffix, as a user writes it.
    pub fn sqlite_extension(&self) -> PathBuf {
        self.dist.join("maniac")
    }

    /// An extension of DuckDB's own that `make setup` linked.
    pub fn duckdb_tool(&self, name: &str) -> PathBuf {
        self.folder.join(format!("{name}.duckdb_extension"))
    }

    pub fn duckdb_extension(&self) -> PathBuf {
        self.dist.join("maniac.duckdb_extension")
    }
}

/// The checkout that this crate was built in.
pub fn workspace_root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR"))
        .parent()
        .expect("sql-tests/ lies in the workspace")
        .to_path_buf()
}

/// A Python whose sqlite3 module can load extensions, which some are built without. `MANIAC_PYTHON`
/// names another.
pub fn python() -> PathBuf {
    if let Some(given) = std::env::var_os("MANIAC_PYTHON") {
        return given.into();
    }
    let can_load_extensions = |python: &&str| {
        let test = "import sqlite3; sqlite3.connect(':memory:').enable_load_extension(True)";
        Command::new(python)
            .args(["-c", test])
            .stderr(Stdio::null())
            .status()
            .is_ok_and(|status| status.success())
    };
    let python = ["python3", "/usr/bin/python3", "/usr/local/bin/python3"]
        .into_iter()
        .find(can_load_extensions);
    python
        .expect("a Python whose sqlite3 module can load extensions; MANIAC_PYTHON names one")
        .into()
}
