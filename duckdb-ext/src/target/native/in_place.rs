//! Updates that write only the columns that have changed, where the rows are.
//!
//! To delete a row and insert it again takes two statements and two changes of the index. And DuckDB's planner counts the deleted
//! rows: it takes a small table whose rows change often for a large one, and joins it last (design note 066).

use std::collections::HashMap;

use crate::error::Result;
use crate::host::{Session, Texts};
use crate::schema::{ColumnType, MirrorTable, cast_text, quote};
use crate::source::Value;
use crate::target::Target;
use crate::target::key_filter::KeyFilter;
use crate::target::netting::{Net, NetTable};
use crate::target::upsert::{self, Outcome, Search};

/// DuckDB's next checkpoint writes a column anew in each row group in which it has changed. It should have to write no more values.
const MOST_VALUES: u64 = 2_500_000;
/// A text counts as so many.
const VALUES_PER_TEXT: u64 = 25;
/// Longer texts don't lie in DuckDB's vectors. They keep their room when they are overwritten.
const SHORT_TEXT: usize = 12;

/// The rows of a batch that stay, with other values.
pub struct Update<'c> {
    table: &'c MirrorTable,
    changes: &'c NetTable,
    keys: Vec<&'c [Value]>,
    columns: Vec<Column<'c>>,
}

struct Column<'c> {
    place: usize,
    /// Of the rows that are given a value, be it NULL.
    keys: Vec<&'c [Value]>,
    texts: HashMap<i64, String>,
}

impl<'c> Update<'c> {
    /// `None` if there are none, or if a table of so many rows had better have them deleted and inserted.
    pub fn of(table: &'c MirrorTable, rows: u64, changes: &'c NetTable) -> Option<Update<'c>> {
        let has_numbers = table.key_columns().map(|column| column.column_type).eq([ColumnType::BigInt]);
        let places =
            (0..table.columns.len()).filter(|place| !table.in_key(*place) && !changes.unchanged.contains(place));
        let values: u64 = places.clone().map(|place| weight(table.columns[place].column_type)).sum::<Option<u64>>()?;
        if !has_numbers || table.projection.is_some() || values == 0 || values * rows > MOST_VALUES {
            return None;
        }
        let mut keys = Vec::new();
        let mut columns: Vec<Column<'_>> =
            places.map(|place| Column { place, keys: Vec::new(), texts: HashMap::new() }).collect();
        for (key, net) in changes.changes.iter().filter(|(_, net)| matches!(net, Net::Replace(_) | Net::Patch(_))) {
            let number = key.first()?.as_integer()?;
            keys.push(key.as_slice());
            for column in &mut columns {
                let Some(value) = net.value(column.place) else { continue };
                column.keys.push(key);
                if *value != Value::Null {
                    column.texts.insert(number, cast_text(value, table.columns[column.place].column_type)?);
                }
            }
        }
        columns.retain(|column| !column.keys.is_empty());
        (!columns.is_empty()).then_some(Update { table, changes, keys, columns })
    }

    /// How many rows may leave a text behind.
    pub fn leaving_texts(&self) -> u64 {
        let of_texts = self.columns.iter().filter(|column| is_text(self.table.columns[column.place].column_type));
        let long = |column: &Column<'_>| column.texts.values().filter(|text| text.len() > SHORT_TEXT).count();
        of_texts.map(long).max().unwrap_or(0) as u64
    }

    /// Applies all changes of the table, inside the session's transaction.
    pub fn apply(self, session: &Session, target: &Target, search: Search) -> Result<Outcome> {
        let Update { table, changes, keys, columns } = self;
        let gone = changes.keys(|net| *net == Net::Delete);
        let mut found = upsert::delete_by(session, target, table, search, &gone)?;
        let key = format!("t.{}", table.key_list());
        let (mut lent, mut assignments) = (Vec::new(), Vec::new());
        for column in columns {
            let (name, kind) = (quote(&table.columns[column.place].name), table.columns[column.place].column_type);
            let texts = Texts::lend(session, column.texts);
            let given = (column.keys.len() < keys.len()).then(|| KeyFilter::new(session, &column.keys)).flatten();
            let value = format!("CAST({} AS {kind})", texts.of(&key));
            assignments.push(match &given {
                Some(given) => format!("{name} = CASE WHEN {} THEN {value} ELSE t.{name} END", given.condition(&key)),
                None => format!("{name} = {value}"),
            });
            lent.push((texts, given));
        }
        let update = format!("UPDATE {} AS t SET {}", target.table(&table.name), assignments.join(", "));
        // A statement that reads a column itself must not keep its plan.
        let reads = lent.iter().any(|(_, given)| given.is_some());
        let search = if reads && search == Search::Recurring { Search::Scan } else { search };
        for part in search.parts(&keys) {
            found += search.change(session, (target, table), &update, part).unwrap_or(Ok(0))?;
        }
        if found != changes.deleted() as u64 {
            return Ok(Outcome::Diverged);
        }
        let new = changes.changes.iter().filter(|(_, net)| !net.was_there());
        upsert::append(session, target, table, new.filter_map(|(_, net)| net.row()))?;
        Ok(Outcome::Applied)
    }
}

fn is_text(column: ColumnType) -> bool {
    matches!(column, ColumnType::Varchar | ColumnType::Blob)
}

/// What a value of the type counts as; `None` where DuckDB would read the source's own text, perhaps in another way than we do.
fn weight(column: ColumnType) -> Option<u64> {
    match column {
        ColumnType::Json | ColumnType::Time => None,
        _ => Some(if is_text(column) { VALUES_PER_TEXT } else { 1 }),
    }
}
