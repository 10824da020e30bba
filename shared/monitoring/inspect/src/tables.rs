//! Answers the monitor's queries from a store in this process.

use std::sync::Arc;

use maniac_base::{BranchId, Kind, Version};
use maniac_follow::CAPTURE;
use maniac_history::HistoryError;
use maniac_history::relations::{self, ChangesOf, Field, LogOf, Point, Relation, Rows};
use maniac_monitor::{Failure, Query, StoreReader};
use maniac_store::{Store, time_text};
use serde_json::Value;

use crate::cluster::{CLUSTER, cluster};
use crate::write_locks::{WRITE_LOCKS, write_locks};

/// The system tables of one store.
pub struct StoreTables {
    store: Arc<Store>,
    location: String,
}

impl StoreTables {
    /// Returns the tables of an open store.
    pub fn new(store: Arc<Store>) -> StoreTables {
        StoreTables {
            location: store.path().display().to_string(),
            store,
        }
    }

    /// Returns the tables of a cached replica, which users know by the URL of its origin.
    pub fn of_replica(store: Arc<Store>, url: &str) -> StoreTables {
        StoreTables {
            store,
            location: url.to_owned(),
        }
    }

    fn open(&self, query: &Query<'_>) -> Result<(Relation, Rows), Failure> {
        let store = &self.store;
        let main = BranchId::MAIN;
        let id = |name| {
            store
                .refs()
                .branch(name)
                .map(|branch| branch.id)
                .map_err(failure)
        };
        let (relation, rows) = match *query {
            Query::Store => (
                relations::STORE,
                relations::store(store, main, store.branch_head(main).map_err(failure)?),
            ),
            Query::Capture => (
                CAPTURE,
                Ok(maniac_follow::capture(store)
                    .map_err(|error| Failure::new(error.kind(), error))?),
            ),
            Query::Remote => (relations::REMOTE, relations::remote(store)),
            Query::Cluster => (CLUSTER, cluster(store).map_err(HistoryError::from)),
            Query::WriteLocks => (WRITE_LOCKS, write_locks(store).map_err(HistoryError::from)),
            Query::Migrations => (relations::MIGRATIONS, relations::migrations(store)),
            Query::Branches => (relations::BRANCHES, relations::branches(store)),
            Query::Log {
                branch,
                after,
                up_to,
            } => {
                let range = [after, up_to].map(|version| Some(Version(version as u64)));
                (
                    relations::LOG,
                    relations::log(
                        store,
                        id(branch)?,
                        LogOf {
                            within: range.into(),
                            ..LogOf::default()
                        },
                    ),
                )
            }
            Query::RowHistory {
                branch,
                table,
                key,
                after,
                limit,
            } => {
                let (_, head) = store.newest_snapshot(id(branch)?).map_err(failure)?;
                let rows = relations::row_history(
                    &head,
                    table.to_owned(),
                    key.to_owned(),
                    Version(after as u64),
                );
                (
                    relations::ROW_HISTORY,
                    rows.map(|rows| -> Rows { Box::new(rows.take(limit as usize)) }),
                )
            }
            Query::Changes {
                branch,
                version,
                limit,
            } => {
                let [from, to] =
                    [version - 1, version].map(|version| Some(Point::Version(version)));
                let rows = relations::changes(
                    store,
                    id(branch)?,
                    ChangesOf {
                        from,
                        to,
                        ..ChangesOf::default()
                    },
                );
                (
                    relations::CHANGES,
                    rows.map(|rows| -> Rows { Box::new(rows.take(limit as usize)) }),
                )
            }
        };
        Ok((relation, rows.map_err(failure)?))
    }
}

impl StoreReader for StoreTables {
    fn location(&self) -> String {
        self.location.clone()
    }

    fn is_node(&self) -> bool {
        maniac_cluster::is_node(&self.store)
    }

    fn rows(&self, query: &Query<'_>) -> Result<Vec<Value>, Failure> {
        if !self.store.is_in_place() {
            return Err(Failure::new(
                Kind::NotFound,
                "the store was deleted, moved or replaced after it was opened",
            ));
        }
        let (relation, rows) = self.open(query)?;
        let names = || relation.columns.iter().map(|(name, _)| *name);
        rows.map(|row| {
            Ok(names()
                .zip(row.map_err(failure)?.into_iter().map(json))
                .collect())
        })
        .collect()
    }
}

fn failure(error: impl Into<HistoryError>) -> Failure {
    let error = error.into();
    Failure::new(error.kind(), error)
}

fn json(field: Field) -> Value {
    match field {
        Field::Null => Value::Null,
        Field::Integer(number) => number.into(),
        Field::Real(number) => number.into(),
        Field::Text(text) => text.into(),
        Field::Time(ms) => time_text(ms).into(),
    }
}
