//! The tiering key, which determines the tier of a row.
//!
//! It refers to the columns that a table has in the mirror, after any mapping.

use crate::delta;
use crate::netting::Net;
use crate::ranges::{Ranges, rowid};
use maniac_model::config::{DAY_MS, TierRules};
use maniac_model::schema::{Cell, ColumnType, MirrorTable, fit};
use maniac_model::source::Row;
use maniac_model::sql::{Sql, ident, sql};

/// Maps each row to an integer *position*: its rowid, its time, or 0 for a table that moves as a
/// whole.
///
/// Ranges of positions are assigned to tiers. A *slice* is a range of positions that is moved, or
/// whose accesses are counted, as a unit.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum TieringKey {
    /// The position is the rowid.
    Rowid,
    /// The position is the Unix time in milliseconds in the visible column with this index. NULL
    /// sorts last and so stays hot, because DuckLake cannot prune files by `IS NULL`.
    Time(usize),
    /// Every row has position 0, so the table moves as a whole.
    Whole,
}

impl TieringKey {
    /// Returns the table's tiering key, or `None` if the table must stay hot.
    pub fn of(rules: &TierRules, table: &MirrorTable) -> Option<TieringKey> {
        // Changes to rows in the lake are kept in a delta table, which needs a reserved column
        // name.
        if !delta::is_possible(table) {
            return None;
        }
        if table.key_is_rowid {
            return Some(TieringKey::Rowid);
        }
        match rules.age_column.get(&table.name) {
            Some(column) => time_column(table, column).map(TieringKey::Time),
            // Without a time, rows have no age. They move only if the rules keep no young rows hot.
            None => rules.hot.is_zero().then_some(TieringKey::Whole),
        }
    }

    /// Returns the expression for a row's position.
    pub fn position(self, table: &MirrorTable) -> Sql {
        match self {
            TieringKey::Rowid => table.key_list(),
            TieringKey::Time(index) => sql!("epoch_ms({})", time_in(table, index)),
            TieringKey::Whole => Sql::new("0::BIGINT"),
        }
    }

    /// Returns the position of a changed row. The time is unknown for deleted rows and mapped
    /// tables.
    pub(crate) fn position_of(self, table: &MirrorTable, (key, net): &(Row, Net)) -> Option<i64> {
        match self {
            TieringKey::Rowid => rowid(key),
            TieringKey::Time(_) if table.projection.is_some() => None,
            TieringKey::Time(index) => {
                let column = table.columns.get(index)?.column_type;
                let plain = column.without_zone().physical();
                match (plain, fit(net.value(index)?, column)?.cell()) {
                    (ColumnType::Date, Cell::Integer(days)) => days.checked_mul(DAY_MS),
                    (ColumnType::Timestamp, Cell::Integer(micros)) => Some(micros.div_euclid(1000)),
                    _ => None,
                }
            }
            TieringKey::Whole => Some(0),
        }
    }
}

/// The position of rows without a time.
pub(crate) const NULL_TIME: i64 = i64::MAX;

/// Returns the expression for the position in a time column. It is never NULL.
pub(crate) fn time_position(column: &Sql, data_type: &str) -> Sql {
    sql!(
        "coalesce(epoch_ms({}), {NULL_TIME})",
        time_of(column, data_type)
    )
}

/// Returns the index of the named visible column if it has a date or timestamp type, or had one
/// before it was widened.
pub fn time_column(table: &MirrorTable, column: &str) -> Option<usize> {
    let visible = table.output_columns();
    let index = visible.iter().position(|(name, _)| *name == column)?;
    let (name, data_type) = &visible[index];
    let was_time = table
        .columns
        .iter()
        .filter(|column| column.name == **name)
        .flat_map(|column| &column.narrower)
        .any(|earlier_type| is_time(&earlier_type.to_string()));
    (was_time || is_time(data_type)).then_some(index)
}

/// Returns the expression for the time in such a column. It is NULL for other values.
pub fn time_in(table: &MirrorTable, index: usize) -> Sql {
    let (name, data_type) = &table.output_columns()[index];
    time_of(&ident(name), data_type)
}

/// Returns a predicate that is true if the column's time is in `ranges`. Its constants have the
/// column's type, which allows file pruning and is independent of the time zone.
pub(crate) fn time_within(ranges: &Ranges, column: &Sql, data_type: &str) -> Sql {
    let time = time_of(column, data_type);
    // A date's position is its midnight, so a bound is rounded up to a whole day.
    let constant = |ms: i64| match data_type {
        "DATE" => sql!(
            "DATE '1970-01-01' + {}",
            (ms + DAY_MS - 1).div_euclid(DAY_MS)
        ),
        "TIMESTAMP WITH TIME ZONE" => sql!("to_timestamp({ms} / 1000)"),
        _ => sql!("epoch_ms({ms})"),
    };
    ranges.any(|range| match range {
        (i64::MIN, i64::MAX) => Sql::new("true"),
        (i64::MIN, last) => sql!("{time} < {}", constant(last + 1)),
        // Rows without a time have the position `NULL_TIME`, which is the end of this range.
        (first, i64::MAX) => sql!("{time} >= {} OR {time} IS NULL", constant(first)),
        (first, last) => sql!(
            "{time} >= {} AND {time} < {}",
            constant(first),
            constant(last + 1)
        ),
    })
}

fn is_time(data_type: &str) -> bool {
    let is_list = data_type.ends_with(']');
    (data_type.starts_with("DATE") || data_type.starts_with("TIMESTAMP")) && !is_list
}

/// Returns the column as a time. One that has been widened to another type needs a cast.
fn time_of(column: &Sql, data_type: &str) -> Sql {
    if is_time(data_type) {
        column.clone()
    } else {
        sql!("TRY_CAST({column} AS TIMESTAMP)")
    }
}
