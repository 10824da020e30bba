//! Searches and rewrites [syntax trees](super::syntax).

use maniac_model::sql::Name;

use super::error::PlanResult;
use super::syntax::{Expression, ExpressionKind, FunctionCall, Lambda, Location, TableKind};
use super::walk::{Node, NodeMut, Tree};

/// Rewrites each `x.abs()` as `abs(x)`. The parser takes `x` for a schema.
pub(crate) fn rewrite_method_calls(tree: &mut impl Tree) {
    tree.edit_nodes(&mut |node| {
        if let NodeMut::Expression(expression) = node
            && let ExpressionKind::Function(call) = &mut expression.kind
        {
            rewrite_method_call(call, expression.location);
        }
    });
}

fn rewrite_method_call(call: &mut FunctionCall, location: Location) {
    let names: Vec<&str> = [call.catalog.as_str(), call.schema.as_str()]
        .into_iter()
        .filter(|name| !name.is_empty())
        .collect();
    let is_function_schema = |name: &&str| {
        let name = Name::from(name);
        name == "system" || name == "main" || name == "pg_catalog"
    };
    // Without a qualifier, or with a schema of functions, this is an ordinary call.
    if names.iter().all(is_function_schema) {
        return;
    }
    let mut value = Expression::column(&names);
    value.location.offset = location.offset;
    call.replace_qualifiers(value);
}

/// Returns true for a call such as `struct_pack(a)`, which names a field after a column.
pub(crate) fn has_unnamed_field(expression: &Expression) -> bool {
    const NAMING_FUNCTIONS: [&str; 4] = [
        "struct_pack",
        "struct_insert",
        "struct_update",
        "union_value",
    ];
    let Some(call) = expression.as_call() else {
        return false;
    };
    let is_unnamed = |field: &&Expression| field.is_column() && field.alias.is_empty();
    NAMING_FUNCTIONS.contains(&call.function_name.as_str())
        && call.arguments().iter().any(is_unnamed)
}

/// Returns the aliases of all expressions, FROM items and pivoted values in a tree.
pub(crate) fn aliases(tree: &impl Tree) -> Vec<&str> {
    let mut aliases = Vec::new();
    for node in tree.nodes() {
        match node {
            Node::Expression(expression) => aliases.push(expression.alias.as_str()),
            Node::Table(table) => {
                aliases.push(table.alias.as_str());
                if let TableKind::Pivot(pivot) = &table.kind {
                    let entries = pivot.pivots.iter().flat_map(|column| &column.entries);
                    aliases.extend(entries.map(|entry| entry.alias.as_str()));
                }
            }
            Node::Query(_) | Node::Type(_) => {}
        }
    }
    aliases
}

/// Returns the column references in a tree.
pub(crate) fn columns(tree: &impl Tree) -> Vec<&Expression> {
    tree.expressions()
        .filter(|expression| expression.is_column())
        .collect()
}

/// Returns the function calls in a tree.
pub(crate) fn calls(tree: &impl Tree) -> impl Iterator<Item = &FunctionCall> {
    tree.expressions().filter_map(Expression::as_call)
}

/// Returns the names on the left side of a lambda.
pub(crate) fn lambda_parameters(lambda: &Lambda) -> Vec<Name> {
    let names = columns(&lambda.lhs)
        .into_iter()
        .flat_map(Expression::column_names);
    names.map(Name::from).collect()
}

/// Returns the *normalized* form of an expression, which has no locations and no top-level alias,
/// so that equal expressions compare equal.
pub(crate) fn normalized(expression: &Expression) -> Expression {
    let mut normalized = expression.clone();
    normalized.alias.clear();
    normalized.edit_nodes(&mut |node| match node {
        NodeMut::Expression(expression) => expression.location = Location::default(),
        NodeMut::Table(table) => table.location = Location::default(),
        NodeMut::Query(_) | NodeMut::Type(_) => {}
    });
    normalized
}

/// Maps a table's qualifier, name and location to its new name, if it gets one.
pub(crate) type Renaming<'r> =
    &'r mut dyn FnMut(&str, &str, Location) -> PlanResult<Option<String>>;

/// Renames the tables that a query reads. The old name becomes the default alias.
pub(crate) fn rename_tables(node: NodeMut<'_>, new_name: Renaming<'_>) -> PlanResult<()> {
    let node = match node {
        NodeMut::Table(item) => {
            if let TableKind::Named(table) = &mut item.kind {
                let prefix = format!("{}.{}", table.catalog_name, table.schema_name);
                let prefix = prefix.trim_matches('.');
                if let Some(name) = new_name(prefix, &table.table_name, item.location)? {
                    if item.alias.is_empty() {
                        item.alias = table.table_name.clone();
                    }
                    table.rename(&name);
                }
                return Ok(());
            }
            NodeMut::Table(item)
        }
        other => other,
    };
    for child in node.children() {
        rename_tables(child, new_name)?;
    }
    Ok(())
}

/// Returns true if a tree has a COLLATE anywhere.
pub(crate) fn has_collation(tree: &impl Tree) -> bool {
    tree.expressions()
        .any(|expression| matches!(expression.kind, ExpressionKind::Collate(_)))
}

pub(crate) fn has_table_function(tree: &impl Tree) -> bool {
    tree.nodes().into_iter().any(
        |node| matches!(node, Node::Table(table) if matches!(table.kind, TableKind::Function(_))),
    )
}
