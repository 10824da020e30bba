//! Translates whole queries: WITH, compound operators such as UNION, and LIMIT
//! (<https://sqlite.org/lang_select.html>). [`crate::select`] translates each of their SELECTs.

use maniac_model::sql::{Joined, Name, Sql, sql};
use maniac_sqlite_format::Affinity;
use sqlite3_parser::ast::{
    CommonTableExpr, CompoundOperator, Expr, Select, SortOrder, UnaryOperator,
};

use crate::error::{Outcome, Untranslatable};
use crate::order::Order;
use crate::scope::{Relation, Role, Scope, unquote};
use crate::select::{result_of, sorts_by_all};
use crate::value::{Class, Storage, Value};

/// A limit that no result reaches, and that DuckDB accepts.
const NO_LIMIT: u64 = 1 << 60;

/// A table of a WITH clause.
struct LocalTable {
    name: Name,
    /// The table, or the reason why it cannot be read yet.
    relation: Outcome<Relation>,
}

/// The rows of a query that are read.
#[derive(Clone, Copy, Debug, PartialEq)]
struct Limit {
    rows: u64,
    offset: u64,
}

impl Limit {
    const ALL: Limit = Limit {
        rows: NO_LIMIT,
        offset: 0,
    };

    /// Interprets the numbers of a query's LIMIT and OFFSET.
    fn of(rows: Option<i64>, offset: Option<i64>, role: Role) -> Limit {
        // SQLite ignores a negative LIMIT or OFFSET.
        let count = |count: Option<i64>| Some(u64::try_from(count?).ok()?.min(NO_LIMIT));
        let mut limit = Limit {
            rows: count(rows).unwrap_or(NO_LIMIT),
            offset: count(offset).unwrap_or(0),
        };
        // SQLite takes the first row of a scalar subquery, whereas DuckDB rejects further ones.
        if role == Role::Scalar {
            limit.rows = limit.rows.min(1);
        }
        limit
    }
}

/// The select lists that convert the two parts of a compound query to common classes.
#[derive(Default)]
struct SelectLists {
    left: Vec<Sql>,
    right: Vec<Sql>,
}

impl Scope<'_> {
    /// Translates a query into a parenthesized one whose columns are `c0`, `c1` and so on.
    pub(crate) fn query(&self, query: &Select<'_>, role: Role) -> Outcome<Relation> {
        let tables = query.with.as_ref().map_or(&[][..], |with| with.ctes);
        // The budget bounds the depth and the size of the translation.
        self.budget.nested(
            || self.with(tables, query, role),
            |relation| relation.sql.len(),
        )
    }

    /// Translates a query together with the tables of its WITH clause.
    fn with(
        &self,
        tables: &[CommonTableExpr<'_>],
        query: &Select<'_>,
        role: Role,
    ) -> Outcome<Relation> {
        // All names hide the schema's tables from the start, even before they are defined.
        let mut locals = Vec::new();
        for table in tables {
            let name = Name::from(unquote(table.tbl_name.0));
            let refusal = format!("it reads {name} before WITH has defined it");
            locals.push(LocalTable {
                name,
                relation: Err(Untranslatable(refusal)),
            });
        }

        let mut definitions = Vec::new();
        for (index, table) in tables.iter().enumerate() {
            definitions.push(self.define_local(table, &mut locals, index)?);
        }

        // Wrap the body in one WITH for each table, with the first table outermost.
        let mut body = self.with_locals(&locals, |scope| {
            scope.limited(scope.compound(query, role)?, query, role)
        })?;
        for with in definitions.iter().rev() {
            body.sql = sql!("({with} SELECT * FROM {})", body.sql);
        }
        Ok(body)
    }

    /// Translates a table of a WITH clause, and makes it readable as `locals[index]`. Returns the
    /// WITH clause that defines it.
    fn define_local(
        &self,
        table: &CommonTableExpr<'_>,
        locals: &mut [LocalTable],
        index: usize,
    ) -> Outcome<Sql> {
        let query = table.select;
        let alias = self.budget.alias();
        let named = |relation: Relation| {
            let aliased = Relation {
                sql: alias.clone(),
                ..relation
            };
            aliased.renamed(table.columns)
        };

        // A compound query may be recursive. It then reads rows like those of its first part, so
        // that part defines the name in the meantime.
        if query.body.compounds.is_some() && query.with.is_none() {
            let mut first = self.with_locals(locals, |scope| {
                scope.select(&query.body.select, None, Role::Table)
            })?;
            // Later parts may add integers or reals, so what the first part shows about them is
            // void.
            for column in &mut first.columns {
                column.value.storage = Storage::Unknown;
            }
            locals[index].relation = named(first);
        }

        let rows = self.with_locals(locals, |scope| scope.query(query, Role::Table))?;
        let whole = named(rows.clone());
        // The alias is unique, so it occurs in the text only if the query reads itself.
        let is_recursive = rows.sql.contains(&format!("{alias} AS"));
        self.refuse_if(is_recursive, "it is recursive")?;
        if is_recursive {
            // The recursive part was translated for the classes of the first part, so those must
            // hold for all rows.
            let changes_classes = classes(&whole) != classes(&locals[index].relation);
            if changes_classes || query.order_by.is_some() || query.limit.is_some() {
                return Err("it has no exact translation of this recursive query".into());
            }
        }

        locals[index].relation = whole;
        let recursive = if is_recursive { "RECURSIVE " } else { "" };
        Ok(sql!("WITH {recursive}{alias} AS {}", rows.sql))
    }

    /// Calls `work` with a scope in which `locals` hide other tables of the same names.
    fn with_locals(
        &self,
        locals: &[LocalTable],
        work: impl FnOnce(&Scope<'_>) -> Outcome<Relation>,
    ) -> Outcome<Relation> {
        let catalog = |name: &str| match locals.iter().find(|local| local.name == name) {
            Some(local) => local.relation.clone(),
            None => (self.catalog)(name),
        };
        work(&Scope {
            catalog: &catalog,
            ..*self
        })
    }

    /// Applies the query's LIMIT, and parenthesizes it. A view's rows are also sorted here.
    fn limited(
        &self,
        Relation {
            sql,
            columns,
            mut order,
        }: Relation,
        query: &Select<'_>,
        role: Role,
    ) -> Outcome<Relation> {
        let limit = self.limit(query, role)?;
        let is_limited = limit != Limit::ALL;
        let Limit { rows, offset } = limit;

        if self.is_routed() {
            // EXISTS does not care which rows the limit keeps, so ties are harmless.
            order.is_total |= role == Role::Exists;
            let sql = if is_limited {
                order.limit_exactly(&sql, rows, offset)
            } else {
                sql
            };
            return Ok(Relation {
                sql: sql!("({sql})"),
                columns,
                order,
            });
        }

        let sorted = if order.keys.is_empty() {
            sql
        } else {
            sql!("SELECT * FROM ({sql}){}", order.clause())
        };
        let sql = if is_limited {
            sql!("({sorted} LIMIT {rows} OFFSET {offset})")
        } else {
            sql!("({sorted})")
        };
        Ok(Relation::new(sql, columns))
    }

    fn limit(&self, query: &Select<'_>, role: Role) -> Outcome<Limit> {
        let mut rows = None;
        let mut offset = None;
        if let Some(limit) = query.limit {
            rows = Some(self.count(&limit.expr)?);
            if let Some(expression) = &limit.offset {
                offset = Some(self.count(expression)?);
            }
        }
        Ok(Limit::of(rows, offset, role))
    }

    /// Returns the value of LIMIT or OFFSET.
    fn count(&self, count: &Expr<'_>) -> Outcome<i64> {
        let is_plain = matches!(
            count,
            Expr::Literal(_)
                | Expr::Variable(_)
                | Expr::Unary(UnaryOperator::Negative, Expr::Literal(_))
        );
        match self.value(count)?.whole_constant() {
            Some(count) if is_plain => Ok(count),
            _ => Err("its LIMIT or OFFSET is not a plain number".into()),
        }
    }

    /// Translates a query's SELECTs, the operators such as UNION between them, and its ORDER BY.
    fn compound(&self, query: &Select<'_>, role: Role) -> Outcome<Relation> {
        let Some(parts) = &query.body.compounds else {
            return self.select(&query.body.select, query.order_by, role);
        };
        let mut all = self.select(&query.body.select, None, Role::Table)?;
        // Without ORDER BY, the application sees the order in which SQLite combines the parts.
        let keeps_order = role == Role::Outermost && query.order_by.is_none();
        for part in parts {
            let next = self.select(&part.select, None, Role::Table)?;
            all = combine(all, part.operator, &next, keeps_order)?;
        }
        if query.order_by.is_none() {
            return Ok(all);
        }

        let mut order = Order::of(query.order_by, |term| {
            // In a compound query, a term may name any result, whether or not that has an alias.
            let result = result_of(term, &all.columns, |_| true)?
                .ok_or("it orders a compound query by an expression")?;
            self.refuse_if(
                matches!(term, Expr::Collate(..)),
                "it orders a compound query under a collation",
            )?;
            Ok(result)
        })?;
        order.is_total = sorts_by_all(&order, &all.columns);
        Ok(Relation {
            sql: sql!("SELECT *{} FROM ({})", order.project(), all.sql),
            columns: all.columns,
            order,
        })
    }
}

/// Returns the class of each column, or nothing if the relation was refused.
fn classes(relation: &Outcome<Relation>) -> Vec<Class> {
    let Ok(relation) = relation else {
        return Vec::new();
    };
    relation
        .columns
        .iter()
        .map(|column| column.value.class)
        .collect()
}

/// Joins two parts of a compound query. With `keeps_order`, the result is sorted as SQLite usually
/// returns it.
fn combine(
    mut left: Relation,
    operator: CompoundOperator,
    right: &Relation,
    keeps_order: bool,
) -> Outcome<Relation> {
    if left.columns.len() != right.columns.len() {
        return Err(Untranslatable(format!(
            "the parts of its {operator} have different numbers of columns"
        )));
    }

    let mut lists = SelectLists::default();
    for (column, other) in left.columns.iter_mut().zip(&right.columns) {
        let class = column.value.class.union(other.value.class)?;
        lists.left.push(converted(&column.value, class, operator)?);
        lists.right.push(converted(&other.value, class, operator)?);
        merge_properties(&mut column.value, &other.value)?;
        column.value.class = combined_class(&column.value, &other.value, class, operator)?;
    }

    // UNION ALL returns one part after the other. The other operators sort by all columns.
    let mut order = Order::default();
    if keeps_order && operator == CompoundOperator::UnionAll {
        lists.left.push(numbered_rows(0, &left));
        lists.right.push(numbered_rows(1, right));
        for key in ["part", "part_row"] {
            order.then_by(key.into(), SortOrder::Asc);
        }
    } else if keeps_order {
        for column in &left.columns {
            order.then_by(column.value.sql.clone(), SortOrder::Asc);
        }
    }

    let operator = Sql::unchecked(operator.to_string());
    let sql = sql!(
        "SELECT {} FROM ({}) {operator} SELECT {} FROM ({})",
        lists.left.iter().joined(", "),
        left.sql,
        lists.right.iter().joined(", "),
        right.sql
    );
    Ok(Relation {
        sql,
        columns: left.columns,
        order,
    })
}

/// Returns the item of a select list that converts one part's column to the class of both.
fn converted(column: &Value, class: Class, operator: CompoundOperator) -> Outcome<Sql> {
    // These operators compare rows, and DuckDB would not apply the collation in doing so.
    if operator != CompoundOperator::UnionAll
        && column.collated(class, column.collation.as_ref())? != column.as_class(class)
    {
        return Err(Untranslatable(format!(
            "it has no exact translation of {operator} under a collation"
        )));
    }
    Ok(sql!("{} AS {}", column.as_class(class), column.sql))
}

/// Returns the class of a compound query's column, whose parts have been converted to `class`.
fn combined_class(
    left: &Value,
    right: &Value,
    class: Class,
    operator: CompoundOperator,
) -> Outcome<Class> {
    let collations_differ = class.is_text()
        && left.collated(Class::Text, left.collation.as_ref())
            != left.collated(Class::Text, right.collation.as_ref());
    if !collations_differ {
        return Ok(class);
    }
    // The collation that SQLite applies to such a column depends on its query plan. A routed query
    // is refused, and in a view the column's class becomes unknown.
    if left.is_routed {
        return Err(Untranslatable(format!(
            "the parts of its {operator} have different collations"
        )));
    }
    Ok(Class::Unknown)
}

/// Returns the items of a select list that number a part of UNION ALL, and its rows.
fn numbered_rows(number: usize, part: &Relation) -> Sql {
    sql!(
        "{number} AS part, row_number() OVER ({}) AS part_row",
        part.order.clause()
    )
}

/// Keeps what holds for a column in both parts of a compound query. SQLite may apply the affinity
/// of either part to the values of both.
fn merge_properties(value: &mut Value, other: &Value) -> Outcome<()> {
    // Numeric affinity converts texts to numbers, and whole reals to integers.
    let converts = |part: &Value| {
        part.has_numeric_affinity()
            && (part.class.is_text()
                || (part.class == Class::Real && part.affinity != Some(Affinity::Real)))
    };
    if value.affinity != other.affinity {
        if converts(value) || converts(other) {
            return Err("the parts of its compound query have different affinities".into());
        }
        value.affinity = None;
    }
    // Every whole number of the result is an integer only if that holds in both parts.
    let is_by_value = |part: &Value| {
        part.class.is_integer()
            || (part.class == Class::Numeric && part.storage == Storage::ByValue)
    };
    value.storage = if is_by_value(value) && is_by_value(other) {
        Storage::ByValue
    } else {
        Storage::Unknown
    };
    Ok(())
}

#[cfg(test)]
mod tests {
    use maniac_sqlite_format::Collation;

    use super::*;

    #[test]
    fn a_limit_has_sqlites_meaning() {
        for (written, role, (rows, offset)) in [
            ((None, None), Role::Table, (NO_LIMIT, 0)),
            ((Some(5), Some(2)), Role::Outermost, (5, 2)),
            ((Some(0), None), Role::Exists, (0, 0)),
            ((Some(-1), Some(2)), Role::Table, (NO_LIMIT, 2)),
            ((Some(5), Some(-2)), Role::Table, (5, 0)),
            ((Some(i64::MAX), None), Role::Table, (NO_LIMIT, 0)),
            ((Some(5), Some(i64::MAX)), Role::Table, (5, NO_LIMIT)),
            ((None, None), Role::Scalar, (1, 0)),
            ((Some(5), Some(2)), Role::Scalar, (1, 2)),
            ((Some(0), None), Role::Scalar, (0, 0)),
        ] {
            let limit = Limit::of(written.0, written.1, role);
            assert_eq!(limit, Limit { rows, offset }, "{written:?}");
        }
    }

    #[test]
    fn a_compound_column_has_no_class_if_its_collations_differ() {
        let column = |class, collation, is_routed| Value {
            collation: Some(Collation::named(collation)),
            is_routed,
            ..Value::new(class, "c0")
        };
        // Each case has the results in a view and in a routed query, which may be refused.
        for (class, collation, in_view, in_routed) in [
            (Class::Text, "BINARY", Class::Text, Some(Class::Text)),
            (Class::Text, "NOCASE", Class::Unknown, None),
            (Class::Real, "NOCASE", Class::Real, Some(Class::Real)),
        ] {
            for (is_routed, expected) in [(false, Some(in_view)), (true, in_routed)] {
                let left = column(class, "BINARY", is_routed);
                let right = column(class, collation, is_routed);
                let combined = combined_class(&left, &right, class, CompoundOperator::UnionAll);
                assert_eq!(combined.ok(), expected, "{class:?}, {collation}");
            }
        }
    }
}
