//! Holds what the router remembers for one connection, mostly by the
//! [shape](maniac_route::StatementText::shape) of a query.

use std::collections::VecDeque;
use std::num::NonZero;
use std::sync::Arc;
use std::time::Instant;

use lru::LruCache;
use maniac_base::BranchId;
use maniac_route::protocol::{Address, Tier};
use maniac_route::{Choice, Estimator, MirrorClient, Program};
use maniac_store::Store;

const CACHED_STATEMENTS: NonZero<usize> = NonZero::new(256).unwrap();
const LOGGED_QUERIES: usize = 1000;

/// One execution of a routed query.
#[derive(Clone)]
pub struct LoggedQuery {
    /// The position in the connection's log, from 1.
    pub id: i64,
    /// The text of the query.
    pub sql: String,
    /// Where it ran, and why.
    pub choice: Choice,
    /// Its duration, including the decision.
    pub elapsed_ms: f64,
}

/// A statement's plan, which is valid while the database has this schema cookie.
pub(crate) struct CachedProgram {
    pub schema_cookie: [u8; 4],
    pub program: Arc<Program>,
}

/// The mirror's refusal of one shape of query.
pub(crate) struct RefusedShape {
    pub reason: String,
    /// Until this time, such queries stay in SQLite without asking the mirror.
    pub retry_at: Instant,
}

/// The router's caches, estimates and log for one connection.
pub struct RouterState {
    pub(crate) client: MirrorClient,
    pub(crate) estimator: Estimator,
    /// The plans, by the text of their statement.
    pub(crate) programs: LruCache<String, CachedProgram>,
    /// The mirror's refusals, by the shape of their query.
    pub(crate) refusals: LruCache<u64, RefusedShape>,
    /// The times at which shapes were last found to be point reads.
    pub(crate) point_reads: LruCache<u64, Instant>,
    /// The last routed queries, newest first.
    pub log: VecDeque<LoggedQuery>,
}

impl RouterState {
    /// Creates the state for a connection to a branch.
    ///
    /// # Errors
    /// Fails if the store's directory cannot be examined.
    pub fn new(store: &Store, branch: BranchId) -> std::io::Result<RouterState> {
        // The directory's device and inode distinguish a copy of the store, which has the same id.
        let directory = store.disk().stat(store.path())?.identity;
        Ok(RouterState {
            client: MirrorClient::new(Address::new(
                &format!("{:032x}", store.id().0),
                directory,
                branch.0,
            )),
            // The tier is corrected once a mirror is found.
            estimator: Estimator::new(Tier::Native),
            programs: LruCache::new(CACHED_STATEMENTS),
            refusals: LruCache::new(CACHED_STATEMENTS),
            point_reads: LruCache::new(CACHED_STATEMENTS),
            log: VecDeque::new(),
        })
    }

    /// Adds a query to the log, which lists the newest one first.
    pub(crate) fn record(&mut self, sql: String, choice: Choice, elapsed_ms: f64) {
        let id = self.log.front().map_or(1, |last| last.id + 1);
        self.log.push_front(LoggedQuery {
            id,
            sql,
            choice,
            elapsed_ms,
        });
        self.log.truncate(LOGGED_QUERIES);
    }
}
