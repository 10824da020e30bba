//! Advances a migration through its states. Every step can be repeated after a crash.

use std::time::{Duration, Instant};

use maniac_base::{BranchId, Kind, Version};
use maniac_connection::BranchWriter;
use maniac_history::migration::{MigrationRecord, MigrationState, Role, find_branch};
use maniac_history::schema_of;
use maniac_sql::sql;
use maniac_sqlite_host::private_connection::{in_memory, to_branch, to_snapshot};
use maniac_sqlite_host::{Atomic, Branch, Connection, Vfs};
use maniac_store::{MergedBranch, Snapshot, Task, TaskLock, VersionRef};

use crate::changes::ChangeFinder;
use crate::clock::StoppedClock;
use crate::effect::{Effect, effect};
use crate::error::{MigrateError, Result};
use crate::migration_record::save;
use crate::plan::Plan;
use crate::replay::Replay;
use crate::script::{self, Statement};
use crate::undo::Undo;
use crate::watchdog::{STEP, watch};

/// The replay is close enough once a round has no more rows than this, or takes no longer.
const CLOSE_ROWS: usize = 100;
const CLOSE_TIME: Duration = Duration::from_millis(20);
/// The replay gives up on getting closer after this many rounds that were no shorter than an
/// earlier one.
const MAX_SLOW_ROUNDS: u32 = 5;
const LOCK_TIMEOUT: Duration = Duration::from_secs(30);
const SAVE_INTERVAL: Duration = Duration::from_secs(1);

/// The caller of a migration's step.
#[derive(Clone, Copy)]
pub struct Observer<'o> {
    /// Returns false to interrupt the step.
    pub should_continue: &'o dyn Fn() -> bool,
    /// Receives the state and the estimated percentage of the script.
    pub report: &'o dyn Fn(MigrationState, u8),
}

/// A migration, with the lock that excludes the steps of all other migrations of the store.
pub struct Migration<'o> {
    record: MigrationRecord,
    vfs: &'static dyn Vfs,
    observer: Observer<'o>,
    _lock: TaskLock,
}

/// What the rounds of a replay share.
struct ReplaySession {
    plan: Plan,
    /// A connection to the work branch.
    target: Connection,
    finder: ChangeFinder,
    /// A connection to the finder's snapshot.
    old: Connection,
}

impl<'o> Migration<'o> {
    /// Opens a migration of `branch`.
    ///
    /// # Errors
    /// `NotFound`, or `Host` if the store cannot be read.
    pub fn open(branch: &Branch, name: &str, observer: Observer<'o>) -> Result<Migration<'o>> {
        let _lock = TaskLock::wait(branch.store.log(), Task::Migrate, observer.should_continue)?;
        let record = MigrationRecord::read(&branch.store, branch.id, name)?
            .ok_or_else(|| MigrateError::NotFound { name: name.into() })?;
        Ok(Migration {
            record,
            vfs: branch.vfs,
            observer,
            _lock,
        })
    }

    /// Creates a migration, or opens the one that has this name and script, unless it has failed
    /// or was undone. A completed one may have reached the branch by a fork or a merge.
    /// `foreign_keys` says whether they are enforced at the beginning of the script.
    ///
    /// # Errors
    /// `Exists`, `EffectUnknown`, `BadScript`, `Refused`, or `Host` for an invalid statement.
    pub fn create(
        branch: &Branch,
        name: &str,
        script: &str,
        foreign_keys: bool,
        observer: Observer<'o>,
    ) -> Result<Migration<'o>> {
        let store = &branch.store;
        // There, `main` only follows an application's file, and cannot be written.
        if let Some(file) = store.followed_file().path()?
            && branch.id == BranchId::MAIN
        {
            return Err(maniac_connection::ConnectionError::Followed { file }.into());
        }

        let _lock = TaskLock::wait(store.log(), Task::Migrate, observer.should_continue)?;
        let source = &branch.head()?;
        if let Some(record) = latest(source, name)?
            && record.state != MigrationState::Failed
            && !is_undone(&record, source, observer)?
        {
            let is_same_setting =
                record.foreign_keys == foreign_keys || record.state == MigrationState::Completed;
            if record.script != script || !is_same_setting {
                return Err(MigrateError::Exists { name: name.into() });
            }
            return Ok(Migration {
                record,
                vfs: branch.vfs,
                observer,
                _lock,
            });
        }

        // Analyze the script before anything is stored, so that a refused one leaves no trace.
        let mut record = MigrationRecord {
            store: store.clone(),
            name: name.to_owned(),
            source: source.branch(),
            script: script.to_owned(),
            state: MigrationState::Created,
            percent: 0,
            error: None,
            foreign_keys,
            started_ms: store.now_ms(),
            warnings: Vec::new(),
        };
        // `admit` refuses a script that needs too many rows at once.
        record.warnings = plan(&record, source)?.admit(&to_snapshot(source)?)?;
        let migration = Migration {
            record,
            vfs: branch.vfs,
            observer,
            _lock,
        };
        // Remove what an earlier migration of this name has left. `None` forks at the head.
        migration.remove()?;
        migration.fork(&migration.record.branch(Role::State), None)?;
        save(&migration.record)?;
        Ok(migration)
    }

    /// Returns what the author of the script should know before the cutover, one line each.
    pub fn warnings(&self) -> &[String] {
        &self.record.warnings
    }

    /// Runs the script if necessary, and replays until the migration is ready for its cutover.
    ///
    /// # Errors
    /// `Held` if a row written since the start is rejected. After `Failed`, no step can succeed.
    pub fn prepare(&mut self) -> Result<MigrationState> {
        if self.record.state != MigrationState::Completed {
            self.recording_errors(|migration| {
                migration.catch_up()?;
                Ok(())
            })?;
        }
        Ok(self.record.state)
    }

    /// Returns the version of the switch. Writers wait only for the last round and the switch.
    ///
    /// # Errors
    /// Fails as [`Migration::prepare`] does, or with `Host` if the source stays locked. A repeated
    /// call can fail with `Undone` or `EffectUnknown`.
    pub fn cut_over(branch: &Branch, name: &str, observer: Observer<'o>) -> Result<Version> {
        let _lock = TaskLock::wait(branch.store.log(), Task::Migrate, observer.should_continue)?;
        let head = branch.head()?;
        let record =
            latest(&head, name)?.ok_or_else(|| MigrateError::NotFound { name: name.into() })?;
        let mut migration = Migration {
            record,
            vfs: branch.vfs,
            observer,
            _lock,
        };
        // A repeated call returns the version of the earlier cutover.
        if migration.record.state == MigrationState::Completed {
            let is_undone = is_undone(&migration.record, &head, observer)?;
            return match head.merge_of(&migration.migrated()?) {
                Some(version) if !is_undone => Ok(version),
                _ => Err(MigrateError::Undone { name: name.into() }),
            };
        }

        migration.recording_errors(|migration| {
            let mut session = migration.catch_up()?;
            // The last round runs under the source's write lock, so that it misses no commit.
            migration.set_state(MigrationState::Cutover)?;
            let writer = migration.lock_source()?;
            migration.replay(&mut session, writer.head())?;
            let version = writer.fast_forward(&migration.migrated()?)?;
            tracing::info!(%version, "a migration has cut over");
            migration.set_state(MigrationState::Completed)?;
            Ok(version)
        })
    }

    /// Cancels the migration, or undoes its cutover. Returns the source's version.
    ///
    /// # Errors
    /// `LostWrites` or `SchemaChanged` if the cutover cannot be undone. Nothing changes then.
    pub fn roll_back(self) -> Result<Version> {
        // An earlier attempt may have switched back, and ended before it removed the migration.
        let is_undone = match self.record.head_of(&self.record.branch(Role::Undo))? {
            Some(undo) => self.record.source_head()?.merge_of(&undo).is_some(),
            None => false,
        };
        if self.record.state == MigrationState::Completed
            && !is_undone
            && let Err(error) = self.undo()
        {
            self.drop_branch(&self.record.branch(Role::Undo))?;
            return Err(error);
        }
        self.remove()?;
        Ok(self.record.source_head()?.version())
    }

    /// Removes the migration's branches and its tag.
    ///
    /// # Errors
    /// `Host` if the store cannot be written.
    pub fn remove(&self) -> Result<()> {
        // Drop the state first. If a crash leaves the rest, nothing refers to it, and the next
        // migration of this name removes it.
        for role in [Role::State, Role::Undo, Role::Work] {
            self.drop_branch(&self.record.branch(role))?;
        }
        self.untag()
    }

    /// Runs a step, and stores the error that holds the migration or makes it fail.
    fn recording_errors<T>(&mut self, step: impl FnOnce(&mut Self) -> Result<T>) -> Result<T> {
        let name = self.record.name.clone();
        // Every run of the script must see the same current time.
        let _clock = StoppedClock::at(self.record.started_ms);
        if self.record.state == MigrationState::Failed {
            return Err(MigrateError::Failed {
                name,
                reason: self.record.error.clone().unwrap_or_default(),
            });
        }
        // Only an error that a repetition would meet again is recorded. Others, such as a busy lock
        // or an interrupt, leave the state as it is.
        let error = match step(self) {
            Err(error) if matches!(error.kind(), Kind::Input | Kind::Misuse) => error,
            outcome => return outcome,
        };

        // Once the script has run, bad input is a row that the user can still fix, so the migration
        // is only held.
        let is_held = error.kind() == Kind::Input && self.record.migrated()?.is_some();
        self.record.state = if is_held {
            MigrationState::ReplayingChangesets
        } else {
            MigrationState::Failed
        };
        self.record.error = Some(error.to_string());
        save(&self.record)?;
        if is_held {
            return Err(MigrateError::Held {
                name,
                reason: error.to_string(),
            });
        }

        // Attempt both removals, even if the first one fails.
        let dropped = self.drop_branch(&self.record.branch(Role::Work));
        let untagged = self.untag();
        dropped?;
        untagged?;
        Err(MigrateError::Failed {
            name,
            reason: error.to_string(),
        })
    }

    fn set_state(&mut self, state: MigrationState) -> Result<()> {
        self.record.state = state;
        self.record.error = None;
        self.record.percent = if state > MigrationState::ApplyingDdl {
            100
        } else {
            0
        };
        (self.observer.report)(state, self.record.percent);
        save(&self.record)
    }

    /// Returns the head of the work branch, on which the script has run.
    fn migrated(&self) -> Result<Snapshot> {
        self.record
            .migrated()?
            .ok_or_else(|| MigrateError::Diverged("its branch was dropped".into()))
    }

    /// Runs the script unless that has been done, and replays until the work branch is close to
    /// the source.
    fn catch_up(&mut self) -> Result<ReplaySession> {
        if self.record.migrated()?.is_none() {
            self.run_script()?;
        }
        if self.record.state != MigrationState::ReadyForCutover {
            self.set_state(MigrationState::ReplayingChangesets)?;
        }

        let migrated = self.migrated()?;
        // This is the version of the source that the work branch has reached.
        let replayed = self.record.replayed(&migrated)?;
        let plan = plan(&self.record, &replayed)?;
        let target = to_branch(migrated.store(), migrated.branch())?;
        let old = to_snapshot(&replayed)?;
        let mut session = ReplaySession {
            plan,
            target,
            old,
            finder: ChangeFinder::new(replayed)?,
        };

        let mut fewest_rows = usize::MAX;
        let mut slow_rounds = 0;
        while slow_rounds < MAX_SLOW_ROUNDS {
            let start = Instant::now();
            let rows = self.replay(&mut session, &self.record.source_head()?)?;
            if rows <= CLOSE_ROWS || start.elapsed() <= CLOSE_TIME {
                break;
            }
            if rows >= fewest_rows {
                slow_rounds += 1;
            }
            fewest_rows = fewest_rows.min(rows);
        }
        if self.record.state != MigrationState::ReadyForCutover {
            self.set_state(MigrationState::ReadyForCutover)?;
        }
        Ok(session)
    }

    /// Runs the script in one transaction on a new work branch.
    fn run_script(&mut self) -> Result<()> {
        self.set_state(MigrationState::ApplyingDdl)?;
        // With `None`, the work branch starts at the source's head.
        let fork = self.fork(&self.record.branch(Role::Work), None)?;
        let source = fork.store().snapshot(self.record.source, fork.version())?;
        let plan = plan(&self.record, &source)?;
        let db = to_branch(fork.store(), fork.branch())?;
        // With `true`, the write lock is taken at once.
        let atomic = Atomic::begin_immediate(&db, self.vfs)?;

        // Each statement that scans a table is an equal share of the progress.
        let total = plan
            .statements
            .iter()
            .filter(|statement| statement.scanned_table.is_some())
            .count()
            .max(1);
        let mut done = 0;
        let mut saved_at = Instant::now();
        for statement in &plan.statements {
            let expected = statement
                .scanned_table
                .as_ref()
                .map_or(f64::INFINITY, |table| estimate_steps(&db, statement, table));
            let mut steps = 0.0;
            // `watch` calls this after every `STEP` instructions, and interrupts if it returns
            // false.
            let mut tick = || {
                steps += f64::from(STEP);
                let fraction = (steps / expected).min(0.99);
                let percent = 100.0 * (done as f64 + fraction) / total as f64;
                self.record.percent = percent.min(99.0) as u8;
                (self.observer.report)(MigrationState::ApplyingDdl, self.record.percent);
                if saved_at.elapsed() >= SAVE_INTERVAL {
                    saved_at = Instant::now();
                    if let Err(error) = save(&self.record) {
                        tracing::warn!(kind = ?error.kind(), "cannot store a migration's progress");
                    }
                }
                (self.observer.should_continue)()
            };
            watch(&db, &mut tick, || statement.run(&db))?;
            if statement.scanned_table.is_some() {
                done += 1;
            }
        }
        // Recording a merge stores the replayed version atomically with the rows.
        Ok(atomic.commit_merge(&source)?)
    }

    /// Brings the work branch to `head` of the source, and returns the number of replayed rows.
    fn replay(&self, session: &mut ReplaySession, head: &Snapshot) -> Result<usize> {
        if !(self.observer.should_continue)() {
            return Err(MigrateError::Interrupted);
        }

        // Move the tag to `head`. It keeps the version until a checkpoint pins it as a merge base,
        // and for a rollback.
        self.untag()?;
        let tag = self.record.branch(Role::Work);
        head.store().refs().create_tag(
            &tag,
            self.record.source,
            Some(VersionRef::Version(head.version())),
        )?;

        let schema_changed = || {
            MigrateError::Diverged(
                "the schema of the source has changed since the start; start it again".into(),
            )
        };
        // `None` means that the schema of the source has changed.
        let changes = session.finder.advance(head)?.ok_or_else(schema_changed)?;
        let new = to_snapshot(head)?;
        let atomic = Atomic::begin_immediate(&session.target, self.vfs)?;
        let replay = Replay {
            plan: &session.plan,
            old: &session.old,
            new: &new,
            target: &session.target,
        };
        // This one read transaction serves all queries on that version.
        new.execute_batch("BEGIN")?;
        let rows = watch(
            &session.target,
            &mut || (self.observer.should_continue)(),
            || replay.run(&changes),
        )?;
        // Recording a merge stores the replayed version atomically with the rows.
        atomic.commit_merge(head)?;
        session.old = new;
        Ok(rows)
    }

    /// Switches the source back to the old schema, unless that would lose writes.
    fn undo(&self) -> Result<()> {
        let _clock = StoppedClock::at(self.record.started_ms);
        let store = &self.record.store;
        let name = &self.record.name;

        // The undo branch starts at the source's last version before the cutover.
        // The work branch has the content that the source got at the cutover.
        let cutover = self.migrated()?;
        let tag = store.refs().resolve(
            self.record.source,
            VersionRef::Tag(self.record.branch(Role::Work)),
        )?;
        let before = self.fork(&self.record.branch(Role::Undo), Some(tag))?;
        let plan = plan(&self.record, &before)?;
        let target = to_branch(store, before.branch())?;
        let old = to_snapshot(&cutover)?;
        let mut finder = ChangeFinder::new(cutover)?;

        // Carry the writes since the cutover back, while the source's writers wait.
        let writer = self.lock_source()?;
        let changes = finder
            .advance(writer.head())?
            .ok_or_else(|| MigrateError::SchemaChanged { name: name.clone() })?;
        let atomic = Atomic::begin_immediate(&target, self.vfs)?;
        let lost = Undo {
            plan: &plan,
            cutover: &old,
            head: &to_snapshot(writer.head())?,
            target: &target,
        }
        .run(&changes)?;
        if !lost.is_empty() {
            return Err(MigrateError::LostWrites(lost));
        }
        atomic.commit_merge(writer.head())?;
        let (_, undone) = store.newest_snapshot(before.branch())?;
        writer.fast_forward(&undone)?;
        Ok(())
    }

    fn lock_source(&self) -> Result<BranchWriter> {
        let stop = || !(self.observer.should_continue)();
        Ok(BranchWriter::lock(
            self.vfs.process(),
            &self.record.store,
            self.record.source,
            LOCK_TIMEOUT,
            &stop,
        )?)
    }

    /// Creates a branch of the source, in place of any earlier one, and returns its snapshot.
    /// It starts at the version `at`, or else at the source's head.
    fn fork(&self, name: &str, at: Option<Version>) -> Result<Snapshot> {
        self.drop_branch(name)?;
        let store = &self.record.store;
        let refs = self.record.store.refs();
        let branch = refs.create_branch(
            name,
            &refs.branch_by_id(self.record.source)?.name,
            at.map(VersionRef::Version),
        )?;
        Ok(store.newest_snapshot(branch.id)?.1)
    }

    fn drop_branch(&self, name: &str) -> Result<()> {
        let store = &self.record.store;
        if find_branch(store, name)?.is_some() {
            store.refs().drop_branch(name)?;
        }
        Ok(())
    }

    /// Removes the tag that keeps the last replayed version. It has the name of the work branch.
    fn untag(&self) -> Result<()> {
        let refs = self.record.store.refs();
        let name = self.record.branch(Role::Work);
        if refs.tags()?.iter().any(|tag| tag.name == name) {
            refs.drop_tag(&name)?;
        }
        Ok(())
    }
}

/// Returns the newest migration with this name: the branch's own, or one whose cutover the branch
/// has inherited. Fails if the record of an inherited cutover is gone.
fn latest(head: &Snapshot, name: &str) -> Result<Option<MigrationRecord>> {
    let store = head.store();
    let has_role = |role: Role, branch: &str| role.migration_of(branch) == Some(name);
    let local_record = MigrationRecord::read(store, head.branch(), name)?;
    let state_branch = match &local_record {
        Some(record) => Some(store.refs().branch(&record.branch(Role::State))?),
        None => None,
    };

    // The last switch is inherited if it is a cutover on another branch, and is newer than this
    // branch's own migration.
    // A *switch* is a cutover or a rollback. Each is recorded as a merge of its branch.
    let switches = head
        .merged_branches(&|branch| has_role(Role::Work, branch) || has_role(Role::Undo, branch));
    let inherited = switches.into_iter().max().filter(|last| {
        has_role(Role::Work, &last.name)
            && last.parent != head.branch()
            && state_branch.is_none_or(|state| state.fork < last.version)
    });
    let Some(work) = inherited else {
        return Ok(local_record);
    };
    match record_of(head, &work)? {
        Some(record) => Ok(Some(record)),
        None => Err(MigrateError::EffectUnknown { name: name.into() }),
    }
}

/// Returns the completed migration of a work branch, unless it was dropped or replaced.
fn record_of(head: &Snapshot, work: &MergedBranch) -> Result<Option<MigrationRecord>> {
    let exists = find_branch(head.store(), &work.name)?.is_some_and(|branch| branch.id == work.id);
    if !exists {
        return Ok(None);
    }
    let Some(name) = Role::Work.migration_of(&work.name) else {
        return Ok(None);
    };
    Ok(MigrationRecord::read(head.store(), work.parent, name)?
        .filter(|record| record.state == MigrationState::Completed))
}

/// Returns true if the migration was completed and `head` lacks its effect. Fails if the history
/// does not show that.
fn is_undone(record: &MigrationRecord, head: &Snapshot, observer: Observer<'_>) -> Result<bool> {
    // No comparison is needed if nothing has been committed since the cutover.
    if record.state != MigrationState::Completed
        || record.cutover_version()? == Some(head.version())
    {
        return Ok(false);
    }
    let unknown = || MigrateError::EffectUnknown {
        name: record.name.clone(),
    };
    // These are the snapshots before and after the cutover.
    let cutover @ [before, after] = &record.around_cutover()?.ok_or_else(unknown)?;

    // Collect the cutovers since this one, newest first, because they may have changed its effect.
    let mut merged = head.merged_branches(&|name| Role::Work.migration_of(name).is_some());
    let mut later = Vec::new();
    merged.sort();
    for work in merged
        .iter()
        .rev()
        .take_while(|work| work.id != after.branch())
    {
        if let Some(record) = record_of(head, work)?
            && let Some(cutover) = record.around_cutover()?
        {
            later.push(cutover);
        }
    }

    match effect(
        cutover,
        &plan(record, before)?.changed,
        head,
        &later,
        observer.should_continue,
    )? {
        Effect::Unknown => Err(unknown()),
        Effect::Undone => Ok(true),
        Effect::Present => Ok(false),
    }
}

/// Analyzes the migration's script against the schema of `source`.
fn plan(record: &MigrationRecord, source: &Snapshot) -> Result<Plan> {
    let statements = script::parse(&record.script, record.foreign_keys)?;
    Plan::new(
        statements,
        &to_snapshot(source)?,
        &*schema_of(source)?,
        in_memory()?,
    )
}

/// Estimates the instructions of a statement, as if it ran half of its program for each row.
fn estimate_steps(db: &Connection, statement: &Statement, table: &str) -> f64 {
    let estimate = || {
        let count = sql!(
            "SELECT count(*) FROM {}",
            maniac_sqlite_format::quote_identifier(table)
        );
        let instructions = db
            .prepare(&sql!("EXPLAIN {}", statement.sql))?
            .query_map([], |_| Ok(()))?
            .count();
        db.query_row(&count, [], |row| {
            Ok(row.get::<_, f64>(0)? * instructions as f64 / 2.0)
        })
    };
    // Ignore an error, because running the statement reports it.
    estimate().unwrap_or(f64::INFINITY).max(1.0)
}
