//! Validates JSON. DuckDB's appender accepts any text in a JSON column, and queries fail on it
//! later.

use serde::de::IgnoredAny;

/// The length of an escape such as `\u00e9`.
const UNICODE_ESCAPE_LEN: usize = 6;

/// Returns true if the text is JSON that DuckDB accepts.
pub(crate) fn is_json(text: &str) -> bool {
    serde_json::from_str::<IgnoredAny>(text).is_ok() && !has_lone_surrogate(text)
}

/// Returns true if the JSON has an unpaired surrogate escape, which DuckDB rejects.
fn has_lone_surrogate(json: &str) -> bool {
    let code_unit =
        |escape: &str| u16::from_str_radix(escape.strip_prefix("\\u")?.get(..4)?, 16).ok();
    let is_low_surrogate = |escape: &str| matches!(code_unit(escape), Some(0xdc00..0xe000));
    let mut rest = json;
    while let Some(at) = rest.find('\\') {
        let length = match code_unit(&rest[at..]) {
            // A high surrogate followed by a low one is a valid pair.
            Some(0xd800..0xdc00) if is_low_surrogate(&rest[at + UNICODE_ESCAPE_LEN..]) => {
                2 * UNICODE_ESCAPE_LEN
            }
            Some(0xd800..0xe000) => return true,
            // Skip the escaped character too, because it may be a backslash.
            _ => 2,
        };
        rest = &rest[at + length..];
    }
    false
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn distinguishes_json_from_other_text() {
        for good in [
            "{}",
            "[1, 2.5e-3, -0]",
            "\"a\\u00e9\"",
            " null ",
            "{\"a\": {\"b\": [true, false]}}",
            "12",
        ] {
            assert!(is_json(good), "{good}");
        }
        for bad in [
            "", "{", "[1,]", "01", "\"a", "nul", "{a: 1}", "1 2", "\"\\x\"", "-", "1.", "'a'",
        ] {
            assert!(!is_json(bad), "{bad}");
        }
        assert!(is_json(r#""\ud83d\ude00 \\ud83d""#));
        for half in [
            r#""\ud83d""#,
            r#""\ude00""#,
            r#""\ud83d\u0041""#,
            r#"["\ud83d", "\ude00"]"#,
        ] {
            assert!(!is_json(half), "{half}");
        }
        assert!(!is_json(&"[".repeat(100_000)));
    }
}
