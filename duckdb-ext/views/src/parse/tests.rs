//! Tests the types and the walks of syntax trees on real trees of DuckDB 1.5 and 2.0.
//!
//! `fixtures/trees_*.json` map queries to the statements that `json_serialize_sql` returns.

use std::collections::BTreeMap;

use serde_json::{Value as Json, json};

use super::references::tables_in;
use super::syntax::{Expression, QueryKind, SelectNode, Statement, to_json};
use super::tree::{aliases, normalized, rename_tables, rewrite_method_calls};
use super::walk::{Node, NodeMut, Tree};

const VERSIONS: [&str; 2] = [
    include_str!("../../fixtures/trees_1_5.json"),
    include_str!("../../fixtures/trees_2_0.json"),
];

fn trees(version: &str) -> BTreeMap<String, Json> {
    serde_json::from_str(version).unwrap()
}

fn all_trees() -> impl Iterator<Item = (String, Json)> {
    VERSIONS.into_iter().flat_map(trees)
}

/// Returns the tree of the query that begins with `start`.
fn tree(version: &str, start: &str) -> Json {
    let mut trees = trees(version).into_iter();
    trees.find(|(query, _)| query.starts_with(start)).unwrap().1
}

fn statement(version: &str, start: &str) -> Statement {
    Statement::from_json(tree(version, start)).unwrap()
}

fn select(statement: &Statement) -> &SelectNode {
    let QueryKind::Select(select) = &statement.node.kind else {
        panic!("{statement:?}")
    };
    select
}

/// Lists the nodes of a tree without using its types, each before those within it.
fn json_nodes(json: &Json) -> Vec<&Json> {
    let is_node = ["class", "cte_map", "sample", "extension_info"]
        .iter()
        .any(|field| json.get(field).is_some());
    let items = json.as_array().into_iter().flatten();
    let fields = json.as_object().into_iter().flat_map(|map| map.values());
    let within = items.chain(fields).flat_map(json_nodes);
    is_node.then_some(json).into_iter().chain(within).collect()
}

/// Checks that a tree is printed as it was read, and that both walks visit its nodes in order.
fn check_tree(query: &str, json: &Json) {
    let mut statement = Statement::from_json(json.clone()).expect(query);
    // Compare the texts, which also distinguish 1 from 1.0.
    assert_eq!(to_json(&statement).to_string(), json.to_string(), "{query}");

    let read = statement.nodes().into_iter().map(|node| match node {
        Node::Expression(expression) => to_json(expression),
        Node::Table(table) => to_json(table),
        Node::Query(query) => to_json(query),
        Node::Type(info) => to_json(info),
    });
    let read: Vec<Json> = read.collect();
    assert_eq!(read.iter().collect::<Vec<_>>(), json_nodes(json), "{query}");

    let mut edited = Vec::new();
    statement.edit_nodes(&mut |node| {
        edited.push(match node {
            NodeMut::Expression(expression) => to_json(expression),
            NodeMut::Table(table) => to_json(table),
            NodeMut::Query(query) => to_json(query),
            NodeMut::Type(info) => to_json(info),
        });
    });
    assert_eq!(edited, read, "{query}");
}

#[test]
fn real_trees_are_printed_as_they_were_read_and_walked_completely() {
    for (query, json) in all_trees() {
        check_tree(&query, &json);
    }
}

#[test]
fn numbers_keep_their_exact_values() {
    let printed = to_json(&statement(VERSIONS[0], "SELECT 1e-1")).to_string();
    for number in [
        ":9223372036854775807",
        r#""lower":18446744073709551615"#,
        ":1.7976931348623157e",
        ":0.30000000000000004",
        r#""lower":4807115922877859019"#,
    ] {
        assert!(printed.contains(number), "{number} in {printed}");
    }
}

#[test]
fn unknown_fields_survive_in_every_object() {
    fn add_field(json: &mut Json, value: &Json) {
        if let Some(items) = json.as_array_mut() {
            items.iter_mut().for_each(|item| add_field(item, value));
        } else if let Some(fields) = json.as_object_mut() {
            fields
                .values_mut()
                .for_each(|field| add_field(field, value));
            fields.insert("future".to_string(), value.clone());
        }
    }
    for (query, mut json) in all_trees() {
        add_field(&mut json, &json!([{"a": null}, 1.0, -1, u64::MAX]));
        check_tree(&query, &json);
    }
}

#[test]
fn walks_reach_the_nodes_within_unknown_kinds() {
    for version in VERSIONS {
        let mut json = tree(version, "SELECT t.x.abs()");
        let within = json!([{"within": tree(version, "SELECT CASE")}]);
        let node = &mut json["node"];
        node["select_list"][0] = json!({"class": "NEW", "type": "NEW", "alias": "", "a": within});
        node["from_table"] = json!({"type": "NEW", "alias": "", "sample": null, "a": within});
        node["modifiers"] = json!([{"type": "NEW", "a": within}]);
        check_tree("unknown kinds", &json);
        json["node"]["type"] = json!("NEW");
        check_tree("an unknown kind of query", &json);

        let tables = tables_in(&Statement::from_json(json).unwrap());
        let names: Vec<&str> = tables.iter().map(|table| table.table.as_str()).collect();
        assert_eq!(names, ["t", "u"].repeat(3));
    }
}

#[test]
fn known_kind_with_other_fields_is_an_error() {
    for version in VERSIONS {
        let mut json = tree(version, "SELECT t.x.abs()");
        json["node"]["select_list"][0]["class"] = json!("SUBQUERY");
        assert!(Statement::from_json(json).is_err());
    }
}

#[test]
fn method_calls_and_tables_are_rewritten_as_the_parser_would_write_them() {
    let without_locations = |mut statement: Statement| {
        statement.edit_nodes(&mut |node| match node {
            NodeMut::Expression(expression) => **expression = normalized(expression),
            NodeMut::Table(table) => table.location = Default::default(),
            NodeMut::Query(_) | NodeMut::Type(_) => {}
        });
        statement
    };
    for version in VERSIONS {
        let mut rewritten = statement(version, "SELECT t.x.abs()");
        rewrite_method_calls(&mut rewritten);
        rename_tables(
            NodeMut::Query(&mut rewritten.node),
            &mut |prefix, name, _| {
                assert_eq!((prefix, name), ("s", "t"));
                Ok(Some("other".to_string()))
            },
        )
        .unwrap();
        let expected = statement(version, "SELECT abs(t.x)");
        assert_eq!(select(&expected).group_expressions[0].ordinal(), Some(1));
        assert_eq!(without_locations(rewritten), without_locations(expected));
    }
}

#[test]
fn equal_expressions_compare_equal_wherever_they_stand() {
    for version in VERSIONS {
        let statement = statement(version, "SELECT {'inner'");
        let items = &select(&statement).select_list;
        let items: Vec<Expression> = items.iter().map(normalized).collect();
        assert_eq!(items[0], items[1]);
        assert_ne!(items[0], items[2]);
        assert_eq!(items[0].subexpressions()[0].alias, "inner");
    }
}

#[test]
fn pivoted_values_have_aliases() {
    for version in VERSIONS {
        let statement = statement(version, "FROM t PIVOT");
        let mut aliases = aliases(&statement);
        aliases.retain(|alias| !alias.is_empty());
        // DuckDB 2.0 also gives the alias to the expression of the value.
        aliases.dedup();
        assert_eq!(aliases, ["p", "one"]);
    }
}

#[test]
fn deepest_tree_that_can_be_read_fits_on_the_stack() {
    let mut json = tree(VERSIONS[0], "SELECT t.x.abs()");
    let item = &mut json["node"]["select_list"][0];
    // serde_json reads at most 128 levels.
    for _ in 0..120 {
        *item =
            json!({"class": "CAST", "type": "OPERATOR_CAST", "alias": "", "child": item.take()});
    }
    let statement = Statement::from_json(json.clone()).unwrap();
    assert_eq!(to_json(&statement), json);
}
