//! Every function with the decorator `@case` in the folders' Python programs, one test each, named
//! `folder::program::function`. sql-tests/support/cases.py describes the decorator's options.

use std::ffi::{OsStr, OsString};
use std::fs;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use libtest_mimic::{Arguments, Trial};
use maniac_sql_tests::bucket::Bucket;
use maniac_sql_tests::lakes::{Lake, s3};
use maniac_sql_tests::python::{WITH_DUCKLAKE, run_case};
use maniac_sql_tests::tools::{host, python};
use maniac_sql_tests::{Tools, workspace_root};

/// A Python function that is a test.
#[derive(Default)]
struct Case {
    /// The path below `sql-tests/tests/`.
    program: String,
    function: String,
    is_ignored: bool,
    runs_in_venv: bool,
    /// The version of the package `duckdb` that the program imports.
    duckdb: Option<String>,
    /// The other folders of `.venv/hosts/` from which the program imports.
    packages: Vec<String>,
    needs_s3: bool,
    /// The lake that the statements in `MANIAC_LAKE` attach.
    lake: Option<Lake>,
    /// The environment variable that gets the URL of an empty prefix in a bucket.
    bucket_variable: Option<String>,
    requires_empty_stderr: bool,
    /// The environment variables that the case gets unless they are set.
    defaults: Vec<(String, String)>,
}

impl Case {
    /// Parses the text that follows `@case` in a program.
    fn parse(program: &str, text: &str) -> Case {
        let Some((decorators, definition)) = text.split_once("\ndef ") else {
            panic!("{program}: no function follows a @case");
        };
        let function = definition.split('(').next().unwrap_or_default();
        let mut case = Case {
            program: program.to_owned(),
            function: function.to_owned(),
            ..Case::default()
        };

        // Each value is in quotes, so names and values alternate between the quotes.
        let options = decorators.split("\n@").next().unwrap_or_default();
        let parts: Vec<&str> = options.split('"').collect();
        for option in parts.chunks_exact(2) {
            let name = option[0].trim_matches(['(', ',', '=', ' ', '\n']);
            case.set_option(name, option[1]);
        }
        case
    }

    fn set_option(&mut self, name: &str, value: &str) {
        match (name, value) {
            ("torture", _) => self.is_ignored = true,
            ("needs", variable) => self.is_ignored |= std::env::var_os(variable).is_none(),
            ("python", "venv") => self.runs_in_venv = true,
            ("duckdb", version) => self.duckdb = Some(version.to_owned()),
            ("packages", folders) => self.packages = folders.split(' ').map(Into::into).collect(),
            ("stderr", "empty") => self.requires_empty_stderr = true,
            ("server", "s3") => self.needs_s3 = true,
            ("lake", "sqlite") => self.lake = Some(Lake::Sqlite),
            ("lake", "postgres") => self.lake = Some(Lake::Postgres),
            ("lake", "s3") => self.lake = Some(Lake::S3),
            ("bucket", variable) => self.bucket_variable = Some(variable.to_owned()),
            _ if name == name.to_uppercase() => self.defaults.push((name.into(), value.into())),
            _ => panic!(
                "{}: {} has the unknown option {name}={value:?}; see sql-tests/support/cases.py",
                self.program, self.function
            ),
        }
    }

    fn name(&self) -> String {
        let module = self.program.trim_end_matches(".py").replace('/', "::");
        format!("{module}::{}", self.function)
    }

    fn run(&self) {
        let venv = workspace_root().join(".venv");
        let mut variables: Vec<(&str, OsString)> = Vec::new();
        for (name, value) in &self.defaults {
            if std::env::var_os(name).is_none() {
                variables.push((name, value.into()));
            }
        }
        let mut tools = Tools::find();
        let mut folders = self.packages.clone();
        if let Some(version) = &self.duckdb {
            let version = if version == "host" { host() } else { version };
            if WITH_DUCKLAKE.contains(&version) {
                tools = Tools::of_host(version);
                variables.push(("MANIAC_HOST", version.into()));
            }
            folders.insert(0, version.to_owned());
            variables.push(("DUCKLAKE", tools.ducklake.clone().into()));
        }
        for folder in folders {
            // `run_case` joins all these values into one search path.
            variables.push(("PYTHONPATH", venv.join("hosts").join(folder).into()));
        }
        if self.needs_s3 || self.lake == Some(Lake::S3) {
            let (address, _bucket) = s3().unwrap();
            variables.push(("S3_ADDRESS", address.into()));
        }
        if let Some(lake) = self.lake {
            let attach = lake.attach(&tools, Lake::next()).unwrap();
            variables.push(("MANIAC_LAKE", attach.into()));
        }
        // Dropping the bucket removes its credentials, so keep it until the case has ended.
        let _bucket = if let Some(variable) = &self.bucket_variable {
            let bucket = Bucket::new(&self.name().replace("::", "/"));
            variables.push((variable, bucket.url.clone().into()));
            variables.push(("HOME", bucket.home().into()));
            Some(bucket)
        } else {
            None
        };

        let python = if self.runs_in_venv {
            venv.join("bin/python")
        } else {
            python()
        };
        let environment: Vec<(&str, &OsStr)> = variables
            .iter()
            .map(|(name, value)| (*name, value.as_os_str()))
            .collect();
        let output = run_case(&python, &self.program, &self.function, &environment);
        if self.requires_empty_stderr {
            assert_eq!(String::from_utf8_lossy(&output.stderr).trim(), "");
        }
    }
}

/// Returns the Python files in a folder and below it, in the order of their paths.
fn python_files(folder: &Path) -> Vec<PathBuf> {
    let mut files = Vec::new();
    for entry in fs::read_dir(folder).expect("the folder can be read") {
        let path = entry.unwrap().path();
        if path.is_dir() {
            files.extend(python_files(&path));
        } else if path.extension() == Some("py".as_ref()) {
            files.push(path);
        }
    }
    files.sort();
    files
}

fn discover() -> Vec<Case> {
    let tests = workspace_root().join("sql-tests/tests");
    let mut cases = Vec::new();
    for path in python_files(&tests) {
        let program = path.strip_prefix(&tests).unwrap().to_string_lossy();
        let source = fs::read_to_string(&path).unwrap();
        for text in source.split("\n@case").skip(1) {
            // Without that call, the program would succeed and run nothing.
            assert!(
                source.contains("run_case(globals())"),
                "{program} must end with run_case(globals())"
            );
            cases.push(Case::parse(&program, text));
        }
    }
    cases
}

fn main() -> ExitCode {
    let mut trials = Vec::new();
    for case in discover() {
        let is_ignored = case.is_ignored;
        let trial = Trial::test(case.name(), move || {
            case.run();
            Ok(())
        });
        trials.push(trial.with_ignored_flag(is_ignored));
    }
    libtest_mimic::run(&Arguments::from_args(), trials).exit_code()
}
