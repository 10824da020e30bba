//! Policies for [type mismatches](crate::schema).

use std::fmt;
use std::str::FromStr;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::convert::fit;
use super::decimal::Decimal;
use super::{ColumnType, MirrorColumn, MirrorTable};
use crate::source::BorrowedValue as Value;

/// The names of other types than numbers, which may occur in a declaration that has `INT`.
const NO_NUMBERS: [&str; 5] = ["TEXT", "CHAR", "CLOB", "BLOB", "INTERVAL"];

/// The policy for a value that its mirror column cannot hold.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum OnMismatch {
    /// The column is widened, unless its numbers would become texts. Then its table stops, and so
    /// it does if an expression fails. An empty text among numbers or times is rejected.
    #[default]
    Stop,
    /// The column is widened, also to a text. An empty text among numbers or times is rejected.
    Widen,
    /// The mirror stops before the transaction.
    Error,
    /// A declared DECIMAL is rounded to its scale. Other columns are widened, and so are key
    /// columns, because rounding could merge two keys.
    Round,
    /// The column gets NULL, and the value goes to the rejects table. Key columns are widened,
    /// because a row with a NULL key could not be found.
    Null,
}

impl OnMismatch {
    /// Returns the policy for one column. No value violates a type that was only inferred.
    pub fn of(self, column: &MirrorColumn) -> OnMismatch {
        if column.is_inferred() {
            OnMismatch::Widen
        } else {
            self
        }
    }

    /// Returns true if a mismatching value in the column with this index goes to the rejects table.
    pub fn rejects(self, table: &MirrorTable, index: usize, value: &Value<'_>) -> bool {
        let column = &table.columns[index];
        let is_rejected = match self.of(column) {
            OnMismatch::Null => true,
            OnMismatch::Error => false,
            // `sqlite3` imports an empty cell as an empty text, which must not make a column a text.
            OnMismatch::Stop | OnMismatch::Widen | OnMismatch::Round => {
                let first = column.first_type();
                let is_time = first.is_temporal() || first == ColumnType::Time;
                is_empty_text(value) && (first.is_number() || is_time)
            }
        };
        is_rejected && !table.in_key(index)
    }

    /// Returns true if the column's table must stop before a number in it becomes a text.
    pub fn keeps_numbers(self, column: &MirrorColumn) -> bool {
        // SQLite gives a declaration such as INTEGER_OR_TEXT an integer's affinity, but it allows texts.
        let declared = column.declared.to_ascii_uppercase();
        let allows_texts = NO_NUMBERS.iter().any(|name| declared.contains(name));
        self == OnMismatch::Stop && column.first_type().is_number() && !allows_texts
    }

    /// Returns the scale to which the column's values are rounded, if they are.
    pub fn rounds(self, column: &MirrorColumn, in_key: bool) -> Option<u32> {
        let declared = ColumnType::of_declared(&column.declared);
        // Only a column that was declared as a DECIMAL is rounded, and not one that was widened to
        // it.
        match (declared, column.column_type) {
            (ColumnType::Decimal { .. }, ColumnType::Decimal { scale, .. })
                if self == OnMismatch::Round && !in_key =>
            {
                Some(scale.into())
            }
            _ => None,
        }
    }

    /// Returns the rounded value, if the policy rounds this column and the result fits.
    pub fn rounded(
        self,
        column: &MirrorColumn,
        in_key: bool,
        value: &Value<'_>,
    ) -> Option<crate::source::Value> {
        let scale = self.rounds(column, in_key)?;
        let rounded = Value::Real(Decimal::of(value)?.rounded(scale).to_real());
        // `fit` returns `None` if the rounded number still has too many digits for the column.
        fit(&rounded, column.column_type)?;
        Some(rounded)
    }
}

impl fmt::Display for OnMismatch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            OnMismatch::Stop => "stop",
            OnMismatch::Widen => "widen",
            OnMismatch::Error => "error",
            OnMismatch::Round => "round",
            OnMismatch::Null => "null",
        })
    }
}

/// Reads what `Display` wrote.
impl FromStr for OnMismatch {
    type Err = ();

    fn from_str(text: &str) -> Result<Self, ()> {
        [
            OnMismatch::Stop,
            OnMismatch::Widen,
            OnMismatch::Error,
            OnMismatch::Round,
            OnMismatch::Null,
        ]
        .into_iter()
        .find(|policy| policy.to_string() == text)
        .ok_or(())
    }
}

pub(super) fn is_empty_text(value: &Value<'_>) -> bool {
    matches!(value, Value::Text(text) if text.is_empty())
}

/// The storage class of a value, as SQLite's `typeof` names it.
pub fn class(value: &Value<'_>) -> &'static str {
    match value {
        Value::Null => "null",
        Value::Integer(_) => "integer",
        Value::Real(_) => "real",
        Value::Text(_) => "text",
        Value::Blob(_) => "blob",
    }
}

/// Returns the reason that the rejects table records for a value.
pub fn reason(value: &Value<'_>, column: ColumnType) -> String {
    format!("a {column} cannot hold this {}", class(value))
}
