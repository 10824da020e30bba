//! Translates FROM clauses.

use maniac_model::sql::{Sql, sql};
use maniac_sqlite_format::Collation;
use sqlite3_parser::ast::{
    FromClause, JoinConstraint, JoinOperator, JoinType, JoinedSelectTable, SelectTable,
};

use crate::error::{Outcome, Untranslatable};
use crate::scope::{Column, Relation, Role, Scope, alias_of, unquote};
use crate::value::{Class, Storage, Value};

impl Scope<'_> {
    pub(crate) fn joins(&self, from: &FromClause<'_>) -> Outcome<Relation> {
        let mut relation = self.table(from.select.ok_or("its FROM clause is empty")?)?;
        for join in from.joins.iter().flatten() {
            relation = self.join(relation, join)?;
        }
        Ok(relation)
    }

    /// Joins one more table to the tables before it.
    fn join(&self, mut left: Relation, join: &JoinedSelectTable<'_>) -> Outcome<Relation> {
        let mut right = self.table(&join.table)?;
        let is = |flag| match join.operator {
            JoinOperator::TypedJoin(Some(flags)) => flags.contains(flag),
            _ => false,
        };

        // USING and NATURAL compare the columns that have the same name, and show them once.
        let mut conditions = Sql::new("true");
        for column in right.columns.iter_mut().filter(|column| !column.is_hidden) {
            let is_listed = match &join.constraint {
                Some(JoinConstraint::Using(names)) => {
                    names.iter().any(|name| column.is_named(&unquote(name.0)))
                }
                _ => false,
            };
            if !is_listed && !is(JoinType::NATURAL) {
                continue;
            }
            let Some(partner) = left
                .columns
                .iter()
                .find(|other| !other.is_hidden && other.is_named(&column.name))
            else {
                continue;
            };
            if is(JoinType::RIGHT) {
                return Err(
                    "it has no exact translation of a RIGHT or FULL JOIN without ON".into(),
                );
            }
            // `compared_with` applies SQLite's affinity and collation to both sides.
            let scope = self.inner(&[]);
            let (one, other) = scope.read(partner)?.compared_with(&scope.read(column)?)?;
            conditions.push(sql!(" AND {one} = {other}"));
            // From now on, only a qualified name refers to the right table's column.
            column.is_merged = true;
        }

        left.columns.extend(right.columns);
        if let Some(JoinConstraint::On(condition)) = &join.constraint {
            conditions = self.inner(&left.columns).value(condition)?.condition()?;
        }
        // The parser represents FULL as both LEFT and RIGHT.
        let kind = match (is(JoinType::LEFT), is(JoinType::RIGHT)) {
            (true, true) => "FULL",
            (true, false) => "LEFT",
            (false, true) => "RIGHT",
            (false, false) => "INNER",
        };
        Ok(Relation::new(
            sql!("({} {kind} JOIN {} ON {conditions})", left.sql, right.sql),
            left.columns,
        ))
    }

    /// Translates one item of a FROM clause, and qualifies its columns with a unique alias.
    fn table(&self, table: &SelectTable<'_>) -> Outcome<Relation> {
        let (mut relation, name, alias) = match table {
            SelectTable::Table(name, alias, _) => {
                let is_attached = name
                    .db_name
                    .as_ref()
                    .is_some_and(|schema| !unquote(schema.0).eq_ignore_ascii_case("main"));
                // This refuses only a routed query, whose connection may have attached other
                // databases.
                self.refuse_if(is_attached, "it reads another database")?;
                // A name with a schema cannot refer to a table of WITH.
                let catalog = if name.db_name.is_some() {
                    self.stored
                } else {
                    self.catalog
                };
                (catalog(&unquote(name.name.0))?, name.name.0, alias)
            }
            // A subquery has no name other than its alias.
            SelectTable::Select(query, alias) => (self.query(query, Role::Table)?, "", alias),
            SelectTable::TableCall(name, Some([first, last]), alias)
                if name.name.0.eq_ignore_ascii_case("generate_series") =>
            {
                let first = self.value(first)?.integer()?;
                let last = self.value(last)?.integer()?;
                let columns = vec![Column::new("value", Value::new(Class::Integer, "c0"))];
                let sql = sql!("(FROM generate_series({first}, {last}) AS series(c0))");
                (Relation::new(sql, columns), name.name.0, alias)
            }
            SelectTable::TableCall(name, ..) => {
                return Err(Untranslatable(format!(
                    "it reads {}(), which is no table of the mirror",
                    name.name.0
                )));
            }
            // This is a join in parentheses. Its tables have their aliases already, and the budget
            // bounds the nesting.
            SelectTable::Sub(from, None) => {
                return self
                    .budget
                    .nested(|| self.joins(from), |relation| relation.sql.len());
            }
            SelectTable::Sub(_, Some(_)) => {
                return Err("it has no exact translation of a join with an alias".into());
            }
        };

        let name = alias.as_ref().map_or_else(|| unquote(name), alias_of);
        let unique = self.budget.alias();
        for Column { table, value, .. } in &mut relation.columns {
            *table = name.clone();
            value.sql = sql!("{unique}.{}", value.sql);
            // Outside its subquery, a result is a plain column, whose collation defaults to BINARY.
            value.has_collate_clause = false;
            value.collation.get_or_insert(Collation::Binary);
            // The column that says which rows are integers needs the alias too.
            if let Storage::Flag(flag) = &mut value.storage {
                *flag = sql!("{unique}.{}", *flag);
            }
        }
        for (key, _) in &mut relation.order.keys {
            *key = sql!("{unique}.{}", *key);
        }
        Ok(Relation {
            sql: sql!("{} AS {unique}", relation.sql),
            ..relation
        })
    }
}
