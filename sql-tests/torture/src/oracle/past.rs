//! Stock SQLite as an oracle for branches, tags, retention and the past.
//!
//! Each branch has a plain file beside it that takes the same statements, and is copied after each
//! commit. Whatever is asked of the store later, at any version that is kept, is what that copy
//! answers, and what a retained version has changed stays what it was. Checkpoints are made and
//! garbage is collected all the time, and pages are compressed in one way or another. One store in
//! three is encrypted, and gets other data keys.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use maniac_sql_tests::dice::Dice;
use rusqlite::Connection;

use super::case::{CaseStats, same};
use super::compare::content;
use super::settings::Settings;
use super::statements::Statements;
use crate::answer::{Answer, run};
use crate::engine::{Engine, scratch};

/// A branch, and the plain file that does the same.
struct Line {
    name: String,
    stock: Connection,
    maniac: Connection,
    /// Copies of the plain file, by the version of the branch that it was then.
    past: BTreeMap<i64, PathBuf>,
    /// What each of its own versions changed, as the store reported it at once.
    changes: BTreeMap<i64, Answer>,
}

/// The key of encrypted stores, in a file beside them.
const KEY: &str = "abababababababababababababababababababababababababababababababab";

struct Case<'a> {
    directory: &'a Path,
    encrypted: bool,
    settings: Settings,
    dice: Dice,
    lines: Vec<Line>,
    /// How many names of branches and tags were used up.
    made: u64,
    /// The index of the line, and the version, of each tag.
    tags: BTreeMap<String, (usize, i64)>,
    /// So many versions are kept, once that was said.
    retained: Option<i64>,
    /// All that is newer is there.
    kept_from: i64,
    stats: CaseStats,
}

/// Runs so many steps.
pub fn run_past(seed: u64, steps: u64) -> Result<CaseStats, String> {
    let mut dice = Dice::seeded(seed);
    let settings = Settings {
        connections: 1,
        attached: false,
        ..Settings::random(&mut dice)
    };
    let directory = scratch();
    let lines = Vec::new();
    let tags = BTreeMap::new();
    let encrypted = dice.below(3) == 0;
    fs::write(directory.path().join("key"), KEY).expect("a key can be written");
    let mut case = Case {
        directory: directory.path(),
        encrypted,
        settings,
        dice,
        lines,
        made: 0,
        tags,
        retained: None,
        kept_from: 0,
        stats: CaseStats::default(),
    };

    let describe_failure = |n: u64, what: String| format!("seed {seed}, step {n}: {what}");
    let first = case.line("main", None);
    case.lines.push(first);
    let beginning = Statements {
        dice: &mut case.dice,
        settings: &case.settings,
    }
    .beginning();
    for sql in beginning {
        case.statement(0, &sql)
            .map_err(|what| describe_failure(0, what))?;
    }

    for n in 1..=steps {
        case.step().map_err(|what| describe_failure(n, what))?;
        case.forget();
        case.stats.steps += 1;
    }

    for (line, version) in case.all() {
        case.look(line, version)
            .map_err(|what| describe_failure(steps, format!("at the end: {what}")))?;
    }
    Ok(case.stats)
}

fn number(connection: &Connection, sql: &str) -> i64 {
    connection
        .query_row(sql, (), |row| row.get(0))
        .expect("a number")
}

fn changes_of(version: i64) -> String {
    format!("SELECT * FROM maniac_changes({}, {version})", version - 1)
}

impl Case<'_> {
    fn uri(&self, name: &str, more: &str) -> String {
        let key = self.directory.join("key");
        let key = if self.encrypted {
            format!("&keyfile={}", key.display())
        } else {
            String::new()
        };
        format!(
            "{}&branch={name}{key}{more}",
            Engine::Maniac.uri(self.directory, "all")
        )
    }

    /// Opens a branch and its plain file, which is a copy if there is one to continue from.
    fn line(&self, name: &str, from: Option<&Path>) -> Line {
        let file = self.directory.join(format!("{name}.db"));
        if let Some(from) = from {
            fs::copy(from, &file).expect("a plain file can be copied");
        }
        // The extension is there from now on.
        drop(
            Engine::Maniac
                .open(self.directory, "other")
                .expect("another store"),
        );
        let open = |uri: String| {
            let connection = Connection::open(uri).expect("the database opens");
            let mut sql = self.settings.connecting();
            if from.is_none() {
                sql += &format!(
                    "PRAGMA encoding = '{}'; {}",
                    self.settings.encoding,
                    self.settings.creating("main")
                );
            }
            connection.execute_batch(&sql).expect("the settings");
            connection
        };
        let stock = open(format!("file:{}", file.display()));
        let maniac = open(self.uri(name, ""));
        Line {
            name: name.to_owned(),
            stock,
            maniac,
            past: BTreeMap::new(),
            changes: BTreeMap::new(),
        }
    }

    /// Every version that there is a copy of.
    fn all(&self) -> Vec<(usize, i64)> {
        let of = |(n, line): (usize, &Line)| {
            line.past.keys().map(move |at| (n, *at)).collect::<Vec<_>>()
        };
        self.lines.iter().enumerate().flat_map(of).collect()
    }

    /// Takes one random step: an operation on the store, a comparison, or a statement.
    fn step(&mut self) -> Result<(), String> {
        let n = self.dice.below(self.lines.len() as u64) as usize;
        let all = self.all();
        let (line, version) = all[self.dice.below(all.len() as u64) as usize];
        match self.dice.below(30) {
            0 if self.lines.len() < 4 => self.branch(line, version),
            1 => self.tag(line, version),
            2 => {
                if let Some((name, _)) = self.tags.pop_first() {
                    self.ask("main", &format!("SELECT maniac_untag('{name}')"))?;
                }
                Ok(())
            }
            3 if self.dice.below(3) == 0 => {
                let versions = self.dice.below(40) as i64;
                self.ask("main", &format!("SELECT maniac_retain({versions})"))?;
                self.retained = Some(versions);
                Ok(())
            }
            4 | 5 => self.ask("main", "SELECT maniac_checkpoint()").map(drop),
            6 => self.ask("main", "SELECT maniac_gc()").map(drop),
            7..=9 => self.look(line, version),
            10 if self.encrypted && self.dice.below(2) == 0 => self
                .ask("main", &format!("SELECT maniac_rekey('{KEY}')"))
                .map(drop),
            10 => {
                let method = ["none", "lz4", "zstd"][self.dice.below(3) as usize];
                self.ask("main", &format!("SELECT maniac_compress('{method}')"))
                    .map(drop)
            }
            11 if self.dice.below(3) == 0 => self.drop_youngest(),
            _ => {
                let sql = Statements {
                    dice: &mut self.dice,
                    settings: &self.settings,
                }
                .next();
                self.statement(n, &sql)
            }
        }
    }

    /// Asks a connection of its own: others may be in transactions.
    fn ask(&self, branch: &str, sql: &str) -> Result<Vec<Answer>, String> {
        let connection = Connection::open(self.uri(branch, "")).expect("the branch opens");
        match run(&connection, sql) {
            Answer::Error(code, message) => Err(format!("{sql}: {message} ({code})")),
            rows => Ok(vec![rows]),
        }
    }

    /// Runs a statement on a branch and on its plain file, which is copied if a version came of
    /// it.
    fn statement(&mut self, n: usize, sql: &str) -> Result<(), String> {
        let line = &mut self.lines[n];
        let stock = run(&line.stock, sql);
        let maniac = run(&line.maniac, sql);
        self.stats.errors += u64::from(stock.is_error());
        same(&[stock], &[maniac]).map_err(|what| format!("{sql} on {}: {what}", line.name))?;

        if line.stock.is_autocommit() {
            let version = number(&line.maniac, "SELECT maniac_head()");
            if line
                .past
                .last_key_value()
                .is_none_or(|(last, _)| *last < version)
            {
                let copy = self.directory.join(format!("{}-{version}.past", line.name));
                fs::copy(self.directory.join(format!("{}.db", line.name)), &copy)
                    .expect("a plain file can be copied");
                line.past.insert(version, copy);
                line.changes
                    .insert(version, run(&line.maniac, &changes_of(version)));
            }
        }
        Ok(())
    }

    /// What the newest retention leaves to the next checkpoint, or has left to the last one.
    fn forget(&mut self) {
        if let Some(retained) = self.retained {
            let newest = number(
                &self.lines[0].maniac,
                "SELECT latest_version FROM maniac_store",
            );
            self.kept_from = self.kept_from.max(newest - retained);
        }
    }

    /// Whether a version must be there.
    fn is_kept(&self, line: usize, version: i64) -> bool {
        let next = self.lines[line]
            .past
            .range(version + 1..)
            .next()
            .map(|(next, _)| *next);
        next.is_none_or(|next| next > self.kept_from)
            || self.tags.values().any(|tag| *tag == (line, version))
    }

    /// Creates a branch at a version. That may fail only if the version need not be kept.
    fn branch(&mut self, from: usize, version: i64) -> Result<(), String> {
        self.made += 1;
        let name = format!("b{}", self.made);
        let of = self.lines[from].name.clone();
        match self.ask(
            &of,
            &format!("SELECT maniac_branch_create('{name}', '{of}', {version})"),
        ) {
            Err(error)
                if self.is_kept(from, version) || !error.contains("is no longer retained") =>
            {
                Err(error)
            }
            Err(_) => Ok(()),
            Ok(_) => {
                let copy = self.lines[from].past[&version].clone();
                let mut line = self.line(&name, Some(&copy));
                line.past.insert(version, copy);
                self.lines.push(line);
                Ok(())
            }
        }
    }

    /// Drops the newest branch, unless it has a tag.
    fn drop_youngest(&mut self) -> Result<(), String> {
        let last = self.lines.len() - 1;
        if last == 0 || self.tags.values().any(|(line, _)| *line == last) {
            return Ok(());
        }
        let name = self.lines.remove(last).name;
        self.ask("main", &format!("SELECT maniac_branch_drop('{name}')"))?;
        Ok(())
    }

    /// Tags a version. That may fail only if the version need not be kept.
    fn tag(&mut self, line: usize, version: i64) -> Result<(), String> {
        self.made += 1;
        let name = format!("t{}", self.made);
        match self.ask(
            &self.lines[line].name,
            &format!("SELECT maniac_tag('{name}', {version})"),
        ) {
            Err(error)
                if self.is_kept(line, version) || !error.contains("is no longer retained") =>
            {
                Err(error)
            }
            Err(_) => Ok(()),
            Ok(_) => {
                self.tags.insert(name, (line, version));
                Ok(())
            }
        }
    }

    /// Compares a version with the copy of then; by its tag, if it has one.
    fn look(&self, n: usize, version: i64) -> Result<(), String> {
        let line = &self.lines[n];
        let tag = self
            .tags
            .iter()
            .find(|(_, at)| **at == (n, version))
            .map(|(name, _)| name.clone());
        let at = tag.unwrap_or_else(|| version.to_string());
        let what = format!("{} at {at}", line.name);
        let maniac = match Connection::open(self.uri(&line.name, &format!("&at={at}"))) {
            Ok(connection) => connection,
            Err(_) if !self.is_kept(n, version) => return Ok(()),
            Err(error) => return Err(format!("{what}: {error}")),
        };

        if let Some(then) = line.changes.get(&version)
            && version > self.kept_from
        {
            let now = self.ask(&line.name, &changes_of(version))?;
            same(std::slice::from_ref(then), &now)
                .map_err(|difference| format!("changes of {what}: {difference}"))?;
        }

        let stock = Connection::open(&line.past[&version]).expect("the copy opens");
        same(&content(&stock, "main"), &content(&maniac, "main"))
            .map_err(|difference| format!("{what}: {difference}"))
    }
}
