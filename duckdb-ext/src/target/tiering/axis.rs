//! What the ranges of a table are ranges of: its rowids or, if it has another key, the times of its rows.

use super::rules::{DAY_MS, Rules};
use crate::schema::{Cell, ColumnType, MirrorTable, fit, quote};
use crate::source::Row;
use crate::target::delta;
use crate::target::netting::Net;
use crate::target::ranges::{Ranges, rowid};

#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Axis {
    Rowid,
    /// Milliseconds since 1970 in a column, by its place among those that are shown. NULL comes after all times, and so
    /// stays hot: DuckLake passes over no file for `IS NULL`.
    Time(usize),
    /// Every row is at 0, so that all of them move together.
    Whole,
}

impl Axis {
    /// `None` for a table that stays hot.
    pub fn of(rules: &Rules, table: &MirrorTable) -> Option<Axis> {
        match rules.age_by.get(&table.name) {
            _ if !delta::is_possible(table) => None,
            _ if table.key_is_rowid => Some(Axis::Rowid),
            Some(column) => time_column(table, column).map(Axis::Time),
            None => rules.hot.is_zero().then_some(Axis::Whole),
        }
    }

    /// Where a row of the table is.
    pub fn position(self, table: &MirrorTable) -> String {
        match self {
            Axis::Rowid => table.key_list(),
            Axis::Time(place) => format!("epoch_ms({})", time_in(table, place)),
            Axis::Whole => "0::BIGINT".to_string(),
        }
    }

    /// Where a changed row is. A time is not known of a row that is deleted, nor before a mapping has made the row.
    pub fn position_of(self, table: &MirrorTable, (key, net): &(Row, Net)) -> Option<i64> {
        match self {
            Axis::Rowid => rowid(key),
            Axis::Time(_) if table.projection.is_some() => None,
            Axis::Time(place) => {
                let column = table.columns.get(place)?.column_type;
                match (column, fit(net.value(place)?, column)?.cell()) {
                    (ColumnType::Date, Cell::Integer(days)) => days.checked_mul(DAY_MS),
                    (ColumnType::Timestamp, Cell::Integer(micros)) => Some(micros.div_euclid(1000)),
                    _ => None,
                }
            }
            Axis::Whole => Some(0),
        }
    }
}

/// The position of rows without a time.
pub const TIMELESS: i64 = i64::MAX;

/// Where a row is by a column of times. It is never NULL.
pub fn time_position(column: &str, data_type: &str) -> String {
    format!("coalesce(epoch_ms({}), {TIMELESS})", time_of(column, data_type))
}

/// The place of a column of times among those that are shown. It may have been widened to hold other values too.
pub fn time_column(table: &MirrorTable, column: &str) -> Option<usize> {
    let shown = table.shown();
    let place = shown.iter().position(|(name, _)| name.eq_ignore_ascii_case(column))?;
    let (name, data_type) = &shown[place];
    let narrower = table.columns.iter().filter(|known| known.name == *name).flat_map(|known| &known.narrower);
    narrower.map(ToString::to_string).chain([data_type.clone()]).any(|kind| is_time(&kind)).then_some(place)
}

/// The time that such a column has: NULL where it has something else.
pub fn time_in(table: &MirrorTable, place: usize) -> String {
    let (name, data_type) = &table.shown()[place];
    time_of(&quote(name), data_type)
}

/// The condition that the time in a column is in one of the ranges. It compares with constants of the column's own type: by those
/// files are passed over, and they mean the same in every time zone.
pub fn time_within(ranges: &Ranges, column: &str, data_type: &str) -> String {
    let time = time_of(column, data_type);
    let constant = |ms: i64| match data_type {
        "DATE" => format!("DATE '1970-01-01' + {}", (ms + DAY_MS - 1).div_euclid(DAY_MS)),
        "TIMESTAMP WITH TIME ZONE" => format!("to_timestamp({ms} / 1000)"),
        _ => format!("epoch_ms({ms})"),
    };
    ranges.any(|range| match range {
        (i64::MIN, i64::MAX) => "true".to_string(),
        (i64::MIN, last) => format!("{time} < {}", constant(last + 1)),
        (first, i64::MAX) => format!("{time} >= {} OR {time} IS NULL", constant(first)),
        (first, last) => format!("{time} >= {} AND {time} < {}", constant(first), constant(last + 1)),
    })
}

fn is_time(data_type: &str) -> bool {
    ["DATE", "TIMESTAMP"].iter().any(|time| data_type.starts_with(time)) && !data_type.ends_with(']')
}

fn time_of(column: &str, data_type: &str) -> String {
    if is_time(data_type) { column.to_string() } else { format!("TRY_CAST({column} AS TIMESTAMP)") }
}
