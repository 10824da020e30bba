//! Opens a read transaction on a mirror whose version and tables are known.
//!
//! Only the mirror's worker knows when no batch is in progress, so it begins the transaction, on a
//! connection that the caller supplies.

use std::sync::{Arc, mpsc};
use std::time::Instant;

use maniac_base::{Kind, Version};
use maniac_duckdb_host::sessions::{Lease, Sessions};
use maniac_duckdb_host::{Activity, busy, query_values};
use maniac_model::error::{Error, Result};
use maniac_model::schema::{STATE_TABLE, Tables};
use maniac_model::source::Value;
use maniac_model::sql::{Sql, sql};
use maniac_route::protocol::MAX_MESSAGE_BYTES;

use crate::mirror::Mirror;
use crate::pipeline::Pipeline;

/// A read transaction, which ends when it is dropped.
pub(crate) struct MirrorSnapshot {
    session: Lease,
    pub version: Version,
    pub tables: Tables,
}

impl MirrorSnapshot {
    /// Has the mirror's worker begin the transaction between two batches, before `deadline`.
    pub(crate) fn begin(
        mirror: &Mirror,
        sessions: &Arc<Sessions>,
        deadline: Instant,
    ) -> Result<MirrorSnapshot> {
        // The first lookup in a database's catalog fixes the transaction's snapshot.
        let first_read = sql!("SELECT 1 FROM {}", mirror.target.table(STATE_TABLE));
        // The command holds the connection weakly, so that a timeout returns it to the pool.
        let (sender, receiver) = mpsc::channel();
        let lease = Arc::new(parking_lot::Mutex::new(sessions.lease()?));
        let weak = Arc::downgrade(&lease);
        mirror.submit(Box::new(move |pipeline: &mut Pipeline| {
            // The caller has given up meanwhile.
            let Some(lease) = weak.upgrade() else {
                return;
            };
            // The lake of a standby moves on by itself, so its version is not known.
            if let Err(error) = pipeline.applier.check_not_standby() {
                drop(sender.send(Err(error)));
                return;
            }
            let state = pipeline.applier.state();
            let snapshot = MirrorSnapshot {
                session: lease.lock().take(),
                version: state.version,
                tables: state.tables.clone(),
            };
            drop(sender.send(snapshot.start_transaction(&first_read)));
        }))?;
        let reply = receiver.recv_timeout(deadline.saturating_duration_since(Instant::now()));
        reply.map_err(|_| Error::with_kind(Kind::Busy, "the mirror is applying a long batch"))?
    }

    fn start_transaction(self, first_read: &Sql) -> Result<MirrorSnapshot> {
        self.session.run("BEGIN")?;
        self.session.bind(first_read)?;
        Ok(self)
    }

    /// Runs a query that `activity` can interrupt, and returns its values row by row.
    pub(crate) fn query(&mut self, sql: &Sql, activity: Arc<Activity>) -> Result<Vec<Value>> {
        // The guard delays the exit of the process while this thread calls DuckDB.
        let _busy = busy().ok_or_else(|| {
            Error::with_kind(Kind::Unavailable, "the mirror's process is exiting")
        })?;
        self.session.set_activity(activity);
        // Only an announced statement can be interrupted.
        let _running = self.session.announce("routed query");
        query_values(&self.session, sql, MAX_MESSAGE_BYTES)
    }
}

impl Drop for MirrorSnapshot {
    fn drop(&mut self) {
        let session = self.session.take();
        match busy() {
            // The transaction is read-only, so a failed rollback loses nothing.
            Some(_busy) => {
                let _ = session.run("ROLLBACK");
                drop(session);
            }
            // The process is exiting and DuckDB must not be called, so leak the connection.
            None => std::mem::forget(session),
        }
    }
}
