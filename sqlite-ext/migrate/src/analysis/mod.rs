//! Follows a script through an empty database, and finds out which rows of the source belong
//! together.
//!
//! ```text
//!   statement ─ syntax, resolve ─▶ query ─ row_wise, actions, lookups ─▶ links, lineage
//!                     └───────── not row by row ──────────┴─▶ its tables are mandatory
//! ```
//!
//! *Mandatory* rows take part in every run of the script, so any statement on them has its exact
//! result.

mod actions;
mod catalog;
mod lineage;
mod lookups;
mod query;
mod resolve;
mod row_wise;
mod syntax;

use std::collections::BTreeSet;

use maniac_sql::{Name, sql};
use maniac_sqlite_format::tokens;
use maniac_sqlite_host::Connection;
use maniac_sqlite_host::syntax::name_of;

use self::actions::{Event, Referrer};
pub(crate) use self::catalog::Definition;
use self::catalog::{ForeignKeys, OBJECTS, Program, Reason, is_random};
use self::lineage::{Lineage, Lineages, Origin};
use self::resolve::USES_RANDOM;
use crate::error::Result;
use crate::link::{Extent, Link, Selection};
use crate::script::{Action, Statement};

const COUNTERS: &str = "sqlite_sequence";
const USES_COUNTERS: Reason = "it uses sqlite_sequence";
const NULLS: Reason = "it depends on all rows in which a compared or grouped value is NULL";
const NO_KEY: Reason =
    "it looks up rows without an equality between columns that the script has not changed";

/// Rows that a run may need all at once, so that there must be few.
pub(crate) struct Bounded {
    pub rows: Selection,
    pub statement: String,
    pub reason: Reason,
    pub usage: Usage,
}

/// What a statement does with rows that must be few.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Usage {
    /// It uses the application's data, so the user is warned about the limit.
    Data,
    /// It only adds constants to their table, as a migration tool does for its records.
    Bookkeeping,
}

/// One column of a unique index.
struct KeyPart {
    index: String,
    /// `None` for an expression.
    column: Option<Name>,
    is_not_null: Option<bool>,
}

/// What the statements so far have shown about the source's tables and rows.
#[derive(Default)]
pub(crate) struct Analysis {
    pub tables: Lineages,
    /// The tables of the source that the script uses.
    pub sources: BTreeSet<Name>,
    /// The shadow tables of the virtual tables that the script creates or drops.
    pub detached: BTreeSet<Name>,
    /// The tables that are written while foreign keys are enforced.
    pub enforced: BTreeSet<Name>,
    pub links: Vec<Link>,
    pub mandatory: Vec<Selection>,
    pub bounded: Vec<Bounded>,
    pub warnings: Vec<String>,
    /// The tables that the previous statement has made mandatory, if it was an INSERT of constants.
    last_insert: Option<BTreeSet<Name>>,
}

impl Analysis {
    /// Analyzes the next statement, and applies its changes of the schema to `db`.
    pub(crate) fn step(&mut self, db: &Connection, statement: &Statement) -> Result<()> {
        let last_insert = self.last_insert.take();
        match &statement.action {
            Action::Other => statement.run(db),
            Action::Insert(table) | Action::Update(table) | Action::Delete(table) => {
                self.write(db, statement, table, last_insert)
            }
            Action::Create { table, is_copy } => self.create(db, statement, table, *is_copy),
            Action::Drop(table) if Definition::read(db, table).is_some() => {
                self.drop_table(db, statement, table)
            }
            // This creates or drops a virtual table, if any. The difference shows its shadow
            // tables.
            Action::Drop(_) | Action::CreateVirtual => {
                let before = table_names(db)?;
                statement.run(db)?;
                self.detached.extend(
                    table_names(db)?
                        .symmetric_difference(&before)
                        .map(|(_, name)| name.clone()),
                );
                Ok(())
            }
            Action::Alter { table, column } => {
                let lineage = self.change(db, statement, table)?;
                if let Some((old, new)) = column {
                    lineage.rename_column(old, new.as_ref());
                }
                statement.run(db)
            }
            Action::Rename { from, to } => {
                let lineage = self.change(db, statement, from)?.clone();
                self.tables.remove(from);
                self.tables.insert(to.clone(), lineage);
                // `enforced` lists the tables that are written while foreign keys are enforced.
                if self.enforced.contains(from) {
                    self.enforced.insert(to.clone());
                }
                statement.run(db)?;
                check_one_table(db, statement, to)
            }
        }
    }

    /// Makes those resulting tables mandatory whose rows cannot be found again without their random
    /// values. `db` has the schema after the script.
    pub(crate) fn finish(&mut self, db: &Connection) -> Result<()> {
        let keys = r#"SELECT i.name, c.name, c."notnull" OR i.origin = 'pk'
            FROM pragma_index_list(?1) i, pragma_index_info(i.name) k LEFT JOIN pragma_table_info(?1) c ON c.name = k.name
            WHERE i."unique" AND NOT i.partial"#;
        for (name, lineage) in self
            .tables
            .clone()
            .into_iter()
            .filter(|(_, table)| !table.random_columns.is_empty())
        {
            let Some(table) = Definition::read(db, &name) else {
                continue;
            };
            let parts: Vec<KeyPart> = db
                .prepare(keys)?
                .query_map([name.as_str()], |row| {
                    Ok(KeyPart {
                        index: row.get(0)?,
                        column: row.get::<_, Option<String>>(1)?.map(Name::from),
                        is_not_null: row.get(2)?,
                    })
                })?
                .collect::<Result<_, _>>()?;

            // A key finds a row again only if none of its columns can be NULL or random.
            let is_fixed = |part: &KeyPart| {
                part.is_not_null == Some(true)
                    && part
                        .column
                        .as_ref()
                        .is_some_and(|column| !lineage.random_columns.contains(column))
            };
            let has_key = parts
                .chunk_by(|part, next| part.index == next.index)
                .any(|key| key.iter().all(is_fixed));
            // The rowid finds a row too, unless SQLite has assigned it during the script.
            if !has_key && (table.rowid.is_none() || lineage.is_renumbered) {
                let reason = "it stores random values in a table that has no other unique key";
                for source in &lineage.sources() {
                    self.make_mandatory(source, "the script".into(), reason, Usage::Data);
                }
            }
        }
        Ok(())
    }

    /// Returns a table's lineage. A table that the script has not used yet is one of the source.
    fn lineage(
        &mut self,
        db: &Connection,
        statement: &Statement,
        name: &Name,
    ) -> Result<&mut Lineage> {
        let Some(table) = Definition::read(db, name) else {
            // Let SQLite report a missing table. If it accepts the statement, the table is virtual.
            db.prepare(&statement.sql)
                .map_err(|error| statement.failure(error))?;
            return Err(statement.refuse(format!(
                "{} is a virtual table. Change it after the cutover",
                name.folded()
            )));
        };
        let lineage = self
            .tables
            .entry(table.name.clone())
            .or_insert_with(|| Lineage::of_source(&table));
        self.sources.extend(lineage.sources());
        Ok(lineage)
    }

    /// Like `lineage`, for a table that the statement changes.
    fn change(
        &mut self,
        db: &Connection,
        statement: &Statement,
        name: &Name,
    ) -> Result<&mut Lineage> {
        let lineage = self.lineage(db, statement, name)?;
        lineage.is_untouched = false;
        Ok(lineage)
    }

    /// Analyzes CREATE TABLE. `is_copy` is true if it has a SELECT.
    fn create(
        &mut self,
        db: &Connection,
        statement: &Statement,
        table: &Name,
        is_copy: bool,
    ) -> Result<()> {
        let program = if is_copy {
            // Compile it first, since that fails once the table exists.
            Some(compile(db, statement, ForeignKeys::Off)?)
        } else {
            None
        };
        let existed = Definition::read(db, table).is_some();
        statement.run(db)?;
        check_one_table(db, statement, table)?;
        // With IF NOT EXISTS, the statement may have created nothing.
        if existed || Definition::read(db, table).is_none() {
            return Ok(());
        }
        self.tables.insert(table.clone(), Lineage::default());
        if let Some(program) = program {
            // `None` says that no INSERT of constants is taken to precede the statement.
            self.trace(db, statement, table, program, None)?;
        }
        Ok(())
    }

    /// Analyzes DROP TABLE. With foreign keys, that deletes all rows first, which runs their
    /// actions.
    fn drop_table(&mut self, db: &Connection, statement: &Statement, table: &Name) -> Result<()> {
        self.change(db, statement, table)?;
        if statement.has_foreign_keys || statement.asks_for_foreign_keys {
            let mut children = Vec::from_iter(
                Referrer::all(db, table, &Event::Drop)?
                    .into_iter()
                    .map(|key| key.child.folded()),
            );
            children.dedup();
            let name = statement.describe();
            let list = children.join(", ");
            let parent = table.folded();
            if statement.has_foreign_keys && !children.is_empty() {
                self.warnings.push(format!(
                    "{name} cascades: it deletes or changes the rows of {list} that refer to {parent}, because foreign \
                     keys are enforced. To keep them, roll back, and put PRAGMA foreign_keys = OFF before it, outside \
                     any transaction"
                ));
                self.write(db, statement, table, None)?;
            } else if !children.is_empty() {
                self.warnings.push(format!(
                    "{name} would cascade to the rows of {list} if the PRAGMA foreign_keys before it took effect. It \
                     does not in the transaction of the script's tool, so they are kept"
                ));
            }
        }
        self.tables.remove(table);
        statement.run(db)
    }

    /// Analyzes a statement that writes rows of `table`. `last_insert` has the tables that the
    /// previous statement has made mandatory, if that was an INSERT of constants.
    fn write(
        &mut self,
        db: &Connection,
        statement: &Statement,
        table: &Name,
        last_insert: Option<BTreeSet<Name>>,
    ) -> Result<()> {
        // Compile it without foreign keys first, to see what those add.
        let mut program = compile(db, statement, ForeignKeys::Off)?;
        if statement.has_foreign_keys {
            // The tables that are only read to check a key are left out, unless an action may run.
            let enforcing = compile(db, statement, ForeignKeys::Enforced)?;
            self.enforced.extend(enforcing.written.clone());
            if enforcing.written != program.written {
                program = enforcing;
            }
        }
        self.trace(db, statement, table, program, last_insert)
    }

    /// Follows a write to `target` row by row if that is possible, and otherwise makes its tables
    /// mandatory.
    fn trace(
        &mut self,
        db: &Connection,
        statement: &Statement,
        target: &Name,
        mut program: Program,
        last_insert: Option<BTreeSet<Name>>,
    ) -> Result<()> {
        let names = BTreeSet::from_iter(
            tokens(&statement.sql)
                .iter()
                .flatten()
                .map(|token| name_of(token.text)),
        );
        // These functions return the effect of the previous statement, so they need its rows too.
        let reads_last_write = ["changes", "last_insert_rowid"]
            .iter()
            .any(|name| program.functions.contains(*name));
        if reads_last_write {
            let reason = "changes() and last_insert_rowid() can only follow an INSERT with VALUES";
            let mandatory_for_insert = last_insert.ok_or_else(|| statement.refuse(reason))?;
            program.opened.extend(mandatory_for_insert);
        }

        let traced = if names.contains(&Name::from(COUNTERS)) {
            self.complete_counters(db, statement);
            Err(USES_COUNTERS)
        } else if reads_last_write {
            Err("it depends on the previous statement")
        } else {
            row_wise::trace(db, statement, target, self.tables.clone())
        };
        let (links, tables) = match traced {
            Ok(traced) => traced,
            Err(reason) => {
                return self.make_tables_mandatory(db, statement, target, program, reason);
            }
        };

        self.sources
            .extend(tables.values().flat_map(Lineage::sources));
        self.tables = tables;
        for link in links {
            // A link without compared values needs all of its rows at once.
            if link.to.values.is_empty() {
                let rows = link.to.clone();
                let statement = statement.describe();
                let reason = if rows.selects_nulls() { NULLS } else { NO_KEY };
                self.bounded.push(Bounded {
                    rows,
                    statement,
                    reason,
                    usage: Usage::Data,
                });
            }
            if !self.links.contains(&link) {
                self.links.push(link);
            }
        }
        Ok(())
    }

    /// Makes all rows mandatory that a statement reads or writes.
    /// `reason` says why it cannot be traced row by row.
    fn make_tables_mandatory(
        &mut self,
        db: &Connection,
        statement: &Statement,
        target: &Name,
        mut program: Program,
        reason: Reason,
    ) -> Result<()> {
        // The program may not show the target, as when the statement creates it.
        if target != COUNTERS && Definition::read(db, target).is_some() {
            program.opened.insert(target.clone());
            program.written.insert(target.clone());
        }

        let mut is_unrepeatable =
            reason == USES_COUNTERS || program.functions.iter().any(|name| is_random(name));
        let mut sources = BTreeSet::new();
        let is_constant = reason == syntax::INSERTS_CONSTANTS;
        for name in &program.opened {
            let lineage = self.lineage(db, statement, name)?;
            is_unrepeatable |= lineage.is_unrepeatable || !lineage.random_columns.is_empty();
            let usage = if is_constant && name == target {
                Usage::Bookkeeping
            } else {
                Usage::Data
            };
            for source in lineage.sources() {
                self.make_mandatory(&source, statement.describe(), reason, usage);
                sources.insert(source);
            }
        }
        if target == COUNTERS && program.functions.iter().any(|name| is_random(name)) {
            return Err(statement.refuse(USES_RANDOM));
        }

        // The rows of a written table may now depend on any of the mandatory rows. So they are
        // free.
        let origins = Vec::from_iter(sources.into_iter().map(|source| Origin {
            source,
            ..Origin::default()
        }));
        for name in &program.written {
            let lineage = self.change(db, statement, name)?;
            let origins = origins.clone();
            let is_filled = lineage.is_filled || !is_constant;
            *lineage = Lineage {
                origins,
                has_free_rows: true,
                is_unrepeatable,
                is_filled,
                ..Lineage::default()
            };
        }
        // Remember the tables of an INSERT of constants, in case the next statement reads its
        // effect with changes() or last_insert_rowid().
        self.last_insert = is_constant.then_some(program.opened);
        Ok(())
    }

    /// Makes all rows of a table take part in every run. `statement` and `reason` are for the
    /// message if they are too many.
    fn make_mandatory(&mut self, source: &Name, statement: String, reason: Reason, usage: Usage) {
        let rows = Selection::of(source, Extent::All);
        if !self.mandatory.contains(&rows) {
            self.mandatory.push(rows.clone());
            self.bounded.push(Bounded {
                rows,
                statement,
                reason,
                usage,
            });
        }
    }

    /// Makes all AUTOINCREMENT counters exact in every run. After a plain copy, the row with the
    /// largest id suffices for that.
    fn complete_counters(&mut self, db: &Connection, statement: &Statement) {
        for (name, lineage) in self
            .tables
            .clone()
            .into_iter()
            .filter(|(_, table)| table.has_partial_counter)
        {
            let id = Definition::read(db, &name).and_then(|table| table.rowid);
            for origin in &lineage.origins {
                // If all rows were copied with their ids, the largest id alone sets the counter.
                if origin.has_all_rows
                    && let Some(id) = &id
                    && let Some(source_id) = origin.columns.get(&id.name)
                {
                    let largest = Extent::Largest(source_id.clone());
                    self.mandatory.push(Selection::of(&origin.source, largest));
                } else {
                    self.make_mandatory(
                        &origin.source,
                        statement.describe(),
                        USES_COUNTERS,
                        Usage::Data,
                    );
                }
            }
            self.tables.insert(
                name,
                Lineage {
                    has_partial_counter: false,
                    ..lineage
                },
            );
        }
    }
}

/// Compiles a statement, and refuses what a run in memory cannot repeat.
fn compile(db: &Connection, statement: &Statement, foreign_keys: ForeignKeys) -> Result<Program> {
    let program = Program::compile(db, &statement.sql, foreign_keys)
        .map_err(|error| statement.failure(error))?;

    let is_local = |name: &&String| {
        name.starts_with("maniac_") || ["sqlite_offset", "total_changes"].contains(&name.as_str())
    };
    if let Some(function) = program.functions.iter().find(is_local) {
        return Err(statement.refuse(format!(
            "{function}() would have another result in the replay. Use a constant"
        )));
    }

    if !program.virtual_tables.is_empty() {
        // Only the JSON table functions are allowed. A program names a virtual table by its
        // address, so compile a query to learn theirs.
        let json = Program::compile(
            db,
            "SELECT 1 FROM json_each(1), json_tree(1)",
            ForeignKeys::Off,
        )
        .unwrap_or_default();
        if !program.virtual_tables.is_subset(&json.virtual_tables) {
            return Err(statement.refuse(
                "it uses a virtual table, possibly through a trigger. Run it after the cutover",
            ));
        }
    }
    Ok(program)
}

/// Returns the schema number and the name of each table.
fn table_names(db: &Connection) -> rusqlite::Result<BTreeSet<(u8, Name)>> {
    let query = sql!("SELECT db, name FROM {OBJECTS} WHERE type = 'table'");
    db.prepare(&query)?
        .query_map([], |row| Ok((row.get(0)?, row.get::<_, String>(1)?.into())))?
        .collect()
}

/// Fails if both `temp` and `main` have a table of this name.
fn check_one_table(db: &Connection, statement: &Statement, table: &Name) -> Result<()> {
    let count = table_names(db)?
        .iter()
        .filter(|(_, name)| name == table)
        .count();
    if count > 1 {
        return Err(statement.refuse(format!(
            "the temporary table {} hides another table. Rename it",
            table.folded()
        )));
    }
    Ok(())
}
