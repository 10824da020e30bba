//! Maintains `ORDER BY ... LIMIT n`. The order is total, so the stored rows decide whether a
//! changed row belongs to the result.

use super::statements::Statements;
use maniac_model::sql::{Sql, sql};

pub struct Top<'s> {
    pub statements: &'s Statements<'s>,
    /// The list `r0, r1, ...`.
    pub columns: Sql,
    pub order: Sql,
    pub count: u64,
}

impl Top<'_> {
    /// Returns the stored rows with weight 0, and the net changes.
    fn candidates(&self, changes: &Sql) -> Sql {
        let (columns, stored) = (&self.columns, self.statements.target.table(self.statements.name));
        sql!(
            "(SELECT {columns}, CAST(sum(w) AS BIGINT) AS w FROM {changes} GROUP BY {columns} HAVING sum(w) <> 0 \
             UNION ALL SELECT *, 0 FROM {stored})"
        )
    }

    /// Returns a query for the effect of the changes on the result: NULL if there is none, `true`
    /// if one of its rows is removed, and `false` if rows are only added.
    pub fn effect(&self, changes: &Sql) -> Sql {
        sql!(
            "SELECT bool_or(w < 0)::VARCHAR FROM (SELECT w, rank() OVER (ORDER BY {}) AS place FROM {}) \
             WHERE w <> 0 AND place <= {}",
            self.order,
            self.candidates(changes),
            self.count
        )
    }

    /// Returns the statements that merge the added rows into the result.
    pub fn add(&self, changes: &Sql) -> Vec<Sql> {
        self.replace(&sql!("SELECT *, unnest(range(greatest(w, 1))) FROM {} WHERE w >= 0", self.candidates(changes)))
    }

    /// Returns the statements that recompute the result from the step's inputs.
    pub fn recompute(&self) -> Vec<Sql> {
        self.replace(&self.statements.plan.rows(self.statements.target))
    }

    fn replace(&self, rows: &Sql) -> Vec<Sql> {
        const FIRST: &str = "temp.main._maniac_first";
        let (Top { columns, order, count, .. }, table) = (self, self.statements.backing_table());
        vec![
            sql!(
                "CREATE OR REPLACE TEMP TABLE {FIRST} AS SELECT {columns} FROM ({rows}) ORDER BY {order} LIMIT {count}"
            ),
            sql!("DELETE FROM {table}"),
            sql!("INSERT INTO {table} FROM {FIRST}"),
        ]
    }
}
