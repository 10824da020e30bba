//! Describes where a mirror's values mean something other than their declarations suggest.

use maniac_model::schema::{ColumnType, MirrorColumn, MirrorTable, REJECTS_TABLE};
use maniac_model::sql::{Name, literal};

use crate::applier::Applier;
use crate::state::mapper::HistoryGap;

/// A fact that the reader of a table must know. It contains no value of a row.
#[derive(Clone, Debug, PartialEq)]
pub struct Warning {
    /// The name of the mirrored table.
    pub table: Name,
    /// The table that a query would read, which differs from `table` for a history.
    pub subject: Name,
    /// One or two sentences that name the table.
    pub message: String,
}

/// Returns the warnings about all tables, ordered by their names.
pub(crate) fn collect(applier: &Applier) -> Vec<Warning> {
    let mut warnings = Vec::new();
    let lineage = applier.state().mapper.lineage();
    for (name, former) in lineage.renamed_exclusions(&applier.options().selection) {
        warnings.push(Warning {
            table: name.into(), subject: name.into(),
            message: format!(
                "{name} is not mirrored, because it is or may be {former} under a new name, and \
                 exclude_tables has {former}. To mirror it, add '{name}' to tables (after '*' for all)"
            ),
        });
    }
    let mirror = &applier.sink().target().schema;
    for name in lineage.waiting_tables() {
        warnings.push(Warning {
            table: name.into(),
            subject: name.into(),
            message: waits(mirror, "table", name),
        });
    }
    for (source, column) in lineage.waiting_columns() {
        let table = applier.state().name_of(&source.into());
        let table = table.unwrap_or_else(|| source.into());
        let name = format!("{source}.{column}");
        let message = match lineage.lost_secrets(source) {
            [] => waits(mirror, "column", &name),
            secrets => format!(
                "the new column {name} waits, and may be the concealed column {}, which its table has lost. If \
                 so, conceal it in the table's mapping. Only its exact name admits it",
                secrets.join(" or ")
            ),
        };
        warnings.push(Warning {
            subject: table.clone(),
            table,
            message,
        });
    }
    for name in lineage.lost(applier.mappings()) {
        let history = applier.mappings().history_of(name);
        warnings.push(Warning {
            table: name.into(),
            subject: history.map_or(name.into(), |history| history.name),
            message: format!(
                "the mapping of {name} has lost its table. If another table has replaced that, repeat the mapping \
                 for it. To remove the mapping, call maniac_map for {name} without options"
            ),
        });
    }
    for table in applier.state().tables.iter() {
        let warning = |subject: &str, message| Warning {
            table: table.name.clone(),
            subject: subject.into(),
            message,
        };
        for column in &table.columns {
            let has_rejects = applier.rejects().has(&table.name, &column.name);
            for fact in facts(table, column, has_rejects) {
                let message = format!("{}.{} {fact}", table.name, column.name);
                warnings.push(warning(&table.name, message));
            }
        }

        let Some(name) = table.history().map(|history| &history.name) else {
            continue;
        };
        let mut ranges = Vec::new();
        for HistoryGap {
            history,
            after,
            until,
            ..
        } in applier.state().mapper.gaps()
        {
            // A gap without an end belongs to a table that has stopped, which the status reports
            // anyway.
            if history.is_spelled(name)
                && let Some(until) = until
            {
                ranges.push(format!("{after} and {until}"));
            }
        }
        if !ranges.is_empty() {
            let ranges = ranges.join(", ");
            let message = format!(
                "the history {name} lacks the rows that came and went between the versions {ranges}"
            );
            warnings.push(warning(name, message));
        }
    }
    warnings.sort_by(|one, other| one.table.as_str().cmp(&other.table));
    warnings
}

/// Returns the warning about a table or a column that waits to be admitted.
fn waits(mirror: &str, kind: &str, name: &str) -> String {
    format!(
        "the new {kind} {name} waits, because it may hold what the mirror conceals. To show it, CALL \
         maniac_admit({}, [{}]), or add it to the option admit",
        literal(mirror),
        literal(name)
    )
}

/// Returns what a reader must know about a column. Each text continues a sentence that names it.
fn facts(table: &MirrorTable, column: &MirrorColumn, has_rejects: bool) -> Vec<String> {
    // A mapping may omit the column, or replace it by a value of another type.
    let is_output = || {
        table
            .output_columns()
            .iter()
            .any(|(name, kind)| name.is_spelled(&column.name) && *kind == "VARCHAR")
    };

    let mut facts = Vec::new();
    if column.has_become_text() && is_output() {
        facts.push(
            "has become VARCHAR to hold all its values, so it compares and sorts as text".into(),
        );
    }
    if has_rejects {
        facts.push(format!(
            "has NULL in place of values that are no {}, which {REJECTS_TABLE} lists",
            column.column_type
        ));
    }
    if column.has_numeric_times {
        let fact = if column.column_type.without_zone() == ColumnType::CoreDataTime {
            "has times that are read from numbers, as Core Data's seconds since 2001"
        } else {
            "has times that are read from numbers, as seconds since 1970 or as Julian days"
        };
        facts.push(fact.into());
    }
    facts
}
