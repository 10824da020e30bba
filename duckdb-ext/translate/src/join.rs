//! Translates FROM clauses.

use maniac_model::sql::{Name, Sql, sql};
use maniac_sqlite_format::Collation;
use sqlite3_parser::ast::{
    FromClause, JoinConstraint, JoinOperator, JoinType, JoinedSelectTable, QualifiedName,
    SelectTable,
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
        let mut conditions = self.merge_columns(&left.columns, &mut right.columns, join)?;
        left.columns.extend(right.columns);
        if let Some(JoinConstraint::On(condition)) = &join.constraint {
            conditions = self.inner(&left.columns).value(condition)?.condition()?;
        }
        let kind = keyword(join_type(join));
        Ok(Relation::new(
            sql!("({} {kind} JOIN {} ON {conditions})", left.sql, right.sql),
            left.columns,
        ))
    }

    /// Returns the condition of USING or NATURAL, which compare the columns that have the same
    /// name, and show them once.
    fn merge_columns(
        &self,
        left: &[Column],
        right: &mut [Column],
        join: &JoinedSelectTable<'_>,
    ) -> Outcome<Sql> {
        let join_type = join_type(join);
        let mut conditions = Sql::new("true");
        for column in right.iter_mut().filter(|column| !column.is_hidden) {
            let is_listed = match &join.constraint {
                Some(JoinConstraint::Using(names)) => {
                    names.iter().any(|name| column.is_named(&unquote(name.0)))
                }
                _ => false,
            };
            if !is_listed && !join_type.contains(JoinType::NATURAL) {
                continue;
            }
            let Some(partner) = left
                .iter()
                .find(|other| !other.is_hidden && other.is_named(&column.name))
            else {
                continue;
            };
            if join_type.contains(JoinType::RIGHT) {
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
        Ok(conditions)
    }

    /// Translates one item of a FROM clause, and qualifies its columns with a unique alias.
    fn table(&self, table: &SelectTable<'_>) -> Outcome<Relation> {
        let (relation, name, alias) = match table {
            SelectTable::Table(name, alias, _) => (self.named_table(name)?, name.name.0, alias),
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
        Ok(qualified(relation, &name, &self.budget.alias()))
    }

    /// Resolves the name of a table, of a view, or of a table of WITH.
    fn named_table(&self, name: &QualifiedName<'_>) -> Outcome<Relation> {
        let Some(schema) = &name.db_name else {
            return (self.catalog)(&unquote(name.name.0));
        };
        let schema = Name::from(unquote(schema.0));
        // This refuses only a routed query, whose connection may have attached other databases.
        let is_attached = schema != "main";
        self.refuse_if(is_attached, "it reads another database")?;
        // A name with a schema cannot refer to a table of WITH.
        (self.stored)(&unquote(name.name.0))
    }
}

/// Makes a relation an item of FROM, which SQLite knows as `name`, and DuckDB as `unique`.
fn qualified(mut relation: Relation, name: &str, unique: &Sql) -> Relation {
    for Column { table, value, .. } in &mut relation.columns {
        *table = name.into();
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
    Relation {
        sql: sql!("{} AS {unique}", relation.sql),
        ..relation
    }
}

fn join_type(join: &JoinedSelectTable<'_>) -> JoinType {
    match join.operator {
        JoinOperator::TypedJoin(Some(join_type)) => join_type,
        _ => JoinType::empty(),
    }
}

/// Returns the word that precedes JOIN.
fn keyword(join_type: JoinType) -> &'static str {
    // The parser represents FULL as both LEFT and RIGHT.
    match (
        join_type.contains(JoinType::LEFT),
        join_type.contains(JoinType::RIGHT),
    ) {
        (true, true) => "FULL",
        (true, false) => "LEFT",
        (false, true) => "RIGHT",
        (false, false) => "INNER",
    }
}
