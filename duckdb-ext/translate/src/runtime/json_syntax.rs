//! Validates and skips JSON values (RFC 8259) without decoding them.
//!
//! Each `after_` function returns the text that follows an element, or `None` if that is invalid.

/// This is below the limit of every version of SQLite.
const MAX_DEPTH: usize = 100;

/// Splits the first value from a text, and drops the white space around it. Returns `None` if the
/// value is invalid or nested too deeply.
pub(crate) fn split_value(text: &str) -> Option<(&str, &str)> {
    let start = after_space(text.as_bytes());
    // The outermost value has depth 0.
    let end = after_value(start, 0)?;
    let offset = |rest: &[u8]| text.len() - rest.len();
    Some((
        &text[offset(start)..offset(end)],
        &text[offset(after_space(end))..],
    ))
}

fn after_space(mut text: &[u8]) -> &[u8] {
    while let [b' ' | b'\t' | b'\n' | b'\r', rest @ ..] = text {
        text = rest;
    }
    text
}

fn after_value(text: &[u8], depth: usize) -> Option<&[u8]> {
    match text {
        [b'"', rest @ ..] => after_string(rest),
        [b'{', rest @ ..] if depth < MAX_DEPTH => after_members(rest, b'}', depth + 1),
        [b'[', rest @ ..] if depth < MAX_DEPTH => after_members(rest, b']', depth + 1),
        [b't', ..] => text.strip_prefix(b"true"),
        [b'f', ..] => text.strip_prefix(b"false"),
        [b'n', ..] => text.strip_prefix(b"null"),
        [b'-', rest @ ..] | rest => after_number(rest),
    }
}

/// Skips the members of an object or an array, from after its opening bracket to after `close`.
fn after_members(mut text: &[u8], close: u8, depth: usize) -> Option<&[u8]> {
    if let Some(rest) = after_sign(text, close) {
        return Some(rest);
    }
    loop {
        if close == b'}' {
            let key = after_sign(text, b'"')?;
            let after_key = after_string(key)?;
            text = after_sign(after_key, b':')?;
        }
        text = after_value(after_space(text), depth)?;
        match after_sign(text, b',') {
            Some(rest) => text = rest,
            None => return after_sign(text, close),
        }
    }
}

/// Skips white space and the character `sign`.
fn after_sign(text: &[u8], sign: u8) -> Option<&[u8]> {
    let (first, rest) = after_space(text).split_first()?;
    (*first == sign).then_some(rest)
}

/// Skips a string whose opening quote has been consumed.
fn after_string(mut text: &[u8]) -> Option<&[u8]> {
    loop {
        text = match text {
            [b'"', rest @ ..] => return Some(rest),
            [
                b'\\',
                b'"' | b'\\' | b'/' | b'b' | b'f' | b'n' | b'r' | b't',
                rest @ ..,
            ] => rest,
            [b'\\', b'u', rest @ ..] if rest.get(..4)?.iter().all(u8::is_ascii_hexdigit) => rest,
            // The string is unterminated, or has an unknown escape or a control character.
            [] | [b'\\' | 0..0x20, ..] => return None,
            [_, rest @ ..] => rest,
        };
    }
}

fn after_number(text: &[u8]) -> Option<&[u8]> {
    // No digit may follow a leading zero.
    let text = if let [b'0', rest @ ..] = text {
        rest
    } else {
        after_digits(text)?
    };
    let text = if let [b'.', rest @ ..] = text {
        after_digits(rest)?
    } else {
        text
    };
    match text {
        [b'e' | b'E', b'+' | b'-', rest @ ..] | [b'e' | b'E', rest @ ..] => after_digits(rest),
        _ => Some(text),
    }
}

fn after_digits(text: &[u8]) -> Option<&[u8]> {
    let count = text.iter().take_while(|byte| byte.is_ascii_digit()).count();
    (count > 0).then(|| &text[count..])
}

#[cfg(test)]
mod tests {
    #[test]
    fn damaged_documents_are_judged_as_serde_json_does() {
        let document = r#" {"a": [-0.5e+1, 10, true, {}, [ ]], "\u00e9\n": null, "c": false}"#;
        for at in 0..document.len() {
            for sign in [
                "", "0", ",", ":", "\"", "\\", "]", "}", " ", "\t", ".", "-", "é",
            ] {
                let text = [&document[..at], sign, &document[at + 1..]].concat();
                let is_valid = serde_json::from_str::<serde_json::Value>(&text).is_ok();
                assert_eq!(
                    matches!(super::split_value(&text), Some((_, ""))),
                    is_valid,
                    "{text}"
                );
            }
        }
    }
}
