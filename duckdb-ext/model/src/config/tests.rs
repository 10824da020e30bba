use std::collections::BTreeSet;

use serde_json::{Value as Json, json};

use super::*;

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
            "config, line 4, ingestion.mode: unknown value `streamin`, expected `micro_batch` or `streaming`",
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

fn config(text: &str) -> Config {
    Document::open(text).unwrap().read().unwrap()
}

fn options(text: &str) -> Options {
    config(text).options
}

#[test]
fn a_configuration_is_written_with_its_variables_expanded() {
    let written = "[mirror]\nlake = \"${NO_SUCH_LAKE:-lake}\"\n\n[duckdb]\nthreads = \"${NO_SUCH_THREADS:-4}\"\n\n\
                   [tables.orders]\nfilter = \"id > 5\"\n\n[tables.orders.computed]\nz = \"1\"\na = \"2\"\n";
    let expected = written
        .replace("${NO_SUCH_LAKE:-lake}", "lake")
        .replace("\"${NO_SUCH_THREADS:-4}\"", "4");

    assert_eq!(config(written).to_text(), expected);
    assert_eq!(Config::default().to_text(), "");
}

#[test]
fn a_stored_configuration_expands_no_variable() {
    let stored = Document::stored("[tiers]\ncold_path = 's3://bucket/${PATH}'")
        .read()
        .unwrap();

    assert_eq!(
        stored.options.tiers.cold_path.unwrap(),
        "s3://bucket/${PATH}"
    );
}

#[test]
fn the_documented_configuration_is_valid() {
    let page = include_str!("../../../../docs/guides/mappings.md");
    let after_fence = page.split("```toml\n").nth(1).unwrap();
    let example = config(after_fence.split("```").next().unwrap());

    assert_eq!(example.options.validate(Scope::Mirror), Ok(()));
    assert_eq!(example.options.keys().len(), 6);
    assert_eq!(example.tables.iter().count(), 1);
}

#[test]
fn a_call_is_completed_with_the_stored_options_that_apply_to_it() {
    let in_lake = "mirror.lake = 'lake'\nmaintenance.thin_after = '1 hour'";
    let tiered =
        "mirror = { lake = 'lake', database = 'olap' }\ntiers = { tiered = true, flush_rows = 7 }";
    let streaming = "ingestion = { mode = 'streaming', batch_size = 7 }";
    for (stored, given, reset, expected) in [
        (in_lake, "", "", in_lake),
        (in_lake, "", "mirror.lake", ""),
        (
            in_lake,
            "mirror.database = 'olap'",
            "",
            "mirror.database = 'olap'",
        ),
        (
            "mirror.database = 'olap'",
            "mirror.lake = 'lake'",
            "",
            "mirror.lake = 'lake'",
        ),
        (tiered, "mirror.lake = 'lake'", "", tiered),
        (
            tiered,
            "tiers.tiered = false",
            "",
            "mirror.lake = 'lake'\ntiers.tiered = false",
        ),
        (tiered, "", "tiers.tiered", "mirror.lake = 'lake'"),
        (
            streaming,
            "",
            "ingestion.batch_size",
            "ingestion.mode = 'streaming'",
        ),
        (
            streaming,
            "ingestion.batch_interval = '1s'",
            "",
            "ingestion = { batch_interval = '1s', batch_size = 7 }",
        ),
    ] {
        let resumed = options(given).resuming(&options(stored), &[reset.to_owned()]);

        assert_eq!(
            resumed,
            options(expected),
            "{stored:?} with {given:?} and {reset:?} reset"
        );
    }
}

#[test]
fn options_with_the_same_effect_do_not_differ() {
    let spelled =
        options("ingestion = { batch_size = 1000, batch_interval = '60s' }\ntiers.tiered = false");
    let other = options("ingestion.batch_size = 7");

    assert_eq!(
        options("ingestion.batch_interval = '1 minute'").differences(&spelled),
        []
    );
    assert_eq!(
        Vec::from_iter(
            spelled
                .differences(&other)
                .iter()
                .map(Difference::to_string)
        ),
        [
            "batch_interval is \"1 minute\", not the default",
            "batch_size is 1000, not 7"
        ]
    );
}

#[test]
fn parameters_have_distinct_names() {
    let mut names = BTreeSet::new();
    let of_tenants = parameters(Scope::Tenants).filter(|option| option.section == "tenants");
    for option in parameters(Scope::Mirror).chain(of_tenants) {
        assert!(
            names.insert(&option.name),
            "two sections have {}",
            option.name
        );
    }
}

#[test]
fn a_stored_source_does_not_depend_on_the_working_directory() {
    let here = std::env::current_dir().unwrap().display().to_string();
    for (given, expected) in [
        ("./shop.maniac/", format!("{here}/shop.maniac")),
        ("s3://bucket/shop", "s3://bucket/shop".to_owned()),
        (
            "maniac://a:1/dev?cache_dir=a%26b&tls_ca=/ca",
            format!("maniac://a:1/dev?cache_dir={here}/a%26b&tls_ca=/ca"),
        ),
    ] {
        assert_eq!(Attachment::absolute_source(given).unwrap(), expected);
    }
}

/// Makes the schema of a type fit TOML: it has no null, and any option may be a variable.
fn adapt_to_toml(schema: &mut Json, allows_variables: bool) {
    let Some(fields) = schema.as_object_mut() else {
        return;
    };
    fields.remove("default");
    fields.remove("format");
    if let Some(Json::Array(types)) = fields.get("type") {
        fields.insert("type".into(), types[0].clone());
    }
    if let Some(Json::Array(choices)) = fields.get_mut("anyOf") {
        choices.retain(|choice| choice["type"] != "null");
    }
    let is_scalar = fields.contains_key("anyOf")
        || fields
            .get("type")
            .is_some_and(|kind| kind == "integer" || kind == "boolean");
    if allows_variables && is_scalar {
        let description = fields.remove("description");
        let variable = json!({"type": "string", "pattern": r"\$\{[^}]+\}"});
        *schema = json!({"description": description, "anyOf": [schema, variable]});
        return;
    }
    if let Some(entry) = fields.get_mut("additionalProperties") {
        adapt_to_toml(entry, false);
    }
    if let Some(Json::Object(properties)) = fields.get_mut("properties") {
        for property in properties.values_mut() {
            adapt_to_toml(property, allows_variables);
        }
    }
}

#[test]
fn the_published_schema_is_that_of_the_type() {
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/config.schema.json");
    let mut schema = super::schema::json_schema::<Config>();
    adapt_to_toml(&mut schema, true);
    let generated = serde_json::to_string_pretty(&schema).unwrap() + "\n";
    if std::env::var_os("MANIAC_UPDATE_REFERENCE").is_some() {
        std::fs::write(path, &generated).unwrap();
    }

    let published = std::fs::read_to_string(path).unwrap();
    assert!(
        published == generated,
        "run: MANIAC_UPDATE_REFERENCE=1 make test ONLY=duckdb-ext/model"
    );
}

#[test]
fn a_stored_mapping_keeps_the_order_of_its_columns() {
    let stored = r#"{"t":{"exclude_columns":["a"],"filter":"b","history_table":"h","computed":{"z":"1","a":"2"}}}"#;
    let mappings: crate::schema::Mappings = serde_json::from_str(stored).unwrap();
    assert_eq!(serde_json::to_string(&mappings).unwrap(), stored);
}

#[test]
fn hot_for_does_not_change_the_defaults_of_flushes() {
    for tiers in [
        "tiers.tiered = true",
        "tiers = { tiered = true, hot_for = '1 day' }",
    ] {
        let rules = super::TierRules::new(&options(tiers), None).unwrap();

        assert_eq!(rules.flush_interval, std::time::Duration::from_secs(5));
        assert_eq!(rules.flush_rows, 1_000_000);
    }
}
