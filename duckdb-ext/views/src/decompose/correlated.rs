//! The lowered form of a subquery that reads columns of an outer query.

use super::join::Rows;
use super::query::{Expr, Operator};

/// The rows of a *correlated* subquery, which reads columns of an outer query, for all outer rows
/// at once. Its *correlation keys* are the values by which its rows belong to outer rows.
#[derive(Clone)]
pub(crate) struct Correlated {
    pub rows: Rows,
    /// The conditions under which a row belongs to an outer row.
    pub links: Vec<Link>,
}

/// An equality between a key of a subquery and an expression of the outer query.
#[derive(Clone)]
pub(crate) struct Link {
    pub inner: Expr,
    pub outer: Expr,
    /// True if NULL matches NULL.
    pub is_null_safe: bool,
}

impl Link {
    pub(crate) fn condition(&self) -> Expr {
        if self.is_null_safe {
            Expr::call(
                Operator::Other,
                "$0 IS NOT DISTINCT FROM $1",
                &[&self.outer, &self.inner],
            )
        } else {
            self.outer.equals(&self.inner)
        }
    }
}

impl Correlated {
    pub(crate) fn keys(&self) -> Vec<Expr> {
        self.links.iter().map(|link| link.inner.clone()).collect()
    }
}
