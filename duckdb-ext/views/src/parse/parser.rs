//! Calls DuckDB's parser and printer through an [`Executor`].

use serde_json::{Value as Json, json};

use super::error::{PlanError, PlanResult};
use super::executor::Executor;
use super::tree::text;
use maniac_model::error::{Error, Result};
use maniac_model::sql::{Sql, literal, sql};

/// Converts between SQL text and syntax trees.
pub struct Parser<'s> {
    executor: &'s dyn Executor,
    /// The tree of `SELECT 1`, into which fragments are inserted for printing.
    template: Json,
}

impl<'s> Parser<'s> {
    pub fn new(executor: &'s dyn Executor) -> Result<Parser<'s>> {
        let mut parser = Parser { executor, template: Json::Null };
        parser.template = parser.read("SELECT 1").map_err(|error| Error::input(error.reason))?;
        Ok(parser)
    }

    /// Parses one query into a tree that keeps its meaning when printed.
    pub fn read(&self, sql: &str) -> PlanResult<Json> {
        let mut statement = self.parse(sql)?;
        self.replace_cross_joins(&mut statement, false)?;
        self.cast_numbers(&mut statement).map(|()| statement)
    }

    /// Rewrites a CROSS JOIN within another kind of join as `JOIN ... ON true`. DuckDB 1.5 prints
    /// it as a comma, which binds less tightly (findings/duckdb-deserialize-cross-join.sh).
    fn replace_cross_joins(&self, tree: &mut Json, is_in_join: bool) -> PlanResult<()> {
        if is_in_join && text(tree, "ref_type") == "CROSS" {
            tree["ref_type"] = Json::from("REGULAR");
            tree["condition"] = self.parse("SELECT true")?["node"]["select_list"][0].take();
        }
        let is_join = text(tree, "type") == "JOIN" && text(tree, "ref_type") != "CROSS";
        match tree {
            Json::Array(items) => items.iter_mut().try_for_each(|item| self.replace_cross_joins(item, false)),
            Json::Object(fields) => fields.values_mut().try_for_each(|field| self.replace_cross_joins(field, is_join)),
            _ => Ok(()),
        }
    }

    fn parse(&self, sql: &str) -> PlanResult<Json> {
        let tree = self.executor.value(&sql!("SELECT json_serialize_sql({})::VARCHAR", literal(sql)))?;
        let mut tree: Json = serde_json::from_str(&tree.unwrap_or_default()).map_err(|error| PlanError {
            reason: error.to_string(),
            offset: None,
            is_final: true,
        })?;
        if tree.get("error").and_then(Json::as_bool) == Some(true) {
            let offset = text(&tree, "position").parse().ok();
            let reason = match text(&tree, "error_message") {
                message if message.starts_with("Only SELECT statements") => {
                    "the query must be one SELECT statement, and a PIVOT must list its values with IN"
                }
                message => message,
            };
            return Err(PlanError { reason: reason.to_string(), offset, is_final: true });
        }
        match tree.get_mut("statements").and_then(Json::as_array_mut).map(std::mem::take).unwrap_or_default() {
            statements if statements.len() == 1 => Ok(statements.into_iter().next().unwrap_or_default()),
            statements => Err(PlanError {
                reason: format!("a view needs exactly one query; got {}", statements.len()),
                offset: None,
                is_final: true,
            }),
        }
    }

    /// Adds casts to numbers that would change type when printed: DuckDB prints the DOUBLE 1e-1 as
    /// 0.1, and the DECIMAL 100. as 100.
    fn cast_numbers(&self, tree: &mut Json) -> PlanResult<()> {
        let first =
            |sql: String| Ok::<_, PlanError>(self.parse(&format!("SELECT {sql}"))?["node"]["select_list"][0].take());
        let data_type =
            tree.pointer("/value/type").filter(|_| text(tree, "class") == "CONSTANT").unwrap_or(&Json::Null);
        let cast = match text(data_type, "id") {
            "DOUBLE" => Some(format!("CAST('{}' AS DOUBLE)", tree["value"]["value"])),
            "DECIMAL" => {
                let printed = self.expression(tree)?;
                let (width, scale) = (&data_type["type_info"]["width"], &data_type["type_info"]["scale"]);
                let is_another = first(printed.to_string())?["value"]["type"] != *data_type;
                is_another.then(|| format!("CAST('{printed}' AS DECIMAL({width}, {scale}))"))
            }
            _ => None,
        };
        if let Some(cast) = cast {
            let alias = tree["alias"].take();
            *tree = first(cast)?;
            tree["alias"] = alias;
            return Ok(());
        }
        match tree {
            Json::Array(items) => items.iter_mut().try_for_each(|item| self.cast_numbers(item)),
            Json::Object(fields) => fields.values_mut().try_for_each(|field| self.cast_numbers(field)),
            _ => Ok(()),
        }
    }

    /// Prints a query.
    pub fn query(&self, statement: &Json) -> Result<Sql> {
        let tree = json!({"error": false, "statements": [statement]}).to_string();
        let text = self.executor.value(&sql!("SELECT json_deserialize_sql({}::JSON)", literal(&tree)))?;
        Ok(Sql::unchecked(text.unwrap_or_default()))
    }

    /// Prints an expression without its alias.
    pub fn expression(&self, expression: &Json) -> Result<Sql> {
        let mut statement = self.template.clone();
        let mut expression = expression.clone();
        expression["alias"] = Json::from("");
        statement["node"]["select_list"] = Json::Array(vec![expression]);
        let text = self.query(&statement)?;
        Ok(Sql::unchecked(text.strip_prefix("SELECT ").unwrap_or(&text)))
    }

    /// Prints a FROM clause, including the keyword.
    pub fn tables(&self, from: &Json) -> Result<Sql> {
        let mut statement = self.template.clone();
        statement["node"]["from_table"] = from.clone();
        let text = self.query(&statement)?;
        Ok(text.find("FROM").map_or(Sql::default(), |offset| Sql::unchecked(&text[offset..])))
    }
}
