//! Resolves the names in a query.

use std::cell::{Cell, OnceCell, RefCell};

use maniac_model::sql::{Name, Sql, sql};
use maniac_route::protocol::Query;
use sqlite3_parser::ast::{As, Expr, IndexedColumn, WindowDef};

use crate::error::{Outcome, Untranslatable};
use crate::guard;
use crate::order::Order;
use crate::value::{Class, Value};

/// Limits that keep the translation of any statement within the stack, memory and time of a mirror.
const MAX_DEPTH: usize = 100;
const MAX_BYTES: usize = 16 << 20;
const TOO_LARGE: &str = "it is too large to translate";

/// Resolves the name of a table or view.
pub(crate) type Catalog<'a> = &'a dyn Fn(&str) -> Outcome<Relation>;

#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Column {
    /// The alias of its table in a FROM clause.
    pub table: Name,
    pub name: Name,
    pub value: Value,
    /// `*` omits it, as it does `rowid`.
    pub is_hidden: bool,
    /// USING has merged it into an earlier column, so only a qualified name refers to it.
    pub is_merged: bool,
}

impl Column {
    pub(crate) fn new(name: &str, value: Value) -> Column {
        Column {
            table: Name::default(),
            name: name.into(),
            value,
            is_hidden: false,
            is_merged: false,
        }
    }

    pub(crate) fn is_named(&self, name: &str) -> bool {
        self.name == name
    }

    /// Returns the value, unless the mirror lacks it.
    pub(crate) fn readable(&self) -> Outcome<&Value> {
        let name = &self.name;
        match self.value.class {
            Class::Missing => Err(Untranslatable(format!(
                "it reads the column {name}, which is not mirrored"
            ))),
            Class::Inexact => Err(Untranslatable(format!(
                "the column {name} mixes types or formats, or has values that the mirror has altered"
            ))),
            _ => Ok(&self.value),
        }
    }

    /// Returns true if a reference with this qualifier, or without one, can mean the column.
    pub(crate) fn is_in(&self, table: Option<&str>) -> bool {
        match table {
            Some(table) => self.table == table,
            None => !self.is_merged,
        }
    }
}

/// A table, view or subquery: the text that follows FROM, and its columns.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Relation {
    pub(crate) sql: Sql,
    pub(crate) columns: Vec<Column>,
    /// The order that a reader must still establish.
    pub(crate) order: Order,
}

impl Relation {
    pub(crate) fn new(sql: Sql, columns: Vec<Column>) -> Relation {
        Relation {
            sql,
            columns,
            order: Order::default(),
        }
    }

    /// Returns the rowid, if the relation is a table whose rowid is mirrored.
    pub(crate) fn rowid(&self) -> Option<&Sql> {
        // The only hidden columns are the names of the rowid.
        self.columns
            .iter()
            .find(|column| column.is_hidden && column.value.class == Class::Integer)
            .map(|rowid| &rowid.value.sql)
    }

    /// Applies the column list of a view or a common table expression.
    pub(crate) fn renamed(mut self, names: Option<&[IndexedColumn<'_>]>) -> Outcome<Relation> {
        if names.is_some_and(|names| names.len() != self.columns.len()) {
            return Err("its column list does not match its query".into());
        }
        for (column, name) in self.columns.iter_mut().zip(names.unwrap_or_default()) {
            column.name = unquote(name.col_name.0).into();
        }
        Ok(self)
    }
}

/// Counts the work spent on one statement.
#[derive(Default)]
pub(crate) struct Budget {
    depth: Cell<usize>,
    bytes: Cell<usize>,
    aliases: Cell<usize>,
}

impl Budget {
    /// Runs one level of a recursive translation. `size` returns the bytes that it has produced.
    pub(crate) fn nested<T>(
        &self,
        work: impl FnOnce() -> Outcome<T>,
        size: fn(&T) -> usize,
    ) -> Outcome<T> {
        if self.depth.get() >= MAX_DEPTH || self.bytes.get() > MAX_BYTES {
            return Err(TOO_LARGE.into());
        }
        self.depth.update(|depth| depth + 1);
        let outcome = work();
        self.depth.update(|depth| depth - 1);

        let translation = outcome?;
        self.bytes.update(|bytes| bytes + size(&translation));
        if self.bytes.get() > MAX_BYTES {
            return Err(TOO_LARGE.into());
        }
        Ok(translation)
    }

    /// Returns an alias that is unique in the statement.
    pub(crate) fn alias(&self) -> Sql {
        self.aliases.update(|aliases| aliases + 1);
        sql!("_maniac_{}", self.aliases.get())
    }
}

/// The use of a query's rows.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Role {
    /// They are the result of a routed query.
    Outermost,
    /// They are read as a table.
    Table,
    /// Only the first row is read.
    Scalar,
    /// Only their existence matters.
    Exists,
}

/// The aggregates that one SELECT calls.
#[derive(Default)]
pub(crate) struct Aggregates {
    /// The rowid, if SQLite passes the rows of each group to them in its order.
    pub rowid: Option<Sql>,
    /// True if the SELECT calls an aggregate without OVER.
    pub any: Cell<bool>,
    pub has_window: Cell<bool>,
    /// The order of the first window, as translated before grouping. SQLite usually returns the
    /// rows in it.
    pub window_order_of_rows: OnceCell<Order>,
    /// The same order, as translated after grouping.
    pub window_order_of_groups: OnceCell<Order>,
    /// The order whose first row has the result of the last `min` or `max`.
    pub extreme: RefCell<Option<Sql>>,
    /// True if there are several such orders, or a call has FILTER or DISTINCT.
    pub is_extreme_ambiguous: Cell<bool>,
}

impl Aggregates {
    pub(crate) fn window_order(&self, is_grouped: bool) -> &OnceCell<Order> {
        if is_grouped {
            &self.window_order_of_groups
        } else {
            &self.window_order_of_rows
        }
    }
}

/// How an aggregate query reads a column outside of an aggregate.
pub(crate) struct Grouping {
    pub keys: Vec<Sql>,
    /// Other columns come from any row of the group, or from the first in this ORDER BY clause
    /// (<https://sqlite.org/lang_select.html#bareagg>).
    pub order: Sql,
}

/// The names that are visible at one point of a statement.
#[derive(Clone, Copy)]
pub(crate) struct Scope<'a> {
    pub statement: &'a str,
    /// The routed query that is being translated. It is `None` for a view of the mirror.
    pub routed: Option<&'a Query>,
    /// Resolves the schema's tables and views.
    pub stored: Catalog<'a>,
    /// Like `stored`, but looks at common table expressions first.
    pub catalog: Catalog<'a>,
    pub budget: &'a Budget,
    /// The scope of the enclosing query.
    pub outer: Option<&'a Scope<'a>>,
    /// The columns of the FROM clause.
    pub columns: &'a [Column],
    /// The aliases of the results, with their expressions.
    pub aliases: &'a [(Name, &'a Expr<'a>)],
    pub windows: &'a [WindowDef<'a>],
    pub aggregates: Option<&'a Aggregates>,
    /// Present while the output of an aggregate query is translated.
    pub grouping: Option<&'a Grouping>,
}

impl<'a> Scope<'a> {
    pub(crate) fn new(statement: &'a str, catalog: Catalog<'a>, budget: &'a Budget) -> Scope<'a> {
        Scope {
            statement,
            routed: None,
            stored: catalog,
            catalog,
            budget,
            outer: None,
            columns: &[],
            aliases: &[],
            windows: &[],
            aggregates: None,
            grouping: None,
        }
    }

    /// Returns the scope of a SELECT within this one.
    pub(crate) fn inner(&'a self, columns: &'a [Column]) -> Scope<'a> {
        let empty = Scope::new(self.statement, self.stored, self.budget);
        Scope {
            outer: Some(self),
            columns,
            catalog: self.catalog,
            routed: self.routed,
            ..empty
        }
    }

    pub(crate) fn is_routed(&self) -> bool {
        self.routed.is_some()
    }

    /// Refuses a routed query for `reason` if `condition` holds.
    pub(crate) fn refuse_if(&self, condition: bool, reason: &str) -> Outcome<()> {
        if self.is_routed() && condition {
            Err(reason.into())
        } else {
            Ok(())
        }
    }

    /// Returns true if the connection has its own function with this lower-case name.
    pub(crate) fn defines(&self, name: &str) -> bool {
        self.routed
            .is_some_and(|query| query.custom_functions.iter().any(|custom| custom == name))
    }

    /// Fails if the connection has its own function with this lower-case name.
    pub(crate) fn require_builtin(&self, name: &str) -> Outcome<()> {
        self.refuse_if(
            self.defines(name),
            &format!("the connection has its own definition of {name}()"),
        )
    }

    /// Resolves a column, or else a result's alias, from the innermost query outwards. Returns
    /// `None` if no query has the name.
    pub(crate) fn resolve(&self, table: Option<&str>, name: &str) -> Option<Outcome<Value>> {
        let mut candidates = self
            .columns
            .iter()
            .filter(|column| column.is_in(table) && column.is_named(name));
        if let Some(column) = candidates.next() {
            if candidates.next().is_some() {
                return Some(Err(Untranslatable(format!(
                    "the column name {name} is ambiguous"
                ))));
            }
            return Some(self.read(column));
        }

        let aliased = self.aliases.iter().find(|(alias, _)| alias == name);
        if table.is_none()
            && let Some((_, expression)) = aliased
        {
            // A result's expression cannot refer to an alias, which also prevents endless
            // recursion.
            let without_aliases = Scope {
                aliases: &[],
                ..*self
            };
            return Some(without_aliases.value(expression));
        }

        self.outer?.resolve(table, name)
    }

    /// Returns a column's value in the current row, or in the current group.
    pub(crate) fn read(&self, column: &Column) -> Outcome<Value> {
        let value = Value {
            is_routed: self.is_routed(),
            ..column.readable()?.clone()
        };
        let Some(Grouping { keys, order }) = self.grouping else {
            return Ok(value);
        };
        // A key has one value in its group, but the flag describes a single row.
        if keys.contains(&value.sql) {
            return Ok(value.without_flag());
        }

        // SQLite takes any other column from one of the group's rows.
        if self.is_routed() {
            // `uniform` fails at run time unless the rows that SQLite could choose agree.
            let sql = guard::uniform(&value.sql, &column.name, order);
            Ok(Value {
                sql,
                ..value.without_flag()
            })
        } else {
            let sql = sql!("first({}{order})", value.sql);
            Ok(Value { sql, ..value })
        }
    }
}

pub(crate) fn alias_of((As::As(name) | As::Elided(name)): &As<'_>) -> String {
    unquote(name.0)
}

/// Removes the quotes of an identifier or a string literal.
pub(crate) fn unquote(token: &str) -> String {
    match token.chars().next() {
        Some('[') => token[1..token.len() - 1].to_string(),
        // Within quotes, the quote character is escaped by doubling it.
        Some('"' | '`' | '\'') => {
            token[1..token.len() - 1].replace(&token[..1].repeat(2), &token[..1])
        }
        _ => token.to_string(),
    }
}
