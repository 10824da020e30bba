//! Describes where a mirror's values mean something other than their declarations suggest.

use maniac_model::schema::{ColumnType, MirrorColumn, MirrorTable, REJECTS_TABLE};

use crate::apply::applier::Applier;
use crate::apply::mapper::HistoryGap;

/// A fact that the reader of a table must know. It contains no value of a row.
#[derive(Clone, Debug, PartialEq)]
pub struct Warning {
    /// The name of the mirrored table.
    pub table: String,
    /// The table that a query would read, which differs from `table` for a history.
    pub subject: String,
    /// One or two sentences that name the table.
    pub message: String,
}

pub(crate) fn collect(applier: &Applier) -> Vec<Warning> {
    let mut warnings = Vec::new();
    for table in applier.state().tables.iter() {
        let warning = |subject: &str, message| Warning {
            table: table.name.clone(),
            subject: subject.into(),
            message,
        };
        for column in &table.columns {
            let facts = facts(
                table,
                column,
                applier.rejects().has(&table.name, &column.name),
            );
            warnings.extend(facts.map(|fact| {
                warning(
                    &table.name,
                    format!("{}.{} {fact}", table.name, column.name),
                )
            }));
        }
        let Some(name) = table.history().map(|history| &history.name) else {
            continue;
        };
        let gaps = applier
            .state()
            .mapper
            .gaps()
            .iter()
            .filter(|gap| gap.history == *name);
        let ranges = gaps.filter_map(|HistoryGap { after, until, .. }| {
            Some(format!("{after} and {}", (*until)?))
        });
        warnings.extend(ranges.reduce(|all, range| format!("{all}, {range}")).map(|ranges| {
            warning(name, format!("the history {name} lacks the rows that came and went between the versions {ranges}"))
        }));
    }
    warnings.sort_by(|one, other| one.table.cmp(&other.table));
    warnings
}

fn facts(
    table: &MirrorTable,
    column: &MirrorColumn,
    has_rejects: bool,
) -> impl Iterator<Item = String> {
    let is_output = || {
        table
            .output_columns()
            .iter()
            .any(|(name, kind)| *name == column.name && *kind == "VARCHAR")
    };
    let is_text =
        column.column_type == ColumnType::Varchar && !column.narrower.is_empty() && is_output();
    let text = is_text.then(|| {
        "has become VARCHAR to hold all its values, so it compares and sorts as text".into()
    });
    let rejects = has_rejects.then(|| {
        format!(
            "has NULL in place of values that are no {}, which {REJECTS_TABLE} lists",
            column.column_type
        )
    });
    let times = column.has_numeric_times.then(|| match column.column_type {
        ColumnType::CoreDataTime => {
            "has times that are read from numbers, as Core Data's seconds since 2001".into()
        }
        _ => "has times that are read from numbers, as seconds since 1970 or as Julian days".into(),
    });
    [text, rejects, times].into_iter().flatten()
}
