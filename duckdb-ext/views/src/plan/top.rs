//! Maintains `ORDER BY ... LIMIT n`. The order is total, so the stored rows decide whether a
//! changed row belongs to the result.

use super::step_plan::StepPlan;
use maniac_model::sql::{Sql, sql};
use maniac_sink::Target;

/// Builds the statements of a step that has ORDER BY with LIMIT.
pub(crate) struct Top<'s> {
    pub target: &'s Target,
    pub name: &'s str,
    pub plan: &'s StepPlan,
    /// The list `r0, r1, ...`.
    pub columns: Sql,
    /// The list of expressions that tell rows apart.
    pub identity: Sql,
    pub order: Sql,
    pub count: u64,
}

impl Top<'_> {
    /// Returns the stored rows with weight 0, and the net changes.
    fn candidates(&self, changes: &Sql) -> Sql {
        let Top {
            columns, identity, ..
        } = self;
        let stored = self.target.table(self.name);
        sql!(
            "(SELECT {columns}, CAST(sum(w) AS BIGINT) AS w FROM {changes} GROUP BY {identity} HAVING sum(w) <> 0 \
             UNION ALL SELECT *, 0 FROM {stored})"
        )
    }

    /// Returns a query for the effect of the changes on the result: NULL if there is none, `true`
    /// if one of its rows is removed, and `false` if rows are only added.
    pub(crate) fn effect(&self, changes: &Sql) -> Sql {
        sql!(
            "SELECT bool_or(w < 0)::VARCHAR FROM (SELECT w, rank() OVER (ORDER BY {}) AS place FROM {}) \
             WHERE w <> 0 AND place <= {}",
            self.order,
            self.candidates(changes),
            self.count
        )
    }

    /// Returns a query that merges the added rows with the result.
    pub(crate) fn merged(&self, changes: &Sql) -> Sql {
        // A stored row has the weight 0 and counts once, and an added row once for each copy.
        self.first(&sql!(
            "SELECT *, unnest(range(greatest(w, 1))) FROM {} WHERE w >= 0",
            self.candidates(changes)
        ))
    }

    /// Returns a query that computes the result from the step's inputs.
    pub(crate) fn recomputed(&self) -> Sql {
        self.first(&self.plan.rows(self.target))
    }

    fn first(&self, rows: &Sql) -> Sql {
        sql!(
            "SELECT {} FROM ({rows}) ORDER BY {} LIMIT {}",
            self.columns,
            self.order,
            self.count
        )
    }
}
