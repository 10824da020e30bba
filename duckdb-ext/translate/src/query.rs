//! Translates SELECT statements (<https://sqlite.org/lang_select.html>).

use maniac_model::sql::{Joined, Sql, sql};
use maniac_route::protocol::InputOrder;
use maniac_sqlite_format::{Affinity, Collation};
use sqlite3_parser::ast::{
    CommonTableExpr, CompoundOperator, Distinctness, Expr, OneSelect, ResultColumn, Select,
    SelectTable, UnaryOperator,
};

use crate::error::{Outcome, Untranslatable};
use crate::expression::unsigned;
use crate::order::{Order, OrderBy};
use crate::scope::{Aggregates, Column, Grouping, Relation, Role, Scope, alias_of, unquote};
use crate::value::{Class, Storage, Value, list};

/// A limit that no result reaches, and that DuckDB accepts.
const NO_LIMIT: u64 = 1 << 60;

impl Scope<'_> {
    /// Translates a query into a parenthesized one whose columns are `c0`, `c1` and so on.
    pub(crate) fn query(&self, query: &Select<'_>, role: Role) -> Outcome<Relation> {
        let tables = query.with.as_ref().map_or(&[][..], |with| with.ctes);
        self.budget.nested(
            || self.with(tables, query, role),
            |relation| relation.sql.len(),
        )
    }

    fn with(
        &self,
        tables: &[CommonTableExpr<'_>],
        query: &Select<'_>,
        role: Role,
    ) -> Outcome<Relation> {
        let mut known: Vec<(String, Outcome<Relation>)> = Vec::new();
        for name in tables.iter().map(|table| unquote(table.tbl_name.0)) {
            let refusal = format!("it reads {name} before WITH has defined it");
            known.push((name, Err(Untranslatable(refusal))));
        }
        let scoped = |known: &[(String, Outcome<Relation>)],
                      work: &dyn Fn(&Scope<'_>) -> Outcome<Relation>| {
            let find = |name: &str| {
                known
                    .iter()
                    .find(|(local, _)| local.eq_ignore_ascii_case(name))
            };
            work(&Scope {
                catalog: &|name| {
                    find(name).map_or_else(|| (self.catalog)(name), |(_, found)| found.clone())
                },
                ..*self
            })
        };
        let mut definitions = Vec::new();
        for (index, table) in tables.iter().enumerate() {
            let alias = self.budget.alias();
            let named = |relation: Relation| {
                Relation {
                    sql: alias.clone(),
                    ..relation
                }
                .renamed(table.columns)
            };
            // A recursive query reads the rows of its first part.
            if table.select.body.compounds.is_some() && table.select.with.is_none() {
                let mut first = scoped(&known, &|scope| {
                    scope.select(&table.select.body.select, None, Role::Table)
                })?;
                for column in first.columns.iter_mut() {
                    column.value.storage = Storage::Unknown;
                }
                known[index].1 = named(first);
            }
            let rows = scoped(&known, &|scope| scope.query(table.select, Role::Table))?;
            let is_recursive = rows.sql.contains(&format!("{alias} AS"));
            let whole = named(rows.clone());
            self.refuse_if(is_recursive, "it is recursive")?;
            if is_recursive
                && (classes(&whole) != classes(&known[index].1)
                    || table.select.order_by.is_some()
                    || table.select.limit.is_some())
            {
                return Err("it has no exact translation of this recursive query".into());
            }
            definitions.push(sql!(
                "WITH {}{alias} AS {}",
                if is_recursive { "RECURSIVE " } else { "" },
                rows.sql
            ));
            known[index].1 = whole;
        }
        let body = scoped(&known, &|scope| {
            scope.limited(scope.compound(query, role)?, query, role)
        })?;
        Ok(Relation {
            sql: definitions
                .iter()
                .rfold(body.sql, |sql, with| sql!("({with} SELECT * FROM {sql})")),
            ..body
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
        let (rows, offset) = match query.limit {
            Some(limit) => (
                self.count(&limit.expr, NO_LIMIT)?,
                limit
                    .offset
                    .as_ref()
                    .map_or(Ok(0), |offset| self.count(offset, 0))?,
            ),
            None => (NO_LIMIT, 0),
        };
        let rows = if role == Role::Scalar {
            rows.min(1)
        } else {
            rows
        };
        let is_limited = (rows, offset) != (NO_LIMIT, 0);
        if self.is_routed() {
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
        Ok(Relation::new(
            if is_limited {
                sql!("({sorted} LIMIT {rows} OFFSET {offset})")
            } else {
                sql!("({sorted})")
            },
            columns,
        ))
    }

    /// Returns the value of LIMIT or OFFSET, or `if_negative`.
    fn count(&self, count: &Expr<'_>, if_negative: u64) -> Outcome<u64> {
        let is_plain = matches!(
            count,
            Expr::Literal(_)
                | Expr::Variable(_)
                | Expr::Unary(UnaryOperator::Negative, Expr::Literal(_))
        );
        let count = self.value(count)?.whole_constant().filter(|_| is_plain);
        Ok(
            u64::try_from(count.ok_or("its LIMIT or OFFSET is not a plain number")?)
                .unwrap_or(if_negative)
                .min(NO_LIMIT),
        )
    }

    fn compound(&self, query: &Select<'_>, role: Role) -> Outcome<Relation> {
        let Some(parts) = &query.body.compounds else {
            return self.select(&query.body.select, query.order_by, role);
        };
        let mut all = self.select(&query.body.select, None, Role::Table)?;
        for part in parts {
            let keeps_order = role == Role::Outermost && query.order_by.is_none();
            all = combine(
                all,
                part.operator,
                &self.select(&part.select, None, Role::Table)?,
                keeps_order,
            )?;
        }
        if query.order_by.is_none() {
            return Ok(all);
        }
        let mut order = Order::of(query.order_by, |term| {
            let result = result_of(term, &all.columns, |_| true)?
                .ok_or("it orders a compound query by an expression")?;
            self.refuse_if(
                matches!(term, Expr::Collate(..)),
                "it orders a compound query under a collation",
            )
            .map(|()| result)
        })?;
        order.is_total = sorts_by_all(&order, &all.columns);
        Ok(Relation {
            sql: sql!("SELECT *{} FROM ({})", order.project(), all.sql),
            columns: all.columns,
            order,
        })
    }

    fn select(&self, select: &OneSelect<'_>, terms: OrderBy<'_>, role: Role) -> Outcome<Relation> {
        let OneSelect::Select {
            distinctness,
            columns,
            from,
            where_clause,
            group_by,
            having,
            window_clause,
        } = select
        else {
            return Err("it has no exact translation of VALUES".into());
        };
        let has_joins = from.as_ref().is_some_and(|from| {
            from.joins.is_some() || matches!(from.select, Some(SelectTable::Sub(..)))
        });
        let from = from
            .as_ref()
            .map_or(Ok(Relation::new("(SELECT 1)".into(), Vec::new())), |from| {
                self.joins(from)
            })?;
        let aliases = columns.iter().filter_map(|column| match column {
            ResultColumn::Expr(expression, Some(alias)) => Some((alias_of(alias), expression)),
            _ => None,
        });
        let rowid = from
            .rowid()
            .filter(|_| !has_joins && self.routed.is_some_and(|query| query.aggregates_by_rowid));
        let aliases = aliases.collect::<Vec<_>>();
        let aggregates = Aggregates {
            rowid: rowid.cloned(),
            ..Aggregates::default()
        };
        let windows = window_clause.unwrap_or_default();
        let rows = Scope {
            aliases: &aliases,
            windows,
            aggregates: Some(&aggregates),
            ..self.inner(&from.columns)
        };
        let output = |scope: &Scope<'_>| -> Outcome<(Vec<Column>, Order, Sql)> {
            let results = Scope {
                aliases: &[],
                ..*scope
            }
            .results(columns)?;
            let is_alias = |name: &str| {
                aliases
                    .iter()
                    .any(|(alias, _)| alias.eq_ignore_ascii_case(name))
            };
            let order = Order::of(terms, |term| {
                result_of(term, &results, is_alias)?.map_or_else(|| scope.value(term), Ok)
            })?;
            Ok((results, order, scope.clause("HAVING", *having)?))
        };
        let (mut results, mut order, mut tail) = output(&rows)?;
        let mut group_keys = None;
        if group_by.is_some() || aggregates.any.get() {
            let key = |term| {
                result_of(term, &results, |_| false)?
                    .map_or_else(|| rows.value(term), Ok)?
                    .sort_key()
            };
            let keys = group_by
                .unwrap_or_default()
                .iter()
                .map(key)
                .collect::<Outcome<Vec<_>>>()?;
            // SQLite may optimize a `min` or `max` away unless it is a result.
            let is_decisive = role != Role::Exists
                && !aggregates.is_extreme_ambiguous.get()
                && !aggregates.has_window.get()
                && columns.iter().any(is_extreme);
            let extreme = aggregates
                .extreme
                .take()
                .filter(|_| is_decisive || !self.is_routed());
            let grouping = Grouping {
                keys,
                order: extreme.unwrap_or_default(),
            };
            (results, order, tail) = output(&Scope {
                grouping: Some(&grouping),
                ..rows
            })?;
            if group_by.is_some() {
                tail = sql!(" GROUP BY {}{tail}", grouping.keys.iter().joined(", "));
            }
            group_keys = Some(grouping.keys);
        }
        let mut distinct = Sql::default();
        if *distinctness == Some(Distinctness::Distinct) {
            distinct = self.distinct(&mut results, &order)?;
        } else if let Some(query) = self.routed {
            let is_reordered = aggregates.has_window.get();
            let input = if role == Role::Outermost && !is_reordered {
                &query.input_order
            } else {
                &InputOrder::Unknown
            };
            if let Some(window) = aggregates.window_orders[usize::from(group_keys.is_some())].get()
            {
                order.keys.extend_from_slice(&window.keys);
            }
            match group_keys {
                Some(keys) => {
                    order.then_by_groups(keys, input);
                    order.is_of_groups = terms.is_none() && !is_reordered;
                }
                None if from.order.is_of_groups
                    && where_clause.is_none()
                    && matches!(input, InputOrder::Groups(_)) =>
                {
                    order.then_by_groups(
                        from.order.keys.iter().map(|(key, _)| key.clone()).collect(),
                        input,
                    )
                }
                None if is_reordered => order.keys.extend_from_slice(&from.order.keys),
                None if terms.is_none() && !from.order.keys.is_empty() => {
                    order = from.order.inherited(role == Role::Outermost)
                }
                None if *input == InputOrder::Rowid && !has_joins => {
                    order.then_by_rowid(from.rowid())
                }
                None => {}
            }
        }
        order.is_total |= self.is_routed() && sorts_by_all(&order, &results);
        if role != Role::Outermost {
            for result in results.iter_mut() {
                result.value.allow_materialization();
            }
        }
        let selected = number(&mut results);
        let keys = order.project();
        let filter = rows.clause("WHERE", *where_clause)?;
        Ok(Relation {
            sql: sql!(
                "SELECT {distinct}{selected}{keys} FROM {}{filter}{tail}",
                from.sql
            ),
            columns: results,
            order,
        })
    }

    /// SQLite keeps the first of several equal rows, so a routed query must not distinguish them.
    fn distinct(&self, results: &mut [Column], order: &Order) -> Outcome<Sql> {
        for Column { value, .. } in &mut *results {
            self.refuse_if(
                value.sort_key()? != value.sql,
                "it uses DISTINCT under a collation",
            )?;
            *value = value.clone().without_flag();
        }
        let is_selected =
            |(key, _): &(Sql, Sql)| results.iter().any(|result| result.value.sql == *key);
        self.refuse_if(
            !order.keys.iter().all(is_selected),
            "it orders distinct rows by a value that it does not select",
        )?;
        if self.is_routed() {
            return Ok("DISTINCT ".into());
        }
        Ok(sql!(
            "DISTINCT ON ({}) ",
            list(&*results, |result| result.value.sort_key())?
        ))
    }

    fn clause(&self, keyword: &'static str, condition: Option<&Expr<'_>>) -> Outcome<Sql> {
        condition.map_or(Ok(Sql::default()), |condition| {
            Ok(sql!(" {keyword} {}", self.value(condition)?.condition()?))
        })
    }

    fn results(&self, columns: &[ResultColumn<'_>]) -> Outcome<Vec<Column>> {
        let mut results = Vec::new();
        for column in columns {
            let table = match column {
                ResultColumn::Star => None,
                ResultColumn::TableStar(table) => Some(unquote(table.0)),
                ResultColumn::Expr(expression, alias) => {
                    let value = self.result(expression)?;
                    let is_predicate = value.class == Class::Boolean
                        && value.collation.is_none()
                        && !self.is_routed();
                    let declared = self
                        .columns
                        .iter()
                        .find(|column| {
                            is_column(expression)
                                && !column.is_hidden
                                && column.value.sql == value.sql
                        })
                        .map(|column| column.name.clone());
                    let name = alias
                        .as_ref()
                        .map(alias_of)
                        .or(declared)
                        .unwrap_or_else(|| name_of(expression, self.statement));
                    results.push(Column::new(
                        &name,
                        if is_predicate { value.number()? } else { value },
                    ));
                    continue;
                }
            };
            for column in self
                .columns
                .iter()
                .filter(|column| !column.is_hidden && column.is_in(table.as_deref()))
            {
                // A subquery may select a column that the mirror lacks, if nothing reads it.
                let is_lacking = column.readable().is_err();
                let value = if is_lacking {
                    Value::new(column.value.class, "NULL")
                } else {
                    self.read(column)?
                };
                results.push(Column::new(&column.name, value));
            }
        }
        Ok(results)
    }
}

fn classes(relation: &Outcome<Relation>) -> Vec<Class> {
    relation
        .iter()
        .flat_map(|relation| &relation.columns)
        .map(|column| column.value.class)
        .collect()
}

fn is_extreme(column: &ResultColumn<'_>) -> bool {
    matches!(column, ResultColumn::Expr(Expr::FunctionCall { name, args: Some([_]), .. }, _)
        if ["min", "max"].iter().any(|extreme| name.0.eq_ignore_ascii_case(extreme)))
}

/// Returns the select list of the results, which become columns `c0`, `c1` with distinct names.
fn number(results: &mut [Column]) -> Sql {
    let mut selected = Vec::new();
    for index in 0..results.len() {
        let stem = results[index].name.clone();
        let mut count = 0;
        while results[..index]
            .iter()
            .any(|earlier| earlier.is_named(&results[index].name))
        {
            count += 1;
            results[index].name = format!("{stem}:{count}");
        }
        let value = &mut results[index].value;
        selected.push(sql!(
            "{} AS c{index}",
            std::mem::replace(&mut value.sql, sql!("c{index}"))
        ));
        if let Storage::Flag(flag) = &mut value.storage {
            selected.push(sql!(
                "{} AS f{index}",
                std::mem::replace(flag, sql!("f{index}"))
            ));
        }
        value.constant = None;
    }
    selected.iter().joined(", ")
}

/// With `keeps_order`, the result is sorted as SQLite usually returns it.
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
    let mut lists = [Vec::new(), Vec::new()];
    for (Column { value, .. }, other) in left.columns.iter_mut().zip(&right.columns) {
        let class = value.class.union(other.value.class)?;
        for (list, part) in lists.iter_mut().zip([&*value, &other.value]) {
            if operator != CompoundOperator::UnionAll
                && part.collated(class, part.collation.as_ref())? != part.as_class(class)
            {
                return Err(Untranslatable(format!(
                    "it has no exact translation of {operator} under a collation"
                )));
            }
            list.push(sql!("{} AS {}", part.as_class(class), part.sql));
        }
        merge_properties(value, &other.value)?;
        if class.is_text()
            && value.collated(Class::Text, value.collation.as_ref())
                != value.collated(Class::Text, other.value.collation.as_ref())
        {
            // The collation that SQLite applies to such a column depends on its query plan.
            if value.is_routed {
                return Err(Untranslatable(format!(
                    "the parts of its {operator} have different collations"
                )));
            }
            value.class = Class::Unknown;
        } else {
            value.class = class;
        }
    }
    let mut order = Order::default();
    if keeps_order && operator == CompoundOperator::UnionAll {
        for (index, (list, part)) in lists.iter_mut().zip([&left, right]).enumerate() {
            list.push(sql!(
                "{index} AS part, row_number() OVER ({}) AS part_row",
                part.order.clause()
            ));
        }
        for key in ["part", "part_row"] {
            order.then_by(key.into(), false);
        }
    } else if keeps_order {
        for column in left.columns.iter() {
            order.then_by(column.value.sql.clone(), false);
        }
    }
    let [one, other] = lists.map(|list| list.iter().joined(", "));
    let operator = Sql::unchecked(operator.to_string());
    let sql = sql!(
        "SELECT {one} FROM ({}) {operator} SELECT {other} FROM ({})",
        left.sql,
        right.sql
    );
    Ok(Relation {
        sql,
        columns: left.columns,
        order,
    })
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

/// Returns true if rows that tie in `order` have equal results.
fn sorts_by_all(order: &Order, results: &[Column]) -> bool {
    let is_key =
        |value: &Value| order.has_key(&value.sql) && !matches!(value.storage, Storage::Flag(_));
    results
        .iter()
        .all(|result| result.value.constant.is_some() || is_key(&result.value))
}

/// Resolves a term of ORDER BY or GROUP BY that refers to a result by its position or its alias.
fn result_of(
    term: &Expr<'_>,
    results: &[Column],
    is_alias: impl Fn(&str) -> bool + Copy,
) -> Outcome<Option<Value>> {
    let result = match term {
        Expr::Collate(inner, name) => {
            let collation = Some(Collation::named(&unquote(name)));
            return Ok(
                result_of(inner, results, is_alias)?.map(|value| Value { collation, ..value })
            );
        }
        Expr::Parenthesized(inner) if inner.len() == 1 => {
            return result_of(&inner[0], results, is_alias);
        }
        Expr::Id(name) => {
            let mut named = results
                .iter()
                .filter(|result| result.is_named(&unquote(name.0)) && is_alias(&result.name));
            match (named.next(), named.next()) {
                (_, Some(_)) => {
                    return Err(Untranslatable(format!(
                        "it orders by {}, which names several results",
                        name.0
                    )));
                }
                (result, None) => result,
            }
        }
        _ => unsigned(term).and_then(|position| results.get(position.checked_sub(1)? as usize)),
    };
    Ok(result.map(|result| result.value.clone()))
}

/// SQLite names a result without an alias after its column, or else after its text as written.
pub(crate) fn name_of(expression: &Expr<'_>, statement: &str) -> String {
    match expression {
        Expr::Id(name) => unquote(name.0),
        Expr::Qualified(_, name) | Expr::DoublyQualified(_, _, name) => unquote(name.0),
        _ => {
            let printed = expression.to_string();
            let letters = |text: &str| {
                text.bytes()
                    .enumerate()
                    .filter(|(_, byte)| !byte.is_ascii_whitespace())
                    .unzip()
            };
            let (offsets, written): (Vec<usize>, Vec<u8>) = letters(statement);
            let (_, wanted) = letters(&printed);
            let start = written
                .windows(wanted.len())
                .position(|window| window.eq_ignore_ascii_case(&wanted));
            start.map_or(printed, |start| {
                statement[offsets[start]..=offsets[start + wanted.len() - 1]].to_string()
            })
        }
    }
}

/// Returns whether `expression` is a column reference, with or without parentheses.
fn is_column(expression: &Expr<'_>) -> bool {
    match expression {
        Expr::Parenthesized(inner) => inner.iter().all(is_column),
        _ => matches!(
            expression,
            Expr::Id(_) | Expr::Qualified(..) | Expr::DoublyQualified(..)
        ),
    }
}
