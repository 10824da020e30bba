//! Writes an undo as a script, which any SQLite client can run.
//!
//! After an error, the `sqlite3` shell skips its input up to a line that ends with a semicolon, and
//! would then commit half of the undo. Therefore only the last line ends with one.

use maniac_base::Value;
use maniac_changeset::Op;
use maniac_history::relations::{Field, Rows};
use maniac_history::{columns, sql_literal};
use maniac_sql::{Name, Sql, sql};
use maniac_sqlite_format::{Schema, has_keyword, quote_identifier};
use maniac_sqlite_host::private_connection::to_snapshot;
use maniac_store::{Snapshot, StoreError};

use super::request::Undo;
use crate::apply::combine::changes_of;
use crate::apply::row_sql::{NewValues, row_sql};
use crate::check::{misplaced, planned};
use crate::conflict::Policy;
use crate::error::{MergeError, Result};
use crate::outcome::Merged;
use crate::planner::{MergePlan, in_main};
use crate::schema_cache::schema_of;
use crate::sides::Sides;
use crate::spool::{Spool, each};
use crate::three_way::{Pair, Side};
use crate::virtual_tables::index_step::IndexStep;

/// A script checks a condition by writing it to this table, whose constraint then ends the
/// transaction with a message.
const CHECK_TABLE: &str = "CREATE TEMP TABLE maniac_check(
    changed_rows CONSTRAINT \"a row has changed since this script was made\" CHECK (changed_rows = 1),
    same_schema CONSTRAINT \"the schema has changed since this script was made\" CHECK (same_schema),
    orphans CONSTRAINT \"a foreign key would be violated\" CHECK (orphans = 0))";
/// The start of a statement that makes such a check.
const CHECK: &str = "UPDATE OR ROLLBACK maniac_check SET";

/// The lines before and after those of the rows.
struct Frame {
    head: Vec<Sql>,
    tail: Vec<Sql>,
}

impl Undo {
    /// Returns the conflicts of the undo, and the lines of its script if none prevents it. The
    /// script checks the constraints when it runs, because this SQLite may lack the application's
    /// extensions.
    ///
    /// # Errors
    /// `BadArgument` if a script could not check all that it overwrites, or an error of a merge.
    pub fn script(mut self, ours: &Snapshot) -> Result<(Merged, Rows)> {
        self.options.scope.get_or_insert_default().is_script = true;
        let mut sides = Sides::of_undo(self.source(), ours, &self.options)?;
        let policy = self.options.policy;
        let mut plan = sides.prepared.take().unwrap_or_default();
        // Refuse if the policy would leave a row referring to another parent than before.
        plan.refusals.extend(misplaced(
            &to_snapshot(ours)?,
            Pair {
                ours,
                theirs: &sides.theirs,
            },
            &plan,
            policy,
        )?);
        // The plan is not executed, so only the conflicts that it lists itself are known.
        let mut applied = planned(&plan, policy);
        applied.conflicts.append(&mut plan.superseded);
        if !applied.rolled_back {
            sides.add_stale_counters(&mut applied.conflicts)?;
        }
        // The numbers are header fields, such as `user_version`.
        if policy == Policy::Theirs {
            plan.numbers.append(&mut plan.conflicting_numbers);
        }

        let changes = changes_of(Side::Theirs, &plan, policy)?;
        let is_empty = changes.rows() == 0
            && plan.touched_tables().is_empty()
            && plan.numbers.is_empty()
            && !plan.changes_schema();
        if is_empty && !applied.rolled_back {
            applied.refuse_empty_undo();
        }

        let lines: Rows = if applied.rolled_back {
            Box::new(std::iter::empty())
        } else {
            let Frame { head, tail } = frame(
                &plan,
                &*schema_of(ours)?,
                !self.options.ignores_foreign_keys,
            )?;
            let lines = head
                .into_iter()
                .map(Ok)
                .chain(row_lines(plan, changes))
                .chain(tail.into_iter().map(Ok));
            Box::new(lines.map(|line| Ok(vec![Field::Text(line?.into())])))
        };
        Ok((
            Merged {
                applied,
                ..sides.summary()
            },
            lines,
        ))
    }
}

/// Spells the changes of rows, one piece at a time. A script refills no table, so it replays none.
fn row_lines(
    plan: MergePlan,
    changes: Spool,
) -> impl Iterator<Item = std::result::Result<Sql, StoreError>> {
    let MergePlan {
        appended,
        increments,
        tables,
        rowids: Pair { theirs: rowids, .. },
        ..
    } = plan;
    let spools = [
        (changes, NewValues::Exact),
        (appended, NewValues::Appended),
        (increments, NewValues::Increments),
    ];
    // List the pieces of all three changesets, so that each is read only when its lines are needed.
    let pieces = Vec::from_iter(
        (0..spools.len()).flat_map(|n| spools[n].0.pieces().map(move |piece| (n, piece))),
    );
    pieces.into_iter().flat_map(move |(n, piece)| {
        let (spool, meaning) = &spools[n];
        let mut lines = Vec::new();
        let piece = match spool.read(piece) {
            Ok(piece) => piece,
            Err(error) => return vec![Err(error)],
        };
        each(&piece, |header, change| {
            // An inserted row gets back its former rowid, if that is not its key.
            let rowid = match &rowids {
                Some(rowids) if change.op == Op::Insert => rowids.of(&header, change.keyed()),
                _ => Ok(None),
            };
            let line = rowid.map(|rowid| {
                let meaning = rowid.map_or(*meaning, NewValues::Restored);
                let sql = row_sql(&columns(&tables, &header), &header, &change, meaning);
                row_line(&sql, change.op)
            });
            lines.push(line);
        })
        .expect("a spool holds whole changes");
        lines
    })
}

/// Returns the line for a change. An UPDATE or a DELETE must change exactly one row.
fn row_line(sql: &Sql, op: Op) -> Sql {
    if op == Op::Insert {
        sql!("; {sql}")
    } else {
        sql!("; {sql}\n;   {CHECK} changed_rows = changes()")
    }
}

fn literal(text: &str) -> Sql {
    sql_literal(&Value::text(text))
}

/// Fails if the plan overwrites data that a script could not compare first.
fn refuse_overwrites(plan: &MergePlan) -> Result<()> {
    // This step means that the shadow tables of a virtual table are copied as they are.
    let raw = plan
        .indexes
        .iter()
        .find(|index| index.step == IndexStep::Reread)
        .map(|index| &index.table);
    if let Some(table) = plan.overwritten.first().or(raw) {
        return Err(MergeError::BadArgument(format!(
            "this undo drops or replaces data of {table} as a whole, so a script could lose the application's next \
             writes. Apply it instead"
        )));
    }
    Ok(())
}

/// Builds the frame. `ours` is the current schema.
fn frame(plan: &MergePlan, ours: &Schema, checks_foreign_keys: bool) -> Result<Frame> {
    refuse_overwrites(plan)?;

    // Begin the transaction, and check by its length that the schema is unchanged.
    let mut touched = plan.touched_tables();
    touched.extend(plan.conflicting.tables());
    let is_touched = |name: &Name| touched.contains(name);
    let length: usize = ours
        .rows
        .iter()
        .flat_map(|row| &row.sql)
        .map(|sql| sql.chars().count())
        .sum();
    let mut head = vec![
        "PRAGMA busy_timeout = 10000".into(),
        "BEGIN IMMEDIATE".into(),
        CHECK_TABLE.into(),
        sql!(
            "INSERT OR ROLLBACK INTO maniac_check SELECT 1, total(length(sql)) = {length}, 0 FROM main.sqlite_master"
        ),
    ];

    // Note the rows that violate a foreign key already, so that only new ones fail the script.
    let [create_triggers, mut tail] = plan.temp_triggers();
    let checks_keys = checks_foreign_keys
        && plan
            .tables
            .tables
            .iter()
            .any(|table| has_keyword(&table.sql, "references"));
    let orphans =
        "SELECT \"table\", rowid, parent, count(*) FROM pragma_foreign_key_check GROUP BY 1, 2, 3";
    if checks_keys {
        head.push(sql!("CREATE TEMP TABLE maniac_orphans AS {orphans}"));
    }

    // SQL cannot turn triggers off, so drop them. They are recreated in their order, which is that
    // of their firing.
    let mut triggers = Vec::new();
    for trigger in ours
        .rows
        .iter()
        .filter(|row| row.kind == "trigger" && is_touched(&row.table_name))
    {
        let sql = trigger.sql.as_deref().unwrap_or_default();
        head.push(sql!(
            "{CHECK} same_schema = EXISTS (SELECT 1 FROM main.sqlite_master WHERE sql = {})",
            literal(sql)
        ));
        head.push(sql!(
            "DROP TRIGGER main.{}",
            quote_identifier(&trigger.name)
        ));
        let survives =
            !plan.changes_schema() || plan.objects.iter().any(|object| object.sql == sql);
        if survives {
            triggers.push(sql);
        }
    }
    head.extend(create_triggers);
    if !plan.statements.is_empty() {
        // A rebuilt table is first renamed, and the references to it must keep its name.
        head.push("PRAGMA legacy_alter_table = ON".into());
        head.extend(
            plan.statements
                .iter()
                .map(|statement| statement.sql.clone()),
        );
        head.push("PRAGMA legacy_alter_table = OFF".into());
    }

    // After the rows, create the missing objects and the triggers, and check the foreign keys.
    let is_kept = |sql: &str| {
        let mut rows = ours
            .rows
            .iter()
            .filter(|row| row.sql.as_deref() == Some(sql));
        triggers.contains(&sql) || rows.any(|row| !is_touched(&row.table_name))
    };
    let missing = plan.objects.iter().filter(|object| !is_kept(&object.sql));
    // An index of a touched table may still exist, so create each object only if it is missing.
    tail.extend(
        missing
            .map(|object| in_main(&object.sql).replacen("\"main\".", "IF NOT EXISTS \"main\".", 1))
            .map(Sql::unchecked),
    );
    tail.extend(triggers.into_iter().map(in_main));
    tail.extend(settings(plan));
    if checks_keys {
        tail.push(sql!(
            "{CHECK} orphans = EXISTS ({orphans} EXCEPT SELECT * FROM maniac_orphans)"
        ));
        tail.push("DROP TABLE temp.maniac_orphans".into());
    }
    tail.extend(["DROP TABLE temp.maniac_check".into(), "COMMIT;".into()]);

    for line in head.iter_mut().chain(&mut tail) {
        // SQLite would store the line break as a part of these definitions, so a statement that
        // does nothing follows them on the same line.
        let is_stored = ["CREATE TABLE", "CREATE INDEX", "CREATE UNIQUE"]
            .iter()
            .any(|start| line.starts_with(start));
        *line = sql!(
            "; {}{}",
            *line,
            if is_stored { "; SELECT 0 WHERE 0" } else { "" }
        );
    }
    head.insert(
        0,
        "-- The semicolons come first, so that sqlite3 stops at an error.\nPRAGMA foreign_keys = OFF".into(),
    );
    Ok(Frame { head, tail })
}

/// Returns the statements for full-text indexes, header fields and AUTOINCREMENT counters.
fn settings(plan: &MergePlan) -> Vec<Sql> {
    let mut lines = Vec::from_iter(
        plan.numbers
            .iter()
            .map(|(name, number)| sql!("PRAGMA main.{name} = {number}")),
    );
    for index in &plan.indexes {
        let [name, config] =
            ["", "_config"].map(|suffix| quote_identifier(&format!("{}{suffix}", index.table)));
        lines.push(match index.step {
            IndexStep::Rebuild => sql!("INSERT INTO main.{name}({name}) VALUES ('rebuild')"),
            IndexStep::Configure => {
                sql!("INSERT INTO main.{name}({name}, rank) SELECT k, v FROM main.{config} WHERE k <> 'version' ORDER BY +k")
            }
            IndexStep::Write | IndexStep::Reread | IndexStep::RebuildAfterConflicts => continue,
        });
    }
    for (table, counter) in &plan.counters {
        // The table has no counter to keep.
        let Some(counter) = counter else {
            continue;
        };
        let table = literal(table);
        let sequence = "main.sqlite_sequence";
        lines.push(sql!(
            "INSERT INTO {sequence} SELECT {table}, 0 WHERE {table} NOT IN (SELECT name FROM {sequence})"
        ));
        lines.push(sql!(
            "UPDATE {sequence} SET seq = max(seq, {counter}) WHERE name = {table}"
        ));
    }
    lines
}
