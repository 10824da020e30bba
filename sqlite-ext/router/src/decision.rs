//! Decides where one execution of a statement runs, and runs it if that is a mirror.

use std::sync::Arc;
use std::time::{Duration, Instant};

use maniac_base::{PageNo, Version};
use maniac_route::protocol::{Answer, Cell, Query, Refusal, Request, Tier};
use maniac_route::{Choice, Engine, Program, Stage, StatementText, Work, estimate_work};
use maniac_sqlite_format::{Database, Encoding};
use maniac_sqlite_host::{Connection, HostError, Vfs};
use parking_lot::Mutex;
use serde_json::json;

use crate::environment::{ProgressCheck, compile, describe, holds_snapshot, while_reading};
use crate::error::Result;
use crate::state::{CachedProgram, RefusedShape, RouterState};
use crate::store_times;

/// The offset of the schema cookie in a database's header.
const SCHEMA_COOKIE: usize = 40;
/// A query waits for a lagging mirror for half of its expected gain, but no longer than this.
const MAX_WAIT_MS: f64 = 1000.0;
const MAX_WAIT_WITH_HINT: Duration = Duration::from_secs(10);
/// A mirror gives up after these milliseconds, plus a multiple of the expected time in SQLite.
const MIN_LIMIT_MS: f64 = 8.0;
const LIMIT_FACTOR: f64 = 2.0;
/// A refused query is tried again after this multiple of the time that the attempt has wasted.
const RETRY_FACTOR: u32 = 200;

/// Why a query is sent to a mirror.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Purpose {
    Answer,
    /// The mirror only checks that it could answer.
    DryRun,
}

/// A connection at the moment at which it routes a statement.
pub struct Router<'c> {
    /// The connection.
    pub db: &'c Connection,
    /// The VFS of its store.
    pub vfs: &'c dyn Vfs,
    /// It is never locked while a statement runs, because that may route another query.
    pub state: Arc<Mutex<RouterState>>,
    /// True if the store is an attached database.
    pub is_attached: bool,
    /// True if the connection has a write transaction open.
    pub is_writing: bool,
    /// True if the connection sees no later commits.
    pub is_at_fixed_version: bool,
}

/// The route of one execution.
pub struct Decision {
    pub(crate) choice: Choice,
    /// `None` if a rule keeps the statement in SQLite, whatever the mirror's state.
    pub(crate) work: Option<Work>,
    /// The tier of the mirror that is up, if the decision has looked for one.
    pub(crate) tier: Option<Tier>,
    pub(crate) is_hinted: bool,
    shape: u64,
    /// The version that the connection sees, which the mirror's result must include.
    version: Version,
}

impl Decision {
    /// Returns the decision to stay in SQLite. `costs` is `None` unless they were estimated.
    fn by_rule(reason: &str, costs: Option<[f64; 2]>) -> Decision {
        Decision {
            choice: Choice::store(reason, costs),
            work: None,
            tier: None,
            is_hinted: false,
            shape: 0,
            version: Version(0),
        }
    }

    /// Decides without asking the mirror. The caller holds a read transaction, unless the text has
    /// a rule.
    ///
    /// # Errors
    /// `Sql` if the statement does not compile, or `Store`.
    pub fn new(
        router: &Router<'_>,
        text: &StatementText<'_>,
        parameters: &[Cell],
    ) -> Result<Decision> {
        // Apply the rules first, beginning with those that cost least to check.
        if let Some(reason) = text.store_rule() {
            return Ok(Decision::by_rule(reason, None));
        }
        if router.is_attached {
            return Ok(Decision::by_rule(
                "the store is not the main database",
                None,
            ));
        }
        if router.is_writing {
            // No mirror has uncommitted writes. That holds only for now, so `work` is not `None`.
            return Ok(Decision {
                work: Some(Work::default()),
                ..Decision::by_rule("it is in a write transaction", None)
            });
        }
        let snapshot = router.vfs.snapshot(router.db)?;
        let pages = Database::open(&snapshot).map_err(HostError::from)?;
        let Some(pages) = pages.filter(|pages| pages.header().encoding == Encoding::Utf8) else {
            return Ok(Decision::by_rule(
                "the database is empty or uses UTF-16",
                None,
            ));
        };
        let program = cached_program(router, text.sql(), &pages)?;
        if let Some(reason) = program.store_rule() {
            return Ok(Decision::by_rule(reason, None));
        }

        // Otherwise, compare the estimated costs.
        let work = estimate_work(&program, &pages, parameters);
        let shape = text.shape();
        let is_hinted = text.hint().is_some();
        let mut state = router.state.lock();
        // A lookup by unique keys is faster in SQLite than any request to a mirror.
        if program.is_point_read() && !is_hinted {
            state.point_reads.put(shape, Instant::now());
            return Ok(Decision::by_rule(
                "it is a point read",
                state.estimator.choose(shape, &work).costs,
            ));
        }
        // This is `None` if no mirror is up.
        let tier = state.client.tier();
        if let Some(tier) = tier {
            state.estimator.set_tier(tier);
        }
        // Another connection of the process may have found this query slower than estimated.
        if let Some(ratio) = store_times::excess(shape, &work) {
            state.estimator.adopt(shape, &work, ratio);
        }
        let estimated = state.estimator.choose(shape, &work);

        let refusal = state.refusals.get(&shape);
        let choice = if tier.is_none() {
            Choice::store("no mirror with routing := true is up", estimated.costs)
        } else if is_hinted {
            Choice {
                engine: Engine::Mirror,
                stage: Stage::Rule,
                reason: "a hint asks for the mirror".into(),
                ..estimated
            }
        } else if let Some(refusal) = refusal
            && Instant::now() < refusal.retry_at
        {
            Choice::store(&refusal.reason, estimated.costs)
        } else {
            estimated
        };
        Ok(Decision {
            choice,
            work: Some(work),
            tier,
            is_hinted,
            shape,
            version: snapshot.version(),
        })
    }

    /// Sends the query to the mirror if that is the choice. A refusal changes the choice.
    /// Returns `None` if SQLite must run the query.
    ///
    /// # Errors
    /// `Sql` if the wait for the mirror is interrupted.
    pub fn ask_mirror(
        &mut self,
        router: &Router<'_>,
        sql: &str,
        parameters: &[Cell],
    ) -> Result<Option<Answer>> {
        self.send(router, sql, parameters, Purpose::Answer)
    }

    fn send(
        &mut self,
        router: &Router<'_>,
        sql: &str,
        parameters: &[Cell],
        purpose: Purpose,
    ) -> Result<Option<Answer>> {
        let is_dry_run = purpose == Purpose::DryRun;
        if self.choice.engine != Engine::Mirror {
            return Ok(None);
        }
        let (Some(tier), Some(costs)) = (self.tier, self.choice.costs) else {
            return Ok(None);
        };

        let db = router.db;
        let start = Instant::now();
        let outcome = match describe(db, sql, parameters) {
            Ok(Ok(query)) => {
                // The first use of a time zone is slow, which says nothing about later queries.
                // Count that time as waiting, so that it stays out of the estimates.
                let setup = if query.time_zones.is_empty() {
                    Duration::ZERO
                } else {
                    start.elapsed()
                };
                let request = self.request(router, query, costs, is_dry_run);
                // Work on a copy of the client, so that the state is not locked during the query.
                let mut client = router.state.lock().client;
                let mut progress = ProgressCheck::new(db);
                let outcome = client.query(tier, &request, &mut || progress.should_continue());
                progress.finish()?;
                router.state.lock().client = client;
                outcome.map(|answer| Answer {
                    waited: answer.waited + setup,
                    ..answer
                })
            }
            // The inner error is a reason why only this connection can answer.
            Ok(Err(reason)) => Err(Refusal::Unsupported(reason.into())),
            Err(error) => Err(Refusal::Unsupported(error.to_string())),
        };
        let refusal = match outcome {
            Ok(answer) => return Ok(Some(answer)),
            Err(refusal) => refusal,
        };

        // SQLite answers instead. If the mirror cannot run this shape of query, remember that.
        let is_unsupported = matches!(refusal, Refusal::Unsupported(_));
        let (Refusal::Unavailable(reason) | Refusal::Unsupported(reason)) = refusal;
        self.choice = Choice::store(&reason, self.choice.costs);
        // An interrupt is reported as unsupported too, but says nothing about the query.
        if is_unsupported && !is_dry_run && !router.vfs.is_interrupted(db) {
            let retry_at = start + start.elapsed() * RETRY_FACTOR;
            router
                .state
                .lock()
                .refusals
                .put(self.shape, RefusedShape { reason, retry_at });
        }
        Ok(None)
    }

    /// Builds the request for a mirror, with time limits that follow from the estimated costs.
    fn request(
        &self,
        router: &Router<'_>,
        query: Query,
        [store_ms, mirror_ms]: [f64; 2],
        is_dry_run: bool,
    ) -> Request {
        let half_gain_ms = ((store_ms - mirror_ms) / 2.0).clamp(0.0, MAX_WAIT_MS);
        let max_wait = if self.is_hinted {
            MAX_WAIT_WITH_HINT
        } else {
            Duration::from_secs_f64(half_gain_ms / 1e3)
        };
        // A hint asks for the mirror however long it takes.
        let time_limit = if self.is_hinted || is_dry_run {
            None
        } else {
            Duration::try_from_secs_f64((MIN_LIMIT_MS + LIMIT_FACTOR * store_ms) / 1e3).ok()
        };
        Request {
            query,
            version: self.version.0,
            // A pinned result must include no version after that one, as in a read transaction.
            is_pinned: holds_snapshot(router.db) || router.is_at_fixed_version,
            max_wait,
            is_dry_run,
            time_limit,
        }
    }

    /// Logs the execution. `engine_time` is the part of `elapsed` that the chosen engine needed for
    /// all rows, if the caller has read them all.
    pub fn record(
        self,
        router: &Router<'_>,
        sql: String,
        elapsed: Duration,
        engine_time: Option<Duration>,
    ) {
        let mut state = router.state.lock();
        // The estimator learns only while a mirror is up, and only from complete runs.
        if self.tier.is_some()
            && let Some(work) = self.work
            && let Some(time) = engine_time
        {
            state
                .estimator
                .observe(self.shape, &work, self.choice.engine, millis(time));
            if self.choice.engine == Engine::Store {
                store_times::observe(self.shape, &work, millis(time));
            }
        }
        state.record(sql, self.choice, millis(elapsed));
    }
}

/// Returns the JSON object of `maniac_route`. A mirror that is chosen confirms that it can
/// translate the query.
///
/// # Errors
/// Fails as [`Decision::new`] and [`Decision::ask_mirror`] do.
pub fn explain(router: &Router<'_>, sql: &str, parameters: &[Cell]) -> Result<String> {
    let text = StatementText::new(sql);
    let decide = || Decision::new(router, &text, parameters);
    let mut decision = if text.store_rule().is_some() {
        decide()
    } else {
        while_reading(router.db, decide)
    }?;
    decision.send(router, sql, parameters, Purpose::DryRun)?;
    let Choice {
        engine,
        stage,
        reason,
        costs,
    } = decision.choice;
    let tier = router.state.lock().client.tier();
    let rounded = |ms: f64| (ms * 1e3).round() / 1e3;
    let store_ms = costs.map(|[store_ms, _]| rounded(store_ms));
    let mirror_ms = costs.map(|[_, mirror_ms]| rounded(mirror_ms));
    let object = json!({
        "route": engine.name(), "reason": reason, "stage": stage.name(), "store_ms": store_ms, "mirror_ms": mirror_ms,
        "tier": tier.map(Tier::name),
    });
    Ok(object.to_string())
}

/// Returns the statement's plan, which is compiled again only after the schema has changed.
fn cached_program(router: &Router<'_>, sql: &str, pages: &Database<'_>) -> Result<Arc<Program>> {
    // The last two arguments only give the location that an error reports.
    let header = pages
        .page(PageNo(1), PageNo(1), 0)
        .map_err(HostError::from)?;
    let cookie = std::array::from_fn(|index| header[SCHEMA_COOKIE + index]);
    if let Some(cached) = router.state.lock().programs.get(sql)
        && cached.schema_cookie == cookie
    {
        return Ok(cached.program.clone());
    }

    // For the costs, the plan without parameter values suffices.
    let (program, _) = compile(router.db, sql, &[])?;
    let program = Arc::new(program);
    let cached = CachedProgram {
        schema_cookie: cookie,
        program: program.clone(),
    };
    router.state.lock().programs.put(sql.to_string(), cached);
    Ok(program)
}

fn millis(duration: Duration) -> f64 {
    duration.as_secs_f64() * 1e3
}
