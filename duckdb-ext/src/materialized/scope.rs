//! What the names in a SELECT mean: columns of its tables, and what it gives names to itself.

use std::collections::HashMap;

use serde_json::Value as Json;

use super::functions::{Functions, calls};
use super::source::{Relation, Source};
use super::tree::{Outcome, Refusal, argument_mut, bare, column, columns, items, qualifier, text, undot};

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

/// Where in a SELECT a name stands.
#[derive(Clone, Default)]
struct Place<'p> {
    /// In an ON: the first source of its join. Those before it are looked at last.
    first: usize,
    /// Of the lambdas around it.
    parameters: Vec<String>,
    /// In a HAVING, outside its aggregates.
    groups: Option<&'p Groups>,
}

/// What a SELECT is grouped by.
pub struct Groups {
    /// Their bare trees.
    pub keys: Vec<Json>,
    /// It says GROUP BY ALL.
    pub by_all: bool,
}

impl<'f> Scope<'f> {
    pub fn new(functions: &'f Functions) -> Scope<'f> {
        Scope { functions, sources: Vec::new(), tables: Vec::new(), merged: Vec::new(), aliases: HashMap::new() }
    }

    /// Takes in a column of the SELECT's, which may have a name. The last of several has it.
    pub fn name(&mut self, tree: &Json) {
        let alias = text(tree, "alias").to_ascii_lowercase();
        if !alias.is_empty() {
            self.aliases.insert(alias, tree.clone());
        }
    }

    /// The sources of the columns that a checked expression reads. Other names in it are parameters of lambdas.
    pub fn sources_of(&self, tree: &Json) -> Vec<usize> {
        let mut found = Vec::new();
        columns(tree, &mut |column| found.extend(qualifier(column).and_then(|alias| self.named(alias))));
        found
    }

    /// The source whose columns it reads, if it is one.
    pub fn only_source(&self, tree: &Json) -> Option<usize> {
        let found = self.sources_of(tree);
        found.first().copied().filter(|first| found.iter().all(|source| source == first))
    }

    fn named(&self, alias: &str) -> Option<usize> {
        self.sources.iter().position(|source| source.alias.eq_ignore_ascii_case(alias))
    }

    /// The sources that a USING has joined by a column.
    fn merges(&self, name: &str) -> impl Iterator<Item = (usize, usize)> {
        let name = name.to_ascii_lowercase();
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
        self.check_part(tree, &Place::default())
    }

    /// The same for the condition of a join that begins with the source `first`.
    pub fn check_on(&self, tree: &mut Json, first: usize) -> Outcome<()> {
        self.check_part(tree, &Place { first, ..Place::default() })
    }

    /// The same for a HAVING.
    pub fn check_having(&self, tree: &mut Json, groups: &Groups) -> Outcome<()> {
        self.check_part(tree, &Place { groups: Some(groups), ..Place::default() })
    }

    fn check_part(&self, tree: &mut Json, place: &Place<'_>) -> Outcome<()> {
        match text(tree, "class") {
            "WINDOW" => Err(Refusal::new("a window function looks at rows of all groups", tree)),
            "SUBQUERY" => Err(Refusal::new("a subquery is not followed: make a view of it, and join that", tree)),
            "STAR" => Err(Refusal::new("name the columns: a star is followed by itself only", tree)),
            "POSITIONAL_REFERENCE" => Err(Refusal::new("name the column: its number is not followed", tree)),
            "PARAMETER" => Err(Refusal::last("a view has no parameters", tree)),
            "OPERATOR" if text(tree, "type") == "GROUPING_FUNCTION" => {
                Err(Refusal::new("GROUPING is not followed: with one set of groups it is 0", tree))
            }
            "COLUMN_REF" => self.resolve(tree, place),
            "FUNCTION" => self.check_call(tree, place.clone()),
            _ => self.check_within(tree, place),
        }
    }

    fn check_within(&self, tree: &mut Json, place: &Place<'_>) -> Outcome<()> {
        match tree {
            Json::Array(items) => items.iter_mut().try_for_each(|item| self.check_part(item, place)),
            Json::Object(fields) => fields.values_mut().try_for_each(|field| self.check_part(field, place)),
            _ => Ok(()),
        }
    }

    /// JSON's `->` is parsed as a lambda too. Only the function that is given it tells them apart.
    fn check_call(&self, call: &mut Json, mut place: Place<'_>) -> Outcome<()> {
        undot(call);
        let name = text(call, "function_name");
        place.groups = place.groups.filter(|_| !self.functions.is_aggregate(name));
        let at = self.functions.place_of_lambda(name);
        let lambda = at.and_then(|at| argument_mut(call, at)).filter(|given| text(given, "class") == "LAMBDA");
        let lambda = lambda.map(Json::take);
        self.check_within(call, &place)?;
        let (Some(mut lambda), Some(given)) = (lambda, at.and_then(|at| argument_mut(call, at))) else { return Ok(()) };
        columns(&lambda["lhs"], &mut |parameter| place.parameters.extend(names_of(parameter)));
        self.check_part(&mut lambda["expr"], &place)?;
        // The parameter would hide the table by whose name a column is called now.
        let read = self.sources_of(&lambda["expr"]);
        if let Some(name) = place.parameters.iter().find(|name| self.named(name).is_some_and(|at| read.contains(&at))) {
            let why = format!("{name} is a table too: give the parameter another name");
            return Err(Refusal::new(why, &lambda["lhs"]));
        }
        *given = lambda;
        Ok(())
    }

    /// A lambda's parameter comes first, then a column, then what the SELECT gives a name to. In a HAVING the last two change
    /// places, unless the GROUP BY names the column.
    fn resolve(&self, tree: &mut Json, place: &Place<'_>) -> Outcome<()> {
        let names = names_of(tree);
        if names.first().is_none_or(|first| place.parameters.iter().any(|name| name.eq_ignore_ascii_case(first))) {
            return Ok(());
        }
        let Some(qualified) = self.qualified(&names, place.first) else {
            let missing = Refusal::last(format!("there is no column {}", names.join(".")), tree);
            return self.put_meant(tree).then_some(()).ok_or(missing);
        };
        let mut found = tree.clone();
        found["column_names"] = qualified.into();
        if let Some(Groups { keys, by_all }) = place.groups {
            let is_key = keys.contains(&bare(&found));
            if (*by_all || !is_key) && self.put_meant(tree) {
                return Ok(());
            }
            // DuckDB 1.5 groups by it too, and 2.0 does not.
            if *by_all && !is_key {
                let why = "after GROUP BY ALL, a column in HAVING has to be among the view's: select it too";
                return Err(Refusal::new(why, tree));
            }
        }
        *tree = found;
        Ok(())
    }

    /// The names with that of their source in front, spelt as source and column are. A changed row is read from a table of its
    /// own, which has no more columns than these: no `rowid` that would mean anything.
    fn qualified(&self, names: &[String], first: usize) -> Option<Vec<String>> {
        let of_source = |at: usize, names: &[String]| {
            let (name, fields) = names.split_first()?;
            let column = self.tables[at].columns.iter().find(|column| column.eq_ignore_ascii_case(name))?;
            Some([&self.sources[at].alias, column].into_iter().chain(fields).cloned().collect())
        };
        let (name, rest) = names.split_first()?;
        let merged = self.merges(name).map(|(left, _)| left).filter(|left| *left >= first);
        let mut sources = merged.chain(first..self.tables.len()).chain(0..first);
        self.named(name).and_then(|at| of_source(at, rest)).or_else(|| sources.find_map(|at| of_source(at, names)))
    }

    /// Puts what the SELECT gives a name to in the place of that name. False if it is no such name.
    fn put_meant(&self, tree: &mut Json) -> bool {
        let [Json::String(name)] = items(tree, "column_names") else { return false };
        let Some(meant) = self.aliases.get(&name.to_ascii_lowercase()) else { return false };
        let alias = tree["alias"].take();
        *tree = meant.clone();
        tree["alias"] = alias;
        true
    }

    pub fn has_aggregate(&self, tree: &Json) -> bool {
        calls(tree).any(|call| self.functions.is_aggregate(text(call, "function_name")))
    }
}

fn names_of(column: &Json) -> Vec<String> {
    items(column, "column_names").iter().filter_map(Json::as_str).map(str::to_string).collect()
}
