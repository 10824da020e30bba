//! The tables, conditions and results of one statement, independent of its syntax.
//!
//! The analysis uses them to find which other rows the result for one row needs.

use std::collections::{BTreeMap, BTreeSet};

use maniac_sql::{Name, Sql, sql};
use maniac_sqlite_format::quote_identifier;

use super::catalog::{Column, Definition};

/// A deterministic expression of one row of one [`Scan`].
#[derive(Clone)]
pub(crate) struct Term {
    /// An index into [`Query::scans`].
    pub scan: usize,
    pub sql: Sql,
    /// The column for each name in `sql`.
    pub columns: BTreeMap<Name, Column>,
    pub is_column: bool,
}

impl Term {
    /// Returns the term that consists of one column of a scan.
    pub(crate) fn of(scan: usize, column: &Column) -> Term {
        let columns = BTreeMap::from([(column.name.clone(), column.clone())]);
        Term {
            scan,
            sql: quote_identifier(&column.name),
            columns,
            is_column: true,
        }
    }

    /// Returns the column that the term consists of.
    pub(crate) fn column(&self) -> Option<&Column> {
        if self.is_column {
            self.columns.values().next()
        } else {
            None
        }
    }

    /// Returns the condition that the term is NULL, unless it never is.
    pub(crate) fn null_test(&self) -> Option<Term> {
        if self.column().is_some_and(|column| column.is_not_null) {
            return None;
        }
        Some(Term {
            sql: sql!("({}) IS NULL", self.sql),
            is_column: false,
            ..self.clone()
        })
    }
}

/// How NULL affects an [`Equality`].
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Nulls {
    NeverMatch,
    /// As in NOT IN: a looked-up NULL matters for every row. A NULL that is searched for depends on
    /// whether the subquery has any row, which without a WHERE clause any row of the table shows.
    Matter {
        has_where: bool,
    },
}

/// Says that a row of a scan matters only if `own` equals `other`, a term of another scan.
pub(crate) struct Equality {
    pub own: Term,
    pub other: Term,
    pub nulls: Nulls,
}

/// One occurrence of a table in a statement.
pub(crate) struct Scan {
    pub table: Definition,
    pub alias: Name,
    /// True for the right side of a LEFT JOIN.
    pub is_optional: bool,
    /// A row matters only if it satisfies all of these.
    pub filters: Vec<Term>,
    pub equalities: Vec<Equality>,
    /// The columns that the statement uses, other than by copying them from the driving row.
    pub reads: BTreeSet<Name>,
}

/// Whether a statement needs a matching row of a scan to produce a result.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Presence {
    Required,
    /// The scan is the right side of a LEFT JOIN.
    Optional,
}

impl Scan {
    pub(crate) fn new(table: Definition, alias: Name, presence: Presence) -> Scan {
        Scan {
            table,
            alias,
            is_optional: presence == Presence::Optional,
            filters: Vec::new(),
            equalities: Vec::new(),
            reads: BTreeSet::new(),
        }
    }

    /// Notes that the statement may use every column.
    pub(crate) fn read_all(&mut self) {
        self.reads
            .extend(self.table.columns.iter().map(|column| column.name.clone()));
    }
}

/// A value that a statement stores.
#[derive(Clone)]
pub(crate) enum Stored {
    Column(Term),
    /// A CAST of a column.
    Cast(Term),
    Random,
    Computed,
}

/// A statement that produces, changes or deletes rows for each row of one table.
///
/// That table's scan is the *driver*, and all other scans are *lookups*.
#[derive(Default)]
pub(crate) struct Query {
    pub scans: Vec<Scan>,
    /// The index of the driver in `scans`.
    pub driver: usize,
    /// The driver's columns on which rows agree that GROUP BY or DISTINCT combines.
    pub groups: Vec<Term>,
    /// The target's columns, if the statement lists them.
    pub columns: Option<Vec<Name>>,
    pub values: Vec<Stored>,
    /// True if each row of the driver yields exactly one row.
    pub is_complete: bool,
}

impl Query {
    pub(crate) fn lookups(&self) -> impl Iterator<Item = &Scan> {
        self.scans
            .iter()
            .enumerate()
            .filter(|(n, _)| *n != self.driver)
            .map(|(_, scan)| scan)
    }
}
