//! Reads and edits the JSON syntax trees of DuckDB's parser.
//!
//! Trees differ between DuckDB 1.5 and 2.0, so they are never stored. Of the parts used here, only
//! function arguments and qualified names differ.

use serde_json::{Value as Json, json};

use super::error::PlanResult;

/// Returns a string field, or an empty string.
pub(crate) fn text<'t>(node: &'t Json, field: &str) -> &'t str {
    node.get(field).and_then(Json::as_str).unwrap_or_default()
}

/// Returns an array field, or an empty slice.
pub(crate) fn items<'t>(node: &'t Json, field: &str) -> &'t [Json] {
    node.get(field)
        .and_then(Json::as_array)
        .map_or(&[], Vec::as_slice)
}

/// Returns the items of an array, or the values of an object.
pub(crate) fn children(tree: &Json) -> impl Iterator<Item = &Json> {
    tree.as_array().into_iter().flatten().chain(
        tree.as_object()
            .into_iter()
            .flat_map(|fields| fields.values()),
    )
}

/// Like [`children`], for editing them.
pub(crate) fn children_mut(tree: &mut Json) -> Box<dyn Iterator<Item = &mut Json> + '_> {
    match tree {
        Json::Object(fields) => Box::new(fields.values_mut()),
        other => Box::new(other.as_array_mut().into_iter().flatten()),
    }
}

/// Returns the arguments of a function call.
pub(crate) fn arguments(node: &Json) -> Vec<&Json> {
    // DuckDB 1.5 lists them as `children`, and 2.0 as `arguments`, each with a name.
    match node.get("children").and_then(Json::as_array) {
        Some(children) => children.iter().collect(),
        None => items(node, "arguments")
            .iter()
            .filter_map(|argument| argument.get("expression"))
            .collect(),
    }
}

pub(crate) fn argument_mut(call: &mut Json, index: usize) -> Option<&mut Json> {
    if call.get("children").is_some() {
        call.get_mut("children")?.get_mut(index)
    } else {
        call.get_mut("arguments")?
            .get_mut(index)?
            .get_mut("expression")
    }
}

/// Rewrites each `x.abs()` as `abs(x)`. The parser takes `x` for a schema.
pub(crate) fn rewrite_method_calls(tree: &mut Json) {
    if text(tree, "class") == "FUNCTION" {
        rewrite_method_call(tree);
    }
    for child in children_mut(tree) {
        rewrite_method_calls(child);
    }
}

fn rewrite_method_call(call: &mut Json) {
    let names: Vec<&str> = [text(call, "catalog"), text(call, "schema")]
        .into_iter()
        .filter(|name| !name.is_empty())
        .collect();
    let is_function_schema = |name: &&str| {
        ["system", "main", "pg_catalog"]
            .iter()
            .any(|schema| schema.eq_ignore_ascii_case(name))
    };
    // Without a qualifier, or with a schema of functions, this is an ordinary call.
    if names.iter().all(is_function_schema) {
        return;
    }
    let mut value = column(&names);
    value["query_location"] = call["query_location"].clone();
    call["catalog"] = Json::from("");
    call["schema"] = Json::from("");
    if let Some(Json::Array(children)) = call.get_mut("children") {
        children.insert(0, value);
    } else if let Some(Json::Array(arguments)) = call.get_mut("arguments") {
        arguments.insert(0, json!({"name": "", "expression": value}));
        call["qualified_name"] = json!({"path": [call["function_name"]]});
    }
}

/// Returns the operands of a set operation. DuckDB 1.5 has two, and 2.0 a list.
pub(crate) fn operands(node: &Json) -> impl Iterator<Item = &Json> {
    [&node["left"], &node["right"]]
        .into_iter()
        .filter(|side| !side.is_null())
        .chain(items(node, "children"))
}

/// Returns true for a call such as `struct_pack(a)`, which names a field after a column.
pub(crate) fn has_unnamed_field(call: &Json) -> bool {
    let is_unnamed =
        |field: &&Json| text(field, "class") == "COLUMN_REF" && text(field, "alias").is_empty();
    [
        "struct_pack",
        "struct_insert",
        "struct_update",
        "union_value",
    ]
    .contains(&text(call, "function_name"))
        && arguments(call).iter().any(is_unnamed)
}

/// Returns the aliases of all expressions in a tree.
pub(crate) fn aliases(tree: &Json) -> Vec<&str> {
    children(tree)
        .flat_map(aliases)
        .chain(tree.get("alias").and_then(Json::as_str))
        .collect()
}

/// Builds a column reference.
pub(crate) fn column(names: &[&str]) -> Json {
    json!({"class": "COLUMN_REF", "type": "COLUMN_REF", "alias": "", "query_location": 0, "column_names": names})
}

/// Returns the first part of a qualified column reference.
pub(crate) fn qualifier(column: &Json) -> Option<&str> {
    let [first, _, ..] = items(column, "column_names") else {
        return None;
    };
    first.as_str()
}

/// Returns the column references in a tree.
pub(crate) fn columns(tree: &Json) -> Vec<&Json> {
    if text(tree, "class") == "COLUMN_REF" {
        vec![tree]
    } else {
        children(tree).flat_map(columns).collect()
    }
}

/// Removes source offsets and the top-level alias, so that equal expressions compare equal.
pub(crate) fn normalized(node: &Json) -> Json {
    let mut normalized = node.clone();
    if let Some(fields) = normalized.as_object_mut() {
        fields.insert("alias".to_string(), Json::from(""));
    }
    remove_offsets(&mut normalized);
    normalized
}

fn remove_offsets(node: &mut Json) {
    if let Json::Object(fields) = node {
        fields.retain(|name, _| !name.starts_with("query_location"));
    }
    for child in children_mut(node) {
        remove_offsets(child);
    }
}

/// Maps a table's qualifier, name and node to its new name. `None` keeps the table.
pub(crate) type Renaming<'r> = &'r mut dyn FnMut(&str, &str, &Json) -> PlanResult<Option<String>>;

/// Renames the tables that a query reads. The old name becomes the default alias.
pub(crate) fn rename_tables(node: &mut Json, new_name: Renaming<'_>) -> PlanResult<()> {
    if text(node, "type") != "BASE_TABLE" {
        for child in children_mut(node) {
            rename_tables(child, new_name)?;
        }
        return Ok(());
    }
    let prefix = [text(node, "catalog_name"), text(node, "schema_name")].join(".");
    let name = text(node, "table_name").to_string();
    let Some(to) = new_name(prefix.trim_matches('.'), &name, node)? else {
        return Ok(());
    };
    if text(node, "alias").is_empty() {
        node["alias"] = Json::from(name);
    }
    node["catalog_name"] = Json::from("");
    node["schema_name"] = Json::from("");
    node["table_name"] = Json::from(to.as_str());
    if let Some(qualified) = node.get_mut("qualified_name") {
        *qualified = json!({"path": [to]});
    }
    Ok(())
}

/// Returns true if a tree has a COLLATE anywhere.
pub(crate) fn has_collation(tree: &Json) -> bool {
    has_node(tree, "class", "COLLATE")
}

pub(crate) fn has_table_function(tree: &Json) -> bool {
    has_node(tree, "type", "TABLE_FUNCTION")
}

fn has_node(tree: &Json, field: &str, value: &str) -> bool {
    text(tree, field) == value || children(tree).any(|child| has_node(child, field, value))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn equal_expressions_compare_equal_wherever_they_stand() {
        let index = |index: u64, alias: &str| {
            json!({"class": "FUNCTION", "alias": alias, "query_location": index,
                   "children": [{"alias": "inner", "query_location": index + 5, "query_location_length": 2}]})
        };
        assert_eq!(normalized(&index(1, "a")), normalized(&index(9, "b")));
        assert_eq!(normalized(&index(1, "a"))["children"][0]["alias"], "inner");
    }
}
