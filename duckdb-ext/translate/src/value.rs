//! Translated expressions, and the conversions between them (<https://sqlite.org/datatype3.html>).
//!
//! A view avoids the extension's functions, so that other readers can run it. A
//! [`RoutedQuery`](crate::RoutedQuery) may use them, and the checks of [`guard`].

use maniac_model::schema::{ColumnType, TimeFormat};
use maniac_model::source::Value as Constant;
use maniac_model::sql::{Joined, Sql, literal, sql};
use maniac_sqlite_format::{Affinity, Collation};

use crate::error::{Outcome, Untranslatable};
use crate::guard;
use crate::runtime::{self, json};

const UPPER: &str = "'ABCDEFGHIJKLMNOPQRSTUVWXYZ'";
const LOWER: &str = "'abcdefghijklmnopqrstuvwxyz'";

/// What is known about an expression's storage class in SQLite.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Class {
    Null,
    /// 0 or 1 in SQLite, and a BOOLEAN in DuckDB.
    Boolean,
    Integer,
    Real,
    /// An integer in some rows, and a real in others.
    Numeric,
    Text,
    /// A text in SQLite, and a DATE or a TIMESTAMP in DuckDB.
    Time(TimeFormat),
    /// A TIMESTAMP whose text in SQLite has an unknown number of digits in its fraction.
    Instant,
    /// A number or a text from a JSON document, which DuckDB holds as a tagged text.
    Json,
    /// A type whose values can only be compared with each other, such as a UUID. A timestamp of
    /// unknown format cannot be compared, because SQLite compares its text.
    Ordered(ColumnType),
    /// The mirror has not kept the storage class, as in a column without a type.
    Unknown,
    /// The mirror does not have the column.
    Missing,
    /// SQLite's values cannot be recovered from the mirror's column.
    Inexact,
    /// The mirror has NULL in place of rejected values, so a view can only select the column.
    Incomplete,
}

impl Class {
    pub(crate) fn is_integer(self) -> bool {
        matches!(self, Class::Null | Class::Boolean | Class::Integer)
    }

    pub(crate) fn is_number(self) -> bool {
        self.is_integer() || matches!(self, Class::Real | Class::Numeric)
    }

    pub(crate) fn is_text(self) -> bool {
        matches!(self, Class::Text | Class::Time(_))
    }

    /// Returns the class that holds the values of both.
    pub(crate) fn union(self, other: Class) -> Outcome<Class> {
        match (self, other) {
            (Class::Null, class) | (class, Class::Null) => Ok(class),
            _ if self == other => Ok(self),
            // The conversion fails at run time if the value has the other class.
            (Class::Json, class) | (class, Class::Json) if class.is_number() => Ok(Class::Numeric),
            (Class::Json, class) | (class, Class::Json) if class.is_text() => Ok(Class::Text),
            _ if self.is_integer() && other.is_integer() => Ok(Class::Integer),
            _ if self.is_number() && other.is_number() => Ok(Class::Numeric),
            _ if self.is_text() && other.is_text() => Ok(Class::Text),
            _ => Err(Untranslatable(format!(
                "it combines {} with {}",
                self.describe(),
                other.describe()
            ))),
        }
    }

    pub(crate) fn describe(self) -> String {
        match self {
            Class::Null => "NULL".into(),
            Class::Boolean | Class::Integer => "an integer".into(),
            Class::Real => "a real".into(),
            Class::Numeric => "a number that may be an integer or a real".into(),
            Class::Text | Class::Time(_) => "a text".into(),
            Class::Instant | Class::Ordered(ColumnType::Timestamp) => {
                "a time whose column mixes formats".into()
            }
            Class::Json => "a value from JSON".into(),
            Class::Ordered(column_type) => format!("a {column_type}"),
            Class::Unknown | Class::Missing | Class::Inexact => "a value of no fixed type".into(),
            Class::Incomplete => "a column with rejected values".into(),
        }
    }
}

/// Distinguishes the integers from the reals in a value of the class `Numeric`.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Storage {
    /// A whole number may be either.
    Unknown,
    /// Every whole number is an integer.
    ByValue,
    /// The value's *flag*: a second expression that is true in the rows in which the value is an
    /// integer, and NULL where that is unknown.
    Flag(Sql),
}

/// A translated expression, in DuckDB's SQL. Its text needs no further parentheses.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Value {
    pub sql: Sql,
    pub class: Class,
    /// `None` unless the expression is a column or has a COLLATE clause.
    pub collation: Option<Collation>,
    pub has_collate_clause: bool,
    /// The value of a literal or a parameter.
    pub constant: Option<Constant>,
    /// True in a routed query, in which a `Numeric` is a DOUBLE and the extension is loaded.
    pub is_routed: bool,
    pub affinity: Option<Affinity>,
    pub storage: Storage,
}

impl Value {
    pub(crate) fn new(class: Class, sql: impl Into<Sql>) -> Value {
        Value {
            sql: sql.into(),
            class,
            collation: None,
            has_collate_clause: false,
            constant: None,
            is_routed: false,
            affinity: None,
            storage: Storage::Unknown,
        }
    }

    /// Translates a literal or a parameter. The casts give it SQLite's 64-bit types.
    pub(crate) fn of_constant(constant: Constant) -> Outcome<Value> {
        let (class, sql) = match &constant {
            Constant::Null => (Class::Null, "NULL".into()),
            Constant::Integer(number) => (Class::Integer, sql!("CAST({number} AS BIGINT)")),
            Constant::Real(number) => (Class::Real, sql!("CAST('{number:?}' AS DOUBLE)")),
            Constant::Text(_) => {
                let text = constant
                    .as_str()
                    .filter(|text| !text.contains('\0'))
                    .ok_or("it has a text with NUL or invalid UTF-8")?;
                (Class::Text, sql!("CAST({} AS VARCHAR)", literal(text)))
            }
            Constant::Blob(bytes) => {
                let digits: Sql = bytes.iter().map(|byte| sql!("{:02x}", byte)).collect();
                (Class::Ordered(ColumnType::Blob), sql!("unhex('{digits}')"))
            }
        };
        Ok(Value {
            constant: Some(constant),
            ..Value::new(class, sql)
        })
    }

    pub(crate) fn constant_text(&self) -> Option<&str> {
        self.constant.as_ref()?.as_str()
    }

    /// Returns a constant that is a whole number. JavaScript binds such numbers as reals.
    pub(crate) fn whole_constant(&self) -> Option<i64> {
        match *self.constant.as_ref()? {
            // Below this bound, a double holds every integer exactly.
            Constant::Real(number) if number.trunc() == number && number.abs() < 1e15 => {
                Some(number as i64)
            }
            ref other => other.as_integer(),
        }
    }

    /// Returns a value of the class `Json` without the check that only its comparison needs.
    fn tagged(&self) -> Sql {
        let unchecked = self.sql.strip_prefix(json::KEY).unwrap_or(&self.sql);
        Sql::unchecked(unchecked.to_string())
    }

    /// Returns an expression that is an integer in the same rows as this one.
    pub(crate) fn derived(&self, class: Class, sql: Sql) -> Value {
        Value {
            is_routed: self.is_routed,
            storage: self.storage.clone(),
            ..Value::new(class, sql)
        }
    }

    /// Describes the value as read from another row or query, where its flag does not apply.
    pub(crate) fn without_flag(self) -> Value {
        let storage = match self.storage {
            Storage::ByValue => Storage::ByValue,
            Storage::Unknown | Storage::Flag(_) => Storage::Unknown,
        };
        Value { storage, ..self }
    }

    /// Accounts for the affinity that SQLite applies if it stores a subquery's column, which turns
    /// whole reals into integers.
    pub(crate) fn allow_materialization(&mut self) {
        let may_have_whole_reals = matches!(
            (self.class, &self.storage),
            (Class::Real, _) | (Class::Numeric, Storage::Flag(_))
        );
        if self.affinity == Some(Affinity::Numeric) && may_have_whole_reals {
            self.class = Class::Numeric;
            self.storage = Storage::Unknown;
        }
    }

    /// Sets the expression that is true for integers, if the value needs one.
    pub(crate) fn with_flag(self, flag: impl FnOnce() -> Sql) -> Value {
        if self.class == Class::Numeric {
            Value {
                storage: Storage::Flag(flag()),
                ..self
            }
        } else {
            self
        }
    }

    /// Returns an expression that is true if a number is an integer, and NULL if that is unknown.
    pub(crate) fn is_integer(&self) -> Sql {
        // The tag of an integer ends in `i`, and that of a real in `r`.
        if self.class == Class::Json {
            return sql!("suffix({}, 'i')", self.tagged());
        }
        if self.class != Class::Numeric {
            return sql!("{}", self.class.is_integer());
        }
        let sql = &self.sql;
        match &self.storage {
            // A fraction proves a real, but a whole number stays unknown.
            Storage::Unknown => sql!("nullif(trunc({sql}) = {sql}, true)"),
            Storage::ByValue => sql!("(trunc({sql}) = {sql})"),
            Storage::Flag(flag) => flag.clone(),
        }
    }

    /// Returns the length of the value's SQL in bytes.
    pub(crate) fn size(&self) -> usize {
        match &self.storage {
            Storage::Flag(flag) => self.sql.len() + flag.len(),
            Storage::Unknown | Storage::ByValue => self.sql.len(),
        }
    }

    pub(crate) fn has_numeric_affinity(&self) -> bool {
        matches!(
            self.affinity,
            Some(Affinity::Integer | Affinity::Real | Affinity::Numeric)
        )
    }

    /// Converts the value to a class that `Class::union` has returned for it.
    pub(crate) fn as_class(&self, class: Class) -> Sql {
        let cast = |to: &'static str| sql!("CAST({} AS {to})", self.sql);
        match (self.class, class) {
            (Class::Json, Class::Real | Class::Numeric) => {
                sql!("{}({})", json::NUMBER, self.tagged())
            }
            (Class::Json, Class::Text) => sql!("{}({})", json::TEXT, self.tagged()),
            // In a routed query, this is a DOUBLE already.
            (Class::Numeric, _) if self.is_routed => self.sql.clone(),
            // A large integer would be rounded by the conversion, so it fails the query.
            (Class::Integer, Class::Numeric) if self.is_routed => {
                guard::exact_in_double(&cast("DOUBLE"))
            }
            (from, Class::Real | Class::Numeric) if from != Class::Real => cast("DOUBLE"),
            (Class::Time(format), Class::Text) => format.format(&self.sql),
            (from, Class::Integer) if from != class => cast("BIGINT"),
            (from, Class::Text) if from != class => cast("VARCHAR"),
            _ => self.sql.clone(),
        }
    }

    /// Returns the value as a BIGINT or a DOUBLE.
    pub(crate) fn number(&self) -> Outcome<Value> {
        if self.class == Class::Json {
            return Ok(self
                .derived(Class::Numeric, self.as_class(Class::Numeric))
                .with_flag(|| self.is_integer()));
        }
        let class = if self.class.is_integer() {
            Class::Integer
        } else {
            self.class
        };
        self.require(class.is_number(), "a number")?;
        Ok(self.derived(class, self.as_class(class)))
    }

    /// Returns the value as a BIGINT, and refuses any class that is not an integer.
    pub(crate) fn integer(&self) -> Outcome<Sql> {
        self.require(self.class.is_integer(), "an integer")?;
        Ok(self.as_class(Class::Integer))
    }

    pub(crate) fn real(&self) -> Outcome<Sql> {
        // Refuse anything but a number.
        self.number()?;
        Ok(self.as_class(Class::Real))
    }

    /// Returns the value as a VARCHAR. Of the numbers, only an integer is accepted.
    pub(crate) fn text(&self) -> Outcome<Sql> {
        if self.class.is_text() || self.class == Class::Json {
            return Ok(self.as_class(Class::Text));
        }
        self.require(self.class.is_integer(), "a text")?;
        Ok(self.number()?.as_class(Class::Text))
    }

    /// Returns the value as a BOOLEAN. As in SQLite, any number but zero is true.
    pub(crate) fn condition(&self) -> Outcome<Sql> {
        match self.class {
            Class::Boolean => Ok(self.sql.clone()),
            _ => Ok(sql!("({} <> 0)", self.number()?.sql)),
        }
    }

    /// Returns an expression that sorts and groups as the value does in SQLite.
    pub(crate) fn sort_key(&self) -> Outcome<Sql> {
        self.collated(self.class, self.collation.as_ref())
    }

    /// Converts the value to `class` for a comparison under `collation`.
    pub(crate) fn collated(&self, class: Class, collation: Option<&Collation>) -> Outcome<Sql> {
        let is_comparable = match class {
            Class::Unknown | Class::Missing | Class::Inexact | Class::Incomplete => false,
            // SQLite compares the text of such a time, whose format is unknown.
            Class::Instant | Class::Ordered(ColumnType::Timestamp) => false,
            // Tagged texts sort correctly only byte by byte.
            Class::Json => matches!(collation, None | Some(Collation::Unset | Collation::Binary)),
            _ => true,
        };
        if !is_comparable {
            return Err(Untranslatable(format!("it compares {}", class.describe())));
        }

        let sql = self.as_class(class);
        match (class, collation) {
            (Class::Text, Some(Collation::NoCase)) => Ok(ascii_lower(&sql, self.is_routed)),
            (Class::Text, Some(Collation::Rtrim)) => Ok(sql!("rtrim({sql}, ' ')")),
            (Class::Text | Class::Time(_), Some(Collation::Other(name))) => Err(Untranslatable(
                format!("it uses the application's collation {name}"),
            )),
            _ => Ok(sql),
        }
    }

    /// Converts a constant as SQLite does before it compares it with `other`.
    pub(crate) fn with_affinity_of(&self, other: &Value) -> Outcome<Value> {
        let converted = match &self.constant {
            Some(number @ Constant::Integer(_)) if other.affinity == Some(Affinity::Text) => {
                Affinity::Text.apply(number.clone())
            }
            Some(text @ Constant::Text(digits)) if other.has_numeric_affinity() => {
                // Older versions of SQLite round other reals incorrectly when they parse them, so
                // only integers and short decimals are converted.
                // A short decimal has at most 15 characters, and four digits after its point. A
                // 64-bit integer has at most 19 digits.
                let is_short = |point| digits.len() <= usize::min(15, point + 5);
                let is_plain = !digits.iter().any(u8::is_ascii_alphabetic)
                    && digits.len() <= 19
                    && digits
                        .iter()
                        .position(|digit| *digit == b'.')
                        .is_none_or(is_short);
                let number = Affinity::Numeric.apply(text.clone());
                // A text that is not a number stays unchanged, which is safe too.
                self.require(is_plain || number == *text, "a number")?;
                number
            }
            _ => return Ok(self.clone()),
        };
        let Value {
            sql,
            class,
            constant,
            ..
        } = Value::of_constant(converted)?;
        Ok(Value {
            sql,
            class,
            constant,
            ..self.clone()
        })
    }

    /// Returns the two operands of a comparison.
    fn operands(&self, right: &Value) -> Outcome<(Sql, Sql)> {
        let class = self.class.union(right.class)?;
        let collation = self.collation_with(right);
        Ok((
            self.collated(class, collation)?,
            right.collated(class, collation)?,
        ))
    }

    /// Returns the collation of a comparison. A COLLATE clause beats a column's collation, and
    /// otherwise the left operand decides.
    fn collation_with<'v>(&'v self, right: &'v Value) -> Option<&'v Collation> {
        let [first, second] = if right.has_collate_clause && !self.has_collate_clause {
            [right, self]
        } else {
            [self, right]
        };
        first.collation.as_ref().or(second.collation.as_ref())
    }

    /// Returns the two operands of a test for equality.
    pub(crate) fn compared_with(&self, right: &Value) -> Outcome<(Sql, Sql)> {
        self.with_affinity_of(right)?
            .operands(&right.with_affinity_of(self)?)
    }

    /// Returns a comparison with one of DuckDB's operators.
    pub(crate) fn compare(&self, sign: &'static str, right: &Value) -> Outcome<Sql> {
        let left = self.with_affinity_of(right)?;
        let right = right.with_affinity_of(self)?;
        // SQLite applies the other operand's numeric affinity to a text, which then sorts as a
        // number if it looks like one.
        let may_become_number = |text: &Value, other: &Value| {
            (text.class == Class::Text || (text.class == Class::Json && !other.class.is_number()))
                && text.constant.is_none()
                && !text.has_numeric_affinity()
                && other.has_numeric_affinity()
        };
        if matches!(sign, "<" | "<=" | ">" | ">=")
            && (may_become_number(&left, &right) || may_become_number(&right, &left))
        {
            return Err("it compares a text with a column of numeric affinity".into());
        }
        if let Some(range) = left.time_range(sign, &right) {
            return Ok(range);
        }
        let (left, right) = if matches!(sign, "<" | ">") {
            left.operands(&right)?
        } else {
            left.compared_with(&right)?
        };
        Ok(sql!("{left} {sign} {right}"))
    }

    /// Compares a time with a constant text without formatting it, so that DuckDB can skip rows.
    /// Returns `None` if the operands or the operator do not allow that.
    fn time_range(&self, sign: &'static str, right: &Value) -> Option<Sql> {
        let format = match (self.class, self.collation_with(right)) {
            (Class::Time(format), None | Some(Collation::Binary)) => format,
            (Class::Instant, None | Some(Collation::Binary)) => TimeFormat::MICROSECONDS,
            _ => return None,
        };
        let time = &self.sql;
        let constant = right.constant_text()?;
        // The texts sort as their times do, so a comparison selects a range of times.
        let start = || format.earliest(|text| text >= constant);
        let end = || format.earliest(|text| text > constant);
        let range = match sign {
            "<" | ">=" => sql!("{time} {sign} {}", start()),
            "<=" => sql!("{time} < {}", end()),
            ">" => sql!("{time} >= {}", end()),
            "=" => sql!("({time} >= {} AND {time} < {})", start(), end()),
            _ => return None,
        };

        // The fraction of an `Instant` has an unknown number of digits in SQLite. That matters only
        // if the comparison depends on the text after the seconds.
        let includes_equal_text = !matches!(sign, "<" | ">=");
        let reaches_fraction =
            constant.len() + usize::from(includes_equal_text) > "YYYY-MM-DD HH:MM:SS".len();
        if self.class != Class::Instant || !reaches_fraction {
            return Some(range);
        }
        // A view cannot fall back to SQLite, so it must not rely on the check below.
        if !self.is_routed {
            return None;
        }
        // Only the first time that reaches the constant can have spellings on both sides of it, so
        // the query fails on that one.
        Some(guard::unless(
            &sql!("{time} = {}", start()),
            "a comparison depends on the format of a time",
            &range,
        ))
    }

    /// Refuses the use of the value as `expected`, such as "a number", unless `holds`.
    fn require(&self, holds: bool, expected: &str) -> Outcome<()> {
        if holds {
            return Ok(());
        }
        let actual = self.class.describe();
        Err(Untranslatable(format!("it uses {actual} as {expected}")))
    }
}

/// Returns the class that holds all the values.
pub(crate) fn common_class<'v>(values: impl IntoIterator<Item = &'v Value>) -> Outcome<Class> {
    values
        .into_iter()
        .try_fold(Class::Null, |class, value| class.union(value.class))
}

/// Converts ASCII letters to lower case, as SQLite does. A view must also work without the
/// extension, so it uses plain SQL.
pub(crate) fn ascii_lower(sql: &Sql, is_routed: bool) -> Sql {
    if is_routed {
        sql!("{}({sql})", runtime::LOWER)
    } else {
        fold_case(sql, "lower", UPPER, LOWER)
    }
}

pub(crate) fn ascii_upper(sql: &Sql, is_routed: bool) -> Sql {
    if is_routed {
        sql!("{}({sql})", runtime::UPPER)
    } else {
        fold_case(sql, "upper", LOWER, UPPER)
    }
}

/// DuckDB's own function is much faster than `translate`, so it is used for pure ASCII text.
fn fold_case(sql: &Sql, function: &'static str, from: &'static str, to: &'static str) -> Sql {
    // A text is ASCII if it has as many bytes as characters.
    sql!(
        "CASE WHEN strlen({sql}) = length({sql}) THEN {function}({sql}) ELSE translate({sql}, {from}, {to}) END"
    )
}

/// Returns the first result whose condition is true, or else the one without a condition.
pub(crate) fn choice(conditions: &[Sql], results: &[Value]) -> Outcome<Value> {
    let class = common_class(results)?;
    let case = |translate: &dyn Fn(&Value) -> Sql| {
        let branches =
            results
                .iter()
                .enumerate()
                .map(|(index, result)| match conditions.get(index) {
                    Some(condition) => sql!("WHEN {condition} THEN {}", translate(result)),
                    None => sql!("ELSE {}", translate(result)),
                });
        sql!("CASE {} END", branches.joined(" "))
    };
    let value = Value::new(class, case(&|result| result.as_class(class)));
    // The flag chooses among the flags of the results by the same conditions.
    Ok(value.with_flag(|| case(&Value::is_integer)))
}

/// Translates each item, and joins the results with commas.
pub(crate) fn list<T>(
    items: impl IntoIterator<Item = T>,
    translate: impl FnMut(T) -> Outcome<Sql>,
) -> Outcome<Sql> {
    let items: Vec<Sql> = items.into_iter().map(translate).collect::<Outcome<_>>()?;
    Ok(items.iter().joined(", "))
}
