//! The tables in a view's FROM clause.

use serde_json::Value as Json;

use super::error::{PlanError, PlanResult};
use super::parser::Parser;
use maniac_model::sql::Sql;

/// A table or an earlier view that a view can read.
#[derive(Clone, Debug, PartialEq)]
pub struct Relation {
    pub name: String,
    pub columns: Vec<String>,
    /// The FROM item used during planning. For a view this is its query, because its table may not
    /// exist yet. `None` for a stopped view.
    pub from: Option<Sql>,
}

/// One occurrence of a table in a FROM clause.
#[derive(Clone, Debug, PartialEq)]
pub struct Source {
    pub table: String,
    pub alias: String,
    /// Set if the table is the right side of a LEFT JOIN.
    pub outer_join: Option<OuterJoin>,
}

/// The equality conditions of a LEFT JOIN.
#[derive(Clone, Debug, PartialEq)]
pub struct OuterJoin {
    /// The index of the source on the left side of the equalities.
    pub outer: usize,
    /// The left and the right expression of each equality.
    pub keys: Vec<(Sql, Sql)>,
}

impl Relation {
    pub fn has(&self, column: &str) -> bool {
        self.columns.iter().any(|name| name.eq_ignore_ascii_case(column))
    }
}

impl OuterJoin {
    /// Keeps the equalities with one left source, preferably one that is not itself outer-joined.
    pub fn new(
        parser: &Parser<'_>,
        keys: Vec<(usize, Json, Json)>,
        sources: &[Source],
        node: &Json,
    ) -> PlanResult<OuterJoin> {
        let outer = keys
            .iter()
            .map(|(source, ..)| *source)
            .min_by_key(|source| (sources[*source].outer_join.is_some(), *source));
        let outer = outer.ok_or_else(|| {
            PlanError::not_incremental(
                "a LEFT JOIN is incremental only if one of its conditions is an equality with a table before it",
                node,
            )
        })?;
        let of_outer = keys.into_iter().filter(|(source, ..)| *source == outer);
        let keys = of_outer.map(|(_, left, right)| Ok((parser.expression(&left)?, parser.expression(&right)?)));
        Ok(OuterJoin { outer, keys: keys.collect::<PlanResult<Vec<_>>>()? })
    }
}
