//! The messages between a mirror and its clients. docs/format.md describes their encoding.
//!
//! A connection carries one request, any number of heartbeats and parts of output, and one
//! [`Reply::Done`]. The client cancels its request by closing the connection.
//!
//! The socket decides what a client may do. A routing socket decodes only a [`Request`], which
//! reads. A command socket decodes only a [`Command`], and exists only in a DuckDB process that the
//! `maniac` command has started.

use std::collections::BTreeMap;
use std::io::{self, Read, Write};
use std::time::Duration;

use maniac_base::{Value, checksum};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

/// The protocol's version. It is part of the socket's name, so other versions never connect.
const VERSION: u32 = 4;
/// The size of the length with which each message begins.
const LENGTH_BYTES: usize = 4;

/// The maximum length of a message in bytes.
pub const MAX_MESSAGE_BYTES: usize = 256 << 20;
/// The maximum number of rows in a result. SQLite streams larger results.
pub const MAX_ROWS: usize = 1_000_000;
/// The interval at which a mirror reports that it is still working.
pub const HEARTBEAT_INTERVAL: Duration = Duration::from_millis(50);

/// The storage of a mirror's tables.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Tier {
    /// Native DuckDB tables.
    Native,
    /// A hot tier and a lake tier.
    Tiered,
    /// A DuckLake.
    Lake,
}

impl Tier {
    /// All tiers, fastest first.
    pub const ALL: [Tier; 3] = [Tier::Native, Tier::Tiered, Tier::Lake];

    /// Returns the name that users see.
    pub fn name(self) -> &'static str {
        match self {
            Tier::Native => "native",
            Tier::Tiered => "tiered",
            Tier::Lake => "lake",
        }
    }
}

/// Identifies a branch in one directory. A copy of the directory has another address.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Address(u64);

impl Address {
    /// Takes the store's identity in 32 hexadecimal digits, and its directory's device and inode.
    pub fn new(store: &str, (device, inode): (u64, u64), branch: u32) -> Address {
        Address(checksum(
            format!("{store}/{device}/{inode}/{branch}").as_bytes(),
        ))
    }

    /// Returns the name of the socket on which a mirror in `tier` listens.
    pub fn socket(self, tier: Tier) -> String {
        format!("maniac-route-{VERSION}/{:016x}/{}", self.0, tier.name())
    }
}

/// Returns the name of a command socket at which a served mirror of a file or store may listen.
pub fn served_socket(path: &[u8], slot: usize) -> String {
    format!("maniac-mirror-{VERSION}/{:x}/{slot}", checksum(path))
}

/// The serialized form of a [`Value`].
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[allow(missing_docs, reason = "the variants are SQLite's storage classes")]
pub enum Cell {
    Null,
    Integer(i64),
    Real(f64),
    Text(#[serde(with = "serde_bytes")] Vec<u8>),
    Blob(#[serde(with = "serde_bytes")] Vec<u8>),
}

impl Cell {
    /// Borrows the value.
    pub fn value(&self) -> Value<'_> {
        match self {
            Cell::Null => Value::Null,
            Cell::Integer(number) => Value::Integer(*number),
            Cell::Real(number) => Value::Real(*number),
            Cell::Text(bytes) => Value::Text(bytes.into()),
            Cell::Blob(bytes) => Value::Blob(bytes.into()),
        }
    }

    /// Appends the cell to a sequence of packed cells.
    pub fn pack(&self, packed: Vec<u8>) -> Vec<u8> {
        postcard::to_extend(self, packed).expect("a cell has a known length")
    }

    /// Reads a sequence of packed cells. Returns `None` if it is malformed.
    pub fn unpack(mut packed: &[u8]) -> Option<Vec<Cell>> {
        let mut cells = Vec::new();
        while !packed.is_empty() {
            let (cell, rest) = postcard::take_from_bytes(packed).ok()?;
            cells.push(cell);
            packed = rest;
        }
        Some(cells)
    }
}

impl From<Value<'_>> for Cell {
    fn from(value: Value<'_>) -> Cell {
        match value {
            Value::Null => Cell::Null,
            Value::Integer(number) => Cell::Integer(number),
            Value::Real(number) => Cell::Real(number),
            Value::Text(bytes) => Cell::Text(bytes.into_owned()),
            Value::Blob(bytes) => Cell::Blob(bytes.into_owned()),
        }
    }
}

/// The order in which SQLite's plan produces rows before ORDER BY sorts them. It decides ties.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum InputOrder {
    /// The order is not known.
    #[default]
    Unknown,
    /// The plan scans one table by ascending rowid.
    Rowid,
    /// The plan has one GROUP BY, and visits its keys in order. An entry is true if a key descends.
    Groups(Vec<bool>),
}

/// A query in SQLite's dialect, with the facts about its connection that affect the result.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Query {
    /// One SELECT statement, whose parameters have the form `?N`.
    pub sql: String,
    /// The values of `?1`, `?2` and so on.
    pub parameters: Vec<Cell>,
    /// The lower-case names of the functions that the application has defined or replaced.
    /// A function of peewee is listed again with the prefix `peewee.`.
    pub custom_functions: Vec<String>,
    /// The order that decides ties.
    pub input_order: InputOrder,
    /// True if SQLite compensates the rounding errors of a sum, as it does since 3.43.
    pub compensates_sums: bool,
    /// True if SQLite's date functions never round a fraction up to the next second.
    pub truncates_times: bool,
    /// True if they round to the nearest millisecond otherwise.
    pub rounds_to_milliseconds: bool,
    /// True if the plan reads one table, and aggregates the rows of each group by ascending rowid.
    pub aggregates_by_rowid: bool,
    /// The transitions of the time zones that the query passes to Django's functions, by name.
    pub time_zones: BTreeMap<String, String>,
}

/// A request to run a query.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Request {
    /// The query.
    pub query: Query,
    /// The version that the connection sees. The result must include it.
    pub version: u64,
    /// True if the result must not include later versions, as in a read transaction.
    pub is_pinned: bool,
    /// The maximum time to wait for the mirror to reach `version`.
    pub max_wait: Duration,
    /// True if the mirror only checks that it can run the query, and returns no rows.
    pub is_dry_run: bool,
    /// The time after which the mirror gives up, including the wait for `version`.
    pub time_limit: Option<Duration>,
}

/// The result of a query.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Answer {
    /// The number of columns.
    pub columns: usize,
    /// The values, row by row.
    pub cells: Vec<Cell>,
    /// The time that the query waited for the mirror to catch up.
    pub waited: Duration,
}

/// The reason why a query must run in SQLite.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum Refusal {
    /// The mirror is down, behind or too slow. The next attempt may succeed.
    Unavailable(String),
    /// The mirror cannot guarantee SQLite's result for this query and this data.
    Unsupported(String),
}

/// The outcome of a [`Request`].
pub type QueryOutcome = Result<Answer, Refusal>;

/// A request of the `maniac` command.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum Command {
    /// Listens on one more command socket. Returns false if that name is in use.
    Listen(String),
    /// Stores a description of the process for other commands.
    SetLabel(String),
    /// Returns that description.
    Label,
    /// Returns the status of the process's mirrors. Fails unless this mirror is attached.
    Status(String),
    /// Says what a served mirror's file declares, which calls may then not change. A mirror that runs
    /// gets those mappings and views. Returns false if only an attach can apply them.
    Declare {
        /// The mirror's name.
        mirror: String,
        /// The path of the file, for messages.
        path: String,
        /// The content of the file.
        text: String,
    },
    /// Returns the sizes of the databases and lakes.
    Storage,
    /// Runs any statement.
    Execute(String),
    /// Returns the first value of a query.
    Value(String),
    /// Sends the rows of a query as output, and returns the warnings about its tables. Returns null
    /// instead while too many other queries run.
    Select {
        /// The mirror in whose schema the query runs.
        mirror: String,
        /// One SELECT statement.
        sql: String,
        /// The format of the output.
        format: Format,
    },
    /// Waits until a mirror has all earlier commits, and fails if a table that is needed has
    /// stopped.
    Wait {
        /// The name of the mirror or of a set of tenants.
        mirror: String,
        /// The query that is going to run. Without one, all tables are needed.
        query: Option<String>,
        /// Whether the store is accepted as it is, even if it may be behind its file.
        allows_stale: bool,
    },
}

/// The format of the rows of a [`Command::Select`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Format {
    /// One line with a JSON array for the header, and one for each row.
    Rows,
    /// A JSON array of objects.
    Json,
    /// CSV with a header.
    Csv,
    /// A Parquet file.
    Parquet,
}

/// The result of a [`Command`] as JSON, or the name of an error's kind and its message.
pub type CommandOutcome = Result<String, (String, String)>;

/// A message from the mirror.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum Reply<Outcome = QueryOutcome> {
    /// The request is still running.
    Heartbeat,
    /// The request has ended.
    Done(Outcome),
    /// The next part of the request's output.
    Output(#[serde(with = "serde_bytes")] Vec<u8>),
}

/// Writes one message.
///
/// # Errors
/// Fails if the stream does, or with `InvalidData` if the message is too long.
pub fn send(mut stream: impl Write, message: &impl Serialize) -> io::Result<()> {
    // Serialize after a placeholder for the length, so that one write sends the whole message.
    let mut frame = postcard::to_extend(message, vec![0; LENGTH_BYTES])
        .map_err(|_| io::ErrorKind::InvalidData)?;
    let length = check_length(frame.len() - LENGTH_BYTES)? as u32;
    frame[..LENGTH_BYTES].copy_from_slice(&length.to_le_bytes());
    stream.write_all(&frame)
}

/// Reads one message.
///
/// # Errors
/// Fails if the stream does, or with `InvalidData` if the message is too long or malformed.
pub fn receive<T: DeserializeOwned>(mut stream: impl Read) -> io::Result<T> {
    let mut length = [0; LENGTH_BYTES];
    stream.read_exact(&mut length)?;
    let mut body = vec![0; check_length(u32::from_le_bytes(length) as usize)?];
    stream.read_exact(&mut body)?;
    postcard::from_bytes(&body).map_err(|_| io::ErrorKind::InvalidData.into())
}

fn check_length(length: usize) -> io::Result<usize> {
    if length <= MAX_MESSAGE_BYTES {
        Ok(length)
    } else {
        Err(io::ErrorKind::InvalidData.into())
    }
}
