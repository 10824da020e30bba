//! Compares a native table or a view on another connection, while batches continue.
//!
//! The comparison finds rows that other clients have written. Its statements raise an error if the
//! rows differ, so a [`BackgroundComparison`] only succeeds or fails.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use maniac_duckdb_host::sessions::Lease;
use maniac_duckdb_host::{BackgroundStatement, Handle};
use maniac_model::error::Result;
use maniac_model::schema::STATE_TABLE;
use maniac_model::source::{Reader, TableScan};
use maniac_model::sql::{Sql, sql};

use super::compare::{Subject, comparable_view, digest, find_table};
use crate::applier::Applier;
use crate::execute::copy::CopyJob;

const DIGEST: &str = "temp.main._maniac_digest";

static IS_PROBING: AtomicBool = AtomicBool::new(false);

/// The right to run a [`BackgroundComparison`]. A process has one, however many mirrors it
/// attaches.
pub(crate) struct ComparisonPermit(());

impl ComparisonPermit {
    /// Returns the permit and another connection, if both are free.
    pub(crate) fn take(session: &Lease) -> Option<(ComparisonPermit, Lease)> {
        if IS_PROBING.swap(true, Ordering::AcqRel) {
            return None;
        }
        // If no connection is free, dropping the permit releases it again.
        let permit = ComparisonPermit(());
        let other_session = session.another()?;
        Some((permit, other_session))
    }
}

impl Drop for ComparisonPermit {
    fn drop(&mut self) {
        IS_PROBING.store(false, Ordering::Release);
    }
}

/// A running comparison of one [`Subject`] on another connection. Dropping it cancels it.
pub(crate) struct BackgroundComparison {
    statement: BackgroundStatement,
    /// Keeps the source's rows available to the statement.
    _rows: Option<Handle>,
    _permit: ComparisonPermit,
}

impl BackgroundComparison {
    /// Starts to compare at the applier's version. Returns `None` if there is nothing to compare.
    pub(crate) fn start(
        (permit, session): (ComparisonPermit, Lease),
        applier: &Applier,
        subject: &Subject,
    ) -> Result<Option<BackgroundComparison>> {
        let target = &applier.connection().target;
        let fail_if_any = |rows: Sql| {
            sql!("SELECT CASE WHEN count(*) > 0 THEN error('rows differ') END FROM {rows}")
        };
        let (statements, rows) = match subject {
            Subject::Table(source) => {
                let Some(table) = find_table(applier, source) else {
                    return Ok(None);
                };
                let scan = Arc::new(SerialScan(
                    applier.source().scan(applier.version(), source)?,
                ));
                // The job converts the source's rows as a load would, and `rows_of` applies the
                // table's mapping.
                let (rows, from) =
                    Arc::new(CopyJob::of_rows(scan, table, applier.options().on_mismatch))
                        .register(&session);
                let expected = digest(table, &table.rows_of(&from));
                let statements = vec![
                    sql!(
                        "CREATE OR REPLACE TEMP TABLE {DIGEST} AS {}",
                        digest(table, &target.table(&table.name))
                    ),
                    // End the transaction, so that the slower scan of the source does not hold back
                    // the database's checkpoints.
                    sql!("COMMIT"),
                    sql!("BEGIN"),
                    fail_if_any(sql!("({expected} EXCEPT FROM {DIGEST})")),
                ];
                (statements, Some(rows))
            }
            Subject::View(name) => {
                let Some(view) = comparable_view(applier, name) else {
                    return Ok(None);
                };
                let counts = sql!(
                    "({}) AS counts(stored, missing, extra)",
                    view.comparison(target)
                );
                let statement = fail_if_any(sql!("{counts} WHERE missing <> '0' OR extra <> '0'"));
                (vec![statement], None)
            }
        };

        session.run("BEGIN")?;
        // The first read of a database fixes the snapshot, so read now, before the next batch.
        let first_read = session.value(&sql!("SELECT owner FROM {}", target.table(STATE_TABLE)));
        if let Err(error) = first_read {
            let _ = session.run("ROLLBACK");
            return Err(error);
        }
        let cleanup = sql!("DROP TABLE IF EXISTS {DIGEST}");
        let statement = BackgroundStatement::start(session, statements, cleanup)?;
        Ok(Some(BackgroundComparison {
            statement,
            _rows: rows,
            _permit: permit,
        }))
    }

    pub(crate) fn is_finished(&self) -> bool {
        self.statement.is_finished()
    }

    /// Returns true if the rows differ or could not be compared.
    pub(crate) fn has_failed(self) -> bool {
        let Some(error) = self.statement.take_error() else {
            return false;
        };
        tracing::warn!(kind = ?error.kind(), "a background comparison has failed");
        true
    }
}

/// A scan with one reader, which leaves the other cores to queries and batches.
struct SerialScan(Arc<dyn TableScan>);

impl TableScan for SerialScan {
    fn parts(&self) -> usize {
        1
    }

    fn sample(&self) -> Arc<dyn TableScan> {
        self.0.sample()
    }

    fn reader(self: Arc<Self>, columns: &[usize]) -> Box<dyn Reader> {
        self.0.clone().reader(columns)
    }
}
