//! The tables in a view's FROM clause.

use super::error::{PlanError, PlanResult};
use super::parser::Parser;
use super::syntax::{Expression, Location};
use maniac_model::sql::{Name, Sql};

/// A table or an earlier view that a view can read.
#[derive(Clone, Debug, PartialEq)]
pub struct Relation {
    pub name: Name,
    pub columns: Vec<Name>,
    /// The FROM item used during planning. For a view it has only the types of the columns,
    /// because its table may not exist yet. `None` for a stopped view.
    pub from: Option<Sql>,
    pub size: Size,
}

/// A bound on the number of rows of a relation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Size {
    OneRow,
    /// The rows are groups, are limited in number, or are constant.
    Groups,
    /// There may be a row for each row of a table.
    Table,
}

/// A *source* of a join: one occurrence of a table in a FROM clause. In the SQL of a plan, a
/// numbered [`PLACEHOLDER`](super::select::PLACEHOLDER) stands for its table.
#[derive(Clone, Debug, PartialEq)]
pub struct FromItem {
    /// Empty for a table function over the sources before it, which has no placeholder.
    pub table: Name,
    pub alias: Name,
    /// Set if the table is the right side of a LEFT JOIN.
    pub outer_join: Option<OuterJoin>,
}

/// The equality conditions of a LEFT JOIN.
#[derive(Clone, Debug, PartialEq)]
pub struct OuterJoin {
    /// The index of the source on the left side of the equalities.
    pub outer: usize,
    pub keys: Vec<JoinKey>,
    /// The comparison of the equalities: `=` or `IS NOT DISTINCT FROM`.
    pub operator: &'static str,
}

/// The printed sides of an [`Equality`].
#[derive(Clone, Debug, PartialEq)]
pub struct JoinKey {
    pub outer: Sql,
    pub inner: Sql,
}

/// An equality in the condition of a LEFT JOIN.
pub(crate) struct Equality {
    /// The index of the source that `outer` reads.
    pub source: usize,
    pub outer: Expression,
    /// The expression over the joined table.
    pub inner: Expression,
    pub is_null_safe: bool,
}

impl Relation {
    pub fn has(&self, column: &str) -> bool {
        self.columns.iter().any(|name| name == column)
    }
}

impl FromItem {
    pub(crate) fn is_function(&self) -> bool {
        self.table.is_empty()
    }
}

impl OuterJoin {
    /// Keeps the equalities with one left source, preferably one that is not itself outer-joined.
    /// Maintenance uses them to find the left rows that a changed right row affects.
    pub(crate) fn new(
        parser: &Parser<'_>,
        mut keys: Vec<Equality>,
        sources: &[FromItem],
        location: Location,
    ) -> PlanResult<OuterJoin> {
        keys.retain(|key| !sources[key.source].is_function());
        // All keys share one operator. If both kinds occur, keep those with `=`.
        let is_null_safe = keys.iter().all(|key| key.is_null_safe);
        keys.retain(|key| key.is_null_safe == is_null_safe);
        let outer = keys
            .iter()
            .map(|key| key.source)
            .min_by_key(|source| (sources[*source].outer_join.is_some(), *source));
        let outer = outer.ok_or_else(|| {
            PlanError::not_incremental(
                "a LEFT JOIN is incremental only if one of its conditions is an equality with a table before it",
                location,
            )
        })?;

        let mut printed = Vec::new();
        for key in keys.iter().filter(|key| key.source == outer) {
            printed.push(JoinKey {
                outer: parser.expression(&key.outer)?,
                inner: parser.expression(&key.inner)?,
            });
        }
        let operator = if is_null_safe {
            "IS NOT DISTINCT FROM"
        } else {
            "="
        };
        Ok(OuterJoin {
            outer,
            keys: printed,
            operator,
        })
    }
}
