//! Propagates the delta of one table through the joins of a view.
//!
//! Tables are written one at a time, and each delta is propagated right after its write. The other
//! tables therefore match the joined rows, and the deltas of a batch add up.
//!
//! An inner join reads the delta instead of the table. For the right side of a LEFT JOIN, the
//! result is the new join minus the old join, restricted to the join keys in the delta.
//!
//! The neighbors of a change are the rows of its table with the same LEFT JOIN keys.

use super::affected_keys::all;
use super::step_plan::{JoinedRows, StepPlan};
use crate::parse::from_item::{JoinKey, OuterJoin};
use maniac_model::schema::MirrorTable;
use maniac_model::sql::{AsSql, Joined, Sql, ident, sql};
use maniac_sink::Target;

/// The changed rows of the table that was just written.
pub(crate) const DELTA: &Sql = &Sql::new("temp.main._maniac_delta");
/// The delta, and the unchanged rows that have the same LEFT JOIN keys.
const NEIGHBORS: &str = "temp.main._maniac_near";
/// The column of `DELTA` that is -1 for an old row and 1 for a new one.
pub(crate) const WEIGHT: &str = "_maniac_w";

/// A changed table and its delta.
pub(crate) struct TableDelta<'c> {
    pub target: &'c Target,
    pub table: &'c MirrorTable,
    /// A FROM item that returns the delta.
    pub delta: &'c Sql,
}

impl TableDelta<'_> {
    fn name(&self) -> Sql {
        self.target.table(&self.table.name)
    }

    fn columns(&self) -> Sql {
        self.columns_where(|_| true).iter().joined(", ")
    }

    fn columns_where(&self, is_wanted: impl Fn(&str) -> bool) -> Vec<Sql> {
        self.table
            .output_columns()
            .iter()
            .filter(|(name, _)| is_wanted(name))
            .map(|(name, _)| ident(name))
            .collect()
    }

    /// Returns the delta without the updates that leave the columns of `plan` as they are. The
    /// table's key must be unique.
    pub(crate) fn relevant_to(&self, plan: &StepPlan) -> Sql {
        let keys = self.table.key_columns().map(|column| ident(&column.name));
        let compared = keys
            .chain(self.columns_where(|name| plan.reads_column(&self.table.name, name)))
            .joined(", ");
        // If the old and the new row agree in these columns, their weights add up to 0.
        sql!(
            "(SELECT * FROM {} QUALIFY sum({WEIGHT}) OVER (PARTITION BY {compared}) <> 0)",
            self.delta
        )
    }

    /// Returns the condition that the row with the alias `row` is not in the delta.
    fn is_unchanged(&self, row: impl AsSql) -> Sql {
        // SQLite allows NULL in every key except a rowid.
        let equals = if self.table.key_is_rowid {
            "="
        } else {
            "IS NOT DISTINCT FROM"
        };
        let keys = self.table.key_columns().map(|column| ident(&column.name));
        let same = all(keys.map(|key| sql!("_maniac_d.{key} {equals} {row}.{key}")));
        sql!(
            "NOT EXISTS (SELECT 1 FROM {} AS _maniac_d WHERE {same})",
            self.delta
        )
    }

    /// Returns a subquery for the table before the change.
    fn before(&self) -> Sql {
        let columns = self.columns();
        sql!(
            "(SELECT {columns} FROM {} AS _maniac_o WHERE {} UNION ALL SELECT {columns} FROM {} WHERE {WEIGHT} < 0)",
            self.name(),
            self.is_unchanged("_maniac_o"),
            self.delta
        )
    }

    /// Returns the positions of the table in the join. A self-join has several.
    fn positions(&self, joined: &JoinedRows) -> Vec<usize> {
        (0..joined.sources.len())
            .filter(|index| joined.sources[*index].table == self.table.name)
            .collect()
    }

    /// Returns source `index` of the join while the delta is applied at `position`. Later
    /// occurrences of the changed table still have their old rows.
    fn table_at(&self, joined: &JoinedRows, position: usize, index: usize) -> Sql {
        if joined.sources[index].table == self.table.name && index > position {
            self.before()
        } else {
            self.target.table(&joined.sources[index].table)
        }
    }

    /// Returns the delta of the join for a position that is not the right side of a LEFT JOIN.
    fn query(&self, joined: &JoinedRows, position: usize) -> Sql {
        let table = |index| {
            if index == position {
                self.delta.clone()
            } else {
                self.table_at(joined, position, index)
            }
        };
        let weight = sql!("{}.{WEIGHT}", ident(&joined.sources[position].alias));
        joined.select(&joined.columns(&weight), &table, None)
    }

    /// Returns the delta query of each position, or `None` if one is the right side of a LEFT JOIN.
    pub(crate) fn queries(&self, joined: &JoinedRows) -> Option<Vec<Sql>> {
        let mut queries = Vec::new();
        for position in self.positions(joined) {
            if joined.sources[position].outer_join.is_some() {
                return None;
            }
            queries.push(self.query(joined, position));
        }
        Some(queries)
    }

    /// Returns the statements that put the delta of the join into the table `into`.
    pub(crate) fn statements(
        &self,
        (plan, joined): (&StepPlan, &JoinedRows),
        into: &Sql,
        mut fill: Fill,
    ) -> Vec<Sql> {
        let mut statements = Vec::new();
        for position in self.positions(joined) {
            let source = &joined.sources[position];
            let rows = match (plan.key_in_source(position), &source.outer_join) {
                // A keyed step needs only the keys whose rows may change.
                (Some(key), _) => sql!(
                    "SELECT {key} AS r0, {WEIGHT} AS w FROM {} WHERE {key} IS NOT NULL",
                    self.delta
                ),
                (None, None) => self.query(joined, position),
                (None, Some(outer_join)) => {
                    let alias = ident(&source.alias);
                    statements.push(self.collect_neighbors(joined, outer_join, &alias));
                    self.left_join_query(joined, position, outer_join, &alias)
                }
            };
            statements.push(append(into, &rows, fill));
            fill = Fill::Append;
        }
        statements
    }

    /// Returns the delta of the join for the right side of a LEFT JOIN: the new join minus the old
    /// one, for the join keys of the changed rows. `NEIGHBORS` must have been filled.
    fn left_join_query(
        &self,
        joined: &JoinedRows,
        position: usize,
        outer_join: &OuterJoin,
        alias: &Sql,
    ) -> Sql {
        let outer = ident(&joined.sources[outer_join.outer].alias);
        let join_keys = self.join_keys(outer_join, alias);
        let matches = has_changed_keys(outer_join, |key| &key.outer);

        // Filtering the right side of another LEFT JOIN would produce false NULL rows, so the
        // condition then applies after the join.
        let filters_after_join = joined.sources[outer_join.outer].outer_join.is_some();
        let condition =
            filters_after_join.then(|| sql!("EXISTS (SELECT 1 FROM {join_keys} WHERE {matches})"));

        // The unchanged neighbors have weight 0, so they belong to both the new and the old rows.
        // `sign` selects the neighbors of the new or the old table, and `weight` is that of the
        // result.
        let part = |sign: &'static str, weight: &'static str| {
            let table = |index| {
                if index == position {
                    return sql!("(SELECT * FROM {NEIGHBORS} WHERE {WEIGHT} {sign} 0)");
                }
                let table = self.table_at(joined, position, index);
                if index == outer_join.outer && !filters_after_join {
                    sql!("(SELECT * FROM {table} AS {outer} SEMI JOIN {join_keys} ON {matches})")
                } else {
                    table
                }
            };
            joined.select(&joined.columns(weight), &table, condition.as_ref())
        };
        let new_rows = part(">=", "1");
        let old_rows = part("<=", "-1");
        sql!("{new_rows} UNION ALL {old_rows}")
    }

    /// Returns the statement that fills `NEIGHBORS`. Unchanged rows have weight 0. They only decide
    /// whether an outer row has a match, so one stands for all that match the same rows.
    fn collect_neighbors(&self, joined: &JoinedRows, outer_join: &OuterJoin, alias: &Sql) -> Sql {
        let table = &self.table.name;
        let qualified = |name: &Sql| sql!("{alias}.{name}");
        let read = self.columns_where(|name| joined.reads_column(table, name));
        let compared = self
            .columns_where(|name| joined.matches_by(table, name))
            .iter()
            .map(qualified)
            .joined(", ");
        let columns = read.iter().joined(", ");
        let selected = read.iter().map(qualified);
        sql!(
            "CREATE OR REPLACE TEMP TABLE {NEIGHBORS} AS SELECT DISTINCT ON ({compared}) {}, 0 AS {WEIGHT} \
             FROM {} AS {alias} SEMI JOIN {} ON {} WHERE {} UNION ALL SELECT {columns}, {WEIGHT} FROM {}",
            selected.joined(", "),
            self.name(),
            self.join_keys(outer_join, alias),
            has_changed_keys(outer_join, |key| &key.inner),
            self.is_unchanged(alias),
            self.delta
        )
    }

    /// Returns a subquery for the LEFT JOIN keys of the changed rows.
    fn join_keys(&self, outer_join: &OuterJoin, alias: &Sql) -> Sql {
        let keys = outer_join
            .keys
            .iter()
            .enumerate()
            .map(|(index, key)| sql!("{} AS l{index}", key.inner));
        sql!(
            "(SELECT {} FROM {} AS {alias}) AS _maniac_l",
            keys.joined(", "),
            self.delta
        )
    }
}

/// Returns the condition that one `side` of a LEFT JOIN's equalities has the keys of a changed row.
fn has_changed_keys(
    OuterJoin { keys, operator, .. }: &OuterJoin,
    side: fn(&JoinKey) -> &Sql,
) -> Sql {
    keys.iter()
        .map(side)
        .enumerate()
        .map(|(index, key)| sql!("({key}) {} _maniac_l.l{index}", *operator))
        .joined(" AND ")
}

/// Says how a statement puts rows into a temporary table.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Fill {
    /// It creates the table, and replaces an earlier one.
    Create,
    Append,
}

/// Says whether rows are read before or after a change.
#[derive(Clone, Copy)]
pub(crate) enum RowAge {
    Old,
    New,
}

/// Returns the statement that puts `rows` into `DELTA`.
pub(crate) fn append_delta(rows: &Sql, age: RowAge, fill: Fill) -> Sql {
    let weight: i32 = match age {
        RowAge::Old => -1,
        RowAge::New => 1,
    };
    append(
        DELTA,
        &sql!("SELECT *, {weight} AS {WEIGHT} FROM {rows}"),
        fill,
    )
}

fn append(table: &Sql, query: &Sql, fill: Fill) -> Sql {
    if fill == Fill::Create {
        sql!("CREATE OR REPLACE TEMP TABLE {table} AS {query}")
    } else {
        sql!("INSERT INTO {table} {query}")
    }
}

/// Returns the delta between two FROM items as a subquery.
pub(crate) fn delta_query(old: &Sql, new: &Sql) -> Sql {
    sql!("(SELECT *, -1 AS {WEIGHT} FROM {old} UNION ALL SELECT *, 1 FROM {new})")
}

/// Returns the statement that creates `DELTA` from the result of `delta_query`.
pub(crate) fn create_delta(delta_query: &Sql) -> Sql {
    sql!("CREATE OR REPLACE TEMP TABLE {DELTA} AS FROM {delta_query}")
}

/// Returns a query that has a row unless the old and the new rows in `DELTA` are the same.
pub(crate) fn net_change() -> Sql {
    sql!(
        "SELECT 'one' FROM (SELECT * EXCLUDE ({WEIGHT}), sum({WEIGHT}) AS _maniac_n FROM {DELTA} GROUP BY ALL) WHERE _maniac_n <> 0 LIMIT 1"
    )
}
