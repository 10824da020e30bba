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

/// A table of a WITH clause.
struct LocalTable {
    name: String,
    /// The table, or the reason why it cannot be read yet.
    relation: Outcome<Relation>,
}

/// The parts of a SELECT that are computed after any grouping.
struct Output {
    results: Vec<Column>,
    order: Order,
    /// The HAVING clause with a leading space, or nothing.
    having: Sql,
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
            let name = unquote(table.tbl_name.0);
            let refusal = format!("it reads {name} before WITH has defined it");
            locals.push(LocalTable {
                name,
                relation: Err(Untranslatable(refusal)),
            });
        }

        let mut definitions = Vec::new();
        for (index, table) in tables.iter().enumerate() {
            let alias = self.budget.alias();
            let named = |relation: Relation| {
                let aliased = Relation {
                    sql: alias.clone(),
                    ..relation
                };
                aliased.renamed(table.columns)
            };

            // A compound query may be recursive. It then reads rows like those of its first part,
            // so that part defines the name in the meantime.
            if table.select.body.compounds.is_some() && table.select.with.is_none() {
                let mut first = self.with_locals(&locals, |scope| {
                    scope.select(&table.select.body.select, None, Role::Table)
                })?;
                // Later parts may add integers or reals, so what the first part shows about them is
                // void.
                for column in &mut first.columns {
                    column.value.storage = Storage::Unknown;
                }
                locals[index].relation = named(first);
            }

            let rows = self.with_locals(&locals, |scope| scope.query(table.select, Role::Table))?;
            let whole = named(rows.clone());
            // The alias is unique, so it occurs in the text only if the query reads itself.
            let is_recursive = rows.sql.contains(&format!("{alias} AS"));
            self.refuse_if(is_recursive, "it is recursive")?;
            if is_recursive {
                // The recursive part was translated for the classes of the first part, so those
                // must hold for all rows.
                let changes_classes = classes(&whole) != classes(&locals[index].relation);
                if changes_classes
                    || table.select.order_by.is_some()
                    || table.select.limit.is_some()
                {
                    return Err("it has no exact translation of this recursive query".into());
                }
            }
            let recursive = if is_recursive { "RECURSIVE " } else { "" };
            definitions.push(sql!("WITH {recursive}{alias} AS {}", rows.sql));
            locals[index].relation = whole;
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

    /// Calls `work` with a scope in which `locals` hide other tables of the same names.
    fn with_locals(
        &self,
        locals: &[LocalTable],
        work: impl FnOnce(&Scope<'_>) -> Outcome<Relation>,
    ) -> Outcome<Relation> {
        let catalog = |name: &str| match locals
            .iter()
            .find(|local| local.name.eq_ignore_ascii_case(name))
        {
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
        let mut rows = NO_LIMIT;
        let mut offset = 0;
        // In SQLite, a negative LIMIT means no limit, and a negative OFFSET means zero.
        if let Some(limit) = query.limit {
            rows = self.count(&limit.expr, NO_LIMIT)?;
            if let Some(expression) = &limit.offset {
                offset = self.count(expression, 0)?;
            }
        }
        // SQLite takes the first row of a scalar subquery, whereas DuckDB rejects further ones.
        if role == Role::Scalar {
            rows = rows.min(1);
        }
        let is_limited = rows != NO_LIMIT || offset != 0;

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

    /// Returns the value of LIMIT or OFFSET, or `if_negative`.
    fn count(&self, count: &Expr<'_>, if_negative: u64) -> Outcome<u64> {
        let is_plain = matches!(
            count,
            Expr::Literal(_)
                | Expr::Variable(_)
                | Expr::Unary(UnaryOperator::Negative, Expr::Literal(_))
        );
        match self.value(count)?.whole_constant() {
            Some(count) if is_plain => {
                Ok(u64::try_from(count).unwrap_or(if_negative).min(NO_LIMIT))
            }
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

    /// Translates a single SELECT, whose ORDER BY has these `terms`.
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

        // Translate FROM, and build the scope of its rows.
        let has_joins = from.as_ref().is_some_and(|from| {
            from.joins.is_some() || matches!(from.select, Some(SelectTable::Sub(..)))
        });
        let from = match from {
            Some(from) => self.joins(from)?,
            // A SELECT without FROM reads a single row.
            None => Relation::new("(SELECT 1)".into(), Vec::new()),
        };
        let aliases = columns.iter().filter_map(|column| match column {
            ResultColumn::Expr(expression, Some(alias)) => Some((alias_of(alias), expression)),
            _ => None,
        });
        let aliases = aliases.collect::<Vec<_>>();
        let aggregates_by_rowid =
            !has_joins && self.routed.is_some_and(|query| query.aggregates_by_rowid);
        let aggregates = Aggregates {
            rowid: if aggregates_by_rowid {
                from.rowid().cloned()
            } else {
                None
            },
            ..Aggregates::default()
        };
        let windows = window_clause.unwrap_or_default();
        let rows = Scope {
            aliases: &aliases,
            windows,
            aggregates: Some(&aggregates),
            ..self.inner(&from.columns)
        };

        // The first translation of the output finds out whether the query aggregates. If it does,
        // the output is translated again for groups.
        let mut output = rows.output(columns, terms, *having)?;
        let mut group_clause = Sql::default();
        let mut group_keys = None;
        if group_by.is_some() || aggregates.any.get() {
            let mut keys = Vec::new();
            for term in group_by.unwrap_or_default() {
                // A term of GROUP BY may be the position of a result. Names are left to `value`,
                // which prefers a column to an alias.
                let value = match result_of(term, &output.results, |_| false)? {
                    Some(result) => result,
                    None => rows.value(term)?,
                };
                keys.push(value.sort_key()?);
            }

            // With a single `min` or `max`, SQLite takes ungrouped columns from the row that has
            // that value, and `extreme` is the order that finds it. SQLite may optimize the call
            // away unless it is a result, so a routed query uses that order only if it is certain.
            let is_decisive = role != Role::Exists
                && !aggregates.is_extreme_ambiguous.get()
                && !aggregates.has_window.get()
                && columns.iter().any(is_extreme);
            let order = match aggregates.extreme.take() {
                Some(order) if is_decisive || !self.is_routed() => order,
                _ => Sql::default(),
            };

            let grouping = Grouping { keys, order };
            let groups = Scope {
                grouping: Some(&grouping),
                ..rows
            };
            output = groups.output(columns, terms, *having)?;
            if group_by.is_some() {
                group_clause = sql!(" GROUP BY {}", grouping.keys.iter().joined(", "));
            }
            group_keys = Some(grouping.keys);
        }
        let Output {
            mut results,
            mut order,
            having,
        } = output;

        // Apply DISTINCT, or else break the ties of a routed query as SQLite's plan does.
        let mut distinct = Sql::default();
        if *distinctness == Some(Distinctness::Distinct) {
            distinct = self.distinct(&mut results, &order)?;
        } else if let Some(query) = self.routed {
            // The order that SQLite's plan reveals applies only to the outermost query, and only if
            // no window function has sorted the rows again.
            let is_reordered = aggregates.has_window.get();
            let input = if role == Role::Outermost && !is_reordered {
                &query.input_order
            } else {
                &InputOrder::Unknown
            };
            if let Some(window) = aggregates.window_order(group_keys.is_some()).get() {
                order.keys.extend_from_slice(&window.keys);
            }
            match group_keys {
                // The query aggregates, so its rows come in the order of the groups.
                Some(keys) => {
                    order.then_by_groups(keys, input);
                    order.is_of_groups = terms.is_none() && !is_reordered;
                }
                // The query passes on the groups of a subquery.
                None if from.order.is_of_groups
                    && where_clause.is_none()
                    && matches!(input, InputOrder::Groups(_)) =>
                {
                    let keys = from.order.keys.iter().map(|(key, _)| key.clone()).collect();
                    order.then_by_groups(keys, input)
                }
                // Rows that tie in the window keep the order of the subquery.
                None if is_reordered => order.keys.extend_from_slice(&from.order.keys),
                // Without ORDER BY, the rows keep the order of the subquery.
                None if terms.is_none() && !from.order.keys.is_empty() => {
                    order = from.order.inherited(role == Role::Outermost)
                }
                // SQLite scans a single table by its rowid.
                None if *input == InputOrder::Rowid && !has_joins => {
                    order.then_by_rowid(from.rowid())
                }
                None => {}
            }
        }
        order.is_total |= self.is_routed() && sorts_by_all(&order, &results);

        // Assemble the statement.
        // SQLite may store a subquery's rows, which turns some whole reals into integers.
        if role != Role::Outermost {
            for result in &mut results {
                result.value.allow_materialization();
            }
        }
        let selected = number_columns(&mut results);
        let keys = order.project();
        let filter = rows.clause("WHERE", *where_clause)?;
        Ok(Relation {
            sql: sql!(
                "SELECT {distinct}{selected}{keys} FROM {}{filter}{group_clause}{having}",
                from.sql
            ),
            columns: results,
            order,
        })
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

        let is_alias = |name: &str| {
            self.aliases
                .iter()
                .any(|(alias, _)| alias.eq_ignore_ascii_case(name))
        };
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
            .map(|column| column.name.clone());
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

/// Returns true if a result is a call of the aggregate `min` or `max`.
fn is_extreme(column: &ResultColumn<'_>) -> bool {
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
            results[index].name = format!("{stem}:{count}");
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

    // Build a select list for each part, which converts its columns to the common class.
    let mut lists = [Vec::new(), Vec::new()];
    for (Column { value, .. }, other) in left.columns.iter_mut().zip(&right.columns) {
        let class = value.class.union(other.value.class)?;
        for (list, part) in lists.iter_mut().zip([&*value, &other.value]) {
            // These operators compare rows, and DuckDB would not apply the collation in doing so.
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

        let collations_differ = class.is_text()
            && value.collated(Class::Text, value.collation.as_ref())
                != value.collated(Class::Text, other.value.collation.as_ref());
        // The collation that SQLite applies to such a column depends on its query plan. A routed
        // query is refused, and in a view the column's class becomes unknown.
        if collations_differ && value.is_routed {
            return Err(Untranslatable(format!(
                "the parts of its {operator} have different collations"
            )));
        }
        value.class = if collations_differ {
            Class::Unknown
        } else {
            class
        };
    }

    // UNION ALL returns one part after the other. The other operators sort by all columns. The
    // argument `false` of `then_by` means ascending order.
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
        for column in &left.columns {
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
    // `ByValue` means that every whole number is an integer. It holds only if it does in both
    // parts.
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
    // With a flag, an integer and a real can tie although they are different results.
    let is_key =
        |value: &Value| order.has_key(&value.sql) && !matches!(value.storage, Storage::Flag(_));
    results
        .iter()
        .all(|result| result.value.constant.is_some() || is_key(&result.value))
}

/// Resolves a term of ORDER BY or GROUP BY that refers to a result by its position or its alias.
/// Returns `None` for any other term. `is_alias` says which names of results may be used.
fn result_of(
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
