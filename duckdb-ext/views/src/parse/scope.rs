//! Resolves the column names and aliases in a SELECT that may be a single step.

use std::collections::HashMap;

use serde_json::Value as Json;

use super::error::{PlanError, PlanResult};
use super::from_item::{FromItem, Relation};
use super::functions::{Functions, calls};
use super::tree::{
    argument_mut, children_mut, column, columns, items, normalized, qualifier, text,
};

/// The tables and aliases that are visible in one SELECT.
pub(crate) struct Scope<'f> {
    functions: &'f Functions,
    pub sources: Vec<FromItem>,
    /// The relation of each source. Plans omit these, so that adding a column changes no plan.
    pub tables: Vec<Relation>,
    /// The USING columns in lower case, each with the indexes of its left and right source.
    pub merged: Vec<(String, usize, usize)>,
    /// The expressions of the select list, by lower-case alias.
    aliases: HashMap<String, Json>,
}

/// The context in which a name is resolved.
#[derive(Clone, Default)]
struct Context<'p> {
    /// In an ON clause, the first source of the join. Earlier sources are searched last.
    first: usize,
    /// The parameters of the enclosing lambdas.
    parameters: Vec<String>,
    /// Set in a HAVING clause, outside its aggregates.
    groups: Option<&'p Groups>,
}

/// The GROUP BY clause of a SELECT.
pub(crate) struct Groups {
    /// The normalized trees of the group keys.
    pub keys: Vec<Json>,
    /// True for GROUP BY ALL.
    pub by_all: bool,
}

impl<'f> Scope<'f> {
    pub(crate) fn new(functions: &'f Functions) -> Scope<'f> {
        Scope {
            functions,
            sources: Vec::new(),
            tables: Vec::new(),
            merged: Vec::new(),
            aliases: HashMap::new(),
        }
    }

    /// Records the alias of a select item. A later item with the same alias replaces it.
    pub(crate) fn name(&mut self, tree: &Json) {
        let alias = text(tree, "alias").to_ascii_lowercase();
        if !alias.is_empty() {
            self.aliases.insert(alias, tree.clone());
        }
    }

    /// Returns the sources of the columns in an expression that `check` has qualified.
    pub(crate) fn sources_of(&self, tree: &Json) -> Vec<usize> {
        columns(tree)
            .into_iter()
            .filter_map(|column| self.named(qualifier(column)?))
            .collect()
    }

    /// Returns the source that an expression reads, if it reads exactly one.
    pub(crate) fn only_source(&self, tree: &Json) -> Option<usize> {
        let sources = self.sources_of(tree);
        let first = *sources.first()?;
        sources
            .iter()
            .all(|source| *source == first)
            .then_some(first)
    }

    /// Returns true if equalities in `conditions` and USING connect all sources. Otherwise a
    /// changed row is joined with all rows of another source.
    pub(crate) fn is_connected(&self, conditions: &[&Json]) -> bool {
        let using = self.merged.iter().map(|(_, left, right)| (*left, *right));
        let edges: Vec<_> = conditions
            .iter()
            .flat_map(|condition| self.equated_sources(condition))
            .chain(using)
            .collect();

        // Follow the edges from the first source. A table function needs no edge, because it reads
        // the sources before it.
        let mut reached: Vec<usize> = (0..self.sources.len())
            .filter(|index| *index == 0 || self.sources[*index].is_function())
            .collect();
        while let Some((a, b)) = edges
            .iter()
            .find(|(a, b)| reached.contains(a) != reached.contains(b))
        {
            reached.push(if reached.contains(a) { *b } else { *a });
        }
        reached.len() == self.sources.len()
    }

    /// Returns the pairs of sources between which a condition requires an equality. An OR requires
    /// only the equalities that all of its branches have.
    fn equated_sources(&self, condition: &Json) -> Vec<(usize, usize)> {
        let parts = items(condition, "children")
            .iter()
            .map(|part| self.equated_sources(part));
        match text(condition, "type") {
            "CONJUNCTION_AND" => parts.flatten().collect(),
            "CONJUNCTION_OR" => parts
                .reduce(|all, part| all.into_iter().filter(|pair| part.contains(pair)).collect())
                .unwrap_or_default(),
            "COMPARE_EQUAL" | "COMPARE_NOT_DISTINCT_FROM" => {
                let left = self.sources_of(&condition["left"]);
                let right = self.sources_of(&condition["right"]);
                left.iter()
                    .flat_map(|a| right.iter().map(move |b| (*a.min(b), *a.max(b))))
                    .collect()
            }
            _ => Vec::new(),
        }
    }

    /// Returns the index of the source with this alias.
    fn named(&self, alias: &str) -> Option<usize> {
        self.sources
            .iter()
            .position(|source| source.alias.eq_ignore_ascii_case(alias))
    }

    /// Returns the pairs of sources that are joined with USING on this column.
    fn merges(&self, name: &str) -> impl Iterator<Item = (usize, usize)> {
        let name = name.to_ascii_lowercase();
        self.merged
            .iter()
            .filter(move |(merged, ..)| *merged == name)
            .map(|(_, left, right)| (*left, *right))
    }

    /// Expands `*` in a select item into columns.
    pub(crate) fn expand(&self, tree: &Json) -> PlanResult<Vec<Json>> {
        if text(tree, "class") != "STAR" {
            return Ok(vec![tree.clone()]);
        }
        let modifier_lists = [
            "exclude_list",
            "replace_list",
            "qualified_exclude_list",
            "rename_list",
        ];
        // `COLUMNS(...)`, and a star with modifiers, are left to the decomposition.
        if tree["columns"] == Json::Bool(true)
            || modifier_lists
                .iter()
                .any(|list| !items(tree, list).is_empty())
        {
            return Err(PlanError::needs_steps());
        }

        let table = text(tree, "relation_name");
        let mut expanded = Vec::new();
        for (index, source) in self.sources.iter().enumerate() {
            if !table.is_empty() && !source.alias.eq_ignore_ascii_case(table) {
                continue;
            }
            for name in &self.tables[index].columns {
                // A bare `*` lists a USING column only once, for the left side.
                let is_merged =
                    table.is_empty() && self.merges(name).any(|(_, right)| right == index);
                if !is_merged {
                    expanded.push(column(&[&source.alias, name]));
                }
            }
        }
        Ok(expanded)
    }

    /// Rejects constructs that are not incremental, and qualifies all column references.
    pub(crate) fn check(&self, tree: &mut Json) -> PlanResult<()> {
        self.check_part(tree, &Context::default())
    }

    /// Like `check`, for the condition of a join whose first source is `first`.
    pub(crate) fn check_on(&self, tree: &mut Json, first: usize) -> PlanResult<()> {
        let context = Context {
            first,
            ..Context::default()
        };
        self.check_part(tree, &context)
    }

    /// Like `check`, for a HAVING clause.
    pub(crate) fn check_having(&self, tree: &mut Json, groups: &Groups) -> PlanResult<()> {
        let context = Context {
            groups: Some(groups),
            ..Context::default()
        };
        self.check_part(tree, &context)
    }

    fn check_part(&self, tree: &mut Json, context: &Context<'_>) -> PlanResult<()> {
        match text(tree, "class") {
            "WINDOW" | "SUBQUERY" | "STAR" | "POSITIONAL_REFERENCE" => {
                Err(PlanError::needs_steps())
            }
            "PARAMETER" => Err(PlanError::invalid("a view has no parameters", tree)),
            "OPERATOR" if text(tree, "type") == "GROUPING_FUNCTION" => {
                Err(PlanError::needs_steps())
            }
            "COLUMN_REF" => self.resolve(tree, context),
            "FUNCTION" => self.check_call(tree, context.clone()),
            _ => self.check_within(tree, context),
        }
    }

    fn check_within(&self, tree: &mut Json, context: &Context<'_>) -> PlanResult<()> {
        for child in children_mut(tree) {
            self.check_part(child, context)?;
        }
        Ok(())
    }

    /// Checks a function call. JSON's `->` is also parsed as a lambda, so an argument counts as one
    /// only if the function takes a lambda in that position.
    fn check_call(&self, call: &mut Json, mut context: Context<'_>) -> PlanResult<()> {
        let name = text(call, "function_name");
        if self.functions.is_aggregate(name) {
            // The arguments of an aggregate read the input rows, and not the groups.
            context.groups = None;
        }

        // Take the lambda out while the other arguments are checked, because only it sees its
        // parameters.
        let index = self.functions.lambda_index(name);
        let lambda = match index.and_then(|index| argument_mut(call, index)) {
            Some(argument) if text(argument, "class") == "LAMBDA" => Some(argument.take()),
            _ => None,
        };
        self.check_within(call, &context)?;
        let Some(mut lambda) = lambda else {
            return Ok(());
        };
        let Some(slot) = index.and_then(|index| argument_mut(call, index)) else {
            return Ok(());
        };

        context
            .parameters
            .extend(columns(&lambda["lhs"]).into_iter().flat_map(names_of));
        self.check_part(&mut lambda["expr"], &context)?;

        // A parameter must not shadow a table alias that now qualifies a column. Leave such a query
        // to the decomposition.
        let read = self.sources_of(&lambda["expr"]);
        if context
            .parameters
            .iter()
            .any(|name| self.named(name).is_some_and(|index| read.contains(&index)))
        {
            return Err(PlanError::needs_steps());
        }
        *slot = lambda;
        Ok(())
    }

    /// Resolves a name as a lambda parameter, a column or an alias, in that order. In HAVING, an
    /// alias precedes a column unless GROUP BY names the column.
    fn resolve(&self, tree: &mut Json, context: &Context<'_>) -> PlanResult<()> {
        let names = names_of(tree);
        let Some(first_name) = names.first() else {
            return Ok(());
        };
        if context
            .parameters
            .iter()
            .any(|name| name.eq_ignore_ascii_case(first_name))
        {
            return Ok(());
        }

        let Some(qualified) = self.qualified(&names, context.first) else {
            if self.substitute_alias(tree) {
                return Ok(());
            }
            let reason = format!("there is no column {}", names.join("."));
            return Err(PlanError::not_incremental(reason, tree));
        };
        let mut resolved = tree.clone();
        resolved["column_names"] = qualified.into();

        if let Some(Groups { keys, by_all }) = context.groups {
            let is_key = keys.contains(&normalized(&resolved));
            if (*by_all || !is_key) && self.substitute_alias(tree) {
                return Ok(());
            }
            // DuckDB 1.5 adds such a column to the group keys, and 2.0 does not, so reject it.
            if *by_all && !is_key {
                return Err(PlanError::needs_steps());
            }
        }
        *tree = resolved;
        Ok(())
    }

    /// Qualifies a column reference with the alias of its source. `rowid` is not resolved, because
    /// changed rows are read from the delta table, where it would differ. Returns `None` if no
    /// source has the column. Sources from `first` on are searched first.
    fn qualified(&self, names: &[String], first: usize) -> Option<Vec<String>> {
        let of_source = |index: usize, names: &[String]| {
            let (name, fields) = names.split_first()?;
            let column = self.tables[index]
                .columns
                .iter()
                .find(|column| column.eq_ignore_ascii_case(name))?;
            let parts = [&self.sources[index].alias, column]
                .into_iter()
                .chain(fields);
            Some(parts.cloned().collect())
        };

        // Try the first name as the alias of a source.
        let (name, rest) = names.split_first()?;
        if let Some(index) = self.named(name)
            && let Some(qualified) = of_source(index, rest)
        {
            return Some(qualified);
        }

        // Otherwise it is a column. The left side of USING has precedence.
        let merged = self
            .merges(name)
            .map(|(left, _)| left)
            .filter(|left| *left >= first);
        let mut sources = merged.chain(first..self.tables.len()).chain(0..first);
        sources.find_map(|index| of_source(index, names))
    }

    /// Replaces a reference to an alias with its expression. Returns false if it is no alias.
    fn substitute_alias(&self, tree: &mut Json) -> bool {
        let [Json::String(name)] = items(tree, "column_names") else {
            return false;
        };
        let Some(aliased) = self.aliases.get(&name.to_ascii_lowercase()) else {
            return false;
        };
        let alias = tree["alias"].take();
        *tree = aliased.clone();
        tree["alias"] = alias;
        true
    }

    pub(crate) fn has_aggregate(&self, tree: &Json) -> bool {
        calls(tree).any(|call| self.functions.is_aggregate(text(call, "function_name")))
    }
}

fn names_of(column: &Json) -> Vec<String> {
    items(column, "column_names")
        .iter()
        .filter_map(Json::as_str)
        .map(str::to_string)
        .collect()
}
