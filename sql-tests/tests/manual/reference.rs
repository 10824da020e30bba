//! Checks `docs/reference/functions.md` and the naming rules against `maniac_functions` in both
//! hosts, and `docs/reference/flags.md` against the command's help.

use std::collections::BTreeSet;
use std::path::Path;
use std::process::Command;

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

/// Returns the help of the subcommand that `words` name, without spaces at the ends of its lines.
fn help(words: &[&str]) -> String {
    let output = Command::new(Tools::find().dist.join("bin/maniac"))
        .args(words)
        .arg("--help")
        .output()
        .unwrap();
    assert!(output.status.success(), "{words:?}: {output:?}");

    let printed = String::from_utf8(output.stdout).unwrap();
    let lines: Vec<&str> = printed.trim_end().lines().map(str::trim_end).collect();
    lines.join("\n")
}

/// Returns the names of the subcommands that a help lists, except `help` itself.
fn subcommands(help: &str) -> Vec<&str> {
    // They are the indented lines between the usage and the options, under one heading or several.
    help.lines()
        .skip_while(|line| !(line.starts_with("Usage:") && line.ends_with("<COMMAND>")))
        .take_while(|line| *line != "Options:")
        .filter_map(|line| line.strip_prefix("  ")?.split_whitespace().next())
        .filter(|name| *name != "help")
        .collect()
}

/// Returns a command's section of the reference, followed by those of its subcommands.
fn command_sections(words: &[&str]) -> String {
    let help = help(words);
    let title = format!("maniac {}", words.join(" "));
    let mut text = format!("\n## {}\n\n```text\n{help}\n```\n", title.trim_end());
    for name in subcommands(&help) {
        let mut subcommand = words.to_vec();
        subcommand.push(name);
        text += &command_sections(&subcommand);
    }
    text
}

/// Compares the part of a page after `MARKER` with `generated`, or replaces it on request.
fn check_page(name: &str, generated: &str) {
    let path = workspace_root().join(name);
    let page = std::fs::read_to_string(&path).unwrap();
    let expected = [page.split_once(MARKER).unwrap().0, MARKER, generated].concat();

    if std::env::var_os("MANIAC_UPDATE_REFERENCE").is_some() {
        std::fs::write(path, expected).unwrap();
    } else {
        assert!(
            page == expected,
            "{name} is stale: run this test with MANIAC_UPDATE_REFERENCE=1"
        );
    }
}

#[test]
fn smoke_the_reference_is_up_to_date() {
    let directory = tempfile::tempdir().unwrap();
    let mut expected = String::new();
    for (title, mut session) in ["SQLite", "DuckDB"]
        .into_iter()
        .zip(hosts(directory.path()))
    {
        expected += &format!("\n## {title}\n");
        expected.extend(functions(&mut session).iter().map(section));
    }

    check_page("docs/reference/functions.md", &expected);
}

#[test]
fn smoke_the_flags_are_up_to_date() {
    let expected = command_sections(&[]);

    assert!(expected.contains("\n## maniac cluster start\n"));
    check_page("docs/reference/flags.md", &expected);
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
