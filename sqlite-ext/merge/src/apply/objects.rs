//! Creates the missing indexes, views and triggers of a merged schema, and then checks all objects.
//!
//! An object that compiled on its own branch but not after the merge is a conflict. If the policy
//! prefers one side, that side's definition is tried, then the other's, and the check is repeated.
//!
//! The trials run in a [`Scratch`] copy of the schema.

use std::cell::OnceCell;
use std::collections::{BTreeMap, BTreeSet};

use maniac_sql::{Name, Sql, sql};
use maniac_sqlite_format::quote_identifier;
use maniac_sqlite_host::{Cause, Connection, is_refusal};

use super::compile_check::{CompileError, CompileErrors, Scratch, compile_errors, create_index};
use crate::conflict::{Conflict, Policy};
use crate::error::Result;
use crate::planner::{MergePlan, ObjectKey, SchemaObject, in_main};
use crate::three_way::Side;

/// Tracks which definition of each schema object the merge uses.
pub(crate) struct Objects<'m> {
    db: &'m Connection,
    plan: &'m MergePlan,
    policy: Policy,
    /// The objects that did not compile even before the merge.
    before: CompileErrors,
    /// The definition that each object is to have.
    chosen: BTreeMap<ObjectKey, &'m SchemaObject>,
    /// The definitions that were tried and do not compile.
    rejected: BTreeSet<(ObjectKey, String)>,
    /// Empty copies of the two sides' schemas, which are created when first needed.
    ours: OnceCell<Scratch>,
    theirs: OnceCell<Scratch>,
}

fn find<'m>(objects: &'m [SchemaObject], sought: &ObjectKey) -> Option<&'m SchemaObject> {
    objects
        .iter()
        .find(|object| object.kind == sought.0 && object.name == sought.1)
}

/// Returns the copy of a schema, and creates it at the first call.
fn scratch<'s>(cell: &'s OnceCell<Scratch>, objects: &[SchemaObject]) -> Result<&'s Scratch> {
    if let Some(scratch) = cell.get() {
        return Ok(scratch);
    }
    let scratch = Scratch::new(objects)?;
    Ok(cell.get_or_init(|| scratch))
}

impl<'m> Objects<'m> {
    /// Records the state of the schema. Must be called before the plan is executed.
    pub(crate) fn new(
        db: &'m Connection,
        plan: &'m MergePlan,
        policy: Policy,
    ) -> Result<Objects<'m>> {
        let before = if plan.changes_schema() {
            compile_errors(db)?
        } else {
            CompileErrors::new()
        };
        let chosen = plan
            .objects
            .iter()
            .map(|object| (object.key(), object))
            .collect();
        Ok(Objects {
            db,
            plan,
            policy,
            before,
            chosen,
            rejected: BTreeSet::new(),
            ours: OnceCell::new(),
            theirs: OnceCell::new(),
        })
    }

    /// Creates and checks the objects once the tables are merged. Returns both resolved and
    /// unresolved conflicts.
    pub(crate) fn finish(mut self) -> Result<Vec<Conflict>> {
        let mut resolved = Vec::new();
        if !self.plan.changes_schema() {
            return Ok(resolved);
        }
        loop {
            let problems = self.problems()?;
            let mut changed = false;
            for (object, (name, why)) in &problems {
                if self.fall_back(object)? {
                    let conflict = Conflict {
                        omits_change_of: Some(self.side_without_its_definition(object)),
                        ..Conflict::of_object(&object.0, name, why, self.policy)
                    };
                    resolved.push(self.with_texts(object, conflict));
                    changed = true;
                }
            }
            // No object has another definition to try, so the remaining problems stay unresolved.
            if !changed {
                for (object, (name, why)) in &problems {
                    resolved.push(self.with_texts(object, Conflict::broken(&object.0, name, why)));
                }
                return Ok(resolved);
            }
        }
    }

    /// Returns the side whose definition of an object has given way to the other side's.
    fn side_without_its_definition(&self, object: &ObjectKey) -> Side {
        let chosen = self.chosen.get(object).copied();
        if chosen == find(&self.plan.ours, object) {
            Side::Theirs
        } else {
            Side::Ours
        }
    }

    /// Adds both sides' definitions of an object to its conflict.
    fn with_texts(&self, sought: &ObjectKey, conflict: Conflict) -> Conflict {
        let text =
            |objects: &[SchemaObject]| find(objects, sought).map(|object| object.sql.clone());
        Conflict {
            current: text(&self.plan.ours),
            new: text(&self.plan.theirs),
            ..conflict
        }
    }

    /// Creates the missing objects, and returns the name and error of each broken one.
    fn problems(&self) -> Result<BTreeMap<ObjectKey, (Name, String)>> {
        let mut problems = BTreeMap::new();
        for kind in ["index", "view", "trigger"] {
            for (object, definition) in self.chosen.iter().filter(|(object, _)| object.0 == kind) {
                if self.exists(definition)? {
                    continue;
                }
                if let Err(error) = self.create(object, definition)? {
                    // Only SQLite's rejection of the definition is a conflict. An I/O error is not.
                    if !is_refusal(&error) {
                        return Err(error.into());
                    }
                    problems.insert(object.clone(), (definition.name.clone(), error.to_string()));
                }
            }
        }
        for (object, compile_error) in compile_errors(self.db)? {
            if let Some(why) = self.new_error(&object, &compile_error)? {
                problems.entry(object).or_insert((compile_error.name, why));
            }
        }
        Ok(problems)
    }

    fn exists(&self, object: &SchemaObject) -> Result<bool> {
        let sql =
            "SELECT count(*) FROM main.sqlite_master WHERE type = ?1 AND name = ?2 COLLATE NOCASE";
        let count: u32 = self
            .db
            .query_row(sql, [&object.kind, object.name.as_str()], |row| row.get(0))?;
        Ok(count > 0)
    }

    /// Creates an object. The inner result is that of its CREATE statement.
    fn create(&self, sought: &ObjectKey, object: &SchemaObject) -> Result<rusqlite::Result<()>> {
        if object.kind != "index" {
            return Ok(self.db.execute_batch(&in_main(&object.sql)));
        }
        // The index's own schema shows whether a double-quoted word in it is meant as a string.
        let origin = if self.is_ours(sought, &object.sql) {
            self.ours()?
        } else {
            self.theirs()?
        };
        Ok(create_index(self.db, &object.sql, origin)?)
    }

    fn is_ours(&self, sought: &ObjectKey, sql: &str) -> bool {
        find(&self.plan.ours, sought).is_some_and(|object| object.sql == sql)
    }

    fn ours(&self) -> Result<&Scratch> {
        scratch(&self.ours, &self.plan.ours)
    }

    fn theirs(&self) -> Result<&Scratch> {
        scratch(&self.theirs, &self.plan.theirs)
    }

    /// Returns the object's compile error if the merge caused it.
    fn new_error(
        &self,
        object: &ObjectKey,
        compile_error: &CompileError,
    ) -> Result<Option<String>> {
        let before = self.before.get(object).cloned().unwrap_or_default();
        if let Some(plain) = &compile_error.plain
            && before.plain.as_ref() != Some(plain)
        {
            // Functions, collations and modules are registered per connection, so another one may
            // have them. Their absence here is not an error.
            if matches!(
                Cause::of(plain),
                Some(Cause::MissingFunction | Cause::MissingModule)
            ) {
                return Ok(None);
            }
            // SQLite allows a foreign key to refer to a table that does not exist yet, so tolerate
            // an error that their side has too.
            let tolerated = object.0 == "table"
                && self
                    .theirs()?
                    .compile_errors()?
                    .get(object)
                    .is_some_and(|compile_error| compile_error.plain.as_ref() == Some(plain));
            return Ok((!tolerated).then(|| plain.clone()));
        }

        let Some(strict) = &compile_error.strict else {
            return Ok(None);
        };
        // The error is not new if the object did not compile in this way before the merge.
        if compile_error.plain.is_some() || before.strict.is_some() {
            return Ok(None);
        }
        // Either the double-quoted name was always a string literal, or the merge removed its
        // column. Only the latter is an error.
        let is_ours = self
            .chosen
            .get(object)
            .is_none_or(|chosen| self.is_ours(object, &chosen.sql));
        let was_literal = !is_ours
            && self
                .theirs()?
                .compile_errors()?
                .get(object)
                .is_some_and(|compile_error| compile_error.strict.is_some());
        Ok((!was_literal).then(|| strict.clone()))
    }

    /// Switches to the next untried definition of an object: the preferred side's, then the
    /// other's. Returns false if none is left.
    fn fall_back(&mut self, object: &ObjectKey) -> Result<bool> {
        let ours = find(&self.plan.ours, object);
        let theirs = find(&self.plan.theirs, object);
        let (preferred, other) = match self.policy {
            Policy::Abort => return Ok(false),
            Policy::Ours => (ours, theirs),
            Policy::Theirs => (theirs, ours),
        };
        // A table has no entry here, because its definition has been decided already.
        let Some(broken) = self.chosen.get(object).copied() else {
            return Ok(false);
        };
        self.rejected.insert((object.clone(), broken.sql.clone()));

        // If the preferred side lacks the object, the merge omits it too.
        let is_untried = |definition: &SchemaObject| {
            !self
                .rejected
                .contains(&(object.clone(), definition.sql.clone()))
        };
        let replacement = if preferred.is_none_or(is_untried) {
            preferred
        } else if other.is_some_and(is_untried) {
            other
        } else {
            return Ok(false);
        };

        let drop = sql!(
            "DROP {} IF EXISTS main.{}",
            Sql::unchecked(&object.0),
            quote_identifier(&broken.name)
        );
        self.db.execute_batch(&drop)?;
        match replacement {
            Some(replacement) => self.chosen.insert(object.clone(), replacement),
            None => self.chosen.remove(object),
        };
        Ok(true)
    }
}
