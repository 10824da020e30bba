//! Answers the monitor's queries from a store in this process.
//!
//! A `Relation` declares a system table's name and columns, and `Rows` iterates over its rows.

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

    /// Starts a query, and returns the declaration of its table with the rows.
    fn open(&self, query: &Query<'_>) -> Result<(Relation, Rows), Failure> {
        let store = &self.store;
        let main = BranchId::MAIN;
        let branch_id = |name| {
            store
                .refs()
                .branch(name)
                .map(|branch| branch.id)
                .map_err(failure)
        };

        let (relation, rows) = match *query {
            Query::Store => {
                let head = store.branch_head(main).map_err(failure)?;
                (relations::STORE, relations::store(store, main, head))
            }
            Query::Capture => {
                let rows = maniac_follow::capture(store)
                    .map_err(|error| Failure::new(error.kind(), error))?;
                (CAPTURE, Ok(rows))
            }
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
                let selection = LogOf {
                    within: (Some(Version(after as u64)), Some(Version(up_to as u64))),
                    ..LogOf::default()
                };
                (
                    relations::LOG,
                    relations::log(store, branch_id(branch)?, selection),
                )
            }
            Query::RowHistory {
                branch,
                table,
                key,
                after,
                limit,
            } => {
                let (_, head) = store.newest_snapshot(branch_id(branch)?).map_err(failure)?;
                let after = Version(after as u64);
                let rows = relations::row_history(&head, table.into(), key.to_owned(), after);
                (
                    relations::ROW_HISTORY,
                    rows.map(|rows| first_rows(rows, limit)),
                )
            }
            Query::Changes {
                branch,
                version,
                limit,
            } => {
                // The changes of one version are those after its predecessor, up to itself.
                let selection = ChangesOf {
                    from: Some(Point::Version(version - 1)),
                    to: Some(Point::Version(version)),
                    ..ChangesOf::default()
                };
                let rows = relations::changes(store, branch_id(branch)?, selection);
                (relations::CHANGES, rows.map(|rows| first_rows(rows, limit)))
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
        let mut objects = Vec::new();
        for row in rows {
            let names = relation.columns.iter().map(|(name, _)| *name);
            let values = row.map_err(failure)?.into_iter().map(json);
            objects.push(names.zip(values).collect());
        }
        Ok(objects)
    }
}

fn first_rows(rows: Rows, limit: u32) -> Rows {
    Box::new(rows.take(limit as usize))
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
