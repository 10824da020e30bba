//! Random queries over a few related tables, and random changes of these: keys and values are few,
//! so that rows meet, groups empty and come back, and NULLs are everywhere.

pub mod composed;

use crate::dice::Dice;

/// What a column is filled with.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Fill {
    Key(u64),
    Reference(u64),
    /// Numbers as text, of which some are the same number.
    Code,
    Text,
    Number,
    /// As large as integers are.
    Large,
    Cents,
    /// Integers in a column that may come to hold others.
    Size,
    /// Floating-point numbers whose sums are exact in any order.
    Quarters,
    /// Others, which only queries make.
    Fraction,
    Day,
}

impl Fill {
    fn value(self, dice: &mut Dice) -> String {
        if !matches!(self, Fill::Key(_)) && dice.chance(20) {
            return "NULL".to_string();
        }
        match self {
            Fill::Key(limit) | Fill::Reference(limit) => dice.below(limit).to_string(),
            Fill::Code => format!("'{}{}'", dice.pick(&["", "0"]), dice.below(6)),
            Fill::Text => format!("'{}'", dice.pick(&["a", "b", "it''s", ""])),
            Fill::Number | Fill::Size => dice.below(7).to_string(),
            Fill::Large => dice
                .pick(&["9223372036854775807", "-9223372036854775807", "5"])
                .to_string(),
            Fill::Cents => format!("{}.{}", dice.below(3), dice.pick(&["0", "25", "5"])),
            Fill::Quarters => format!("{}", dice.below(12) as f64 / 4.0),
            // A union may have made texts of them.
            Fill::Fraction => format!("'{}'", dice.below(12) as f64 / 4.0),
            Fill::Day => format!("'2026-01-0{}'", 1 + dice.below(4)),
        }
    }

    /// Whether its sums are exact, by their type.
    fn is_exact(self) -> bool {
        matches!(
            self,
            Fill::Key(_) | Fill::Reference(_) | Fill::Number | Fill::Large | Fill::Cents
        )
    }

    fn is_number(self) -> bool {
        self.is_exact() || matches!(self, Fill::Size | Fill::Quarters)
    }

    /// Whether values of both can be equal.
    fn meets(self, other: Fill) -> bool {
        let kind = |fill| match fill {
            Fill::Text => 0,
            Fill::Day => 1,
            Fill::Large | Fill::Fraction => 2,
            _ => 3,
        };
        kind(self) == kind(other) && kind(self) != 2
    }
}

/// A table, or a view that others can read.
#[derive(Clone, Debug)]
pub struct Relation {
    pub name: String,
    pub columns: Vec<(String, Fill)>,
}

pub const TABLES: &str = "
    CREATE TABLE customers(id INTEGER PRIMARY KEY, region TEXT, rank INTEGER);
    CREATE TABLE orders(id INTEGER PRIMARY KEY, customer INTEGER, kind TEXT, amount INTEGER, cost DECIMAL(10, 2),
                        weight REAL, large INTEGER, day DATE);
    CREATE TABLE items(orders INTEGER, line INTEGER, product INTEGER, quantity INTEGER, PRIMARY KEY (orders, line));
    CREATE TABLE products(id INTEGER PRIMARY KEY, price INTEGER, size INTEGER, kind TEXT, code TEXT);
    CREATE TABLE notes(kind TEXT, product INTEGER);";

pub fn tables() -> Vec<Relation> {
    use Fill::*;
    let table = |name: &str, columns: &[(&str, Fill)]| Relation {
        name: name.to_string(),
        columns: columns
            .iter()
            .map(|(name, fill)| (name.to_string(), *fill))
            .collect(),
    };
    vec![
        table(
            "customers",
            &[("id", Key(8)), ("region", Text), ("rank", Number)],
        ),
        table(
            "orders",
            &[
                ("id", Key(24)),
                ("customer", Reference(9)),
                ("kind", Text),
                ("amount", Number),
                ("cost", Cents),
                ("weight", Quarters),
                ("large", Large),
                ("day", Day),
            ],
        ),
        table(
            "items",
            &[
                ("orders", Key(24)),
                ("line", Key(3)),
                ("product", Reference(6)),
                ("quantity", Number),
            ],
        ),
        table(
            "products",
            &[
                ("id", Key(6)),
                ("price", Number),
                ("size", Size),
                ("kind", Text),
                ("code", Code),
            ],
        ),
        table("notes", &[("kind", Text), ("product", Reference(6))]),
    ]
}

/// A random query that a materialized view maintains in one or two steps, and its columns.
/// `joins` is how many it has at most.
pub fn query(dice: &mut Dice, relations: &[Relation], joins: u64) -> (String, Vec<(String, Fill)>) {
    if dice.chance(12) {
        return union(dice, relations, joins);
    }
    let mut query = Query {
        dice,
        relations,
        tables: Vec::new(),
    };
    let from = query.from(joins);
    match query.dice.below(10) {
        // Groups of the first tables, and aggregates of the last one.
        4..=6 if query.tables.len() > 1 => {
            let last = query.tables.split_off(query.tables.len() - 1);
            let (keys, columns) = query.keys("r", 2);
            query.tables = last;
            let (sums, more) = query.list("a", 2, &mut |query| match (
                query.dice.below(5),
                query.column(&Fill::is_exact),
            ) {
                (0, (column, _)) => (format!("count(coalesce({column}, 1))"), Fill::Number),
                (1, (column, _)) => (format!("count({column} * 1)"), Fill::Number),
                (_, (column, fill)) => (format!("sum({column})"), fill),
            });
            (
                format!("SELECT {keys}, {sums} {from} GROUP BY ALL"),
                [columns, more].concat(),
            )
        }
        0..=2 => {
            let distinct = if query.dice.chance(25) {
                "DISTINCT "
            } else {
                ""
            };
            let (list, columns) = query.keys("r", 3);
            (format!("SELECT {distinct}{list} {from}"), columns)
        }
        3 => {
            let (sums, columns) = query.aggregates();
            (format!("SELECT {sums} {from}"), columns)
        }
        _ => {
            let (keys, mut columns) = query.keys("r", 2);
            let by = if query.dice.chance(70) {
                "ALL"
            } else {
                ["1", "1, 2"][columns.len() - 1]
            };
            let (sums, more) = query.aggregates();
            columns.extend(more);
            let having = match query.dice.below(10) {
                0 => " HAVING count(*) > 1".to_string(),
                1 => format!(" HAVING {} IS NOT NULL", query.aggregate().0),
                // Tables that are views have a column of that name too. DuckDB refuses it if two of
                // them do.
                2 if query
                    .tables
                    .iter()
                    .filter(|(_, table)| table.columns.iter().any(|(name, _)| name == "a0"))
                    .count()
                    < 2 =>
                {
                    " HAVING a0 IS NOT NULL".to_string()
                }
                _ => String::new(),
            };
            (
                format!("SELECT {keys}, {sums} {from} GROUP BY {by}{having}"),
                columns,
            )
        }
    }
}

fn union(dice: &mut Dice, relations: &[Relation], joins: u64) -> (String, Vec<(String, Fill)>) {
    let mut query = Query {
        dice,
        relations,
        tables: Vec::new(),
    };
    let from = query.from(joins);
    let (list, mut columns) = query.keys("r", 3);
    let mut union = format!("SELECT {list} {from}");
    let all = if query.dice.chance(60) {
        "UNION ALL"
    } else {
        "UNION"
    };
    for _ in 0..1 + query.dice.below(2) {
        query.tables.clear();
        let from = query.from(joins);
        let list: Vec<String> = columns
            .iter_mut()
            .map(|(_, fill)| {
                let Some((column, other)) = query.find(&|other| fill.meets(other)) else {
                    return "NULL".to_string();
                };
                // Numbers of several types become texts or floating-point numbers.
                *fill = if *fill == other || (!other.is_number() && other != Fill::Code) {
                    *fill
                } else {
                    Fill::Fraction
                };
                column
            })
            .collect();
        union = format!("{union} {all} SELECT {} {from}", list.join(", "));
    }
    (union, columns)
}

struct Query<'d> {
    dice: &'d mut Dice,
    relations: &'d [Relation],
    /// What it reads, by aliases.
    tables: Vec<(String, &'d Relation)>,
}

impl Query<'_> {
    /// The FROM clause, and perhaps a WHERE.
    fn from(&mut self, joins: u64) -> String {
        let from = self.joins(joins);
        if self.dice.chance(40) {
            format!("{from} WHERE {}", self.condition())
        } else {
            from
        }
    }

    fn joins(&mut self, joins: u64) -> String {
        let first = self.dice.pick(self.relations);
        self.tables.push(("t0".to_string(), first));
        let mut from = format!("FROM {} AS t0", first.name);
        for number in 1..=self.dice.below(joins + 1) {
            let relation = self.dice.pick(self.relations);
            let alias = format!("t{number}");
            let (own, fill) = self.dice.pick(&relation.columns).clone();
            let Some((known, _)) = self.find(&|other| fill.meets(other)) else {
                continue;
            };
            let join = self
                .dice
                .pick(&["JOIN", "LEFT JOIN", "LEFT JOIN"])
                .to_string();
            let has_own = |(_, known): &&(String, &Relation)| {
                known.columns.iter().any(|(name, _)| *name == own)
            };
            let is_shared = known.ends_with(&format!(".{own}"))
                && self.tables.iter().filter(has_own).count() == 1;
            self.tables.push((alias.clone(), relation));
            if is_shared && self.dice.chance(50) {
                from = format!("{from} {join} {} AS {alias} USING ({own})", relation.name);
                continue;
            }
            let more = if self.dice.chance(15) {
                format!(" AND {}", self.condition())
            } else {
                String::new()
            };
            from = format!(
                "{from} {join} {} AS {alias} ON {known} = {alias}.{own}{more}",
                relation.name
            );
        }
        from
    }

    /// A column, if there seems to be such a one.
    fn find(&mut self, of: &dyn Fn(Fill) -> bool) -> Option<(String, Fill)> {
        (0..40).find_map(|_| {
            let (alias, relation) = self.dice.pick(&self.tables);
            let (name, fill) = self.dice.pick(&relation.columns);
            of(*fill).then(|| (format!("{alias}.{name}"), *fill))
        })
    }

    fn column(&mut self, of: &dyn Fn(Fill) -> bool) -> (String, Fill) {
        self.find(of).unwrap_or(("1".to_string(), Fill::Number))
    }

    fn condition(&mut self) -> String {
        let (column, fill) = self.column(&|_| true);
        let value = fill.value(self.dice);
        match self.dice.below(4) {
            // The bound reads the clock, but stays among the days of the rows.
            0 | 1 if fill == Fill::Day => {
                format!(
                    "{column}::{} >= least(current_date, {value}::DATE)",
                    self.dice.pick(&["DATE", "TIMESTAMP"])
                )
            }
            0 => format!("{column} IS NULL"),
            1 => format!("{column} IS DISTINCT FROM {value}"),
            2 => format!("({column} >= {value} OR {column} IS NULL)"),
            _ => format!("{column} <> {value}"),
        }
    }

    /// They are called as the columns of joined rows are in statements.
    fn keys(&mut self, name: &str, most: u64) -> (String, Vec<(String, Fill)>) {
        let count = 1 + self.dice.below(most);
        self.list(name, count, &mut |query| {
            let (column, fill) = query.column(&|_| true);
            match fill {
                Fill::Text if query.dice.chance(30) => (format!("upper({column})"), Fill::Text),
                Fill::Number if query.dice.chance(30) => (format!("{column} % 2"), Fill::Number),
                Fill::Day if query.dice.chance(30) => {
                    (format!("CAST({column} AS VARCHAR)"), Fill::Text)
                }
                Fill::Key(limit) => (column, Fill::Reference(limit)),
                _ => (column, fill),
            }
        })
    }

    fn aggregates(&mut self) -> (String, Vec<(String, Fill)>) {
        let count = 1 + self.dice.below(3);
        self.list("a", count, &mut Query::aggregate)
    }

    fn list(
        &mut self,
        name: &str,
        count: u64,
        item: &mut dyn FnMut(&mut Self) -> (String, Fill),
    ) -> (String, Vec<(String, Fill)>) {
        let items: Vec<(String, Fill)> = (0..count).map(|_| item(self)).collect();
        let texts = items
            .iter()
            .enumerate()
            .map(|(at, (text, _))| format!("{text} AS {name}{at}"));
        let texts = texts.collect::<Vec<_>>().join(", ");
        (
            texts,
            items
                .iter()
                .enumerate()
                .map(|(at, (_, fill))| (format!("{name}{at}"), *fill))
                .collect(),
        )
    }

    fn aggregate(&mut self) -> (String, Fill) {
        let (any, of_any) = self.column(&|_| true);
        let (exact, of_exact) = self.column(&Fill::is_exact);
        let (number, of_number) = self.column(&Fill::is_number);
        match self.dice.below(19) {
            0 => ("count(*)".to_string(), Fill::Number),
            1 => (format!("count({any})"), Fill::Number),
            2 => (format!("sum({exact})"), of_exact),
            3 => (format!("min({any})"), of_any),
            4 => (format!("max({any})"), of_any),
            5 => (
                format!("sum({exact}) FILTER ({})", self.condition()),
                of_exact,
            ),
            6 => (
                format!("coalesce(sum({exact}), 0) + count({any}) * 2"),
                of_exact,
            ),
            7 => (format!("avg({exact})"), Fill::Fraction),
            8 => (format!("sum({number})"), of_number),
            9 => (format!("count(DISTINCT {any})"), Fill::Number),
            10 => (
                format!("string_agg(CAST({any} AS VARCHAR), ',' ORDER BY CAST({any} AS VARCHAR))"),
                Fill::Text,
            ),
            11 => (format!("median({number})"), Fill::Fraction),
            12 => (
                format!("count(DISTINCT {any}) FILTER ({})", self.condition()),
                Fill::Number,
            ),
            13 => (format!("count_if({})", self.condition()), Fill::Number),
            14 => (
                format!(
                    "{}({})::BIGINT",
                    self.dice.pick(&["bool_and", "bool_or"]),
                    self.condition()
                ),
                Fill::Number,
            ),
            15 => (format!("quantile_disc({number}, 0.9)"), of_number),
            // The last digits of a deviation depend on the order of the rows.
            16 => (
                format!("round(stddev({exact} % 100) * pi(), 5)"),
                Fill::Fraction,
            ),
            17 => (format!("arg_max({any}, ({number}, {any}))"), of_any),
            _ => (format!("sum({exact}) / count(*)"), Fill::Fraction),
        }
    }
}

/// A few statements that change a table each.
pub fn changes(dice: &mut Dice, most: u64) -> String {
    let tables = tables();
    let mut statements = String::new();
    for _ in 0..1 + dice.below(most) {
        let Relation {
            name: table,
            columns,
        } = dice.pick(&tables);
        let values: Vec<String> = columns.iter().map(|(_, fill)| fill.value(dice)).collect();
        let names: Vec<&str> = columns.iter().map(|(name, _)| name.as_str()).collect();
        let (name, fill) = dice.pick(columns);
        let value = fill.value(dice);
        statements += &match dice.below(10) {
            0..=4 => format!(
                "INSERT OR REPLACE INTO {table}({}) VALUES ({});",
                names.join(", "),
                values.join(", ")
            ),
            5..=6 => format!(
                "UPDATE OR REPLACE {table} SET {name} = {value} WHERE {} = {};",
                names[0], values[0]
            ),
            7 => format!(
                "UPDATE OR IGNORE {table} SET {name} = {value} WHERE {} = {};",
                names[1], values[1]
            ),
            8 => format!("DELETE FROM {table} WHERE {} = {};", names[0], values[0]),
            _ => format!("DELETE FROM {table} WHERE {} = {};", names[1], values[1]),
        };
    }
    statements
}
