//! The locations where a DuckLake can have its catalog and its data, and the servers that two of
//! them need.
//!
//! A server is started by the first test that asks for it. It watches its standard input and ends
//! when that closes, which it does with this process, however that ends.

use std::io::{self, Read, Write};
use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::OnceLock;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant};

use crate::port::Port;
use crate::tools::{Tools, workspace_root};

/// Where the lakes of a test run are.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Lake {
    /// The catalog in a DuckDB file, the data beside it.
    File,
    /// The catalog in a SQLite file.
    Sqlite,
    /// The catalog in a SQLite file, with the format that DuckDB 1.5 can read.
    SqliteOfOldFormat,
    /// The catalog in a PostgreSQL server.
    Postgres,
    /// The data in a bucket.
    S3,
}

static POSTGRES: OnceLock<Result<Server, String>> = OnceLock::new();
static S3: OnceLock<Result<Server, String>> = OnceLock::new();
/// Distinguishes the lakes of one server.
static LAKES: AtomicU32 = AtomicU32::new(0);

/// How long a server may take to start, and to answer.
const TIMEOUT: Duration = Duration::from_secs(60);
const BUCKET: &str = "lake";

struct Server {
    _child: Child,
    /// A directory for sockets, or a host and port.
    address: String,
}

impl Lake {
    /// Returns the statements that attach the lake with this number as `lake`. In the same
    /// directory, they attach the same lake again.
    ///
    /// # Errors
    /// Fails if the lake's server does not start.
    pub fn attach(self, tools: &Tools, name: u32) -> Result<String, String> {
        let load = |extension: &str| format!("LOAD '{}'", tools.duckdb_tool(extension).display());
        let ducklake = format!("LOAD '{}'", tools.ducklake.display());
        let data = "DATA_PATH 'lake_files'";
        Ok(match self {
            Lake::File => format!("{ducklake}; ATTACH 'ducklake:lake.ducklake' AS lake ({data})"),
            Lake::Sqlite => format!(
                "{ducklake}; {}; ATTACH 'ducklake:sqlite:lake.sqlite' AS lake ({data}, META_JOURNAL_MODE 'WAL', \
                 META_BUSY_TIMEOUT 5000)",
                load("sqlite_scanner")
            ),
            Lake::SqliteOfOldFormat => Lake::Sqlite
                .attach(tools, name)?
                .replace(data, &format!("{data}, DUCKLAKE_VERSION '1.0'")),
            Lake::Postgres => {
                let directory = &started(&POSTGRES, start_postgres)?.address;
                let database = format!("lake{name}");
                let lookup = format!("SELECT 1 FROM pg_database WHERE datname = '{database}'");
                if psql(directory, &lookup)?.trim() != "1" {
                    psql(directory, &format!("CREATE DATABASE {database}"))?;
                }
                format!(
                    "{ducklake}; {}; ATTACH 'ducklake:postgres:dbname={database} host={directory} user=postgres' AS lake \
                     ({data})",
                    load("postgres_scanner")
                )
            }
            Lake::S3 => {
                let endpoint = &started(&S3, start_s3)?.address;
                format!(
                    "{ducklake}; {}; CREATE OR REPLACE SECRET bucket (TYPE s3, KEY_ID 'test', SECRET 'test', ENDPOINT \
                     '{endpoint}', USE_SSL false, URL_STYLE 'path', REGION 'us-east-1'); ATTACH 'ducklake:lake.ducklake' \
                     AS lake (DATA_PATH 's3://{BUCKET}/{name}/')",
                    load("httpfs")
                )
            }
        })
    }

    /// A number for a new lake.
    pub fn next() -> u32 {
        LAKES.fetch_add(1, Ordering::Relaxed)
    }
}

/// Returns the address of the S3 server, and the name of a bucket there.
///
/// # Errors
/// Fails if the server does not start.
pub fn s3() -> Result<(&'static str, &'static str), String> {
    Ok((&started(&S3, start_s3)?.address, BUCKET))
}

fn started(
    server: &'static OnceLock<Result<Server, String>>,
    start: fn() -> io::Result<Server>,
) -> Result<&'static Server, String> {
    let started = server.get_or_init(|| start().map_err(|error| error.to_string()));
    started
        .as_ref()
        .map_err(|error| format!("a server for the tests did not start: {error}"))
}

/// Runs `shell` and ends it when this process ends. `$1` and so on are the arguments.
fn guarded(shell: &str, arguments: &[&str]) -> io::Result<Child> {
    let script =
        format!("{shell} & server=$!; read -r _; kill $server; wait $server; eval \"$after\"");
    Command::new("sh")
        .args(["-c", &script, "sh"])
        .args(arguments)
        .stdin(Stdio::piped())
        .stdout(Stdio::null())
        .spawn()
}

/// Repeats `attempt` until it succeeds, or until `TIMEOUT` has passed.
fn eventually<T>(mut attempt: impl FnMut() -> Result<T, String>) -> io::Result<T> {
    let start = Instant::now();
    loop {
        match attempt() {
            Ok(value) => return Ok(value),
            Err(error) if start.elapsed() > TIMEOUT => return Err(io::Error::other(error)),
            Err(_) => std::thread::sleep(Duration::from_millis(100)),
        }
    }
}

/// PostgreSQL refuses to run as root; then it runs as the user that its package makes.
fn as_postgres() -> &'static str {
    if rustix::process::geteuid().is_root() {
        "setpriv --reuid=postgres --regid=postgres --clear-groups"
    } else {
        ""
    }
}

/// Debian's directory for the server's programs, of the newest version there is.
fn postgres_programs() -> io::Result<PathBuf> {
    let install_dir = Path::new("/usr/lib/postgresql");
    let mut versions: Vec<PathBuf> = std::fs::read_dir(install_dir)
        .map_err(|error| {
            io::Error::new(error.kind(), format!("{}: {error}", install_dir.display()))
        })?
        .map(|item| item.map(|item| item.path().join("bin")))
        .collect::<io::Result<_>>()?;
    versions.retain(|programs| programs.join("postgres").exists());
    versions.sort();
    versions
        .pop()
        .ok_or_else(|| io::Error::other("no PostgreSQL server is installed: run make setup"))
}

fn start_postgres() -> io::Result<Server> {
    let programs = postgres_programs()?;
    // Not under the workspace: another user has to get there, and a socket's path must be short.
    let directory = tempfile::Builder::new()
        .prefix("maniac-pg-")
        .tempdir()?
        .keep();
    let directory = directory.to_string_lossy().into_owned();
    let user = as_postgres();
    let shell = format!(
        "after='rm -rf \"$2\"'; export LC_ALL=C; [ -z '{user}' ] || chown postgres \"$2\"; cd \"$2\"; \
         {user} \"$1/initdb\" -D \"$2/data\" -U postgres -A trust -N >\"$2.log\" 2>&1; rm \"$2.log\"; \
         {user} \"$1/postgres\" -D \"$2/data\" -c listen_addresses= -c unix_socket_directories=\"$2\" -c log_min_messages=fatal"
    );
    let child = guarded(&shell, &[&programs.to_string_lossy(), &directory])?;
    eventually(|| psql(&directory, "SELECT 1"))?;
    Ok(Server {
        _child: child,
        address: directory,
    })
}

fn psql(directory: &str, sql: &str) -> Result<String, String> {
    let programs = postgres_programs().map_err(|error| error.to_string())?;
    let output = Command::new(programs.join("psql"))
        .args([
            "-h", directory, "-U", "postgres", "-d", "postgres", "-tAc", sql,
        ])
        .output()
        .map_err(|error| error.to_string())?;
    if output.status.success() {
        Ok(String::from_utf8_lossy(&output.stdout).into_owned())
    } else {
        Err(String::from_utf8_lossy(&output.stderr).into_owned())
    }
}

/// Moto, or the program that `MANIAC_S3S_FS` names.
fn start_s3() -> io::Result<Server> {
    let reserved = Port::reserve()?;
    let port = reserved.address.port();
    if let Some(program) = std::env::var_os("MANIAC_S3S_FS") {
        return start_s3s_fs(&program.to_string_lossy(), port);
    }
    let root = workspace_root();
    let shell = "PYTHONPATH=\"$1/.venv/hosts/s3\" \"$1/.venv/bin/python\" \"$1/sql-tests/support/s3_server.py\" \"$2\" 2>/dev/null";
    let child = guarded(shell, &[&root.to_string_lossy(), &port.to_string()])?;
    let address = format!("127.0.0.1:{port}");
    eventually(|| make_bucket(&address).map_err(|error| error.to_string()))?;
    Ok(Server {
        _child: child,
        address,
    })
}

/// The server of the crate `s3s-fs`, which also checks signatures.
fn start_s3s_fs(program: &str, port: u16) -> io::Result<Server> {
    let directory = tempfile::Builder::new()
        .prefix("maniac-s3-")
        .tempdir()?
        .keep();
    std::fs::create_dir(directory.join(BUCKET))?;
    let shell = "after='rm -rf \"$2\"'; \"$1\" --host 127.0.0.1 --port \"$3\" --access-key test --secret-key test \"$2\"";
    let child = guarded(
        shell,
        &[program, &directory.to_string_lossy(), &port.to_string()],
    )?;
    let address = format!("127.0.0.1:{port}");
    eventually(|| TcpStream::connect(&address).map_err(|error| error.to_string()))?;
    Ok(Server {
        _child: child,
        address,
    })
}

fn make_bucket(address: &str) -> io::Result<()> {
    let mut stream = TcpStream::connect(address)?;
    stream.set_read_timeout(Some(TIMEOUT))?;
    // The server doesn't check who asks, but recognizes by this header that S3 is meant.
    let authorization = "AWS4-HMAC-SHA256 Credential=test/20260101/us-east-1/s3/aws4_request, SignedHeaders=host, Signature=0";
    write!(
        stream,
        "PUT /{BUCKET} HTTP/1.0\r\nHost: {address}\r\nAuthorization: {authorization}\r\nContent-Length: 0\r\n\r\n"
    )?;
    let mut answer = String::new();
    stream.read_to_string(&mut answer)?;
    let status = answer.lines().next().unwrap_or_default();
    if status.contains(" 200 ") {
        Ok(())
    } else {
        Err(io::Error::other(format!(
            "the bucket was not made: {status}"
        )))
    }
}
