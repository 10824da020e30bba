//! What the names in a SELECT mean: columns of its tables, and what it gives names to itself.

use std::collections::HashMap;

use serde_json::Value as Json;

use super::functions::{Functions, calls};
use super::source::{Relation, Source};
use super::tree::{Outcome, Refusal, bare, column, columns, items, text};

pub struct Scope<'f> {
    functions: &'f Functions,
    pub sources: Vec<Source>,
    /// What they are, with their columns. Plans are without these, so that a new column changes nothing.
    pub tables: Vec<Relation>,
    /// Columns by which a USING has joined, in lower case, with the sources on its left and right.
    pub merged: Vec<(String, usize, usize)>,
    /// What the SELECT gives names to.
    aliases: HashMap<String, Json>,
}

impl<'f> Scope<'f> {
    pub fn new(functions: &'f Functions) -> Scope<'f> {
        Scope { functions, sources: Vec::new(), tables: Vec::new(), merged: Vec::new(), aliases: HashMap::new() }
    }

    /// Takes in a column of the SELECT's, which may have a name. The first of several has it.
    pub fn name(&mut self, tree: &Json) {
        let alias = text(tree, "alias").to_lowercase();
        if !alias.is_empty() {
            self.aliases.entry(alias).or_insert_with(|| tree.clone());
        }
    }

    /// The source whose columns an expression reads, if it is one.
    pub fn only_source(&self, tree: &Json) -> Option<usize> {
        let mut found = Vec::new();
        columns(tree, &mut |column| {
            let alias = items(column, "column_names").first().and_then(Json::as_str);
            found.push(alias.and_then(|alias| self.named(alias)));
        });
        let first = *found.first()?;
        found.iter().all(|source| *source == first).then_some(first)?
    }

    fn named(&self, alias: &str) -> Option<usize> {
        self.sources.iter().position(|source| source.alias.eq_ignore_ascii_case(alias))
    }

    /// The sources that a USING has joined by a column.
    fn merges(&self, name: &str) -> impl Iterator<Item = (usize, usize)> {
        let name = name.to_lowercase();
        self.merged.iter().filter(move |(merged, ..)| *merged == name).map(|(_, left, right)| (*left, *right))
    }

    /// A part of the SELECT list, with columns in the place of a star.
    pub fn expand(&self, tree: &Json) -> Outcome<Vec<Json>> {
        if text(tree, "class") != "STAR" {
            return Ok(vec![tree.clone()]);
        }
        let plain = ["exclude_list", "replace_list", "qualified_exclude_list", "rename_list"];
        if tree["columns"] == Json::Bool(true) || plain.iter().any(|list| !items(tree, list).is_empty()) {
            return Err(Refusal::new("name the columns: of the stars only * and table.* are followed", tree));
        }
        let of = text(tree, "relation_name");
        let sources = self.sources.iter().enumerate();
        let chosen = sources.filter(|(_, source)| of.is_empty() || source.alias.eq_ignore_ascii_case(of));
        let columns =
            chosen.flat_map(|(at, source)| self.tables[at].columns.iter().map(move |name| (at, source, name)));
        let is_merged = |at: usize, name: &str| self.merges(name).any(|(_, right)| right == at);
        let shown = columns.filter(|(at, _, name)| !of.is_empty() || !is_merged(*at, name));
        Ok(shown.map(|(_, source, name)| column(&[&source.alias, name])).collect())
    }

    /// Refuses what can't be followed in an expression, and gives its columns the names of their sources.
    pub fn check(&self, tree: &mut Json) -> Outcome<()> {
        self.check_part(tree, false)
    }

    /// A lambda has names of its own. JSON's `->` is parsed as one, too.
    fn check_part(&self, tree: &mut Json, in_lambda: bool) -> Outcome<()> {
        let in_lambda = in_lambda || text(tree, "class") == "LAMBDA";
        match text(tree, "class") {
            "WINDOW" => return Err(Refusal::new("a window function looks at rows of all groups", tree)),
            "SUBQUERY" => {
                return Err(Refusal::new("a subquery is not followed: make a view of it, and join that", tree));
            }
            "STAR" => return Err(Refusal::new("name the columns: a star is followed by itself only", tree)),
            "POSITIONAL_REFERENCE" => return Err(Refusal::new("name the column: its number is not followed", tree)),
            "PARAMETER" => return Err(Refusal::last("a view has no parameters", tree)),
            "COLUMN_REF" if !in_lambda => return self.resolve(tree),
            _ => {}
        }
        match tree {
            Json::Array(items) => items.iter_mut().try_for_each(|item| self.check_part(item, in_lambda)),
            Json::Object(fields) => fields.values_mut().try_for_each(|field| self.check_part(field, in_lambda)),
            _ => Ok(()),
        }
    }

    fn resolve(&self, tree: &mut Json) -> Outcome<()> {
        let names: Vec<String> =
            items(tree, "column_names").iter().filter_map(Json::as_str).map(str::to_string).collect();
        let Some(first) = names.first() else { return Ok(()) };
        // A changed row is read from a table of its own, which has no more columns than these: no `rowid` that would mean anything.
        if names.get(1).is_some_and(|name| self.named(first).is_some_and(|at| self.tables[at].has(name))) {
            return Ok(());
        }
        let merged = self.merges(first).next().map(|(left, _)| left);
        match merged.or_else(|| self.tables.iter().position(|table| table.has(first))) {
            Some(at) => {
                let names = std::iter::once(&self.sources[at].alias).chain(&names).cloned();
                tree["column_names"] = names.collect::<Vec<_>>().into();
                Ok(())
            }
            None if self.put_meant(tree) => Ok(()),
            None => Err(Refusal::last(format!("there is no column {}", names.join(".")), tree)),
        }
    }

    /// Puts what the SELECT gives a name to in the place of that name. False if it is no such name.
    fn put_meant(&self, tree: &mut Json) -> bool {
        let [Json::String(name)] = items(tree, "column_names") else { return false };
        let Some(meant) = self.aliases.get(&name.to_lowercase()) else { return false };
        let alias = tree["alias"].take();
        *tree = meant.clone();
        tree["alias"] = alias;
        true
    }

    /// The same as `check` for a HAVING. There, a name that the SELECT gives comes before a column of that name, unless the
    /// GROUP BY names that column, or an aggregate reads it. `keys`: the bare trees of what it names.
    pub fn check_having(&self, tree: &mut Json, keys: &[Json]) -> Outcome<()> {
        self.put_names(tree, keys);
        self.check(tree)
    }

    fn put_names(&self, tree: &mut Json, keys: &[Json]) {
        match text(tree, "class") {
            "COLUMN_REF" => {
                let mut column = tree.clone();
                if self.resolve(&mut column).is_err() || !keys.contains(&bare(&column)) {
                    self.put_meant(tree);
                }
                return;
            }
            "FUNCTION" if self.functions.is_aggregate(text(tree, "function_name")) => return,
            "LAMBDA" => return,
            _ => {}
        }
        match tree {
            Json::Array(items) => items.iter_mut().for_each(|item| self.put_names(item, keys)),
            Json::Object(fields) => fields.values_mut().for_each(|field| self.put_names(field, keys)),
            _ => {}
        }
    }

    pub fn has_aggregate(&self, tree: &Json) -> bool {
        calls(tree).any(|call| self.functions.is_aggregate(text(call, "function_name")))
    }
}
