//! Resolves the names of tables, and inlines views.

use maniac_route::protocol::Query;
use maniac_sqlite_format::{Schema, Table};

use crate::error::{Outcome, Untranslatable};
use crate::scope::{Budget, Relation, Scope};
use crate::statement;

/// Describes a table of the schema with [`relation_of`](crate::relation_of).
pub type Tables<'a> = &'a dyn Fn(&Table) -> Outcome<Relation>;

pub(crate) struct Resolver<'a> {
    /// The routed query that is being translated. It is `None` for a view.
    routed: Option<&'a Query>,
    schema: &'a Schema,
    tables: Tables<'a>,
    budget: Budget,
}

impl<'a> Resolver<'a> {
    pub(crate) fn new(
        routed: Option<&'a Query>,
        schema: &'a Schema,
        tables: Tables<'a>,
    ) -> Resolver<'a> {
        Resolver {
            routed,
            schema,
            tables,
            budget: Budget::default(),
        }
    }

    /// Translates a SELECT or CREATE VIEW statement whose columns must all be readable.
    pub(crate) fn translate(&self, sql: &str) -> Outcome<Relation> {
        let relation = self.inline(sql)?;
        for column in &relation.columns {
            // This fails if the mirror lacks the column, or cannot recover its values.
            column.readable()?;
        }
        Ok(relation)
    }

    /// Translates a statement in a fresh scope. All statements share one budget, which stops views
    /// that refer to each other.
    fn inline(&self, sql: &str) -> Outcome<Relation> {
        statement::translate(&Scope {
            routed: self.routed,
            ..Scope::new(sql, &|name| self.resolve(name), &self.budget)
        })
    }

    fn resolve(&self, name: &str) -> Outcome<Relation> {
        if let Some(table) = self.schema.table(name) {
            return (self.tables)(table);
        }
        match view_statement(self.schema, name) {
            Some(sql) => self.inline(sql),
            None => Err(Untranslatable(format!(
                "it reads {name}, which the mirror does not have"
            ))),
        }
    }
}

/// Returns the CREATE VIEW statement of a view, if the schema has one with this name.
pub(crate) fn view_statement<'s>(schema: &'s Schema, name: &str) -> Option<&'s str> {
    schema
        .rows
        .iter()
        .find(|row| row.kind == "view" && row.name == name)?
        .sql
        .as_deref()
}
