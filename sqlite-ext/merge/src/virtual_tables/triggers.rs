//! Recognizes the triggers that do nothing but keep a virtual table in step with one table.

use std::rc::Rc;

use maniac_changeset::Op;
use maniac_sql::Name;
use maniac_sqlite_format::{Schema, SchemaRow, Table};

use crate::rules::Rules;
use crate::trigger::Trigger;

/// Returns the table that `writers`, all triggers that write to `index`, maintain it for. Their
/// effect must depend only on the changed row, because an undo changes rows in another order.
/// Returns `None` unless they are all on that table, write nothing else, and cover inserts, updates
/// and deletions.
pub(crate) fn maintained_table<'s>(
    writers: &[(&'s SchemaRow, Rc<Trigger>)],
    index: &str,
) -> Option<&'s Name> {
    let (first, _) = writers.first()?;
    let table = &first.table_name;
    // A trigger is plain if it has no query, no RAISE and no conflict clause.
    let is_plain = writers.iter().all(|(row, trigger)| {
        row.table_name == *table
            && trigger.is_plain
            && trigger.writes.iter().all(|write| write.table == index)
    });
    let is_covered = |op| writers.iter().any(|(_, trigger)| trigger.event == Some(op));
    let covers_all = [Op::Insert, Op::Update, Op::Delete]
        .into_iter()
        .all(is_covered);
    (is_plain && covers_all).then_some(table)
}

/// Returns true if a trigger or a rule ties a virtual table to `table`, whose ids are its rowids.
pub(crate) fn feeds(schema: &Schema, rules: &Rules, table: &Table, index: &str) -> bool {
    let mut triggers = schema
        .rows
        .iter()
        .filter(|row| row.kind == "trigger" && row.table_name == table.name);
    let has_trigger = triggers.any(|row| {
        row.sql
            .as_deref()
            .is_some_and(|sql| Trigger::read(sql).writes_to(index))
    });
    has_trigger
        || rules
            .indexed_by(index)
            .is_some_and(|(name, ..)| *name == table.name)
}
