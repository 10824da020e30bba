//! Random definitions of tables.

use super::values::{Mismatches, fitting, mirror_type};
use super::{names, quote};
use crate::dice::Dice;

/// A statement that makes a table of the name. As many of its defaults are type mismatches.
pub(crate) fn create_table(dice: &mut Dice, name: &str, mismatches: Mismatches) -> String {
    let strict = dice.chance(12);
    let form = dice.below(8);
    let without_rowid = form >= 4 && dice.chance(35);
    let declared = |dice: &mut Dice| {
        if strict {
            *dice.pick(&["INT", "INTEGER", "REAL", "TEXT", "BLOB", "ANY"])
        } else {
            mismatches.declared(dice)
        }
    };
    let mut names: Vec<String> = Vec::new();
    let mut fresh = |dice: &mut Dice| {
        let taken: Vec<&str> = names.iter().map(String::as_str).collect();
        let name = names::column(dice, &taken);
        names.push(name.clone());
        quote(&name)
    };
    let mut columns = Vec::new();
    let mut first = None;
    for _ in 0..1 + dice.below(5) {
        let name = fresh(dice);
        let declared = declared(dice);
        first.get_or_insert_with(|| name.clone());
        let default = default(dice, mirror_type(declared), mismatches);
        let unique = if dice.chance(5) { " UNIQUE" } else { "" };
        columns.push(format!("{name} {declared}{default}{unique}"));
    }
    let mut place = |dice: &mut Dice, definition: String| {
        let place = dice.below(columns.len() as u64 + 1) as usize;
        columns.insert(place, definition);
    };
    let mut constraint = String::new();
    match form {
        0 | 1 => {}
        2 | 3 => {
            let name = fresh(dice);
            let key = dice.pick(&["", "", " AUTOINCREMENT", " DESC"]);
            place(dice, format!("{name} INTEGER PRIMARY KEY{key}"));
        }
        _ => {
            let parts = if form < 6 { 1 } else { 2 + dice.below(2) };
            let mut keys = Vec::new();
            for _ in 0..parts {
                let name = fresh(dice);
                let any = declared(dice);
                let declared = if strict {
                    any
                } else {
                    *dice.pick(&["TEXT", "INT", "", any])
                };
                let collation = *dice.pick(&["", "", "", "", " COLLATE NOCASE", " COLLATE RTRIM"]);
                let not_null = if dice.chance(40) { " NOT NULL" } else { "" };
                place(dice, format!("{name} {declared}{collation}{not_null}"));
                keys.push(format!(
                    "{name}{}",
                    if dice.chance(15) { " DESC" } else { "" }
                ));
            }
            if dice.chance(50) {
                keys.reverse();
            }
            constraint = format!(", PRIMARY KEY ({})", keys.join(", "));
        }
    }
    if let Some(first) = first.filter(|_| dice.chance(25)) {
        let name = fresh(dice);
        let kind = dice.pick(&["STORED", "VIRTUAL"]);
        let at = dice.below(columns.len() as u64 + 1) as usize;
        let (declared, function) =
            *dice.pick(&[("TEXT", "typeof"), ("INT", "length"), ("REAL", "length")]);
        columns.insert(
            at,
            format!("{name} {declared} AS ({function}({first})) {kind}"),
        );
    }
    let options: Vec<&str> = [(without_rowid, "WITHOUT ROWID"), (strict, "STRICT")]
        .into_iter()
        .filter(|option| option.0)
        .map(|option| option.1)
        .collect();
    format!(
        "CREATE TABLE {}({}{constraint}) {}",
        quote(name),
        columns.join(", "),
        options.join(", ")
    )
}

/// A DEFAULT clause, or none.
pub(crate) fn default(dice: &mut Dice, mirror: &str, mismatches: Mismatches) -> String {
    match dice.below(10) {
        0..=5 => String::new(),
        6 => " DEFAULT NULL".to_string(),
        _ if dice.chance(mismatches.percent) => format!(" DEFAULT ({})", mismatches.odd(dice)),
        _ => {
            let value = fitting(dice, mirror);
            if value.contains(['(', '|']) {
                format!(" DEFAULT ({value})")
            } else {
                format!(" DEFAULT {value}")
            }
        }
    }
}

/// Whether versions of SQLite differ in what older rows hold for a column that is added with this
/// DEFAULT clause: a whole REAL without an affinity is an integer to 3.40, and stays a REAL in 3.54
/// and in mirrors (`docs/reference/types.md`).
pub(crate) fn is_read_by_version(declared: &str, default: &str) -> bool {
    let literal = default
        .trim_start_matches(" DEFAULT ")
        .trim_matches(['(', ')']);
    let is_whole = |real: f64| real.fract() == 0.0 && real.abs() < i64::MAX as f64;
    matches!(declared, "" | "BLOB")
        && literal.contains(['.', 'e'])
        && literal.parse().is_ok_and(is_whole)
}
