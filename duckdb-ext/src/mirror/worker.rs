//! A mirror's thread: waits for commits, gathers them into batches, applies them, and recovers from what goes wrong.

use std::ops::ControlFlow;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::{Arc, Weak};
use std::thread;
use std::time::{Duration, Instant};

use maniac_base::Version;

use super::checkpoints;
use super::pace::{Pace, wait_for_company};
use super::report::{Report, Retry, State};
use super::status::{Half, Mirror, Wish};
use crate::apply::{Applier, Occasion};
use crate::error::{Error, Result};
use crate::host::{ReopenGuard, busy, give_way};
use crate::sessions::Sessions;
use crate::source::Coalesce;
use crate::source::{Commit, now_ms};
use crate::target::Wal;

/// Bytes of changes in memory that a batch may hold; a single larger transaction is applied alone.
const BATCH_MEMORY: usize = 96 << 20;
/// Commits of a batch while the mirror is behind: fewer, larger transactions are what lets it catch up.
const CATCH_UP_COMMITS: usize = 20_000;
/// Waits after a failure: doubled up to the longest.
const FIRST_RETRY: Duration = Duration::from_millis(20);
const LONGEST_RETRY: Duration = Duration::from_secs(5);
/// The lake of a tiered mirror looks so often whether it has something to do, unless it is called.
const LAKE_REST: Duration = Duration::from_secs(1);
/// A mirror without commits for so long rests, and writes down where it stands.
const QUIET: Duration = Duration::from_secs(4);
/// The longest sleep without a look at the store. Commits and wishes wake the thread at once; this is only for what
/// cannot, such as a store on a file system that does not share memory between machines.
pub const LONGEST_SLEEP: Duration = Duration::from_secs(5);

/// Starts the thread of a mirror that was just attached.
pub fn start(sessions: &Arc<Sessions>, mirror: &Arc<Mirror>, applier: Applier) -> Result<()> {
    let connection = applier.connection();
    let wal = Wal::find(connection)?;
    mirror.activity.get_or_init(|| connection.session.activity().clone());
    let guard = connection.target.file(&connection.session)?.and_then(|path| ReopenGuard::new(path.as_ref()));
    let at = applier.version();
    let beginning = mirror.beginning(at);
    let (tables, direct_writes, views) = (tables_of(&applier), applier.direct_writes(), applier.views());
    tell_views(mirror, &applier);
    mirror.update(|report| {
        tables(report);
        report.views = views;
        report.direct_writes = direct_writes;
        report.applied = at;
        report.complete = at;
        report.state = beginning;
        report.copying = None;
    });
    let (weak, worker) = (Arc::downgrade(sessions), mirror.clone());
    let thread = thread::Builder::new()
        .name(format!("maniac {}", mirror.name))
        .spawn(move || {
            let outcome = catch_unwind(AssertUnwindSafe(|| run(&weak, &worker, applier, wal)));
            drop(guard);
            worker.update(|report| {
                report.state = State::Detached;
                if outcome.is_err() {
                    report.errors += 1;
                    report.last_error = Some("the mirror's thread panicked; this is a defect".to_string());
                }
            });
        })
        .map_err(|error| Error::input(format!("cannot start a thread: {error}")))?;
    mirror.set_thread(thread);
    Ok(())
}

/// Puts into a report what is to be told of the applier's tables.
pub fn tables_of(applier: &Applier) -> impl FnOnce(&mut Report) + use<> {
    let (differing, stopped, mappings) = (applier.differing(), applier.stopped(), applier.mappings().clone());
    let lineage = applier.lineage().clone();
    move |report| {
        (report.differing, report.stopped, report.mappings, report.lineage) =
            (differing, stopped, mappings, lineage.into())
    }
}

fn run(sessions: &Weak<Sessions>, mirror: &Mirror, mut applier: Applier, wal: Option<Wal>) {
    // Whatever the store's head is, the first look does not wait for it to move.
    let mut seen = Version(0);
    let mut pace = Pace::default();
    let mut schedule = Schedule::new(&applier);
    if matches!(mirror.half, Some(Half::Lake(_))) {
        give_way();
    }
    loop {
        if let Some(errand) = mirror.errand() {
            let done = mirror.at_work(sessions, || {
                errand(&mut applier);
                Ok(())
            });
            match done {
                // The errand's call learns from this that it is done.
                Ok(ControlFlow::Continue(())) => tell_views(mirror, &applier),
                _ => break,
            }
        }
        match mirror.wish() {
            Wish::Run => {}
            Wish::Pause => {
                mirror.rest_paused();
                if mirror.wish() == Wish::Pause {
                    continue;
                }
                let beginning = mirror.beginning(mirror.report().complete);
                mirror.update(|report| {
                    report.state = beginning;
                    report.retry = None;
                });
                seen = Version(0);
                continue;
            }
            Wish::Stop => break,
        }
        if tend_tiers(sessions, mirror, &mut applier).is_break() {
            break;
        }
        mirror.begin();
        let before = applier.version();
        let outcome = match schedule.is_due() {
            true => scheduled(sessions, mirror, &mut applier, &mut schedule),
            false => step(sessions, mirror, &mut applier, &mut seen, &mut pace),
        };
        let outcome = match outcome {
            Err(Error::Forgotten(_)) => catch_up(sessions, mirror, &mut applier),
            Ok(ControlFlow::Continue(())) if applier.due_evolution().is_some() => {
                evolve(sessions, mirror, &mut applier)
            }
            outcome => outcome,
        };
        match outcome {
            Ok(ControlFlow::Continue(())) => {
                if let Some(wal) = wal.as_ref().filter(|_| applier.version() != before)
                    && let Err(error) = checkpoints::tend(sessions, mirror, &applier.connection().session, wal)
                {
                    mirror.update(|report| report.note(&error));
                }
            }
            Ok(ControlFlow::Break(())) => break,
            // Only another commit can change that, for which the next step waits.
            Err(error @ Error::Unreadable { .. }) => mirror.update(|report| {
                report.retry = None;
                if report.stuck.replace(seen).is_none() {
                    report.errors += 1;
                }
                report.state = State::Error;
                report.last_error = Some(error.to_string());
            }),
            // The batch is retried at once after the call that has interrupted it.
            Err(error) if error.is_interrupt() && mirror.is_called() => seen = Version(0),
            Err(error) if error.is_final() => mirror.give_up(|report| report.failed(&error, None)),
            Err(error) => {
                let failures = mirror.report().retry.map_or(0, |retry| retry.failures) + 1;
                let wait = FIRST_RETRY.saturating_mul(1 << failures.min(16)).min(LONGEST_RETRY);
                let retry = Retry { failures, at_ms: now_ms() + wait.as_millis() as i64 };
                mirror.update(|report| report.failed(&error, Some(retry)));
                mirror.rest(Instant::now() + wait);
            }
        }
    }
    leave(sessions, mirror, applier);
}

/// Reports the views that maintain themselves, of which some may be new, gone or stopped.
fn tell_views(mirror: &Mirror, applier: &Applier) {
    let views = applier.maintained_views();
    mirror.update(|report| report.maintained_views = views);
}

/// What a half of a tiered mirror does between two batches. What fails is reported, and batches go on.
fn tend_tiers(sessions: &Weak<Sessions>, mirror: &Mirror, applier: &mut Applier) -> ControlFlow<()> {
    match &mirror.half {
        None => return ControlFlow::Continue(()),
        Some(Half::Hot(link, lake)) if link.map(applier.mappings(), applier.version()) => {
            _ = lake.urge(applier.version())
        }
        Some(_) => {}
    }
    match mirror.at_work(sessions, || applier.tend_tiers()) {
        Ok(ControlFlow::Break(())) => return ControlFlow::Break(()),
        // The hot half is to look at what the lake has told.
        Ok(_) if mirror.target.lake => mirror.source.interrupt(),
        Ok(_) => {}
        Err(error) => {
            mirror.update(|report| report.note(&error));
            if mirror.target.lake {
                mirror.rest(Instant::now() + LAKE_REST);
            }
        }
    }
    ControlFlow::Continue(())
}

/// Whether the lake of a tiered mirror has nothing to flush yet. Then it rests for a while: commits don't wake it.
fn rests_until_flush(mirror: &Mirror) -> bool {
    let Some(Half::Lake(link)) = &mirror.half else { return false };
    let left = link.until_flush();
    let rests = !left.is_zero() && !mirror.is_urgent() && mirror.report().state == State::Streaming;
    if rests {
        mirror.rest(Instant::now() + left.min(LAKE_REST));
    }
    rests
}

/// One step of an evolution, between two batches.
fn evolve(sessions: &Weak<Sessions>, mirror: &Mirror, applier: &mut Applier) -> Result<ControlFlow<()>> {
    let stepped = mirror.at_work(sessions, || Ok(applier.step_evolution()?.then(|| applier.refresh_views())))?;
    let ControlFlow::Continue(Some(views)) = stepped else { return Ok(stepped.map_continue(drop)) };
    let tables = tables_of(applier);
    mirror.update(|report| {
        tables(report);
        report.views = views.unwrap_or_default();
    });
    tell_views(mirror, applier);
    Ok(ControlFlow::Continue(()))
}

/// Copies the tables anew, since the store does not keep what follows the version that they show.
fn catch_up(sessions: &Weak<Sessions>, mirror: &Mirror, applier: &mut Applier) -> Result<ControlFlow<()>> {
    let copied = mirror.at_work(sessions, || applier.catch_up_by_copy())?;
    tell_views(mirror, applier);
    let (version, tables) = (applier.version(), tables_of(applier));
    mirror.update(|report| {
        report.views = applier.views();
        tables(report);
        report.applied = version;
        report.complete = report.complete.max(version);
    });
    Ok(copied)
}

/// Detaches, unless the process is ending: then DuckDB must not be entered, and what is open stays so.
fn leave(sessions: &Weak<Sessions>, mirror: &Mirror, applier: Applier) {
    let _turn = mirror.turn.as_ref().map(|turn| turn.lock());
    let upgraded = sessions.upgrade();
    let Some(sessions) = upgraded else {
        // The applier's connection is closed here.
        match busy() {
            Some(_busy) => drop(applier),
            None => std::mem::forget(applier),
        }
        return;
    };
    let Some(_work) = sessions.work() else {
        std::mem::forget(applier);
        return;
    };
    if let Err(error) = applier.detach() {
        mirror.update(|report| report.last_error = Some(error.to_string()));
    }
}

/// Waits for commits and applies one batch of them, or returns when there is nothing to do for now. Breaks when the
/// process is ending.
fn step(
    sessions: &Weak<Sessions>,
    mirror: &Mirror,
    applier: &mut Applier,
    seen: &mut Version,
    pace: &mut Pace,
) -> Result<ControlFlow<()>> {
    if rests_until_flush(mirror) {
        return Ok(ControlFlow::Continue(()));
    }
    let source = &*mirror.source;
    // What has failed is tried again whether there is something new or not.
    let sleep = applier.next_refresh().map_or(LONGEST_SLEEP, |left| left.min(LONGEST_SLEEP));
    let sleep = mirror.report().retry.map_or(sleep, |_| Duration::ZERO);
    let sleep = applier.due_evolution().map_or(sleep, |_| Duration::ZERO);
    // The lake of a tiered mirror comes here to flush, and not to wait.
    let flushes = matches!(mirror.half, Some(Half::Lake(_))) && mirror.report().stuck.is_none();
    let sleep = if flushes { Duration::ZERO } else { sleep };
    let head = source.wait(*seen, sleep, &|| mirror.is_called() || applier.has_move())?;
    if mirror.is_called() {
        return Ok(ControlFlow::Continue(()));
    }
    let behind = mirror.report().state == State::CatchingUp;
    // Let company gather, unless the last batch is long past, a whole batch is there, or somebody waits.
    if let Some(due) = pace.due(mirror).filter(|_| !behind) {
        // An evolution has use for that time, and so have moves between tiers.
        if (applier.due_evolution().is_some() || applier.has_move()) && !mirror.is_urgent() {
            return Ok(ControlFlow::Continue(()));
        }
        wait_for_company(mirror, applier.version(), due)?;
        if mirror.is_called() {
            return Ok(ControlFlow::Continue(()));
        }
    }
    // After a failure, so that the batch follows on what the mirror really shows.
    if mirror.at_work(sessions, || applier.make_sure())?.is_break() {
        return Ok(ControlFlow::Break(()));
    }
    if applier.next_refresh() == Some(Duration::ZERO) {
        if mirror.at_work(sessions, || applier.refresh_maintained())?.is_break() {
            return Ok(ControlFlow::Break(()));
        }
        mirror.update(tables_of(applier));
        tell_views(mirror, applier);
    }
    let ControlFlow::Continue(repaired) = mirror.at_work(sessions, || applier.repair_damage())? else {
        return Ok(ControlFlow::Break(()));
    };
    if repaired > 0 {
        let tables = tables_of(applier);
        mirror.update(|report| {
            report.repaired += repaired;
            tables(report);
        });
    }
    let gathered = gather(mirror, applier, behind);
    if matches!(gathered, Err(Error::Unreadable { .. })) {
        *seen = head;
    }
    let (mut batch, mut more) = gathered?;
    if batch.is_empty() {
        *seen = head;
        let arrive = || {
            mirror.update(|report| {
                report.complete = report.complete.max(head);
                report.well(State::Streaming);
            });
        };
        // Nobody who waits has to wait for what else is done now, unless that is what failed before.
        let failed = mirror.report().retry.is_some();
        if !failed {
            arrive();
        }
        if applier.is_open() && pace.is_quiet(QUIET) {
            let settled = mirror.at_work(sessions, || applier.settle())?;
            if settled.is_break() {
                return Ok(settled);
            }
        }
        if failed {
            arrive();
        }
        return Ok(ControlFlow::Continue(()));
    }
    let outcome = pace.batch(|| mirror.at_work(sessions, || applier.apply(&batch)));
    let joined = batch.iter().find(|commit| commit.transactions > 1).map(|commit| commit.version);
    if let (Err(_), Some(joined)) = (&outcome, joined) {
        applier.read_each(joined);
    }
    if outcome.as_ref().is_err_and(Error::is_about_a_value)
        && (joined.is_some() || batch.iter().any(|commit| !commit.left_out.is_empty()))
    {
        applier.follow_next();
        return Ok(ControlFlow::Continue(()));
    }
    let ControlFlow::Continue((count, applied)) = outcome? else {
        return Ok(ControlFlow::Break(()));
    };
    more |= count < batch.len();
    batch.truncate(count);
    let last = batch.last().map_or(Version(0), |commit| commit.version);
    let time_ms = batch.last().map_or(0, |commit| commit.time_ms);
    if !more {
        *seen = head.max(last);
    }
    applier.note_views(applied.altered || batch.iter().any(|commit| commit.schema.is_some()));
    // Views wait for the end of a backlog, unless the types that they were translated for have changed.
    let mut views = None;
    if !more || applied.widened > 0 {
        match mirror.at_work(sessions, || Ok(applier.refresh_views()))? {
            ControlFlow::Continue(refreshed) => views = refreshed,
            ControlFlow::Break(()) => return Ok(ControlFlow::Break(())),
        }
    }
    if let Some((_, lake)) = mirror.tiers().filter(|(link, _)| link.count(last, applied.rows)) {
        lake.urge(last);
    }
    let tables = applied.altered.then(|| tables_of(applier));
    if applied.altered {
        tell_views(mirror, applier);
    }
    mirror.update(|report| {
        if let Some(tables) = tables {
            tables(report);
        }
        if let Some(views) = views {
            report.views = views;
        }
        report.applied = last;
        report.applied_time_ms = time_ms;
        report.complete = if more { last } else { head.max(last) };
        report.count(batch.iter().map(|commit| commit.transactions).sum(), applied);
        report.well(if more { State::CatchingUp } else { State::Streaming });
    });
    Ok(ControlFlow::Continue(()))
}

/// When a mirror in a lake is maintained next.
struct Schedule {
    every: Duration,
    /// `None` for never.
    next: Option<Instant>,
}

impl Schedule {
    fn new(applier: &Applier) -> Schedule {
        let every = applier.upkeep().map_or(Duration::ZERO, |upkeep| upkeep.every);
        let mut schedule = Schedule { every, next: None };
        schedule.put_off();
        schedule
    }

    fn is_due(&self) -> bool {
        self.next.is_some_and(|next| next <= Instant::now())
    }

    fn put_off(&mut self) {
        self.next = (!self.every.is_zero()).then(|| Instant::now() + self.every);
    }
}

/// Maintains the mirror as its schedule says. What fails is reported and tried again next time; batches go on.
fn scheduled(
    sessions: &Weak<Sessions>,
    mirror: &Mirror,
    applier: &mut Applier,
    schedule: &mut Schedule,
) -> Result<ControlFlow<()>> {
    let Some(order) = applier.due() else { return Ok(ControlFlow::Continue(())) };
    let outcome = mirror.at_work(sessions, || {
        let maintained = applier.maintain(&order);
        let surveyed = applier.survey(Occasion::Maintenance);
        Ok(maintained.and(surveyed))
    })?;
    schedule.put_off();
    match outcome {
        ControlFlow::Break(()) => return Ok(ControlFlow::Break(())),
        ControlFlow::Continue(Ok(())) => mirror.update(|report| {
            report.maintained(&order);
            report.unmaintained = None;
        }),
        ControlFlow::Continue(Err(error)) if error.is_final() => return Err(error),
        ControlFlow::Continue(Err(error)) => mirror.update(|report| {
            report.note(&error);
            report.unmaintained = Some(now_ms() + schedule.every.as_millis() as i64);
        }),
    }
    Ok(ControlFlow::Continue(()))
}

/// The next batch, and whether there is more behind it. Commits that can't
/// be read are passed over together with the next one that can, which has their changes.
fn gather(mirror: &Mirror, applier: &mut Applier, behind: bool) -> Result<(Vec<Commit>, bool)> {
    let limit = if behind { mirror.settings().batch_size.max(CATCH_UP_COMMITS) } else { mirror.settings().batch_size };
    let mut batch: Vec<Commit> = Vec::new();
    let mut joining = Coalesce::new(applier.renames_altered());
    let mut memory = 0;
    let mut unreadable = None;
    applier.begin_batch(behind);
    if behind && let Some(joined) = applier.join()? {
        return Ok((vec![joined], false));
    }
    let mut commits = mirror.source.commits(applier.version(), applier.wanted())?;
    while let Some(commit) = commits.next(&mut |at, table, extent| applier.follows(at, table, extent))? {
        if let Some(reason) = commit.unreadable {
            unreadable.get_or_insert(Error::Unreadable { version: commit.version, reason });
            continue;
        }
        unreadable = None;
        let more = commit.memory();
        let full = !batch.is_empty() && (batch.len() >= limit || memory + more > BATCH_MEMORY);
        if full || !joining.takes(&commit) {
            return Ok((batch, true));
        }
        memory += more;
        if !commit.left_out.is_empty() {
            for table in &commit.left_out {
                batch.iter_mut().for_each(|earlier| earlier.leave_out(table));
            }
            memory = batch.iter().map(Commit::memory).sum::<usize>() + more;
        }
        applier.count(&commit);
        let (version, ends_batch) = (commit.version, applier.ends_batch(&commit));
        batch.push(commit);
        if ends_batch {
            return Ok((batch, mirror.source.pending(version, 1)?.0 > 0));
        }
    }
    if let Some(error) = unreadable {
        return if batch.is_empty() { Err(error) } else { Ok((batch, true)) };
    }
    Ok((batch, false))
}
