//! Writes the statements around the rows of a repair's script, which any SQLite client can run.
//!
//! After an error, the `sqlite3` shell skips its input up to a line that ends with a semicolon, and
//! would then commit half of the repair. Therefore only the last line ends with one.

use maniac_base::Value;
use maniac_changeset::Op;
use maniac_history::sql_literal;
use maniac_sqlite_format::{Schema, has_keyword, quote_identifier};

use crate::error::{MergeError, Result};
use crate::planner::{IndexStep, MergePlan, in_main};

const CHECK_TABLE: &str = "CREATE TEMP TABLE maniac_check(
    changed_rows CONSTRAINT \"a row has changed since this script was made\" CHECK (changed_rows = 1),
    same_schema CONSTRAINT \"the schema has changed since this script was made\" CHECK (same_schema),
    orphans CONSTRAINT \"a foreign key would be violated\" CHECK (orphans = 0))";
const CHECK: &str = "UPDATE OR ROLLBACK maniac_check SET";

/// The lines before and after those of the rows.
pub struct Frame {
    pub head: Vec<String>,
    pub tail: Vec<String>,
}

pub fn row_line(sql: &str, op: Op) -> String {
    if op == Op::Insert { format!("; {sql}") } else { format!("; {sql}\n;   {CHECK} changed_rows = changes()") }
}

fn literal(text: &str) -> String {
    sql_literal(&Value::text(text))
}

pub fn frame(plan: &MergePlan, ours: &Schema, checks_foreign_keys: bool) -> Result<Frame> {
    let raw = plan.indexes.iter().find(|index| index.step == IndexStep::Reread).map(|index| &index.table);
    if let Some(table) = plan.overwritten.first().or(raw) {
        return Err(MergeError::BadArgument(format!(
            "this repair drops or replaces data of {table} as a whole, so a script could lose the application's next \
             writes. Apply it instead"
        )));
    }
    let mut touched = plan.touched_tables();
    touched.extend(plan.conflicting.tables());
    let is_touched = |name: &str| touched.iter().any(|table| table.eq_ignore_ascii_case(name));
    let length: usize = ours.rows.iter().flat_map(|row| &row.sql).map(|sql| sql.chars().count()).sum();
    let mut head = vec![
        "PRAGMA busy_timeout = 10000".to_owned(),
        "BEGIN IMMEDIATE".to_owned(),
        CHECK_TABLE.to_owned(),
        format!(
            "INSERT OR ROLLBACK INTO maniac_check SELECT 1, total(length(sql)) = {length}, 0 FROM main.sqlite_master"
        ),
    ];
    let [create_triggers, mut tail] = plan.temp_triggers();
    let checks_keys =
        checks_foreign_keys && plan.tables.tables.iter().any(|table| has_keyword(&table.sql, "references"));
    let orphans = "SELECT \"table\", rowid, parent, count(*) FROM pragma_foreign_key_check GROUP BY 1, 2, 3";
    head.extend(checks_keys.then(|| format!("CREATE TEMP TABLE maniac_orphans AS {orphans}")));
    // SQL cannot turn triggers off. They are recreated in their order, which is that of their firing.
    let mut triggers = Vec::new();
    for trigger in ours.rows.iter().filter(|row| row.kind == "trigger" && is_touched(&row.table_name)) {
        let sql = trigger.sql.as_deref().unwrap_or_default();
        head.push(format!(
            "{CHECK} same_schema = EXISTS (SELECT 1 FROM main.sqlite_master WHERE sql = {})",
            literal(sql)
        ));
        head.push(format!("DROP TRIGGER main.{}", quote_identifier(&trigger.name)));
        triggers.extend((!plan.changes_schema() || plan.objects.iter().any(|object| object.sql == sql)).then_some(sql));
    }
    head.extend(create_triggers);
    if !plan.statements.is_empty() {
        head.push("PRAGMA legacy_alter_table = ON".into());
        head.extend(plan.statements.iter().map(|statement| statement.sql.clone()));
        head.push("PRAGMA legacy_alter_table = OFF".into());
    }
    let is_kept = |sql: &str| {
        let mut rows = ours.rows.iter().filter(|row| row.sql.as_deref() == Some(sql));
        triggers.contains(&sql) || rows.any(|row| !is_touched(&row.table_name))
    };
    let missing = plan.objects.iter().filter(|object| !is_kept(&object.sql));
    tail.extend(missing.map(|object| in_main(&object.sql).replacen("\"main\".", "IF NOT EXISTS \"main\".", 1)));
    tail.extend(triggers.into_iter().map(in_main));
    tail.extend(settings(plan));
    if checks_keys {
        tail.push(format!("{CHECK} orphans = EXISTS ({orphans} EXCEPT SELECT * FROM maniac_orphans)"));
        tail.push("DROP TABLE temp.maniac_orphans".into());
    }
    tail.extend(["DROP TABLE temp.maniac_check".into(), "COMMIT;".into()]);
    for line in head.iter_mut().chain(&mut tail) {
        // SQLite would store the line break as a part of these definitions.
        let is_stored = ["CREATE TABLE", "CREATE INDEX", "CREATE UNIQUE"].iter().any(|start| line.starts_with(start));
        *line = format!("; {line}{}", if is_stored { "; SELECT 0 WHERE 0" } else { "" });
    }
    head.insert(
        0,
        "-- The semicolons come first, so that sqlite3 stops at an error.\nPRAGMA foreign_keys = OFF".into(),
    );
    Ok(Frame { head, tail })
}

/// Returns the statements for full-text indexes, header fields and AUTOINCREMENT counters.
fn settings(plan: &MergePlan) -> Vec<String> {
    let mut lines = Vec::from_iter(plan.numbers.iter().map(|(name, number)| format!("PRAGMA main.{name} = {number}")));
    for index in &plan.indexes {
        let [name, config] = ["", "_config"].map(|suffix| quote_identifier(&format!("{}{suffix}", index.table)));
        lines.push(match index.step {
            IndexStep::Rebuild => format!("INSERT INTO main.{name}({name}) VALUES ('rebuild')"),
            IndexStep::Configure => {
                format!("INSERT INTO main.{name}({name}, rank) SELECT k, v FROM main.{config} WHERE k <> 'version' ORDER BY +k")
            }
            IndexStep::Write | IndexStep::Reread | IndexStep::RebuildAfterConflicts => continue,
        });
    }
    for (table, counter) in plan.counters.iter().filter_map(|(table, counter)| Some((literal(table), (*counter)?))) {
        let sequence = "main.sqlite_sequence";
        lines.push(format!(
            "INSERT INTO {sequence} SELECT {table}, 0 WHERE {table} NOT IN (SELECT name FROM {sequence})"
        ));
        lines.push(format!("UPDATE {sequence} SET seq = max(seq, {counter}) WHERE name = {table}"));
    }
    lines
}
