//! Translates operators, literals and subquery expressions (<https://sqlite.org/lang_expr.html>).

use maniac_model::schema::REJECTS_TABLE;
use maniac_model::source::Value as Constant;
use maniac_model::sql::{Sql, literal, sql};
use maniac_sqlite_format::{Affinity, Collation};
use sqlite3_parser::ast::{Expr, LikeOperator, Literal, Operator, Select, UnaryOperator};

use crate::error::{Outcome, Untranslatable};
use crate::runtime::number;
use crate::scope::{Role, Scope, unquote};
use crate::value::{Class, Storage, Value, ascii_lower, choice, common_class, list};
use crate::{guard, json_function};

impl Scope<'_> {
    /// Translates an expression that a query computes with.
    pub(crate) fn value(&self, expression: &Expr<'_>) -> Outcome<Value> {
        let value = self.result(expression)?;
        // The mirror holds NULL in place of values that do not fit the column's type, so a
        // computation would differ from SQLite's.
        if value.class == Class::Incomplete {
            return Err(Untranslatable(format!(
                "it computes with {expression}, some of whose values are NULL in the mirror: see {REJECTS_TABLE}"
            )));
        }
        Ok(value)
    }

    /// Translates an expression that a query returns unchanged.
    pub(crate) fn result(&self, expression: &Expr<'_>) -> Outcome<Value> {
        let translate = || match self.grouping_key(expression) {
            Some(key) => Ok(key),
            None => self.translate(expression),
        };
        // The budget bounds the depth and the size of the translation.
        let value = self.budget.nested(translate, Value::size)?;
        Ok(Value {
            is_routed: self.is_routed(),
            ..value
        })
    }

    /// Returns the key of GROUP BY that an expression repeats.
    fn grouping_key(&self, expression: &Expr<'_>) -> Option<Value> {
        let grouping = self.grouping?;
        if !self.is_routed() || grouping.keys.is_empty() {
            return None;
        }
        // The keys were translated for single rows, so the expression is too, and the texts are
        // compared.
        let ungrouped = Scope {
            grouping: None,
            ..*self
        };
        let value = ungrouped.translate(expression).ok()?;
        // The flag describes a single row, so it does not apply to a group.
        grouping
            .keys
            .contains(&value.sql)
            .then(|| value.without_flag())
    }

    /// Translates the operand of a function or operator that may return a text. SQLite would pass
    /// its COLLATE clause on to the result. Such an operand has no affinity.
    pub(crate) fn operand(&self, expression: &Expr<'_>) -> Outcome<Value> {
        let value = Value {
            affinity: None,
            ..self.value(expression)?
        };
        if value.has_collate_clause {
            Err("it has COLLATE inside of an expression".into())
        } else {
            Ok(value)
        }
    }

    fn translate(&self, expression: &Expr<'_>) -> Outcome<Value> {
        let unsupported = || Untranslatable(format!("it has no exact translation of {expression}"));
        match expression {
            // These keywords are calls without DISTINCT, arguments, FILTER or OVER.
            Expr::Literal(Literal::CurrentDate) => self.call("date", None, &[], None),
            Expr::Literal(Literal::CurrentTime) => self.call("time", None, &[], None),
            Expr::Literal(Literal::CurrentTimestamp) => self.call("datetime", None, &[], None),
            Expr::Literal(token) => Value::of_constant(constant(token).ok_or_else(unsupported)?),
            Expr::Variable(number) => {
                let parameter = self.parameter(number).ok_or_else(unsupported)?;
                Value::of_constant(parameter)
            }
            Expr::Id(name) => self.column(None, name.0),
            Expr::Qualified(table, name) | Expr::DoublyQualified(_, table, name) => {
                self.column(Some(table.0), name.0)
            }
            // Several expressions in parentheses are a row value, which is not translated.
            Expr::Parenthesized(inner) if inner.len() == 1 => self.value(&inner[0]),
            Expr::Collate(inner, name) => {
                let collation = Some(Collation::named(&unquote(name)));
                Ok(Value {
                    collation,
                    has_collate_clause: true,
                    ..self.value(inner)?
                })
            }
            // A unary plus only removes the operand's affinity.
            Expr::Unary(UnaryOperator::Positive, inner) => Ok(Value {
                affinity: None,
                ..self.value(inner)?
            }),
            Expr::Unary(UnaryOperator::Not, inner) => Ok(negated(&self.value(inner)?.condition()?)),
            // A negated integer constant stays a constant. Anything else is subtracted from zero.
            Expr::Unary(UnaryOperator::Negative, inner) => match self.value(inner)? {
                Value {
                    constant: Some(Constant::Integer(number @ 0..)),
                    ..
                } => Value::of_constant(Constant::Integer(-number)),
                value => arithmetic(&Value::of_constant(Constant::Integer(0))?, "-", &value),
            },
            Expr::IsNull(inner) | Expr::NotNull(inner) => {
                let is_null = sql!("{} IS NULL", self.value(inner)?.sql);
                Ok(negated_if(matches!(expression, Expr::NotNull(_)), &is_null))
            }
            Expr::Binary(left, operator, right) => {
                self.binary(left, *operator, right)?.ok_or_else(unsupported)
            }
            Expr::Between {
                lhs,
                not,
                start,
                end,
            } => {
                let from_start = self.compare(lhs, ">=", start)?;
                let up_to_end = self.compare(lhs, "<=", end)?;
                Ok(negated_if(*not, &sql!("{from_start} AND {up_to_end}")))
            }
            Expr::InList { lhs, not, rhs } => {
                let is_listed = self.in_list(lhs, rhs.unwrap_or_default())?;
                Ok(negated_if(*not, &is_listed))
            }
            Expr::InSelect { lhs, not, rhs } => {
                let (column, from) = self.single_column(rhs, Role::Table)?;
                let (left, right) = self.value(lhs)?.compared_with(&column)?;
                Ok(negated_if(
                    *not,
                    &sql!("{left} IN (SELECT {right} FROM {from})"),
                ))
            }
            Expr::Exists(query) => {
                let rows = self.query(query, Role::Exists)?;
                Ok(predicate(&sql!("EXISTS {}", rows.sql)))
            }
            Expr::Subquery(query) => {
                let (column, from) = self.single_column(query, Role::Scalar)?;
                // A scalar subquery keeps the affinity of its column, but not the collation.
                let sql = sql!("(SELECT {} FROM {from})", column.sql);
                Ok(Value {
                    sql,
                    collation: None,
                    has_collate_clause: false,
                    ..column.without_flag()
                })
            }
            Expr::Like {
                lhs,
                not,
                op,
                rhs,
                escape,
            } => {
                let matches = self.matches(lhs, *op, rhs, *escape)?;
                Ok(negated_if(*not, &matches.ok_or_else(unsupported)?))
            }
            Expr::Case {
                base,
                when_then_pairs,
                else_expr,
            } => self.case(*base, when_then_pairs, *else_expr),
            Expr::Cast {
                expr,
                type_name: Some(to),
            } => cast(&self.value(expr)?, to.name),
            Expr::FunctionCall {
                name,
                distinctness,
                args,
                order_by: None,
                filter_over,
            } => self.call(
                name.0,
                *distinctness,
                args.unwrap_or_default(),
                filter_over.as_ref(),
            ),
            Expr::FunctionCallStar { name, filter_over } => {
                self.call(name.0, None, &[], filter_over.as_ref())
            }
            _ => Err(unsupported()),
        }
    }

    /// Returns the value of a routed query's parameter. Their numbers start at 1.
    fn parameter(&self, number: &str) -> Option<Constant> {
        let index = number.parse::<usize>().ok()?.checked_sub(1)?;
        let parameter = self.routed?.parameters.get(index)?;
        Some(parameter.value().into_owned())
    }

    /// Translates a reference to a column, whose names may still be quoted.
    fn column(&self, table: Option<&str>, name: &str) -> Outcome<Value> {
        if let Some(resolved) = self.resolve(table.map(unquote).as_deref(), &unquote(name)) {
            return resolved;
        }
        // SQLite reads TRUE and FALSE as constants only if no column has that name.
        match name.to_ascii_lowercase().as_str() {
            word @ ("true" | "false") if table.is_none() => {
                Ok(Value::new(Class::Boolean, sql!("{}", word == "true")))
            }
            // SQLite has accepted the query, so it reads the name as an outer column in an
            // aggregate, or as a string in a view. Neither is translated.
            _ if self.is_routed() => Err(Untranslatable(format!(
                "it has no exact translation of this reference to {name}"
            ))),
            _ => Err(Untranslatable(format!(
                "it reads the column {name}, which does not exist"
            ))),
        }
    }

    /// Returns `None` for an operator without a translation.
    fn binary(
        &self,
        left: &Expr<'_>,
        operator: Operator,
        right: &Expr<'_>,
    ) -> Outcome<Option<Value>> {
        let compare = |sign| self.compare(left, sign, right).map(|sql| predicate(&sql));
        let compute = |sign| arithmetic(&self.value(left)?, sign, &self.value(right)?);
        let join = |class, convert: fn(&Value) -> Outcome<Sql>, sign: &'static str| {
            let left = convert(&self.operand(left)?)?;
            let right = convert(&self.operand(right)?)?;
            Ok(Value::new(class, sql!("({left} {sign} {right})")))
        };
        let value = match operator {
            Operator::Equals => compare("="),
            Operator::NotEquals => compare("<>"),
            Operator::Less => compare("<"),
            Operator::LessEquals => compare("<="),
            Operator::Greater => compare(">"),
            Operator::GreaterEquals => compare(">="),
            Operator::Is | Operator::IsNot => {
                let operand = self.value(right)?.sql;
                // `IS TRUE` and `IS FALSE` test the truth of a value, instead of comparing it with
                // 1 or 0.
                let test = match operand.as_str() {
                    "NULL" => sql!("{} IS NULL", self.value(left)?.sql),
                    "true" | "false" => sql!("{} IS {operand}", self.value(left)?.condition()?),
                    _ => self.compare(left, "IS NOT DISTINCT FROM", right)?,
                };
                Ok(negated_if(operator == Operator::IsNot, &test))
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
            Operator::ArrowRightShift => {
                // An application can redefine this operator as a function.
                self.require_builtin("->>")?;
                return Ok(json_function::call(
                    "->>",
                    &[self.operand(left)?, self.operand(right)?],
                ));
            }
            _ => return Ok(None),
        };
        value.map(Some)
    }

    fn compare(&self, left: &Expr<'_>, sign: &'static str, right: &Expr<'_>) -> Outcome<Sql> {
        self.value(left)?.compare(sign, &self.value(right)?)
    }

    /// Translates `left IN (items)`. The affinity and the collation of `left` apply to all items.
    fn in_list(&self, left: &Expr<'_>, items: &[Expr<'_>]) -> Outcome<Sql> {
        let left = self.value(left)?;
        let items = items
            .iter()
            .map(|item| self.operand(item)?.with_affinity_of(&left))
            .collect::<Outcome<Vec<_>>>()?;
        let class = common_class(items.iter().chain([&left]))?;
        let key = |value: &Value| value.collated(class, left.collation.as_ref());
        // SQLite allows an empty list, which is false even for NULL.
        Ok(if items.is_empty() {
            "false".into()
        } else {
            sql!("{} IN ({})", key(&left)?, list(&items, key)?)
        })
    }

    /// Translates a subquery with one column. Returns that column, and the text that follows FROM.
    fn single_column(&self, query: &Select<'_>, role: Role) -> Outcome<(Value, Sql)> {
        let relation = self.query(query, role)?;
        match relation.columns.as_slice() {
            [column] => Ok((column.readable()?.clone(), relation.sql)),
            _ => Err("it uses a row value".into()),
        }
    }

    /// Translates LIKE or GLOB. Returns `None` if DuckDB might read the pattern differently.
    fn matches(
        &self,
        text: &Expr<'_>,
        operator: LikeOperator,
        pattern: &Expr<'_>,
        escape: Option<&Expr<'_>>,
    ) -> Outcome<Option<Sql>> {
        let function = if operator == LikeOperator::Glob {
            "glob"
        } else {
            "like"
        };
        // SQLite implements both operators as functions, which an application can redefine.
        self.require_builtin(function)?;
        let pattern = self.value(pattern)?;
        let left = self.value(text)?.text()?;
        let right = pattern.text()?;
        // SQLite's LIKE ignores the case of ASCII letters only.
        let like = sql!(
            "{} LIKE {}",
            ascii_lower(&left, self.is_routed()),
            ascii_lower(&right, self.is_routed())
        );
        let escape = match escape {
            Some(escape) => Some(self.value(escape)?),
            None => None,
        };

        match (operator, escape) {
            (LikeOperator::Like, None) => Ok(Some(like)),
            (LikeOperator::Like, Some(escape)) => {
                // None of these characters is a wildcard, or is changed by the folding of case.
                let is_supported = |text: &&str| text.len() == 1 && "\\!#^|/$@~".contains(*text);
                let character = escape.constant_text().filter(is_supported);
                Ok(character.map(|character| sql!("{like} ESCAPE {}", literal(character))))
            }
            (LikeOperator::Glob, None) => {
                // Only a constant pattern whose sole wildcard is `*` is translated.
                let is_simple = pattern
                    .constant_text()
                    .is_some_and(|pattern| !pattern.contains(['?', '[', '\\']));
                Ok(is_simple.then(|| sql!("{left} GLOB {right}")))
            }
            _ => Ok(None),
        }
    }

    /// Translates CASE. With a `base`, each WHEN is a value that is compared with it.
    fn case(
        &self,
        base: Option<&Expr<'_>>,
        branches: &[(Expr<'_>, Expr<'_>)],
        default: Option<&Expr<'_>>,
    ) -> Outcome<Value> {
        let results = branches.iter().map(|(_, result)| result).chain(default);
        let results = results
            .map(|result| self.operand(result))
            .collect::<Outcome<Vec<_>>>()?;
        let conditions = branches.iter().map(|(when, _)| match base {
            Some(base) => self.compare(base, "=", when),
            None => self.value(when)?.condition(),
        });
        choice(&conditions.collect::<Outcome<Vec<_>>>()?, &results)
    }
}

/// Returns the value of an integer literal that is not negative.
pub(crate) fn unsigned(expression: &Expr<'_>) -> Option<u32> {
    match expression {
        Expr::Literal(Literal::Numeric(token)) => token.parse().ok(),
        Expr::Unary(UnaryOperator::Positive, inner) => unsigned(inner),
        Expr::Parenthesized(inner) if inner.len() == 1 => unsigned(&inner[0]),
        _ => None,
    }
}

fn predicate(sql: &Sql) -> Value {
    Value::new(Class::Boolean, sql!("({sql})"))
}

fn negated(sql: &Sql) -> Value {
    Value::new(Class::Boolean, sql!("(NOT ({sql}))"))
}

fn negated_if(is_negated: bool, sql: &Sql) -> Value {
    if is_negated {
        negated(sql)
    } else {
        predicate(sql)
    }
}

/// Returns the value of a literal, or `None` for one that is not translated, such as a blob.
fn constant(token: &Literal<'_>) -> Option<Constant> {
    match token {
        Literal::Null => Some(Constant::Null),
        Literal::Numeric(text) if text.contains(['.', 'e', 'E']) => {
            text.parse().ok().map(Constant::Real)
        }
        Literal::Numeric(text) => text.parse().ok().map(Constant::Integer),
        Literal::String(text) => Some(Constant::text(&unquote(text)).into_owned()),
        _ => None,
    }
}

/// Converts an operand of arithmetic. It may be a text, as `strftime` returns.
fn coerced(value: &Value) -> Outcome<Value> {
    if value.class != Class::Text {
        return value.number();
    }
    let number = match value.constant_text().map(number::parse) {
        Some(Some(number)) => Value::of_constant(number)?,
        // The constant is not a number that all versions of SQLite read alike, so `number` refuses
        // it.
        Some(None) => return value.number(),
        // The text of a column is often no integer. A view cannot fall back to SQLite for such a
        // row, so it refuses the conversion.
        None if !value.is_routed && value.collation.is_some() => return value.number(),
        // This function fails at run time unless the text is an integer.
        None => Value::new(Class::Integer, sql!("{}({})", number::INTEGER, value.sql)),
    };
    Ok(Value {
        is_routed: value.is_routed,
        ..number
    })
}

/// Translates `+`, `-`, `*`, `/` or `%`. Integers divide without a fraction, and a division by zero
/// is NULL.
fn arithmetic(left: &Value, sign: &'static str, right: &Value) -> Outcome<Value> {
    let is_routed = right.is_routed;
    let left = coerced(left)?;
    let right = coerced(right)?;
    // SQLite's result is a real if either operand is.
    let class = if [left.class, right.class].contains(&Class::Real) {
        Class::Real
    } else {
        left.class.union(right.class)?
    };
    let x = left.as_class(class);
    let y = right.as_class(class);
    let are_integers = || sql!("({} AND {})", left.is_integer(), right.is_integer());

    let sql = match (sign, class) {
        ("%", _) => sql!("({} % nullif({}, 0))", left.integer()?, right.integer()?),
        ("/", Class::Numeric) => {
            let refusal = format!("it divides {}: cast an operand to REAL", class.describe());
            let is_unknown =
                |value: &Value| value.class == Class::Numeric && value.storage == Storage::Unknown;
            if !is_routed && (is_unknown(&left) || is_unknown(&right)) {
                return Err(Untranslatable(refusal));
            }
            // Each row's storage classes decide between integer and real division.
            let real = sql!("{x} / nullif({y}, 0)");
            let flag = are_integers();
            // Where the storage classes are unknown, the query fails unless the result is NULL
            // anyway.
            let unknown = guard::unless(&sql!("{real} IS NOT NULL"), &refusal, &"NULL".into());
            sql!(
                "CASE {flag} WHEN false THEN {real} WHEN true THEN trunc({real}) ELSE {unknown} END"
            )
        }
        ("/", Class::Integer) => sql!("({x} // nullif({y}, 0))"),
        ("/", _) => sql!("({x} / nullif({y}, 0))"),
        _ => sql!("({x} {sign} {y})"),
    };

    // SQLite has NULL in place of NaN, and its integers stay exact beyond a double's range. A
    // routed query fails in those cases.
    let sql = match class {
        Class::Real if is_routed => guard::finite(&sql),
        Class::Numeric if is_routed => guard::exact_in_double(&sql),
        _ => sql,
    };
    Ok(Value::new(class, sql).with_flag(are_integers))
}

/// Translates a CAST to one of the common type names, and refuses the others.
fn cast(value: &Value, type_name: &str) -> Outcome<Value> {
    let (class, sql) = match type_name.to_ascii_uppercase().as_str() {
        "INT" | "INTEGER" | "BIGINT" if value.class.is_text() && value.is_routed => (
            Class::Integer,
            sql!("{}({})", number::LEADING_INTEGER, value.text()?),
        ),
        // A view must work without the extension. The pattern keeps the sign and the leading
        // digits, and inserts a 0 so that a text without digits becomes zero.
        "INT" | "INTEGER" | "BIGINT" if value.class.is_text() => (
            Class::Integer,
            sql!(
                r"CAST(regexp_replace({}, '(?s)^[\s\v]*([+-]?)(\d*).*', '\10\2') AS BIGINT)",
                value.text()?
            ),
        ),
        // SQLite truncates a real, whereas DuckDB's cast would round it.
        "INT" | "INTEGER" | "BIGINT" => (
            Class::Integer,
            sql!("CAST(trunc({}) AS BIGINT)", value.number()?.sql),
        ),
        "REAL" | "FLOAT" | "DOUBLE" => (Class::Real, coerced(value)?.real()?),
        // Django wraps each decimal expression in this cast, which leaves a number as it is.
        "NUMERIC" if !value.has_collate_clause => {
            let mut number = coerced(value)?;
            // A text such as '2.0' becomes an integer.
            if value.class == Class::Text
                && let Some(whole) = number.whole_constant()
            {
                number = Value::of_constant(Constant::Integer(whole))?;
            }
            return Ok(Value {
                affinity: Some(Affinity::Numeric),
                constant: None,
                ..number
            });
        }
        "TEXT" | "VARCHAR" => (Class::Text, value.text()?),
        _ => {
            return Err(Untranslatable(format!(
                "it has no exact translation of a cast to {type_name}"
            )));
        }
    };
    // A CAST has the affinity of its type, which later comparisons apply.
    let affinity = Some(match class {
        Class::Integer => Affinity::Integer,
        Class::Real => Affinity::Real,
        _ => Affinity::Text,
    });
    Ok(Value {
        class,
        sql,
        affinity,
        constant: None,
        ..value.clone().without_flag()
    })
}
