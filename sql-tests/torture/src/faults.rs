//! The test's side of the shim in `faults/`: starts hosts under it, and says which call is to fail.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

/// What a failing call does.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Fault {
    pub errno: i32,
    /// All later calls fail, too, until the fault is gone.
    pub persistent: bool,
    /// A write takes half of its bytes first.
    pub short: bool,
}

pub const EIO: i32 = 5;
pub const ENOSPC: i32 = 28;

/// Which calls are counted, and may fail.
pub const DATA: u64 = 1;
pub const WRITES: u64 = DATA | 4 | 8;
pub const SYNCS: u64 = 2;
pub const ALL: u64 = WRITES | SYNCS;
/// Leaves out the calls of checkpoints in the background, which come at no fixed moment.
pub const MAIN_THREAD: u64 = 16;

/// The words of the control file, in the order that `faults/src/control.rs` describes.
#[derive(Clone, Copy)]
enum Word {
    Seen = 0,
    FailAt = 1,
    Errno = 2,
    Flags = 3,
    Counted = 4,
    Failed = 5,
    SlowerMs = 6,
}

/// One store's shim: a control file, and, if wanted, a file of notes.
pub struct Faults {
    store: PathBuf,
    control: File,
    control_path: PathBuf,
    notes: Option<PathBuf>,
}

impl Faults {
    /// For the store `name` in `directory`, which need not be there yet. Nothing fails until `arm`.
    pub fn new(directory: &Path, name: &str) -> Faults {
        let control_path = directory.join(format!("faults-{name}.control"));
        let control = File::options()
            .read(true)
            .write(true)
            .create(true)
            .truncate(true)
            .open(&control_path);
        let control = control.expect("a new file");
        control
            .write_all_at(&[0; 56], 0)
            .expect("room for seven words");
        let directory = directory.canonicalize().expect("it is there");
        Faults {
            store: directory.join(name),
            control,
            control_path,
            notes: None,
        }
    }

    /// Lets the shim note what changes and what is synced.
    pub fn taking_notes(mut self, directory: &Path) -> Faults {
        self.notes = Some(directory.join("faults.notes"));
        self
    }

    pub fn notes(&self) -> &Path {
        self.notes.as_deref().expect("notes were asked for")
    }

    /// What starts a process under the shim, for `Host::start_under`.
    pub fn wrapper(&self) -> Vec<String> {
        let mut wrapper = vec![
            "env".to_string(),
            format!("LD_PRELOAD={}", shim().display()),
            format!("FAULTS_STORE={}", self.store.display()),
            format!("FAULTS_CONTROL={}", self.control_path.display()),
        ];
        if let Some(notes) = &self.notes {
            wrapper.push(format!("FAULTS_NOTES={}", notes.display()));
        }
        wrapper
    }

    fn set(&self, word: Word, value: u64) {
        self.control
            .write_all_at(&value.to_le_bytes(), 8 * word as u64)
            .expect("a word of the control file");
    }

    fn get(&self, word: Word) -> u64 {
        let mut bytes = [0; 8];
        self.control
            .read_exact_at(&mut bytes, 8 * word as u64)
            .expect("a word of the control file");
        u64::from_le_bytes(bytes)
    }

    /// From now on, the n-th of the counted calls fails.
    pub fn arm(&self, n: u64, counted: u64, fault: Fault) {
        self.count(counted);
        self.set(Word::Errno, fault.errno as u64);
        self.set(
            Word::Flags,
            u64::from(fault.persistent) | u64::from(fault.short) << 1,
        );
        self.set(Word::FailAt, n);
    }

    /// From now on, such calls are counted, and none fails.
    pub fn count(&self, counted: u64) {
        self.disarm();
        self.set(Word::Counted, counted);
        self.set(Word::Seen, 0);
        self.set(Word::Failed, 0);
    }

    /// From now on, each sync takes so many milliseconds longer.
    pub fn slow_down(&self, ms: u64) {
        self.set(Word::SlowerMs, ms);
    }

    /// From now on, no call fails, and no sync is slowed down.
    pub fn disarm(&self) {
        self.slow_down(0);
        self.set(Word::FailAt, 0);
    }

    /// Calls counted since `count` or `arm`.
    pub fn seen(&self) -> u64 {
        self.get(Word::Seen)
    }

    /// Calls that failed since `arm`.
    pub fn failed(&self) -> u64 {
        self.get(Word::Failed)
    }
}

/// Returns the path of the shim, which is built beside the worker and is not linked into the tests.
fn shim() -> PathBuf {
    let path = crate::host::worker().with_file_name("libmaniac_faults.so");
    // The dynamic linker ignores a missing library, and then no call would ever fail.
    assert!(
        path.is_file(),
        "{} is missing: `make test` builds it",
        path.display()
    );
    path
}
