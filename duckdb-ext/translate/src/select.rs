//! Translates a single SELECT (<https://sqlite.org/lang_select.html#simple_select_processing>).

use maniac_model::sql::{Joined, Name, Sql, sql};
use maniac_sqlite_format::Collation;
use sqlite3_parser::ast::{Distinctness, Expr, FromClause, OneSelect, ResultColumn, SelectTable};

use crate::error::{Outcome, Untranslatable};
use crate::expression::unsigned;
use crate::order::{Order, OrderBy};
use crate::scope::{Aggregates, Column, Grouping, Relation, Role, Scope, alias_of, unquote};
use crate::ties::SelectShape;
use crate::value::{Class, Storage, Value, list};

/// The parts of a SELECT that are computed after any grouping.
struct Output {
    results: Vec<Column>,
    order: Order,
    /// The HAVING clause with a leading space, or nothing.
    having: Sql,
}

impl Scope<'_> {
    /// Translates a single SELECT, whose ORDER BY has these `terms`.
    pub(crate) fn select(
        &self,
        select: &OneSelect<'_>,
        terms: OrderBy<'_>,
        role: Role,
    ) -> Outcome<Relation> {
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

        // Translate FROM, and build the scope of its rows.
        let has_joins = from.as_ref().is_some_and(has_joins);
        let from = match from {
            Some(from) => self.joins(from)?,
            // A SELECT without FROM reads a single row.
            None => Relation::new("(SELECT 1)".into(), Vec::new()),
        };
        let aliases = aliases_of(columns);
        let mut aggregates = Aggregates::default();
        if !has_joins && self.routed.is_some_and(|query| query.aggregates_by_rowid) {
            aggregates.rowid = from.rowid().cloned();
        }
        let rows = Scope {
            aliases: &aliases,
            windows: window_clause.unwrap_or_default(),
            aggregates: Some(&aggregates),
            ..self.inner(&from.columns)
        };

        // The first translation of the output finds out whether the query aggregates. If it does,
        // the output is translated again for groups.
        let mut output = rows.output(columns, terms, *having)?;
        let is_aggregate = group_by.is_some() || aggregates.any.get();
        let mut group_keys = Vec::new();
        if is_aggregate {
            let grouping = Grouping {
                keys: rows.group_keys(group_by.unwrap_or_default(), &output.results)?,
                order: self.extreme_order(&aggregates, columns, role),
            };
            let groups = Scope {
                grouping: Some(&grouping),
                ..rows
            };
            output = groups.output(columns, terms, *having)?;
            group_keys = grouping.keys;
        }
        let group_clause = match group_by {
            Some(_) => sql!(" GROUP BY {}", group_keys.iter().joined(", ")),
            None => Sql::default(),
        };

        // Apply DISTINCT, or else break the ties of a routed query as SQLite's plan does.
        let mut distinct = Sql::default();
        if *distinctness == Some(Distinctness::Distinct) {
            distinct = self.distinct(&mut output.results, &output.order)?;
        } else if let Some(query) = self.routed {
            if let Some(window) = aggregates.window_order(is_aggregate).get() {
                output.order.keys.extend_from_slice(&window.keys);
            }
            let shape = SelectShape {
                is_outermost: role == Role::Outermost,
                is_aggregate,
                has_joins,
                has_where: where_clause.is_some(),
                has_window: aggregates.has_window.get(),
                has_order_by: terms.is_some(),
                reads_groups: from.order.is_of_groups,
                reads_sorted_rows: !from.order.keys.is_empty(),
            };
            shape.break_ties(&mut output.order, &query.input_order, &from, group_keys);
        }
        output.order.is_total |= self.is_routed() && sorts_by_all(&output.order, &output.results);

        // Assemble the statement.
        let selected = output.select_list(role);
        let filter = rows.clause("WHERE", *where_clause)?;
        Ok(Relation {
            sql: sql!(
                "SELECT {distinct}{selected} FROM {}{filter}{group_clause}{}",
                from.sql,
                output.having
            ),
            columns: output.results,
            order: output.order,
        })
    }

    /// Translates the terms of GROUP BY. A term may be the position of one of `results`.
    fn group_keys(&self, terms: &[Expr<'_>], results: &[Column]) -> Outcome<Vec<Sql>> {
        let mut keys = Vec::new();
        for term in terms {
            // Names are left to `value`, which prefers a column to an alias.
            let value = match result_of(term, results, |_| false)? {
                Some(result) => result,
                None => self.value(term)?,
            };
            keys.push(value.sort_key()?);
        }
        Ok(keys)
    }

    /// Returns the ORDER BY clause that finds the row from which SQLite takes a group's ungrouped
    /// columns, or nothing if that may be any row.
    fn extreme_order(
        &self,
        aggregates: &Aggregates,
        columns: &[ResultColumn<'_>],
        role: Role,
    ) -> Sql {
        // With a single `min` or `max`, it is the row that has that value. SQLite may optimize the
        // call away unless it is a result, so a routed query uses that order only if it is certain.
        let is_certain = role != Role::Exists
            && !aggregates.is_extreme_ambiguous.get()
            && !aggregates.has_window.get()
            && columns.iter().any(is_extreme_call);
        match aggregates.extreme.take() {
            Some(order) if is_certain || !self.is_routed() => order,
            _ => Sql::default(),
        }
    }

    /// Translates the results, ORDER BY and HAVING, for single rows or for groups.
    fn output(
        &self,
        columns: &[ResultColumn<'_>],
        terms: OrderBy<'_>,
        having: Option<&Expr<'_>>,
    ) -> Outcome<Output> {
        // A result cannot refer to the alias of another.
        let without_aliases = Scope {
            aliases: &[],
            ..*self
        };
        let results = without_aliases.results(columns)?;

        let is_alias = |name: &str| self.aliases.iter().any(|(alias, _)| alias == name);
        let order = Order::of(terms, |term| match result_of(term, &results, is_alias)? {
            Some(result) => Ok(result),
            None => self.value(term),
        })?;
        let having = self.clause("HAVING", having)?;
        Ok(Output {
            results,
            order,
            having,
        })
    }

    /// Returns the DISTINCT keyword of a select list. SQLite keeps the first of several equal rows,
    /// so a routed query is refused if it could distinguish them.
    fn distinct(&self, results: &mut [Column], order: &Order) -> Outcome<Sql> {
        // A sort key differs from its value under a collation such as NOCASE. The flag is dropped,
        // because it would be selected too, and would separate 1 from 1.0.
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
        // A view keeps any one of the rows that are equal under their collations.
        Ok(sql!(
            "DISTINCT ON ({}) ",
            list(&*results, |result| result.value.sort_key())?
        ))
    }

    /// Translates a WHERE or HAVING clause with a leading space, or returns nothing if it is
    /// absent.
    fn clause(&self, keyword: &'static str, condition: Option<&Expr<'_>>) -> Outcome<Sql> {
        let Some(condition) = condition else {
            return Ok(Sql::default());
        };
        Ok(sql!(" {keyword} {}", self.value(condition)?.condition()?))
    }

    fn results(&self, columns: &[ResultColumn<'_>]) -> Outcome<Vec<Column>> {
        let mut results = Vec::new();
        for column in columns {
            match column {
                ResultColumn::Star => self.expand_star(None, &mut results)?,
                ResultColumn::TableStar(table) => {
                    self.expand_star(Some(&unquote(table.0)), &mut results)?
                }
                ResultColumn::Expr(expression, alias) => {
                    results.push(self.result_column(expression, alias.as_ref().map(alias_of))?);
                }
            }
        }
        Ok(results)
    }

    /// Translates one result, and names it as SQLite does.
    fn result_column(&self, expression: &Expr<'_>, alias: Option<String>) -> Outcome<Column> {
        let value = self.result(expression)?;
        // A reference to a column takes the name with which that was declared.
        let declared = self
            .columns
            .iter()
            .find(|column| {
                is_column(expression) && !column.is_hidden && column.value.sql == value.sql
            })
            .map(|column| column.name.to_string());
        let name = alias
            .or(declared)
            .unwrap_or_else(|| name_of(expression, self.statement));

        // A view returns the result of a predicate as 0 or 1, as SQLite does.
        let is_predicate =
            value.class == Class::Boolean && value.collation.is_none() && !self.is_routed();
        let value = if is_predicate { value.number()? } else { value };
        Ok(Column::new(&name, value))
    }

    /// Appends the columns of `*` or `table.*` to `results`.
    fn expand_star(&self, table: Option<&str>, results: &mut Vec<Column>) -> Outcome<()> {
        for column in self.columns {
            if column.is_hidden || !column.is_in(table) {
                continue;
            }
            // A subquery may select a column that the mirror lacks, if nothing reads it.
            let is_lacking = column.readable().is_err();
            let value = if is_lacking {
                Value::new(column.value.class, "NULL")
            } else {
                self.read(column)?
            };
            results.push(Column::new(&column.name, value));
        }
        Ok(())
    }
}

impl Output {
    /// Returns the select list of the results and the sort keys, which from now on refer to its
    /// columns.
    fn select_list(&mut self, role: Role) -> Sql {
        // SQLite may store a subquery's rows, which turns some whole reals into integers.
        if role != Role::Outermost {
            for result in &mut self.results {
                result.value.allow_materialization();
            }
        }
        let results = number_columns(&mut self.results);
        let keys = self.order.project();
        sql!("{results}{keys}")
    }
}

fn has_joins(from: &FromClause<'_>) -> bool {
    from.joins.is_some() || matches!(from.select, Some(SelectTable::Sub(..)))
}

/// Returns the aliases of the results, with their expressions.
fn aliases_of<'a>(columns: &'a [ResultColumn<'a>]) -> Vec<(Name, &'a Expr<'a>)> {
    let aliases = columns.iter().filter_map(|column| match column {
        ResultColumn::Expr(expression, Some(alias)) => Some((alias_of(alias).into(), expression)),
        _ => None,
    });
    aliases.collect()
}

/// Returns true if a result is a call of the aggregate `min` or `max`.
fn is_extreme_call(column: &ResultColumn<'_>) -> bool {
    let ResultColumn::Expr(
        Expr::FunctionCall {
            name,
            args: Some([_]),
            ..
        },
        _,
    ) = column
    else {
        return false;
    };
    name.0.eq_ignore_ascii_case("min") || name.0.eq_ignore_ascii_case("max")
}

/// Returns the select list of the results, which become columns `c0`, `c1` with distinct names.
fn number_columns(results: &mut [Column]) -> Sql {
    let mut selected = Vec::new();
    for index in 0..results.len() {
        // SQLite names the duplicates of `a` as `a:1`, `a:2` and so on.
        let stem = results[index].name.clone();
        let mut count = 0;
        while results[..index]
            .iter()
            .any(|earlier| earlier.is_named(&results[index].name))
        {
            count += 1;
            results[index].name = format!("{stem}:{count}").into();
        }

        let value = &mut results[index].value;
        let expression = std::mem::replace(&mut value.sql, sql!("c{index}"));
        selected.push(sql!("{expression} AS c{index}"));
        if let Storage::Flag(flag) = &mut value.storage {
            let expression = std::mem::replace(flag, sql!("f{index}"));
            selected.push(sql!("{expression} AS f{index}"));
        }
        // The reader sees a column, even if the subquery has selected a constant.
        value.constant = None;
    }
    selected.iter().joined(", ")
}

/// Returns true if rows that tie in `order` have equal results.
pub(crate) fn sorts_by_all(order: &Order, results: &[Column]) -> bool {
    // With a flag, an integer and a real can tie although they are different results.
    let is_key =
        |value: &Value| order.has_key(&value.sql) && !matches!(value.storage, Storage::Flag(_));
    results
        .iter()
        .all(|result| result.value.constant.is_some() || is_key(&result.value))
}

/// Resolves a term of ORDER BY or GROUP BY that refers to a result by its position or its alias.
/// Returns `None` for any other term. `is_alias` says which names of results may be used.
pub(crate) fn result_of(
    term: &Expr<'_>,
    results: &[Column],
    is_alias: impl Fn(&str) -> bool + Copy,
) -> Outcome<Option<Value>> {
    let result = match term {
        Expr::Collate(inner, name) => {
            let collation = Some(Collation::named(&unquote(name)));
            let result = result_of(inner, results, is_alias)?;
            return Ok(result.map(|value| Value { collation, ..value }));
        }
        Expr::Parenthesized(inner) if inner.len() == 1 => {
            return result_of(&inner[0], results, is_alias);
        }
        Expr::Id(name) => {
            let mut named = results
                .iter()
                .filter(|result| result.is_named(&unquote(name.0)) && is_alias(&result.name));
            let first = named.next();
            if named.next().is_some() {
                return Err(Untranslatable(format!(
                    "it orders by {}, which names several results",
                    name.0
                )));
            }
            first
        }
        // Positions start at 1.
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
            match as_written(&printed, statement) {
                Some(written) => written.to_string(),
                None => printed,
            }
        }
    }
}

/// Finds a printed expression in its statement, ignoring case and white space.
fn as_written<'s>(printed: &str, statement: &'s str) -> Option<&'s str> {
    let without_spaces = |text: &str| -> (Vec<usize>, Vec<u8>) {
        text.bytes()
            .enumerate()
            .filter(|(_, byte)| !byte.is_ascii_whitespace())
            .unzip()
    };
    let (offsets, haystack) = without_spaces(statement);
    let (_, needle) = without_spaces(printed);
    let start = haystack
        .windows(needle.len())
        .position(|window| window.eq_ignore_ascii_case(&needle))?;
    Some(&statement[offsets[start]..=offsets[start + needle.len() - 1]])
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
