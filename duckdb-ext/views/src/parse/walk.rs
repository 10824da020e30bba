//! Visits the nodes of a [syntax tree](super::syntax), including those within unknown fields.
//!
//! The fields of an object are visited in the alphabetical order of DuckDB's names, whether its
//! struct names them or not. That order numbers the placeholders in the SQL of a plan, so giving a
//! field a type does not change any plan.

use super::syntax::{
    Argument, ColumnRef, Comparison, Constant, DataType, DecimalInfo, DistinctModifier, Expression,
    ExpressionKind, FunctionCall, JoinNode, Lambda, LimitModifier, Literal, Modifier, NamedTable,
    Operand, Operands, Order, OrderModifier, Pivot, PivotColumn, PivotEntry, Query, QueryKind,
    Replacement, Rest, SelectNode, SetOperation, Star, Statement, SubqueryExpression,
    TableFunction, TableKind, TableRef, TableSubquery, TypeExpression, TypeInfo, TypedValue,
    UnboundInfo, Unknown, UserInfo, WindowCall, WithClause, WithDefinition, WithQuery,
};

/// A *node* of a syntax tree. Walks pass through the lists and other objects between nodes.
#[derive(Clone, Copy)]
pub(crate) enum Node<'t> {
    Expression(&'t Expression),
    Table(&'t TableRef),
    Query(&'t Query),
    Type(&'t TypeInfo),
}

/// A [`Node`] that can be edited.
pub(crate) enum NodeMut<'t> {
    Expression(&'t mut Expression),
    Table(&'t mut TableRef),
    Query(&'t mut Query),
    Type(&'t mut TypeInfo),
}

/// Any part of a syntax tree.
pub(crate) trait Tree {
    /// Returns the outermost nodes. For a node, that is the node itself.
    fn roots(&self) -> Vec<Node<'_>>;

    fn roots_mut(&mut self) -> Vec<NodeMut<'_>>;

    /// Returns all nodes, each before those within it.
    fn nodes(&self) -> Vec<Node<'_>> {
        let mut nodes = Vec::new();
        let mut pending = self.roots();
        pending.reverse();
        while let Some(node) = pending.pop() {
            nodes.push(node);
            pending.extend(node.children().into_iter().rev());
        }
        nodes
    }

    /// Returns all expressions, each before those within it.
    fn expressions(&self) -> impl Iterator<Item = &Expression> {
        self.nodes().into_iter().filter_map(|node| match node {
            Node::Expression(expression) => Some(expression),
            _ => None,
        })
    }

    /// Lets `edit` change each node, and then visits the nodes within the result.
    fn edit_nodes(&mut self, edit: &mut dyn FnMut(&mut NodeMut<'_>)) {
        let mut pending = self.roots_mut();
        pending.reverse();
        while let Some(mut node) = pending.pop() {
            edit(&mut node);
            pending.extend(node.children().into_iter().rev());
        }
    }
}

impl<'t> Node<'t> {
    /// Returns the outermost nodes within this one.
    pub(crate) fn children(self) -> Vec<Node<'t>> {
        in_order(match self {
            Node::Expression(expression) => expression.kind.fields(),
            Node::Table(table) => table.fields(),
            Node::Query(query) => query.fields(),
            Node::Type(info) => info.fields(),
        })
    }

    fn outermost_expressions(self) -> Vec<&'t Expression> {
        if let Node::Expression(expression) = self {
            return vec![expression];
        }
        let children = self.children().into_iter();
        children.flat_map(Node::outermost_expressions).collect()
    }
}

impl<'t> NodeMut<'t> {
    /// Returns the outermost nodes within this one.
    pub(crate) fn children(self) -> Vec<NodeMut<'t>> {
        in_order(match self {
            NodeMut::Expression(expression) => expression.kind.fields_mut(),
            NodeMut::Table(table) => table.fields_mut(),
            NodeMut::Query(query) => query.fields_mut(),
            NodeMut::Type(info) => info.fields_mut(),
        })
    }

    fn outermost_expressions(self) -> Vec<&'t mut Expression> {
        if let NodeMut::Expression(expression) = self {
            return vec![expression];
        }
        let children = self.children().into_iter();
        children.flat_map(NodeMut::outermost_expressions).collect()
    }
}

impl Expression {
    /// Returns the outermost expressions within this one.
    pub(crate) fn subexpressions(&self) -> Vec<&Expression> {
        let children = Node::Expression(self).children().into_iter();
        children.flat_map(Node::outermost_expressions).collect()
    }

    /// Returns the same expressions as [`Self::subexpressions`], in the same order.
    pub(crate) fn subexpressions_mut(&mut self) -> Vec<&mut Expression> {
        let children = NodeMut::Expression(self).children().into_iter();
        children.flat_map(NodeMut::outermost_expressions).collect()
    }
}

impl Query {
    /// Returns the outermost nodes within the query, except for those of its WITH clause.
    pub(crate) fn children_after_with(&self) -> Vec<Node<'_>> {
        let mut fields = self.fields();
        fields.retain(|(name, _)| *name != "cte_map");
        in_order(fields)
    }
}

/// The names of some fields, each with the outermost nodes of its value.
type Fields<'t, N> = Vec<(&'t str, Vec<N>)>;

/// A part of a tree that DuckDB writes as a JSON object.
trait Object {
    fn fields(&self) -> Fields<'_, Node<'_>>;
    fn fields_mut(&mut self) -> Fields<'_, NodeMut<'_>>;
}

fn in_order<N>(mut fields: Fields<'_, N>) -> Vec<N> {
    fields.sort_by_key(|(name, _)| *name);
    fields.into_iter().flat_map(|(_, nodes)| nodes).collect()
}

/// Implements [`Object`] for structs. Each lists its fields that may contain nodes, and then the
/// flattened field with the others.
macro_rules! structs {
    ($($name:ident { $($field:ident,)* ..$rest:ident })*) => {$(
        impl Object for $name {
            fn fields(&self) -> Fields<'_, Node<'_>> {
                let named = [$((stringify!($field), self.$field.roots())),*];
                named.into_iter().chain(self.$rest.fields()).collect()
            }

            fn fields_mut(&mut self) -> Fields<'_, NodeMut<'_>> {
                let named = [$((stringify!($field), self.$field.roots_mut())),*];
                named.into_iter().chain(self.$rest.fields_mut()).collect()
            }
        }
    )*};
}

structs! {
    Statement { node, ..rest }
    Query { cte_map, modifiers, ..kind }
    SelectNode {
        select_list, from_table, where_clause, group_expressions, having, qualify, sample, ..rest
    }
    SetOperation { left, right, children, ..rest }
    WithClause { map, ..rest }
    WithQuery { value, ..rest }
    WithDefinition { query, query_node, ..rest }
    DistinctModifier { distinct_on_targets, ..rest }
    OrderModifier { orders, ..rest }
    Order { expression, ..rest }
    LimitModifier { limit, offset, ..rest }

    TableRef { sample, ..kind }
    NamedTable { at_clause, ..rest }
    JoinNode { left, right, condition, ..rest }
    TableSubquery { subquery, ..rest }
    TableFunction { function, ..rest }
    Pivot { pivots, ..rest }
    PivotColumn { entries, ..rest }
    PivotEntry { ..rest }

    ColumnRef { ..rest }
    Constant { value, literal, ..rest }
    TypedValue { data_type, ..rest }
    DataType { type_info, ..rest }
    DecimalInfo { ..rest }
    UnboundInfo { ..rest }
    UserInfo { ..rest }
    TypeExpression { ..rest }
    Literal { ..rest }
    FunctionCall { children, arguments, filter, ..rest }
    Argument { expression, ..rest }
    WindowCall { partitions, ..rest }
    Comparison { left, right, ..rest }
    Operands { children, ..rest }
    Operand { child, ..rest }
    Lambda { lhs, expr, ..rest }
    Star { expr, qualified_exclude_list, replace_list, rename_list, ..rest }
    Replacement { value, ..rest }
    SubqueryExpression { subquery, child, ..rest }
}

/// Implements [`Object`] for enums whose variants are objects.
macro_rules! enums {
    ($($name:ident { $($variant:ident),* })*) => {$(
        impl Object for $name {
            fn fields(&self) -> Fields<'_, Node<'_>> {
                match self {
                    $($name::$variant(object) => object.fields(),)*
                }
            }

            fn fields_mut(&mut self) -> Fields<'_, NodeMut<'_>> {
                match self {
                    $($name::$variant(object) => object.fields_mut(),)*
                }
            }
        }
    )*};
}

enums! {
    QueryKind { Select, SetOperation, Recursive, Other }
    Modifier { Distinct, Order, Limit, Other }
    TableKind { Named, Join, Subquery, Function, Pivot, Values, Empty, Other }
    ExpressionKind {
        Column, Constant, Function, Window, Comparison, Conjunction, Operator, Cast, Collate,
        Lambda, Star, Subquery, Parameter, Position, Type, Other
    }
    TypeInfo { Decimal, Unbound, User, Other }
}

impl Object for Rest {
    fn fields(&self) -> Fields<'_, Node<'_>> {
        self.iter()
            .map(|(name, value)| (name.as_str(), value.roots()))
            .collect()
    }

    fn fields_mut(&mut self) -> Fields<'_, NodeMut<'_>> {
        self.iter_mut()
            .map(|(name, value)| (name.as_str(), value.roots_mut()))
            .collect()
    }
}

/// Implements [`Tree`] for the nodes, and for the objects between them.
macro_rules! trees {
    (nodes: $($node:ident as $variant:ident),*; between: $($object:ident),*;) => {
        $(impl Tree for $node {
            fn roots(&self) -> Vec<Node<'_>> {
                vec![Node::$variant(self)]
            }

            fn roots_mut(&mut self) -> Vec<NodeMut<'_>> {
                vec![NodeMut::$variant(self)]
            }
        })*

        $(impl Tree for $object {
            fn roots(&self) -> Vec<Node<'_>> {
                in_order(self.fields())
            }

            fn roots_mut(&mut self) -> Vec<NodeMut<'_>> {
                in_order(self.fields_mut())
            }
        })*
    };
}

trees! {
    nodes: Expression as Expression, TableRef as Table, Query as Query, TypeInfo as Type;
    between: Statement, WithClause, WithQuery, WithDefinition, Modifier, Order, PivotColumn,
        PivotEntry, TypedValue, DataType, Literal, Argument, Replacement, Rest;
}

impl Tree for Unknown {
    fn roots(&self) -> Vec<Node<'_>> {
        match self {
            Unknown::Expression(expression) => expression.roots(),
            Unknown::Table(table) => table.roots(),
            Unknown::Query(query) => query.roots(),
            Unknown::Type(info) => info.roots(),
            Unknown::List(items) => items.roots(),
            Unknown::Object(fields) => fields.roots(),
            Unknown::Scalar(_) => Vec::new(),
        }
    }

    fn roots_mut(&mut self) -> Vec<NodeMut<'_>> {
        match self {
            Unknown::Expression(expression) => expression.roots_mut(),
            Unknown::Table(table) => table.roots_mut(),
            Unknown::Query(query) => query.roots_mut(),
            Unknown::Type(info) => info.roots_mut(),
            Unknown::List(items) => items.roots_mut(),
            Unknown::Object(fields) => fields.roots_mut(),
            Unknown::Scalar(_) => Vec::new(),
        }
    }
}

impl<T: Tree> Tree for Vec<T> {
    fn roots(&self) -> Vec<Node<'_>> {
        self.iter().flat_map(T::roots).collect()
    }

    fn roots_mut(&mut self) -> Vec<NodeMut<'_>> {
        self.iter_mut().flat_map(T::roots_mut).collect()
    }
}

impl<T: Tree> Tree for Option<T> {
    fn roots(&self) -> Vec<Node<'_>> {
        self.as_ref().map(T::roots).unwrap_or_default()
    }

    fn roots_mut(&mut self) -> Vec<NodeMut<'_>> {
        self.as_mut().map(T::roots_mut).unwrap_or_default()
    }
}
