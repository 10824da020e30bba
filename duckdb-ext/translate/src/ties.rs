//! Decides how a [`RoutedQuery`](crate::RoutedQuery) orders the rows that tie in its ORDER BY, so
//! that they come as they do from SQLite.

use maniac_model::sql::Sql;
use maniac_route::protocol::InputOrder;

use crate::order::Order;
use crate::scope::Relation;

/// The facts about a SELECT that determine the order in which SQLite produces its rows.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct SelectShape {
    pub is_outermost: bool,
    pub is_aggregate: bool,
    pub has_joins: bool,
    pub has_where: bool,
    pub has_window: bool,
    pub has_order_by: bool,
    /// True if FROM is a subquery whose rows are still in the order of its groups.
    pub reads_groups: bool,
    /// True if FROM is a subquery that has sort keys.
    pub reads_sorted_rows: bool,
}

/// The source of the sort keys that break the ties of a SELECT.
#[derive(Clone, Copy, Debug, PartialEq)]
enum TieBreak {
    /// The query aggregates, so its rows come in the order of the groups.
    OwnGroups,
    /// The query passes on the groups of a subquery.
    SubqueryGroups,
    /// Rows that tie in the window keep the order of the subquery.
    SubqueryAfterWindow,
    /// Without ORDER BY, the rows keep the order of the subquery.
    Subquery,
    /// SQLite scans a single table by its rowid.
    Rowid,
    /// The order of the rows that tie is not known.
    Unknown,
}

impl SelectShape {
    /// Adds the keys that break ties to `order`. `plan` is the order that SQLite's plan reveals,
    /// and `group_keys` are the keys of GROUP BY.
    pub(crate) fn break_ties(
        &self,
        order: &mut Order,
        plan: &InputOrder,
        from: &Relation,
        group_keys: Vec<Sql>,
    ) {
        let input = self.input_order(plan);
        match self.tie_break(plan) {
            TieBreak::OwnGroups => {
                order.then_by_groups(group_keys, input);
                order.is_of_groups = !self.has_order_by && !self.has_window;
            }
            TieBreak::SubqueryGroups => {
                let keys = from.order.keys.iter().map(|(key, _)| key.clone()).collect();
                order.then_by_groups(keys, input);
            }
            TieBreak::SubqueryAfterWindow => order.keys.extend_from_slice(&from.order.keys),
            TieBreak::Subquery => *order = from.order.inherited(self.is_outermost),
            TieBreak::Rowid => order.then_by_rowid(from.rowid()),
            TieBreak::Unknown => {}
        }
    }

    fn tie_break(&self, plan: &InputOrder) -> TieBreak {
        let input = self.input_order(plan);
        if self.is_aggregate {
            TieBreak::OwnGroups
        } else if self.reads_groups && !self.has_where && matches!(input, InputOrder::Groups(_)) {
            TieBreak::SubqueryGroups
        } else if self.has_window {
            TieBreak::SubqueryAfterWindow
        } else if self.reads_sorted_rows && !self.has_order_by {
            TieBreak::Subquery
        } else if *input == InputOrder::Rowid && !self.has_joins {
            TieBreak::Rowid
        } else {
            TieBreak::Unknown
        }
    }

    /// Returns what SQLite's plan says about this SELECT. It applies only to the outermost query,
    /// and only if no window function has sorted the rows again.
    fn input_order<'p>(&self, plan: &'p InputOrder) -> &'p InputOrder {
        if self.is_outermost && !self.has_window {
            plan
        } else {
            &InputOrder::Unknown
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the shape of an outermost SELECT that has the features which `words` names.
    fn shape(words: &str) -> SelectShape {
        let mut shape = SelectShape {
            is_outermost: true,
            ..SelectShape::default()
        };
        for word in words.split_whitespace() {
            match word {
                "nested" => shape.is_outermost = false,
                "aggregate" => shape.is_aggregate = true,
                "joins" => shape.has_joins = true,
                "where" => shape.has_where = true,
                "window" => shape.has_window = true,
                "order_by" => shape.has_order_by = true,
                "groups" => shape.reads_groups = true,
                "sorted" => shape.reads_sorted_rows = true,
                _ => panic!("{word} is no feature of a SELECT"),
            }
        }
        shape
    }

    #[test]
    fn ties_are_broken_as_sqlite_produces_the_rows() {
        let unknown = &InputOrder::Unknown;
        let rowid = &InputOrder::Rowid;
        let groups = &InputOrder::Groups(vec![false]);
        for (words, plan, expected) in [
            ("", unknown, TieBreak::Unknown),
            ("", rowid, TieBreak::Rowid),
            ("where order_by", rowid, TieBreak::Rowid),
            ("joins", rowid, TieBreak::Unknown),
            ("nested", rowid, TieBreak::Unknown),
            ("aggregate", rowid, TieBreak::OwnGroups),
            ("aggregate nested window", unknown, TieBreak::OwnGroups),
            ("aggregate groups sorted", groups, TieBreak::OwnGroups),
            ("groups sorted order_by", groups, TieBreak::SubqueryGroups),
            ("groups sorted where", groups, TieBreak::Subquery),
            ("groups sorted nested", groups, TieBreak::Subquery),
            ("groups sorted", unknown, TieBreak::Subquery),
            ("groups window", groups, TieBreak::SubqueryAfterWindow),
            ("window", rowid, TieBreak::SubqueryAfterWindow),
            ("sorted", rowid, TieBreak::Subquery),
            ("sorted order_by", unknown, TieBreak::Unknown),
        ] {
            assert_eq!(shape(words).tie_break(plan), expected, "{words}, {plan:?}");
        }
    }
}
