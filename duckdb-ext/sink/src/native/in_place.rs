//! Updates rows in place, writing only the changed columns.
//!
//! Deleting and reinserting a row takes two statements and two index updates. DuckDB's planner also
//! counts dead rows, so it mistakes a small, busy table for a large one and joins it last
//! (docs/design/mirrors.md#updates-in-place).
//!
//! The new values of each [`Net`] reach the UPDATE as texts, which a function of the extension
//! looks up by key and DuckDB casts.

use std::collections::HashMap;

use crate::Connection;
use crate::key_filter::KeyFilter;
use crate::netting::{Net, NetTable};
use crate::upsert::{self, Outcome, Search};
use maniac_duckdb_host::Texts;
use maniac_model::error::Result;
use maniac_model::schema::{ColumnType, MirrorTable, cast_text};
use maniac_model::source::Value;
use maniac_model::sql::{Joined, ident, sql};

/// The most values that an update may force the next checkpoint to write. DuckDB rewrites a whole
/// column in each row group in which it changed.
const MAX_VALUES: u64 = 2_500_000;
/// The weight of a string towards `MAX_VALUES`.
const VALUES_PER_TEXT: u64 = 25;
/// Strings longer than this many bytes are stored out of line, and leave garbage when overwritten.
const SHORT_TEXT: usize = 12;

/// An update of one table *in place*, which is an UPDATE statement. Any other update is a deletion
/// and an insert.
pub(crate) struct Update<'c> {
    table: &'c MirrorTable,
    changes: &'c NetTable,
    keys: Vec<&'c [Value]>,
    columns: Vec<Assignment<'c>>,
}

/// The new values of one column.
struct Assignment<'c> {
    index: usize,
    /// The keys of the rows in which this column is assigned, including assignments of NULL.
    keys: Vec<&'c [Value]>,
    /// The values other than NULL, as text and by key.
    texts: HashMap<i64, String>,
}

impl<'c> Update<'c> {
    /// Plans the update for a table with `rows` rows. Returns `None` if no row is updated, or if
    /// the rows should be deleted and reinserted instead.
    pub(crate) fn of(
        table: &'c MirrorTable,
        rows: u64,
        changes: &'c NetTable,
    ) -> Option<Update<'c>> {
        let has_integer_key = table
            .key_columns()
            .map(|column| column.column_type)
            .eq([ColumnType::BigInt]);
        // The UPDATE assigns the columns outside the key that some change sets. Their weights
        // estimate its cost for one row, and a type without a weight rules it out.
        let indexes = (0..table.columns.len())
            .filter(|index| !table.in_key(*index) && !changes.unchanged.contains(index));
        let row_weight: u64 = indexes
            .clone()
            .map(|index| weight(table.columns[index].column_type))
            .sum::<Option<u64>>()?;
        // Values are looked up by an integer key, and are not passed through a mapping (the
        // projection). A weight of 0 means that no column changes.
        if !has_integer_key
            || table.projection.is_some()
            || row_weight == 0
            || row_weight * rows > MAX_VALUES
        {
            return None;
        }

        let mut keys = Vec::new();
        let mut columns: Vec<Assignment<'_>> = indexes
            .map(|index| Assignment {
                index,
                keys: Vec::new(),
                texts: HashMap::new(),
            })
            .collect();
        for (key, net) in &changes.changes {
            if !matches!(net, Net::Replace(_) | Net::Patch(_)) {
                continue;
            }
            let number = key.first()?.as_integer()?;
            keys.push(key.as_slice());
            for column in &mut columns {
                let Some(value) = net.value(column.index) else {
                    continue;
                };
                column.keys.push(key);
                if *value != Value::Null {
                    // A value that does not fit its column rules out the update in place.
                    let text = cast_text(value, table.columns[column.index].column_type)?;
                    column.texts.insert(number, text);
                }
            }
        }

        columns.retain(|column| !column.keys.is_empty());
        if columns.is_empty() {
            return None;
        }
        Some(Update {
            table,
            changes,
            keys,
            columns,
        })
    }

    /// Estimates how many rows leave an overwritten long string as garbage.
    pub(crate) fn long_text_rows(&self) -> u64 {
        let of_texts = self
            .columns
            .iter()
            .filter(|column| is_text(self.table.columns[column.index].column_type));
        let long = |column: &Assignment<'_>| {
            column
                .texts
                .values()
                .filter(|text| text.len() > SHORT_TEXT)
                .count()
        };
        of_texts.map(long).max().unwrap_or(0) as u64
    }

    /// Applies all changes of the table, inside the session's transaction.
    pub(crate) fn apply(
        self,
        connection @ Connection {
            session, target, ..
        }: &Connection,
        search: Search,
    ) -> Result<Outcome> {
        let Update {
            table,
            changes,
            keys,
            columns,
        } = self;

        let deleted_keys = changes.keys(|net| *net == Net::Delete);
        let mut matched_rows = upsert::delete_by(connection, table, search, &deleted_keys)?;

        // Each assignment looks its value up by the key. The handles must outlive the statements.
        let key = sql!("t.{}", table.key_list());
        let mut handles = Vec::new();
        let mut assignments = Vec::new();
        for column in columns {
            let name = ident(&table.columns[column.index].name);
            let kind = table.columns[column.index].column_type;
            let texts = Texts::register(session, column.texts);
            // A column that only some rows assign keeps its old value in the others.
            let given = if column.keys.len() < keys.len() {
                KeyFilter::new(session, &column.keys)
            } else {
                None
            };
            let value = sql!("CAST({} AS {kind})", texts.of(&key));
            assignments.push(match &given {
                Some(given) => sql!(
                    "{name} = CASE WHEN {} THEN {value} ELSE t.{name} END",
                    given.condition(&key)
                ),
                None => sql!("{name} = {value}"),
            });
            handles.push((texts, given));
        }

        let update = sql!(
            "UPDATE {} AS t SET {}",
            target.table(&table.name),
            assignments.iter().joined(", ")
        );
        // `Search::Recurring` caches the plan. That is not allowed for a statement that reads an
        // updated column, so such a statement uses `Search::Scan`, and is planned each time.
        let reads_old_values = handles.iter().any(|(_, given)| given.is_some());
        let search = if reads_old_values && search == Search::Recurring {
            Search::Scan
        } else {
            search
        };
        for part in search.parts(&keys) {
            // `None` is for keys that need a join, which single integers never do.
            if let Some(updated) = search.change(session, (target, table), &update, part) {
                matched_rows += updated?;
            }
        }
        // Each updated or deleted key must have matched one row. Otherwise the table is reloaded.
        if matched_rows != changes.deleted() as u64 {
            return Ok(Outcome::Diverged);
        }

        let inserts = changes.changes.iter().filter(|(_, net)| !net.was_there());
        upsert::append(connection, table, inserts.filter_map(|(_, net)| net.row()))?;
        Ok(Outcome::Applied)
    }
}

fn is_text(column: ColumnType) -> bool {
    matches!(column.physical(), ColumnType::Varchar | ColumnType::Blob)
}

/// Returns the weight of a value towards `MAX_VALUES`. Returns `None` for types whose source text
/// DuckDB might parse differently than the extension does.
fn weight(column: ColumnType) -> Option<u64> {
    match column {
        ColumnType::Json | ColumnType::Time | ColumnType::Vector(_) => None,
        _ => Some(if is_text(column) { VALUES_PER_TEXT } else { 1 }),
    }
}
