//! Translates operators, literals and subquery expressions (<https://sqlite.org/lang_expr.html>).

use maniac_sqlite_format::Collation;
use sqlite3_parser::ast::{Expr, LikeOperator, Literal, Operator, Select, UnaryOperator};

use super::scope::{Scope, unquote};
use super::value::{Class, Outcome, Value, ascii_lower, common_class, list};
use crate::schema::{ColumnType, time};
use crate::sql::{Sql, literal, sql};

impl Scope<'_> {
    pub fn value(&self, expression: &Expr<'_>) -> Outcome<Value> {
        self.budget.nested(|| self.translate(expression), |value| &value.sql)
    }

    /// Translates the operand of a function or operator that may return a text. SQLite would pass
    /// its COLLATE clause on to the result.
    pub fn operand(&self, expression: &Expr<'_>) -> Outcome<Value> {
        let value = self.value(expression)?;
        if value.has_collate_clause { Err("it has COLLATE inside of an expression".into()) } else { Ok(value) }
    }

    fn translate(&self, expression: &Expr<'_>) -> Outcome<Value> {
        let unsupported = || format!("it has no exact translation of {expression}");
        match expression {
            Expr::Literal(token) => constant(token).ok_or_else(unsupported),
            Expr::Id(name) => self.column(None, name.0),
            Expr::Qualified(table, name) | Expr::DoublyQualified(_, table, name) => self.column(Some(table.0), name.0),
            Expr::Parenthesized(inner) if inner.len() == 1 => self.value(&inner[0]),
            Expr::Collate(inner, name) => {
                let collation = Some(Collation::named(&unquote(name)));
                Ok(Value { collation, has_collate_clause: true, ..self.value(inner)? })
            }
            Expr::Unary(UnaryOperator::Positive, inner) => self.value(inner),
            Expr::Unary(UnaryOperator::Not, inner) => Ok(predicate(true, &self.value(inner)?.condition()?)),
            Expr::Unary(UnaryOperator::Negative, inner) => arithmetic(&integer(0), "-", &self.value(inner)?),
            Expr::IsNull(inner) | Expr::NotNull(inner) => {
                Ok(predicate(matches!(expression, Expr::NotNull(_)), &sql!("{} IS NULL", self.value(inner)?.sql)))
            }
            Expr::Binary(left, operator, right) => self.binary(left, *operator, right)?.ok_or_else(unsupported),
            Expr::Between { lhs, not, start, end } => {
                Ok(predicate(*not, &sql!("{} AND {}", self.compare(lhs, ">=", start)?, self.compare(lhs, "<=", end)?)))
            }
            Expr::InList { lhs, not, rhs } => Ok(predicate(*not, &self.in_list(lhs, rhs.unwrap_or_default())?)),
            Expr::InSelect { lhs, not, rhs } => {
                let (column, from) = self.single_column(rhs, false)?;
                let (left, right) = self.value(lhs)?.compared_with(&column)?;
                Ok(predicate(*not, &sql!("{left} IN (SELECT {right} FROM {from})")))
            }
            Expr::Exists(query) => Ok(predicate(false, &sql!("EXISTS {}", self.query(query)?.sql))),
            Expr::Subquery(query) => {
                let (column, from) = self.single_column(query, true)?;
                Ok(Value::new(column.class, from))
            }
            Expr::Like { lhs, not, op, rhs, escape } => {
                Ok(predicate(*not, &self.matches(lhs, *op, rhs, *escape)?.ok_or_else(unsupported)?))
            }
            Expr::Case { base, when_then_pairs, else_expr } => self.case(*base, when_then_pairs, *else_expr),
            Expr::Cast { expr, type_name: Some(to) } => cast(&self.value(expr)?, to.name),
            Expr::FunctionCall { name, distinctness, args, order_by: None, filter_over } => {
                self.call(name.0, *distinctness, args.unwrap_or_default(), filter_over.as_ref())
            }
            Expr::FunctionCallStar { name, filter_over } => self.call(name.0, None, &[], filter_over.as_ref()),
            _ => Err(unsupported()),
        }
    }

    fn column(&self, table: Option<&str>, name: &str) -> Outcome<Value> {
        self.resolve(table.map(unquote).as_deref(), &unquote(name)).unwrap_or_else(|| {
            match name.to_ascii_lowercase().as_str() {
                word @ ("true" | "false") if table.is_none() => {
                    Ok(Value::new(Class::Boolean, sql!("{}", word == "true")))
                }
                _ => Err(format!("it reads the column {name}, which does not exist")),
            }
        })
    }

    fn binary(&self, left: &Expr<'_>, operator: Operator, right: &Expr<'_>) -> Outcome<Option<Value>> {
        let compare = |sign| self.compare(left, sign, right).map(|sql| predicate(false, &sql));
        let compute = |sign| arithmetic(&self.value(left)?, sign, &self.value(right)?);
        let join = |class, convert: fn(&Value) -> Outcome<Sql>, sign: &'static str| {
            let (left, right) = (convert(&self.operand(left)?)?, convert(&self.operand(right)?)?);
            Ok(Value::new(class, sql!("({left} {sign} {right})")))
        };
        match operator {
            Operator::Equals => compare("="),
            Operator::NotEquals => compare("<>"),
            Operator::Less => compare("<"),
            Operator::LessEquals => compare("<="),
            Operator::Greater => compare(">"),
            Operator::GreaterEquals => compare(">="),
            Operator::Is | Operator::IsNot => {
                let operand = self.value(right)?.sql;
                let test = match operand.as_str() {
                    "NULL" => sql!("{} IS NULL", self.value(left)?.sql),
                    "true" | "false" => sql!("{} IS {operand}", self.value(left)?.condition()?),
                    _ => self.compare(left, "IS NOT DISTINCT FROM", right)?,
                };
                Ok(predicate(operator == Operator::IsNot, &test))
            }
            Operator::Add => compute("+"),
            Operator::Subtract => compute("-"),
            Operator::Multiply => compute("*"),
            Operator::Divide => compute("/"),
            Operator::Modulus => compute("%"),
            Operator::And => join(Class::Boolean, Value::condition, "AND"),
            Operator::Or => join(Class::Boolean, Value::condition, "OR"),
            Operator::BitwiseAnd => join(Class::Integer, Value::integer, "&"),
            Operator::BitwiseOr => join(Class::Integer, Value::integer, "|"),
            Operator::Concat => join(Class::Text, Value::text, "||"),
            _ => return Ok(None),
        }
        .map(Some)
    }

    fn compare(&self, left: &Expr<'_>, sign: &'static str, right: &Expr<'_>) -> Outcome<Sql> {
        let left = self.value(left)?;
        // SQLite compares dates as texts, and a day's text sorts before all of its times.
        let is_temporal = left.class == Class::Ordered(ColumnType::Date)
            || left.class == Class::Ordered(ColumnType::Timestamp) && matches!(sign, "<" | ">=");
        let right = match string(right).filter(|text| is_temporal && time::date(text).is_some()) {
            Some(day) => Value::new(left.class, sql!("DATE {}", literal(&day))),
            None => self.value(right)?,
        };
        left.compared_with(&right).map(|(left, right)| sql!("{left} {sign} {right}"))
    }

    fn in_list(&self, left: &Expr<'_>, items: &[Expr<'_>]) -> Outcome<Sql> {
        let (left, items) =
            (self.value(left)?, items.iter().map(|item| self.operand(item)).collect::<Outcome<Vec<_>>>()?);
        let class = common_class(items.iter().chain([&left]))?;
        let key = |value: &Value| value.collated(class, left.collation.as_ref());
        Ok(if items.is_empty() { "false".into() } else { sql!("{} IN ({})", key(&left)?, list(&items, key)?) })
    }

    fn single_column(&self, query: &Select<'_>, first_row: bool) -> Outcome<(Value, Sql)> {
        let relation = self.limited_query(query, first_row)?;
        match relation.columns.as_slice() {
            [column] => Ok((column.value.clone(), relation.sql)),
            _ => Err("it uses a row value".into()),
        }
    }

    fn matches(
        &self,
        text: &Expr<'_>,
        operator: LikeOperator,
        pattern: &Expr<'_>,
        escape: Option<&Expr<'_>>,
    ) -> Outcome<Option<Sql>> {
        let (left, right) = (self.value(text)?.text()?, self.value(pattern)?.text()?);
        let like = sql!("{} LIKE {}", ascii_lower(&left), ascii_lower(&right));
        Ok(match (operator, escape.map(string)) {
            (LikeOperator::Like, None) => Some(like),
            (LikeOperator::Like, Some(Some(escape))) if escape.len() == 1 && "\\!#^|/$@~".contains(&escape) => {
                Some(sql!("{like} ESCAPE {}", literal(&escape)))
            }
            (LikeOperator::Glob, None) => string(pattern)
                .filter(|pattern| !pattern.contains(['?', '[', '\\']))
                .map(|_| sql!("{left} GLOB {right}")),
            _ => None,
        })
    }

    fn case(
        &self,
        base: Option<&Expr<'_>>,
        branches: &[(Expr<'_>, Expr<'_>)],
        default: Option<&Expr<'_>>,
    ) -> Outcome<Value> {
        let results = branches.iter().map(|(_, result)| result).chain(default);
        let results = results.map(|result| self.operand(result)).collect::<Outcome<Vec<_>>>()?;
        let (class, mut sql) = (common_class(&results)?, Sql::new("CASE"));
        for (index, result) in results.iter().enumerate() {
            sql.push(match (branches.get(index), base) {
                (Some((when, _)), Some(base)) => sql!(" WHEN {} THEN ", self.compare(base, "=", when)?),
                (Some((when, _)), None) => sql!(" WHEN {} THEN ", self.value(when)?.condition()?),
                (None, _) => " ELSE ".into(),
            });
            sql.push(result.as_class(class));
        }
        sql.push(" END");
        Ok(Value::new(class, sql))
    }
}

/// Returns the content of a string literal.
pub fn string(expression: &Expr<'_>) -> Option<String> {
    if let Expr::Literal(Literal::String(token)) = expression { Some(unquote(token)) } else { None }
}

/// Returns the value of an integer literal without a sign.
pub fn unsigned(expression: &Expr<'_>) -> Option<u32> {
    match expression {
        Expr::Literal(Literal::Numeric(token)) => token.parse().ok(),
        Expr::Parenthesized(inner) if inner.len() == 1 => unsigned(&inner[0]),
        _ => None,
    }
}

fn predicate(is_negated: bool, sql: &Sql) -> Value {
    Value::new(Class::Boolean, if is_negated { sql!("(NOT ({sql}))") } else { sql!("({sql})") })
}

fn integer(number: i64) -> Value {
    Value::new(Class::Integer, sql!("CAST({number} AS BIGINT)"))
}

fn constant(token: &Literal<'_>) -> Option<Value> {
    let real =
        |text: &str| text.parse::<f64>().ok().map(|real| Value::new(Class::Real, sql!("CAST('{real:?}' AS DOUBLE)")));
    match token {
        Literal::Null => Some(Value::new(Class::Null, "NULL")),
        Literal::Numeric(text) => text.parse().ok().map(integer).or_else(|| real(text)),
        Literal::String(text) => Some(Value::new(Class::Text, sql!("CAST({} AS VARCHAR)", literal(&unquote(text))))),
        _ => None,
    }
}

/// Integers divide without a fraction, and a division by zero is NULL.
fn arithmetic(left: &Value, sign: &'static str, right: &Value) -> Outcome<Value> {
    let (left, right) = (left.number()?, right.number()?);
    let class =
        if [left.class, right.class].contains(&Class::Real) { Class::Real } else { left.class.union(right.class)? };
    let sql = match (sign, class) {
        ("%", _) => sql!("({} % nullif({}, 0))", left.integer()?, right.integer()?),
        ("/", Class::Numeric) => return Err(format!("it divides {}: cast an operand to REAL", class.describe())),
        ("/", Class::Integer) => sql!("({} // nullif({}, 0))", left.sql, right.sql),
        ("/", _) => sql!("({} / nullif({}, 0))", left.real()?, right.real()?),
        _ => sql!("({} {sign} {})", left.sql, right.sql),
    };
    Ok(Value::new(class, sql))
}

fn cast(value: &Value, type_name: &str) -> Outcome<Value> {
    let (class, sql) = match type_name.to_ascii_uppercase().as_str() {
        "INT" | "INTEGER" | "BIGINT" if value.class == Class::Text => (
            Class::Integer,
            sql!(r"CAST(regexp_replace({}, '(?s)^[\s\v]*([+-]?)(\d*).*', '\10\2') AS BIGINT)", value.sql),
        ),
        "INT" | "INTEGER" | "BIGINT" => (Class::Integer, sql!("CAST(trunc({}) AS BIGINT)", value.number()?.sql)),
        "REAL" | "FLOAT" | "DOUBLE" => (Class::Real, value.real()?),
        "TEXT" | "VARCHAR" => (Class::Text, value.text()?),
        _ => return Err(format!("it has no exact translation of a cast to {type_name}")),
    };
    Ok(Value { class, sql, ..value.clone() })
}
