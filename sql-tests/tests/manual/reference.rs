//! Checks `docs/reference/functions.md` and the naming rules against `maniac_functions` in both
//! hosts.

use std::collections::BTreeSet;
use std::path::Path;

use maniac_sql_tests::{Expect, Kind, Session, Tools, Value, workspace_root};

/// The end of the hand-written part of the reference.
const MARKER: &str = "MANIAC_UPDATE_REFERENCE=1. -->\n";
const LINE_LENGTH: usize = 100;

/// A row of `maniac_functions`.
struct Function {
    name: String,
    kind: String,
    description: String,
    positional: Vec<String>,
    named: Vec<String>,
    columns: Vec<String>,
}

/// Starts SQLite and DuckDB, in that order.
fn hosts(directory: &Path) -> [Session; 2] {
    [Kind::Sqlite, Kind::Duckdb].map(|kind| Session::new(kind, &Tools::find(), directory))
}

/// Returns the functions that a host lists in `maniac_functions`.
fn functions(session: &mut Session) -> Vec<Function> {
    let sql = "SELECT name, kind, description, parameters, result_columns FROM maniac_functions()";
    let list = |value: &Value| match value {
        Value::Text(text) => text.split(", ").map(String::from).collect(),
        _ => Vec::new(),
    };
    let function = |row: Vec<Value>| {
        let (named, positional) = list(&row[3])
            .into_iter()
            .partition(|parameter| parameter.contains(":="));
        Function {
            name: row[0].to_string(),
            kind: row[1].to_string(),
            description: row[2].to_string(),
            positional,
            named,
            columns: list(&row[4]),
        }
    };
    session
        .run(sql)
        .unwrap()
        .into_iter()
        .map(function)
        .collect()
}

/// Returns a wrapped Markdown list item, or nothing if there are no names.
fn list_item(label: &str, names: &[String]) -> String {
    let mut text = format!("- {label}:");
    for name in names {
        let item = format!(" `{name}`,");
        if text.lines().last().unwrap().len() + item.len() > LINE_LENGTH {
            text += "\n ";
        }
        text += &item;
    }

    // Without names, there is no final comma.
    match text.strip_suffix(',') {
        Some(text) => format!("{text}\n"),
        None => String::new(),
    }
}

/// Returns a function's section of the reference.
fn section(function: &Function) -> String {
    let Function {
        name,
        kind,
        description,
        positional,
        named,
        columns,
    } = function;
    let mut lists = [list_item("Options", named), list_item("Columns", columns)].concat();
    let mut heading = format!("### `{name}({})` ({kind})", positional.join(", "));
    // A heading cannot be wrapped, so the arguments of a long one move to a list.
    if heading.len() > LINE_LENGTH {
        heading = format!("### `{name}(...)` ({kind})");
        lists.insert_str(0, &list_item("Arguments", positional));
    }
    let text = format!("\n{heading}\n\n{description}\n\n{lists}");
    format!("{}\n", text.trim_end())
}

#[test]
fn smoke_the_reference_is_up_to_date() {
    let directory = tempfile::tempdir().unwrap();
    let path = workspace_root().join("docs/reference/functions.md");
    let page = std::fs::read_to_string(&path).unwrap();

    let mut expected = [page.split_once(MARKER).unwrap().0, MARKER].concat();
    for (title, mut session) in ["SQLite", "DuckDB"]
        .into_iter()
        .zip(hosts(directory.path()))
    {
        expected += &format!("\n## {title}\n");
        expected.extend(functions(&mut session).iter().map(section));
    }

    if std::env::var_os("MANIAC_UPDATE_REFERENCE").is_some() {
        std::fs::write(path, expected).unwrap();
    } else {
        assert!(
            page == expected,
            "docs/reference/functions.md is stale: run this test with MANIAC_UPDATE_REFERENCE=1"
        );
    }
}

#[test]
fn smoke_exactly_the_public_functions_are_listed() {
    let directory = tempfile::tempdir().unwrap();
    let catalogs = [
        "SELECT name FROM pragma_function_list UNION SELECT name FROM pragma_module_list",
        "SELECT function_name AS name FROM duckdb_functions()",
    ];
    for (catalog, mut session) in catalogs.into_iter().zip(hosts(directory.path())) {
        let rows = session
            .run(&format!(
                "SELECT name FROM ({catalog}) WHERE name LIKE 'maniac%'"
            ))
            .unwrap();
        let registered: BTreeSet<String> = rows.iter().map(|row| row[0].to_string()).collect();
        let listed: BTreeSet<String> = functions(&mut session)
            .into_iter()
            .map(|function| function.name)
            .collect();

        assert_eq!(registered, listed);
        assert_eq!(
            session.text("SELECT maniac_version()"),
            env!("CARGO_PKG_VERSION")
        );
    }
}

#[test]
fn smoke_no_name_needs_quotes() {
    let directory = tempfile::tempdir().unwrap();
    let [mut sqlite, mut duckdb] = hosts(directory.path());

    // Collect the names of all columns and options.
    let mut columns = BTreeSet::new();
    let mut options = BTreeSet::new();
    for table in functions(&mut sqlite)
        .into_iter()
        .filter(|function| function.kind == "table")
    {
        // In SQLite, the arguments of a table are hidden columns.
        columns.extend(
            table
                .positional
                .iter()
                .map(|name| name.trim_matches(['[', ']']).to_owned()),
        );
        columns.extend(table.columns);
    }
    for function in functions(&mut duckdb) {
        options.extend(
            function
                .named
                .iter()
                .filter_map(|option| Some(option.split_once(' ')?.0.to_owned())),
        );
        columns.extend(function.columns);
    }
    assert!(columns.contains("table_name"));
    assert!(options.contains("filter"));

    // Each of them works as an identifier without quotes.
    for name in columns {
        let sql =
            format!("SELECT {name} FROM (SELECT 7 AS \"{name}\") WHERE {name} = 7 ORDER BY {name}");
        assert_eq!([sqlite.text(&sql), duckdb.text(&sql)], ["7", "7"], "{name}");
    }
    for name in options {
        assert_eq!(
            duckdb.text(&format!(
                "SELECT struct_extract(struct_pack({name} := 7), '{name}')"
            )),
            "7"
        );
    }
}
