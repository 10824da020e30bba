//! Parses and formats the sizes of all options. Units are decimal: 1 KB is 1,000 bytes.

const UNITS: [(&str, u64); 5] =
    [("TB", 1_000_000_000_000), ("GB", 1_000_000_000), ("MB", 1_000_000), ("KB", 1000), ("B", 1)];

/// Parses text such as `500 MB` into bytes. Only zero needs no unit.
///
/// # Errors
/// Fails with a message that lists the units if the text is invalid.
pub fn parse(text: &str) -> Result<u64, String> {
    let upper = text.trim().to_ascii_uppercase();
    let with_unit = |(name, unit): &(&str, u64)| unit.checked_mul(upper.strip_suffix(name)?.trim().parse().ok()?);
    let bytes = UNITS.iter().find_map(with_unit).or((upper == "0").then_some(0));
    bytes.ok_or_else(|| format!("a size must be a whole number of B, KB, MB, GB or TB; got '{text}'"))
}

/// Formats a size in the largest unit that divides it, such as `1500 MB`.
pub fn format(bytes: u64) -> String {
    let (name, unit) =
        UNITS.into_iter().find(|(_, unit)| bytes >= *unit && bytes.is_multiple_of(*unit)).unwrap_or(("B", 1));
    format!("{} {name}", bytes / unit)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_round_trip() {
        for (text, formatted) in [("0", "0 B"), (" 1500mb", "1500 MB"), ("2000 GB", "2 TB"), ("1001 B", "1001 B")] {
            assert_eq!(parse(text).map(format).as_deref(), Ok(formatted));
        }
        assert!(["", "5", "1.5 GB", "-1 MB", "1 GiB", "99999999999 TB"].iter().all(|text| parse(text).is_err()));
    }
}
