//! The sort order of WITHOUT ROWID tables and primary key indexes.
//!
//! Application-defined collations are treated as BINARY. A diff of two snapshots is still correct
//! then, only slower, because rows that its merge misses are paired by key afterwards.

use std::cmp::Ordering;

use maniac_base::Value;

use crate::{Collation, Encoding, RecordFields, Table, utf16_to_utf8};

/// Compares records whose leading fields are a table's declared key.
#[derive(Clone, Debug)]
pub struct KeyOrder {
    parts: Vec<PartOrder>,
    encoding: Encoding,
}

/// The order of one column of a key.
#[derive(Clone, Debug)]
struct PartOrder {
    collation: Collation,
    descending: bool,
}

impl KeyOrder {
    /// Returns the order of a table's key. DESC is ignored unless `descends` is true.
    pub fn new(table: &Table, encoding: Encoding, descends: bool) -> KeyOrder {
        let parts = table.key.iter().map(|part| PartOrder {
            collation: part.collation.clone(),
            descending: part.descending && descends,
        });
        KeyOrder {
            parts: parts.collect(),
            encoding,
        }
    }

    /// Compares two records that have been parsed into their fields.
    pub fn compare(&self, a: (&[u8], &RecordFields), b: (&[u8], &RecordFields)) -> Ordering {
        self.compare_by(|i| (field(a, i), field(b, i)))
    }

    /// Compares a key with a record. Text in the key must be in the database's encoding.
    pub(crate) fn compare_key(
        &self,
        key: &[Value<'_>],
        record: (&[u8], &RecordFields),
    ) -> Ordering {
        self.compare_by(|i| (key.get(i).cloned().unwrap_or_default(), field(record, i)))
    }

    /// Compares key column by key column. `values` returns the two values of a column.
    fn compare_by<'v>(&self, values: impl Fn(usize) -> (Value<'v>, Value<'v>)) -> Ordering {
        for (i, part) in self.parts.iter().enumerate() {
            let (a, b) = values(i);
            let order = compare_values(&a, &b, &part.collation, self.encoding);
            if order != Ordering::Equal {
                return if part.descending {
                    order.reverse()
                } else {
                    order
                };
            }
        }
        Ordering::Equal
    }
}

/// Returns a field with its text in the stored encoding, which is what BINARY compares. Passing
/// UTF-8 suppresses the conversion.
fn field<'p>((payload, fields): (&'p [u8], &RecordFields), i: usize) -> Value<'p> {
    fields
        .get(i, payload)
        .map_or(Value::Null, |(serial, bytes)| {
            serial.value(bytes, Encoding::Utf8, false)
        })
}

/// Returns the position of a value's storage class in SQLite's sort order.
fn rank(value: &Value<'_>) -> u8 {
    match value {
        Value::Null => 0,
        Value::Integer(_) | Value::Real(_) => 1,
        Value::Text(_) => 2,
        Value::Blob(_) => 3,
    }
}

fn compare_values(
    a: &Value<'_>,
    b: &Value<'_>,
    collation: &Collation,
    encoding: Encoding,
) -> Ordering {
    match (a, b) {
        (Value::Integer(a), Value::Integer(b)) => a.cmp(b),
        (Value::Real(a), Value::Real(b)) => a.partial_cmp(b).unwrap_or(Ordering::Equal),
        (Value::Integer(a), Value::Real(b)) => compare_mixed(*a, *b),
        (Value::Real(a), Value::Integer(b)) => compare_mixed(*b, *a).reverse(),
        (Value::Text(a), Value::Text(b)) => compare_text(a, b, collation, encoding),
        (Value::Blob(a), Value::Blob(b)) => a.cmp(b),
        _ => rank(a).cmp(&rank(b)),
    }
}

/// Compares an integer with a real exactly; converting either to the other's type could round.
fn compare_mixed(integer: i64, real: f64) -> Ordering {
    // The bounds are -2^63 and 2^63, beyond which the real exceeds every integer.
    if real < -9_223_372_036_854_775_808.0 {
        return Ordering::Greater;
    }
    if real >= 9_223_372_036_854_775_808.0 {
        return Ordering::Less;
    }
    let whole = real as i64;
    // If the whole parts are equal, the real's fraction decides.
    integer.cmp(&whole).then_with(|| {
        0.0.partial_cmp(&(real - whole as f64))
            .unwrap_or(Ordering::Equal)
    })
}

/// Compares text in the database's encoding. SQLite applies NOCASE and RTRIM to UTF-8.
fn compare_text(a: &[u8], b: &[u8], collation: &Collation, encoding: Encoding) -> Ordering {
    let utf8 = |bytes: &[u8]| match encoding {
        Encoding::Utf8 => bytes.to_vec(),
        other => utf16_to_utf8(bytes, other),
    };
    let trimmed = |bytes: &[u8]| {
        let mut bytes = utf8(bytes);
        while bytes.last() == Some(&b' ') {
            bytes.pop();
        }
        bytes
    };
    match collation {
        Collation::NoCase => utf8(a)
            .to_ascii_lowercase()
            .cmp(&utf8(b).to_ascii_lowercase()),
        Collation::Rtrim => trimmed(a).cmp(&trimmed(b)),
        _ => a.cmp(b),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn storage_classes_come_in_sqlites_order() {
        let values = [
            Value::Null,
            Value::Real(-1e300),
            Value::Integer(i64::MIN),
            Value::Integer(1),
            Value::Real(1.5),
            Value::Integer(2),
            Value::Real(9.3e18),
            Value::text("a"),
            Value::text("b"),
            Value::Blob(vec![0].into()),
        ];
        for (i, a) in values.iter().enumerate() {
            for (j, b) in values.iter().enumerate() {
                let order = compare_values(a, b, &Collation::Binary, Encoding::Utf8);
                assert_eq!(order, i.cmp(&j), "{a:?} {b:?}");
            }
        }
        assert_eq!(compare_mixed(i64::MAX, i64::MAX as f64), Ordering::Less);
    }

    #[test]
    fn collations() {
        let compare = |a, b, collation| compare_text(a, b, &collation, Encoding::Utf8);
        assert_eq!(compare(b"ABC", b"abc", Collation::NoCase), Ordering::Equal);
        assert_eq!(compare(b"abc  ", b"abc", Collation::Rtrim), Ordering::Equal);
        assert_eq!(compare(b"ABC", b"abc", Collation::Binary), Ordering::Less);
    }
}
