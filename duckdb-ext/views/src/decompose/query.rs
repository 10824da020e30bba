//! Bound queries and expressions, in which every name is a column of a numbered relation.
//! Every query is a `Select`; a set operation is one of its inputs.

use crate::parse::select::Duplicates;
use std::collections::BTreeMap;
use std::ops::Range;

use maniac_model::sql::{Name, Sql};

/// The expressions that replace some columns.
pub(crate) type Definitions = BTreeMap<ColumnId, Expr>;

/// The clauses of a SELECT, in the order of their evaluation.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct Select {
    /// The relations that this query defines. Columns of other relations are outer references.
    pub relations: Range<usize>,
    pub input: Input,
    /// The conjuncts of WHERE.
    pub filter: Vec<Expr>,
    /// The correlation keys of a subquery. All later clauses apply to each key separately.
    pub partition: Vec<Expr>,
    pub grouping: Option<Grouping>,
    pub having: Vec<Expr>,
    pub qualify: Vec<Expr>,
    pub columns: Vec<Expr>,
    pub is_distinct: bool,
    pub order: Vec<SortKey>,
    pub distinct_on: Vec<Expr>,
    pub limit: Limit,
}

/// A FROM clause. The columns of an item belong to the relation `id`.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) enum Input {
    /// One row without columns.
    #[default]
    Nothing,
    Table {
        id: usize,
        name: Name,
    },
    /// A query that reads no table, such as VALUES.
    Constant {
        id: usize,
        query: Sql,
    },
    /// A table function over the columns of earlier items, or of an enclosing query.
    Function {
        id: usize,
        name: String,
        arguments: Vec<Expr>,
        columns: Vec<Name>,
    },
    Subquery {
        id: usize,
        select: Box<Select>,
    },
    SetOperation {
        id: usize,
        operator: SetOperator,
        duplicates: Duplicates,
        inputs: Vec<Select>,
    },
    Join {
        kind: JoinKind,
        left: Box<Input>,
        right: Box<Input>,
        on: Vec<Expr>,
    },
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum JoinKind {
    Inner,
    Left,
    Full,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum SetOperator {
    Union,
    Intersect,
    Except,
}

/// A GROUP BY clause. Later clauses read key `i` as column `i` of the relation `id`.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Grouping {
    pub id: usize,
    pub keys: Vec<Expr>,
    /// The indexes of the keys in each grouping set.
    pub sets: Vec<Vec<usize>>,
}

#[derive(Clone, Debug, PartialEq)]
pub(crate) struct SortKey {
    pub value: Expr,
    /// The collation, the direction and the position of NULL, each after a space.
    pub options: Sql,
}

#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(crate) struct Limit {
    pub count: Option<u64>,
    pub offset: u64,
}

/// A column of a numbered *relation*, which is one occurrence of a table, a subquery, a table
/// function or a step, or the keys of a GROUP BY.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct ColumnId {
    pub relation: usize,
    pub index: usize,
}

/// A bound expression.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Expr {
    Column(ColumnId),
    /// Any other expression. Its *template* is its SQL text, with a numbered `PLACEHOLDER` for each
    /// argument.
    Call {
        operator: Operator,
        template: Sql,
        arguments: Vec<Expr>,
    },
    Subquery(Box<Subquery>),
}

/// The properties of a call that the decomposition depends on.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Operator {
    Literal,
    And,
    Equal,
    /// Returns NULL if an argument is NULL.
    Strict,
    IsNotNull,
    Aggregate,
    /// The first arguments are the PARTITION BY keys.
    Window {
        partitions: usize,
    },
    Grouping,
    Collate,
    Unnest,
    Lambda,
    /// Reads the current time.
    Clock,
    Other,
}

#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Subquery {
    pub kind: SubqueryKind,
    /// The left side of `IN` or `ANY`: one expression for each column of the subquery.
    pub operands: Vec<Expr>,
    pub select: Select,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum SubqueryKind {
    Scalar,
    Exists,
    /// `ANY` with this comparison operator. `IN` is `= ANY`, and `ALL` is a negated `ANY`.
    Any(&'static str),
}

impl Select {
    /// Returns the expressions of the clauses after GROUP BY.
    pub(crate) fn results_mut(&mut self) -> impl Iterator<Item = &mut Expr> {
        let lists = [
            &mut self.partition,
            &mut self.having,
            &mut self.qualify,
            &mut self.columns,
            &mut self.distinct_on,
        ];
        lists
            .into_iter()
            .flatten()
            .chain(self.order.iter_mut().map(|key| &mut key.value))
    }

    /// Applies [`Expr::find`] to the clauses after GROUP BY.
    pub(crate) fn find(&mut self, matches: &dyn Fn(&Expr) -> bool) -> Vec<Expr> {
        let mut matching = Vec::new();
        for result in self.results_mut() {
            result.find(matches, &mut matching);
        }
        matching
    }

    /// Returns the distinct expressions after GROUP BY that a step has to store: all but literals.
    pub(crate) fn stored_values(&mut self) -> Vec<Expr> {
        self.find(&|value| !value.is(Operator::Literal))
    }

    /// Applies [`Expr::replace`] to the clauses after GROUP BY.
    pub(crate) fn replace(&mut self, from: &[Expr], to: &[Expr]) {
        for result in self.results_mut() {
            result.replace(from, to);
        }
    }

    /// Applies [`Expr::rewrite`] to all clauses.
    pub(crate) fn rewrite(&mut self, replacement: &mut dyn FnMut(&Expr) -> Option<Expr>) {
        self.input.rewrite(replacement);
        let keys = self
            .grouping
            .iter_mut()
            .flat_map(|grouping| &mut grouping.keys);
        for value in self.filter.iter_mut().chain(keys) {
            value.rewrite(replacement);
        }
        for result in self.results_mut() {
            result.rewrite(replacement);
        }
    }

    /// Returns all columns that the query reads.
    pub(crate) fn read_columns(&self) -> Vec<ColumnId> {
        let mut columns = Vec::new();
        // `rewrite` is the only traversal of all clauses, so run it on a copy that is discarded.
        self.clone().rewrite(&mut |value| {
            columns.extend(value.columns());
            Some(value.clone())
        });
        columns.sort_unstable();
        columns.dedup();
        columns
    }

    /// Returns the columns of enclosing queries that the query reads.
    pub(crate) fn outer_columns(&self) -> Vec<ColumnId> {
        self.read_columns()
            .into_iter()
            .filter(|column| !self.relations.contains(&column.relation))
            .collect()
    }

    /// Returns true for an aggregation without GROUP BY that no later clause can empty.
    pub(crate) fn is_single_group(&mut self) -> bool {
        self.grouping
            .as_ref()
            .is_some_and(|grouping| grouping.sets == [Vec::<usize>::new()])
            && self.limit.count != Some(0)
            && self.limit.offset == 0
            && self
                .find(&|value| value.is_window() || value.is(Operator::Unnest))
                .is_empty()
    }
}

impl Input {
    pub(crate) fn rewrite(&mut self, replacement: &mut dyn FnMut(&Expr) -> Option<Expr>) {
        match self {
            Input::Nothing | Input::Table { .. } | Input::Constant { .. } => {}
            Input::Function { arguments, .. } => {
                for argument in arguments {
                    argument.rewrite(replacement);
                }
            }
            Input::Subquery { select, .. } => select.rewrite(replacement),
            Input::SetOperation { inputs, .. } => {
                for select in inputs {
                    select.rewrite(replacement);
                }
            }
            Input::Join {
                left, right, on, ..
            } => {
                left.rewrite(replacement);
                right.rewrite(replacement);
                for condition in on.iter_mut() {
                    condition.rewrite(replacement);
                }
            }
        }
    }

    /// Removes and returns the join conditions that may as well be in WHERE. Those of an outer
    /// join, or within its right side, would remove unmatched rows there.
    pub(crate) fn take_conditions(&mut self) -> Vec<Expr> {
        match self {
            Input::Join {
                kind: JoinKind::Inner,
                left,
                right,
                on,
            } => [
                left.take_conditions(),
                right.take_conditions(),
                std::mem::take(on),
            ]
            .concat(),
            Input::Join {
                kind: JoinKind::Left,
                left,
                ..
            } => left.take_conditions(),
            _ => Vec::new(),
        }
    }
}

/// Returns the replacement for [`Expr::rewrite`] that expands `definitions`.
pub(crate) fn expanding(definitions: &Definitions) -> impl FnMut(&Expr) -> Option<Expr> {
    |value| match value {
        Expr::Column(column) => definitions.get(column).cloned(),
        _ => None,
    }
}

/// Defines the columns of the relation `id`.
pub(crate) fn define(id: usize, values: Vec<Expr>) -> impl Iterator<Item = (ColumnId, Expr)> {
    values.into_iter().enumerate().map(move |(index, value)| {
        let column = ColumnId {
            relation: id,
            index,
        };
        (column, value)
    })
}
