//! A database file as SQLite sees it: a connection to a store, with SQLite's numbers and words.

use std::sync::{Arc, LazyLock};
use std::time::{Duration, Instant};

use maniac_base::{BranchId, Version};
use maniac_connection::{ConnectionId, InStore, Journalled, Level, Process, Target};
use maniac_store::{Durability, Moment, OpenOptions, Store, Turn};
use rusqlite::ffi;

use super::uri::{self, Request};
use crate::conflict_report::Conflict;
use crate::errors::{VfsError, VfsResult, warn};

/// What all databases of this process share.
pub static PROCESS: LazyLock<Arc<Process>> = LazyLock::new(|| Process::new(warn));

/// How old what is read may be, as `PRAGMA maniac_read` says it.
fn oldest_read(value: &str) -> VfsResult<Option<Duration>> {
    match (value.to_ascii_lowercase().as_str(), value.parse()) {
        ("local", _) => Ok(None),
        ("linearizable", _) => Ok(Some(Duration::ZERO)),
        (_, Ok(age)) => Ok(Some(Duration::from_millis(age))),
        _ => Err(VfsError::new(
            ffi::SQLITE_ERROR,
            format!("maniac_read is 'local', 'linearizable' or a number of milliseconds, not '{value}'"),
        )),
    }
}

/// Uploads what is left. SQLite ignores errors at close, so a failure is printed and logged.
pub fn finish_uploads(store: &Arc<Store>) {
    if let Err(error) = maniac_remote::finish(store) {
        let message = format!("the upload of {} is incomplete: {error}", store.path().display());
        eprintln!("maniac: {message}");
        warn(&message);
    }
}

/// What the VFS did with a pragma.
pub enum Pragma {
    /// SQLite executes it.
    Unhandled,
    /// It has a value, and SQLite executes it with an empty one, which has no effect.
    Ignored,
    /// It returns one row with this text.
    Row(String),
}

pub struct Database {
    connection: maniac_connection::Database,
    /// What stood in the way of the last apply or merge.
    conflicts: Vec<Conflict>,
    /// If it reads a bucket: how that is opened again when it was sent anew.
    bucket: Option<Request>,
    /// When it has last looked whether another process has asked for copies.
    looked: Instant,
    /// SQLite has given it to a second connection, which may have asked for another branch.
    pub is_shared: bool,
}

impl Database {
    pub fn open(request: &Request) -> VfsResult<Database> {
        let url = request.path.to_str().filter(|name| maniac_remote::is_url(name));
        let store = match url {
            Some(_) if !request.read_only => {
                let message =
                    "a bucket can only be read: open it with mode=ro, or make a store of it with maniac_restore";
                return Err(VfsError::new(ffi::SQLITE_CANTOPEN, message));
            }
            Some(url) => maniac_remote::replica(url, &request.key)?,
            None => {
                let (create, compression) = (request.create, request.compression);
                let options = OpenOptions { create, compression, ..OpenOptions::default() };
                Store::open_with(&request.path, options, &request.key)?
            }
        };
        maniac_raft::attach(&store);
        if let Err(error) = maniac_remote::tend(&store) {
            warn(&format!("nothing is uploaded of {}: {error}", store.path().display()));
        }
        if request.at.is_some() || request.has_no_locks {
            store.wait_for_held()?;
        }
        let tagged = match (&request.branch, &request.at) {
            (None, Some(Moment::Tag(name))) => store.tags()?.into_iter().find(|tag| tag.name == *name),
            _ => None,
        };
        let branch = match tagged {
            Some(tag) => tag.branch,
            None => store.branch(request.branch.as_deref().unwrap_or("main"))?.id,
        };
        let at = request.at.clone().map(|at| store.resolve(branch, at)).transpose()?;
        let at = at.or(request.has_no_locks.then(|| store.branch_head(branch)).transpose()?);
        let target = Target { branch, at, read_only: request.read_only };
        let connection = maniac_connection::Database::open(&PROCESS, Arc::new(InStore), store, target);
        let bucket = url.map(|_| request.clone());
        Ok(Database { connection, conflicts: Vec::new(), bucket, looked: Instant::now(), is_shared: false })
    }

    /// Goes on with the store that has taken the place of an empty one.
    pub fn go_on_with(&mut self, store: Arc<Store>) {
        maniac_raft::attach(&store);
        let target = Target { branch: BranchId::MAIN, at: None, read_only: false };
        let oldest = *self.connection.oldest_read();
        self.connection = maniac_connection::Database::open(&PROCESS, Arc::new(InStore), store, target);
        *self.connection.oldest_read() = oldest;
    }

    /// Looks whether another process has asked for copies since the store was opened: once a second at most.
    pub fn take_part_in_uploads(&mut self) {
        if self.looked.elapsed() >= Duration::from_secs(1) {
            self.looked = Instant::now();
            // Whoever waits for the bucket is told what is in the way.
            let _ = maniac_remote::tend(self.store());
        }
    }

    /// What is left to do for a store when its last connection in this process closes.
    pub fn close(self) {
        let store = self.connection.store().clone();
        drop(self.connection);
        // The process may end next, and be the only one that has them.
        let _ = store.wait_for_held();
        store.checkpoint_before_closing();
        if !PROCESS.has_open(&store) {
            finish_uploads(&store);
        }
    }

    pub fn store(&self) -> &Arc<Store> {
        self.connection.store()
    }

    pub fn branch(&self) -> BranchId {
        self.connection.branch()
    }

    pub fn is_read_only(&self) -> bool {
        self.connection.is_read_only()
    }

    /// Told by the journal of this database.
    pub fn journalled(&self) -> Journalled {
        self.connection.journalled()
    }

    pub fn conflicts(&self) -> &[Conflict] {
        &self.conflicts
    }

    pub fn set_conflicts(&mut self, conflicts: Vec<Conflict>) {
        self.conflicts = conflicts;
    }

    pub fn set_merged(&mut self, merged: Option<(BranchId, Version)>) {
        self.connection.set_merged(merged);
    }

    /// A branch of this store by name; this connection's without one.
    pub fn branch_named(&self, name: Option<&str>) -> VfsResult<BranchId> {
        name.map_or(Ok(self.branch()), |name| Ok(self.store().branch(name)?.id))
    }

    /// A URI that opens this connection's branch. The store is open, and needs no key: the process's may be another one's.
    pub fn branch_uri(&self) -> VfsResult<String> {
        let path = uri::percent(&self.store().path().to_string_lossy());
        let branch = uri::percent(&self.store().branch_by_id(self.branch())?.name);
        Ok(format!("file:{path}?branch={branch}&keyfile="))
    }

    /// A URI that opens the version that this connection sees.
    pub fn snapshot_uri(&mut self) -> VfsResult<String> {
        let version = self.version()?;
        Ok(format!("{}&at={version}", self.branch_uri()?))
    }

    /// The version that this connection sees now.
    pub fn version(&mut self) -> VfsResult<Version> {
        Ok(self.connection.version()?)
    }

    /// SQLite's lock level, as the VFS was told it.
    pub fn level(&self) -> i32 {
        self.connection.level() as i32
    }

    /// Whether the connection has a transaction open that has written, if only to SQLite's page
    /// cache.
    pub fn has_write_transaction(&self) -> bool {
        self.connection.level() >= Level::Reserved
    }

    /// `connection` tells which databases are written to together.
    pub fn lock(&mut self, level: i32, connection: Option<usize>) -> VfsResult<()> {
        let level = match level {
            ffi::SQLITE_LOCK_NONE => Level::Unlocked,
            ffi::SQLITE_LOCK_SHARED => Level::Shared,
            ffi::SQLITE_LOCK_RESERVED => Level::Reserved,
            ffi::SQLITE_LOCK_PENDING => Level::Pending,
            _ => Level::Exclusive,
        };
        if self.is_shared {
            let message = "SQLite's shared cache is not supported: branches of one store would share their pages; open the \
                           store with cache=private";
            return Err(VfsError::new(ffi::SQLITE_CANTOPEN, message));
        }
        if let Some(request) = &self.bucket
            && self.connection.level() == Level::Unlocked
            && !self.store().is_in_place()
        {
            let again = Database::open(request)?;
            if again.store().id() != self.store().id() {
                let message = format!("{} has another store now: open it again", request.path.display());
                return Err(VfsError::new(ffi::SQLITE_IOERR, message));
            }
            *self = again;
        }
        Ok(self.connection.lock(level, connection.map(ConnectionId))?)
    }

    /// Gives the place in the queue for the write lock, if SQLite was refused it and has let go of
    /// everything.
    pub fn unlock(&mut self, level: i32) -> Option<Arc<Turn>> {
        if level == ffi::SQLITE_LOCK_NONE {
            return self.connection.unlock();
        }
        self.connection.stop_writing();
        None
    }

    /// Bytes in the file.
    pub fn size(&mut self) -> VfsResult<u64> {
        Ok(self.connection.size()?)
    }

    /// Fills `out` from `offset`, and says whether the file reached that far; what lies beyond
    /// reads as zeroes.
    pub fn read(&mut self, out: &mut [u8], offset: u64) -> VfsResult<bool> {
        Ok(self.connection.read(out, offset)?)
    }

    pub fn write(&mut self, bytes: &[u8], offset: u64) -> VfsResult<()> {
        Ok(self.connection.write(bytes, offset)?)
    }

    pub fn truncate(&mut self, size: u64) -> VfsResult<()> {
        Ok(self.connection.truncate(size)?)
    }

    /// SQLite has written all pages of a transaction, or put back the old ones.
    pub fn commit(&mut self, super_journal: Option<&[u8]>) -> VfsResult<()> {
        Ok(self.connection.commit(super_journal)?)
    }

    /// Every database of the transaction is synced, and the super-journal is gone, if there was
    /// one.
    pub fn commit_is_over(&mut self) -> VfsResult<()> {
        // So late SQLite rolls back for these codes only.
        let late = |error: VfsError| match error.code {
            ffi::SQLITE_FULL => error,
            _ => VfsError::new(ffi::SQLITE_IOERR, error.message),
        };
        self.take_part_in_uploads();
        self.connection.commit_is_over().map_err(|error| late(error.into()))
    }

    /// Answers a pragma that the store knows better than SQLite.
    /// `autocommit`: the connection has no transaction open.
    pub fn pragma(&mut self, name: &str, value: Option<&str>, autocommit: bool) -> VfsResult<Pragma> {
        match (name.to_ascii_lowercase().as_str(), value) {
            // The store is a write-ahead log, and stays one.
            ("journal_mode", _) => Ok(Pragma::Row("wal".into())),
            // An exclusive connection would keep its snapshot for ever, and could not write once
            // another has.
            ("locking_mode", _) => Ok(Pragma::Row("normal".into())),
            // Inside a transaction SQLite refuses to change it.
            ("synchronous", Some(value)) if autocommit => {
                self.connection.set_durability(durability(value));
                Ok(Pragma::Unhandled)
            }
            ("maniac_read", value) => {
                let oldest = self.connection.oldest_read();
                if let Some(value) = value {
                    *oldest = oldest_read(value)?;
                }
                Ok(Pragma::Row(match oldest {
                    None => "local".into(),
                    Some(Duration::ZERO) => "linearizable".into(),
                    Some(age) => age.as_millis().to_string(),
                }))
            }
            // As in WAL mode, the page size is fixed after the first write.
            ("page_size", Some(_)) if self.store().page_size() != 0 => Ok(Pragma::Ignored),
            _ => Ok(Pragma::Unhandled),
        }
    }
}

/// What SQLite makes of the value of `PRAGMA synchronous`: of a number it takes the digits in front, and three bits.
fn durability(value: &str) -> Durability {
    let digits = value.split(|character: char| !character.is_ascii_digit()).next().unwrap_or_default();
    match (digits.parse::<i32>().map(|level| level & 7), value.to_ascii_lowercase().as_str()) {
        (Ok(0 | 7), _) | (_, "off" | "no" | "false") => Durability::Off,
        (Ok(2..), _) | (_, "full" | "extra") => Durability::Full,
        _ => Durability::Normal,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn synchronous_is_read_as_sqlite_reads_it() {
        assert_eq!(["0", "00", "OFF", "7", "8"].map(durability), [Durability::Off; 5]);
        assert_eq!(["1", "normal", "on", "-2", "nonsense"].map(durability), [Durability::Normal; 5]);
        assert_eq!(["2", "02", "3.0", "4", "Extra"].map(durability), [Durability::Full; 5]);
    }
}
