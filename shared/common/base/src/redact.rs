//! Removes passwords and keys from the messages of other software.

use std::ops::Range;

const MASK: &str = "***";

/// A setting is secret if its name ends with one of these, ignoring case, `_` and `-`.
const SECRET_NAMES: &str = "password passwd pwd secret token signature credential accesskey accountkey apikey encryptionkey secretkey";

/// Masks the passwords of URLs, and the values of settings such as `password=...`.
pub fn redact(message: &str) -> String {
    let mut redacted = String::new();
    let mut rest = message;
    // Each `=` may follow a setting's name, and each `:` a URL's scheme.
    while let Some(at) = rest.find(['=', ':']) {
        let before = &rest[..at];
        let after = &rest[at + 1..];
        let secret = if rest[at..].starts_with('=') {
            setting_value(before, after)
        } else {
            url_password(after)
        };
        // Without a secret, the empty range copies the text up to and including the separator.
        let secret = secret.unwrap_or(0..0);
        redacted.push_str(&rest[..at + 1 + secret.start]);
        if !secret.is_empty() {
            redacted.push_str(MASK);
        }
        rest = &after[secret.end..];
    }
    redacted + rest
}

/// Returns the bounds of the password in `//user:password@host`.
fn url_password(text: &str) -> Option<Range<usize>> {
    let url = text.strip_prefix("//")?.split(char::is_whitespace).next()?;
    // A `/` before the first colon starts the path, so the URL has no password.
    let colon = url
        .find([':', '/'])
        .filter(|at| url[*at..].starts_with(':'))?;
    let first_at_sign = colon + url[colon..].find('@')?;
    // The password may contain an unescaped `@` or `/`, so it ends at the last `@` before the path.
    let end = first_at_sign + url[first_at_sign..].split(['/', '?']).next()?.rfind('@')?;
    // In `//host:5432/db?password=a@b`, the secret is a setting, which `setting_value` masks.
    let has_query = url[colon..first_at_sign]
        .split_once('?')
        .is_some_and(|(_, query)| query.contains('='));
    if has_query {
        return None;
    }
    let url_start = "//".len();
    Some(url_start + colon + 1..url_start + end)
}

/// Returns the bounds of the value that starts `after`, if `before` ends with a secret's name.
/// Values are quoted and escaped as in libpq's connection strings.
fn setting_value(before: &str, after: &str) -> Option<Range<usize>> {
    let name = before
        .trim_end()
        .rsplit(|c: char| !c.is_ascii_alphanumeric() && c != '_' && c != '-')
        .next()?;
    let name = name.to_ascii_lowercase().replace(['_', '-'], "");
    // `sig` is the signature in an Azure URL. It must match exactly, because it is so short.
    if name != "sig" && !SECRET_NAMES.split(' ').any(|secret| name.ends_with(secret)) {
        return None;
    }

    let value = after.trim_start();
    // Inside a SQL literal, the quotes are doubled.
    let mut quote = ["''", "'", "\""]
        .into_iter()
        .find(|quote| value.starts_with(quote));
    let mut characters = value.char_indices().skip(quote.map_or(0, str::len));
    if value.starts_with("'' ") {
        // This is an empty value, and not a doubled opening quote.
        quote = None;
    }

    // The value ends at the first white space outside of quotes.
    let start = after.len() - value.len();
    while let Some((at, character)) = characters.next() {
        // A backslash escapes the next character.
        if character == '\\' {
            characters.next();
        } else if quote.is_none() && character.is_ascii_whitespace() {
            // Keep the punctuation that ends a quoted connection string.
            let length = value[..at].strip_suffix("\":").map_or(at, str::len);
            return Some(start..start + length);
        } else if quote.is_some_and(|quote| value[at..].starts_with(quote)) {
            quote = None;
        }
    }
    Some(start..after.len())
}

#[cfg(test)]
mod tests {
    use super::redact;

    #[test]
    fn secrets_are_masked() {
        for (message, expected) in [
            (
                "at \"host=h password=a\"b\": refused",
                "at \"host=h password=***\": refused",
            ),
            (
                r"PASSWORD = 'a \' é' port=1 sslpassword=a\ b",
                "PASSWORD = *** port=1 sslpassword=***",
            ),
            ("password=''a b'' port=1", "password=*** port=1"),
            ("password='' port=1", "password=*** port=1"),
            (
                "postgresql://me:a/b@c@h:1/db failed",
                "postgresql://me:***@h:1/db failed",
            ),
            (
                "postgresql://h:1/db?password=a@b failed",
                "postgresql://h:1/db?password=*** failed",
            ),
            (
                "s3://b/f?s3_secret_access_key=a&x=b (403)",
                "s3://b/f?s3_secret_access_key=*** (403)",
            ),
            (
                "https://h/f?X-Amz-Signature=a",
                "https://h/f?X-Amz-Signature=***",
            ),
            (
                "AccountName=n;AccountKey=a==",
                "AccountName=n;AccountKey=***",
            ),
        ] {
            assert_eq!(redact(message), expected);
            assert_eq!(redact(expected), expected);
        }
    }

    #[test]
    fn other_text_is_unchanged() {
        for message in [
            "password authentication failed",
            "token := 'file'",
            "key=é http://h:80/a",
            "password=",
            "://",
        ] {
            assert_eq!(redact(message), message);
        }
    }
}
