//! Random mappings of tables, and what a mapped table has to show: a query over the source's rows,
//! made without the extension.

use super::{literal, quote};
use crate::dice::Dice;
use crate::session::{Failure, Session};
use crate::value::Value;

/// A column of the source. Tables without a key have `_rowid_`.
#[derive(Clone, Debug, PartialEq)]
pub struct Column {
    pub name: String,
    pub declared: String,
    pub in_key: bool,
}

/// The arguments of `maniac_map`.
#[derive(Clone, Debug, Default)]
pub struct Mapping {
    target: Option<String>,
    columns: Vec<String>,
    exclude: Vec<String>,
    rename: Vec<(String, String)>,
    computed: Vec<(String, Expression)>,
    condition: Option<Expression>,
    /// In a lake.
    partition_by: Vec<String>,
    sort_by: Vec<String>,
    indexes: Vec<String>,
    history: Option<String>,
    soft_delete_table: Option<String>,
}

/// An expression over one column.
#[derive(Clone, Debug)]
struct Expression {
    text: String,
    reads: String,
}

const OF_TEXTS: [&str; 8] = [
    "upper({})",
    "{}::DATE",
    "{}::INTEGER + 1",
    "length({})",
    "coalesce({}, 'none')",
    "{} || '!'",
    "year({}::DATE)",
    "{{'it': {}}}",
];
const OF_NUMBERS: [&str; 7] = [
    "{} + 1",
    "{} * 0.5",
    "{}::VARCHAR",
    "({} + 250)::UTINYINT",
    "CASE WHEN {} > 3 THEN 'much' END",
    "[{}, 1]",
    "-{}",
];
const ABOUT_TEXTS: [&str; 5] = [
    "{} <> 'a'",
    "{} IS NOT NULL",
    "{}::DATE > DATE '2024-01-02'",
    "{} LIKE '2024%'",
    "{} IN ('a', 'b')",
];
const ABOUT_NUMBERS: [&str; 4] = [
    "{} > 3",
    "{} IS NOT NULL",
    "{} IN (1, 2, 3, 4)",
    "{} % 2 = 0",
];

impl Expression {
    fn random(dice: &mut Dice, columns: &[Column], texts: &[&str], numbers: &[&str]) -> Expression {
        let column = dice.pick(columns);
        let form = dice.pick(if column.declared == "TEXT" {
            texts
        } else {
            numbers
        });
        let text = form
            .replace("{}", &quote(&column.name))
            .replace("{{", "{")
            .replace("}}", "}");
        Expression {
            text,
            reads: column.name.clone(),
        }
    }
}

impl Mapping {
    /// One that fits the table's columns, as a rule.
    pub fn random(dice: &mut Dice, table: &str, columns: &[Column], in_lake: bool) -> Mapping {
        let mut mapping = Mapping::default();
        if dice.chance(10) {
            return mapping;
        }
        mapping.target = dice.chance(40).then(|| format!("{table}_facts"));
        let others: Vec<&Column> = columns.iter().filter(|column| !column.in_key).collect();
        let mut some: Vec<String> = Vec::new();
        for column in &others {
            if dice.chance(30) {
                some.push(if dice.chance(30) {
                    format!("{}*", &column.name[..1])
                } else {
                    column.name.clone()
                });
            }
        }
        match dice.below(3) {
            0 => mapping.columns = some,
            1 => mapping.exclude = some,
            _ => {}
        }
        for column in columns {
            if mapping.chooses(column) && dice.chance(20) {
                mapping
                    .rename
                    .push((column.name.clone(), format!("{}_there", column.name)));
            }
        }
        for number in 0..dice.below(4) {
            let replaced = others
                .iter()
                .find(|column| !mapping.names(&column.name) && dice.chance(20));
            let name = replaced.map_or_else(
                || format!("computed_{number}"),
                |column| column.name.clone(),
            );
            let expression = Expression::random(dice, columns, &OF_TEXTS, &OF_NUMBERS);
            mapping.computed.push((name, expression));
        }
        for column in columns {
            if !column.in_key || mapping.names(&column.name) {
                continue;
            }
            if in_lake && dice.chance(20) {
                mapping
                    .partition_by
                    .push(format!("bucket(2, {})", column.name));
            }
            if dice.chance(20) {
                mapping.sort_by.push(format!("{} DESC", column.name));
            }
        }
        if !in_lake {
            mapping.indexes = mapping.rename.iter().map(|(_, to)| to.clone()).collect();
        }
        // Another mapping's may have other types.
        match dice.chance(40).then(|| dice.below(1 << 20)) {
            Some(number) if number % 3 == 0 && columns[0].name != "_rowid_" => {
                mapping.soft_delete_table = Some(format!("{table}_all_{number}"))
            }
            number => mapping.history = number.map(|number| format!("{table}_history_{number}")),
        }
        mapping.condition = dice
            .chance(50)
            .then(|| Expression::random(dice, columns, &ABOUT_TEXTS, &ABOUT_NUMBERS));
        mapping
    }

    fn names(&self, name: &str) -> bool {
        self.rename.iter().any(|(from, _)| from == name)
            || self.computed.iter().any(|(computed, _)| computed == name)
    }

    fn chooses(&self, column: &Column) -> bool {
        let is_listed = self.columns.is_empty() || is_in(column, &self.columns);
        column.in_key || (is_listed && !is_in(column, &self.exclude))
    }

    /// Returns true if the mapping excludes the column, or replaces it by an expression.
    pub fn conceals(&self, column: &Column) -> bool {
        is_in(column, &self.exclude) || self.computed.iter().any(|(name, _)| *name == column.name)
    }

    /// Returns true if the mapping may show a column that `former` conceals, without naming it.
    pub fn reveals(&self, former: &Mapping, column: &Column) -> bool {
        let was_concealed = !former.chooses(column) || former.conceals(column);
        let is_named = self.columns.contains(&column.name) || self.names(&column.name);
        was_concealed && self.chooses(column) && !is_named
    }

    /// What the table is called in the mirror.
    pub fn shown_as<'t>(&'t self, table: &'t str) -> &'t str {
        self.target.as_deref().unwrap_or(table)
    }

    pub fn call(&self, mirror: &str, table: &str) -> String {
        let mut call = format!("CALL maniac_map({}, {}", literal(mirror), literal(table));
        for (parameter, name) in [
            ("target", &self.target),
            ("history_table", &self.history),
            ("soft_delete_table", &self.soft_delete_table),
        ] {
            if let Some(name) = name {
                call += &format!(", {parameter} := {}", literal(name));
            }
        }
        let Mapping {
            columns,
            exclude,
            partition_by,
            sort_by,
            indexes,
            ..
        } = self;
        let lists = [
            ("columns", columns),
            ("exclude_columns", exclude),
            ("partition_by", partition_by),
            ("sort_by", sort_by),
            ("indexes", indexes),
        ];
        for (parameter, names) in lists {
            let names: Vec<String> = names.iter().map(|name| literal(name)).collect();
            call += &format!(", {parameter} := [{}]::VARCHAR[]", names.join(", "));
        }
        let computed = self
            .computed
            .iter()
            .map(|(name, expression)| (name.clone(), expression.text.clone()));
        for (parameter, pairs) in [
            ("rename", self.rename.clone()),
            ("computed", computed.collect()),
        ] {
            let pairs: Vec<String> = pairs
                .iter()
                .map(|(name, text)| format!("{}: {}", quote(name), literal(text)))
                .collect();
            if !pairs.is_empty() {
                call += &format!(", {parameter} := {{{}}}", pairs.join(", "));
            }
        }
        if let Some(condition) = &self.condition {
            call += &format!(", filter := {}", literal(&condition.text));
        }
        if !(columns.is_empty() && exclude.is_empty() && self.computed.is_empty()) {
            call += ", keep_snapshots := true";
        }
        call + ")"
    }

    /// The names and expressions of the mapped table's columns, or `None` if the mapping doesn't
    /// fit the source's.
    fn shown(&self, columns: &[Column]) -> Option<Vec<(String, String)>> {
        let known = |name: &String| {
            name.ends_with('*') || columns.iter().any(|column| column.name == *name)
        };
        let laid = self
            .partition_by
            .iter()
            .map(|text| &text["bucket(2, ".len()..text.len() - 1]);
        let mut laid = laid.chain(
            self.sort_by
                .iter()
                .map(|text| &text[..text.len() - " DESC".len()]),
        );
        let expressions = self
            .computed
            .iter()
            .map(|(_, expression)| expression)
            .chain(&self.condition);
        let mut named = self
            .columns
            .iter()
            .chain(&self.exclude)
            .chain(self.rename.iter().map(|(from, _)| from));
        if !laid.all(|name| known(&name.to_string()))
            || !named.all(known)
            || !expressions.map(|expression| &expression.reads).all(known)
        {
            return None;
        }
        // A table is held back if it would reveal a replaced column under a new name.
        let is_renamed = |name: &String, column: &Column| {
            !known(name) && column.name.trim_end_matches("_was") == name.trim_end_matches("_was")
        };
        let is_revealed = |name| {
            columns
                .iter()
                .any(|column| is_renamed(name, column) && self.chooses(column))
        };
        if self.computed.iter().any(|(name, _)| is_revealed(name)) {
            return None;
        }
        let mut shown: Vec<(String, String, bool)> = Vec::new();
        for column in columns {
            let renamed = self.rename.iter().find(|(from, _)| *from == column.name);
            match (self.chooses(column), renamed) {
                (false, Some(_)) => return None,
                (false, None) => {}
                (true, _) => {
                    let name = renamed.map_or(&column.name, |(_, to)| to).clone();
                    shown.push((
                        name,
                        quote(&column.name),
                        renamed.is_none() && !column.in_key,
                    ));
                }
            }
        }
        for (name, expression) in &self.computed {
            // DuckDB 1.5 may compute what expressions have in common outside of their TRY, but
            // nothing within a CASE.
            let value = format!("CASE WHEN random() >= 0 THEN TRY({}) END", expression.text);
            match shown
                .iter_mut()
                .find(|(other, _, may_be_replaced)| other == name && *may_be_replaced)
            {
                Some(column) => *column = (name.clone(), value, false),
                None => shown.push((name.clone(), value, false)),
            }
        }
        let mut names: Vec<&String> = shown.iter().map(|(name, ..)| name).collect();
        names.sort();
        let is_clear = names.windows(2).all(|pair| pair[0] != pair[1]);
        is_clear.then(|| {
            shown
                .into_iter()
                .map(|(name, expression, _)| (name, expression))
                .collect()
        })
    }

    pub fn fits(&self, columns: &[Column]) -> bool {
        self.shown(columns).is_some()
    }

    fn where_true(&self) -> String {
        self.condition
            .as_ref()
            .map_or("true".to_string(), |condition| {
                format!("TRY({})", condition.text)
            })
    }

    /// The names of the mapped table's columns, and its query over the source's rows.
    fn query(&self, columns: &[Column], rows: &str) -> Option<(String, String)> {
        let shown = self.shown(columns)?;
        let names: Vec<String> = shown.iter().map(|(name, _)| quote(name)).collect();
        let values: Vec<String> = shown
            .iter()
            .map(|(name, value)| format!("{value} AS {}", quote(name)))
            .collect();
        let query = format!(
            "SELECT {} FROM {rows} WHERE {}",
            values.join(", "),
            self.where_true()
        );
        Some((names.join(", "), query))
    }

    /// The same for what the table's history has of a version, if it has one.
    pub fn differences_in_history(
        &self,
        columns: &[Column],
        rows: &str,
        schema: &str,
        at: i64,
    ) -> Option<String> {
        let (names, expected) = self.query(columns, rows)?;
        let then = format!(
            "SELECT {names} FROM {schema}.{} WHERE from_version <= {at} AND ifnull(to_version > {at}, true)",
            quote(self.history.as_ref()?)
        );
        Some(format!(
            "SELECT (SELECT count(*) FROM ({then} EXCEPT ALL {expected})), (SELECT count(*) FROM ({expected} EXCEPT ALL {then}))"
        ))
    }

    /// The same for its soft deletes, if it has them: the rows that are not deleted are the mapped
    /// table's, those that were deleted right after a version are as they were then, and no fewer
    /// are left of that version than it had.
    pub fn differences_in_deletes(
        &self,
        table: &str,
        columns: &[Column],
        rows: &str,
        schema: &str,
        at: i64,
    ) -> Option<String> {
        let (names, then) = self.query(columns, rows)?;
        let kept = format!(
            "SELECT {names} FROM {schema}.{} WHERE",
            quote(self.soft_delete_table.as_ref()?)
        );
        let now = format!(
            "SELECT {names} FROM {schema}.{}",
            quote(self.shown_as(table))
        );
        Some(format!(
            "SELECT (SELECT count(*) FROM ({kept} deleted_at IS NULL EXCEPT ALL {now})), \
             (SELECT count(*) FROM ({now} EXCEPT ALL {kept} deleted_at IS NULL)), \
             (SELECT count(*) FROM ({kept} deleted_version = {at} + 1 EXCEPT ALL {then})), \
             greatest(0, (SELECT count(*) FROM ({then})) - (SELECT count(*) FROM ({kept} ifnull(deleted_version > {at}, true))))"
        ))
    }

    /// A query for what differs between the mapped table and the same query over the source's rows:
    /// how many rows are in one alone, and in the other, and how many more failures were reported
    /// than there are. Each is 0 in a mirror that is right.
    pub fn differences(
        &self,
        table: &str,
        columns: &[Column],
        rows: &str,
        schema: &str,
        has_rejects: bool,
        prefix: &str,
    ) -> Option<String> {
        let (names, expected) = self.query(columns, rows)?;
        let rejects = if has_rejects {
            let name = literal(self.shown_as(table));
            format!("SELECT count(*) FROM {schema}._maniac_rejects WHERE table_name = {name}")
        } else {
            "0".to_owned()
        };
        // A stopped table has its rows under its name with a prefix.
        let name = format!("{prefix}{}", self.shown_as(table));
        let there = format!("{schema}.{}", quote(&name));
        let condition = self.where_true();
        let fails = |expression: &Expression| format!("TRY(({}) IS NULL) IS NULL", expression.text);
        let computed = self
            .computed
            .iter()
            .map(|(_, expression)| format!("{} AND {condition}", fails(expression)));
        let failures: Vec<String> = computed
            .chain(self.condition.iter().map(fails))
            .map(|fails| format!("(SELECT count(*) FROM {rows} WHERE {fails})"))
            .chain(["0".to_string()])
            .collect();
        // An added column follows the computed ones if it is younger than the mapping, so only the
        // other columns have a known order.
        let layout = |query: &str| {
            format!(
                "(SELECT (count(*), list(column_name) FILTER (column_name NOT LIKE 'more%')) FROM (DESCRIBE {query}))"
            )
        };
        let actual_layout = layout(&format!("FROM {there}"));
        let expected_layout = layout(&expected);
        Some(format!(
            "SELECT ({actual_layout} IS DISTINCT FROM {expected_layout})::INTEGER, \
             (SELECT count(*) FROM (SELECT {names} FROM {there} EXCEPT ALL {expected})), \
             (SELECT count(*) FROM ({expected} EXCEPT ALL SELECT {names} FROM {there})), \
             ({rejects}) - ({})",
            failures.join(" + ")
        ))
    }
}

/// Returns true if one of the names, which may end with `*`, selects the column.
fn is_in(column: &Column, names: &[String]) -> bool {
    names.iter().any(|name| match name.strip_suffix('*') {
        Some(start) => column.name.starts_with(start),
        None => column.name == *name,
    })
}

/// Returns the columns that a table has in SQLite, as a mirror's user sees them.
///
/// # Errors
/// Fails if the query fails.
pub fn columns(session: &mut Session, table: &str) -> Result<Vec<Column>, Failure> {
    let rows = session.run(&format!(
        "SELECT name, type, pk > 0 FROM pragma_table_info({})",
        literal(table)
    ))?;
    let column = |name: &str, declared: &str, in_key| Column {
        name: name.into(),
        declared: declared.into(),
        in_key,
    };
    let columns = rows.iter().filter_map(|row| match row.as_slice() {
        [Value::Text(name), Value::Text(declared), in_key] => Some(column(
            name,
            declared,
            *in_key == Value::Integer("1".into()),
        )),
        _ => None,
    });
    let mut columns: Vec<Column> = columns.collect();
    if !columns.iter().any(|column| column.in_key) {
        columns.insert(0, column("_rowid_", "INTEGER", true));
    }
    Ok(columns)
}
