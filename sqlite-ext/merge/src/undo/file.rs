//! Applies an undo to a followed file, as one transaction of an ordinary SQLite client.
//!
//! Only SQLite opens the file here. Closing another descriptor would release SQLite's locks.
//!
//! The undo is planned from the store that follows the file.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use maniac_base::{BranchId, PageNo, PageSource};
use maniac_connection::ConnectionError;
use maniac_sql::{Name, sql};
use maniac_sqlite_format::quote_identifier;
use maniac_sqlite_host::{Atomic, Branch, Connection, HostError, is_refusal};
use maniac_store::{Snapshot, Store};

use super::computed::{self, tables_with_formulas};
use super::repetition::record_around;
use super::request::Undo;
use crate::apply::guard::SettingsGuard;
use crate::check::{Check, planned};
use crate::conflict::Policy;
use crate::error::{MergeError, Result};
use crate::merge::can_use_draft;
use crate::outcome::Merged;
use crate::planner::MergePlan;
use crate::schema_cache::schema_of;
use crate::sides::{Incoming, Sides};
use crate::three_way::Pair;

/// The offset in the database header of the number of reserved bytes in each page.
const RESERVED_BYTES_OFFSET: usize = 20;

fn refuse<T>(file: &Path, reason: &str) -> Result<T> {
    Err(MergeError::UnsafeFile {
        file: file.to_owned(),
        reason: reason.to_owned(),
    })
}

/// Returns the file that a store follows, if a stock SQLite may open it. Even a reader can harm the
/// other files, by a checkpoint or by rolling back a live journal.
///
/// # Errors
/// `UnsafeFile`, or `BadArgument` if the store follows no file.
pub fn writable_file(store: &Arc<Store>) -> Result<PathBuf> {
    let Some(file) = store.followed_file().path()? else {
        return Err(MergeError::BadArgument(format!(
            "{} follows no file",
            store.path().display()
        )));
    };
    // A copy of a store still has the path of the original's file, and must not change that file.
    if may_be_copy(store, &file) {
        return Err(MergeError::BadArgument(format!(
            "nothing changed, because {} is not the store beside {}, and may be a copy. Name the file to change",
            store.path().display(),
            file.display()
        )));
    }

    let (_, head) = store.newest_snapshot(BranchId::MAIN)?;
    if head.page_count() > 0
        && head.page(PageNo(1)).map_err(ConnectionError::from)?[RESERVED_BYTES_OFFSET] > 0
    {
        return refuse(
            &file,
            "its pages have reserved bytes, as for checksums that this SQLite would not update",
        );
    }
    if schema_of(&head)?
        .tables
        .iter()
        .any(|table| table.name.starts_with("__turso_internal"))
    {
        return refuse(&file, "Turso keeps state of its own in it");
    }
    check_locking(store, &file)?;
    Ok(file)
}

/// Returns true if the followed file has another store beside it, or this store lies beside
/// another file of the same name.
fn may_be_copy(store: &Store, file: &Path) -> bool {
    let resolved = |path: &Path| store.disk().resolve(path).ok();
    let has_other_store = resolved(&file.with_added_extension("maniac"))
        .is_some_and(|store_of_file| Some(store_of_file) != resolved(store.path()));
    let beside = store.path().with_extension("");
    let has_other_file = resolved(&beside).is_some_and(|file_of_store| {
        file_of_store != file && beside != store.path() && beside.file_name() == file.file_name()
    });
    has_other_store || has_other_file
}

/// Fails if the file's application uses locks that this SQLite would not see.
fn check_locking(store: &Store, file: &Path) -> Result<()> {
    // SQLite's dot-file locking creates the directory `.lock`. A file `-tshm` shows that Turso
    // coordinates the writers.
    for (suffix, is_directory) in [(".lock", true), ("-tshm", false)] {
        let mut beside = file.to_owned();
        beside.as_mut_os_string().push(suffix);
        if store
            .disk()
            .stat(&beside)
            .is_ok_and(|stat| stat.is_directory == is_directory)
        {
            return refuse(
                file,
                &format!("its application locks it through {}", beside.display()),
            );
        }
    }
    Ok(())
}

/// Fails if the connection cannot compute the entries of an index. REINDEX is only compiled.
fn check_indexes(db: &Connection, file: &Path) -> Result<()> {
    let mut names = db.prepare("SELECT name FROM main.sqlite_schema WHERE type = 'index'")?;
    for name in names
        .query_map([], |row| row.get(0))?
        .collect::<rusqlite::Result<Vec<String>>>()?
    {
        match db.prepare(&sql!("REINDEX main.{}", quote_identifier(&name))) {
            // SQLite cannot compile the statement without the index's functions and collations.
            Err(error) if is_refusal(&error) => {
                return refuse(
                    file,
                    &format!("its index {name} needs an extension that is not loaded ({error})"),
                );
            }
            Err(error) => return Err(error.into()),
            Ok(_) => {}
        }
    }
    Ok(())
}

/// Returns true if a plan changes a table that has a stored generated column or a computed index.
fn changes_formulas(ours: &Snapshot, plan: &MergePlan) -> Result<bool> {
    let touched = plan.touched_tables();
    let is_touched = |table: &Name| touched.contains(table);
    Ok(tables_with_formulas(ours)?.iter().any(is_touched))
}

/// The numbers that show whether a file has changed.
#[derive(Clone, Copy, PartialEq)]
struct Cookies {
    /// Changes with each commit of another connection.
    data_version: i64,
    schema_version: i64,
}

impl Cookies {
    fn read(db: &Connection) -> rusqlite::Result<Cookies> {
        let read = |name| db.pragma_query_value(Some("main"), name, |row| row.get(0));
        Ok(Cookies {
            data_version: read("data_version")?,
            schema_version: read("schema_version")?,
        })
    }
}

impl Undo {
    /// Applies the undo to the followed file, which `db` has open as `main`. Also returns how
    /// long it held the write lock. `catch_up` waits until `main` has the file's commits.
    ///
    /// # Errors
    /// `UnsafeFile`, or an error of a merge. [`Merged::outcome`] reports conflicts.
    pub fn apply_to_file(
        &self,
        db: &Connection,
        main: &Branch,
        catch_up: &dyn Fn() -> std::result::Result<(), HostError>,
    ) -> Result<(Merged, Duration)> {
        let file = writable_file(&main.store)?;
        let policy = self.options.policy;
        let guard = &SettingsGuard::for_merge(db, &self.options)?;
        let plan_current_state = || {
            check_indexes(db, &file)?;
            catch_up()?;
            let sides = Sides::of_undo(self.source(), &main.head()?, &self.options)?;
            self.check_computed_values(db, main, &sides, &file)?;
            Result::Ok(sides)
        };

        // While this is true, a plan may be applied although the file has changed since. Only under
        // `Abort` does every mismatch then roll it back.
        let mut is_optimistic = policy == Policy::Abort;
        let mut locked = Duration::ZERO;
        loop {
            // Plan without the write lock, so that the application need not wait.
            let before = Cookies::read(db)?;
            let mut sides = plan_current_state()?;
            let plan = sides.prepared.as_ref().expect("an undo has a plan");
            // The plan has a conflict that prevents it, or has nothing to do.
            if planned(plan, policy).rolled_back || !plan.source_changed {
                // The check ends before it writes, so it needs no write lock.
                let mut check = Check {
                    db,
                    guard,
                    atomic: Atomic::begin_deferred(db, main.vfs)?,
                    sides,
                };
                let (merged, _) = check.run(policy)?;
                return Ok((merged, locked));
            }

            // The checks for an earlier run and of computed values hold only for the planned state.
            is_optimistic &= !sides.is_repeatable(plan) && !changes_formulas(&sides.ours, plan)?;

            // Take the lock. If the file has changed since, plan again under the lock, unless the
            // plan compares every value that it overwrites.
            check_locking(&main.store, &file)?;
            // With `true`, the write lock is taken at once.
            let atomic = Atomic::begin_immediate(db, main.vfs)?;
            let start = Instant::now();
            let now = Cookies::read(db)?;
            let is_usable = now == before
                || (is_optimistic
                    && now.schema_version == before.schema_version
                    && plan.checks_every_write());
            if !is_usable {
                sides = plan_current_state()?;
            }
            let mut check = Check {
                db,
                guard,
                atomic,
                sides,
            };
            let (merged, has_changes) = check.run(policy)?;
            if has_changes && !self.options.is_dry_run {
                // Such an application may have opened the file in the meantime.
                check_locking(&main.store, &file)?;
                let ranges = check.sides.applied_ranges()?;
                record_around(&main.store, &ranges, || Ok(check.atomic.commit()?))?;
            }
            locked += start.elapsed();

            // The conflict of an outdated plan may be none, as when a keyless row's rowid is taken.
            // So try again, and this time accept only a current plan.
            let was_outdated = is_usable && now != before;
            if !(merged.applied.rolled_back && was_outdated) {
                return Ok((merged, locked));
            }
            is_optimistic = false;
        }
    }

    /// Makes the changes on a draft, and fails if the application's SQLite may compute other
    /// generated values or index entries for them.
    fn check_computed_values(
        &self,
        db: &Connection,
        main: &Branch,
        sides: &Sides<'_>,
        file: &Path,
    ) -> Result<()> {
        let Sides { ours, theirs, .. } = sides;
        if tables_with_formulas(ours)?.is_empty() && tables_with_formulas(theirs)?.is_empty() {
            return Ok(());
        }
        // A connection with functions or collations of its own is the application's.
        if !can_use_draft(db, Pair { ours, theirs })? {
            return Ok(());
        }
        let (merged, draft) = self.draft(main, ours)?;
        if merged.applied.rolled_back {
            return Ok(());
        }
        let restored = match self.source() {
            Incoming::Revert { before, .. } => Some(before),
            _ => None,
        };
        match computed::doubt(ours, &draft, restored)? {
            Some(reason) => refuse(file, &reason),
            None => Ok(()),
        }
    }
}
