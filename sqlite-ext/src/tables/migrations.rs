//! `maniac_migrations`: one row per online migration.

use maniac_history::Stream;
use maniac_history::relations::{Field, Relation, Row, Rows, Type};
use rusqlite::types::Value;

use super::table_function::TableFunction;
use crate::errors::VfsResult;
use crate::migration::{Record, State};
use crate::vfs::Database;

pub struct Migrations;

impl TableFunction for Migrations {
    const RELATION: Relation = Relation {
        name: "maniac_migrations",
        description: "Lists the store's online migrations, with their states, progress and lag.",
        columns: &[
            ("name", Type::Text),
            ("branch", Type::Text),
            ("state", Type::Text),
            ("percent", Type::Integer),
            ("lag_versions", Type::Integer),
            ("lag_ms", Type::Integer),
            ("cutover_version", Type::Integer),
            ("error", Type::Text),
            ("script", Type::Text),
        ],
    };

    fn rows(database: &mut Database, _: &[Option<Value>]) -> VfsResult<Rows> {
        let (store, mut rows) = (database.store(), Vec::new());
        for name in Record::names(store)? {
            rows.extend(Record::read(store, &name)?.map(row).transpose()?);
        }
        Ok(Box::new(rows.into_iter().map(Ok)))
    }
}

fn row(record: Record) -> VfsResult<Row> {
    let integer = |number: Option<i64>| number.map_or(Field::Null, Field::Integer);
    // The lag is unknown if a part of the source's log has been pruned.
    let replayed =
        record.migrated()?.filter(|_| record.state < State::Completed).and_then(|work| record.replayed(&work).ok());
    let lag = replayed
        .and_then(|replayed| Stream::new(&record.store, record.source).pending(replayed.version(), usize::MAX).ok());
    Ok(vec![
        Field::text(&record.name),
        Field::Text(record.store.refs().branch_by_id(record.source)?.name),
        Field::text(record.state.name()),
        Field::Integer(record.percent.into()),
        integer(lag.map(|(count, _)| count as i64)),
        integer(lag.map(|(_, since)| since.map_or(0, |since| (record.store.now_ms() - since).max(0)))),
        integer(record.cutover_version()?.map(|version| version.0 as i64)),
        record.error.into(),
        Field::Text(record.script),
    ])
}
