//! Random queries that a view has to decompose into steps. Each has exactly one right answer.

use super::{Fill, Query, Relation, query};
use crate::dice::Dice;

type Columns = Vec<(String, Fill)>;

/// Returns a query with up to `depth` nested levels above a simple one, and its columns.
pub fn composed(
    dice: &mut Dice,
    relations: &[Relation],
    joins: u64,
    depth: u64,
) -> (String, Columns) {
    if depth == 0 {
        return query(dice, relations, joins);
    }
    let (inner, columns) = if dice.chance(60) {
        composed(dice, relations, joins.min(1), depth - 1)
    } else {
        Default::default()
    };
    let (with, name) = if dice.chance(50) && !inner.is_empty() {
        (format!("WITH w{depth} AS ({inner}) "), format!("w{depth}"))
    } else {
        (String::new(), format!("({inner})"))
    };
    // The inner query is half of what the outer one can read.
    let copies = if inner.is_empty() { 0 } else { relations.len() };
    let relations = [relations.to_vec(), vec![Relation { name, columns }; copies]].concat();
    let mut outer = Query {
        dice,
        relations: &relations,
        tables: Vec::new(),
    };
    let (text, columns) = outer.composed(joins.min(1));
    (format!("{with}{text}"), columns)
}

impl Fill {
    /// Whether DuckDB orders values of both against each other without a cast.
    fn is_comparable(self, other: Fill) -> bool {
        self.meets(other) && self != Fill::Code && other != Fill::Code
    }
}

impl Query<'_> {
    fn composed(&mut self, joins: u64) -> (String, Columns) {
        let form = self.dice.below(12);
        let tables = if form == 0 {
            self.outer_join()
        } else {
            self.joins(joins)
        };
        let condition = match self.dice.below(4) {
            0 => "true".to_string(),
            1 => self.condition(),
            2 => format!("({} OR {})", self.condition(), self.subquery_condition(1)),
            _ => self.subquery_condition(1),
        };
        let from = format!("{tables} WHERE {condition}");
        let (keys, mut columns) = self.keys("r", 2);
        let positions = ["1", "1, 2"][columns.len() - 1];
        let (more, clauses) = match form {
            1 | 2 => (
                self.list("a", 1, &mut |query| query.subquery_value(1)),
                String::new(),
            ),
            3 => (self.list("a", 2, &mut Query::window), String::new()),
            4 => {
                let partition = self.partition();
                let order = self.column(&|_| true).0;
                (
                    self.keys("a", 1),
                    format!("QUALIFY rank() OVER ({partition} ORDER BY {order} DESC) <= 2"),
                )
            }
            5 => {
                let sets = self.dice.pick(&["ROLLUP", "CUBE"]);
                // A view refuses grouping sets that name one key in two ways.
                let is_repeated = keys
                    .split_once(" AS r0, ")
                    .is_some_and(|(first, second)| second == format!("{first} AS r1"));
                (
                    self.aggregates(),
                    format!(
                        "GROUP BY {sets} ({})",
                        if is_repeated { "1" } else { positions }
                    ),
                )
            }
            6 => {
                let hidden = self.column(&|_| true).0;
                (self.aggregates(), format!("GROUP BY {positions}, {hidden}"))
            }
            7 => (
                self.aggregates(),
                format!("GROUP BY {positions} {}", self.limit()),
            ),
            8 => (self.keys("a", 1), self.limit()),
            9 => {
                let operator =
                    self.dice
                        .pick(&["INTERSECT", "INTERSECT ALL", "EXCEPT", "EXCEPT ALL"]);
                let condition = self.condition();
                return (
                    format!(
                        "SELECT {keys} {from} {operator} SELECT {keys} {tables} WHERE {condition}"
                    ),
                    columns,
                );
            }
            _ => (self.aggregates(), format!("GROUP BY {positions}")),
        };
        columns.extend(more.1);
        (
            format!("SELECT {keys}, {} {from} {clauses}", more.0),
            columns,
        )
    }

    fn outer_join(&mut self) -> String {
        let [left, right] = [(); 2].map(|()| self.dice.pick(self.relations));
        self.tables.push(("t0".to_string(), left));
        let (own, fill) = self.dice.pick(&right.columns).clone();
        let Some((known, _)) = self.find(&|other| fill.meets(other)) else {
            return format!("FROM {} AS t0", left.name);
        };
        self.tables.push(("t1".to_string(), right));
        format!(
            "FROM {} AS t0 {} JOIN {} AS t1 ON {known} = t1.{own}",
            left.name,
            self.dice.pick(&["FULL", "RIGHT"]),
            right.name
        )
    }

    fn limit(&mut self) -> String {
        let direction = self.dice.pick(&["ASC", "DESC NULLS FIRST"]);
        let count = self.dice.below(6);
        format!(
            "ORDER BY ALL {direction} LIMIT {count} OFFSET {}",
            self.dice.pick(&[0, 0, 2])
        )
    }

    fn partition(&mut self) -> String {
        format!("PARTITION BY {}", self.column(&|_| true).0)
    }

    /// A window function that gives rows which tie the same value.
    fn window(&mut self) -> (String, Fill) {
        let partition = self.partition();
        let (order, _) = self.column(&|_| true);
        let (exact, fill) = self.column(&Fill::is_exact);
        let (call, fill) = match self.dice.below(3) {
            0 => ("dense_rank()".to_string(), Fill::Number),
            1 => ("count(*)".to_string(), Fill::Number),
            _ => (format!("sum({exact})"), fill),
        };
        (format!("{call} OVER ({partition} ORDER BY {order})"), fill)
    }

    /// Returns the FROM and WHERE of a subquery, and what `item` makes of its table.
    fn subquery<T>(&mut self, level: u64, item: impl FnOnce(&mut Self) -> T) -> (String, T) {
        let relation = self.dice.pick(self.relations);
        let alias = format!("s{level}");
        let mut conditions = vec!["true".to_string()];
        for operators in [["=", "=", "IS NOT DISTINCT FROM"], ["=", "<>", "<"]]
            .into_iter()
            .take(self.dice.below(3) as usize)
        {
            let (own, fill) = self.dice.pick(&relation.columns).clone();
            if let Some((outer, _)) = self.find(&|other| fill.is_comparable(other)) {
                conditions.push(format!(
                    "{alias}.{own} {} {outer}",
                    self.dice.pick(&operators)
                ));
            }
        }
        self.tables.push((alias.clone(), relation));
        if level == 1 && self.dice.chance(15) {
            conditions.push(self.subquery_condition(2));
        }
        let own = self.tables.split_off(self.tables.len() - 1);
        let outer = std::mem::replace(&mut self.tables, own);
        if self.dice.chance(30) {
            conditions.push(self.condition());
        }
        let item = item(self);
        self.tables = outer;
        (
            format!(
                "FROM {} AS {alias} WHERE {}",
                relation.name,
                conditions.join(" AND ")
            ),
            item,
        )
    }

    fn subquery_value(&mut self, level: u64) -> (String, Fill) {
        let is_first = self.dice.chance(25);
        let (from, (value, fill)) = self.subquery(level, |query| {
            if is_first {
                query.column(&|_| true)
            } else {
                query.aggregate()
            }
        });
        (
            format!(
                "(SELECT {value} {from}{})",
                if is_first {
                    " ORDER BY 1 DESC LIMIT 1"
                } else {
                    ""
                }
            ),
            fill,
        )
    }

    fn subquery_condition(&mut self, level: u64) -> String {
        let not = self.dice.pick(&["", "NOT "]);
        let (from, (value, fill)) = self.subquery(level, |query| query.column(&|_| true));
        let condition = match (
            self.dice.below(4),
            self.find(&|other| fill.is_comparable(other)),
        ) {
            (0, Some((outer, _))) => format!("{outer} IN (SELECT {value} {from})"),
            (1, Some((outer, _))) => {
                format!(
                    "{outer} {} (SELECT {value} {from})",
                    self.dice.pick(&["> ALL", "<= ANY", "<> ANY", "= ALL"])
                )
            }
            (2, Some((outer, _))) => format!("{outer} >= (SELECT max({value}) {from})"),
            _ => format!("EXISTS (SELECT * {from})"),
        };
        format!("{not}({condition})")
    }
}
