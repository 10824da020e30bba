//! Translates SELECT statements (<https://sqlite.org/lang_select.html>).

use maniac_sqlite_format::Collation;
use sqlite3_parser::ast::{
    As, CommonTableExpr, CompoundOperator, Distinctness, Expr, FromClause, JoinConstraint, JoinOperator, JoinType,
    JoinedSelectTable, NullsOrder, OneSelect, ResultColumn, Select, SelectTable, SortOrder, SortedColumn,
};

use super::expression::unsigned;
use super::scope::{Aggregates, Column, Grouping, Relation, Scope, unquote};
use super::value::{Class, Outcome, Value, list};
use crate::sql::{Joined, Sql, SqlPart, sql};

type OrderBy<'a> = Option<&'a [SortedColumn<'a>]>;

impl SqlPart for CompoundOperator {}

impl Scope<'_> {
    /// Translates a query into a parenthesized one whose columns are `c0`, `c1` and so on.
    pub fn query(&self, query: &Select<'_>) -> Outcome<Relation> {
        self.limited_query(query, false)
    }

    /// With `first_row`, the query returns at most one row, as a scalar subquery does in SQLite.
    pub fn limited_query(&self, query: &Select<'_>, first_row: bool) -> Outcome<Relation> {
        let tables = query.with.as_ref().map_or(&[][..], |with| with.ctes);
        self.budget.nested(|| self.with(tables, query, first_row), |relation| &relation.sql)
    }

    fn with(&self, tables: &[CommonTableExpr<'_>], query: &Select<'_>, first_row: bool) -> Outcome<Relation> {
        let mut known: Vec<(String, Outcome<Relation>)> = Vec::new();
        for name in tables.iter().map(|table| unquote(table.tbl_name.0)) {
            let refusal = format!("it reads {name} before WITH has defined it");
            known.push((name, Err(refusal)));
        }
        let scoped = |known: &[(String, Outcome<Relation>)], work: &dyn Fn(&Scope<'_>) -> Outcome<Relation>| {
            let find = |name: &str| known.iter().find(|(local, _)| local.eq_ignore_ascii_case(name));
            work(&Scope {
                catalog: &|name| find(name).map_or_else(|| (self.catalog)(name), |(_, found)| found.clone()),
                ..*self
            })
        };
        let mut definitions = Vec::new();
        for (index, table) in tables.iter().enumerate() {
            let alias = self.budget.alias();
            let named = |relation: Relation| Relation { sql: alias.clone(), ..relation }.renamed(table.columns);
            // A recursive query reads the rows of its first part.
            if table.select.body.compounds.is_some() && table.select.with.is_none() {
                known[index].1 = named(scoped(&known, &|scope| scope.select(&table.select.body.select, None))?);
            }
            let rows = scoped(&known, &|scope| scope.query(table.select))?;
            let (is_recursive, whole) = (rows.sql.contains(&format!("{alias} AS")), named(rows.clone()));
            if is_recursive
                && (whole != known[index].1 || table.select.order_by.is_some() || table.select.limit.is_some())
            {
                return Err("it has no exact translation of this recursive query".into());
            }
            definitions.push(sql!("WITH {}{alias} AS {}", if is_recursive { "RECURSIVE " } else { "" }, rows.sql));
            known[index].1 = whole;
        }
        let body = scoped(&known, &|scope| scope.compound(query))?;
        let sql = sql!("({}{})", body.sql, limit(query, first_row)?);
        Ok(Relation { sql: definitions.iter().rfold(sql, |sql, with| sql!("({with} SELECT * FROM {sql})")), ..body })
    }

    fn compound(&self, query: &Select<'_>) -> Outcome<Relation> {
        let Some(parts) = &query.body.compounds else { return self.select(&query.body.select, query.order_by) };
        let mut all = self.select(&query.body.select, None)?;
        for part in parts {
            all = combine(all, part.operator, &self.select(&part.select, None)?)?;
        }
        let order = Scope::order_by(query.order_by, |term| {
            result_of(term, &all.columns, |_| true).ok_or_else(|| "it orders a compound query by an expression".into())
        })?;
        Ok(if order.is_empty() { all } else { Relation { sql: sql!("SELECT * FROM ({}){order}", all.sql), ..all } })
    }

    fn select(&self, select: &OneSelect<'_>, order: OrderBy<'_>) -> Outcome<Relation> {
        let OneSelect::Select { distinctness, columns, from, where_clause, group_by, having, window_clause } = select
        else {
            return Err("it has no exact translation of VALUES".into());
        };
        let from = from
            .as_ref()
            .map_or(Ok(Relation { sql: "(SELECT 1)".into(), columns: Vec::new() }), |from| self.joins(from))?;
        let aliases = columns.iter().filter_map(|column| match column {
            ResultColumn::Expr(expression, Some(alias)) => Some((alias_of(alias), expression)),
            _ => None,
        });
        let (aliases, aggregates) = (aliases.collect::<Vec<_>>(), Aggregates::default());
        let windows = window_clause.unwrap_or_default();
        let rows = Scope { aliases: &aliases, windows, aggregates: Some(&aggregates), ..self.inner(&from.columns) };
        let output = |scope: &Scope<'_>| -> Outcome<(Vec<Column>, Sql)> {
            let results = Scope { aliases: &[], ..*scope }.results(columns)?;
            let is_alias = |name: &str| aliases.iter().any(|(alias, _)| alias.eq_ignore_ascii_case(name));
            let order = Scope::order_by(order, |term| {
                result_of(term, &results, is_alias).map_or_else(|| scope.value(term), Ok)
            })?;
            Ok((results, sql!("{}{order}", scope.clause("HAVING", *having)?)))
        };
        let (mut results, mut tail) = output(&rows)?;
        if group_by.is_some() || aggregates.any.get() {
            let key = |term| result_of(term, &results, |_| false).map_or_else(|| rows.value(term), Ok)?.sort_key();
            let keys = group_by.unwrap_or_default().iter().map(key).collect::<Outcome<Vec<_>>>()?;
            let grouping = Grouping { keys, order: aggregates.extreme.take().unwrap_or_default() };
            (results, tail) = output(&Scope { grouping: Some(&grouping), ..rows })?;
            if group_by.is_some() {
                tail = sql!(" GROUP BY {}{tail}", grouping.keys.iter().joined(", "));
            }
        }
        let distinct = match distinctness {
            Some(Distinctness::Distinct) => {
                sql!("DISTINCT ON ({}) ", list(&results, |result| result.value.sort_key())?)
            }
            _ => Sql::default(),
        };
        let (selected, filter) = (number(&mut results), rows.clause("WHERE", *where_clause)?);
        Ok(Relation { sql: sql!("SELECT {distinct}{selected} FROM {}{filter}{tail}", from.sql), columns: results })
    }

    fn inner<'a>(&'a self, columns: &'a [Column]) -> Scope<'a> {
        Scope {
            outer: Some(self),
            columns,
            catalog: self.catalog,
            ..Scope::new(self.statement, self.stored, self.budget)
        }
    }

    fn clause(&self, keyword: &'static str, condition: Option<&Expr<'_>>) -> Outcome<Sql> {
        condition.map_or(Ok(Sql::default()), |condition| Ok(sql!(" {keyword} {}", self.value(condition)?.condition()?)))
    }

    /// SQLite sorts NULL before all other values.
    pub fn order_by(terms: OrderBy<'_>, value: impl Fn(&Expr<'_>) -> Outcome<Value>) -> Outcome<Sql> {
        let Some(terms) = terms else { return Ok(Sql::default()) };
        let terms = list(terms, |term| {
            let ascends = term.order != Some(SortOrder::Desc);
            let nulls = if term.nulls.map_or(ascends, |nulls| nulls == NullsOrder::First) { "FIRST" } else { "LAST" };
            Ok(sql!("{} {} NULLS {nulls}", value(&term.expr)?.sort_key()?, if ascends { "ASC" } else { "DESC" }))
        });
        Ok(sql!(" ORDER BY {}", terms?))
    }

    fn results(&self, columns: &[ResultColumn<'_>]) -> Outcome<Vec<Column>> {
        let mut results = Vec::new();
        for column in columns {
            let table = match column {
                ResultColumn::Star => None,
                ResultColumn::TableStar(table) => Some(unquote(table.0)),
                ResultColumn::Expr(expression, alias) => {
                    let value = self.value(expression)?;
                    let is_predicate = value.class == Class::Boolean && value.collation.is_none();
                    let declared = self
                        .columns
                        .iter()
                        .find(|column| !column.is_hidden && column.value == value)
                        .map(|column| column.name.clone());
                    let name = alias
                        .as_ref()
                        .map(alias_of)
                        .or(declared)
                        .unwrap_or_else(|| name_of(expression, self.statement));
                    results.push(Column::new(&name, if is_predicate { value.number()? } else { value }));
                    continue;
                }
            };
            for column in self.columns.iter().filter(|column| !column.is_hidden && column.is_in(table.as_deref())) {
                results.push(Column::new(&column.name, self.read(column)?));
            }
        }
        Ok(results)
    }

    fn joins(&self, from: &FromClause<'_>) -> Outcome<Relation> {
        let first = self.table(from.select.ok_or("its FROM clause is empty")?)?;
        from.joins.iter().flatten().try_fold(first, |left, right| self.join(left, right))
    }

    fn join(&self, mut left: Relation, join: &JoinedSelectTable<'_>) -> Outcome<Relation> {
        let mut right = self.table(&join.table)?;
        let is = |flag| matches!(join.operator, JoinOperator::TypedJoin(Some(flags)) if flags.contains(flag));
        let mut conditions = Sql::new("true");
        for column in right.columns.iter_mut().filter(|column| !column.is_hidden) {
            let is_listed = matches!(&join.constraint, Some(JoinConstraint::Using(names)) if names.iter().any(|name| column.is_named(&unquote(name.0))));
            let partner = left.columns.iter().find(|other| !other.is_hidden && other.is_named(&column.name));
            if let Some(partner) = partner.filter(|_| is_listed || is(JoinType::NATURAL)) {
                if is(JoinType::RIGHT) {
                    return Err("it has no exact translation of a RIGHT or FULL JOIN without ON".into());
                }
                let scope = self.inner(&[]);
                let (one, other) = scope.read(partner)?.compared_with(&scope.read(column)?)?;
                conditions.push(sql!(" AND {one} = {other}"));
                column.is_merged = true;
            }
        }
        left.columns.extend(right.columns);
        if let Some(JoinConstraint::On(condition)) = &join.constraint {
            conditions = self.inner(&left.columns).value(condition)?.condition()?;
        }
        let kind = match (is(JoinType::LEFT), is(JoinType::RIGHT)) {
            (true, true) => "FULL",
            (true, false) => "LEFT",
            (false, true) => "RIGHT",
            (false, false) => "INNER",
        };
        Ok(Relation { sql: sql!("({} {kind} JOIN {} ON {conditions})", left.sql, right.sql), ..left })
    }

    fn table(&self, table: &SelectTable<'_>) -> Outcome<Relation> {
        let (mut relation, name, alias) = match table {
            SelectTable::Table(name, alias, _) => {
                let catalog = if name.db_name.is_some() { self.stored } else { self.catalog };
                (catalog(&unquote(name.name.0))?, name.name.0, alias)
            }
            SelectTable::Select(query, alias) => (self.query(query)?, "", alias),
            SelectTable::TableCall(name, Some([first, last]), alias)
                if name.name.0.eq_ignore_ascii_case("generate_series") =>
            {
                let (first, last) = (self.value(first)?.integer()?, self.value(last)?.integer()?);
                let columns = vec![Column::new("value", Value::new(Class::Integer, "c0"))];
                (
                    Relation { sql: sql!("(FROM generate_series({first}, {last}) AS series(c0))"), columns },
                    name.name.0,
                    alias,
                )
            }
            SelectTable::TableCall(name, ..) => {
                return Err(format!("it reads {}(), which is no table of the mirror", name.name.0));
            }
            SelectTable::Sub(from, None) => return self.budget.nested(|| self.joins(from), |relation| &relation.sql),
            SelectTable::Sub(_, Some(_)) => return Err("it has no exact translation of a join with an alias".into()),
        };
        let (name, unique) = (alias.as_ref().map_or_else(|| unquote(name), alias_of), self.budget.alias());
        for Column { table, value, .. } in &mut relation.columns {
            (*table, value.sql, value.has_collate_clause) = (name.clone(), sql!("{unique}.{}", value.sql), false);
            value.collation.get_or_insert(Collation::Binary);
        }
        Ok(Relation { sql: sql!("{} AS {unique}", relation.sql), ..relation })
    }
}

/// Returns the select list of the results, which become columns `c0`, `c1` with distinct names.
fn number(results: &mut [Column]) -> Sql {
    let mut selected = Vec::new();
    for index in 0..results.len() {
        let (stem, mut count) = (results[index].name.clone(), 0);
        while results[..index].iter().any(|earlier| earlier.is_named(&results[index].name)) {
            count += 1;
            results[index].name = format!("{stem}:{count}");
        }
        selected.push(sql!("{} AS c{index}", std::mem::replace(&mut results[index].value.sql, sql!("c{index}"))));
    }
    selected.iter().joined(", ")
}

fn combine(mut left: Relation, operator: CompoundOperator, right: &Relation) -> Outcome<Relation> {
    if left.columns.len() != right.columns.len() {
        return Err(format!("the parts of its {operator} have different numbers of columns"));
    }
    let mut lists = [Vec::new(), Vec::new()];
    for (Column { value, .. }, other) in left.columns.iter_mut().zip(&right.columns) {
        let class = value.class.union(other.value.class)?;
        for (list, part) in lists.iter_mut().zip([&*value, &other.value]) {
            if operator != CompoundOperator::UnionAll && part.sort_key()? != part.as_class(part.class) {
                return Err(format!("it has no exact translation of {operator} under a collation"));
            }
            list.push(sql!("{} AS {}", part.as_class(class), part.sql));
        }
        if class == Class::Text
            && value.collated(class, value.collation.as_ref()) != value.collated(class, other.value.collation.as_ref())
        {
            // The collation that SQLite applies to such a column depends on its query plan.
            value.class = Class::Unknown;
        } else {
            value.class = class;
        }
    }
    let [one, other] = lists.map(|list| list.iter().joined(", "));
    Ok(Relation {
        sql: sql!("SELECT {one} FROM ({}) {operator} SELECT {other} FROM ({})", left.sql, right.sql),
        ..left
    })
}

fn limit(query: &Select<'_>, first_row: bool) -> Outcome<Sql> {
    let Some(limit) = query.limit else { return Ok(if first_row { " LIMIT 1" } else { "" }.into()) };
    let plain = |count| unsigned(count).filter(|_| matches!(count, &Expr::Literal(_)));
    let counts = plain(&limit.expr).zip(limit.offset.as_ref().map_or(Some(0), plain));
    let (rows, offset) = counts.ok_or("its LIMIT or OFFSET is not a plain number")?;
    Ok(sql!(" LIMIT {} OFFSET {offset}", if first_row { rows.min(1) } else { rows }))
}

/// Resolves a term of ORDER BY or GROUP BY that refers to a result by its position or its alias.
fn result_of(term: &Expr<'_>, results: &[Column], is_alias: impl Fn(&str) -> bool) -> Option<Value> {
    let result = match term {
        Expr::Collate(inner, name) => {
            return Some(Value {
                collation: Some(Collation::named(&unquote(name))),
                ..result_of(inner, results, is_alias)?
            });
        }
        Expr::Id(name) => results.iter().find(|result| result.is_named(&unquote(name.0)) && is_alias(&result.name)),
        _ => results.get(unsigned(term)?.checked_sub(1)? as usize),
    };
    result.map(|result| result.value.clone())
}

fn alias_of((As::As(name) | As::Elided(name)): &As<'_>) -> String {
    unquote(name.0)
}

/// SQLite names a result without an alias after its column, or else after its text as written.
fn name_of(expression: &Expr<'_>, statement: &str) -> String {
    match expression {
        Expr::Id(name) => unquote(name.0),
        Expr::Qualified(_, name) | Expr::DoublyQualified(_, _, name) => unquote(name.0),
        _ => {
            let printed = expression.to_string();
            let letters = |text: &str| text.bytes().enumerate().filter(|(_, byte)| !byte.is_ascii_whitespace()).unzip();
            let ((offsets, written), (_, wanted)): ((Vec<usize>, Vec<u8>), _) = (letters(statement), letters(&printed));
            let start = written.windows(wanted.len()).position(|window| window.eq_ignore_ascii_case(&wanted));
            start.map_or(printed, |start| statement[offsets[start]..=offsets[start + wanted.len() - 1]].to_string())
        }
    }
}
