//! Holds what a replay needs to know about a script: its tables, and which rows belong together.

use std::collections::{BTreeMap, BTreeSet};

use maniac_history::Schema;
use maniac_sql::{Name, Sql, sql};
use maniac_sqlite_format::{TableKind, quote_identifier};
use maniac_sqlite_host::{Connection, HostError};
use rusqlite::OptionalExtension;

use crate::analysis::{Analysis, Bounded, Usage};
use crate::error::{MigrateError, Result};
use crate::foreign_keys::CheckedKey;
use crate::layout::{HiddenRowids, Layout};
use crate::link::{Extent, Link, Selection};
use crate::script::Statement;

/// The most rows of a table that a script may need all at once.
const MAX_SMALL_ROWS: u32 = 10_000;

/// A table that the script changes or creates.
pub(crate) struct Output {
    pub layout: Layout,
    /// The inputs from which its rows come.
    pub sources: BTreeSet<Name>,
    /// True if every run produces all its rows.
    pub is_whole: bool,
    /// True if the script copies rows into it.
    pub is_filled: bool,
    /// True if its AUTOINCREMENT counter depends on copied rows that a run may lack.
    pub has_partial_counter: bool,
    /// The positions in [`Layout::values`] that have the same value in every run.
    pub repeatable: Vec<usize>,
}

/// A script with the results of its analysis.
pub(crate) struct Plan {
    pub statements: Vec<Statement>,
    /// The tables of the source that the script reads or changes.
    pub inputs: BTreeMap<Name, Layout>,
    pub outputs: BTreeMap<Name, Output>,
    /// The tables that the script changes, creates or drops.
    pub changed: BTreeSet<Name>,
    pub links: Vec<Link>,
    /// The rows that take part in every run.
    pub mandatory: Vec<Selection>,
    pub foreign_keys: Vec<CheckedKey>,
    /// An empty database in memory with the source's schema.
    pub scratch: Connection,
    /// The sets of rows that a run may need all at once, and that must therefore be small.
    bounded: Vec<Bounded>,
    warnings: Vec<String>,
}

impl Plan {
    /// Plans a script for the database that `source` has open. `scratch` is a new database.
    ///
    /// # Errors
    /// `Input` names the first statement that does not compile, or cannot be replayed.
    pub(crate) fn new(
        statements: Vec<Statement>,
        source: &Connection,
        schema: &Schema,
        scratch: Connection,
    ) -> Result<Plan> {
        // A table that could not be created here is an error only if the script uses it.
        let mut unusable = copy_schema(source, schema, &scratch)?;
        let mut analysis = Analysis::default();

        // Follow the script through the empty database, and then undo it.
        scratch.execute_batch("BEGIN")?;
        for statement in &statements {
            if let Some(error) = statement.table().and_then(|table| unusable.remove(table)) {
                return Err(error.into());
            }
            analysis.step(&scratch, statement)?;
            for name in &analysis.sources {
                if schema
                    .table(name)
                    .is_none_or(|table| table.kind != TableKind::Ordinary)
                {
                    return Err(statement.refuse(format!(
                        "{} is an internal table. Use it after the cutover",
                        name.folded()
                    )));
                }
                if let Some(error) = unusable.remove(name) {
                    return Err(error.into());
                }
            }
        }
        drop_temporary_tables(&scratch)?;
        analysis.finish(&scratch)?;
        let outputs = outputs(&scratch, &analysis)?;
        // The replay must check the keys that the script adds, and those of tables that it writes
        // while they are enforced.
        let foreign_keys = CheckedKey::all(source, &scratch, &analysis.enforced)?;
        roll_back(&scratch)?;

        let Analysis {
            tables,
            sources,
            detached: mut changed,
            links,
            mandatory,
            bounded,
            warnings,
            ..
        } = analysis;
        let mut inputs = BTreeMap::new();
        for name in sources {
            let is_untouched = tables.get(&name).is_some_and(|table| table.is_untouched);
            if !is_untouched {
                changed.insert(name.clone());
            }
            // With `true`, hidden rowids are copied, since the script may read them.
            if let Some(layout) = read_layout(&scratch, &name, HiddenRowids::Kept)? {
                inputs.insert(name, layout);
            }
        }
        changed.extend(outputs.keys().cloned());
        Ok(Plan {
            statements,
            inputs,
            outputs,
            changed,
            links,
            mandatory,
            foreign_keys,
            scratch,
            bounded,
            warnings,
        })
    }

    /// Decides whether the script may start on the rows of `source`, and returns its warnings.
    ///
    /// # Errors
    /// `Refused` if a statement needs too many rows at once.
    pub(crate) fn admit(&self, source: &Connection) -> Result<Vec<String>> {
        let mut warnings = self.warnings.clone();
        let mut warned = BTreeSet::new();
        for bounded in &self.bounded {
            let Bounded {
                rows,
                statement,
                reason,
                usage,
            } = bounded;
            let layout = &self.inputs[&rows.table];
            let statement = statement.clone();
            let clauses = rows.clauses(layout);
            let table = &layout.name;
            let is_too_large = source
                .prepare(&sql!("SELECT 1 {clauses} LIMIT 1 OFFSET {MAX_SMALL_ROWS}"))?
                .exists([])?;
            if is_too_large {
                let reason = format!(
                    "{reason}, so it needs more than {MAX_SMALL_ROWS} rows of {table} at once. Run it on its own, \
                     before or after the migration"
                );
                return Err(MigrateError::Refused { statement, reason });
            }
            // A small table may grow, so warn once for each, unless it is only a tool's
            // bookkeeping.
            if *usage == Usage::Data && rows.can_be_many(source, layout)? && warned.insert(table) {
                warnings.push(format!(
                    "{statement} runs online only while it needs at most {MAX_SMALL_ROWS} rows of {table}, because \
                     {reason}"
                ));
            }
        }
        Ok(warnings)
    }
}

/// Describes the tables that the script has changed or created, and that still exist after it.
fn outputs(migrated: &Connection, analysis: &Analysis) -> Result<BTreeMap<Name, Output>> {
    let mut outputs = BTreeMap::new();
    for (name, table) in analysis
        .tables
        .iter()
        .filter(|(_, table)| !table.is_untouched)
    {
        let sources = table.sources();
        let is_whole = sources.iter().all(|source| {
            analysis
                .mandatory
                .contains(&Selection::of(source, Extent::All))
        });
        // The rowids that SQLite assigns differ between runs, unless each run has all rows.
        let rowids = if is_whole || !table.is_renumbered {
            HiddenRowids::Kept
        } else {
            HiddenRowids::Arbitrary
        };
        let Some(layout) = read_layout(migrated, name, rowids)? else {
            continue;
        };
        // A copied rowid is the first value, and is never random.
        let first_column = layout.values().len() - layout.columns.len();
        let mut repeatable = Vec::from_iter(0..first_column);
        for (n, column) in (first_column..).zip(&layout.columns) {
            if !table.random_columns.contains(&column.name) {
                repeatable.push(n);
            }
        }
        outputs.insert(
            name.clone(),
            Output {
                layout,
                sources,
                is_whole,
                is_filled: table.is_filled,
                has_partial_counter: table.has_partial_counter,
                repeatable,
            },
        );
    }
    Ok(outputs)
}

/// Reads the layout of the table with this name, if `main` has one.
fn read_layout(db: &Connection, name: &Name, rowids: HiddenRowids) -> Result<Option<Layout>> {
    let query = "SELECT name FROM main.sqlite_master WHERE type = 'table' AND lower(name) = ?";
    let stored: Option<String> = db
        .query_row(query, [name.folded()], |row| row.get(0))
        .optional()?;
    let Some(stored_name) = stored else {
        return Ok(None);
    };
    Ok(Some(Layout::read(db, &stored_name, rowids)?))
}

/// Drops the TEMP tables that a script has left, which are no part of its result.
fn drop_temporary_tables(db: &Connection) -> rusqlite::Result<()> {
    let query =
        "SELECT name FROM temp.sqlite_master WHERE type = 'table' AND name != 'sqlite_sequence'";
    let names: Vec<String> = db
        .prepare(query)?
        .query_map([], |row| row.get(0))?
        .collect::<Result<_, _>>()?;
    for name in &names {
        db.execute_batch(&sql!("DROP TABLE temp.{}", quote_identifier(name)))?;
    }
    Ok(())
}

/// Undoes a script, including its settings.
pub(crate) fn roll_back(scratch: &Connection) -> rusqlite::Result<()> {
    if !scratch.is_autocommit() {
        scratch.execute_batch("ROLLBACK")?;
    }
    scratch.execute_batch("PRAGMA legacy_alter_table = OFF")
}

/// The order in which the objects of a schema can be created.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum CreationOrder {
    VirtualTable,
    Table,
    IndexOrView,
    Trigger,
}

/// Creates the source's objects in `scratch`. Returns an error for each table that needs a module,
/// a function or a collation of the application.
fn copy_schema(
    source: &Connection,
    schema: &Schema,
    scratch: &Connection,
) -> Result<BTreeMap<Name, HostError>> {
    let encoding: String = source.pragma_query_value(None, "encoding", |row| row.get(0))?;
    scratch.pragma_update(None, "encoding", encoding)?;
    // This creates sqlite_sequence.
    scratch.execute_batch("CREATE TABLE t(id INTEGER PRIMARY KEY AUTOINCREMENT); DROP TABLE t")?;

    let mut unusable = BTreeMap::new();
    let mut rows = Vec::from_iter(schema.rows.iter());
    // A virtual table comes first, because it creates its shadow tables.
    rows.sort_by_key(|row| match row.kind.as_str() {
        // A virtual table has no root page.
        "table" if row.root == 0 => CreationOrder::VirtualTable,
        "table" => CreationOrder::Table,
        "trigger" => CreationOrder::Trigger,
        _ => CreationOrder::IndexOrView,
    });
    for row in rows
        .into_iter()
        .filter(|row| !row.name.starts_with("sqlite_"))
    {
        // A shadow table exists already, so ignore the error of an object that does.
        if let Some(sql) = &row.sql
            && let Err(error) = scratch.execute_batch(&Sql::unchecked(sql))
            && !scratch
                .prepare("SELECT 1 FROM sqlite_master WHERE name = ?")?
                .exists([row.name.as_str()])?
        {
            let error =
                HostError::from(error).context(format!("{} cannot be migrated online", row.name));
            unusable.entry(row.table_name.clone()).or_insert(error);
        }
    }
    Ok(unusable)
}
