use std::collections::BTreeSet;

use serde_json::Value as Json;

use super::*;
use crate::field::Field;

const SCHEMA: &str = include_str!("../../../../docs/config.schema.json");

fn error(text: &str) -> String {
    Document::open(text)
        .unwrap()
        .read()
        .unwrap_err()
        .to_string()
}

#[test]
fn errors_name_line_key_and_what_would_be_right() {
    let tables = "[tables.orders]\ntarget = 'facts'\n";
    for (text, expected) in [
        (
            format!("{tables}colums = ['a']"),
            "config, line 3, tables.orders.colums: unknown field `colums`, expected one of `target`, `schema`, `columns`",
        ),
        (
            "\n\n[ingestion]\nmode = 'streamin'".to_string(),
            "config, line 4, ingestion.mode: unknown variant `streamin`, expected `micro_batch` or `streaming`",
        ),
        (
            "[duckdb]\nthreads = 'many'".to_string(),
            "config, line 2, duckdb.threads: invalid type: string \"many\", expected u32",
        ),
        (
            "[ingestion]\nbatch_size = -1".to_string(),
            "config, line 2, ingestion.batch_size: invalid value: integer `-1`, expected u32",
        ),
        ("[tables.orders]\nfilter = ".to_string(), "config, line 2"),
    ] {
        let found = error(&text);
        assert!(found.starts_with(expected), "{found}");
    }
    let document = Document::open(tables).unwrap();
    let message = document
        .error_at("tables.Orders.computed.day", "no such column")
        .to_string();
    assert_eq!(
        message,
        "config, line 1, tables.Orders.computed.day: no such column"
    );
}

#[test]
fn a_configuration_is_written_as_it_was_read() {
    let text = "[mirror]\nlake = \"${LAKE:-lake}\"\n\n[duckdb]\nthreads = 4\n\n[tables.orders]\nfilter = \"id > 5\"\n\n\
                [tables.orders.computed]\nz = \"1\"\na = \"2\"\n";
    let config = Document::open(text).unwrap().read().unwrap();
    assert_eq!(config.to_text(), text);
    assert_eq!(Config::default().to_text(), "");
    assert_eq!(
        config.parameters().unwrap(),
        [("lake", Field::text("lake"))]
    );
}

#[test]
fn the_documented_configuration_is_read() {
    let page = include_str!("../../../../docs/guides/mappings.md");
    let example = page
        .split("```toml\n")
        .nth(1)
        .and_then(|rest| rest.split("```").next())
        .unwrap();
    let config = Document::open(example).unwrap().read().unwrap();
    assert_eq!(
        (
            config.tables.iter().count(),
            config.parameters().unwrap().len()
        ),
        (1, 4)
    );
}

/// Returns the keys of a section, as the parser lists them in its error for an unknown key.
fn known(section: &str) -> BTreeSet<String> {
    let message = error(&format!("{section}\nno_such_key = 1"));
    let (_, expected) = message
        .split_once("expected")
        .unwrap_or_else(|| panic!("{section}: {message}"));
    expected
        .split('`')
        .skip(1)
        .step_by(2)
        .map(str::to_string)
        .collect()
}

#[test]
fn the_published_schema_has_the_keys_that_the_parser_knows() {
    let schema: Json = serde_json::from_str(SCHEMA).unwrap();
    let names = |object: &Json| -> BTreeSet<String> {
        object["properties"]
            .as_object()
            .unwrap()
            .keys()
            .cloned()
            .collect()
    };
    assert_eq!(names(&schema), known(""));
    for (section, object) in schema["properties"].as_object().unwrap() {
        assert_eq!(schema["additionalProperties"], false);
        // For `tables` and `views`, the schema describes a single entry.
        let (header, object) = match object["additionalProperties"].is_object() {
            true => (format!("[{section}.x]"), &object["additionalProperties"]),
            false => (format!("[{section}]"), object),
        };
        assert_eq!(object["additionalProperties"], false, "{section}");
        assert_eq!(names(object), known(&header), "{section}");
        for (key, value) in object["properties"].as_object().unwrap() {
            for example in value["examples"]
                .as_array()
                .unwrap_or_else(|| panic!("{section}.{key} has no examples"))
            {
                let example = toml::Value::try_from(example).unwrap();
                let text = format!("{header}\n{key} = {example}");
                assert!(
                    Document::open(&text).unwrap().read().is_ok(),
                    "{text}: {}",
                    error(&text)
                );
            }
        }
    }
}

#[test]
fn a_stored_mapping_keeps_the_order_of_its_columns() {
    let stored = r#"{"t":{"exclude_columns":["a"],"filter":"b","history_table":"h","computed":{"z":"1","a":"2"}}}"#;
    let mappings: crate::schema::Mappings = serde_json::from_str(stored).unwrap();
    assert_eq!(serde_json::to_string(&mappings).unwrap(), stored);
}
