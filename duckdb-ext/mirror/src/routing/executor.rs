//! Runs one routed query at the version that its connection needs.

use std::cell::RefCell;
use std::sync::{Arc, Weak};
use std::time::Instant;

use maniac_base::Version;
use maniac_duckdb_host::sessions::Sessions;
use maniac_duckdb_host::{Activity, without_statement};
use maniac_model::error::Error;
use maniac_route::protocol::{Answer, Refusal, Request};
use maniac_translate::{RoutedQuery, Untranslatable, relation_of};
use parking_lot::Mutex;

use super::profiles::Profiles;
use super::snapshot::MirrorSnapshot;
use crate::mirror::Mirror;

/// The reason that a router gets if the profiles are not ready in time.
pub(crate) const PROFILING: &str = "the mirror is behind: it is checking changed values";

/// The state that the routed queries of one mirror share.
pub(crate) struct Executor {
    mirror: Arc<Mirror>,
    sessions: Weak<Sessions>,
    /// A snapshot begins under this lock, so that the profiles are never ahead of it.
    profiles: Mutex<Profiles>,
}

/// A translated query, and the transaction in which it is valid.
pub(crate) struct PreparedQuery {
    query: RoutedQuery,
    snapshot: MirrorSnapshot,
    empty: Answer,
}

impl Executor {
    /// Scans the source's tables, so that the first queries need not wait for that.
    pub(crate) fn new(mirror: &Arc<Mirror>, sessions: &Arc<Sessions>) -> Result<Executor, Error> {
        let (version, tables) = mirror
            .with_applier(|applier| Ok((applier.version(), applier.state().tables.clone())))?;
        let mut profiles = Profiles::default();
        let schema = mirror.source.schema(version)?;
        profiles.advance(&*mirror.source, version);
        // Queries on mapped tables are never routed, so those need no profiles.
        for table in tables.iter().filter(|table| table.projection.is_none()) {
            if let Some(definition) = schema.table(&table.source) {
                profiles.of(&*mirror.source, table, definition)?;
            }
        }
        Ok(Executor {
            mirror: mirror.clone(),
            sessions: Arc::downgrade(sessions),
            profiles: Mutex::new(profiles),
        })
    }

    /// Brings the profiles up to the mirror's version, unless a query is using them.
    pub(crate) fn advance_profiles(&self) {
        if let Some(mut profiles) = self.profiles.try_lock() {
            // A query may have advanced the profiles beyond the reported version.
            let version = self.mirror.report().applied.max(profiles.version());
            profiles.advance(&*self.mirror.source, version);
        }
    }

    /// Waits for the request's version, and translates its query. Only a table scan for a missing
    /// profile continues after `deadline`.
    pub(crate) fn prepare(
        &self,
        request: &Request,
        deadline: Instant,
    ) -> Result<PreparedQuery, Refusal> {
        let mirror = &*self.mirror;
        let version = Version(request.version);
        let start = Instant::now();
        let source = &*mirror.source;
        let unavailable = |reason: &str| Refusal::Unavailable(reason.into());
        let to_refusal = |error: Error| unavailable(&error.summary());

        // Reading the head fails if the store has been replaced, which refuses the query.
        source.head().map_err(to_refusal)?;
        mirror.wait(version, request.max_wait).map_err(|_| {
            let report = mirror.report();
            unavailable(&format!(
                "the mirror is behind: it has version {} of {version}, in the state {}",
                report.complete, report.state
            ))
        })?;
        let waited = start.elapsed();

        // Begin a transaction, and check that its version can answer for the requested one.
        let sessions = self
            .sessions
            .upgrade()
            .ok_or_else(|| unavailable("the mirror is down"))?;
        let profiles = RefCell::new(
            self.profiles
                .try_lock_until(deadline)
                .ok_or_else(|| unavailable(PROFILING))?,
        );
        let snapshot = MirrorSnapshot::begin(mirror, &sessions, deadline).map_err(to_refusal)?;
        let schema = source.schema(snapshot.version).map_err(to_refusal)?;
        // A newer version may answer, unless the connection is in a read transaction (`is_pinned`)
        // or the schema has changed since.
        if snapshot.version > version
            && (request.is_pinned
                || schema.rows != source.schema(version).map_err(to_refusal)?.rows)
        {
            return Err(unavailable(
                "the mirror is ahead of the connection's snapshot",
            ));
        }

        // Translate the query for the mirror's tables.
        profiles.borrow_mut().advance(source, snapshot.version);
        let query = RoutedQuery::new(&request.query, &schema, &|definition| {
            let name = &definition.name;
            let table = snapshot
                .tables
                .position(name)
                .map(|index| &snapshot.tables[index]);
            let Some(table) = table.filter(|table| table.projection.is_none()) else {
                return Err(Untranslatable(format!(
                    "it reads {name}, which the mirror leaves out or maps"
                )));
            };
            let mut profiles = profiles.borrow_mut();
            let columns = profiles
                .of(source, table, definition)
                .map_err(|error| Untranslatable(error.summary()))?;
            // Describe the table to the translator, with what each column's profile says about its
            // values.
            relation_of(
                &mirror.target.table(&table.name),
                table,
                definition,
                |index, _| Ok((&columns[index]).into()),
            )
        });
        let query = query.map_err(|reason| Refusal::Unsupported(reason.0))?;
        Ok(PreparedQuery {
            empty: Answer {
                columns: query.columns(),
                cells: Vec::new(),
                waited,
            },
            query,
            snapshot,
        })
    }
}

impl PreparedQuery {
    /// Returns the answer without its rows.
    pub(crate) fn describe(self) -> Answer {
        self.empty
    }

    /// Runs the query. SQLite decides whether a failure is also an error there.
    pub(crate) fn run(mut self, activity: Arc<Activity>) -> Result<Answer, Refusal> {
        let values = match self.snapshot.query(&self.query.sql, activity) {
            Ok(values) => values,
            Err(error) => {
                let message = without_statement(&error);
                let first_line = message.lines().next().unwrap_or_default();
                return Err(Refusal::Unsupported(first_line.into()));
            }
        };
        // Convert DuckDB's values to those that SQLite would return.
        let cells = self
            .query
            .convert(values)
            .map_err(|reason| Refusal::Unsupported(reason.0))?;
        Ok(Answer {
            cells,
            ..self.empty
        })
    }
}
