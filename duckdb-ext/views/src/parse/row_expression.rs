//! Inspects and rewrites the text of an expression over one row, such as a mapping's filter.
//!
//! The text may end in a `--` comment, so the parenthesis around it closes on a new line.

use std::collections::BTreeSet;

use maniac_duckdb_host::{Executor, parse_queries, print_query};
use maniac_model::error::Result;
use maniac_model::sql::{Name, Sql};

use super::syntax::{Expression, ExpressionKind, QueryKind, Statement, to_json};
use super::walk::{Node, NodeMut, Tree};

/// The names that an expression uses. Those of functions and types are in lower case.
#[derive(Debug, Default, PartialEq)]
pub struct Uses {
    /// Columns, and functions written without parentheses. Only ASCII letters are case-folded.
    pub names: BTreeSet<Name>,
    /// Functions and operators.
    pub functions: BTreeSet<String>,
    /// Types that DuckDB looks up by their names.
    pub types: BTreeSet<String>,
}

/// The reason why a text is not an expression over one row.
#[derive(Debug, PartialEq)]
pub enum Refusal {
    /// DuckDB's parser has refused it with this message.
    Syntax(String),
    /// It closes the parenthesis around it, and adds expressions, clauses or statements.
    NotOneExpression,
    /// It has a subquery or a window.
    ReadsOtherRows,
    /// It has a star, or a position such as `#1`.
    UnnamedColumns,
    /// It has a parameter such as `$1`.
    Parameter,
}

/// A part of an expression that [`substitute`] can replace.
#[derive(Clone, Copy)]
pub enum Term<'t> {
    /// A call of the function with this name.
    Call(&'t str),
    /// A column reference that begins with this name. The parser takes a keyword such as
    /// `current_date` for one.
    Column(&'t str),
}

/// Returns the names that `text` uses, or why it is not a scalar expression over one row.
///
/// # Errors
/// Fails if DuckDB cannot run its parser, or if the tree cannot be read.
pub fn uses(executor: &dyn Executor, text: &str) -> Result<std::result::Result<Uses, Refusal>> {
    let parse = |text: &str| -> Result<std::result::Result<Vec<Statement>, Refusal>> {
        match parse_queries(executor, &format!("SELECT ({text}\n)"))? {
            Ok(trees) => {
                let statements = trees.into_iter().map(Statement::from_json);
                Ok(Ok(statements.collect::<Result<_>>()?))
            }
            Err(error) => Ok(Err(Refusal::Syntax(error.message))),
        }
    };
    let mut statements = match parse(text)? {
        Ok(statements) => statements,
        Err(refusal) => return Ok(Err(refusal)),
    };

    // An unbalanced parenthesis could add clauses. So without its select list, the tree must equal
    // that of a trivial query.
    let select_list = take_select_list(&mut statements);
    let mut trivial = parse("1")?.unwrap_or_default();
    take_select_list(&mut trivial);
    match select_list.as_slice() {
        [expression] if statements == trivial => Ok(Uses::of(expression)),
        _ => Ok(Err(Refusal::NotOneExpression)),
    }
}

/// Empties and returns the select list of the first statement. A set operation has none.
fn take_select_list(statements: &mut [Statement]) -> Vec<Expression> {
    match statements.first_mut().map(|first| &mut first.node.kind) {
        Some(QueryKind::Select(select)) => std::mem::take(&mut select.select_list),
        _ => Vec::new(),
    }
}

impl Uses {
    fn of(tree: &impl Tree) -> std::result::Result<Uses, Refusal> {
        let mut uses = Uses::default();
        for node in tree.nodes() {
            match node {
                Node::Expression(expression) => uses.add(expression)?,
                Node::Type(info) => uses.types.extend(info.name().map(str::to_lowercase)),
                Node::Table(_) | Node::Query(_) => {}
            }
        }
        Ok(uses)
    }

    /// Adds the names of one node, without those of the nodes within it.
    fn add(&mut self, expression: &Expression) -> std::result::Result<(), Refusal> {
        match &expression.kind {
            ExpressionKind::Subquery(_) | ExpressionKind::Window(_) => {
                return Err(Refusal::ReadsOtherRows);
            }
            ExpressionKind::Star(_) | ExpressionKind::Position(_) => {
                return Err(Refusal::UnnamedColumns);
            }
            ExpressionKind::Parameter(_) => return Err(Refusal::Parameter),
            ExpressionKind::Column(column) => {
                for name in &column.column_names {
                    self.names.insert(name.into());
                }
            }
            ExpressionKind::Type(data_type) => {
                self.types.insert(data_type.type_name.to_lowercase());
            }
            ExpressionKind::Function(call) => {
                self.functions.insert(call.function_name.to_lowercase());
                // The parser takes the column in `x.abs()` for a schema, so count that as a name.
                for qualifier in [&call.catalog, &call.schema] {
                    if !qualifier.is_empty() {
                        self.names.insert(qualifier.into());
                    }
                }
            }
            _ => {}
        }
        Ok(())
    }
}

/// Replaces each term of `text` for which `choose` returns an index into `replacements`.
///
/// Returns `None` if DuckDB does not parse `text` as a part of a select list. The replacements are
/// searched too, so `choose` must not accept a term within them.
///
/// # Errors
/// Fails if DuckDB cannot run its parser or its printer, or if the tree cannot be read.
pub fn substitute(
    executor: &dyn Executor,
    text: &str,
    replacements: &[String],
    choose: impl Fn(Term<'_>) -> Option<usize>,
) -> Result<Option<Sql>> {
    // Parse the replacements along with the text, to get their trees.
    let query = format!("SELECT {}, ({text}\n)", replacements.join(", "));
    let trees = parse_queries(executor, &query)?.unwrap_or_default();
    let Some(tree) = trees.into_iter().next() else {
        return Ok(None);
    };
    let mut statement = Statement::from_json(tree)?;
    let QueryKind::Select(select) = &mut statement.node.kind else {
        return Ok(None);
    };
    // Take the replacements out of the select list, which leaves only the text's expression.
    let replacements = Vec::from_iter(select.select_list.drain(..replacements.len()));

    statement.edit_nodes(&mut |node| {
        if let NodeMut::Expression(expression) = node
            && let Some(index) = term_of(expression).and_then(&choose)
        {
            expression.replace(replacements[index].clone());
        }
    });
    let printed = print_query(executor, &to_json(&statement))?;
    Ok(Some(Sql::unchecked(printed.trim_start_matches("SELECT "))))
}

fn term_of(expression: &Expression) -> Option<Term<'_>> {
    match &expression.kind {
        ExpressionKind::Function(call) => Some(Term::Call(&call.function_name)),
        ExpressionKind::Window(call) => Some(Term::Call(&call.function_name)),
        ExpressionKind::Column(column) => Some(Term::Column(column.column_names.first()?)),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixtures::Fixture;

    #[test]
    fn an_expression_has_its_names_or_is_refused() {
        let fixture = Fixture::open("row_uses");
        let set = |names: &[&str]| names.iter().map(|name| name.to_string()).collect();
        let expected = Uses {
            names: ["a", "b"].map(Name::from).into(),
            functions: set(&["+", "abs"]),
            types: set(&["mood"]),
        };
        let text = "(A.abs() + b)::STRUCT(x Mood[]) -- comment";
        assert_eq!(uses(&fixture, text).unwrap(), Ok(expected));

        for (text, refusal) in [
            ("1), (2", Refusal::NotOneExpression),
            ("1) WHERE (true", Refusal::NotOneExpression),
            ("1) UNION SELECT (2", Refusal::NotOneExpression),
            ("1); SELECT (2", Refusal::NotOneExpression),
            ("1 + (SELECT 1)", Refusal::ReadsOtherRows),
            ("sum(a) OVER ()", Refusal::ReadsOtherRows),
            ("#1", Refusal::UnnamedColumns),
        ] {
            assert_eq!(uses(&fixture, text).unwrap(), Err(refusal), "{text}");
        }
    }

    #[test]
    fn only_the_chosen_terms_are_substituted() {
        let fixture = Fixture::open("row_substitution");
        let choose = |term: Term<'_>| match term {
            Term::Call("f") => Some(0),
            Term::Column("a") => Some(1),
            _ => None,
        };
        let replacements = ["1", "2"].map(String::from);
        let rewrite = |text| substitute(&fixture, text, &replacements, choose).unwrap();
        let rewritten = rewrite("f() BETWEEN a AND g(f)").unwrap();
        assert_eq!(rewritten, "(1 BETWEEN 2 AND g(f))");
        assert!(rewrite("f(").is_none());
    }
}
