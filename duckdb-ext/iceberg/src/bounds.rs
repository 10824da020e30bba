//! Combines the statistics of row groups, and serializes them as a file's bounds (Iceberg
//! specification, appendix D).

use crate::schema::Type;

/// Bounds of strings are truncated to this many characters.
const MAX_CHARACTERS: usize = 64;

/// A column's minimum or maximum, by which readers skip files. Values of one column always have the
/// same variant.
#[derive(Clone, Debug, PartialEq, PartialOrd)]
pub(crate) enum Bound {
    /// A boolean, an integer, an unscaled decimal, or days or microseconds since the epoch.
    Integer(i128),
    Float(f64),
    Text(String),
}

impl Bound {
    /// Parses a statistic. Returns `None` if the type has no published bounds or the text is not
    /// reliable.
    pub(crate) fn parse(kind: &Type, text: &str) -> Option<Bound> {
        match kind {
            Type::Boolean => text
                .parse::<bool>()
                .ok()
                .map(|value| Bound::Integer(value.into())),
            Type::Int | Type::Long | Type::Date | Type::Timestamp | Type::Timestamptz => {
                text.parse().ok().map(Bound::Integer)
            }
            // DuckDB prints a decimal with all digits of its scale, so removing the point gives the
            // unscaled value.
            Type::Decimal(..) => text.replace('.', "").parse().ok().map(Bound::Integer),
            Type::Float => text
                .parse::<f32>()
                .ok()
                .filter(|value| !value.is_nan())
                .map(f64::from)
                .map(Bound::Float),
            Type::Double => text
                .parse::<f64>()
                .ok()
                .filter(|value| !value.is_nan())
                .map(Bound::Float),
            // DuckDB prints a statistic that is not valid UTF-8 with escapes, which makes it
            // unusable as a bound.
            Type::String => (!text.contains("\\x")).then(|| Bound::Text(text.to_string())),
            _ => None,
        }
    }

    /// Serializes a minimum. Iceberg orders -0 before +0, and Parquet's statistics need not.
    pub(crate) fn lower(&self, kind: &Type) -> Vec<u8> {
        match self {
            Bound::Float(value) if *value == 0.0 => Bound::Float(-0.0).bytes(kind),
            // A prefix of a string is still a lower bound.
            Bound::Text(text) => text
                .chars()
                .take(MAX_CHARACTERS)
                .collect::<String>()
                .into_bytes(),
            exact => exact.bytes(kind),
        }
    }

    /// Serializes a maximum. Returns `None` for a string that has no short successor.
    pub(crate) fn upper(&self, kind: &Type) -> Option<Vec<u8>> {
        match self {
            Bound::Float(value) if *value == 0.0 => Some(Bound::Float(0.0).bytes(kind)),
            Bound::Text(text) if text.chars().count() > MAX_CHARACTERS => {
                // Increment the last character of the prefix that has a successor.
                let mut prefix: String = text.chars().take(MAX_CHARACTERS).collect();
                loop {
                    if let Some(next) = (prefix.pop()?..=char::MAX).nth(1) {
                        prefix.push(next);
                        return Some(prefix.into_bytes());
                    }
                }
            }
            exact => Some(exact.bytes(kind)),
        }
    }

    /// Serializes a value exactly. Numbers other than decimals are little-endian, in the type's
    /// width.
    fn bytes(&self, kind: &Type) -> Vec<u8> {
        match (self, kind) {
            (Bound::Integer(value), Type::Boolean) => value.to_le_bytes()[..1].to_vec(),
            (Bound::Integer(value), Type::Int | Type::Date) => value.to_le_bytes()[..4].to_vec(),
            (Bound::Integer(value), Type::Decimal(..)) => {
                // Big-endian two's complement in the fewest bytes that keep one sign bit.
                let sign_bits = if *value < 0 {
                    value.leading_ones()
                } else {
                    value.leading_zeros()
                };
                value.to_be_bytes()[(sign_bits as usize - 1) / 8..].to_vec()
            }
            (Bound::Integer(value), _) => value.to_le_bytes()[..8].to_vec(),
            (Bound::Float(value), Type::Float) => (*value as f32).to_le_bytes().to_vec(),
            (Bound::Float(value), _) => value.to_le_bytes().to_vec(),
            (Bound::Text(text), _) => text.clone().into_bytes(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn decimals_take_the_fewest_bytes() {
        let kind = Type::Decimal(9, 2);
        let cases: [(&str, &[u8]); 5] = [
            ("0.00", &[0]),
            ("1.27", &[127]),
            ("1.28", &[0, 128]),
            ("-1.28", &[128]),
            ("-1.29", &[255, 127]),
        ];
        for (text, bytes) in cases {
            assert_eq!(
                Bound::parse(&kind, text).unwrap().lower(&kind),
                bytes,
                "{text}"
            );
        }
    }

    #[test]
    fn zero_covers_both_signs() {
        let zero = |text| Bound::parse(&Type::Double, text).unwrap();
        assert_eq!(zero("0.0").lower(&Type::Double), (-0.0f64).to_le_bytes());
        assert_eq!(
            zero("-0.0").upper(&Type::Double).unwrap(),
            0.0f64.to_le_bytes()
        );
    }

    #[test]
    fn truncated_strings_still_enclose_the_value() {
        for last in ['a', '\u{d7ff}', char::MAX] {
            let text = format!("é{}", last.to_string().repeat(100));
            let bound = Bound::Text(text.clone());

            let lower = bound.lower(&Type::String);
            let upper = bound.upper(&Type::String).unwrap();

            assert!(lower.as_slice() < text.as_bytes());
            assert!(text.as_bytes() < upper.as_slice());
        }

        // No truncated string is greater than one that has only the greatest character.
        assert_eq!(
            Bound::Text(char::MAX.to_string().repeat(100)).upper(&Type::String),
            None
        );
    }
}
