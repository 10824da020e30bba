//! From a view's query to its plan, or to the reason why it can't be followed.

use serde_json::Value as Json;

use super::calls::Calls;
use super::column::Column;
use super::functions::{Functions, check_functions};
use super::plan::{Class, Joined, Plan, Shape, fill};
use super::select::{self, Grouping, Select, TOKEN};
use super::source::Relation;
use super::split::split;
use super::sums::Sums;
use super::tree::{Outcome, Parser, Refusal, bare, items, rename_tables, text};
use crate::host::Session;
use crate::target::Target;

/// What a plan is made with.
pub struct Planner<'p> {
    pub session: &'p Session,
    pub target: &'p Target,
    pub functions: &'p Functions,
    /// Tables and views that can be read.
    pub relations: &'p [Relation],
}

impl Planner<'_> {
    /// `by_time`: what can't be followed may be computed anew now and then.
    pub fn plan(&self, sql: &str, by_time: bool) -> Outcome<Plan> {
        if let Some(at) = sql.find(TOKEN) {
            return Err(Refusal { why: format!("{TOKEN} is the extension's own"), at: Some(at), is_final: true });
        }
        let parser = Parser::new(self.session)?;
        let statement = parser.read(sql)?;
        let has =
            |relation: &Relation, name: &str| relation.columns.iter().any(|column| column.eq_ignore_ascii_case(name));
        let is_column = |name: &str| self.relations.iter().any(|relation| has(relation, name));
        check_functions(self.functions, &is_column, &statement)?;
        let (query, reads) = self.query(&parser, &statement)?;
        let columns = self.describe(&fill(&query, &|at| self.from(&reads[at])))?;
        for (at, column) in columns.iter().enumerate() {
            let other = columns[..at].iter().any(|other| other.name.eq_ignore_ascii_case(&column.name));
            if other || column.name.eq_ignore_ascii_case("rowid") {
                let why = format!("a column called {} needs another name: give it one with AS", column.name);
                return Err(Refusal { why, at: None, is_final: true });
            }
        }
        let (class, reason, joined, shape) = match self.shape(&parser, &statement["node"], &columns) {
            Err(refusal) if by_time && !refusal.is_final => {
                (Class::Whole, refusal.shown(sql), Vec::new(), Shape::Whole)
            }
            shape => shape?,
        };
        Ok(Plan { class, reason, query, reads, columns, joined, shape })
    }

    fn shape(
        &self,
        parser: &Parser<'_>,
        node: &Json,
        columns: &[Column],
    ) -> Outcome<(Class, String, Vec<Joined>, Shape)> {
        if text(node, "type") != "SELECT_NODE" {
            let (mut parts, mut joined) = (Vec::new(), Vec::new());
            let distinct = parts_of(node, &mut parts)?;
            for part in parts {
                let select = self.select(parser, part, columns)?;
                if select.grouping != Grouping::None {
                    return Err(Refusal::new("a union of groups is not followed: make a view of each part", part));
                }
                let row = expressions(parser, &mut select.items.iter().map(|item| &item.tree))?;
                let row = row.iter().zip(columns).map(|(text, column)| format!("CAST({text} AS {})", column.kind));
                joined.push(joined_of(&select, row.collect()));
            }
            let (reason, shape) = match distinct {
                true => ("equal rows become one", Shape::Sums(Sums::of_rows(columns))),
                false => ("each row comes of one joined row", Shape::Rows),
            };
            return Ok((Class::Additive, reason.to_string(), joined, shape));
        }
        let select = self.select(parser, node, columns)?;
        let mut listed = select.items.iter().map(|item| &item.tree);
        let Grouping::By(keys) = &select.grouping else {
            let joined = joined_of(&select, expressions(parser, &mut listed)?);
            return Ok((Class::Additive, "each row comes of one joined row".to_string(), vec![joined], Shape::Rows));
        };
        match self.sums(parser, &select, keys)? {
            Ok((joined, sums)) => {
                let reason = "its columns come of counts and exact sums".to_string();
                Ok((Class::Additive, reason, joined, Shape::Sums(sums)))
            }
            Err(reason) if keys.is_empty() => {
                let why = format!("without groups, every change would compute everything anew, since {reason}");
                Err(Refusal::new(why, node))
            }
            Err(reason) => {
                let having = select.having.as_ref().map(|tree| parser.expression(tree)).transpose()?;
                let columns = expressions(parser, &mut listed)?;
                let row = expressions(parser, &mut keys.iter().map(|at| &select.items[*at].tree))?;
                let shape = Shape::Groups { columns, having, keys: keys.clone() };
                Ok((Class::Groups, reason, vec![joined_of(&select, row)], shape))
            }
        }
    }

    /// Reads a SELECT. The keys of its LEFT JOINs get the type that the join compares, by which '1' and '01' are one number.
    fn select(&self, parser: &Parser<'_>, node: &Json, columns: &[Column]) -> Outcome<Select> {
        let mut select = select::read(parser, self.functions, &|name| self.relation(name), node)?;
        if select.items.len() != columns.len() || self.unnests_fields(parser, &select)? {
            return Err(Refusal::new("an expression that makes columns of its own is not followed: name each", node));
        }
        let links = select.sources.iter().filter_map(|source| source.link.as_ref());
        let sides = links.flat_map(|link| &link.keys).flat_map(|(outer, inner)| [outer, inner]).cloned();
        let joined = joined_of(&select, sides.collect());
        if joined.row.is_empty() {
            return Ok(select);
        }
        let kinds = self.describe_joined(&joined)?;
        let links = select.sources.iter_mut().filter_map(|source| source.link.as_mut());
        for ((_, inner), kinds) in links.flat_map(|link| &mut link.keys).zip(kinds.chunks(2)) {
            if let [outer, own] = kinds
                && outer.kind != own.kind
                && (["VARCHAR", "JSON"].contains(&own.kind.as_str())
                    || ["DOUBLE", "FLOAT"].contains(&outer.kind.as_str()) && own.kind != "DOUBLE")
            {
                *inner = format!("CAST({inner} AS {})", outer.kind);
            }
        }
        Ok(select)
    }

    /// Whether `unnest` makes a column of a struct's one field, which keeps its name whatever AS says.
    fn unnests_fields(&self, parser: &Parser<'_>, select: &Select) -> Outcome<bool> {
        let plain = select.items.iter().filter(|item| !item.is_aggregate).map(|item| &item.tree);
        let joined =
            joined_of(select, expressions(parser, &mut plain.filter(|tree| text(tree, "function_name") == "unnest"))?);
        if joined.row.is_empty() {
            return Ok(false);
        }
        let columns = self.describe_joined(&joined)?;
        Ok(columns.iter().take(joined.row.len()).enumerate().any(|(at, column)| column.name != format!("r{at}")))
    }

    fn relation(&self, name: &str) -> Option<Relation> {
        self.relations.iter().find(|relation| relation.name.eq_ignore_ascii_case(name)).cloned()
    }

    /// What stands for a relation while the plan is made.
    fn from(&self, name: &str) -> String {
        self.relation(name).and_then(|relation| relation.from).unwrap_or_default()
    }

    /// The query's text with tokens for its tables, and what these are.
    fn query(&self, parser: &Parser<'_>, statement: &Json) -> Outcome<(String, Vec<String>)> {
        let mut locals = Vec::new();
        locals_of(statement, &mut locals);
        let mut reads = Vec::new();
        let mut named = statement.clone();
        let own = [self.target.schema.to_ascii_lowercase(), self.target.shown().to_ascii_lowercase()];
        rename_tables(&mut named, &mut |place, name, node| {
            let is_local = place.is_empty() && locals.contains(&name.to_ascii_lowercase());
            let relation =
                self.relation(name).filter(|_| place.is_empty() || own.contains(&place.to_ascii_lowercase()));
            match relation {
                Some(_) if is_local => {
                    Err(Refusal::last(format!("{name} is a table too: give the query in WITH another name"), node))
                }
                Some(Relation { from: None, .. }) => {
                    Err(Refusal::last(format!("it reads {name}, which has stopped"), node))
                }
                Some(relation) => {
                    reads.push(relation.name);
                    Ok(Some(format!("{TOKEN}{}", reads.len() - 1)))
                }
                None if is_local => Ok(None),
                None => {
                    let (shown, mirror) = (format!("{place}.{name}"), self.target.shown());
                    let shown = shown.trim_matches('.');
                    let why = format!("it reads {shown}, which is neither a table of {mirror} nor a view made before");
                    Err(Refusal::last(why, node))
                }
            }
        })?;
        Ok((parser.query(&named)?, reads))
    }

    /// The columns of a query.
    fn describe(&self, query: &str) -> Outcome<Vec<Column>> {
        let rows = self.session.query(&format!("SELECT column_name, column_type FROM (DESCRIBE {query})"))?;
        let columns = rows.into_iter().filter_map(|row| match <[Option<String>; 2]>::try_from(row) {
            Ok([Some(name), Some(kind)]) => Some(Column { name, kind }),
            _ => None,
        });
        Ok(columns.collect())
    }

    fn describe_joined(&self, joined: &Joined) -> Outcome<Vec<Column>> {
        self.describe(&joined.select(&joined.columns("1"), &|at| self.from(&joined.sources[at].table), None))
    }

    /// The groups as counts and sums, or why they aren't.
    fn sums(
        &self,
        parser: &Parser<'_>,
        select: &Select,
        keys: &[usize],
    ) -> Outcome<Result<(Vec<Joined>, Sums), String>> {
        let mut calls = Calls::new(self.functions, keys.iter().map(|at| bare(&select.items[*at].tree)).collect());
        let listed = select.items.iter().map(|item| calls.take(&item.tree)).collect::<Result<Vec<Json>, String>>();
        let having = select.having.as_ref().map(|tree| calls.take(tree)).transpose();
        let (listed, having) = match (listed, having) {
            (Ok(listed), Ok(having)) => (listed, having),
            (Err(reason), _) | (_, Err(reason)) => return Ok(Err(reason)),
        };
        let arguments = calls.arguments.clone();
        let row: Vec<&Json> = keys.iter().map(|at| &select.items[*at].tree).chain(&arguments).collect();
        let joined = joined_of(select, expressions(parser, &mut row.iter().copied())?);
        let kinds = self.describe_joined(&joined)?;
        let shown = expressions(parser, &mut listed.iter())?;
        let having = having.map(|tree| parser.expression(&tree)).transpose()?;
        let sums = match calls.sums(&kinds, shown, having) {
            Ok(sums) => sums,
            Err(reason) => return Ok(Err(reason)),
        };
        let parts = split(parser, select, (&joined, &sums), (&row, &kinds))?;
        let sums = Sums { places: keys.to_vec(), is_split: parts.is_some(), ..sums };
        Ok(Ok((parts.unwrap_or_else(|| vec![joined]), sums)))
    }
}

fn expressions(parser: &Parser<'_>, trees: &mut dyn Iterator<Item = &Json>) -> Outcome<Vec<String>> {
    trees.map(|tree| Ok(parser.expression(tree)?)).collect()
}

fn joined_of(select: &Select, row: Vec<String>) -> Joined {
    Joined { sources: select.sources.clone(), from: select.from.clone(), filter: select.filter.clone(), row }
}

/// The SELECTs of a union. Returns whether equal rows become one.
fn parts_of<'n>(node: &'n Json, parts: &mut Vec<&'n Json>) -> Outcome<bool> {
    if text(node, "type") == "SELECT_NODE" {
        parts.push(node);
        return Ok(false);
    }
    if text(node, "setop_type") != "UNION" || !items(node, "modifiers").is_empty() {
        return Err(Refusal::new("of queries over queries, only unions without ORDER BY and LIMIT are followed", node));
    }
    let distinct = node["setop_all"] != Json::Bool(true);
    let sides = [&node["left"], &node["right"]].into_iter().filter(|side| !side.is_null());
    for side in sides.chain(items(node, "children")) {
        if parts_of(side, parts)? && !distinct {
            return Err(Refusal::new("a UNION within a UNION ALL is not followed: make a view of it", side));
        }
    }
    Ok(distinct)
}

/// The names of common table expressions, in lower case.
fn locals_of(tree: &Json, found: &mut Vec<String>) {
    match tree {
        Json::Array(items) => items.iter().for_each(|item| locals_of(item, found)),
        Json::Object(fields) => {
            let locals = fields.get("cte_map").map_or(&[][..], |map| items(map, "map"));
            found.extend(locals.iter().map(|local| text(local, "key").to_ascii_lowercase()));
            fields.values().for_each(|field| locals_of(field, found));
        }
        _ => {}
    }
}
