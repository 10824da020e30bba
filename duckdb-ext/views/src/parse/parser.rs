//! Calls DuckDB's parser and printer through an [`Executor`].
//!
//! The trees are the JSON of DuckDB's own parser. The printer accepts only whole queries, so a
//! fragment is put into one, and cut out of the text again.

use serde_json::Value as Json;

use super::error::{PlanError, PlanResult};
use super::tree::{children_mut, text};
use maniac_duckdb_host::{Executor, parse_queries, print_query};
use maniac_model::error::{Error, Result};
use maniac_model::sql::Sql;

/// Converts between SQL text and syntax trees.
pub struct Parser<'s> {
    executor: &'s dyn Executor,
    /// The tree of `SELECT 1`, into which fragments are inserted for printing.
    template: Json,
}

impl<'s> Parser<'s> {
    pub fn new(executor: &'s dyn Executor) -> Result<Parser<'s>> {
        let mut parser = Parser {
            executor,
            template: Json::Null,
        };
        parser.template = parser
            .read("SELECT 1")
            .map_err(|error| Error::input(error.reason))?;
        Ok(parser)
    }

    /// Parses one query into a tree that keeps its meaning when printed.
    pub fn read(&self, sql: &str) -> PlanResult<Json> {
        let mut statement = self.parse(sql)?;
        // The statement itself is not within a join.
        self.replace_cross_joins(&mut statement, false)?;
        self.cast_numbers(&mut statement)?;
        Ok(statement)
    }

    /// Rewrites a CROSS JOIN within another kind of join as `JOIN ... ON true`. DuckDB 1.5 prints
    /// it as a comma, which binds less tightly (findings/duckdb-deserialize-cross-join.sh).
    fn replace_cross_joins(&self, tree: &mut Json, is_in_join: bool) -> PlanResult<()> {
        if is_in_join && text(tree, "ref_type") == "CROSS" {
            tree["ref_type"] = Json::from("REGULAR");
            tree["condition"] = self.parse_expression("true")?;
        }
        let is_join = text(tree, "type") == "JOIN" && text(tree, "ref_type") != "CROSS";
        for child in children_mut(tree) {
            self.replace_cross_joins(child, is_join)?;
        }
        Ok(())
    }

    fn parse_expression(&self, sql: &str) -> PlanResult<Json> {
        let mut statement = self.parse(&format!("SELECT {sql}"))?;
        Ok(statement["node"]["select_list"][0].take())
    }

    fn parse(&self, sql: &str) -> PlanResult<Json> {
        const NOT_A_QUERY: &str =
            "the query must be one SELECT statement, and a PIVOT must list its values with IN";
        // The outer error is that of running the parser, and the inner one that of the user's text.
        let mut statements = parse_queries(self.executor, sql)?.map_err(|error| {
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
            1 => Ok(statements.remove(0)),
            count => Err(PlanError::fatal(format!(
                "a view needs exactly one query; got {count}"
            ))),
        }
    }

    /// Adds casts to numbers that would change type when printed: DuckDB prints the DOUBLE 1e-1 as
    /// 0.1, and the DECIMAL 100. as 100.
    fn cast_numbers(&self, tree: &mut Json) -> PlanResult<()> {
        let data_type = if text(tree, "class") == "CONSTANT" {
            &tree["value"]["type"]
        } else {
            &Json::Null
        };
        let cast = match text(data_type, "id") {
            "DOUBLE" => Some(format!("CAST('{}' AS DOUBLE)", tree["value"]["value"])),
            "DECIMAL" => {
                let printed = self.expression(tree)?;
                let width = &data_type["type_info"]["width"];
                let scale = &data_type["type_info"]["scale"];
                let reparsed = self.parse_expression(&printed)?;
                let changes_type = reparsed["value"]["type"] != *data_type;
                changes_type.then(|| format!("CAST('{printed}' AS DECIMAL({width}, {scale}))"))
            }
            _ => None,
        };
        if let Some(cast) = cast {
            let alias = tree["alias"].take();
            *tree = self.parse_expression(&cast)?;
            tree["alias"] = alias;
            return Ok(());
        }

        for child in children_mut(tree) {
            self.cast_numbers(child)?;
        }
        Ok(())
    }

    /// Prints a query.
    pub fn query(&self, statement: &Json) -> Result<Sql> {
        print_query(self.executor, statement)
    }

    /// Prints an expression without its alias.
    pub fn expression(&self, expression: &Json) -> Result<Sql> {
        let mut statement = self.template.clone();
        let mut expression = expression.clone();
        expression["alias"] = Json::from("");
        statement["node"]["select_list"] = Json::Array(vec![expression]);
        let text = self.query(&statement)?;
        Ok(Sql::unchecked(
            text.strip_prefix("SELECT ").unwrap_or(&text),
        ))
    }

    /// Prints a FROM clause, including the keyword.
    pub fn tables(&self, from: &Json) -> Result<Sql> {
        let mut statement = self.template.clone();
        statement["node"]["from_table"] = from.clone();
        let text = self.query(&statement)?;
        Ok(text
            .find("FROM")
            .map_or(Sql::default(), |offset| Sql::unchecked(&text[offset..])))
    }
}
