//! `maniac follow --enable-wal`, which writes to an application's file.

use std::fs::File;
use std::io::Read;
use std::path::Path;
use std::thread;
use std::time::{Duration, Instant};

use maniac_base::Kind;
use sqlite_maniac::rusqlite::{Connection, ErrorCode, OpenFlags};

use crate::failure::{Failure, Result, at_path};

const TIMEOUT: Duration = Duration::from_secs(10);
const RETRY_DELAY: Duration = Duration::from_millis(1);

/// The start of SQLite's header. It is followed by the page size in two bytes, the write version,
/// the read version, and the number of reserved bytes in each page.
const MAGIC: &[u8] = b"SQLite format 3\0";
/// The length of the header up to and including those fields.
const HEADER_BYTES: u64 = 21;
/// The write version and the read version of a file in WAL mode.
const WAL_VERSION: u8 = 2;

/// Switches a file to WAL mode, unless its application needs more than a stock SQLite to write it.
pub(crate) fn enable_wal(file: &Path) -> Result {
    let failure = |kind, reason: &str| {
        Err(Failure::new(
            kind,
            format!(
                "{} cannot be switched to WAL mode: {reason}",
                file.display()
            ),
        ))
    };

    let path = file.canonicalize().map_err(at_path(file))?;
    let mut header = Vec::new();
    File::open(&path)
        .and_then(|opened| opened.take(HEADER_BYTES).read_to_end(&mut header))
        .map_err(at_path(file))?;
    match header.strip_prefix(MAGIC) {
        // The file is in WAL mode already.
        Some([_, _, WAL_VERSION, WAL_VERSION, _]) => return Ok(()),
        Some([.., reserved_bytes]) if *reserved_bytes > 0 => {
            return failure(
                Kind::Input,
                "its pages have reserved bytes, as for checksums. Set the mode in the application",
            );
        }
        _ if path.with_added_extension("lock").is_dir() => {
            return failure(
                Kind::Input,
                "its application locks it with a .lock directory, and cannot share a WAL",
            );
        }
        _ => {}
    }

    let connection =
        Connection::open_with_flags_and_vfs(&path, OpenFlags::SQLITE_OPEN_READ_WRITE, c"unix")?;
    // A waiting writer would keep the application's readers out, so poll instead of waiting.
    connection.busy_timeout(Duration::ZERO)?;
    let start = Instant::now();
    loop {
        let mode = connection.query_row("PRAGMA journal_mode = WAL", [], |row| {
            row.get::<_, String>(0)
        });
        match mode {
            // The pragma returns the mode that is in effect afterwards.
            Ok(mode) if mode == "wal" => return Ok(()),
            Ok(mode) => return failure(Kind::Input, &format!("SQLite keeps the mode {mode}")),
            Err(error) if error.sqlite_error_code() != Some(ErrorCode::DatabaseBusy) => {
                return failure(Kind::Input, &error.to_string());
            }
            Err(_) if start.elapsed() > TIMEOUT => {
                return failure(
                    Kind::Busy,
                    "it stays locked. Stop the application, and try again",
                );
            }
            Err(_) => thread::sleep(RETRY_DELAY),
        }
    }
}
