//! DuckDB inside Python, in the versions that `make setup` puts under `.venv/hosts/`: for what
//! needs several connections in one process, and for hosts' own ways to close and end.

use std::ffi::{OsStr, OsString};
use std::path::Path;
use std::process::{Command, Output};

use tempfile::TempDir;

use crate::dice::{is_torture, sample};
use crate::tools::{MAIN_HOST, OLD_HOST, workspace_root};
use crate::{Kind, Session, Tools};

/// Every version that the tests run in, as `tools/setup.sh` pins them.
pub const VERSIONS: [&str; 4] = [OLD_HOST, "1.5.6", "2.0.1", MAIN_HOST];
/// The versions for which DuckLake has a package.
pub const WITH_DUCKLAKE: [&str; 2] = [OLD_HOST, MAIN_HOST];

/// Returns the oldest and the newest of [`VERSIONS`], and in `make torture` also those between.
pub fn sampled_versions() -> impl Iterator<Item = &'static str> {
    sample(2, [VERSIONS[0], VERSIONS[2], VERSIONS[1], VERSIONS[3]])
}

const STORE: &str = "file:shop.maniac?vfs=maniac";

/// Loads the extension into a connection to `database`, and has SQLite change the store.
const CONNECT: &str = "
import duckdb, os, subprocess, sys
def connect(database):
    con = duckdb.connect(database, config={'allow_unsigned_extensions': 'true'})
    con.execute('SET enable_progress_bar = false')
    con.execute(f\"LOAD '{os.environ['DIST']}/maniac.duckdb_extension'\")
    return con
def write(sql):
    script = f\".load {os.environ['DIST']}/maniac\\n.open 'file:shop.maniac?vfs=maniac'\\n{sql};\"
    subprocess.run([os.environ['SQLITE']], input=script, text=True, check=True)
";

/// A mirror in a lake, which is idle until it gets a command, another connection, and commits to
/// its store.
pub const LAKE: &str = "
con = connect('olap.db')
con.execute(f\"LOAD '{os.environ['DUCKLAKE']}'\")
con.execute(\"ATTACH 'ducklake:lake.ducklake' AS lake (DATA_PATH 'files')\")
con.execute(\"CALL maniac_attach('shop.maniac', lake := 'lake', maintenance_interval := 0)\")
other = con.cursor()
other.execute('SET enable_progress_bar = false')
def commit(sql):
    write(sql)
    con.execute(\"CALL maniac_wait('shop')\")
def rows(connection):
    return connection.execute('SELECT count(*), sum(id)::BIGINT FROM lake.shop.t').fetchone()
";

/// Returns the time after which a script counts as hung. The scripts of `make torture` are longer.
fn timeout() -> &'static str {
    if is_torture() { "30m" } else { "5m" }
}

/// A directory with a store that has a table of 1,000 rows, and its writer.
pub struct Host {
    tools: Tools,
    pub writer: Session,
    pub directory: TempDir,
}

impl Host {
    #[allow(clippy::new_without_default, reason = "it starts a process")]
    pub fn new() -> Host {
        let tools = Tools::find();
        let directory = tempfile::tempdir().expect("a temporary directory");
        let mut writer = Session::new(Kind::Sqlite, &tools, directory.path());
        writer.open(STORE).expect("the store opens");
        writer
            .run(
                "CREATE TABLE t(id INTEGER PRIMARY KEY, v TEXT); \
                 INSERT INTO t WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < 1000) \
                   SELECT i, 'row ' || i FROM n",
            )
            .expect("the store is filled");
        Host {
            tools,
            writer,
            directory,
        }
    }

    /// Sends the writer a stream that outlasts what is started meanwhile.
    pub fn streaming() -> Host {
        let mut host = Host::new();
        let commits: String = (0..3000)
            .map(|n| format!("UPDATE t SET v = 'v{n}' WHERE id = {};", n % 1000 + 1))
            .collect();
        host.writer
            .send(&format!("PRAGMA synchronous = OFF; {commits}"))
            .expect("the writer takes its commits");
        host
    }

    /// Runs a script in that version of DuckDB.
    pub fn python(&self, version: &str, script: &str) -> Output {
        let root = workspace_root();
        Command::new("timeout")
            .args(["--signal=KILL", timeout()])
            .arg(root.join(".venv/bin/python"))
            .args(["-c", &format!("{CONNECT}{script}")])
            .current_dir(self.directory.path())
            .env("PYTHONPATH", root.join(".venv/hosts").join(version))
            .env("TZ", "UTC")
            .env("MANIAC_LOG", "off")
            .env("DIST", &self.tools.dist)
            .env("DUCKLAKE", Tools::of_host(version).ducklake)
            .env("SQLITE", &self.tools.sqlite3)
            .output()
            .expect("python starts")
    }
}

/// Asserts that a script has succeeded, and has printed exactly `expected`.
#[track_caller]
pub fn prints(output: &Output, expected: &str) {
    let stdout = String::from_utf8_lossy(&output.stdout);
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert!(
        output.status.success(),
        "{}: {stdout}{stderr}",
        output.status
    );
    assert_eq!((stdout.trim(), stderr.trim()), (expected, ""));
}

/// Runs one function of a Python program in a new directory, and returns its output. Panics if it
/// fails.
///
/// `program` is a path below `sql-tests/tests/`. Its arguments are the SQLite extension and the
/// function's name, and it can import the libraries in `sql-tests/support/`. A function that needs
/// nothing from Rust is marked with `@case` instead (sql-tests/README.md#python-cases).
pub fn run_case(
    python: &Path,
    program: &str,
    case: &str,
    environment: &[(&str, &OsStr)],
) -> Output {
    let directory = tempfile::tempdir().unwrap();
    let output = Command::new(python)
        .arg(workspace_root().join("sql-tests/tests").join(program))
        .arg(Tools::find().sqlite_extension())
        .arg(case)
        // In another zone, the result of an attach may have an extra row.
        .env("TZ", "UTC")
        .envs(environment.iter().copied())
        .env("PYTHONPATH", module_path(environment))
        .current_dir(&directory)
        .output()
        .unwrap();
    let errors = String::from_utf8_lossy(&output.stderr);
    assert!(
        output.status.success(),
        "{case}: {}: {errors}",
        output.status
    );
    output
}

/// Returns a `PYTHONPATH` with the tests' libraries, followed by each one in `environment`.
fn module_path(environment: &[(&str, &OsStr)]) -> OsString {
    let mut path = workspace_root().join("sql-tests/support").into_os_string();
    for (name, value) in environment {
        if *name == "PYTHONPATH" {
            path.push(":");
            path.push(value);
        }
    }
    path
}
