//! Which call is to fail. The test and all its processes share one small file, mapped.
//!
//! | offset | bytes | what |
//! |---|---|---|
//! | 0 | 8 | calls seen so far |
//! | 8 | 8 | the call that fails, counted from 1; 0 for none |
//! | 16 | 8 | its error number |
//! | 24 | 8 | flags: 1 all later calls fail too, 2 a write is cut short instead |
//! | 32 | 8 | what is counted: 1 writes, 2 syncs, 4 truncations, 8 renames; with 16, those of the main thread alone |
//! | 40 | 8 | calls that failed |
//! | 48 | 8 | milliseconds that each sync takes longer |

use std::ffi::c_int;
use std::fs::File;
use std::os::fd::AsRawFd;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, Ordering::SeqCst};

/// The control file, in the layout of the table above.
#[repr(C)]
struct Words {
    seen: AtomicU64,
    fail_at: AtomicU64,
    errno: AtomicU64,
    flags: AtomicU64,
    counted: AtomicU64,
    failed: AtomicU64,
    slower_ms: AtomicU64,
}

const PERSISTENT: u64 = 1;
const SHORT: u64 = 2;
const MAIN_THREAD: u64 = 16;

/// A kind of call. Its value is its bit in `Words::counted`.
#[derive(Clone, Copy)]
pub enum Call {
    Write = 1,
    Sync = 2,
    Truncate = 4,
    Rename = 8,
}

/// How a call is to fail: with this error number, or, if `short`, by writing half of its
/// bytes.
pub struct Fault {
    pub errno: c_int,
    pub short: bool,
}

/// The directory that is watched.
pub fn store() -> Option<&'static Path> {
    static STORE: OnceLock<Option<PathBuf>> = OnceLock::new();
    STORE
        .get_or_init(|| std::env::var_os("FAULTS_STORE").map(PathBuf::from))
        .as_deref()
}

/// Maps the control file at the first call. Returns `None` if there is none.
fn words() -> Option<&'static Words> {
    static WORDS: OnceLock<Option<usize>> = OnceLock::new();
    let address = WORDS.get_or_init(|| {
        let path = std::env::var_os("FAULTS_CONTROL")?;
        let file = File::options().read(true).write(true).open(path).ok()?;
        // SAFETY: a new mapping, which is never removed.
        let map = unsafe {
            let access = libc::PROT_READ | libc::PROT_WRITE;
            libc::mmap(
                std::ptr::null_mut(),
                size_of::<Words>(),
                access,
                libc::MAP_SHARED,
                file.as_raw_fd(),
                0,
            )
        };
        (map != libc::MAP_FAILED).then_some(map as usize)
    });
    // SAFETY: the mapping is page-aligned, has a page, lives for ever, and is only used atomically.
    address.map(|address| unsafe { &*(address as *const Words) })
}

/// Counts a call, and says whether it is to fail.
pub fn next(call: Call) -> Option<Fault> {
    let words = words()?;
    if matches!(call, Call::Sync) {
        std::thread::sleep(std::time::Duration::from_millis(
            words.slower_ms.load(SeqCst),
        ));
    }

    let counted = words.counted.load(SeqCst);
    // SAFETY: neither call has arguments, or can fail.
    let is_main_thread = || unsafe { libc::gettid() == libc::getpid() };
    if counted & call as u64 == 0 || (counted & MAIN_THREAD != 0 && !is_main_thread()) {
        return None;
    }

    let number = words.seen.fetch_add(1, SeqCst) + 1;
    let fail_at = words.fail_at.load(SeqCst);
    let flags = words.flags.load(SeqCst);
    let fails =
        fail_at != 0 && (number == fail_at || (number > fail_at && flags & PERSISTENT != 0));
    if !fails {
        return None;
    }

    words.failed.fetch_add(1, SeqCst);
    // Only the first one is cut short: a disk that is full takes nothing more.
    Some(Fault {
        errno: words.errno.load(SeqCst) as c_int,
        short: flags & SHORT != 0 && number == fail_at,
    })
}
