//! The SQL of README.md and of the pages in docs/ works when it is pasted: a page's blocks are run
//! in order in an empty directory, and what the page shows is what comes back.
//!
//! Blocks that begin with ```` ```sql sqlite ```` or ```` ```sql duckdb ```` go to a session each,
//! started as the pages say. A page with more sessions names them: ```` ```sql sqlite two ````. A
//! ```` ```text ```` block right after one is what that one prints at its end, and ```` ```text
//! error ```` what it prints to standard error, which is nothing otherwise.
//!
//! A ```` ```sh run ```` block goes to a shell that has the `maniac` command. A
//! ```` ```text merged ```` block after it shows both streams together, as a terminal does. Each
//! line of a ```` ```sh service ```` block is a command that runs until the end of the page.
//!
//! The times of commits are not compared, and a page calls its directory `/home/ada`.

use std::collections::BTreeMap;
use std::path::Path;
use std::process::Command;

use maniac_sql_tests::Tools;
use maniac_sql_tests::port::Port;
use maniac_sql_tests::process::{Output, Process};
use maniac_sql_tests::repairs::assert_repaired;
use maniac_sql_tests::session::TIMEOUT;
use maniac_sql_tests::tools::{OLD_HOST, workspace_root};

/// The working directory in the output that a page shows.
const SHOWN_DIRECTORY: &str = "/home/ada";

/// A fenced code block, with the text after its opening fence as its label.
#[derive(Debug, PartialEq)]
struct Block {
    label: String,
    text: String,
    line: usize,
}

/// Returns the fenced code blocks of a page.
fn blocks(markdown: &str) -> Vec<Block> {
    let mut blocks: Vec<Block> = Vec::new();
    let mut open = false;
    for (number, line) in markdown.lines().enumerate() {
        match (open, line.strip_prefix("```")) {
            (false, Some(label)) => {
                open = true;
                blocks.push(Block {
                    label: label.into(),
                    text: String::new(),
                    line: number + 1,
                });
            }
            (true, Some(_)) => open = false,
            (true, None) => {
                let block = blocks.last_mut().expect("a block is open");
                block.text += line;
                block.text.push('\n');
            }
            (false, None) => {}
        }
    }
    assert!(!open, "a block is never closed");
    blocks
}

/// Runs a block as a person pastes it, and returns what was printed.
fn paste(process: &mut Process, location: &str, block: &Block) -> Output {
    let marker = format!("@@line {}@@", block.line);
    let input = format!("{}.print \"{marker}\"\n", block.text);
    process
        .exchange(&input, &format!("{marker}\n"), TIMEOUT)
        .unwrap_or_else(|error| panic!("{location}: {error}"))
}

/// Removes the line numbers from errors, since a person who pastes a statement sees none.
fn without_lines(stderr: &str) -> String {
    let without_line = |line: &str| match line.split_once(" near line ") {
        Some((before, after)) => {
            before.to_owned() + after.trim_start_matches(|c: char| c.is_ascii_digit())
        }
        None => line.to_owned(),
    };
    stderr
        .trim()
        .lines()
        .map(|line| without_line(line) + "\n")
        .collect()
}

/// Replaces each time of a commit with `TIME`.
fn without_times(text: &str) -> String {
    let is_time =
        |word: &str| word.len() == "2026-05-01T12:00:00.000Z".len() && word.ends_with('Z');
    text.split(' ')
        .map(|word| if is_time(word) { "TIME" } else { word })
        .collect::<Vec<_>>()
        .join(" ")
}

fn link(directory: &Path, name: &str, target: &Path) {
    std::os::unix::fs::symlink(target, directory.join(name)).unwrap();
}

/// Replaces the ports that a page's nodes listen on with free ports of this machine.
fn on_free_ports(page: &str, free: &[Port]) -> String {
    let mut page = page.to_owned();
    for (shown_port, free_port) in (5001..).zip(free) {
        page = page.replace(
            &format!("127.0.0.1:{shown_port}"),
            &free_port.address.to_string(),
        );
    }
    page
}

/// Stops the background services of a page that fails. The page names them in `.pid` files.
struct BackgroundServices<'a>(&'a Path);

impl Drop for BackgroundServices<'_> {
    fn drop(&mut self) {
        if std::thread::panicking() {
            let _ = Command::new("sh")
                .args(["-c", "kill $(cat *.pid)"])
                .current_dir(self.0)
                .output();
        }
    }
}

/// Returns the last `count` lines of `text`, without trailing white space and each with a newline.
fn last_lines(text: &str, count: usize) -> String {
    let lines: Vec<&str> = text.trim_end().lines().collect();
    let start = lines.len().saturating_sub(count);
    lines[start..]
        .iter()
        .map(|line| format!("{line}\n"))
        .collect()
}

/// Runs a page, and returns the number of outputs that it shows and that were compared.
fn run(page: &str) -> usize {
    run_with(&Tools::find(), page)
}

/// Like [`run`], with the DuckDB of `tools`.
fn run_with(tools: &Tools, page: &str) -> usize {
    let directory = tempfile::tempdir().unwrap();
    let _background = BackgroundServices(directory.path());
    link(directory.path(), "dist", &tools.dist);
    link(directory.path(), ".venv", &workspace_root().join(".venv"));

    // Adapt the page's ports and paths to this run.
    let ports = [(); 4].map(|()| Port::reserve().unwrap());
    let text = on_free_ports(
        &std::fs::read_to_string(workspace_root().join(page)).unwrap(),
        &ports,
    );
    let text = text.replace(
        "/tmp/maniac-bucket",
        &directory.path().join("bucket").to_string_lossy(),
    );
    let text = text.replace(
        ".venv/tools/ducklake.duckdb_extension",
        &tools.ducklake.to_string_lossy(),
    );
    let text = text.replace(
        "dist/duckdb/ducklake.duckdb_extension",
        &tools.ducklake.to_string_lossy(),
    );
    // A page shows who leads, and that must hold on a machine that stalls.
    let text = text.replace(
        r#""listen":"#,
        r#""election_timeout": "20 seconds", "listen":"#,
    );
    let text = text.replace(
        " --listen ",
        r#" --options '{"election_timeout": "20 seconds"}' --listen "#,
    );
    let text = text.replace(
        SHOWN_DIRECTORY,
        &directory.path().canonicalize().unwrap().to_string_lossy(),
    );
    let blocks = blocks(&text);

    let start = |program: &Path, arguments: &[&str]| {
        Process::spawn(program, arguments, directory.path(), &[]).unwrap()
    };
    let mut sessions: BTreeMap<&str, Process> = BTreeMap::new();

    let mut compared = 0;
    let mut services = Vec::new();
    for (at, block) in blocks.iter().enumerate() {
        let location = format!("{page}:{}", block.line);
        // The next block may show this one's errors or output.
        let shown = |label: &str| blocks.get(at + 1).filter(|next| next.label == label);

        let printed = if let Some(name) = block.label.strip_prefix("sql ") {
            let session = sessions
                .entry(name)
                .or_insert_with(|| match name.split(' ').next() {
                    Some("sqlite") => start(&tools.sqlite3, &["-batch", "-init", "/dev/null"]),
                    Some("duckdb") => start(
                        &tools.duckdb,
                        &["-batch", "-unsigned", "-init", "/dev/null"],
                    ),
                    _ => panic!("{location}: no program is called {name}"),
                });
            paste(session, &location, block)
        } else if block.label == "sh service" {
            for line in block.text.lines() {
                // The test keeps the process itself, so it needs no job in the background.
                let command = line.trim_end_matches(" &");
                let script = format!("PATH=$PWD/dist/bin:$PATH\nexec 2>&1 {command}");
                let mut service = start("sh".as_ref(), &["-ec", &script]);
                service.exchange("", "maniac: info:", TIMEOUT).unwrap();
                services.push(service);
            }
            continue;
        } else if block.label == "sh run" {
            let redirection = shown("text merged").map_or("", |_| "exec 2>&1");
            let script = format!("PATH=$PWD/dist/bin:$PATH\n{redirection}\n{}", block.text);
            let (status, printed) = start("sh".as_ref(), &["-ec", &script])
                .finish(TIMEOUT)
                .unwrap();
            assert!(
                status.success(),
                "{location}: {}{}",
                printed.stdout,
                printed.stderr
            );
            printed
        } else {
            continue;
        };

        let error = shown("text error").map_or("", |error| &error.text);
        assert_eq!(
            without_lines(&printed.stderr),
            error,
            "{location}: errors (left), and what is shown of them"
        );
        if let Some(shown) = shown("text").or(shown("text merged")) {
            // A CALL before the query prints a table of its own, so compare only the end.
            let end = without_times(&last_lines(&printed.stdout, shown.text.lines().count()));
            let expected = without_times(&shown.text);
            assert_eq!(
                end, expected,
                "{page}:{}: what is printed (left), what is shown",
                shown.line
            );
            compared += 1;
        }
    }

    // A shell whose input had an error exits with code 1.
    let shows_errors = blocks.iter().any(|block| block.label == "text error");
    for (name, mut process) in sessions {
        let (status, output) = process.finish(TIMEOUT).unwrap();
        assert!(
            status.success() || (shows_errors && status.code() == Some(1)),
            "{page}: {name} ends with {status}: {}",
            output.stderr
        );
    }
    compared
}

#[test]
fn smoke_readme() {
    assert_eq!(run("README.md"), 5);
}

#[test]
fn smoke_readme_in_duckdb_1_5() {
    assert_eq!(run_with(&Tools::of_host(OLD_HOST), "README.md"), 5);
}

#[test]
fn smoke_history() {
    assert_eq!(run("docs/guides/history.md"), 7);
}

#[test]
fn smoke_events() {
    assert_eq!(run("docs/guides/events.md"), 6);
}

#[test]
fn smoke_tutorial() {
    assert_eq!(run("docs/tutorial.md"), 6);
}

#[test]
fn smoke_routing() {
    assert_eq!(run("docs/guides/routing.md"), 4);
}

#[test]
fn smoke_jobs() {
    assert_eq!(run("docs/guides/jobs.md"), 3);
}

#[test]
fn smoke_tenants() {
    assert_eq!(run("docs/guides/tenants.md"), 3);
}

#[test]
fn smoke_follow() {
    assert_eq!(run("docs/guides/follow.md"), 5);
}

#[test]
fn smoke_command() {
    assert_eq!(run("docs/reference/command.md"), 2);
}

#[test]
fn smoke_recipes() {
    assert_eq!(run("docs/guides/recipes.md"), 3);
}

#[test]
fn smoke_sqlite() {
    assert_eq!(run("docs/guides/sqlite.md"), 15);
}

#[test]
fn smoke_merges() {
    assert_eq!(run("docs/guides/merges.md"), 11);
}

#[test]
fn smoke_migrations() {
    assert_eq!(run("docs/guides/migrations.md"), 6);
}

#[test]
fn smoke_clones() {
    assert_eq!(run("docs/guides/clones.md"), 7);
}

#[test]
fn smoke_merge_rules() {
    assert_eq!(run("docs/guides/merge-rules.md"), 3);
}

/// This is no smoke test, because the page needs `curl`.
#[test]
fn monitoring() {
    assert_eq!(run("docs/guides/monitoring.md"), 3);
}

#[test]
fn smoke_iceberg() {
    assert_eq!(run("docs/guides/iceberg.md"), 2);
}

#[test]
fn smoke_duckdb() {
    assert_eq!(run("docs/guides/duckdb.md"), 7);
}

#[test]
fn smoke_types() {
    assert!(run("docs/reference/types.md") >= 3);
}

#[test]
fn smoke_views() {
    assert_eq!(run("docs/guides/views.md"), 6);
}

#[test]
fn smoke_wide_tables() {
    assert_eq!(run("docs/guides/wide-tables.md"), 3);
}

#[test]
fn smoke_evolution() {
    assert_eq!(run("docs/guides/evolution.md"), 3);
}

#[test]
fn smoke_mappings() {
    assert_eq!(run("docs/guides/mappings.md"), 4);
}

/// `tools/tests/test_packages.py` runs the page's Python, which needs the wheel.
#[test]
fn smoke_temporary_branches() {
    assert_eq!(run("docs/guides/temporary-branches.md"), 0);
}

#[test]
fn smoke_branches() {
    assert_eq!(run("docs/guides/branches.md"), 3);
}

#[test]
fn smoke_lakes() {
    assert_eq!(run("docs/guides/lakes.md"), 5);
}

#[test]
fn smoke_tiers() {
    assert_eq!(run("docs/guides/tiers.md"), 4);
}

#[test]
fn smoke_buckets() {
    assert_eq!(run("docs/guides/remote.md"), 6);
}

#[test]
fn smoke_clusters() {
    assert_eq!(run("docs/guides/cluster.md"), 5);
}

#[test]
fn smoke_undo() {
    assert_eq!(run("docs/guides/undo.md"), 7);
}

#[test]
fn smoke_erasing() {
    assert_eq!(run("docs/guides/erasing.md"), 3);
}

#[test]
fn smoke_operations() {
    assert_eq!(run("docs/guides/operations.md"), 6);
}

#[test]
fn smoke_frameworks() {
    assert_eq!(run("docs/guides/frameworks.md"), 2);
}

#[test]
fn smoke_tools() {
    assert_eq!(run("docs/guides/tools.md"), 2);
}

#[test]
fn smoke_install() {
    assert_eq!(run("docs/guides/install.md"), 1);
}

#[test]
fn smoke_query() {
    assert_eq!(run("docs/guides/query.md"), 4);
}

#[test]
fn smoke_deploy() {
    assert_eq!(run("docs/guides/deploy.md"), 4);
}

#[test]
fn smoke_verify() {
    assert_eq!(run("docs/guides/verify.md"), 4);
    assert_repaired(&["memory.shop.orders"]);
}

#[test]
fn smoke_lake_operations() {
    assert_eq!(run("docs/guides/lake-operations.md"), 2);
    assert_repaired(&["lake.shop.orders"]);
}

/// A page with SQL that a person would paste has a test above.
#[test]
fn smoke_every_page_is_run() {
    let this_file = include_str!("pages.rs");
    for folder in ["docs", "docs/guides", "docs/reference", "docs/design"] {
        for entry in std::fs::read_dir(workspace_root().join(folder)).unwrap() {
            let entry = entry.unwrap();
            let page = format!("{folder}/{}", entry.file_name().display());
            if !page.ends_with(".md") || this_file.contains(&format!("run(\"{page}\")")) {
                continue;
            }
            let text = std::fs::read_to_string(entry.path()).unwrap();
            let is_example =
                |block: &Block| block.label.starts_with("sql ") || block.label == "sh run";
            assert!(
                !blocks(&text).iter().any(is_example),
                "{page} has SQL that nothing runs"
            );
        }
    }
}

/// The commands that the README names are the Makefile's.
#[test]
fn smoke_make_targets_exist() {
    let root = workspace_root();
    let readme = std::fs::read_to_string(root.join("README.md")).unwrap();
    let help = Command::new("make")
        .arg("help")
        .current_dir(&root)
        .output()
        .unwrap();
    let help = String::from_utf8(help.stdout).unwrap();

    // A command is at the start of a line, or is set as code.
    let of_lines = readme.lines().filter_map(|line| line.strip_prefix("make "));
    let of_text = readme
        .split('`')
        .skip(1)
        .step_by(2)
        .filter_map(|code| code.strip_prefix("make "));
    let named: Vec<&str> = of_lines
        .chain(of_text)
        .filter_map(|rest| rest.split_whitespace().next())
        .collect();

    assert!(
        named.contains(&"demo") && named.contains(&"test"),
        "the two commands are among {named:?}"
    );
    for target in named {
        assert!(
            help.contains(&format!("make {target} ")),
            "make {target} is not in make help:\n{help}"
        );
    }
}
