//! Resolves the column names and aliases in a SELECT that may be a single step.

use std::collections::HashMap;

use maniac_model::sql::Name;

use super::error::{PlanError, PlanResult};
use super::from_item::{FromItem, Relation};
use super::functions::Functions;
use super::syntax::{Expression, ExpressionKind, Operation};
use super::tree::{calls, columns, lambda_parameters, normalized};

/// The tables and aliases that are visible in one SELECT.
pub(crate) struct Scope<'f> {
    functions: &'f Functions,
    pub sources: Vec<FromItem>,
    /// The relation of each source. Plans omit these, so that adding a column changes no plan.
    pub tables: Vec<Relation>,
    pub merged: Vec<UsingColumn>,
    /// The expressions of the select list, by alias.
    aliases: HashMap<Name, Expression>,
}

/// A column that USING merges, with the indexes of the sources on both sides.
pub(crate) struct UsingColumn {
    pub name: Name,
    pub left: usize,
    pub right: usize,
}

/// The context in which a name is resolved.
#[derive(Clone, Default)]
struct Context<'p> {
    /// In an ON clause, the first source of the join. Earlier sources are searched last.
    first: usize,
    /// The parameters of the enclosing lambdas.
    parameters: Vec<Name>,
    /// Set in a HAVING clause, outside its aggregates.
    groups: Option<&'p Groups>,
}

/// The GROUP BY clause of a SELECT.
pub(crate) struct Groups {
    /// The normalized trees of the group keys.
    pub keys: Vec<Expression>,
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
    pub(crate) fn name(&mut self, tree: &Expression) {
        let alias = Name::from(&tree.alias);
        if !alias.is_empty() {
            self.aliases.insert(alias, tree.clone());
        }
    }

    /// Returns the sources of the columns in an expression that `check` has qualified.
    pub(crate) fn sources_of(&self, tree: &Expression) -> Vec<usize> {
        columns(tree)
            .into_iter()
            .filter_map(|column| self.named(column.qualifier()?))
            .collect()
    }

    /// Returns the source that an expression reads, if it reads exactly one.
    pub(crate) fn only_source(&self, tree: &Expression) -> Option<usize> {
        let sources = self.sources_of(tree);
        let first = *sources.first()?;
        sources
            .iter()
            .all(|source| *source == first)
            .then_some(first)
    }

    /// Returns true if equalities in `conditions` and USING connect all sources. Otherwise a
    /// changed row is joined with all rows of another source.
    pub(crate) fn is_connected(&self, conditions: &[&Expression]) -> bool {
        let using = self.merged.iter().map(|column| (column.left, column.right));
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
    fn equated_sources(&self, condition: &Expression) -> Vec<(usize, usize)> {
        match &condition.kind {
            ExpressionKind::Conjunction(conjunction) => {
                let parts = conjunction
                    .children
                    .iter()
                    .map(|part| self.equated_sources(part));
                if condition.operation == Operation::And {
                    return parts.flatten().collect();
                }
                parts
                    .reduce(|all, part| {
                        all.into_iter().filter(|pair| part.contains(pair)).collect()
                    })
                    .unwrap_or_default()
            }
            ExpressionKind::Comparison(sides) if condition.operation.is_equality() => {
                let left = self.sources_of(&sides.left);
                let right = self.sources_of(&sides.right);
                left.iter()
                    .flat_map(|a| right.iter().map(move |b| (*a.min(b), *a.max(b))))
                    .collect()
            }
            _ => Vec::new(),
        }
    }

    /// Returns the index of the source with this alias.
    fn named(&self, alias: &str) -> Option<usize> {
        self.sources.iter().position(|source| source.alias == alias)
    }

    /// Returns the pairs of sources that are joined with USING on this column.
    fn merges(&self, name: &str) -> impl Iterator<Item = (usize, usize)> {
        self.merged
            .iter()
            .filter(move |column| column.name == name)
            .map(|column| (column.left, column.right))
    }

    /// Expands `*` in a select item into columns.
    pub(crate) fn expand(&self, tree: &Expression) -> PlanResult<Vec<Expression>> {
        let ExpressionKind::Star(star) = &tree.kind else {
            return Ok(vec![tree.clone()]);
        };
        // `COLUMNS(...)`, and a star with modifiers, are left to the decomposition.
        if !star.is_simple() || !star.exclude_list.is_empty() || !star.replace_list.is_empty() {
            return Err(PlanError::needs_steps());
        }

        let table = &star.relation_name;
        let mut expanded = Vec::new();
        for (index, source) in self.sources.iter().enumerate() {
            if !table.is_empty() && source.alias != *table {
                continue;
            }
            for name in &self.tables[index].columns {
                // A bare `*` lists a USING column only once, for the left side.
                let is_merged =
                    table.is_empty() && self.merges(name).any(|(_, right)| right == index);
                if !is_merged {
                    expanded.push(Expression::column(&[&source.alias, name]));
                }
            }
        }
        Ok(expanded)
    }

    /// Rejects constructs that are not incremental, and qualifies all column references.
    pub(crate) fn check(&self, tree: &mut Expression) -> PlanResult<()> {
        self.check_part(tree, &Context::default())
    }

    /// Like `check`, for the condition of a join whose first source is `first`.
    pub(crate) fn check_on(&self, tree: &mut Expression, first: usize) -> PlanResult<()> {
        let context = Context {
            first,
            ..Context::default()
        };
        self.check_part(tree, &context)
    }

    /// Like `check`, for a HAVING clause.
    pub(crate) fn check_having(&self, tree: &mut Expression, groups: &Groups) -> PlanResult<()> {
        let context = Context {
            groups: Some(groups),
            ..Context::default()
        };
        self.check_part(tree, &context)
    }

    fn check_part(&self, tree: &mut Expression, context: &Context<'_>) -> PlanResult<()> {
        match &tree.kind {
            ExpressionKind::Window(_)
            | ExpressionKind::Subquery(_)
            | ExpressionKind::Star(_)
            | ExpressionKind::Position(_) => Err(PlanError::needs_steps()),
            ExpressionKind::Parameter(_) => Err(PlanError::invalid(
                "a view has no parameters",
                tree.location,
            )),
            ExpressionKind::Operator(_) if tree.operation == Operation::Grouping => {
                Err(PlanError::needs_steps())
            }
            ExpressionKind::Column(_) => self.resolve(tree, context),
            ExpressionKind::Function(call) => {
                let mut context = context.clone();
                if self.functions.is_aggregate(&call.function_name) {
                    // The arguments of an aggregate read the input rows, and not the groups.
                    context.groups = None;
                }
                self.check_call(tree, context)
            }
            _ => self.check_all(tree.subexpressions_mut(), context),
        }
    }

    fn check_all(&self, trees: Vec<&mut Expression>, context: &Context<'_>) -> PlanResult<()> {
        for tree in trees {
            self.check_part(tree, context)?;
        }
        Ok(())
    }

    /// Checks the arguments and the clauses of a function call.
    fn check_call(&self, call: &mut Expression, mut context: Context<'_>) -> PlanResult<()> {
        // Set the lambda aside while the other arguments are checked, because only it sees its
        // parameters.
        let position = self.functions.lambda_argument(call).and_then(|lambda| {
            let parts = call.subexpressions();
            parts.iter().position(|part| std::ptr::eq(*part, lambda))
        });
        let mut parts = call.subexpressions_mut();
        let lambda = position.map(|position| &mut parts.remove(position).kind);
        self.check_all(parts, &context)?;
        let Some(ExpressionKind::Lambda(lambda)) = lambda else {
            return Ok(());
        };

        context.parameters.extend(lambda_parameters(lambda));
        self.check_part(&mut lambda.expr, &context)?;

        // A parameter must not shadow a table alias that now qualifies a column. Leave such a query
        // to the decomposition.
        let read = self.sources_of(&lambda.expr);
        if context
            .parameters
            .iter()
            .any(|name| self.named(name).is_some_and(|index| read.contains(&index)))
        {
            return Err(PlanError::needs_steps());
        }
        Ok(())
    }

    /// Resolves a name as a lambda parameter, a column or an alias, in that order. In HAVING, an
    /// alias precedes a column unless GROUP BY names the column.
    fn resolve(&self, tree: &mut Expression, context: &Context<'_>) -> PlanResult<()> {
        let names = tree.column_names();
        let Some(first_name) = names.first() else {
            return Ok(());
        };
        if context.parameters.iter().any(|name| name == first_name) {
            return Ok(());
        }

        let Some(qualified) = self.qualified(names, context.first) else {
            let reason = format!("there is no column {}", names.join("."));
            if self.substitute_alias(tree) {
                return Ok(());
            }
            return Err(PlanError::not_incremental(reason, tree.location));
        };
        let mut resolved = tree.clone();
        if let ExpressionKind::Column(column) = &mut resolved.kind {
            column.column_names = qualified;
        }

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
                .find(|column| *column == name)?;
            let parts = [&self.sources[index].alias, column].map(Name::to_string);
            Some([&parts[..], fields].concat())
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
    fn substitute_alias(&self, tree: &mut Expression) -> bool {
        let [name] = tree.column_names() else {
            return false;
        };
        let Some(aliased) = self.aliases.get(&Name::from(name)) else {
            return false;
        };
        tree.replace(aliased.clone());
        true
    }

    pub(crate) fn has_aggregate(&self, tree: &Expression) -> bool {
        calls(tree).any(|call| self.functions.is_aggregate(&call.function_name))
    }
}
