//! Random numbers, and now and then a text, in columns of all numeric types: whatever type a
//! mirror's column has by then, it shows the numbers that SQLite shows, natively and in a lake, and
//! it has become text only where there is no other way.
//!
//! What SQLite shows is its own text for the value. A model that knows the rules of
//! `docs/reference/types.md` and those texts predicts which type an initial load takes.
//! `MANIAC_SEED` sets the first case, `MANIAC_CASES` how many there are.

use std::collections::BTreeMap;

use maniac_sql_tests::dice::Dice;
use maniac_sql_tests::{Kind, Session, Tools, Value};

const CASES: u64 = 2;
const ROUNDS: u64 = 6;
const ROWS: u64 = 12;

/// The name of each mirror, the schema that has its tables, and its arguments of the attach.
const MIRRORS: [(&str, &str, &str); 2] = [
    ("shop", "shop", ", schema := 'shop'"),
    ("laked", "lake.laked", ", lake := 'lake', schema := 'laked'"),
];

#[test]
fn a_mirror_shows_the_numbers_that_sqlite_shows() {
    let number =
        |name: &str, default| std::env::var(name).map_or(default, |value| value.parse().unwrap());
    let first = number("MANIAC_SEED", 1);
    let cases = number("MANIAC_CASES", CASES);

    let mut compared = 0;
    for seed in first..first + cases {
        println!("mirror_numbers: MANIAC_SEED={seed} MANIAC_CASES=1 runs this case alone");
        compared += Case::new(seed).run();
    }

    println!("{compared} values compared");
    assert!(compared > 0);
}

/// A number as it is shown: its digits without zeroes at either end, and the power of ten after
/// them.
#[derive(Clone, Debug, PartialEq)]
struct Shown {
    negative: bool,
    digits: String,
    exponent: i64,
}

impl Shown {
    /// Reads what SQLite or DuckDB print; `None` for infinities and other texts.
    fn read(text: &str) -> Option<Shown> {
        let negative = text.starts_with('-');
        let text = text.strip_prefix('-').unwrap_or(text);
        let (mantissa, exponent) = text.split_once(['e', 'E']).unwrap_or((text, "0"));
        let (whole, fraction) = mantissa.split_once('.').unwrap_or((mantissa, ""));
        let digits = format!("{whole}{fraction}");
        if digits.is_empty() || !digits.bytes().all(|digit| digit.is_ascii_digit()) {
            return None;
        }
        let exponent = exponent.parse::<i64>().ok()? - fraction.len() as i64;
        Some(
            Shown {
                negative,
                digits,
                exponent,
            }
            .normal(),
        )
    }

    /// Removes the zeroes at both ends of the digits, so that equal numbers compare equal.
    fn normal(mut self) -> Shown {
        while self.digits.ends_with('0') {
            self.digits.pop();
            self.exponent += 1;
        }
        self.digits = self.digits.trim_start_matches('0').to_string();
        if self.digits.is_empty() {
            self.negative = false;
            self.exponent = 0;
        }
        self
    }

    /// Returns the number of digits after the point.
    fn scale(&self) -> i64 {
        (-self.exponent).max(0)
    }

    /// Returns the number of digits before the point.
    fn whole(&self) -> i64 {
        (self.digits.len() as i64 + self.exponent).max(0)
    }

    /// Rounds to `scale` digits after the point, with halves away from zero.
    fn rounded(&self, scale: i64) -> Shown {
        let surplus = self.scale() - scale;
        if surplus <= 0 {
            return self.clone();
        }
        let padded = format!("{:0>1$}", self.digits, surplus as usize + 1);
        let (kept, rest) = padded.split_at(padded.len() - surplus as usize);
        let up = u128::from(rest.as_bytes()[0] >= b'5');
        let digits = (kept.parse::<u128>().unwrap() + up).to_string();
        Shown {
            digits,
            exponent: self.exponent + surplus,
            ..self.clone()
        }
        .normal()
    }
}

/// A value in SQLite.
#[derive(Clone, Debug)]
struct Held {
    class: String,
    text: String,
    real: Option<f64>,
}

impl Held {
    /// SQLite 3.40.1 itself is not sure of the 15th digit where the next ones are 5000.
    fn is_tie(&self) -> bool {
        self.real.is_some_and(|real| {
            let written = format!("{real:.18e}").replace(['.', '-'], "");
            matches!(written.get(15..19), Some("5000" | "4999"))
        })
    }
}

struct Column {
    declared: String,
    /// Its types so far, by mirror.
    types: [String; 2],
}

/// One table with random numeric columns, and its two mirrors.
struct Case {
    dice: Dice,
    writer: Session,
    duckdb: Session,
    policies: [&'static str; 2],
    columns: Vec<Column>,
    /// Of a hundred values, so many are texts and blobs.
    strangers: u64,
    compared: usize,
    _directory: tempfile::TempDir,
}

impl Case {
    fn new(seed: u64) -> Case {
        let mut dice = Dice::seeded(seed);
        let tools = Tools::find();
        let directory = tempfile::tempdir().unwrap();
        let mut writer = Session::new(Kind::Sqlite, &tools, directory.path());
        writer.open("file:shop.maniac?vfs=maniac").unwrap();
        let columns: Vec<Column> = (0..8).map(|_| column(&mut dice)).collect();
        let declared = columns
            .iter()
            .enumerate()
            .map(|(n, column)| format!("c{n} {}", column.declared));
        let declared = declared.collect::<Vec<_>>().join(", ");
        writer
            .run(&format!(
                "CREATE TABLE t(id INTEGER PRIMARY KEY, {declared})"
            ))
            .unwrap();
        let mut duckdb = Session::new(Kind::Duckdb, &tools, directory.path());
        duckdb.open("olap.db").unwrap();
        let lake = tools.ducklake.display();
        duckdb
            .run(&format!(
                "LOAD '{lake}'; ATTACH 'ducklake:lake.ducklake' AS lake (DATA_PATH 'files')"
            ))
            .unwrap();
        let policies = std::array::from_fn(|_| *dice.pick(&["widen", "round"]));
        let strangers = *dice.pick(&[0, 0, 0, 3]);
        Case {
            dice,
            writer,
            duckdb,
            policies,
            columns,
            strangers,
            compared: 0,
            _directory: directory,
        }
    }

    /// Runs the case, and returns how many values it has compared.
    fn run(mut self) -> usize {
        // An initial load chooses the narrowest types.
        for _ in 0..self.dice.below(ROWS) {
            self.change();
        }
        for index in 0..2 {
            self.attach(index);
            self.check_first_types(index);
        }

        // The columns widen as the values change.
        for _ in 0..ROUNDS {
            for _ in 0..=self.dice.below(6) {
                self.change();
            }
            for (index, (name, ..)) in MIRRORS.into_iter().enumerate() {
                self.duckdb
                    .run(&format!("CALL maniac_wait('{name}')"))
                    .unwrap();
                self.check(index);
            }
        }
        self.duckdb.run("CALL maniac_maintain('laked')").unwrap();
        self.check(1);

        // A new load chooses the narrowest types again, whatever the old mirror had.
        let (name, schema, _) = MIRRORS[0];
        self.duckdb
            .run(&format!(
                "CALL maniac_detach('{name}'); DROP SCHEMA {schema} CASCADE"
            ))
            .unwrap();
        self.attach(0);
        for column in self.columns.iter_mut() {
            column.types[0].clear();
        }
        self.check_first_types(0);

        self.duckdb.exit().unwrap();
        self.writer.exit().unwrap();
        self.compared
    }

    fn attach(&mut self, index: usize) {
        let policy = self.policies[index];
        let arguments = MIRRORS[index].2;
        let sql =
            format!("CALL maniac_attach('shop.maniac', on_mismatch := '{policy}'{arguments})");
        self.duckdb.run(&sql).unwrap();
    }

    /// Commits one random change.
    fn change(&mut self) {
        let id = self.dice.below(ROWS);
        let n = self.dice.below(self.columns.len() as u64) as usize;
        let sql = match self.dice.below(10) {
            0 => format!("DELETE FROM t WHERE id = {id}"),
            1..=4 => {
                let value = self.value();
                format!("UPDATE t SET c{n} = {value} WHERE id % 4 = {}", id % 4)
            }
            5 => format!("UPDATE t SET c{n} = c{n} + 1 WHERE typeof(c{n}) IN ('integer', 'real')"),
            6 => {
                format!("UPDATE t SET c{n} = c{n} * 1.1 WHERE typeof(c{n}) IN ('integer', 'real')")
            }
            _ => {
                let values: Vec<String> = (0..self.columns.len()).map(|_| self.value()).collect();
                format!(
                    "INSERT OR REPLACE INTO t VALUES ({id}, {})",
                    values.join(", ")
                )
            }
        };
        self.writer.run(&sql).unwrap();
    }

    /// Returns a random literal, which is usually a number.
    fn value(&mut self) -> String {
        let dice = &mut self.dice;
        if dice.chance(self.strangers) {
            return dice.pick(&["'many'", "x'00ff'", "''"]).to_string();
        }
        let cents = (dice.below(2_000_000) as f64 - 1_000_000.0) / 100.0;
        match dice.below(24) {
            0..=2 => "NULL".to_string(),
            3..=7 => (dice.below(200) as i64 - 100).to_string(),
            8..=10 => format!("{cents:?}"),
            11..=13 => format!("{:?}", cents + 0.1 + 0.2),
            14 => format!("{:?}", cents / 7.0),
            15 => dice
                .pick(&["0", "1", "0.5", "-0.5", "2.5", "0.125"])
                .to_string(),
            16 => (9_007_199_254_740_990 + dice.below(6)).to_string(),
            17 => dice
                .pick(&[
                    "9223372036854775807",
                    "-9223372036854775808",
                    "1e19",
                    "-1e20",
                    "3e38",
                ])
                .to_string(),
            18 if dice.chance(30) => dice
                .pick(&["9e999", "-9e999", "1e300", "1e-300"])
                .to_string(),
            19 if dice.chance(30) => {
                let real = f64::from_bits((dice.below(1 << 32) << 32) | dice.below(1 << 32));
                if real.is_finite() {
                    format!("{real:?}")
                } else {
                    "0.1".to_string()
                }
            }
            _ => format!("{:?}", cents * 10f64.powi(dice.below(12) as i32 - 4)),
        }
    }

    /// Returns the values of column `n` by the rows' ids, without blobs.
    fn held(&mut self, n: usize) -> BTreeMap<String, Held> {
        let sql = format!(
            "SELECT id, typeof(c{n}), CAST(c{n} AS TEXT), c{n} FROM t WHERE typeof(c{n}) <> 'blob'"
        );
        let rows = self.writer.run(&sql).unwrap();
        let mut values = BTreeMap::new();
        for row in &rows {
            let real = match row[3] {
                Value::Real(real) => Some(real),
                _ => None,
            };
            let held = Held {
                class: plain(&row[1]),
                text: plain(&row[2]),
                real,
            };
            values.insert(row[0].to_string(), held);
        }
        values
    }

    /// Compares the column types of an initial load with the model's, and all values.
    fn check_first_types(&mut self, index: usize) {
        self.check(index);
        for n in 0..self.columns.len() {
            // An empty text becomes NULL, and does not decide the type.
            let held: Vec<Held> = self
                .held(n)
                .into_values()
                .filter(|held| !held.text.is_empty())
                .collect();
            let blobs = self
                .writer
                .run(&format!(
                    "SELECT count(*) FROM t WHERE typeof(c{n}) = 'blob'"
                ))
                .unwrap();
            if held.iter().any(Held::is_tie) {
                continue;
            }
            let column = &self.columns[n];
            let strangers =
                blobs[0][0].to_string() != "0" || held.iter().any(|held| held.class == "text");
            let rounds = self.policies[index] == "round";
            let expected = narrowest(&column.declared, &held, strangers, rounds, index == 1);
            assert_eq!(
                column.types[index], expected,
                "c{n} {} with {held:?}",
                column.declared
            );
        }
    }

    /// Compares all values of a mirror with SQLite's, and records its column types.
    fn check(&mut self, index: usize) {
        let (_, schema, _) = MIRRORS[index];
        let described = self
            .duckdb
            .run(&format!("SELECT column_type FROM (DESCRIBE {schema}.t)"))
            .unwrap();
        for n in 0..self.columns.len() {
            let now = plain(&described[n + 1][0]);
            let held = self.held(n);
            let column = &mut self.columns[n];
            let before = std::mem::replace(&mut column.types[index], now.clone());
            let what = format!(
                "{schema} c{n} {}, {before} before and {now} now",
                column.declared
            );
            // A column gets a narrower type back only instead of being or becoming VARCHAR.
            let has_narrowed = rank(&column.declared, &now) < rank(&column.declared, &before);
            if has_narrowed && before != "VARCHAR" {
                assert!(before.starts_with("DECIMAL"), "{what}: went back");
                let values = Vec::from_iter(held.values().cloned());
                let wider = narrowest(&before, &values, false, false, index == 1);
                assert!(!wider.starts_with("DECIMAL"), "{what}: {wider} would do");
            }

            let rounds = self.policies[index] == "round" && column.declared.starts_with("DECIMAL(");
            let rows = self
                .duckdb
                .run(&format!("SELECT id, CAST(c{n} AS VARCHAR) FROM {schema}.t"))
                .unwrap();
            let shown: BTreeMap<String, String> = rows
                .iter()
                .map(|row| (row[0].to_string(), plain(&row[1])))
                .collect();
            for (id, held) in &held {
                let shown = shown
                    .get(id)
                    .unwrap_or_else(|| panic!("{what}: no row {id}"));
                assert!(
                    is_shown(held, shown, &now, rounds),
                    "{what}: row {id} is {held:?}, shown as {shown}"
                );
                self.compared += 1;
            }
        }
    }
}

/// Returns a column with a random numeric type.
fn column(dice: &mut Dice) -> Column {
    let declared = match dice.below(8) {
        0 => "BOOLEAN".to_string(),
        1 | 2 => "INTEGER".to_string(),
        3 => "NUMERIC".to_string(),
        4 => "REAL".to_string(),
        _ => {
            let most = if dice.chance(30) { 38 } else { 12 };
            let width = 1 + dice.below(most);
            format!("DECIMAL({width},{})", dice.below(width + 1))
        }
    };
    Column {
        declared,
        types: Default::default(),
    }
}

/// Whether a mirror's text stands for what SQLite holds.
fn is_shown(held: &Held, shown: &str, mirror: &str, rounds: bool) -> bool {
    let same = || Shown::read(&held.text) == Shown::read(shown);
    match (held.class.as_str(), mirror) {
        ("null", _) => shown == "NULL",
        ("text", _) if held.text.is_empty() && mirror != "VARCHAR" => shown == "NULL",
        ("text", _) => mirror == "VARCHAR" && shown == held.text,
        (_, "BOOLEAN") => {
            (shown, held.text.as_str()) == ("true", "1")
                || (shown, held.text.as_str()) == ("false", "0")
        }
        ("real", "DOUBLE" | "VARCHAR") => shown.parse().ok() == held.real,
        (_, decimal) if decimal.starts_with("DECIMAL") && rounds && !held.is_tie() => {
            let (_, scale) = digits_of(decimal);
            Shown::read(&held.text).map(|number| number.rounded(scale)) == Shown::read(shown)
        }
        _ => held.is_tie() || same(),
    }
}

/// Returns how many digits a DECIMAL type has before and after the point.
fn digits_of(decimal: &str) -> (i64, i64) {
    let digits = decimal
        .strip_prefix("DECIMAL(")
        .and_then(|rest| rest.strip_suffix(')'))
        .unwrap();
    let (width, scale) = digits.split_once(',').unwrap();
    let width: i64 = width.parse().unwrap();
    let scale: i64 = scale.parse().unwrap();
    (width - scale, scale)
}

/// Ranks a mirror's type among those that a declared type can widen to. Wider types rank higher.
fn rank(declared: &str, mirror: &str) -> (i64, i64, i64) {
    let ladder = if declared.starts_with("DECIMAL(") {
        ["", "DECIMAL", "DOUBLE", "VARCHAR", "", ""]
    } else {
        [
            "BOOLEAN", "BIGINT", "DOUBLE", "HUGEINT", "DECIMAL", "VARCHAR",
        ]
    };
    if mirror.is_empty() {
        return (-1, 0, 0);
    }
    let name = mirror.split('(').next().unwrap();
    let step = ladder
        .iter()
        .position(|step| *step == name)
        .unwrap_or_else(|| panic!("{declared} became {mirror}"));
    let (whole, scale) = if name == "DECIMAL" {
        digits_of(mirror)
    } else {
        (0, 0)
    };
    (step as i64, scale, whole)
}

/// Returns the type that an initial load gives a column with these values.
fn narrowest(declared: &str, held: &[Held], strangers: bool, rounds: bool, lake: bool) -> String {
    let (fits_first, decimal_room) = match declared {
        "BOOLEAN" => ("BOOLEAN", (19, 0)),
        "INTEGER" => ("BIGINT", (19, 0)),
        "NUMERIC" | "REAL" => ("DOUBLE", (19, 0)),
        decimal => (decimal, digits_of(decimal)),
    };
    if strangers {
        return "VARCHAR".to_string();
    }

    let is_decimal = declared.starts_with("DECIMAL(");
    let numbers = held.iter().filter(|held| held.class != "null");
    let shown: Option<Vec<Shown>> = numbers
        .clone()
        .map(|held| Shown::read(&held.text))
        .collect();
    let reals = numbers.clone().any(|held| held.class == "real");
    let integers = || numbers.clone().filter(|held| held.class == "integer");
    let largest = integers()
        .map(|held| held.text.parse::<i64>().unwrap().unsigned_abs())
        .max()
        .unwrap_or(0);

    // Find the digits before and after the point of a DECIMAL that holds all numbers, if any does.
    let decimal = shown.and_then(|shown| {
        let shown: Vec<Shown> = shown
            .into_iter()
            .map(|n| {
                if rounds && is_decimal {
                    n.rounded(decimal_room.1)
                } else {
                    n
                }
            })
            .collect();
        let most = |digits: fn(&Shown) -> i64| shown.iter().map(digits).max().unwrap_or(0);
        let whole = most(Shown::whole);
        let scale = most(Shown::scale).max(decimal_room.1);
        let room = decimal_room.0.max(whole).min(38 - scale);
        (scale <= 38 && room >= whole).then_some((room, scale))
    });
    let fits_double = largest <= 1 << 53;
    if is_decimal {
        return match decimal {
            Some((whole, scale)) => format!("DECIMAL({},{scale})", whole + scale),
            None if fits_double => "DOUBLE".to_string(),
            None => "VARCHAR".to_string(),
        };
    }

    // Other columns take the first type that fits, from their declared one on.
    let ladder = [
        (
            "BOOLEAN",
            !reals && integers().all(|held| held.text == "0" || held.text == "1"),
        ),
        ("BIGINT", !reals),
        ("DOUBLE", fits_double),
        (
            "HUGEINT",
            !lake && decimal.is_some_and(|(_, scale)| scale == 0),
        ),
    ];
    let steps = ladder.iter().skip_while(|(name, _)| *name != fits_first);
    match (steps.clone().find(|(_, fits)| *fits), decimal) {
        (Some((name, _)), _) => name.to_string(),
        (None, Some((whole, scale))) => format!("DECIMAL({},{scale})", whole + scale),
        (None, None) => "VARCHAR".to_string(),
    }
}

/// Returns a value as a text, without quotes.
fn plain(value: &Value) -> String {
    match value {
        Value::Text(text) => text.clone(),
        other => other.to_string(),
    }
}
