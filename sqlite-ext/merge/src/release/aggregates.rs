//! Finds the values that an upgrade may have aggregated from rows which both sides have edited.
//!
//! Neither result is then right, even if both are equal, as a count after one insert on each side.

use std::collections::HashSet;

use maniac_base::Value;

use super::edits::{Action, Source};
use super::generated::Generated;
use super::row::{Cell, Row};
use super::side::{OURS, THEIRS};
use super::table::Comparison;
use crate::error::Result;

/// Returns the key and the columns of each row with such values.
pub fn doubtful(table: &Comparison<'_>, generated: &Generated) -> Result<Vec<(Vec<Cell>, Vec<usize>)>> {
    let (layout, sides, mut found) = (&table.layout, &table.evidence.sides, Vec::new());
    let is_filled = |name: &String| {
        table.old_layout.as_ref().is_some_and(|old| !old.columns.contains(name))
            && sides[OURS].converted.contains_key(&(layout.table.clone(), name.clone()))
    };
    let is_suspect =
        |n: &usize| generated.joined.contains(n) || is_filled(&layout.columns[*n]) && !generated.columns.contains(n);
    let columns: Vec<_> = (0..layout.columns.len()).filter(is_suspect).collect();
    for upgrade in sides[OURS].upgrades.iter().filter(|_| !columns.is_empty() && table.evidence.is_edited_twice()) {
        layout.each_key(upgrade, &mut |key| {
            let row = (key.len() == layout.key.len()).then(|| layout.read(&sides[OURS].upgraded, key));
            let Some(row) = row.transpose()?.flatten().filter(|row| has_edited_parts(table, row)) else {
                return Ok(());
            };
            let versions = table.versions(key)?;
            let earlier = versions.edits[OURS].last().map(|edit| &edit.row).or(versions.base.as_ref());
            let is_doubtful = |n: &usize| {
                generated.joined.contains(n) || earlier.is_some_and(|earlier| may_be_aggregate(&row, *n, earlier))
            };
            let columns: Vec<_> = columns.iter().copied().filter(is_doubtful).collect();
            if !columns.is_empty() && versions.upgraded[THEIRS].is_some() {
                found.push((key.to_vec(), columns));
            }
            Ok(())
        })?;
    }
    Ok(found)
}

/// Returns true if both sides have edited rows of one table that refer to this row.
fn has_edited_parts(table: &Comparison<'_>, row: &Row) -> bool {
    let [ours, theirs] = [OURS, THEIRS].map(|side| {
        let related = table.related(side, row, Source::Base).into_iter().map(|(edit, _)| edit);
        let parts = related.filter(|edit| edit.row.layout.table != row.layout.table || edit.row.key() != row.key());
        HashSet::<_>::from_iter(parts.filter(|edit| edit.belongs_to(row)).map(|edit| &edit.row.layout.table))
    });
    !ours.is_disjoint(&theirs)
}

/// Returns true for a number or a date that is not the row's own, whatever its unit.
fn may_be_aggregate(row: &Row, n: usize, earlier: &Row) -> bool {
    let mut dropped = earlier.layout.columns.iter().filter(|name| row.get(name).is_none());
    let is_scaled = |number: i64| {
        earlier
            .values
            .iter()
            .filter_map(Value::as_integer)
            .any(|own| [100, 1000].map(|unit| own.saturating_mul(unit)).contains(&number))
    };
    dropped.next().is_none()
        && match &row.values[n] {
            Value::Integer(number) if number.unsigned_abs() < 100 => true,
            value if earlier.values.contains(value) => false,
            Value::Integer(number) => !is_scaled(*number),
            Value::Text(text) => text.first().is_some_and(u8::is_ascii_digit),
            value => matches!(value, Value::Real(_)),
        }
}

/// Returns true if the upgrade of a side's new row may have missed an edit of the other side.
pub fn is_stale(table: &Comparison<'_>, generated: &Generated, side: usize, row: &Row) -> bool {
    let [own, other] = [side, 1 - side].map(|side| table.related(side, row, Source::Derived));
    let (evidence, layout) = (table.evidence, &row.layout);
    let is_own =
        |value: &Cell| own.iter().any(|(edit, _)| edit.action == Action::Insert && edit.row.values.contains(value));
    let is_converted =
        |n: usize| evidence.sides[side].converted.contains_key(&(layout.table.clone(), layout.columns[n].clone()));
    let is_computed = |(n, value): &(usize, &Cell)| {
        !generated.columns.contains(n)
            && (is_converted(*n) || evidence.sides[side].refilled.contains_key(&layout.table))
            && !is_own(value)
    };
    row.values.iter().enumerate().filter(is_computed).any(|(n, value)| {
        let mut replaced = other.iter().flat_map(|(edit, _)| edit.updates()).map(|(_, old, _)| old);
        let has_lost_parent =
            || table.related(1 - side, row, Source::Base).iter().any(|(edit, _)| edit.action == Action::Delete);
        generated.joined.contains(&n) && evidence.is_edited_twice()
            || !value.is_null() && replaced.any(|old| old == value)
            || is_converted(n) && (has_lost_parent() || evidence.sides[1 - side].edits.has_removed(value))
    })
}
