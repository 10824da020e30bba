//! Runs the checkpoint that DuckDB would run when its database is closed
//! (docs/design/jobs.md#exits).
//!
//! The extension's connections delay that close, and a later instance of the process may have
//! opened the same file by then. DuckDB's own checkpoint would overwrite that instance's commits,
//! so it is disabled. The one here runs only on a file that no other instance can have opened.
//!
//! The shell of DuckDB 2.0 cannot run statements at its exit, so it reports its close before. If
//! it has only loaded the extension, there is no such report. The extension then closes its
//! connections at the exit, and DuckDB runs its own checkpoint.

use std::collections::HashMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use maniac_disk::os::ReopenGuard;
use maniac_duckdb_host::{Finalizer, Row, Session, busy, finalize_at_exit};
use maniac_model::error::{Error, Result};
use maniac_model::sql::{ident, literal, sql};
use parking_lot::{Condvar, Mutex};

const DISABLE: &str = "PRAGMA disable_checkpoint_on_shutdown";
/// How long a host that is ending waits for the close, which needs the mirrors' batches to end.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(40);

/// The last connection of an instance, and the guards of its files.
pub(crate) struct Shutdown {
    /// `None` once the instance has been closed, or the process is exiting.
    open: Mutex<Option<OpenFiles>>,
    /// True in the shell of DuckDB 2.0 and later.
    is_in_new_shell: bool,
    /// True once [`Shutdown::close`] has returned.
    is_closed: Mutex<bool>,
    closed: Condvar,
}

struct OpenFiles {
    session: Session,
    /// Keyed by [`DatabaseFile::oid`].
    guarded: HashMap<String, GuardedFile>,
}

struct GuardedFile {
    /// The path is absolute, because the process may change its directory.
    log: PathBuf,
    guard: ReopenGuard,
}

/// An attached database that DuckDB writes, or the catalog of an attached DuckLake.
struct DatabaseFile {
    /// The name of the database or of the lake.
    name: String,
    /// Distinguishes it from a database that was attached under this name before.
    oid: String,
    is_lake: bool,
    path: PathBuf,
}

impl Shutdown {
    /// Takes over the checkpoint of the instance to which `session` belongs.
    ///
    /// Fails in DuckDB 2.0 if the configuration is locked already.
    pub(crate) fn start(session: Session) -> Result<Arc<Shutdown>> {
        // Only DuckDB 2.0 has this setting.
        let on_detach = setting(&session, "checkpoint_on_detach")?;
        let is_in_shell = setting(&session, "duckdb_api")?.is_some_and(|api| api == "cli");
        if let Some(on_detach) = &on_detach
            && !is_in_shell
        {
            disable_checkpoint_early(&session, on_detach)?;
        }
        let shutdown = Arc::new(Shutdown {
            open: Mutex::new(Some(OpenFiles {
                session,
                guarded: HashMap::new(),
            })),
            is_in_new_shell: is_in_shell && on_detach.is_some(),
            is_closed: Mutex::new(false),
            closed: Condvar::new(),
        });
        shutdown.guard_files()?;
        finalize_at_exit(&shutdown);
        Ok(shutdown)
    }

    /// Keeps later instances out of the files that are attached now. Call this only on behalf of a
    /// user's statement, which shows that the instance is still the one in use.
    pub(crate) fn guard_files(&self) -> Result<()> {
        let Some(open) = &mut *self.open.lock() else {
            return Ok(());
        };
        open.guarded.retain(|_, file| file.guard.is_held());
        for file in database_files(&open.session)? {
            if !open.guarded.contains_key(&file.oid) {
                open.guard(&file, ReopenGuard::new);
            }
        }
        Ok(())
    }

    /// Checkpoints the databases and lakes with these names, unless a transaction prevents it.
    pub(crate) fn checkpoint(&self, names: &[&str]) {
        if let Some(open) = &mut *self.open.lock() {
            open.checkpoint(|file| names.contains(&file.name.as_str()));
        }
    }

    /// Checkpoints all files. An exit waits for that, whereas it would interrupt a busy thread.
    pub(crate) fn checkpoint_all(&self) {
        if let Some(open) = &mut *self.open.lock() {
            open.checkpoint(|_| true);
        }
    }

    /// Closes the connection. If it is the last one, that destroys the instance on this thread.
    pub(crate) fn close(&self) {
        self.close_connection();
        *self.is_closed.lock() = true;
        self.closed.notify_all();
    }

    /// Waits until another thread has called [`Shutdown::close`], or for `CLOSE_TIMEOUT`.
    pub(crate) fn wait_until_closed(&self) {
        let is_open = |is_closed: &mut bool| !*is_closed;
        self.closed
            .wait_while_for(&mut self.is_closed.lock(), is_open, CLOSE_TIMEOUT);
    }

    fn close_connection(&self) {
        let mut slot = self.open.lock();
        let Some(_busy) = busy() else {
            return;
        };
        let Some(OpenFiles { session, guarded }) = slot.take() else {
            return;
        };
        drop(slot);

        // In other hosts, this fails only if it has been done already, or in an invalidated
        // database, which writes nothing.
        let is_disabled = session.run(DISABLE).is_ok() || !self.is_in_new_shell;
        // Closing a file would leave its guard to the children that the process has forked.
        drop(guarded);
        if is_disabled || !ReopenGuard::is_any_database_reopened() {
            drop(session);
        } else {
            std::mem::forget(session);
        }
    }
}

impl Finalizer for Shutdown {
    fn forbids_statements(&self) -> bool {
        self.is_in_new_shell
    }

    fn finalize(&self) {
        if self.is_in_new_shell {
            // The reaper closes the instance as soon as statements are forbidden.
            self.wait_until_closed();
        } else if let Some(mut open) = self.open.lock().take() {
            open.checkpoint(|_| true);
            // Closing the connection could destroy the instance after its host has ended.
            std::mem::forget(open.session);
        }
    }
}

impl OpenFiles {
    fn guard(&mut self, file: &DatabaseFile, make_guard: fn(&Path) -> Option<ReopenGuard>) {
        let Ok(path) = std::path::absolute(&file.path) else {
            return;
        };
        if let Some(guard) = make_guard(&path) {
            let log = path.with_added_extension("wal");
            self.guarded
                .insert(file.oid.clone(), GuardedFile { log, guard });
        }
    }

    /// Checkpoints the chosen files that have a log. A failure loses nothing, since the log stays.
    fn checkpoint(&mut self, is_chosen: impl Fn(&DatabaseFile) -> bool) {
        let files = database_files(&self.session).unwrap_or_default();
        for file in files.into_iter().filter(is_chosen) {
            // The user may have attached the file since the last call of the extension.
            if !self.guarded.contains_key(&file.oid) {
                self.guard(&file, ReopenGuard::if_never_reopened);
            }
            let Some(GuardedFile { log, guard }) = self.guarded.get(&file.oid) else {
                continue;
            };
            if !guard.is_held() || !log.exists() {
                continue;
            }

            // CHECKPOINT of a lake itself would run DuckLake's maintenance. A catalog with another
            // name than this default is in the list itself.
            let database = if file.is_lake {
                format!("__ducklake_metadata_{}", file.name)
            } else {
                file.name
            };
            if let Err(error) = self.session.run(&sql!("CHECKPOINT {}", ident(&database))) {
                tracing::warn!(kind = ?error.kind(), database, "DuckDB checkpoint failed");
            }
        }
    }
}

fn database_files(session: &Session) -> Result<Vec<DatabaseFile>> {
    let rows = session.query(
        "SELECT database_name, database_oid::VARCHAR, (type = 'ducklake')::VARCHAR, path \
         FROM system.main.duckdb_databases() \
         WHERE type IN ('duckdb', 'ducklake') AND NOT readonly AND path IS NOT NULL",
    )?;
    let mut files = Vec::new();
    for mut row in rows.into_iter().map(Row::from) {
        let name = row.get()?;
        let oid = row.get()?;
        let is_lake = row.get()?;
        let path: String = row.get()?;
        files.push(DatabaseFile {
            name,
            oid,
            is_lake,
            path: path.strip_prefix("duckdb:").unwrap_or(&path).into(),
        });
    }
    Ok(files)
}

fn setting(session: &Session, name: &str) -> Result<Option<String>> {
    session.value(&sql!(
        "SELECT value FROM system.main.duckdb_settings() WHERE name = {}",
        literal(name)
    ))
}

/// Disables DuckDB's checkpoint in 2.0, where `lock_configuration` would forbid that later. In 1.5,
/// it is left to [`Shutdown::close`], because it would also affect `DETACH`.
fn disable_checkpoint_early(session: &Session, on_detach: &str) -> Result<()> {
    session.run(DISABLE).map_err(|error| {
        Error::input(format!("load the extension before you set lock_configuration, because it must disable the checkpoint on shutdown: {error}"))
    })?;
    // Keep the checkpoint on `DETACH`, which would otherwise be disabled too.
    if on_detach == "DEFAULT" {
        session.run("SET GLOBAL checkpoint_on_detach = 'ENABLED'")?;
    }
    Ok(())
}
