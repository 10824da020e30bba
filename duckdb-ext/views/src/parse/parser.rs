//! Calls DuckDB's parser and printer through an [`Executor`].
//!
//! The printer accepts only whole queries, so a fragment is put into one, and cut out of the text
//! again.

use super::error::{PlanError, PlanResult};
use super::syntax::{
    Expression, ExpressionKind, JoinStyle, QueryKind, SelectNode, Statement, TableKind, TableRef,
    TypeId, TypeInfo, TypedValue, to_json,
};
use super::walk::NodeMut;
use maniac_duckdb_host::Fault;
use maniac_duckdb_host::{Executor, parse_queries, print_query};
use maniac_model::error::{Error, Result};
use maniac_model::sql::Sql;

/// Converts between SQL text and syntax trees.
pub struct Parser<'s> {
    executor: &'s dyn Executor,
    /// The tree of `SELECT 1`, into which fragments are inserted for printing.
    wrapper: Statement,
}

impl<'s> Parser<'s> {
    pub fn new(executor: &'s dyn Executor) -> Result<Parser<'s>> {
        let wrapper = parse(executor, "SELECT 1").map_err(|error| Error::input(error.reason))?;
        Ok(Parser { executor, wrapper })
    }

    /// Parses one query into a tree that keeps its meaning when printed.
    pub(crate) fn read(&self, sql: &str) -> PlanResult<Statement> {
        let mut statement = parse(self.executor, sql)?;
        if Fault::PrintsCrossJoinAsComma.is_present() {
            self.replace_cross_joins(NodeMut::Query(&mut statement.node))?;
        }
        self.cast_numbers(NodeMut::Query(&mut statement.node))?;
        Ok(statement)
    }

    /// Rewrites a CROSS JOIN within another kind of join as `JOIN ... ON true`. DuckDB 1.5 prints
    /// it as a comma, which binds less tightly (findings/duckdb-deserialize-cross-join.sh).
    fn replace_cross_joins(&self, mut node: NodeMut<'_>) -> PlanResult<()> {
        if let NodeMut::Table(table) = &mut node
            && let TableKind::Join(join) = &mut table.kind
            && join.style != JoinStyle::Cross
        {
            for side in [&mut join.left, &mut join.right] {
                if let TableKind::Join(inner) = &mut side.kind
                    && inner.style == JoinStyle::Cross
                {
                    inner.style = JoinStyle::Regular;
                    inner.condition = Some(self.parse_expression("true")?);
                }
            }
        }
        for child in node.children() {
            self.replace_cross_joins(child)?;
        }
        Ok(())
    }

    /// Parses one generated expression.
    pub(crate) fn parse_expression(&self, sql: &str) -> PlanResult<Expression> {
        let statement = parse(self.executor, &format!("SELECT {sql}"))?;
        let item = match statement.node.kind {
            QueryKind::Select(select) => select.select_list.into_iter().next(),
            _ => None,
        };
        item.ok_or_else(|| PlanError::fatal(format!("{sql} is no expression")))
    }

    /// Adds casts to numbers that would change type when printed: DuckDB prints the DOUBLE 1e-1 as
    /// 0.1, and the DECIMAL 100. as 100.
    fn cast_numbers(&self, mut node: NodeMut<'_>) -> PlanResult<()> {
        if let NodeMut::Expression(expression) = &mut node
            && let Some(cast) = self.cast_of(expression)?
        {
            expression.replace(self.parse_expression(&cast)?);
            return Ok(());
        }
        for child in node.children() {
            self.cast_numbers(child)?;
        }
        Ok(())
    }

    /// Returns the text of the cast that must replace an expression, if it needs one.
    fn cast_of(&self, expression: &Expression) -> PlanResult<Option<String>> {
        let Some(TypedValue {
            data_type, value, ..
        }) = typed_value(expression)
        else {
            return Ok(None);
        };
        match (&data_type.id, &data_type.type_info, value) {
            (TypeId::Double, _, Some(number)) => Ok(Some(format!("CAST('{number}' AS DOUBLE)"))),
            (TypeId::Decimal, Some(TypeInfo::Decimal(decimal)), _) => {
                let printed = self.expression(expression)?;
                let reparsed = self.parse_expression(&printed)?;
                if typed_value(&reparsed).is_some_and(|value| value.data_type == *data_type) {
                    return Ok(None);
                }
                Ok(Some(format!(
                    "CAST('{printed}' AS DECIMAL({}, {}))",
                    decimal.width, decimal.scale
                )))
            }
            _ => Ok(None),
        }
    }

    /// Prints a query.
    pub(crate) fn query(&self, statement: &Statement) -> Result<Sql> {
        print_query(self.executor, &to_json(statement))
    }

    /// Prints an expression without its alias.
    pub(crate) fn expression(&self, expression: &Expression) -> Result<Sql> {
        let mut expression = expression.clone();
        expression.alias.clear();
        let text = self.wrapped(|select| select.select_list = vec![expression])?;
        Ok(Sql::unchecked(
            text.strip_prefix("SELECT ").unwrap_or(&text),
        ))
    }

    /// Prints a FROM clause, including the keyword.
    pub(crate) fn tables(&self, from: &TableRef) -> Result<Sql> {
        let text = self.wrapped(|select| select.from_table = from.clone())?;
        Ok(text
            .find("FROM")
            .map_or(Sql::default(), |offset| Sql::unchecked(&text[offset..])))
    }

    /// Prints `SELECT 1` after `insert` has put a fragment into it.
    fn wrapped(&self, insert: impl FnOnce(&mut SelectNode)) -> Result<Sql> {
        let mut statement = self.wrapper.clone();
        if let QueryKind::Select(select) = &mut statement.node.kind {
            insert(select);
        }
        self.query(&statement)
    }
}

fn parse(executor: &dyn Executor, sql: &str) -> PlanResult<Statement> {
    const NOT_A_QUERY: &str =
        "the query must be one SELECT statement, and a PIVOT must list its values with IN";
    // The outer error is that of running the parser, and the inner one that of the user's text.
    let mut statements = parse_queries(executor, sql)?.map_err(|error| {
        let reason = if error.is_not_a_query {
            NOT_A_QUERY
        } else {
            &error.message
        };
        PlanError {
            offset: error.offset,
            ..PlanError::fatal(reason)
        }
    })?;
    match statements.len() {
        1 => Ok(Statement::from_json(statements.remove(0))?),
        count => Err(PlanError::fatal(format!(
            "a view needs exactly one query; got {count}"
        ))),
    }
}

/// Returns the value of a constant. DuckDB 2.0 keeps its text instead, which prints unchanged.
fn typed_value(expression: &Expression) -> Option<&TypedValue> {
    match &expression.kind {
        ExpressionKind::Constant(constant) => constant.value.as_ref(),
        _ => None,
    }
}
