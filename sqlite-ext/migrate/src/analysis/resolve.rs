//! Resolves the names in expressions and subqueries, and collects the conditions of each scan.
//!
//! A condition that is not understood is left out, which only makes a lookup need more rows.
//!
//! An error is the reason why the statement cannot be traced row by row.

use maniac_sql::{Name, Sql, sql};
use maniac_sqlite_host::Connection;
use maniac_sqlite_host::syntax::ast::{
    self, As, Expr, FromClause, FunctionCallOrder, Id, JoinConstraint, JoinOperator, JoinType,
    OneSelect, Operator, ResultColumn, Select, SelectTable, With,
};
use maniac_sqlite_host::syntax::name_of;

use super::catalog::{Column, Definition, Reason, is_random};
use super::query::{Equality, Nulls, Presence, Scan, Term};

pub(crate) const COMBINES_ROWS: Reason = "it combines or limits rows";
pub(crate) const UNKNOWN_FORM: Reason =
    "it reads rows through a view, or in another way that cannot be traced";
pub(crate) const USES_RANDOM: Reason = "it computes with a random value";

/// The names that one SELECT defines.
#[derive(Default)]
pub(crate) struct Scope {
    pub scans: Vec<usize>,
    /// The aliases of its subqueries and table-valued functions, whose columns are unknown.
    pub derived: Vec<Name>,
    result_names: Vec<Name>,
    pub has_aggregate: bool,
    /// True if a join has USING or NATURAL.
    pub merges_columns: bool,
}

/// One mention of a column.
struct ColumnUse {
    scan: usize,
    /// The name as written, which for the rowid may differ from the column's.
    name: Name,
    column: Column,
}

/// Where an IN stands in its statement.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Position {
    /// It is a whole condition, so NULL has the same effect as false.
    Condition,
    Operand,
}

/// What an expression refers to.
#[derive(Default)]
struct Uses {
    columns: Vec<ColumnUse>,
    /// True if it may depend on anything but these columns.
    is_opaque: bool,
}

/// Walks one statement, and builds a [`Scan`] for each occurrence of a table.
pub(crate) struct Resolver<'c> {
    db: &'c Connection,
    pub scans: Vec<Scan>,
    pub scope: Scope,
    outer: Vec<Scope>,
    common_tables: Vec<Name>,
    /// The number of SELECTs that have been visited.
    pub selects: usize,
    /// True if a visited expression has called a random function.
    pub has_random: bool,
}

impl<'c> Resolver<'c> {
    pub(crate) fn new(db: &'c Connection) -> Resolver<'c> {
        Resolver {
            db,
            scans: Vec::new(),
            scope: Scope::default(),
            outer: Vec::new(),
            common_tables: Vec::new(),
            selects: 0,
            has_random: false,
        }
    }

    /// Notes the names of a WITH clause, and visits its queries.
    pub(crate) fn add_common_tables(&mut self, with: Option<&With<'_>>) -> Result<(), Reason> {
        let tables = with.map_or(&[][..], |with| with.ctes);
        self.common_tables
            .extend(tables.iter().map(|table| name_of(table.tbl_name.0)));
        let find_object = sql!(
            "SELECT 1 FROM {} WHERE lower(name) = ?",
            super::catalog::OBJECTS
        );
        for table in tables {
            // Refuse a common table expression that hides an object of the schema.
            let hides_object = self
                .db
                .query_row(&find_object, [name_of(table.tbl_name.0).folded()], |_| {
                    Ok(())
                })
                .is_ok();
            if hides_object {
                return Err(UNKNOWN_FORM);
            }
            self.derived_table(table.select)?;
        }
        Ok(())
    }

    /// Visits a subquery whose outer names may belong to other scopes than the enclosing ones.
    fn derived_table(&mut self, select: &Select<'_>) -> Result<(), Reason> {
        let first = self.scans.len();
        self.subquery(select)?;
        // Forget the equalities with outer scans, since their names may have been resolved wrongly.
        for scan in &mut self.scans[first..] {
            scan.equalities.retain(|pair| pair.other.scan >= first);
        }
        Ok(())
    }

    /// Returns true if a column may have been read without a trace: SQLite resolves a common table
    /// expression where it is used.
    pub(crate) fn may_miss_reads(&self) -> bool {
        !self.common_tables.is_empty()
    }

    /// Adds a table of a FROM clause to the scope.
    pub(crate) fn add_table(
        &mut self,
        name: &ast::Name<'_>,
        alias: Option<&ast::Name<'_>>,
        presence: Presence,
    ) -> Result<(), Reason> {
        let alias = name_of(alias.unwrap_or(name).0);
        let name = name_of(name.0);
        if self.common_tables.contains(&name) {
            self.scope.derived.push(alias);
        } else {
            self.scope.scans.push(self.scans.len());
            // A view or a virtual table has no such definition.
            let table = Definition::read(self.db, &name).ok_or(UNKNOWN_FORM)?;
            self.scans.push(Scan::new(table, alias, presence));
        }
        Ok(())
    }

    /// Adds the tables and the conditions of a statement or a SELECT to the current scope.
    pub(crate) fn add_clauses(
        &mut self,
        from: Option<&FromClause<'_>>,
        filter: Option<&Expr<'_>>,
    ) -> Result<(), Reason> {
        let first = from
            .and_then(|from| from.select)
            .map(|table| (table, JoinType::INNER, None));
        let joins = from
            .iter()
            .flat_map(|from| from.joins.iter().flatten())
            .map(|join| match join.operator {
                JoinOperator::TypedJoin(Some(kind)) => {
                    (&join.table, kind, join.constraint.as_ref())
                }
                _ => (&join.table, JoinType::INNER, join.constraint.as_ref()),
            });

        // Add the tables first, because a condition may refer to any of them.
        let mut conditions = Vec::new();
        let mut arguments = Vec::new();
        for (table, kind, constraint) in first.into_iter().chain(joins) {
            // A RIGHT or FULL JOIN has results that belong to no row of its left side.
            if kind.contains(JoinType::RIGHT) {
                return Err(UNKNOWN_FORM);
            }
            let is_left = kind.contains(JoinType::LEFT);
            let before = self.scope.scans.len();
            match table {
                SelectTable::Table(table, alias, _) => {
                    let presence = if is_left {
                        Presence::Optional
                    } else {
                        Presence::Required
                    };
                    self.add_table(&table.name, alias_of(alias), presence)?
                }
                SelectTable::TableCall(function, values, alias) => {
                    self.scope
                        .derived
                        .push(name_of(alias_of(alias).unwrap_or(&function.name).0));
                    arguments.extend(values.unwrap_or_default());
                }
                SelectTable::Select(select, alias) => {
                    // The subquery does not see the other tables of this FROM clause, so hide them.
                    let scope = std::mem::take(&mut self.scope);
                    self.subquery(select)?;
                    self.scope = scope;
                    self.scope.derived.push(
                        alias_of(alias)
                            .map(|name| name_of(name.0))
                            .unwrap_or_default(),
                    );
                }
                SelectTable::Sub(..) => return Err(UNKNOWN_FORM),
            }
            if let Some(JoinConstraint::On(condition)) = constraint {
                // The condition of a LEFT JOIN restricts only its right side.
                let restricted = if is_left {
                    Some(self.scope.scans[before..].to_vec())
                } else {
                    None
                };
                conditions.push((condition, restricted));
            } else if constraint.is_some() || kind.contains(JoinType::NATURAL) {
                // USING and NATURAL compare columns that no expression names, so assume all of
                // them.
                self.scope.merges_columns = true;
                self.read_all();
            }
        }
        self.visit(arguments)?;

        // All other conditions restrict the scans that must have a row.
        let required = Vec::from_iter(
            self.scope
                .scans
                .iter()
                .copied()
                .filter(|n| !self.scans[*n].is_optional),
        );
        for (condition, restricted) in conditions {
            self.condition(condition, restricted.as_ref().unwrap_or(&required))?;
        }
        if let Some(filter) = filter {
            self.condition(filter, &required)?;
        }
        Ok(())
    }

    /// Marks all columns of the current scope's scans as read.
    fn read_all(&mut self) {
        for n in &self.scope.scans {
            self.scans[*n].read_all();
        }
    }

    /// Visits a condition that the rows of the `restricted` scans must satisfy.
    fn condition(&mut self, condition: &Expr<'_>, restricted: &[usize]) -> Result<(), Reason> {
        let mut uses = Uses::default();
        match condition {
            Expr::Parenthesized(inner) if inner.len() == 1 => {
                return self.condition(&inner[0], restricted);
            }
            Expr::Binary(left, Operator::And, right) => {
                self.condition(left, restricted)?;
                return self.condition(right, restricted);
            }
            Expr::InSelect {
                lhs,
                not: false,
                rhs,
            } => return self.membership(lhs, rhs, Position::Condition, &mut uses),
            Expr::Binary(left, Operator::Equals, right) => {
                let left = self.term(left, &mut uses)?;
                let right = self.term(right, &mut uses)?;
                if let Some(left) = left
                    && let Some(right) = right
                {
                    // Each side learns that its rows matter only where they equal the other side.
                    for (own, other) in [(left.clone(), right.clone()), (right, left)] {
                        if own.scan != other.scan && restricted.contains(&own.scan) {
                            self.scans[own.scan].equalities.push(Equality {
                                own,
                                other,
                                nulls: Nulls::NeverMatch,
                            });
                        }
                    }
                }
            }
            _ => self.walk(condition, &mut uses)?,
        }

        // A condition on a single restricted scan filters that scan's rows.
        if let Some(filter) = term_of(condition, &uses)
            && restricted.contains(&filter.scan)
        {
            self.scans[filter.scan].filters.push(filter);
        }
        Ok(())
    }

    /// Visits `value IN (select)`.
    fn membership(
        &mut self,
        value: &Expr<'_>,
        select: &Select<'_>,
        position: Position,
        uses: &mut Uses,
    ) -> Result<(), Reason> {
        let must_hold = position == Position::Condition;
        let other = self.term(value, uses)?;
        let own = self.subquery(select)?;
        uses.is_opaque = true;
        // If NULLs matter, as under NOT, the equality is recorded only for a plain query of one
        // table.
        if let Some(own) = own
            && let Some(other) = other
            && let OneSelect::Select {
                from: Some(from),
                where_clause,
                group_by,
                ..
            } = &select.body.select
            && (must_hold || (from.joins.is_none() && group_by.is_none()))
        {
            let nulls = if must_hold {
                Nulls::NeverMatch
            } else {
                Nulls::Matter {
                    has_where: where_clause.is_some(),
                }
            };
            self.scans[own.scan]
                .equalities
                .push(Equality { own, other, nulls });
        }
        Ok(())
    }

    /// Visits a subquery. Returns its only result, if the rows that have one value of it decide
    /// alone whether the subquery yields that value.
    fn subquery(&mut self, select: &Select<'_>) -> Result<Option<Term>, Reason> {
        self.add_common_tables(select.with.as_ref())?;
        let mut result = None;
        let compounds = select
            .body
            .compounds
            .iter()
            .flatten()
            .map(|compound| &compound.select);
        for part in [&select.body.select].into_iter().chain(compounds) {
            self.outer.push(std::mem::take(&mut self.scope));
            result = self.simple_select(part)?;
            self.visit(
                select
                    .order_by
                    .unwrap_or_default()
                    .iter()
                    .map(|column| &column.expr),
            )?;
            self.scope = self.outer.pop().unwrap_or_default();
        }
        let is_simple =
            select.body.compounds.is_none() && select.limit.is_none() && select.order_by.is_none();
        Ok(if is_simple { result } else { None })
    }

    /// Visits one part of a compound query, and returns its result as [`Resolver::subquery`] does.
    fn simple_select(&mut self, select: &OneSelect<'_>) -> Result<Option<Term>, Reason> {
        let (columns, groups, having) = match select {
            OneSelect::Values(rows) => {
                self.visit(rows.iter().flatten())?;
                return Ok(None);
            }
            OneSelect::Select {
                columns,
                from,
                where_clause,
                group_by,
                having,
                ..
            } => {
                self.begin_select(columns);
                self.add_clauses(from.as_ref(), *where_clause)?;
                (*columns, group_by.unwrap_or_default(), *having)
            }
        };
        self.visit(groups.iter().chain(having))?;
        let mut result = None;
        for column in columns {
            match column {
                ResultColumn::Expr(value, _) => result = self.term(value, &mut Uses::default())?,
                // A star reads all columns.
                _ => self.read_all(),
            }
        }
        Ok(result.filter(|term| {
            let is_grouped = !groups.is_empty() || having.is_some();
            columns.len() == 1
                && self.scope.scans.contains(&term.scan)
                && !self.scans[term.scan].is_optional
                && (!is_grouped
                    || groups
                        .iter()
                        .any(|group| group.to_string() == term.sql.as_str()))
        }))
    }

    /// Counts a SELECT, and notes the aliases of its results, which its other clauses may use.
    pub(crate) fn begin_select(&mut self, columns: &[ResultColumn<'_>]) {
        self.selects += 1;
        for column in columns {
            if let ResultColumn::Expr(_, alias) = column
                && let Some(name) = alias_of(alias)
            {
                self.scope.result_names.push(name_of(name.0));
            }
        }
    }

    /// Marks the columns of these expressions as read.
    pub(crate) fn visit<'e>(
        &mut self,
        values: impl IntoIterator<Item = &'e Expr<'e>>,
    ) -> Result<(), Reason> {
        for value in values {
            self.walk(value, &mut Uses::default())?;
        }
        Ok(())
    }

    /// Returns the column that an expression consists of, without counting it as read.
    pub(crate) fn column(&self, value: &Expr<'_>) -> Option<Term> {
        term_of(value, &self.resolve(value)?)
    }

    /// Visits a part of an expression, and adds what it refers to to `all`.
    /// Returns the part as a term, if it depends on one scan alone.
    fn term(&mut self, value: &Expr<'_>, all: &mut Uses) -> Result<Option<Term>, Reason> {
        let mut uses = Uses::default();
        self.walk(value, &mut uses)?;
        let term = term_of(value, &uses);
        all.columns.append(&mut uses.columns);
        all.is_opaque |= uses.is_opaque;
        Ok(term)
    }

    /// Returns `None` if the expression is not a name.
    fn resolve(&self, value: &Expr<'_>) -> Option<Uses> {
        let (table, name) = match value {
            Expr::Id(Id(name)) | Expr::Name(ast::Name(name)) => (None, name_of(name)),
            Expr::Qualified(table, name) | Expr::DoublyQualified(_, table, name) => {
                (Some(name_of(table.0)), name_of(name.0))
            }
            _ => return None,
        };
        let is_meant = |alias: &Name| table.as_ref().is_none_or(|table| table == alias);
        let mut uses = Uses {
            columns: Vec::new(),
            is_opaque: matches!(value, Expr::DoublyQualified(..)),
        };

        // The innermost scope that has such a column defines the name.
        for scope in [&self.scope].into_iter().chain(self.outer.iter().rev()) {
            for &scan in &scope.scans {
                if is_meant(&self.scans[scan].alias)
                    && let Some(column) = self.scans[scan].table.column(&name)
                {
                    uses.columns.push(ColumnUse {
                        scan,
                        name: name.clone(),
                        column: column.clone(),
                    });
                }
            }
            if !uses.columns.is_empty() {
                uses.is_opaque |= table.is_none() && scope.merges_columns;
                return Some(uses);
            }
            // The name may belong to a subquery or to a result here, and hide the outer columns.
            uses.is_opaque |= scope.derived.iter().any(is_meant)
                || (table.is_none() && scope.result_names.contains(&name));
        }
        // A name that is no column is unknown, unless it is a boolean literal.
        uses.is_opaque |= name != "true" && name != "false";
        Some(uses)
    }

    /// Visits an expression: marks its columns as read, and adds what it refers to to `uses`.
    fn walk(&mut self, value: &Expr<'_>, uses: &mut Uses) -> Result<(), Reason> {
        if let Some(mut resolved) = self.resolve(value) {
            for used in &resolved.columns {
                self.scans[used.scan].reads.insert(used.column.name.clone());
            }
            uses.columns.append(&mut resolved.columns);
            uses.is_opaque |= resolved.is_opaque;
            return Ok(());
        }

        let operands: Vec<&Expr<'_>> = match value {
            Expr::Literal(_) => Vec::new(),
            Expr::Cast { expr, .. } | Expr::Collate(expr, _) | Expr::Unary(_, expr) => vec![expr],
            Expr::IsNull(operand) | Expr::NotNull(operand) => vec![operand],
            Expr::Binary(left, _, right) => vec![left, right],
            Expr::Between {
                lhs, start, end, ..
            } => vec![lhs, start, end],
            Expr::Like {
                lhs, rhs, escape, ..
            } => [*lhs, rhs].into_iter().chain(*escape).collect(),
            Expr::InList { lhs, rhs, .. } => rhs.unwrap_or_default().iter().chain([*lhs]).collect(),
            Expr::Parenthesized(values) => values.iter().collect(),
            Expr::Case {
                base,
                when_then_pairs,
                else_expr,
            } => when_then_pairs
                .iter()
                .flat_map(|(when, then)| [when, then])
                .chain(*base)
                .chain(*else_expr)
                .collect(),
            // Inside another expression, a NULL result may differ from false.
            Expr::InSelect { lhs, rhs, .. } => {
                return self.membership(lhs, rhs, Position::Operand, uses);
            }
            Expr::Exists(select) | Expr::Subquery(select) => {
                uses.is_opaque = true;
                self.subquery(select)?;
                return Ok(());
            }
            Expr::FunctionCall { .. } | Expr::FunctionCallStar { .. } => {
                return self.call(value, uses);
            }
            _ => return Err(UNKNOWN_FORM),
        };
        for operand in operands {
            self.walk(operand, uses)?;
        }
        Ok(())
    }

    /// Visits a function call. Fails for a window function, an aggregate of outer rows, and a
    /// random value in a subquery.
    fn call(&mut self, call: &Expr<'_>, uses: &mut Uses) -> Result<(), Reason> {
        let (name, arguments, order, filter_over) = match call {
            Expr::FunctionCall {
                name,
                args,
                order_by,
                filter_over,
                ..
            } => (
                name_of(name.0).folded(),
                args.unwrap_or_default(),
                order_by.as_ref(),
                filter_over.as_ref(),
            ),
            Expr::FunctionCallStar { name, filter_over } => (
                name_of(name.0).folded(),
                &[][..],
                None,
                filter_over.as_ref(),
            ),
            _ => return Err(UNKNOWN_FORM),
        };
        let first = uses.columns.len();
        let filter = filter_over.and_then(|filter_over| filter_over.filter_clause);
        let order = order
            .into_iter()
            .flat_map(|FunctionCallOrder::SortList(columns)| *columns)
            .map(|key| &key.expr);
        for operand in arguments.iter().chain(filter).chain(order) {
            self.walk(operand, uses)?;
        }

        // The type 's' marks a scalar function, and -1 any number of arguments.
        let query = "SELECT count(*) FROM pragma_function_list WHERE name = ? AND type != 's' AND narg IN (?, -1)";
        let is_aggregate = self
            .db
            .query_row(query, (&name, arguments.len() as i64), |row| row.get(0))
            .unwrap_or(true);
        // An aggregate of nothing but outer columns belongs to the outer query, whose rows it then
        // combines.
        let operand_columns = &uses.columns[first..];
        let is_outer = !operand_columns.is_empty()
            && operand_columns
                .iter()
                .all(|used| !self.scope.scans.contains(&used.scan));
        let is_window = filter_over.is_some_and(|filter_over| filter_over.over_clause.is_some());
        if (is_aggregate && is_outer) || is_window {
            return Err(COMBINES_ROWS);
        }
        if is_random(&name) && !self.outer.is_empty() {
            return Err(USES_RANDOM);
        }

        self.scope.has_aggregate |= is_aggregate;
        self.has_random |= is_random(&name);
        uses.is_opaque |= is_aggregate || is_random(&name);
        Ok(())
    }
}

/// Returns the expression as a term, if it depends on the columns of one scan and nothing else.
fn term_of(value: &Expr<'_>, uses: &Uses) -> Option<Term> {
    let scan = uses.columns.first()?.scan;
    if uses.is_opaque || uses.columns.iter().any(|used| used.scan != scan) {
        return None;
    }
    Some(Term {
        scan,
        sql: Sql::unchecked(value.to_string()),
        columns: uses
            .columns
            .iter()
            .map(|used| (used.name.clone(), used.column.clone()))
            .collect(),
        is_column: matches!(value, Expr::Id(_) | Expr::Qualified(..)),
    })
}

fn alias_of<'a>(alias: &'a Option<As<'a>>) -> Option<&'a ast::Name<'a>> {
    alias.as_ref().map(|(As::As(name) | As::Elided(name))| name)
}
