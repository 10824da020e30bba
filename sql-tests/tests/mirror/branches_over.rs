//! Random histories of two branches, the mirror of one standing over that of the other: both
//! continue, with changes of the schema, pauses, detaches and kills. Whatever version a mirror
//! shows, its tables are those of SQLite in its branch at that version, and `maniac_query_at` shows
//! those of any other. What `maniac_branch_diff` reports for the two is what a comparison of all
//! rows finds. Every third case is in a lake.
//!
//! `MANIAC_SEED` sets the first case, `MANIAC_CASES` how many there are, `MANIAC_STEPS` how long
//! each is.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::time::Duration;

use maniac_sql_tests::dice::Dice;
use maniac_sql_tests::histories::content::{self, SourceContent, Terms};
use maniac_sql_tests::histories::values::Mismatches;
use maniac_sql_tests::histories::{Historian, Log, literal, quote};
use maniac_sql_tests::{Kind, Session, Tools, Value, number};

const STORE: &str = "file:shop.maniac?vfs=maniac";

/// Branches and the schemas of their mirrors.
const BRANCHES: [(&str, &str); 2] = [("main", "shop"), ("side", "shop__side")];

/// One random history. Its arrays have an element for each of `BRANCHES`.
struct Case {
    dice: Dice,
    historian: Historian,
    log: Log,
    writers: [Session; 2],
    reader: Session,
    duckdb: Session,
    attached: [bool; 2],
    paused: [bool; 2],
    /// Whether a mirror has ever been attached.
    made: [bool; 2],
    /// The statements that attach the lake and make it the default database.
    lake: Option<String>,
    terms: Terms,
    /// How many values were compared.
    compared: usize,
    /// Tables that were found to stand on others.
    standing: usize,
}

impl Case {
    /// Creates a store with a few tables, and the branch `side`.
    fn new(seed: u64, directory: &std::path::Path) -> Case {
        let tools = Tools::find();
        let mut dice = Dice::seeded(seed);
        let session = |kind| Session::new(kind, &tools, directory);
        let all_fit = dice.chance(50);
        let mut case = Case {
            historian: Historian {
                dice: Dice::seeded(dice.below(u64::MAX)),
                mismatches: if all_fit {
                    Mismatches::NONE
                } else {
                    Mismatches { percent: 3, numbers: dice.chance(50) }
                },
                clashing: !all_fit && seed.is_multiple_of(2),
                tables: 6,
                large: u64::from(dice.chance(20)) as _,
                statements: 0,
                refused: 0,
            },
            log: Log::default(),
            writers: [session(Kind::Sqlite), session(Kind::Sqlite)],
            reader: session(Kind::Sqlite),
            duckdb: session(Kind::Duckdb),
            attached: [false; 2],
            paused: [false; 2],
            made: [false; 2],
            lake: seed.is_multiple_of(3).then(|| {
                let extension = tools.ducklake.display();
                format!("LOAD '{extension}'; ATTACH 'ducklake:lake.ducklake' AS lake (DATA_PATH 'files'); USE lake")
            }),
            terms: Terms { all_fit, rounds: false, rejects: false },
            compared: 0,
            standing: 0,
            dice,
        };

        case.writers[0].open(STORE).unwrap();
        case.writers[0].run("PRAGMA synchronous = OFF").unwrap();
        for _ in 0..3 {
            case.historian
                .create_table(&mut case.writers[0], &mut case.log);
        }
        for _ in 0..8 {
            case.write(0);
        }

        // Main's mirror may already run when the branch is created.
        case.duckdb.open("olap.db").unwrap();
        case.open_lake();
        if case.dice.chance(50) {
            case.attach(0);
        }
        case.writers[0]
            .run("SELECT maniac_branch_create('side')")
            .unwrap();
        case.log.add("SELECT maniac_branch_create('side');");
        case.writers[1]
            .open(&format!("{STORE}&branch=side"))
            .unwrap();
        case
    }

    /// Attaches the branch's mirror before the branches differ. A later attach may copy every
    /// table, and would then not test the tables that stand on others.
    fn attach_at_the_fork(&mut self) {
        self.attach(1);
        self.check(1, false);
        assert!(
            self.standing > 0,
            "the branch's mirror has copied every table"
        );
    }

    /// Takes `steps` random steps, and then checks both mirrors at their heads and in the past.
    fn run(&mut self, steps: u64) {
        for _ in 0..steps {
            let index = self.dice.below(2) as usize;
            self.write(index);
            match self.dice.below(16) {
                0..=2 => self.attach(index),
                3 if self.attached[index] => {
                    self.duck(&format!("CALL maniac_detach('{}')", BRANCHES[index].1));
                    self.attached[index] = false;
                }
                4 | 5 if self.attached[index] => {
                    let verb = if self.paused[index] {
                        "resume"
                    } else {
                        "pause"
                    };
                    self.duck(&format!("CALL maniac_{verb}('{}')", BRANCHES[index].1));
                    self.paused[index] = !self.paused[index];
                }
                6 => self.kill(),
                7..=12 => {
                    let meanwhile = self.dice.chance(50);
                    self.check(index, meanwhile);
                }
                13 if self.attached[index] && self.lake.is_some() => {
                    self.duck(&format!("CALL maniac_maintain('{}')", BRANCHES[index].1));
                }
                _ => {}
            }
        }

        // Let both mirrors catch up.
        while let Some(index) = self.attached.iter().position(|attached| !attached) {
            self.attach(index);
        }
        for (index, (_, schema)) in BRANCHES.into_iter().enumerate() {
            if self.paused[index] {
                self.paused[index] = false;
                self.duck(&format!("CALL maniac_resume('{schema}')"));
            }
            self.duck(&format!("CALL maniac_wait('{schema}')"));
        }

        for index in 0..BRANCHES.len() {
            self.check(index, false);
            self.check_the_past(index);
        }
        self.check_the_difference();
        let states = self.duck("SELECT DISTINCT state FROM maniac_status()");
        assert_eq!(states, [[Value::Text("Streaming".into())]]);

        self.duckdb.exit().unwrap();
        self.reader.exit().unwrap();
        for writer in self.writers.iter_mut() {
            writer.exit().unwrap();
        }
    }

    /// Runs a few random transactions in a branch.
    fn write(&mut self, index: usize) {
        self.log.add(format!("-- on {}:", BRANCHES[index].0));
        let ddl = *self.dice.pick(&[0, 0, 0, 5, 30]);
        for _ in 0..1 + self.dice.below(4) {
            self.historian
                .transact(&mut self.writers[index], &mut self.log, ddl);
        }
    }

    /// Attaches a branch's mirror unless it is attached. The first attempt is sometimes killed.
    fn attach(&mut self, index: usize) {
        // The branch's mirror begins over main's, if that is there.
        if index == 1 && !self.attached[0] && !self.made[1] {
            self.attach(0);
        }
        if self.attached[index] {
            return;
        }

        let (branch, schema) = BRANCHES[index];
        let over = if index == 1 && self.attached[0] {
            ", base_mirror := 'shop'"
        } else {
            ""
        };
        let mode = self.dice.pick(&[
            "",
            ", mode := 'streaming'",
            ", batch_size := 3, batch_interval := '20 ms'",
        ]);
        let lake = if self.lake.is_some() {
            ", lake := 'lake'"
        } else {
            ""
        };
        let sql = format!(
            "CALL maniac_attach('shop.maniac', branch := '{branch}', schema := '{schema}', on_mismatch := 'widen'{over}{mode}{lake})"
        );

        if self.dice.chance(10) {
            self.log.add(format!("{sql} -- killed"));
            self.duckdb.send(&sql).unwrap();
            std::thread::sleep(Duration::from_millis(self.dice.below(60)));
            self.kill();
            return self.attach(index);
        }
        self.duck(&sql);
        self.attached[index] = true;
        self.paused[index] = false;
        self.made[index] = true;
    }

    /// Kills DuckDB, which leaves both mirrors detached.
    fn kill(&mut self) {
        if self.duckdb.process_id().is_some() {
            self.log.add("-- duckdb is killed");
            self.duckdb.kill().unwrap();
            self.open_lake();
        }
        self.attached = [false; 2];
        self.paused = [false; 2];
    }

    fn open_lake(&mut self) {
        if let Some(lake) = self.lake.clone() {
            self.duck(&lake);
        }
    }

    /// Runs a statement in DuckDB that must succeed.
    fn duck(&mut self, sql: &str) -> Vec<Vec<Value>> {
        self.log.add(format!("-- duckdb: {sql}"));
        self.duckdb
            .run(sql)
            .unwrap_or_else(|error| panic!("{sql}: {error}"))
    }

    /// Returns what SQLite has in a branch at a version.
    fn source(&mut self, index: usize, version: i64) -> SourceContent {
        self.reader
            .open(&format!(
                "{STORE}&branch={}&at={version}",
                BRANCHES[index].0
            ))
            .unwrap();
        content::source(&mut self.reader).unwrap()
    }

    /// Compares what a mirror shows in one transaction with SQLite at the version that it reports.
    /// With `meanwhile`, both branches commit during that transaction.
    fn check(&mut self, index: usize, meanwhile: bool) {
        if !self.made[index] {
            return;
        }
        let schema = BRANCHES[index].1;
        self.duckdb.run("BEGIN").unwrap();
        let version_query = match self.lake {
            None => format!("SELECT version FROM {schema}._maniac_state"),
            Some(_) => content::version_in_lake(schema),
        };
        let version = integer(&self.duckdb.run(&version_query).unwrap()[0][0]);
        if meanwhile {
            for index in 0..2 {
                self.write(index);
            }
        }
        let shown = content::shown(&mut self.duckdb, schema, "")
            .unwrap_or_else(|error| panic!("{schema}: {error}"));
        self.duckdb.run("COMMIT").unwrap();
        let overlays = self
            .duckdb
            .run(&format!("SELECT count(*) FROM {schema}._maniac_overlays"));
        if let Ok(rows) = overlays {
            self.standing += integer(&rows[0][0]) as usize;
        }

        self.log.add(format!("-- {schema} shows version {version}"));
        let source = self.source(index, version);
        match content::differences(&source, &shown, self.terms) {
            Ok(compared) => self.compared += compared,
            Err(message) => panic!("{schema} at version {version}: {message}"),
        }
    }

    /// Compares `maniac_branch_diff` with a comparison of all rows, for the tables that have the
    /// same columns in both branches.
    fn check_the_difference(&mut self) {
        let [from, to] = BRANCHES.map(|(_, schema)| schema);
        let tables = |schema: &str| {
            format!(
                "(SELECT table_name, mirror_table, list([column_name, mirror_column, mirror_type] ORDER BY position) AS columns \
                 FROM {schema}._maniac_columns GROUP BY ALL)"
            )
        };
        let both = self.duck(&format!(
            "SELECT a.mirror_table, b.mirror_table FROM {} a JOIN {} b USING (table_name, columns)",
            tables(from),
            tables(to)
        ));
        for row in both {
            let [Value::Text(old), Value::Text(new)] = row.as_slice() else {
                panic!("two names: {row:?}")
            };
            let reported = |kinds: &str| {
                format!("(SELECT * EXCLUDE (change_type) FROM d WHERE change_type IN ({kinds}))")
            };
            let removed = reported("'delete', 'update_preimage'");
            let added = reported("'insert', 'update_postimage'");
            let old_rows = format!("(FROM {from}.{})", quote(old));
            let new_rows = format!("(FROM {to}.{})", quote(new));
            let except = |left: &str, right: &str| format!("({left} EXCEPT ALL {right})");
            let only_old = except(&old_rows, &new_rows);
            let reported_old = except(&removed, &added);
            let only_new = except(&new_rows, &old_rows);
            let reported_new = except(&added, &removed);
            let sql = format!(
                "WITH d AS MATERIALIZED (FROM maniac_branch_diff('{from}', '{to}', {})) SELECT \
                 (SELECT count(*) FROM {}) + (SELECT count(*) FROM {}) + \
                 (SELECT count(*) FROM {}) + (SELECT count(*) FROM {})",
                literal(old),
                except(&only_old, &reported_old),
                except(&reported_old, &only_old),
                except(&only_new, &reported_new),
                except(&reported_new, &only_new),
            );
            match self.duckdb.run(&sql) {
                Ok(count) => assert_eq!(integer(&count[0][0]), 0, "{sql}"),
                // The function refuses a table whose keys hold NULL.
                Err(error) => assert!(
                    error.to_string().contains("cannot be determined"),
                    "{sql}: {error}"
                ),
            }
        }
    }

    /// Compares `maniac_query_at` with SQLite at three random versions of a branch.
    fn check_the_past(&mut self, index: usize) {
        let (branch, schema) = BRANCHES[index];
        let head = integer(&self.writers[index].run("SELECT maniac_head()").unwrap()[0][0]) as u64;
        for _ in 0..3 {
            let version = self.dice.below(head) as i64 + 1;
            self.log.add(format!("-- {schema} at version {version}"));
            let source = self.source(index, version);
            let shown = content::past(&mut self.duckdb, schema, version, &source);
            let shown =
                shown.unwrap_or_else(|error| panic!("{branch} at version {version}: {error}"));
            match content::differences(&source, &shown, self.terms) {
                Ok(compared) => self.compared += compared,
                Err(message) => panic!("{branch} at version {version}, asked for: {message}"),
            }
        }
    }
}

fn integer(value: &Value) -> i64 {
    match value {
        Value::Integer(digits) => digits.parse().unwrap(),
        other => panic!("an integer: {other:?}"),
    }
}

#[test]
fn a_branch_over_another_is_sqlites_at_every_version() {
    let first = number("MANIAC_SEED", 1);
    let cases = number("MANIAC_CASES", 1);
    let steps = number("MANIAC_STEPS", 25);
    println!("branches_over: MANIAC_SEED={first} MANIAC_CASES={cases} MANIAC_STEPS={steps}");

    let mut statements = 0;
    let mut compared = 0;
    let mut standing = 0;
    for seed in first..first + cases {
        let directory = tempfile::Builder::new()
            .prefix("maniac-branches-")
            .tempdir()
            .unwrap();
        let mut case = Case::new(seed, directory.path());
        let run = || {
            if !seed.is_multiple_of(4) {
                case.attach_at_the_fork();
            }
            case.run(steps);
        };
        if let Err(panic) = catch_unwind(AssertUnwindSafe(run)) {
            println!("{}", case.log.text());
            let message = panic
                .downcast::<String>()
                .map_or_else(|_| "see above".to_string(), |message| *message);
            if std::env::var_os("MANIAC_SLT_KEEP").is_some() {
                println!("kept: {}", directory.keep().display());
            }
            panic!(
                "{message}\nMANIAC_SEED={seed} MANIAC_CASES=1 MANIAC_STEPS={steps} runs this one alone"
            );
        }
        statements += case.historian.statements;
        compared += case.compared;
        standing += case.standing;
    }

    println!(
        "{statements} statements, {compared} values compared, {standing} tables that stood on others"
    );
    assert!(compared > 0);
}
