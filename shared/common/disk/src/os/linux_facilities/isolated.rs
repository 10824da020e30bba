//! Keeps files open in a descriptor table of their own, which one thread of the process has.
//!
//! Linux attributes a POSIX lock to a descriptor table (fcntl_locking(2)). Closing a file in
//! another table therefore releases none of the locks of the process's other threads.

use std::fs::File;
use std::io;
use std::mem::ManuallyDrop;
use std::os::fd::{FromRawFd, IntoRawFd, RawFd};
use std::path::Path;
use std::sync::mpsc;

use parking_lot::Mutex;

use crate::os::ProcessLocal;
use crate::os::fork::forks;

type Job = Box<dyn FnOnce() + Send>;

/// The thread that has the table. It runs nothing that uses a descriptor of the process.
#[derive(Clone)]
struct DescriptorTable {
    jobs: mpsc::Sender<Job>,
    /// The fork count of the process that has the thread.
    forks: u64,
}

impl DescriptorTable {
    /// Returns `None` if the kernel refuses a separate table, as it does before Linux 5.9.
    fn get() -> Option<DescriptorTable> {
        static TABLE: ProcessLocal<Mutex<Option<DescriptorTable>>> =
            ProcessLocal::new(Mutex::default);
        let mut table = TABLE.lock();
        if table.is_none() {
            *table = DescriptorTable::start();
        }
        table.clone()
    }

    /// Starts the thread. Returns `None` if it cannot start, or gets no table of its own.
    fn start() -> Option<DescriptorTable> {
        let (jobs, queue) = mpsc::channel::<Job>();
        let (started, has_started) = mpsc::channel();
        let serve = move || {
            // SAFETY: the call takes no pointers. It gives this thread an empty table, and leaves
            // the table of the other threads, which is shared, as it is.
            let is_isolated = unsafe {
                libc::syscall(
                    libc::SYS_close_range,
                    0,
                    libc::c_uint::MAX,
                    libc::CLOSE_RANGE_UNSHARE,
                )
            } == 0;
            if started.send(is_isolated).is_ok() && is_isolated {
                for job in queue {
                    job();
                }
            }
        };
        crate::threads::spawn("maniac-files", serve).ok()?;
        let is_isolated = has_started.recv().ok()?;
        is_isolated.then(|| DescriptorTable {
            jobs,
            forks: forks(),
        })
    }

    /// Runs `job` on the table's thread, and waits for its result.
    fn run<T: Send + 'static>(
        &self,
        job: impl FnOnce() -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        let gone = || io::Error::other("the file was opened by another process");
        // A forked child does not have the thread.
        if self.forks != forks() {
            return Err(gone());
        }
        let (answer, answered) = mpsc::channel();
        self.jobs
            .send(Box::new(move || drop(answer.send(job()))))
            .map_err(|_| gone())?;
        answered.recv().map_err(|_| gone())?
    }
}

/// A read-only file that can be closed without releasing the POSIX locks of the process. Each
/// operation costs two context switches.
pub(crate) struct IsolatedFile {
    table: DescriptorTable,
    descriptor: RawFd,
}

impl IsolatedFile {
    /// Returns `None` if the kernel cannot isolate files.
    pub(crate) fn open(path: &Path) -> io::Result<Option<IsolatedFile>> {
        let Some(table) = DescriptorTable::get() else {
            return Ok(None);
        };
        let path = path.to_owned();
        let descriptor = table.run(move || File::open(path).map(File::into_raw_fd))?;
        Ok(Some(IsolatedFile { table, descriptor }))
    }

    /// Runs `operation` on the thread that has the file.
    pub(crate) fn with<T: Send + 'static>(
        &self,
        operation: impl FnOnce(&File) -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        let descriptor = self.descriptor;
        // SAFETY: the descriptor is open in that thread's table until `self` is dropped.
        self.table
            .run(move || operation(&ManuallyDrop::new(unsafe { File::from_raw_fd(descriptor) })))
    }
}

impl Drop for IsolatedFile {
    fn drop(&mut self) {
        let descriptor = self.descriptor;
        // This fails only in a forked child, which does not have the descriptor.
        let _ = self.table.run(move || {
            // SAFETY: the descriptor is open in that thread's table, and is not used again.
            drop(unsafe { File::from_raw_fd(descriptor) });
            Ok(())
        });
    }
}
