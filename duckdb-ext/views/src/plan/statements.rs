//! Builds the statements that create and update the backing table of one view.
//!
//! Changes arrive as a delta of [`JoinedRows`]. `DELTA` passes the
//! step's own change on to its readers.

use super::affected_keys::{AffectedKeys, same};
use super::column::{Column, stored_type};
use super::delta::{Fill, TableDelta, WEIGHT, create_delta};
use super::step_plan::{Class, JoinedRows, Shape, StepPlan, substitute_tables};
use super::top::Top;
use maniac_model::sql::{Joined, Sql, ident, sql};
use maniac_sink::Target;

/// The joined rows of a batch whose net weight is not zero.
pub(crate) const NET: &Sql = &Sql::new("temp.main._maniac_net");
/// The rows of `NET` that are removed.
const REMOVED: &str = "(SELECT * FROM temp.main._maniac_net WHERE w < 0)";
/// `NET`, expanded into rows of weight 1 or -1.
pub(crate) const NET_EXPANDED: &Sql = &Sql::new(
    "(SELECT * REPLACE (sign(w) AS w) FROM (SELECT *, unnest(range(abs(w))) FROM temp.main._maniac_net))",
);
/// The recomputed rows of some groups or of a whole step.
pub(crate) const COMPUTED: &Sql = &Sql::new("temp.main._maniac_computed");
/// The groups that have lost their minimum or maximum.
pub(crate) const LOST_EXTREMES: &Sql = &Sql::new("temp.main._maniac_lost");

/// Builds the statements of the view `name`.
pub(crate) struct Statements<'v> {
    pub target: &'v Target,
    pub name: &'v str,
    pub plan: &'v StepPlan,
}

impl Statements<'_> {
    pub(crate) fn backing_table(&self) -> Sql {
        self.target
            .table(&self.plan.backing_table(self.name, self.target))
    }

    /// Returns the statements that create and fill the view.
    pub(crate) fn creation(&self) -> Vec<Sql> {
        let mut statements = match self.plan.class {
            // A plain view stores no rows.
            Class::Query => Vec::new(),
            _ => self.create_table(&self.backing_table(), &self.sorted(&self.all_rows())),
        };
        if let Some(output) = self.plan.output(self.name, self.target) {
            statements.push(sql!(
                "CREATE VIEW {} AS {output}",
                self.target.table(self.name)
            ));
        }
        statements
    }

    /// Returns the query that computes all stored rows from the step's inputs.
    pub(crate) fn all_rows(&self) -> Sql {
        let target = self.target;
        let plan = self.plan;
        if let Shape::Aggregation(aggregation) = &plan.shape {
            return aggregation.totals(target, &sql!("({})", plan.rows(target)));
        }
        let columns = plan.columns.iter().map(|Column { name, data_type }| {
            let name = ident(name);
            let stored = stored_type(target, data_type);
            if stored == data_type && plan.partitions.is_none() {
                name
            } else {
                sql!("CAST({name} AS {stored}) AS {name}")
            }
        });
        sql!(
            "SELECT {} FROM ({})",
            columns.joined(", "),
            plan.query(target)
        )
    }

    /// Sorts a query for stored rows by their groups, which lets later updates skip row groups.
    pub(crate) fn sorted(&self, query: &Sql) -> Sql {
        let is_grouped = matches!(
            self.plan.shape,
            Shape::Aggregation(_) | Shape::Groups { .. }
        );
        let keys = self.stored_keys();
        if !is_grouped || keys.is_empty() {
            return query.clone();
        }
        sql!("{query} ORDER BY {}", keys.iter().joined(", "))
    }

    /// Returns the statements that create a backing table with the rows of `query`.
    pub(crate) fn create_table(&self, table: &Sql, query: &Sql) -> Vec<Sql> {
        let create = match &self.plan.shape {
            // A lake must keep its schema cached during a DDL statement. To keep that statement
            // short, create an empty table and fill it afterwards.
            _ if self.target.is_lake() => {
                sql!("CREATE TABLE {table} AS FROM ({query}) LIMIT 0")
            }
            Shape::Aggregation(aggregation) => sql!(
                "CREATE TABLE {table} ({})",
                aggregation.definition(self.target)
            ),
            _ => return vec![sql!("CREATE TABLE {table} AS {query}")],
        };
        let mut statements = vec![create];
        for clause in self.lake_layout() {
            statements.push(sql!("ALTER TABLE {table} {clause}"));
        }
        statements.push(sql!("INSERT INTO {table} {query}"));
        statements
    }

    /// Returns the clauses of ALTER TABLE that partition the backing table, if it is in a lake.
    pub(crate) fn lake_layout(&self) -> Vec<Sql> {
        match &self.plan.partitions {
            Some(keys) if self.target.is_lake() => {
                vec![sql!("SET PARTITIONED BY ({keys})")]
            }
            _ => Vec::new(),
        }
    }

    /// Returns the statements that propagate a table's delta into `changes`.
    pub(crate) fn propagate(
        &self,
        changed: &TableDelta<'_>,
        changes: &Sql,
        fill: Fill,
    ) -> Vec<Sql> {
        let mut statements = Vec::new();
        for joined in &self.plan.joined {
            // Only the first statement creates the table, and the others append to it.
            let fill = if statements.is_empty() {
                fill
            } else {
                Fill::Append
            };
            statements.extend(changed.statements((self.plan, joined), changes, fill));
        }
        statements
    }

    /// Returns the builder of the statements for LIMIT, if the step has that shape.
    pub(crate) fn top(&self) -> Option<Top<'_>> {
        let Shape::Top { order, count } = &self.plan.shape else {
            return None;
        };
        let order = substitute_tables(order, &|index| sql!("r{index}"));
        Some(Top {
            target: self.target,
            name: self.name,
            plan: self.plan,
            columns: self.joined_names().iter().joined(", "),
            identity: self.identity(self.joined_names()).iter().joined(", "),
            order,
            count: *count,
        })
    }

    /// Returns a FROM item with a WHERE clause for the affected rows of the view. `positions` are
    /// the indexes of the keys among its columns.
    pub(crate) fn affected_rows(&self, affected: &AffectedKeys, positions: &[usize]) -> Sql {
        let keys = positions
            .iter()
            .map(|position| sql!("v.{}", ident(&self.plan.columns[*position].name)));
        sql!(
            "{} AS v WHERE {}",
            self.target.table(self.name),
            affected.condition(&keys.collect::<Vec<_>>())
        )
    }

    /// Returns the statements of an update for display, with joins instead of lists of keys.
    pub(crate) fn explain_update(&self, changes: &Sql) -> Vec<Sql> {
        let affected = |relation: &Sql| AffectedKeys::by_join(relation, self.key_types());
        match &self.plan.shape {
            Shape::Whole => Vec::new(),
            Shape::Rows => vec![
                self.net(changes),
                self.delete_rows(&affected(NET)),
                self.insert_rows(NET),
            ],
            Shape::Groups { .. } => self.explain_rewrite(
                &self.group_rows(&affected(changes)),
                Some(&affected(changes)),
            ),
            Shape::Top { .. } => {
                let Some(top) = self.top() else {
                    return Vec::new();
                };
                let mut statements = vec![top.effect(changes)];
                statements.extend(self.explain_rewrite(&top.merged(changes), None));
                statements
            }
            Shape::Aggregation(aggregation) => {
                let merge = aggregation.merge(
                    self.target,
                    &self.backing_table(),
                    changes,
                    &affected(changes),
                );
                std::iter::once(merge)
                    .chain(self.delete_empty_groups(&affected(changes)))
                    .collect()
            }
        }
    }

    /// Returns the statements that make `rows` the content of `groups`, for display.
    pub(crate) fn explain_rewrite(&self, rows: &Sql, groups: Option<&AffectedKeys>) -> Vec<Sql> {
        let writes = [self.delete_by_rowid(), self.insert_rows(NET)];
        [self.difference(rows, groups), writes].concat()
    }

    /// Returns the types of the leading joined columns, which identify rows of the view.
    pub(crate) fn key_types(&self) -> Vec<Sql> {
        match &self.plan.shape {
            Shape::Aggregation(aggregation) => aggregation.keys.clone(),
            _ => self
                .plan
                .keys()
                .into_iter()
                .map(|index| self.plan.columns[index].data_type.clone())
                .collect(),
        }
    }

    /// Returns the names of the key columns in the backing table.
    fn stored_keys(&self) -> Vec<Sql> {
        match &self.plan.shape {
            Shape::Aggregation(aggregation) => aggregation.key_names(),
            _ => self
                .plan
                .keys()
                .into_iter()
                .map(|index| ident(&self.plan.columns[index].name))
                .collect(),
        }
    }

    /// Returns the names of all columns of the backing table.
    fn stored_columns(&self) -> Vec<Sql> {
        match &self.plan.shape {
            Shape::Aggregation(aggregation) => {
                let state = aggregation
                    .accumulators(self.target)
                    .into_iter()
                    .map(|state| state.name);
                aggregation.key_names().into_iter().chain(state).collect()
            }
            _ => self
                .plan
                .columns
                .iter()
                .map(|column| ident(&column.name))
                .collect(),
        }
    }

    /// Returns the query that computes the stored rows of the affected groups.
    pub(crate) fn group_rows(&self, affected: &AffectedKeys) -> Sql {
        let condition =
            |joined: &JoinedRows| affected.condition(&joined.row[..self.stored_keys().len()]);
        match (&self.plan.shape, self.plan.joined.as_slice()) {
            (
                Shape::Groups {
                    columns, clauses, ..
                },
                [joined],
            ) => {
                let current = |index: usize| {
                    let table = self.target.table(&joined.sources[index].table);
                    match self.plan.key_in_source(index) {
                        // DuckDB does not carry a list of keys across a join.
                        Some(key) if index > 0 => {
                            let condition = affected.condition(&[sql!("v.{key}")]);
                            sql!("(FROM {table} AS v WHERE {condition})")
                        }
                        _ => table,
                    }
                };
                let select = joined.select(
                    &columns.iter().joined(", "),
                    &current,
                    Some(&condition(joined)),
                );
                sql!("{select}{clauses}")
            }
            (Shape::Aggregation(aggregation), parts) => {
                let rows = parts
                    .iter()
                    .map(|joined| joined.rows(self.target, Some(&condition(joined))));
                aggregation.totals(self.target, &sql!("({})", rows.joined(" UNION ALL ")))
            }
            _ => unreachable!("only an aggregation or a single grouped join has groups"),
        }
    }

    /// Returns a FROM item with a WHERE clause for the stored rows of `groups`, or for all rows.
    pub(crate) fn stored_groups(&self, groups: Option<&AffectedKeys>) -> Sql {
        // The names are qualified because the delta may have columns of the same names.
        let keys: Vec<Sql> = self
            .stored_keys()
            .iter()
            .map(|name| sql!("v.{name}"))
            .collect();
        let condition = groups.map_or(Sql::new("true"), |groups| groups.condition(&keys));
        sql!("{} AS v WHERE {condition}", self.backing_table())
    }

    /// Returns the statements that store `rows` in `COMPUTED`, and in `NET` their difference from
    /// the stored rows of `groups`. Its column `place` is the rowid of one stored copy.
    pub(crate) fn difference(&self, rows: &Sql, groups: Option<&AffectedKeys>) -> [Sql; 2] {
        let names = numbered("", self.stored_columns().len());
        let columns = names.iter().joined(", ");
        let identity = self.identity(names).iter().joined(", ");
        [
            sql!("CREATE OR REPLACE TEMP TABLE {COMPUTED} AS FROM ({rows}) AS computed({columns})"),
            sql!(
                "CREATE OR REPLACE TEMP TABLE {NET} AS SELECT {columns}, CAST(sum(w) AS BIGINT) AS w, max(place) AS place \
                 FROM (SELECT *, 1 AS w, NULL::BIGINT AS place FROM {COMPUTED} UNION ALL SELECT *, -1, v.rowid FROM {}) \
                 GROUP BY {identity} HAVING sum(w) <> 0",
                self.stored_groups(groups)
            ),
        ]
    }

    /// Returns the statement that deletes one copy of each row that a difference removes.
    pub(crate) fn delete_by_rowid(&self) -> Sql {
        sql!(
            "DELETE FROM {} WHERE rowid IN (SELECT place FROM {REMOVED})",
            self.backing_table()
        )
    }

    /// Returns the statement that creates `DELTA` from `NET`, which must have the view's columns.
    pub(crate) fn net_delta(&self) -> Sql {
        let column = |(index, Column { name, data_type }): (usize, &Column)| {
            sql!("CAST(r{index} AS {data_type}) AS {}", ident(name))
        };
        let columns = self
            .plan
            .columns
            .iter()
            .enumerate()
            .map(column)
            .joined(", ");
        create_delta(&sql!(
            "(SELECT {columns}, CAST(w AS INTEGER) AS {WEIGHT} FROM {NET_EXPANDED})"
        ))
    }

    /// Returns a query that has a row if some group has lost rows. Checking first is worthwhile,
    /// because deleting empty groups in a lake takes as long as the rest of the update.
    pub(crate) fn shrunk_groups(&self, changes: &Sql) -> Sql {
        let keys: Vec<Sql> = (0..self.key_types().len())
            .map(|index| sql!("r{index}"))
            .collect();
        let groups = if keys.is_empty() {
            Sql::default()
        } else {
            sql!(" GROUP BY {}", keys.iter().joined(", "))
        };
        sql!("SELECT 'one' FROM {changes}{groups} HAVING sum(w) < 0 LIMIT 1")
    }

    /// Returns the statements that delete empty groups. An aggregation without keys keeps its row.
    pub(crate) fn delete_empty_groups(&self, affected: &AffectedKeys) -> Vec<Sql> {
        let keys = self.stored_keys();
        if keys.is_empty() {
            return Vec::new();
        }
        vec![sql!(
            "DELETE FROM {} WHERE n = 0 AND {}",
            self.backing_table(),
            affected.pruning(&keys)
        )]
    }

    /// Returns the names `r0`, `r1`, ... of a joined row's columns.
    fn joined_names(&self) -> Vec<Sql> {
        let columns = self
            .plan
            .joined
            .first()
            .map_or(self.plan.columns.len(), |joined| joined.row.len());
        numbered("", columns)
    }

    /// Returns the expressions that are all equal only for the same row: its columns, and the text of
    /// each that [has intervals](Column::has_intervals). The first columns must be the step's own.
    fn identity(&self, mut names: Vec<Sql>) -> Vec<Sql> {
        // An aggregation stores other columns, and finds its rows by keys, which SQL compares too.
        if matches!(self.plan.shape, Shape::Aggregation(_)) {
            return names;
        }
        let columns = names.iter().zip(&self.plan.columns);
        let intervals = columns.filter(|(_, column)| column.has_intervals());
        let texts = Vec::from_iter(intervals.map(|(name, _)| sql!("{name}::VARCHAR")));
        names.extend(texts);
        names
    }

    /// Returns the statement that creates `NET` from a pending delta.
    pub(crate) fn net(&self, changes: &Sql) -> Sql {
        sql!(
            "CREATE OR REPLACE TEMP TABLE {NET} AS SELECT {}, CAST(sum(w) AS BIGINT) AS w FROM {changes} \
             GROUP BY {} HAVING sum(w) <> 0",
            self.joined_names().iter().joined(", "),
            self.identity(self.joined_names()).iter().joined(", ")
        )
    }

    /// Returns the statement that deletes one copy of a row per unit of negative weight.
    pub(crate) fn delete_rows(&self, affected: &AffectedKeys) -> Sql {
        let stored: Vec<Sql> = self
            .stored_columns()
            .iter()
            .map(|name| sql!("v.{name}"))
            .collect();
        let net = self.identity(numbered("d.", stored.len()));
        let backing_table = self.backing_table();
        sql!(
            "DELETE FROM {backing_table} WHERE rowid IN (SELECT place FROM (SELECT v.rowid AS place, d.w, \
             row_number() OVER (PARTITION BY {}) AS number FROM {backing_table} AS v JOIN {REMOVED} AS d ON {} WHERE {}) \
             WHERE number <= -w)",
            net.iter().joined(", "),
            same(&self.identity(stored.clone()), &net),
            affected.pruning(&stored)
        )
    }

    /// Returns the statement that inserts one copy of a row per unit of positive weight.
    pub(crate) fn insert_rows(&self, rows: &Sql) -> Sql {
        sql!(
            "INSERT INTO {} SELECT {} FROM (SELECT *, unnest(range(w)) FROM {rows} WHERE w > 0)",
            self.backing_table(),
            numbered("", self.stored_columns().len())
                .iter()
                .joined(", ")
        )
    }
}

/// Returns the names `r0`, `r1`, ..., each with the prefix `row`.
fn numbered(row: &'static str, columns: usize) -> Vec<Sql> {
    (0..columns).map(|index| sql!("{row}r{index}")).collect()
}

/// Aggregates whose result does not depend on row order, except for floating-point values.
const EXACT: [&str; 5] = ["count(", "count_star(", "sum(", "min(", "max("];

/// Returns a query that compares a view with its defining query, by the row count and a checksum of
/// the deterministic columns.
pub(crate) fn verification_query(target: &Target, name: &str, plan: &StepPlan) -> Sql {
    if plan.shape == Shape::Whole {
        // Such a step is the result of running its query, so there is nothing to compare.
        return "SELECT 'true'".into();
    }
    // A column is not compared if its value may depend on the order of the rows, as that of a
    // floating-point sum does. `positions` and `keys` are the indexes of the group keys.
    let is_exact = |index: usize, data_type: &str| match &plan.shape {
        Shape::Rows | Shape::Top { .. } => true,
        Shape::Aggregation(aggregation) if aggregation.has_float_sums() => {
            aggregation.positions.contains(&index)
        }
        _ if data_type.contains("DOUBLE") || data_type.contains("FLOAT") => false,
        Shape::Groups { columns, keys, .. } => {
            keys.contains(&index) || EXACT.iter().any(|call| columns[index].starts_with(call))
        }
        _ => true,
    };
    let exact = plan
        .columns
        .iter()
        .enumerate()
        .filter(|(index, column)| is_exact(*index, &column.data_type));
    let exact: Sql = exact
        .map(|(_, column)| sql!(", {}::VARCHAR", ident(&column.name)))
        .collect();
    let sum = |from: Sql| sql!("(SELECT [count(*), ifnull(sum(hash(0{exact})), 0)] FROM {from})");
    sql!(
        "SELECT ({} = {})::VARCHAR",
        sum(target.table(name)),
        sum(sql!("({})", plan.query(target)))
    )
}
