//! The names that one FROM clause and its select list make visible.

use super::query::{Expr, Operator};
use crate::parse::select::PLACEHOLDER;
use maniac_model::sql::{Name, ident, sql};

/// Expressions with their names.
pub(crate) type Named = Vec<(Name, Expr)>;

#[derive(Clone, Debug, Default)]
pub(crate) struct Namespace {
    /// The columns of each FROM item, by its alias.
    pub tables: Vec<(Name, Named)>,
    /// The columns of `*`, in which USING has merged its pairs.
    pub columns: Named,
    /// The aliases of the select list, the last one first.
    pub aliases: Named,
}

/// Returns the first entry with this name, ignoring case.
pub(crate) fn lookup<'n, T>(entries: &'n [(Name, T)], name: &str) -> Option<&'n T> {
    entries
        .iter()
        .find(|(entry_name, _)| entry_name == name)
        .map(|(_, value)| value)
}

impl Namespace {
    /// Describes the relation `id`, whose columns have these names.
    pub(crate) fn of_table(alias: &str, id: usize, names: Vec<Name>) -> Namespace {
        let columns: Named = names
            .into_iter()
            .enumerate()
            .map(|(index, name)| (name, Expr::column(id, index)))
            .collect();
        Namespace {
            tables: vec![(alias.into(), columns.clone())],
            columns,
            aliases: Named::new(),
        }
    }

    /// Joins two namespaces. `merged` has the column that replaces each pair of USING.
    pub(crate) fn joined(mut self, mut right: Namespace, merged: &Named) -> Namespace {
        right
            .columns
            .retain(|(name, _)| lookup(merged, name).is_none());
        for (name, value) in &mut self.columns {
            if let Some(merged) = lookup(merged, name) {
                *value = merged.clone();
            }
        }
        self.tables.extend(right.tables);
        self.columns.extend(right.columns);
        self
    }

    /// Resolves `[[database.]schema.][table.]column[.field ...]`.
    pub(crate) fn column(&self, names: &[&str]) -> Option<Expr> {
        let (column, fields) = match self.qualified_column(names) {
            Some(qualified) => qualified,
            None => (lookup(&self.columns, names.first()?)?, &names[1..]),
        };
        // Each remaining name selects a field of a struct.
        let field = |value: Expr, field: &&str| Expr::Call {
            operator: Operator::Strict,
            template: sql!("({PLACEHOLDER}0).{}", ident(field)),
            arguments: vec![value],
        };
        Some(fields.iter().fold(column.clone(), field))
    }

    /// Resolves a name that includes a table. Returns the column, and the names of the struct
    /// fields that follow it.
    fn qualified_column<'n, 's>(&self, names: &'n [&'s str]) -> Option<(&Expr, &'n [&'s str])> {
        // A database and a schema may precede the table. Try the longest prefix first.
        for skipped in [2, 1, 0] {
            let Some([table, column, fields @ ..]) = names.get(skipped..) else {
                continue;
            };
            // If the first name is a column, it is a struct and not a schema, so do not skip it.
            if skipped > 0 && lookup(&self.columns, names[0]).is_some() {
                continue;
            }
            for (alias, columns) in &self.tables {
                if alias == table
                    && let Some(value) = lookup(columns, column)
                {
                    return Some((value, fields));
                }
            }
        }
        None
    }
}
