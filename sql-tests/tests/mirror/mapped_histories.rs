//! Random mappings over random histories: columns that are left out, renamed, cast and computed,
//! and rows that enter, leave and come back. At each version that is read, a mapped table is what
//! the same query gives over SQLite's rows of that version, `EXCEPT ALL` both ways, natively and in
//! a lake, through other mappings, evolutions, changes of the schema, pauses and kills. A table
//! whose mapping no longer fits keeps what it had before under another name, until it fits again.
//! The policy is `widen`, under which a failing expression yields NULL. See stops.py for the default.
//!
//! `MANIAC_SEED` sets the first case, `MANIAC_CASES` how many there are, `MANIAC_STEPS` how long
//! each is.

use std::collections::BTreeMap;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::time::Duration;

use maniac_sql_tests::dice::Dice;
use maniac_sql_tests::histories::content::lacks_rejects_table;
use maniac_sql_tests::histories::mapping::{self, Column, Mapping};
use maniac_sql_tests::histories::{Log, content, literal, quote};
use maniac_sql_tests::tools::{OLD_HOST, host};
use maniac_sql_tests::{Failure, Kind, Session, Tools, Value, number};

const STORE: &str = "file:shop.maniac?vfs=maniac";
const TABLES: [&str; 4] = ["orders", "items", "codes", "log"];
const DEFINITIONS: &str = "
    CREATE TABLE orders(id INTEGER PRIMARY KEY, kind TEXT, amount INTEGER, cost DECIMAL(10, 2), day TEXT);
    CREATE TABLE items(sku TEXT, lot INTEGER, name TEXT, price REAL, PRIMARY KEY (sku, lot)) WITHOUT ROWID;
    CREATE TABLE codes(code TEXT COLLATE NOCASE PRIMARY KEY, number INTEGER, note TEXT);
    CREATE TABLE log(line TEXT, number INTEGER);";

/// Names of mirrors, and where their tables are.
const MIRRORS: [(&str, &str); 2] = [("shop", "shop"), ("laked", "lake.laked")];

/// How many comparisons of tables have been made.
#[derive(Default)]
struct Comparisons {
    all: usize,
    /// Those of tables that had a mapping.
    mapped: usize,
    /// Those of tables whose mapping no longer fitted.
    stopped: usize,
}

/// One random history of a store and its two mirrors.
struct Case {
    dice: Dice,
    log: Log,
    writer: Session,
    reader: Session,
    duckdb: Session,
    attach: [String; 2],
    /// The mapping of each table in each mirror, and the version since which it has applied.
    mappings: BTreeMap<(&'static str, usize), (Mapping, i64)>,
    /// The versions that changed the schema, the first one included.
    alterations: Vec<i64>,
    /// The columns of each table at each of those versions, as far as they have been read.
    columns: BTreeMap<(&'static str, i64), Vec<Column>>,
    compared: Comparisons,
}

impl Case {
    fn new(seed: u64, directory: &std::path::Path) -> Case {
        let tools = Tools::find();
        let session = |kind| Session::new(kind, &tools, directory);
        let lake = format!(
            "LOAD '{}'; ATTACH IF NOT EXISTS 'ducklake:lake.ducklake' AS lake (DATA_PATH 'files')",
            tools.ducklake.display()
        );
        let mut case = Case {
            dice: Dice::seeded(seed),
            log: Log::default(),
            writer: session(Kind::Sqlite),
            reader: session(Kind::Sqlite),
            duckdb: session(Kind::Duckdb),
            attach: [
                "CALL maniac_attach('shop.maniac', batch_interval := '20 ms', admit := ['*'], on_mismatch := 'widen')"
                    .to_string(),
                format!(
                    "{lake}; CALL maniac_attach('shop.maniac', schema := 'laked', lake := 'lake', mode := 'streaming', \
                     admit := ['*'], on_mismatch := 'widen')"
                ),
            ],
            mappings: BTreeMap::new(),
            alterations: Vec::new(),
            columns: BTreeMap::new(),
            compared: Comparisons::default(),
        };
        case.writer.open(STORE).unwrap();
        case.writer
            .run(&format!("PRAGMA synchronous = OFF; {DEFINITIONS}"))
            .unwrap();
        let head = case.head();
        case.alterations.push(head);
        case.duckdb.open("olap.db").unwrap();
        case.attach_all();
        case
    }

    /// Takes `steps` random steps, and then checks both mirrors at the head.
    fn run(&mut self, steps: u64) {
        for _ in 0..steps {
            for _ in 0..1 + self.dice.below(4) {
                self.write();
            }
            let mirror = self.dice.below(2) as usize;
            match self.dice.below(20) {
                0 | 1 => self.alter(),
                2..=6 => self.map(mirror),
                7 => self.kill(true),
                8 => self.pause(mirror),
                9 => {
                    self.duck("CALL maniac_maintain('laked')");
                }
                _ => {
                    self.check(mirror, 0);
                }
            }
        }

        for mirror in 0..MIRRORS.len() {
            self.wait(mirror);
            // Commits that change nothing there leave no snapshot in a lake, which has the head's
            // rows all the same.
            let head = self.head();
            let reported = self.check(mirror, head);
            assert!(reported == head || mirror > 0);
        }
        for (mirror, (name, _)) in MIRRORS.iter().enumerate() {
            let state = if self.has_stopped_table(mirror) {
                "Degraded"
            } else {
                "Streaming"
            };
            let expected = [
                Value::Text(state.into()),
                Value::Integer("0".into()),
                Value::Integer("0".into()),
            ];
            let status = format!(
                "SELECT state, errors, repaired_tables FROM maniac_status(mirror := '{name}')"
            );
            assert_eq!(self.duck(&status), [expected]);
        }

        for session in [&mut self.duckdb, &mut self.reader, &mut self.writer] {
            session.exit().unwrap();
        }
    }

    /// Returns true if one of a mirror's mappings no longer fits.
    fn has_stopped_table(&mut self, mirror: usize) -> bool {
        let mut has_stopped_table = false;
        for table in TABLES {
            let columns = self.columns_at(table, i64::MAX);
            if let Some((mapping, _)) = self.mappings.get(&(table, mirror)) {
                has_stopped_table |= !mapping.fits(&columns);
            }
        }
        has_stopped_table
    }

    /// Waits for the head. The wait must fail exactly if a table has stopped.
    fn wait(&mut self, mirror: usize) {
        let call = format!("CALL maniac_wait('{}')", MIRRORS[mirror].0);
        if self.has_stopped_table(mirror) {
            let error = self.duckdb.run(&call).unwrap_err().to_string();
            assert!(error.contains("a table has stopped"), "{error}");
        } else {
            self.duck(&call);
        }
    }

    fn head(&mut self) -> i64 {
        integer(&self.writer.run("SELECT maniac_head()").unwrap())
    }

    fn attach_all(&mut self) {
        for (mirror, mut attach) in self.attach.clone().into_iter().enumerate() {
            // An attach that waits fails for a stopped table, and advises this option.
            if self.has_stopped_table(mirror) {
                attach.insert_str(attach.len() - ")".len(), ", wait := false");
            }
            self.duck(&attach);
        }
    }

    /// Runs a statement in DuckDB that must succeed.
    fn duck(&mut self, sql: &str) -> Vec<Vec<Value>> {
        self.log.add(format!("-- duckdb: {sql}"));
        self.duckdb
            .run(sql)
            .unwrap_or_else(|error| panic!("{sql}: {error}"))
    }

    /// Commits a transaction that changes some rows.
    fn write(&mut self) {
        let mut statements = "BEGIN;".to_string();
        for _ in 0..1 + self.dice.below(5) {
            let table = *self.dice.pick(&TABLES);
            let columns = self.columns_at(table, i64::MAX);
            let columns: Vec<Column> = columns
                .into_iter()
                .filter(|column| column.name != "_rowid_")
                .collect();
            let changed = self.dice.pick(&columns).clone();
            let by = self.dice.pick(&columns).clone();
            let new = value(&mut self.dice, &changed);
            let sought = value(&mut self.dice, &by);
            let changed = quote(&changed.name);
            let by = quote(&by.name);
            statements += &match self.dice.below(9) {
                0..=3 => {
                    let values: Vec<String> = columns
                        .iter()
                        .map(|column| value(&mut self.dice, column))
                        .collect();
                    format!(
                        "INSERT OR REPLACE INTO {table} VALUES ({});",
                        values.join(", ")
                    )
                }
                4..=7 => format!(
                    "UPDATE OR REPLACE {table} SET {changed} = {new} WHERE {by} IS {sought};"
                ),
                _ => format!("DELETE FROM {table} WHERE {by} IS {sought};"),
            };
        }
        statements += "COMMIT;";
        self.log.add(&statements);
        self.writer.run(&statements).unwrap();
    }

    /// Changes the columns of a table, or gives one back the name that it had.
    fn alter(&mut self) {
        let table = *self.dice.pick(&TABLES);
        let columns = self.columns_at(table, i64::MAX);
        let column = self.dice.pick(&columns).clone();
        let name = quote(&column.name);
        let number = self.alterations.len();
        // The model does not follow a concealed column. planted_secrets.py does.
        let is_concealed = (0..MIRRORS.len())
            .filter_map(|mirror| self.mappings.get(&(table, mirror)))
            .any(|(mapping, _)| mapping.conceals(&column));
        let statement = match (self.dice.below(4), column.name.strip_suffix("_was")) {
            (0, _) => format!("ALTER TABLE {table} ADD COLUMN more_{number} INTEGER DEFAULT 3"),
            _ if is_concealed => return,
            (1, _) if !column.in_key && columns.len() > 3 => {
                format!("ALTER TABLE {table} DROP COLUMN {name}")
            }
            (_, Some(before)) => format!(
                "ALTER TABLE {table} RENAME COLUMN {name} TO {}",
                quote(before)
            ),
            _ if column.name == "_rowid_" => return,
            _ => format!(
                "ALTER TABLE {table} RENAME COLUMN {name} TO {}",
                quote(&format!("{}_was", column.name))
            ),
        };
        self.log.add(format!("{statement};"));
        self.writer.run(&statement).unwrap();
        let head = self.head();
        self.alterations.push(head);
    }

    /// Gives a random table a random mapping, directly or by an evolution that may be rolled back.
    fn map(&mut self, mirror: usize) {
        let table = *self.dice.pick(&TABLES);
        let columns = self.columns_at(table, i64::MAX);
        let (before, _) = self
            .mappings
            .get(&(table, mirror))
            .cloned()
            .unwrap_or_default();
        let mapping = loop {
            let mapping = Mapping::random(&mut self.dice, table, &columns, mirror == 1);
            let is_refused = columns
                .iter()
                .any(|column| mapping.reveals(&before, column));
            if mapping.fits(&columns) && !is_refused {
                break mapping;
            }
        };
        let call = mapping.call(MIRRORS[mirror].0, table);

        if self.dice.chance(50) {
            self.evolve(
                mirror,
                table,
                &call.replacen("maniac_map", "maniac_evolve", 1),
                "Done",
                mapping,
            );
            if before.fits(&columns) && self.dice.chance(50) {
                self.write();
                let call = format!(
                    "CALL maniac_evolve_rollback('{}', '{table}')",
                    MIRRORS[mirror].0
                );
                self.evolve(mirror, table, &call, "RolledBack", before);
            }
            return;
        }

        if self.dice.chance(15) {
            // DuckDB is killed during the call.
            self.log.add(format!("-- duckdb: {call} -- killed"));
            self.duckdb.send(&call).unwrap();
            std::thread::sleep(Duration::from_millis(self.dice.below(60)));
            // The mapping has to fit when it is given again.
            self.kill(false);
        }
        self.duck(&call);
        let head = self.head();
        self.mappings.insert((table, mirror), (mapping, head));
    }

    /// Runs an evolution while rows change, perhaps through a kill, and requires the state `end`.
    fn evolve(
        &mut self,
        mirror: usize,
        table: &'static str,
        call: &str,
        end: &str,
        mapping: Mapping,
    ) {
        let (name, _) = MIRRORS[mirror];
        self.duck(call);
        for _ in 0..self.dice.below(8) {
            self.write();
            std::thread::sleep(Duration::from_millis(
                self.dice.below(5 + 80 * mirror as u64),
            ));
        }
        if self.dice.chance(30) {
            self.log.add("-- duckdb is killed");
            self.duckdb.kill().unwrap();
            self.attach_all();
        }

        let status =
            format!("SELECT state, error FROM maniac_evolve_status('{name}', wait := true)");
        assert_eq!(
            self.duck(&format!("{status} WHERE table_name = '{table}'")),
            [[Value::Text(end.into()), Value::Null]]
        );
        let head = self.head();
        self.mappings.insert((table, mirror), (mapping, head));
        self.check(mirror, 0);
    }

    /// Kills DuckDB, changes the store, and attaches both mirrors again.
    fn kill(&mut self, may_alter: bool) {
        self.log.add("-- duckdb is killed");
        self.duckdb.kill().unwrap();
        self.write();
        if self.dice.chance(30) && may_alter {
            self.alter();
        }
        self.attach_all();
    }

    /// Checks a paused mirror after rows and columns of the store have changed.
    fn pause(&mut self, mirror: usize) {
        let (name, _) = MIRRORS[mirror];
        self.duck(&format!("CALL maniac_pause('{name}')"));
        self.write();
        self.alter();
        self.write();
        self.check(mirror, 0);
        self.duck(&format!("CALL maniac_resume('{name}')"));
    }

    /// The columns that a table has at a version.
    fn columns_at(&mut self, table: &'static str, version: i64) -> Vec<Column> {
        let altered = self.altered(version);
        if let Some(columns) = self.columns.get(&(table, altered)) {
            return columns.clone();
        }
        self.reader.open(&format!("{STORE}&at={altered}")).unwrap();
        let columns = mapping::columns(&mut self.reader, table).unwrap();
        self.columns.insert((table, altered), columns.clone());
        columns
    }

    /// The newest version up to this one that changed the schema.
    fn altered(&self, version: i64) -> i64 {
        self.alterations
            .iter()
            .copied()
            .filter(|altered| *altered <= version)
            .max()
            .unwrap()
    }

    /// Compares what a mirror shows, wherever it is, and returns its version.
    fn check(&mut self, mirror: usize, least: i64) -> i64 {
        self.compare(mirror, least)
            .unwrap_or_else(|error| panic!("{}: {error}", MIRRORS[mirror].1))
    }

    /// Compares at the version that the mirror reports, which it returns, or at `least` if that is
    /// later.
    fn compare(&mut self, mirror: usize, least: i64) -> Result<i64, Failure> {
        let (name, schema) = MIRRORS[mirror];
        let version_query = match mirror {
            0 => format!("SELECT version FROM {schema}._maniac_state"),
            _ => content::version_in_lake(name),
        };
        // The table of rejects may be missing, which must not abort the transaction.
        if host() != OLD_HOST {
            self.duckdb.run(
                "SET default_transaction_invalidation_policy = 'SYNTACTIC_ERRORS_DO_NOT_INVALIDATE'",
            )?;
        }
        let reported = integer(&self.duckdb.run(&format!("BEGIN; {version_query}"))?);
        self.log
            .add(format!("-- {schema} shows version {reported}"));
        let version = reported.max(least);

        for table in TABLES {
            let (mapping, since) = self
                .mappings
                .get(&(table, mirror))
                .cloned()
                .unwrap_or_default();
            let has_rejects = match self
                .duckdb
                .run(&format!("FROM {schema}._maniac_rejects LIMIT 0"))
            {
                Ok(_) => true,
                Err(failure) if lacks_rejects_table(&failure) => false,
                Err(failure) => return Err(failure),
            };

            // A table whose mapping no longer fits shows the last version at which it did.
            let mut at = version;
            let differences = loop {
                let columns = self.columns_at(table, at);
                let prefix = if at < version { "_maniac_stopped_" } else { "" };
                let rows = rows_at(table, at);
                match mapping.differences(table, &columns, &rows, schema, has_rejects, prefix) {
                    Some(differences) => break differences,
                    None => at = self.altered(at) - 1,
                }
            };
            let counts = self.duckdb.run(&differences)?;
            assert!(
                are_zero(&counts[0]),
                "{schema} at version {version}, {table} at {at}: {counts:?}\n{}",
                mapping.call(name, table)
            );

            // Compare the history at a random version since the table has had this form.
            let since = since.max(self.altered(version));
            if at == version && since <= version {
                let then = since + self.dice.below((version - since) as u64 + 1) as i64;
                let columns = self.columns_at(table, then);
                let rows = rows_at(table, then);
                let in_deletes =
                    mapping.differences_in_deletes(table, &columns, &rows, schema, then);
                if let Some(differences) = mapping
                    .differences_in_history(&columns, &rows, schema, then)
                    .or(in_deletes)
                {
                    let counts = self.duckdb.run(&differences)?;
                    let call = mapping.call(name, table);
                    assert!(
                        are_zero(&counts[0]),
                        "{schema} at {version}, history of {table} at {then}: {counts:?}\n{call}"
                    );
                }
            }

            self.compared.all += 1;
            if self.mappings.contains_key(&(table, mirror)) {
                self.compared.mapped += 1;
            }
            if at < version {
                self.compared.stopped += 1;
            }
        }
        self.duckdb.run("COMMIT")?;
        Ok(reported)
    }
}

fn are_zero(counts: &[Value]) -> bool {
    counts
        .iter()
        .all(|count| *count == Value::Integer("0".into()))
}

/// Returns a table function with SQLite's rows of a table at a version.
fn rows_at(table: &str, at: i64) -> String {
    format!("maniac_scan('shop.maniac', '{table}', at := {at})")
}

/// Returns a random literal that the column can hold.
fn value(dice: &mut Dice, column: &Column) -> String {
    if !column.in_key && dice.chance(15) {
        return "NULL".to_string();
    }
    match column.declared.as_str() {
        "TEXT" => literal(&match dice.below(3) {
            0 => format!("2024-01-0{}", 1 + dice.below(5)),
            _ => dice.pick(&["a", "b", "soon", "", "7"]).to_string(),
        }),
        "INTEGER" => dice.below(9).to_string(),
        _ => format!("{}.{}", dice.below(5), dice.pick(&["0", "25", "5"])),
    }
}

fn integer(rows: &[Vec<Value>]) -> i64 {
    match &rows[0][0] {
        Value::Integer(digits) => digits.parse().unwrap(),
        other => panic!("an integer: {other:?}"),
    }
}

#[test]
fn a_mapped_table_is_its_query_over_sqlite_at_each_version() {
    let first = number("MANIAC_SEED", 1);
    let cases = number("MANIAC_CASES", 1);
    let steps = number("MANIAC_STEPS", 10);
    println!("mapped_histories: MANIAC_SEED={first} MANIAC_CASES={cases} MANIAC_STEPS={steps}");

    let mut compared = Comparisons::default();
    for seed in first..first + cases {
        let directory = tempfile::tempdir().unwrap();
        let mut case = Case::new(seed, directory.path());
        if let Err(panic) = catch_unwind(AssertUnwindSafe(|| case.run(steps))) {
            println!("{}", case.log.text());
            println!(
                "mapped_histories: failed with MANIAC_SEED={seed} MANIAC_CASES=1 MANIAC_STEPS={steps}"
            );
            if std::env::var_os("MANIAC_SLT_KEEP").is_some() {
                println!("kept: {}", directory.keep().display());
            }
            std::panic::resume_unwind(panic);
        }
        compared.all += case.compared.all;
        compared.mapped += case.compared.mapped;
        compared.stopped += case.compared.stopped;
    }

    let Comparisons {
        all,
        mapped,
        stopped,
    } = compared;
    println!("{all} tables compared, {mapped} of them mapped, {stopped} of these stopped");
    assert!(mapped > 0);
}
