//! Holds what the router remembers for one connection.

use std::collections::{HashMap, VecDeque};
use std::num::NonZero;
use std::sync::Arc;
use std::time::Instant;

use lru::LruCache;
use maniac_base::{BranchId, Kind};
use maniac_route::protocol::{Address, Tier};
use maniac_route::{Choice, Estimator, MirrorClient, Program};
use maniac_store::Store;

use crate::errors::{VfsError, VfsResult};

const CACHED_STATEMENTS: NonZero<usize> = NonZero::new(256).unwrap();
const LOGGED_QUERIES: usize = 1000;

/// One execution of a routed query.
#[derive(Clone)]
pub struct LoggedQuery {
    /// The position in the connection's log, from 1.
    pub id: i64,
    pub sql: String,
    pub choice: Choice,
    pub elapsed_ms: f64,
}

/// It is created when a connection first uses the router.
pub struct RouterState {
    pub client: MirrorClient,
    pub estimator: Estimator,
    /// The plan of each statement, with the schema cookie for which it was made.
    pub programs: LruCache<String, ([u8; 4], Arc<Program>)>,
    /// The reason why the mirror has refused a shape of query, and the time of the next attempt.
    pub refusals: LruCache<u64, (String, Instant)>,
    /// The name of the virtual table for each list of declared types.
    pub tables: HashMap<Vec<String>, String>,
    pub log: VecDeque<LoggedQuery>,
}

impl RouterState {
    pub fn new(store: &Store, branch: BranchId) -> VfsResult<RouterState> {
        let unavailable = |error| VfsError::new(Kind::Unavailable, error).context(store.path().display());
        let directory = store.disk().stat(store.path()).map_err(unavailable)?.identity;
        Ok(RouterState {
            client: MirrorClient::new(Address::new(&format!("{:032x}", store.id().0), directory, branch.0)),
            estimator: Estimator::new(Tier::Native),
            programs: LruCache::new(CACHED_STATEMENTS),
            refusals: LruCache::new(CACHED_STATEMENTS),
            tables: HashMap::new(),
            log: VecDeque::new(),
        })
    }

    /// Adds a query to the log, which lists the newest one first.
    pub fn record(&mut self, sql: String, choice: Choice, elapsed_ms: f64) {
        let id = self.log.front().map_or(1, |last| last.id + 1);
        self.log.push_front(LoggedQuery { id, sql, choice, elapsed_ms });
        self.log.truncate(LOGGED_QUERIES);
    }
}
