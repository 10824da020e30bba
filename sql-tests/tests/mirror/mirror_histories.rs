//! Random histories with changes of the schema, mirrored into native tables, a DuckLake and tiers
//! through random batches, pauses, flushes, maintenance, detaches and kills; some with many tables,
//! some with transactions of thousands of rows, some with type mismatches that are all numbers.
//! Whatever version a mirror shows, its tables, columns, types and rows are those of SQLite at that
//! version. What it shows is read in one transaction, also while the mirror follows.
//!
//! `MANIAC_SEED` sets the first case, `MANIAC_CASES` how many there are, `MANIAC_STEPS` how long
//! each is.

use std::collections::BTreeMap;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::rc::Rc;
use std::time::Duration;

use maniac_sql_tests::dice::Dice;
use maniac_sql_tests::histories::content::{self, SourceContent, Terms};
use maniac_sql_tests::histories::values::Mismatches;
use maniac_sql_tests::histories::{Historian, Log};
use maniac_sql_tests::repairs::allow_key_clashes;
use maniac_sql_tests::{Failure, Kind, Session, Tools, Value, number};

const STORE: &str = "file:shop.maniac?vfs=maniac";

/// A flush after a backlog of schema changes takes half a minute of a processor, and its thread
/// gives way to others.
const TIMEOUT: Duration = Duration::from_secs(600);

/// So many versions of the source are kept in memory.
const MAX_SOURCES: usize = 10;

/// The name of each mirror, and the schema that has its tables.
const MIRRORS: [(&str, &str); 3] = [
    ("shop", "shop"),
    ("laked", "lake.laked"),
    ("tiered", "tiered"),
];
const LAKED: usize = 1;
const TIERED: usize = 2;

#[derive(Clone, Copy, Default)]
struct Mirror {
    attached: bool,
    paused: bool,
    /// The newest version that it was seen to show.
    shown: i64,
}

impl Mirror {
    fn is_running(self) -> bool {
        self.attached && !self.paused
    }
}

/// One random history. Its arrays have an element for each of `MIRRORS`.
struct Case {
    tools: Tools,
    dice: Dice,
    historian: Historian,
    log: Log,
    writer: Session,
    /// Writes to another branch, which no mirror may show.
    brancher: Session,
    reader: Session,
    duckdb: Session,
    mirrors: [Mirror; 3],
    /// The mirrors' values of `on_mismatch`.
    policies: [&'static str; 3],
    terms: [Terms; 3],
    /// Where the tiered mirror's old files go.
    cold: std::path::PathBuf,
    /// DuckDB's threads. Most cases have one: with more, each of a lake's many small queries is
    /// handed from one to another.
    threads: u64,
    lake_loaded: bool,
    /// What SQLite has at the versions that were compared last.
    sources: BTreeMap<i64, Rc<SourceContent>>,
    /// Values compared.
    compared: usize,
    /// Tables that were read from native tables and the lake at once.
    merged: i64,
}

impl Case {
    /// Creates a store with random settings and a few tables. No mirror is attached yet.
    fn new(seed: u64, directory: &std::path::Path) -> Case {
        let tools = Tools::find();
        let mut dice = Dice::seeded(seed);
        let session = |kind| Session::new(kind, &tools, directory);
        let mut writer = session(Kind::Sqlite);
        writer.open(STORE).unwrap();
        let page_size = dice.pick(&[512, 1024, 4096, 4096, 65536]);
        let encoding = dice.pick(&["UTF-8", "UTF-8", "UTF-8", "UTF-16le"]);
        let vacuum = dice.pick(&["NONE", "NONE", "FULL"]);
        let setup = format!(
            "PRAGMA page_size = {page_size}; PRAGMA encoding = '{encoding}'; PRAGMA auto_vacuum = {vacuum}; \
             PRAGMA synchronous = OFF;"
        );
        writer.run(&setup).unwrap();
        let mut log = Log::default();
        log.add(setup);

        let all_fit = dice.chance(30);
        let policies = std::array::from_fn(|_| *dice.pick(&["null", "round", "widen", "widen"]));
        // Few cases have large transactions, because each comparison reads all rows.
        let large = if dice.chance(25) {
            1 + dice.below(3)
        } else {
            0
        };
        let historian = Historian {
            dice: Dice::seeded(dice.below(u64::MAX)),
            mismatches: if all_fit {
                Mismatches::NONE
            } else {
                Mismatches {
                    percent: *dice.pick(&[1, 5, 20]),
                    numbers: dice.chance(50),
                }
            },
            clashing: !all_fit && dice.chance(25),
            tables: *dice.pick(&[6, 6, 6, 40]),
            large,
            statements: 0,
            refused: 0,
        };
        let mut case = Case {
            historian,
            log,
            writer,
            brancher: session(Kind::Sqlite),
            reader: session(Kind::Sqlite),
            duckdb: session(Kind::Duckdb),
            mirrors: [Mirror::default(); 3],
            policies,
            terms: policies.map(|policy| Terms {
                all_fit,
                rounds: policy == "round",
                rejects: policy == "null",
            }),
            threads: if seed.is_multiple_of(5) { 2 } else { 1 },
            lake_loaded: false,
            sources: BTreeMap::new(),
            compared: 0,
            merged: 0,
            cold: directory.join("cold"),
            tools,
            dice,
        };

        for _ in 0..1 + case.dice.below(case.historian.tables as u64 / 2) {
            case.historian.create_table(&mut case.writer, &mut case.log);
        }
        case.writer
            .run("SELECT maniac_branch_create('side')")
            .unwrap();
        case.brancher.open(&format!("{STORE}&branch=side")).unwrap();
        case.duckdb.set_timeout(TIMEOUT);
        case.duckdb.open("olap.db").unwrap();
        case
    }

    /// Takes `steps` random steps, and then checks the mirrors at the head and in the past.
    fn run(&mut self, steps: u64) {
        for _ in 0..steps {
            self.write();
            match self.dice.below(30) {
                0..=3 => self.attach_some(),
                4 => self.pause_or_resume(),
                5 => self.detach(),
                6 | 7 => self.kill(),
                8 | 9 => self.check_waited(),
                10..=13 => self.check_in_stream(),
                14 => self.maintain(),
                15 => self.check_at_rest(),
                16..=19 => self.flush(),
                20..=23 => {
                    self.writer.run("SELECT maniac_gc()").unwrap();
                    self.log.add("SELECT maniac_gc();");
                }
                _ => {}
            }
        }

        self.check_at_rest();
        self.check_the_past();

        self.duckdb.exit().unwrap();
        self.brancher.exit().unwrap();
        self.reader.exit().unwrap();
        self.writer.exit().unwrap();
    }

    /// Runs some transactions of a random kind.
    fn write(&mut self) {
        match self.dice.below(20) {
            0 => {
                self.writer.run("VACUUM").unwrap();
                self.log.add("VACUUM;");
            }
            1 | 2 => {
                self.log.add("-- on another branch:");
                for _ in 0..1 + self.dice.below(3) {
                    self.historian
                        .transact(&mut self.brancher, &mut self.log, 10);
                }
                self.log.add("-- back on main");
            }
            3 => {
                // Many small commits follow each other.
                for _ in 0..5 + self.dice.below(60) {
                    self.historian.statement(&mut self.writer, &mut self.log, 0);
                }
            }
            4 => {
                // Most of these statements change the schema, as a migration does.
                for _ in 0..5 + self.dice.below(25) {
                    self.historian
                        .statement(&mut self.writer, &mut self.log, 70);
                }
            }
            _ => {
                let ddl = *self.dice.pick(&[0, 0, 5, 30]);
                for _ in 0..1 + self.dice.below(5) {
                    self.historian
                        .transact(&mut self.writer, &mut self.log, ddl);
                }
            }
        }
    }

    fn head(&mut self) -> i64 {
        integer(&self.writer.run("SELECT maniac_head()").unwrap()[0][0])
    }

    fn attach_some(&mut self) {
        for index in 0..MIRRORS.len() {
            if !self.mirrors[index].attached && self.dice.chance(70) {
                self.attach(index);
            }
        }
    }

    /// Returns a call of `maniac_attach` with random options that suit the mirror.
    fn attach_statement(&mut self, index: usize) -> String {
        let (name, _) = MIRRORS[index];
        let dice = &mut self.dice;
        let mut sql = format!(
            "CALL maniac_attach('shop.maniac', schema := '{name}', on_mismatch := '{}'",
            self.policies[index]
        );
        sql += &format!(
            ", batch_size := {}, batch_interval := '{} ms'",
            1 + dice.below(50),
            dice.pick(&[0, 1, 10, 50, 200])
        );
        if dice.chance(40) {
            sql += ", mode := 'streaming'";
        }
        if index >= LAKED {
            sql += &format!(
                ", lake := 'lake', maintenance_interval := '{} seconds'",
                dice.pick(&[0, 0, 1])
            );
        }
        if index == TIERED {
            let hot = dice.pick(&[0, 0, 0, 2, 3600]);
            let rows = dice.pick(&[5, 50, 20_000]);
            let dirty = dice.pick(&[0, 5, 50]);
            sql += &format!(
                ", tiered := true, flush_interval := '1 hour', hot_for := '{hot} seconds', flush_rows := {rows}, dirty_percent := {dirty}"
            );
            if dice.chance(40) {
                sql += &format!(
                    ", cold_after := '{} seconds', cold_path := '{}'",
                    dice.below(3),
                    self.cold.display()
                );
            }
            if dice.chance(30) {
                sql += ", temperature_half_life := '2 seconds'";
            }
        }
        sql + ")"
    }

    /// Attaches a mirror, or sometimes kills DuckDB during the attempt.
    fn attach(&mut self, index: usize) {
        if !self.lake_loaded {
            self.duck(&format!(
                "SET threads = {}; LOAD '{}'; ATTACH 'ducklake:lake.ducklake' AS lake (DATA_PATH 'files')",
                self.threads,
                self.tools.ducklake.display()
            ));
            self.lake_loaded = true;
        }
        let sql = self.attach_statement(index);
        if self.dice.chance(10) {
            self.log.add(format!("{sql} -- killed"));
            self.duckdb.send(&sql).unwrap();
            std::thread::sleep(Duration::from_millis(self.dice.below(60)));
            return self.kill();
        }
        self.duck(&sql);
        self.mirrors[index].attached = true;
        self.mirrors[index].paused = false;
    }

    fn pause_or_resume(&mut self) {
        for (index, (name, _)) in MIRRORS.into_iter().enumerate() {
            if self.mirrors[index].attached && self.dice.chance(60) {
                let verb = if self.mirrors[index].paused {
                    "resume"
                } else {
                    "pause"
                };
                self.duck(&format!("CALL maniac_{verb}('{name}')"));
                self.mirrors[index].paused = !self.mirrors[index].paused;
            }
        }
    }

    fn detach(&mut self) {
        let index = self.dice.below(3) as usize;
        if self.mirrors[index].attached {
            self.duck(&format!("CALL maniac_detach('{}')", MIRRORS[index].0));
            self.mirrors[index].attached = false;
        }
    }

    /// Kills DuckDB, whatever its mirrors are doing.
    fn kill(&mut self) {
        if self.duckdb.process_id().is_some() {
            self.log.add("-- duckdb is killed");
            self.duckdb.kill().unwrap();
        }
        self.lake_loaded = false;
        for mirror in self.mirrors.iter_mut() {
            mirror.attached = false;
        }
    }

    fn maintain(&mut self) {
        for index in [LAKED, TIERED] {
            if self.mirrors[index].attached {
                self.call_or_be_killed(&format!("CALL maniac_maintain('{}')", MIRRORS[index].0));
            }
        }
    }

    /// Flushes the tiered mirror if it is running, and checks that the lake is then current.
    fn flush(&mut self) {
        if !self.mirrors[TIERED].is_running() {
            return;
        }
        let head = self.head();
        if self.call_or_be_killed("CALL maniac_flush('tiered')") {
            let of_main = self
                .writer
                .run("SELECT max(version) FROM maniac_log('main')")
                .unwrap();
            let flushed = self.check_the_lake_alone();
            assert!((integer(&of_main[0][0])..=head).contains(&flushed));

            self.write();
            self.wait(TIERED, "");
            self.check(TIERED, |_| {});
        }
    }

    /// Runs a call, or sometimes kills DuckDB during it. Returns whether the call has finished.
    fn call_or_be_killed(&mut self, sql: &str) -> bool {
        if !self.dice.chance(20) {
            self.duck(sql);
            return true;
        }
        self.log.add(format!("-- duckdb: {sql} -- killed"));
        self.duckdb.send(sql).unwrap();
        std::thread::sleep(Duration::from_millis(self.dice.below(400)));
        self.kill();
        false
    }

    /// Checks what other clients see of the tiered mirror, and returns the version that they see.
    fn check_the_lake_alone(&mut self) -> i64 {
        self.duckdb.run("BEGIN").unwrap();
        let version = integer(
            &self
                .duckdb
                .run("SELECT version FROM lake.tiered._maniac_state")
                .unwrap()[0][0],
        );
        let shown = content::shown(&mut self.duckdb, "lake.tiered", "").unwrap();
        self.duckdb.run("COMMIT").unwrap();
        self.log
            .add(format!("-- lake.tiered shows version {version}"));
        self.compare(TIERED, version, &shown);
        version
    }

    /// Runs a statement in DuckDB that must succeed.
    fn duck(&mut self, sql: &str) -> Vec<Vec<Value>> {
        self.log.add(format!("-- duckdb: {sql}"));
        self.duckdb
            .run(sql)
            .unwrap_or_else(|error| panic!("{sql}: {error}"))
    }

    /// Waits for a mirror as long as it makes progress, because a busy machine may take minutes for
    /// a backlog.
    fn wait(&mut self, index: usize, arguments: &str) {
        let (name, _) = MIRRORS[index];
        let sql = format!("CALL maniac_wait('{name}'{arguments})");
        self.log.add(format!("-- duckdb: {sql}"));
        let mut before = None;
        while let Err(error) = self.duckdb.run(&sql) {
            let status =
                format!("SELECT applied_version FROM maniac_status() WHERE mirror = '{name}'");
            assert!(error.to_string().contains("and not yet"), "{sql}: {error}");
            let applied = Some(integer(&self.duckdb.run(&status).unwrap()[0][0]));
            assert!(applied != before, "{sql}: {error}");
            before = applied;
        }
    }

    /// Returns what SQLite has at a version.
    fn source(&mut self, version: i64) -> Rc<SourceContent> {
        if let Some(source) = self.sources.get(&version) {
            return source.clone();
        }
        self.reader.open(&format!("{STORE}&at={version}")).unwrap();
        let source = Rc::new(content::source(&mut self.reader).unwrap());
        // A version can have thousands of rows, so keep only a few.
        if self.sources.len() == MAX_SOURCES {
            self.sources.clear();
        }
        self.sources.insert(version, source.clone());
        source
    }

    /// Compares what a mirror shows in one transaction with SQLite at the version that it reports,
    /// and returns that version.
    fn check(&mut self, index: usize, while_reading: impl FnOnce(&mut Case)) -> i64 {
        let (_, schema) = MIRRORS[index];
        self.duckdb.run("BEGIN").unwrap();
        let version = integer(
            &self
                .duckdb
                .run(&format!("SELECT version FROM {schema}._maniac_state"))
                .unwrap()[0][0],
        );
        while_reading(self);
        let shown = content::shown(&mut self.duckdb, schema, "")
            .unwrap_or_else(|error| panic!("{schema}: {error}"));
        self.duckdb.run("COMMIT").unwrap();

        self.log.add(format!("-- {schema} shows version {version}"));
        assert!(
            version >= self.mirrors[index].shown,
            "{schema} showed {} before and now {version}",
            self.mirrors[index].shown
        );
        self.mirrors[index].shown = version;
        self.compare(index, version, &shown);
        if index == TIERED && self.mirrors[TIERED].attached {
            let merged = "SELECT count(*) FROM duckdb_views() WHERE schema_name = 'tiered' AND sql LIKE '%ANTI JOIN%'";
            self.merged += integer(&self.duckdb.run(merged).unwrap()[0][0]);
            self.check_the_lake_alone();
        }
        version
    }

    /// Requires that `shown` equals SQLite at `version`.
    fn compare(&mut self, index: usize, version: i64, shown: &content::Shown) {
        let source = self.source(version);
        match content::differences(&source, shown, self.terms[index]) {
            Ok(compared) => self.compared += compared,
            Err(message) => panic!("{} at version {version}: {message}", MIRRORS[index].1),
        }
    }

    /// Checks a random mirror without waiting for it, sometimes while the store changes.
    fn check_in_stream(&mut self) {
        let index = self.dice.below(3) as usize;
        if self.mirrors[index].attached {
            let meanwhile = self.dice.chance(50);
            self.check(index, |case| {
                if meanwhile {
                    case.write();
                }
            });
        }
    }

    /// Checks that a wait for a recent version returns only once a random mirror has reached it.
    fn check_waited(&mut self) {
        let index = self.dice.below(3) as usize;
        if !self.mirrors[index].is_running() {
            return;
        }

        let head = self.head();
        let version = head - self.dice.below(20.min(head as u64)) as i64;
        self.write();
        self.wait(index, &format!(", version := {version}"));

        // Versions of other branches come to no mirror of this one.
        let of_main = self
            .writer
            .run(&format!(
                "SELECT max(version) FROM maniac_log('main') WHERE version <= {version}"
            ))
            .unwrap();
        let shown = self.check(index, |_| {});
        assert!(
            shown >= integer(&of_main[0][0]),
            "{} was waited for until {version} and shows {shown}",
            MIRRORS[index].1
        );
    }

    /// Lets all mirrors catch up, and checks their tables and their status.
    fn check_at_rest(&mut self) {
        while let Some(index) = self.mirrors.iter().position(|mirror| !mirror.attached) {
            self.attach(index);
        }
        for (index, (name, _)) in MIRRORS.into_iter().enumerate() {
            if self.mirrors[index].paused {
                self.mirrors[index].paused = false;
                self.duck(&format!("CALL maniac_resume('{name}')"));
            }
            self.wait(index, "");
        }

        let head = self.head();
        for (index, (name, schema)) in MIRRORS.into_iter().enumerate() {
            let shown = content::shown(&mut self.duckdb, schema, "")
                .unwrap_or_else(|error| panic!("{schema}: {error}"));
            self.compare(index, head, &shown);
            let strays = content::strays(&mut self.duckdb, schema, &shown).unwrap();
            assert!(
                strays.is_empty(),
                "{schema} has or lacks the tables {strays:?}"
            );

            let status = self.duckdb.run(&format!(
                "SELECT state, errors, last_error, repaired_tables, widened_columns, rejected_values FROM maniac_status() WHERE mirror = '{name}'"
            ));
            let status = status.unwrap();
            let [
                Value::Text(state),
                errors,
                last,
                repaired,
                widened,
                rejected,
            ] = status[0].as_slice()
            else {
                panic!("{status:?}")
            };
            assert!(
                state == "Streaming" && integer(errors) == 0,
                "{schema}: {state}, {errors} errors: {last}"
            );
            assert!(
                integer(repaired) == 0 || self.historian.clashing,
                "{schema}: {repaired} tables were repaired"
            );
            assert!(
                integer(widened) == 0 || !self.terms[index].all_fit,
                "{schema}: {widened} columns were widened"
            );
            assert!(
                integer(rejected) == 0 || self.terms[index].rejects,
                "{schema}: {rejected} values were put aside"
            );
        }
    }

    /// Checks the lake's snapshots for six random earlier versions.
    fn check_the_past(&mut self) {
        let head = self.head() as u64;
        for _ in 0..6 {
            let asked = self.dice.below(head) as i64 + 1;
            let (snapshot, version) = match self.snapshot_at_or_before(asked) {
                Ok(snapshot_and_version) => snapshot_and_version,
                Err(error) if error.to_string().contains("it was not mirrored yet") => continue,
                Err(error) => panic!("snapshot of version {asked}: {error}"),
            };
            assert!(version <= asked, "asked for version {asked}, got {version}");
            let at = format!(" AT (VERSION => {snapshot})");
            match content::shown(&mut self.duckdb, "lake.laked", &at) {
                Ok(shown) => self.compare(LAKED, version, &shown),
                Err(error) => panic!("snapshot {snapshot}, version {version}: {error}"),
            }
        }
    }

    /// Returns the id of the snapshot that the lake has for a version, and the version in it.
    fn snapshot_at_or_before(&mut self, asked: i64) -> Result<(i64, i64), Failure> {
        let rows = self
            .duckdb
            .run(&format!("SELECT maniac_at_or_before('laked', {asked})"))?;
        let id = integer(&rows[0][0]);
        let rows = self.duckdb.run(&format!(
            "SELECT {id}::BIGINT, version FROM lake.laked._maniac_state AT (VERSION => {id})"
        ))?;
        Ok((integer(&rows[0][0]), integer(&rows[0][1])))
    }
}

fn integer(value: &Value) -> i64 {
    match value {
        Value::Integer(digits) => digits.parse().unwrap(),
        other => panic!("an integer: {other:?}"),
    }
}

#[test]
fn a_mirror_at_a_version_is_sqlite_at_that_version() {
    let first = number("MANIAC_SEED", 1);
    let cases = number("MANIAC_CASES", 1);
    let steps = number("MANIAC_STEPS", 12);
    println!("mirror_histories: MANIAC_SEED={first} MANIAC_CASES={cases} MANIAC_STEPS={steps}");

    let mut statements = 0;
    let mut compared = 0;
    let mut merged = 0;
    for seed in first..first + cases {
        let directory = tempfile::Builder::new()
            .prefix("maniac-histories-")
            .tempdir()
            .unwrap();
        let mut case = Case::new(seed, directory.path());
        if let Err(panic) = catch_unwind(AssertUnwindSafe(|| case.run(steps))) {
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
        if case.historian.clashing {
            allow_key_clashes();
        }
        println!("seed {seed} has passed");
        statements += case.historian.statements;
        compared += case.compared;
        merged += case.merged;
    }

    println!(
        "{statements} statements, {compared} values compared, {merged} tables read from several tiers"
    );
    assert!(compared > 0);
    assert!(merged > 0 || cases < 6);
}
