//! The syntax tree of DuckDB's parser, as the types that serde fills from `json_serialize_sql`.
//!
//! DuckDB prints these trees as SQL again, so nothing may get lost. Only the fields that planning
//! reads have names here. Each struct keeps the others in its [`Rest`], and each enum has a variant
//! `Other`. A known kind of node whose fields do not fit is an error.
//!
//! Trees differ between DuckDB 1.5 and 2.0, so they are never stored. A field that only one version
//! has is an `Option` that is left out again if it was absent. The methods hide those differences.
//! The setting `storage_compatibility_version` makes each version use some forms of the other.

use std::collections::BTreeMap;

use serde::de::{DeserializeOwned, Error as _};
use serde::{Deserialize, Deserializer, Serialize};
use serde_json::{Map, Value as Json, from_value};

use maniac_model::error::{Error, Result};

/// Defines an enum of the kinds of a node, which the field `$tag` distinguishes.
///
/// A derived `Deserialize` would also fall back to `Other` if the fields of a known kind do not
/// fit. The planner would then misread the query, so this one fails instead.
macro_rules! kinds {
    (
        $(#[$doc:meta])*
        enum $name:ident by $tag:literal {
            $($(#[$variant_doc:meta])* $text:literal => $variant:ident($fields:ty),)*
        }
    ) => {
        $(#[$doc])*
        #[derive(Clone, Debug, PartialEq, Serialize)]
        #[serde(tag = $tag)]
        pub(crate) enum $name {
            $($(#[$variant_doc])* #[serde(rename = $text)] $variant($fields),)*
            /// Any other kind. Its fields include the tag.
            #[serde(untagged)]
            Other(Rest),
        }

        impl<'de> Deserialize<'de> for $name {
            fn deserialize<D: Deserializer<'de>>(input: D) -> std::result::Result<Self, D::Error> {
                let fields = Map::deserialize(input)?;
                let kind = match fields.get($tag).and_then(Json::as_str) {
                    $(Some($text) => without_tag(fields, $tag).map($name::$variant),)*
                    _ => from_value(Json::Object(fields)).map($name::Other),
                };
                kind.map_err(D::Error::custom)
            }
        }
    };
}

fn without_tag<T: DeserializeOwned>(
    mut fields: Map<String, Json>,
    tag: &str,
) -> serde_json::Result<T> {
    fields.remove(tag);
    from_value(Json::Object(fields))
}

/// Returns the JSON that DuckDB has, or would have, for a part of a tree.
pub(crate) fn to_json(tree: &impl Serialize) -> Json {
    serde_json::to_value(tree).expect("the keys of a syntax tree are strings")
}

/// The fields of an object that have no name in its struct.
pub(crate) type Rest = BTreeMap<String, Unknown>;

/// A value that planning does not interpret. The nodes within it are typed, so that walks reach
/// them.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(untagged, try_from = "Json")]
pub(crate) enum Unknown {
    Expression(Box<Expression>),
    Table(Box<TableRef>),
    Query(Box<Query>),
    Type(Box<TypeInfo>),
    List(Vec<Unknown>),
    Object(Rest),
    Scalar(Json),
}

impl TryFrom<Json> for Unknown {
    type Error = serde_json::Error;

    /// Recognizes a node by the fields that all of its kinds have.
    fn try_from(json: Json) -> serde_json::Result<Unknown> {
        let has = |field: &str| json.get(field).is_some();
        let tag = json.get("type").and_then(Json::as_str);
        if has("class") {
            from_value(json).map(Unknown::Expression)
        } else if has("cte_map") && has("modifiers") {
            from_value(json).map(Unknown::Query)
        } else if has("type") && has("alias") && has("sample") {
            from_value(json).map(Unknown::Table)
        } else if tag.is_some_and(|tag| tag.ends_with("TYPE_INFO")) {
            from_value(json).map(Unknown::Type)
        } else if json.is_array() {
            from_value(json).map(Unknown::List)
        } else if json.is_object() {
            from_value(json).map(Unknown::Object)
        } else {
            Ok(Unknown::Scalar(json))
        }
    }
}

/// The position of a node in the text of its query.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct Location {
    /// The byte offset. DuckDB gives `u64::MAX` for a node that its parser has made up.
    #[serde(rename = "query_location", skip_serializing_if = "Option::is_none")]
    pub offset: Option<u64>,
    /// Only in DuckDB 2.0.
    #[serde(
        rename = "query_location_length",
        skip_serializing_if = "Option::is_none"
    )]
    pub length: Option<u64>,
}

impl Location {
    pub(crate) fn offset(self) -> Option<usize> {
        usize::try_from(self.offset?).ok()
    }
}

/// The parts of a name, which DuckDB 2.0 has besides the separate fields of 1.5.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct QualifiedName {
    pub path: Vec<String>,
    #[serde(flatten)]
    pub rest: Rest,
}

impl QualifiedName {
    fn unqualified(name: &str) -> QualifiedName {
        QualifiedName {
            path: vec![name.to_string()],
            rest: Rest::new(),
        }
    }
}

// Queries

/// A SELECT statement, or the body of a subquery.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct Statement {
    pub node: Query,
    #[serde(flatten)]
    pub rest: Rest,
}

impl Statement {
    pub(crate) fn new(node: Query) -> Statement {
        let rest = Rest::new();
        Statement { node, rest }
    }

    pub(crate) fn from_json(json: Json) -> Result<Statement> {
        from_value(json).map_err(|error| {
            Error::input(format!(
                "DuckDB's syntax tree of the query has an unexpected form: {error}"
            ))
        })
    }
}

/// A SELECT or a set operation. DuckDB records no [`Location`] for it.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct Query {
    pub cte_map: WithClause,
    /// The name by which a recursive WITH query reads itself.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cte_name: Option<String>,
    pub modifiers: Vec<Modifier>,
    #[serde(flatten)]
    pub kind: QueryKind,
}

kinds! {
    enum QueryKind by "type" {
        "SELECT_NODE" => Select(Box<SelectNode>),
        "SET_OPERATION_NODE" => SetOperation(Box<SetOperation>),
        "RECURSIVE_CTE_NODE" => Recursive(Rest),
    }
}

impl Query {
    pub(crate) fn with_queries(&self) -> &[WithQuery] {
        &self.cte_map.map
    }

    /// Returns the set operation if it is a UNION or UNION ALL, without WITH, ORDER BY or LIMIT.
    pub(crate) fn as_plain_union(&self) -> Option<&SetOperation> {
        let QueryKind::SetOperation(operation) = &self.kind else {
            return None;
        };
        let is_plain = self.modifiers.is_empty() && self.with_queries().is_empty();
        (is_plain && operation.setop_type == SetOperationType::Union).then_some(operation)
    }
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct SelectNode {
    pub select_list: Vec<Expression>,
    pub from_table: TableRef,
    pub where_clause: Option<Expression>,
    pub group_expressions: Vec<Expression>,
    /// The grouping sets, as indexes into `group_expressions`.
    pub group_sets: Vec<Vec<usize>>,
    pub aggregate_handling: AggregateHandling,
    pub having: Option<Expression>,
    pub qualify: Option<Expression>,
    pub sample: Option<Unknown>,
    #[serde(flatten)]
    pub rest: Rest,
}

impl SelectNode {
    pub(crate) fn groups_by_all(&self) -> bool {
        self.aggregate_handling == AggregateHandling::GroupByAll
    }
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) enum AggregateHandling {
    #[serde(rename = "FORCE_AGGREGATES")]
    GroupByAll,
    #[serde(untagged)]
    Other(String),
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct SetOperation {
    pub setop_type: SetOperationType,
    pub setop_all: bool,
    /// The operands in DuckDB 1.5. They are null in 2.0.
    pub left: Option<Query>,
    pub right: Option<Query>,
    /// The operands in DuckDB 2.0.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub children: Option<Vec<Query>>,
    #[serde(flatten)]
    pub rest: Rest,
}

impl SetOperation {
    pub(crate) fn operands(&self) -> impl Iterator<Item = &Query> {
        let sides = self.left.iter().chain(&self.right);
        sides.chain(self.children.iter().flatten())
    }
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "SCREAMING_SNAKE_CASE")]
pub(crate) enum SetOperationType {
    Union,
    Intersect,
    Except,
    #[serde(untagged)]
    Other(String),
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct WithClause {
    pub map: Vec<WithQuery>,
    #[serde(flatten)]
    pub rest: Rest,
}

/// A common table expression.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct WithQuery {
    #[serde(rename = "key")]
    pub name: String,
    pub value: WithDefinition,
    #[serde(flatten)]
    pub rest: Rest,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct WithDefinition {
    /// The names of the first columns.
    pub aliases: Vec<String>,
    /// The body in DuckDB 1.5.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub query: Option<Statement>,
    /// The body in DuckDB 2.0.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub query_node: Option<Query>,
    #[serde(flatten)]
    pub rest: Rest,
}

impl WithDefinition {
    pub(crate) fn body(&self) -> Option<&Query> {
        let in_statement = self.query.as_ref().map(|statement| &statement.node);
        self.query_node.as_ref().or(in_statement)
    }
}

kinds! {
    /// A clause that applies to the result of a query.
    enum Modifier by "type" {
        "DISTINCT_MODIFIER" => Distinct(Box<DistinctModifier>),
        "ORDER_MODIFIER" => Order(Box<OrderModifier>),
        "LIMIT_MODIFIER" => Limit(Box<LimitModifier>),
    }
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct DistinctModifier {
    pub distinct_on_targets: Vec<Expression>,
    #[serde(flatten)]
    pub rest: Rest,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct OrderModifier {
    pub orders: Vec<Order>,
    #[serde(flatten)]
    pub rest: Rest,
}

/// One entry of ORDER BY.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct Order {
    pub expression: Expression,
    #[serde(rename = "type")]
    pub direction: Direction,
    pub null_order: NullOrder,
    #[serde(flatten)]
    pub rest: Rest,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "SCREAMING_SNAKE_CASE")]
pub(crate) enum Direction {
    Ascending,
    Descending,
    #[serde(untagged)]
    Other(String),
}

/// DuckDB reads these names with a space or with an underscore.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) enum NullOrder {
    #[serde(rename = "NULLS FIRST", alias = "NULLS_FIRST")]
    First,
    #[serde(rename = "NULLS LAST", alias = "NULLS_LAST")]
    Last,
    #[serde(untagged)]
    Other(String),
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct LimitModifier {
    pub limit: Option<Expression>,
    pub offset: Option<Expression>,
    /// Only in DuckDB 2.0. In 1.5, a percentage is another kind of modifier.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub limit_type: Option<LimitType>,
    #[serde(flatten)]
    pub rest: Rest,
}

impl LimitModifier {
    pub(crate) fn counts_rows(&self) -> bool {
        matches!(self.limit_type, None | Some(LimitType::RowCount))
    }
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "SCREAMING_SNAKE_CASE")]
pub(crate) enum LimitType {
    RowCount,
    #[serde(untagged)]
    Other(String),
}

// FROM clauses

/// A FROM clause, or an item of one.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct TableRef {
    /// DuckDB gives an empty string if there is no alias.
    pub alias: String,
    /// Absent for the kinds that cannot rename their columns.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub column_name_alias: Option<Vec<String>>,
    pub sample: Option<Unknown>,
    #[serde(flatten)]
    pub location: Location,
    #[serde(flatten)]
    pub kind: TableKind,
}

kinds! {
    enum TableKind by "type" {
        "BASE_TABLE" => Named(Box<NamedTable>),
        "JOIN" => Join(Box<JoinNode>),
        "SUBQUERY" => Subquery(Box<TableSubquery>),
        "TABLE_FUNCTION" => Function(Box<TableFunction>),
        "PIVOT" => Pivot(Box<Pivot>),
        "EXPRESSION_LIST" => Values(Rest),
        /// The query has no FROM clause.
        "EMPTY" => Empty(Rest),
    }
}

impl TableRef {
    /// Returns the names that the query gives to the first columns.
    pub(crate) fn column_aliases(&self) -> &[String] {
        self.column_name_alias.as_deref().unwrap_or_default()
    }

    /// Returns true if the item has a sample or an AT clause.
    pub(crate) fn has_sample_or_at(&self) -> bool {
        self.sample.is_some()
            || matches!(&self.kind, TableKind::Named(table) if table.at_clause.is_some())
    }

    /// Returns DuckDB's name for the kind of the item.
    pub(crate) fn kind_name(&self) -> String {
        let json = to_json(&self.kind);
        json["type"].as_str().unwrap_or_default().to_string()
    }
}

/// The name of a table, a view or a WITH query. An omitted qualifier is an empty string.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct NamedTable {
    pub catalog_name: String,
    pub schema_name: String,
    pub table_name: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub qualified_name: Option<QualifiedName>,
    pub at_clause: Option<Unknown>,
    #[serde(flatten)]
    pub rest: Rest,
}

impl NamedTable {
    /// Replaces the name, and removes its qualifiers.
    pub(crate) fn rename(&mut self, name: &str) {
        self.catalog_name.clear();
        self.schema_name.clear();
        self.table_name = name.to_string();
        if let Some(qualified) = &mut self.qualified_name {
            *qualified = QualifiedName::unqualified(name);
        }
    }
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct JoinNode {
    pub left: TableRef,
    pub right: TableRef,
    pub join_type: JoinType,
    #[serde(rename = "ref_type")]
    pub style: JoinStyle,
    pub condition: Option<Expression>,
    pub using_columns: Vec<String>,
    #[serde(flatten)]
    pub rest: Rest,
}

/// Says which rows a join returns.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "SCREAMING_SNAKE_CASE")]
pub(crate) enum JoinType {
    Inner,
    Left,
    Right,
    #[serde(alias = "OUTER")]
    Full,
    Semi,
    Anti,
    #[serde(untagged)]
    Other(String),
}

/// Says how a join matches rows.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "SCREAMING_SNAKE_CASE")]
pub(crate) enum JoinStyle {
    /// By ON or USING.
    Regular,
    Natural,
    Cross,
    #[serde(untagged)]
    Other(String),
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct TableSubquery {
    pub subquery: Statement,
    #[serde(flatten)]
    pub rest: Rest,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct TableFunction {
    pub function: Expression,
    pub with_ordinality: Ordinality,
    #[serde(flatten)]
    pub rest: Rest,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "SCREAMING_SNAKE_CASE")]
pub(crate) enum Ordinality {
    WithOrdinality,
    #[serde(untagged)]
    Other(String),
}

/// A PIVOT or an UNPIVOT.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct Pivot {
    pub pivots: Vec<PivotColumn>,
    #[serde(flatten)]
    pub rest: Rest,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct PivotColumn {
    /// The list after IN.
    pub entries: Vec<PivotEntry>,
    #[serde(flatten)]
    pub rest: Rest,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct PivotEntry {
    pub alias: String,
    #[serde(flatten)]
    pub rest: Rest,
}

// Expressions

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct Expression {
    /// DuckDB gives an empty string if there is no alias. When 2.0 writes the forms of 1.5, it
    /// omits the field from some constants, which means the same.
    #[serde(default)]
    pub alias: String,
    #[serde(rename = "type")]
    pub operation: Operation,
    #[serde(flatten)]
    pub location: Location,
    #[serde(flatten)]
    pub kind: ExpressionKind,
}

kinds! {
    enum ExpressionKind by "class" {
        "COLUMN_REF" => Column(Box<ColumnRef>),
        "CONSTANT" => Constant(Box<Constant>),
        "FUNCTION" => Function(Box<FunctionCall>),
        "WINDOW" => Window(Box<WindowCall>),
        "COMPARISON" => Comparison(Box<Comparison>),
        /// AND or OR.
        "CONJUNCTION" => Conjunction(Box<Operands>),
        "OPERATOR" => Operator(Box<Operands>),
        "CAST" => Cast(Box<Operand>),
        "COLLATE" => Collate(Box<Operand>),
        "LAMBDA" => Lambda(Box<Lambda>),
        "STAR" => Star(Box<Star>),
        "SUBQUERY" => Subquery(Box<SubqueryExpression>),
        "PARAMETER" => Parameter(Rest),
        /// A column by its position, such as `#1`.
        "POSITIONAL_REFERENCE" => Position(Rest),
        /// The type in a cast, which is an expression in DuckDB 2.0.
        "TYPE" => Type(Box<TypeExpression>),
    }
}

/// Distinguishes the expressions of one [`ExpressionKind`].
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) enum Operation {
    #[serde(rename = "COLUMN_REF")]
    Column,
    #[serde(rename = "CONJUNCTION_AND")]
    And,
    #[serde(rename = "CONJUNCTION_OR")]
    Or,
    #[serde(rename = "OPERATOR_NOT")]
    Not,
    #[serde(rename = "COMPARE_EQUAL")]
    Equal,
    #[serde(rename = "COMPARE_NOTEQUAL")]
    NotEqual,
    #[serde(rename = "COMPARE_LESSTHAN")]
    Less,
    #[serde(rename = "COMPARE_LESSTHANOREQUALTO")]
    LessOrEqual,
    #[serde(rename = "COMPARE_GREATERTHAN")]
    Greater,
    #[serde(rename = "COMPARE_GREATERTHANOREQUALTO")]
    GreaterOrEqual,
    #[serde(rename = "COMPARE_NOT_DISTINCT_FROM")]
    NotDistinctFrom,
    #[serde(rename = "OPERATOR_IS_NOT_NULL")]
    IsNotNull,
    #[serde(rename = "OPERATOR_CAST")]
    Cast,
    #[serde(rename = "GROUPING_FUNCTION")]
    Grouping,
    #[serde(rename = "ARRAY_SLICE")]
    Slice,
    #[serde(untagged)]
    Other(String),
}

impl Operation {
    /// Returns true for `=` and `IS NOT DISTINCT FROM`.
    pub(crate) fn is_equality(&self) -> bool {
        matches!(self, Operation::Equal | Operation::NotDistinctFrom)
    }

    /// Returns the symbol of a comparison that is NULL if one of its sides is.
    pub(crate) fn comparison_symbol(&self) -> Option<&'static str> {
        Some(match self {
            Operation::Equal => "=",
            Operation::NotEqual => "<>",
            Operation::Less => "<",
            Operation::LessOrEqual => "<=",
            Operation::Greater => ">",
            Operation::GreaterOrEqual => ">=",
            _ => return None,
        })
    }
}

impl Expression {
    /// Builds a column reference.
    pub(crate) fn column(names: &[&str]) -> Expression {
        let column = ColumnRef {
            column_names: names.iter().map(|name| name.to_string()).collect(),
            rest: Rest::new(),
        };
        Expression {
            alias: String::new(),
            operation: Operation::Column,
            location: Location {
                offset: Some(0),
                length: None,
            },
            kind: ExpressionKind::Column(Box::new(column)),
        }
    }

    /// Replaces the expression, but keeps its alias, which may name a field or an argument.
    pub(crate) fn replace(&mut self, replacement: Expression) {
        let alias = std::mem::take(&mut self.alias);
        *self = Expression {
            alias,
            ..replacement
        };
    }

    pub(crate) fn is_column(&self) -> bool {
        matches!(self.kind, ExpressionKind::Column(_))
    }

    /// Returns the parts of a column reference. Any other expression has none.
    pub(crate) fn column_names(&self) -> &[String] {
        match &self.kind {
            ExpressionKind::Column(column) => &column.column_names,
            _ => &[],
        }
    }

    /// Returns the first part of a qualified column reference.
    pub(crate) fn qualifier(&self) -> Option<&str> {
        match self.column_names() {
            [first, _, ..] => Some(first),
            _ => None,
        }
    }

    pub(crate) fn as_call(&self) -> Option<&FunctionCall> {
        match &self.kind {
            ExpressionKind::Function(call) => Some(call),
            _ => None,
        }
    }

    /// Returns the call if it is one of the function `name`.
    pub(crate) fn as_call_of(&self, name: &str) -> Option<&FunctionCall> {
        self.as_call().filter(|call| call.function_name == name)
    }

    /// Returns the number in `GROUP BY 1`, or `None` for any other expression.
    pub(crate) fn ordinal(&self) -> Option<usize> {
        let ExpressionKind::Constant(constant) = &self.kind else {
            return None;
        };
        match (&constant.value, &constant.literal) {
            (Some(value), _) if value.data_type.id == TypeId::Integer => {
                usize::try_from(value.value.as_ref()?.as_u64()?).ok()
            }
            (_, Some(literal)) if literal.kind == LiteralKind::Integer => literal.text.parse().ok(),
            _ => None,
        }
    }
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct ColumnRef {
    pub column_names: Vec<String>,
    #[serde(flatten)]
    pub rest: Rest,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct Constant {
    /// The constant in DuckDB 1.5.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub value: Option<TypedValue>,
    /// The constant in DuckDB 2.0.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub literal: Option<Literal>,
    #[serde(flatten)]
    pub rest: Rest,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct TypedValue {
    #[serde(rename = "type")]
    pub data_type: DataType,
    /// Absent for NULL. Its form depends on the type. As JSON, a number keeps its exact value.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub value: Option<Json>,
    #[serde(flatten)]
    pub rest: Rest,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct DataType {
    pub id: TypeId,
    pub type_info: Option<TypeInfo>,
    #[serde(flatten)]
    pub rest: Rest,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "SCREAMING_SNAKE_CASE")]
pub(crate) enum TypeId {
    Integer,
    Double,
    Decimal,
    #[serde(untagged)]
    Other(String),
}

kinds! {
    /// The parameters of a type, such as its width or the types of its fields.
    enum TypeInfo by "type" {
        "DECIMAL_TYPE_INFO" => Decimal(DecimalInfo),
        /// A type that DuckDB looks up by its name.
        "UNBOUND_TYPE_INFO" => Unbound(UnboundInfo),
        /// The form that such a type had before DuckDB 1.5.
        "USER_TYPE_INFO" => User(UserInfo),
    }
}

impl TypeInfo {
    /// Returns the name by which DuckDB looks up the type, unless a [`TypeExpression`] has it.
    pub(crate) fn name(&self) -> Option<&str> {
        match self {
            TypeInfo::Unbound(unbound) => unbound.name.as_deref(),
            TypeInfo::User(user) => Some(&user.user_type_name),
            TypeInfo::Decimal(_) | TypeInfo::Other(_) => None,
        }
    }
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct UnboundInfo {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub name: Option<String>,
    #[serde(flatten)]
    pub rest: Rest,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct UserInfo {
    pub user_type_name: String,
    #[serde(flatten)]
    pub rest: Rest,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct TypeExpression {
    pub type_name: String,
    #[serde(flatten)]
    pub rest: Rest,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct DecimalInfo {
    pub width: u8,
    pub scale: u8,
    #[serde(flatten)]
    pub rest: Rest,
}

/// A constant as the query spells it.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct Literal {
    pub kind: LiteralKind,
    pub text: String,
    #[serde(flatten)]
    pub rest: Rest,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "SCREAMING_SNAKE_CASE")]
pub(crate) enum LiteralKind {
    Integer,
    #[serde(untagged)]
    Other(String),
}

/// A call of a function, or an operator such as `+`. An omitted qualifier is an empty string.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct FunctionCall {
    pub catalog: String,
    pub schema: String,
    pub function_name: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub qualified_name: Option<QualifiedName>,
    /// The arguments in DuckDB 1.5.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub children: Option<Vec<Expression>>,
    /// The arguments in DuckDB 2.0.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub arguments: Option<Vec<Argument>>,
    pub distinct: bool,
    pub filter: Option<Expression>,
    pub export_state: bool,
    #[serde(flatten)]
    pub rest: Rest,
}

impl FunctionCall {
    pub(crate) fn arguments(&self) -> Vec<&Expression> {
        if let Some(children) = &self.children {
            return children.iter().collect();
        }
        let arguments = self.arguments.iter().flatten();
        arguments.map(|argument| &argument.expression).collect()
    }

    /// Returns true for the arithmetic operators, which return NULL if an argument is NULL.
    pub(crate) fn is_arithmetic(&self) -> bool {
        ["+", "-", "*", "/", "//", "%"].contains(&self.function_name.as_str())
    }

    /// Removes the qualifiers of the name, and makes `first` the first argument.
    pub(crate) fn replace_qualifiers(&mut self, first: Expression) {
        self.catalog.clear();
        self.schema.clear();
        if let Some(children) = &mut self.children {
            children.insert(0, first);
        } else if let Some(arguments) = &mut self.arguments {
            let argument = Argument {
                name: String::new(),
                expression: first,
                rest: Rest::new(),
            };
            arguments.insert(0, argument);
            self.qualified_name = Some(QualifiedName::unqualified(&self.function_name));
        }
    }
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct Argument {
    /// DuckDB gives an empty string for a positional argument.
    pub name: String,
    pub expression: Expression,
    #[serde(flatten)]
    pub rest: Rest,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct WindowCall {
    pub function_name: String,
    pub partitions: Vec<Expression>,
    #[serde(flatten)]
    pub rest: Rest,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct Comparison {
    pub left: Expression,
    pub right: Expression,
    #[serde(flatten)]
    pub rest: Rest,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct Operands {
    pub children: Vec<Expression>,
    #[serde(flatten)]
    pub rest: Rest,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct Operand {
    pub child: Expression,
    #[serde(flatten)]
    pub rest: Rest,
}

/// A lambda, or JSON's `->`, which the parser cannot distinguish from one.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct Lambda {
    /// The parameters.
    pub lhs: Expression,
    /// The body.
    pub expr: Expression,
    #[serde(flatten)]
    pub rest: Rest,
}

/// `*`, `table.*` or `COLUMNS(...)`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct Star {
    /// DuckDB gives an empty string for a bare `*`.
    pub relation_name: String,
    #[serde(rename = "columns")]
    pub is_columns: bool,
    /// The argument of `COLUMNS`, unless that is a star.
    pub expr: Option<Expression>,
    pub exclude_list: Vec<String>,
    pub qualified_exclude_list: Vec<Unknown>,
    pub replace_list: Vec<Replacement>,
    pub rename_list: Vec<Unknown>,
    #[serde(flatten)]
    pub rest: Rest,
}

impl Star {
    /// Returns true if the star has at most REPLACE, and EXCLUDE with unqualified names.
    pub(crate) fn is_simple(&self) -> bool {
        !self.is_columns && self.qualified_exclude_list.is_empty() && self.rename_list.is_empty()
    }
}

/// An entry of `* REPLACE (...)`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct Replacement {
    #[serde(rename = "key")]
    pub column: String,
    pub value: Expression,
    #[serde(flatten)]
    pub rest: Rest,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct SubqueryExpression {
    pub subquery: Statement,
    pub subquery_type: SubqueryType,
    /// The left side of ANY.
    pub child: Option<Expression>,
    /// The comparison of ANY.
    pub comparison_type: Operation,
    #[serde(flatten)]
    pub rest: Rest,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "SCREAMING_SNAKE_CASE")]
pub(crate) enum SubqueryType {
    Scalar,
    Exists,
    /// This is also the form of IN and ALL.
    Any,
    #[serde(untagged)]
    Other(String),
}
