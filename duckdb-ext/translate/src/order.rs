//! Translates ORDER BY and LIMIT.
//!
//! Where rows tie, SQLite returns them in the order of its plan. A
//! [`RoutedQuery`](crate::RoutedQuery) reproduces that with further sort keys, from the
//! [`InputOrder`] that the client has learned from that plan.

use maniac_model::sql::{Joined, Sql, sql};
use maniac_route::protocol::InputOrder;
use sqlite3_parser::ast::{Expr, NullsOrder, SortOrder, SortedColumn};

use crate::error::Outcome;
use crate::guard;
use crate::value::Value;

pub(crate) type OrderBy<'a> = Option<&'a [SortedColumn<'a>]>;

/// The order of a relation's rows. It is *total* if it leaves no tie between different rows.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct Order {
    /// Each sort key with its direction.
    pub keys: Vec<(Sql, Sql)>,
    /// The number of leading keys that SQLite is known to obey. The others make the order
    /// reproducible.
    known: usize,
    /// True if the keys put the rows in SQLite's order, except for interchangeable rows.
    pub is_total: bool,
    /// True if the keys are those of GROUP BY, and nothing has sorted the groups since.
    pub is_of_groups: bool,
}

impl Order {
    /// Translates the terms. SQLite sorts NULL before all other values.
    pub(crate) fn of(
        terms: OrderBy<'_>,
        value: impl Fn(&Expr<'_>) -> Outcome<Value>,
    ) -> Outcome<Order> {
        let mut keys = Vec::new();
        for term in terms.unwrap_or_default() {
            let key = value(&term.expr)?.sort_key()?;
            let sort_order = term.order.unwrap_or(SortOrder::Asc);
            keys.push((key, direction(sort_order, term.nulls)));
        }
        Ok(Order {
            known: keys.len(),
            keys,
            ..Order::default()
        })
    }

    /// Returns the order of a query that reads these rows and has no ORDER BY. Below the outermost
    /// query, SQLite may discard the order of a subquery, so none of its keys counts as known.
    pub(crate) fn inherited(&self, is_outermost: bool) -> Order {
        if is_outermost {
            self.clone()
        } else {
            Order {
                keys: self.keys.clone(),
                ..Order::default()
            }
        }
    }

    /// Adds a key that breaks the remaining ties.
    pub(crate) fn then_by(&mut self, key: Sql, sort_order: SortOrder) {
        self.keys.push((key, direction(sort_order, None)));
    }

    /// Breaks ties by the keys of GROUP BY, in SQLite's directions if `input` has them.
    pub(crate) fn then_by_groups(&mut self, keys: Vec<Sql>, input: &InputOrder) {
        // Each direction is true for descending. Without them, ascending order is a guess.
        let directions = match input {
            InputOrder::Groups(directions) if directions.len() == keys.len() => {
                directions.as_slice()
            }
            _ => &[],
        };
        // The groups are in SQLite's order if the plan has revealed it, or ORDER BY has all keys.
        self.is_total = !directions.is_empty() || keys.iter().all(|key| self.has_key(key));
        for (index, key) in keys.into_iter().enumerate() {
            let sort_order = match directions.get(index) {
                Some(true) => SortOrder::Desc,
                Some(false) | None => SortOrder::Asc,
            };
            self.then_by(key, sort_order);
        }
    }

    /// Breaks ties as a scan of the table does, if its rowid is mirrored.
    pub(crate) fn then_by_rowid(&mut self, rowid: Option<&Sql>) {
        if let Some(rowid) = rowid {
            self.then_by(rowid.clone(), SortOrder::Asc);
            self.is_total = true;
        }
    }

    /// Returns true if SQLite is known to sort by this expression.
    pub(crate) fn has_key(&self, sql: &Sql) -> bool {
        self.keys[..self.known].iter().any(|(key, _)| key == sql)
    }

    /// Returns the items that add the keys to a select list, and refers to them by those names.
    pub(crate) fn project(&mut self) -> Sql {
        let mut items = Sql::default();
        for (index, (key, _)) in self.keys.iter_mut().enumerate() {
            let expression = std::mem::replace(key, sql!("s{index}"));
            items.push(sql!(", {expression} AS s{index}"));
        }
        items
    }

    /// Returns the ORDER BY clause with a leading space, or nothing.
    pub(crate) fn clause(&self) -> Sql {
        clause(&self.keys)
    }

    /// Applies a limit to a query. The result fails if the limit would separate rows that tie.
    pub(crate) fn limit_exactly(&self, query: &Sql, rows: u64, offset: u64) -> Sql {
        let all = self.clause();
        let known = clause(&self.keys[..self.known]);
        let end = offset + rows;
        // No tie is left whose rows differ, so the limit needs no check.
        if self.is_total {
            return sql!("SELECT * FROM ({query}){all} LIMIT {rows} OFFSET {offset}");
        }

        // Read one more row, to see whether a group of tied rows spans either end of the result.
        let ranked = sql!(
            "SELECT *, rank() OVER ({known}) AS first_peer, count(*) OVER ({known}) AS last_peer \
             FROM (SELECT * FROM ({query}){all} LIMIT {})",
            end + 1
        );
        // `first_peer` and `last_peer` are the positions of the first and the last row that tie
        // with a row. `unless` raises the error if they lie on both sides of a boundary.
        let splits = [offset, end]
            .iter()
            .map(|at| sql!("first_peer <= {at} AND last_peer > {at}"))
            .joined(" OR ");
        let within = sql!("first_peer > {offset} AND first_peer <= {end}");
        let reason = "its LIMIT or scalar subquery chooses among rows that tie; add a unique key to ORDER BY";
        // The LIMIT removes no row. It keeps the filters of outer queries from bypassing the check.
        sql!(
            "SELECT * FROM ({ranked}) WHERE {} LIMIT {rows}",
            guard::unless(&splits, reason, &within)
        )
    }
}

/// Returns the direction of a sort key. By default, NULL counts as the smallest value, as in
/// SQLite.
fn direction(sort_order: SortOrder, nulls: Option<NullsOrder>) -> Sql {
    let descends = sort_order == SortOrder::Desc;
    let are_nulls_first = match nulls {
        Some(nulls) => nulls == NullsOrder::First,
        None => !descends,
    };
    let nulls = if are_nulls_first { "FIRST" } else { "LAST" };
    sql!("{} NULLS {nulls}", if descends { "DESC" } else { "ASC" })
}

fn clause(keys: &[(Sql, Sql)]) -> Sql {
    if keys.is_empty() {
        return Sql::default();
    }
    let terms = keys
        .iter()
        .map(|(key, direction)| sql!("{key} {direction}"));
    sql!(" ORDER BY {}", terms.joined(", "))
}
