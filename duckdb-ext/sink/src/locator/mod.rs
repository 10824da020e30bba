//! Finds rows by keys of any type, without reading the key columns of the whole table.
//!
//! ```text
//!   key ──hash──> RowIndex ──> candidate rowids ─┐
//!                 the last anchor ───────────────┼─ _maniac_among(rowid) ──> _maniac_locate(key)
//!                 the rows after that anchor ────┘
//! ```
//!
//! The index is in memory, and is built from the rows that lookups have to read anyway. DuckDB
//! renumbers rows when a checkpoint removes deleted ones, but keeps their order. So each statement
//! verifies that the candidates are where the index expects them, and that the last indexed row, an
//! *anchor*, is too. Otherwise it is repeated with a shorter index. See
//! docs/design/mirrors.md#the-row-locator.

mod index;
mod probe;

use std::cell::RefCell;
use std::collections::HashMap;
use std::sync::Arc;

use maniac_duckdb_host::Session;
use maniac_model::error::Result;
use maniac_model::schema::{ColumnType, MirrorTable};
use maniac_model::source::Value;
use maniac_model::sql::{Joined, Sql, ident, sql};

use crate::rows_job::register_rows;
use crate::{KeyFilter, Target};
use index::RowIndex;
pub use probe::ROW_FILTER;
use probe::{KeyCollector, Probe, WantedKeys};

/// The temporary table that holds the result of `Locators::select`.
const LOCATED: &str = "temp.main._maniac_located";

/// The row indexes of one connection's tables, by mirror table name.
///
/// An index must be discarded if its table is replaced, or if deleted rows return.
#[derive(Default)]
pub struct Locators {
    indexes: RefCell<HashMap<String, RowIndex>>,
}

impl Locators {
    /// Returns true if rows of this table should be found by a locator. A single integer is cheap to
    /// scan, and a column named `rowid` shadows DuckDB's pseudocolumn.
    pub(crate) fn suit(table: &MirrorTable) -> bool {
        !table
            .key_columns()
            .map(|column| column.column_type)
            .eq([ColumnType::BigInt])
            && !table
                .output_columns()
                .iter()
                .any(|(name, _)| name.eq_ignore_ascii_case("rowid"))
    }

    /// Discards the index of a table.
    pub(crate) fn forget(&self, table: &str) {
        self.indexes.borrow_mut().remove(table);
    }

    /// Discards all indexes.
    pub fn clear(&self) {
        self.indexes.borrow_mut().clear();
    }

    /// Deletes the rows with these keys, and returns their number.
    pub(crate) fn delete(
        &self,
        session: &Session,
        target: &Target,
        table: &MirrorTable,
        keys: &[&[Value]],
    ) -> Result<u64> {
        let mut deleted = 0;
        self.run(session, table, keys, true, &mut |condition| {
            let delete = sql!(
                "DELETE FROM {} AS t WHERE {condition}",
                target.table(&table.name)
            );
            deleted += if target.lake {
                target.change(session, &delete)
            } else {
                session.run_recurring(&delete)
            }?;
            Ok(())
        })?;
        Ok(deleted)
    }

    /// Copies the rows with these keys to a temporary table, and returns its name.
    pub(crate) fn select(
        &self,
        session: &Session,
        target: &Target,
        table: &MirrorTable,
        keys: &[&[Value]],
    ) -> Result<Sql> {
        self.run(session, table, keys, false, &mut |condition| {
            let rows = sql!("FROM {} AS t WHERE {condition}", target.table(&table.name));
            session
                .run(&sql!("CREATE OR REPLACE TEMP TABLE {LOCATED} AS {rows}"))
                .map(drop)
        })?;
        Ok(Sql::new(LOCATED))
    }

    /// Runs a statement with a predicate on alias `t`, until it has reached every row with these keys.
    fn run(
        &self,
        session: &Session,
        table: &MirrorTable,
        keys: &[&[Value]],
        deletes: bool,
        statement: &mut dyn FnMut(&Sql) -> Result<()>,
    ) -> Result<()> {
        let wanted = Arc::new(encode_keys(session, table, keys)?);
        // The index is lost if the statement fails.
        let mut index = self
            .indexes
            .borrow_mut()
            .remove(&table.name)
            .unwrap_or_default();
        let mut anchor_count = 1;
        loop {
            let (candidates, anchors) = (
                index.candidates(wanted.hashes()),
                index.sample_anchors(anchor_count),
            );
            let expected = [&candidates[..], &anchors].concat();
            let filter = KeyFilter::with_tail(
                session,
                expected.iter().map(|row| row.rowid).collect(),
                index.end(),
            );
            let probe = Arc::new(Probe::new(wanted.clone(), expected, index.end()));
            let handle = session.register_reusable(probe.clone());
            let matches = sql!(
                "{}(t.rowid, {}, {})",
                ROW_FILTER.name,
                encoded_key(table),
                handle.number
            );
            statement(&sql!(
                "{} AND {matches}",
                filter.recurring(&Sql::new("t.rowid"))
            ))?;
            let seen = probe.finish();
            let missing = candidates
                .iter()
                .chain(anchors.first())
                .filter(|row| !seen.confirms(row));
            let first_missing = missing.map(|row| row.rowid).min();
            match first_missing {
                None => index.extend(&seen.new_rows),
                Some(rowid) if anchor_count == 1 => index.truncate(rowid),
                Some(rowid) => {
                    let in_place = anchors.iter().find(|anchor| seen.confirms(anchor));
                    index.truncate(in_place.map_or(0, |anchor| anchor.rowid + 1).min(rowid));
                }
            }
            if deletes {
                index.remove(&seen.matches);
            }
            if first_missing.is_none() {
                self.indexes.borrow_mut().insert(table.name.clone(), index);
                return Ok(());
            }
            tracing::debug!(
                table = table.name,
                from = index.end(),
                "rows were renumbered; indexing them again"
            );
            anchor_count = u32::BITS;
        }
    }
}

/// Returns an expression that encodes the key of alias `t` as a BLOB. Equal keys have equal BLOBs.
fn encoded_key(table: &MirrorTable) -> Sql {
    let parts = table
        .key_columns()
        .map(|column| sql!("t.{}, 'ASC NULLS LAST'", ident(&column.name)));
    // Without the empty string, DuckDB would encode a short key of fixed length as a BIGINT.
    sql!(
        "create_sort_key({}, '', 'ASC NULLS LAST')",
        parts.joined(", ")
    )
}

fn encode_keys(session: &Session, table: &MirrorTable, keys: &[&[Value]]) -> Result<WantedKeys> {
    let (_rows, from) = register_rows(
        session,
        table.key_table(),
        keys.iter().map(|key| key.to_vec()).collect(),
    )?;
    let collector = Arc::new(KeyCollector::default());
    let handle = session.register_reusable(collector.clone());
    session.run_recurring(&sql!(
        "SELECT {}(0, {}, {}) FROM {from} AS t",
        ROW_FILTER.name,
        encoded_key(table),
        handle.number
    ))?;
    Ok(collector.finish())
}
