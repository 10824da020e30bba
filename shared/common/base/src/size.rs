//! Parses and formats the sizes of all options. 1 KB is 1,000 bytes, and 1 KiB is 1,024.

use bytesize::ByteSize;

const UNITS: [(&str, u64); 5] = [
    ("TB", 1_000_000_000_000),
    ("GB", 1_000_000_000),
    ("MB", 1_000_000),
    ("KB", 1000),
    ("B", 1),
];

/// Parses text such as `500 MB` or `1.5GiB` into bytes. Only zero needs no unit.
///
/// # Errors
/// Fails with a message that lists the units if the text is invalid.
pub fn parse(text: &str) -> Result<u64, String> {
    // Replace Unicode spaces, such as a no-break space, with plain ones.
    let compact = text
        .trim()
        .trim_start_matches('+')
        .replace(char::is_whitespace, " ");
    let has_unit = compact == "0" || compact.ends_with(['b', 'B']);
    // The parser saturates on overflow, so accept the maximum only if the text spells it out.
    if has_unit
        && let Ok(ByteSize(bytes)) = compact.parse()
        && (bytes < u64::MAX || compact.starts_with(&u64::MAX.to_string()))
    {
        return Ok(bytes);
    }
    Err(format!(
        "a size must be a number with a unit such as B, KB, MB, GB, TB or GiB; got '{text}'"
    ))
}

/// Formats a size in the largest unit that divides it, such as `1500 MB`.
pub fn format(bytes: u64) -> String {
    let (name, unit) = UNITS
        .into_iter()
        .find(|(_, unit)| bytes >= *unit && bytes.is_multiple_of(*unit))
        .unwrap_or(("B", 1));
    format!("{} {name}", bytes / unit)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_round_trip() {
        for (text, formatted) in [
            ("0", "0 B"),
            (" 1500mb", "1500 MB"),
            ("2000 GB", "2 TB"),
            ("1001 B", "1001 B"),
        ] {
            assert_eq!(parse(text).map(format).as_deref(), Ok(formatted));
        }
        for (text, bytes) in [
            ("+5\u{a0}Kb\n", 5000),
            ("1.5 GB", 1_500_000_000),
            ("10GiB", 10 << 30),
        ] {
            assert_eq!(parse(text), Ok(bytes), "{text}");
        }
        for bytes in [(1 << 53) + 1, u64::MAX] {
            assert_eq!(parse(&format(bytes)), Ok(bytes));
        }
        for text in ["", "5", "1.5", "5m", "-1 MB", "1 XB", "99999999999 TB"] {
            assert!(parse(text).is_err(), "{text}");
        }
    }
}
