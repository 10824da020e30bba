//! Normalizes primary keys, so that keys which are equal in SQLite have equal bytes. Examples are
//! texts that are equal under a collation, and 1 and 1.0 in a column without a type.

use maniac_base::Value;
use maniac_changeset::{Change, Field, TableHeader, push_value};
use maniac_sqlite_format::{Collation, Table};

/// Returns the first integer in the key of a change.
pub(crate) fn integer_key(header: &TableHeader<'_>, change: &Change<'_>) -> Option<i64> {
    change
        .keyed()
        .values()
        .enumerate()
        .filter(|(n, _)| header.is_key(*n))
        .find_map(|(_, id)| id?.as_integer())
}

/// Returns the normalized key of a row. Application-defined collations are treated as BINARY.
/// Without `table`, all collations are.
pub(crate) fn normalized_key(
    header: &TableHeader<'_>,
    row: &[Field<'_>],
    table: Option<&Table>,
) -> Vec<u8> {
    let mut key = Vec::new();
    for (i, field) in row.iter().enumerate().filter(|(i, _)| header.is_key(*i)) {
        let collation = table.map_or(&Collation::Binary, |table| {
            collation_of(table, header.key[i])
        });
        push_value(
            &mut key,
            &normalize(field.value().unwrap_or_default(), collation),
        );
    }
    key
}

/// Returns the collation of the key column at a position, which counts from 1.
fn collation_of(table: &Table, position: u8) -> &Collation {
    let Some(part) = table.key.get(usize::from(position).wrapping_sub(1)) else {
        return &Collation::Binary;
    };
    // If a key names a column twice, values must be equal under both collations, so compare them
    // bytewise.
    let twice = table
        .key
        .iter()
        .filter(|other| other.column == part.column)
        .count()
        > 1;
    if twice {
        &Collation::Binary
    } else {
        &part.collation
    }
}

/// Returns a value that compares bytewise as `value` does under the collation.
pub(crate) fn normalize<'v>(value: Value<'v>, collation: &Collation) -> Value<'v> {
    match (value, collation) {
        (Value::Text(text), Collation::NoCase) => Value::Text(text.to_ascii_lowercase().into()),
        (Value::Text(text), Collation::Rtrim) => {
            let end = text
                .iter()
                .rposition(|&byte| byte != b' ')
                .map_or(0, |last| last + 1);
            Value::Text(text[..end].to_vec().into())
        }
        (Value::Real(number), _) => {
            exact_integer(number).map_or(Value::Real(number), Value::Integer)
        }
        (other, _) => other,
    }
}

/// Returns the integer that equals `number`, if there is one.
fn exact_integer(number: f64) -> Option<i64> {
    // The range excludes 2^63, which `as` would saturate to `i64::MAX`.
    let fits = number.fract() == 0.0
        && (-9_223_372_036_854_775_808.0..9_223_372_036_854_775_808.0).contains(&number);
    fits.then_some(number as i64)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn equal_keys_are_normalized_to_equal_bytes() {
        let text = |text: &'static str| Value::text(text);
        let key = |value: Value<'static>, collation: Collation| {
            format!("{:?}", normalize(value, &collation))
        };
        assert_eq!(
            key(text("Ada ÄÖ"), Collation::NoCase),
            key(text("aDA ÄÖ"), Collation::NoCase)
        );
        assert_ne!(
            key(text("Ä"), Collation::NoCase),
            key(text("ä"), Collation::NoCase)
        );
        assert_eq!(
            key(text("a  "), Collation::Rtrim),
            key(text("a"), Collation::Rtrim)
        );
        assert_ne!(
            key(text("A"), Collation::Rtrim),
            key(text("a"), Collation::Rtrim)
        );
        assert_ne!(
            key(text("A"), Collation::Binary),
            key(text("a"), Collation::Binary)
        );
        assert_eq!(
            key(Value::Real(1.0), Collation::Binary),
            key(Value::Integer(1), Collation::Binary)
        );
        assert_eq!(
            key(Value::Real(-0.0), Collation::Binary),
            key(Value::Integer(0), Collation::Binary)
        );
        assert_ne!(
            key(Value::Real(1.5), Collation::Binary),
            key(Value::Integer(1), Collation::Binary)
        );
        assert_ne!(
            key(Value::Real(9.3e18), Collation::Binary),
            key(Value::Integer(i64::MAX), Collation::Binary)
        );
    }
}
