//! Tokenizes schema statements, and quotes and unquotes identifiers.

use maniac_sql::{Joined, Name, Sql};

/// The lexical class of a token.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// A bare word: a keyword or a name.
    Word,
    /// A name in double quotes, backticks or brackets.
    Name,
    /// Text in single quotes.
    String,
    /// An integer or a real number.
    Number,
    /// `x'..'`
    Blob,
    /// Any other character.
    Other,
}

/// A token of an SQL text.
#[derive(Clone, Copy, Debug)]
pub struct Token<'t> {
    /// The lexical class.
    pub kind: Kind,
    /// The text, with any quotes.
    pub text: &'t str,
    /// The token's byte offset in the statement.
    pub start: usize,
}

impl<'t> Token<'t> {
    /// Returns true if the token is this keyword, unquoted.
    pub fn is(&self, keyword: &str) -> bool {
        self.kind == Kind::Word && self.text.eq_ignore_ascii_case(keyword)
    }

    /// Returns true if the token is one of these keywords, unquoted.
    pub fn is_any(&self, keywords: &[&str]) -> bool {
        keywords.iter().any(|keyword| self.is(keyword))
    }

    /// Returns true if the token is this punctuation character.
    pub fn is_sign(&self, sign: &str) -> bool {
        self.kind == Kind::Other && self.text == sign
    }

    /// Returns the byte offset after the token.
    pub fn end(&self) -> usize {
        self.start + self.text.len()
    }

    /// Returns true if SQLite accepts the token as an identifier.
    pub fn can_be_name(&self) -> bool {
        matches!(self.kind, Kind::Word | Kind::Name | Kind::String)
    }

    /// The text without its quotes.
    pub fn unquoted(&self) -> String {
        unquote(self.text)
    }

    /// Returns the name that the token stands for, if it is read as a name.
    pub fn name(&self) -> Name {
        self.unquoted().into()
    }
}

/// Returns `name` as a double-quoted SQL identifier.
pub fn quote_identifier(name: &str) -> Sql {
    maniac_sql::ident(name)
}

/// Returns the quoted names, separated by commas.
pub fn column_list(names: impl IntoIterator<Item = impl AsRef<str>>) -> Sql {
    names
        .into_iter()
        .map(|name| quote_identifier(name.as_ref()))
        .joined(", ")
}

/// Returns `text` as an SQL string literal.
pub fn quote_literal(text: &str) -> Sql {
    maniac_sql::literal(text)
}

/// Removes the quotes from a name or string and unescapes doubled quotes.
pub(super) fn unquote(text: &str) -> String {
    let close = match text.as_bytes().first() {
        Some(b'[') => ']',
        Some(b'"') => '"',
        Some(b'`') => '`',
        Some(b'\'') => '\'',
        _ => return text.to_string(),
    };
    let mut out = String::with_capacity(text.len());
    let mut chars = text[1..].chars().peekable();
    while let Some(c) = chars.next() {
        if c == close {
            // A doubled quote stands for one. Brackets have no such escape.
            let is_doubled = close != ']' && chars.next_if_eq(&close).is_some();
            if !is_doubled {
                break;
            }
        }
        out.push(c);
    }
    out
}

/// Tokenizes SQL, dropping white space and comments. Returns `None` if a quote is not closed.
pub fn tokens(text: &str) -> Option<Vec<Token<'_>>> {
    let bytes = text.as_bytes();
    let mut tokens = Vec::new();
    let mut at = 0;
    while at < bytes.len() {
        let start = at;
        let kind = match bytes[at] {
            b' ' | b'\t' | b'\n' | b'\r' | 0x0c => {
                at += 1;
                continue;
            }
            b'-' if bytes.get(at + 1) == Some(&b'-') => {
                at += bytes[at..]
                    .iter()
                    .position(|&b| b == b'\n')
                    .unwrap_or(bytes.len() - at);
                continue;
            }
            b'/' if bytes.get(at + 1) == Some(&b'*') => {
                // A comment may run to the end of the text.
                at = text[at + 2..]
                    .find("*/")
                    .map_or(bytes.len(), |end| at + 2 + end + 2);
                continue;
            }
            quote @ (b'"' | b'`' | b'\'') => {
                at = end_of_quoted(bytes, at, quote)?;
                if quote == b'\'' {
                    Kind::String
                } else {
                    Kind::Name
                }
            }
            b'[' => {
                at += bytes[at..].iter().position(|&b| b == b']')? + 1;
                Kind::Name
            }
            b'x' | b'X' if bytes.get(at + 1) == Some(&b'\'') => {
                at = end_of_quoted(bytes, at + 1, b'\'')?;
                Kind::Blob
            }
            b'0'..=b'9' => {
                at = end_of_number(bytes, at);
                Kind::Number
            }
            b'.' if bytes.get(at + 1).is_some_and(u8::is_ascii_digit) => {
                at = end_of_number(bytes, at);
                Kind::Number
            }
            b if is_word(b) => {
                at += bytes[at..]
                    .iter()
                    .position(|&b| !is_word(b))
                    .unwrap_or(bytes.len() - at);
                Kind::Word
            }
            _ => {
                at += 1;
                Kind::Other
            }
        };
        tokens.push(Token {
            kind,
            text: &text[start..at],
            start,
        });
    }
    Some(tokens)
}

/// Returns true if a byte can be part of a bare word, as every non-ASCII byte can.
fn is_word(b: u8) -> bool {
    b.is_ascii_alphanumeric() || b == b'_' || b == b'$' || b >= 0x80
}

/// Returns the offset after the closing quote. A doubled quote does not close.
fn end_of_quoted(bytes: &[u8], open: usize, quote: u8) -> Option<usize> {
    let mut at = open + 1;
    loop {
        at += bytes.get(at..)?.iter().position(|&b| b == quote)? + 1;
        if bytes.get(at) != Some(&quote) {
            return Some(at);
        }
        at += 1;
    }
}

/// Returns the offset after a number. It is not validated.
fn end_of_number(bytes: &[u8], start: usize) -> usize {
    let mut at = start;
    while let Some(&b) = bytes.get(at) {
        // A sign after E belongs to the exponent, except in hexadecimal, where E is a digit.
        let exponent_sign = matches!(b, b'+' | b'-')
            && matches!(bytes[at - 1], b'e' | b'E')
            && !bytes[start..].starts_with(b"0x")
            && !bytes[start..].starts_with(b"0X");
        if !is_word(b) && b != b'.' && !(at > start && exponent_sign) {
            break;
        }
        at += 1;
    }
    at
}

#[cfg(test)]
mod tests {
    use super::*;

    fn texts(sql: &str) -> Vec<&str> {
        tokens(sql)
            .unwrap()
            .iter()
            .map(|token| token.text)
            .collect()
    }

    #[test]
    fn comments_and_space_are_dropped() {
        assert_eq!(texts("a -- b\n/* c */ d/* e"), ["a", "d"]);
    }

    #[test]
    fn quotes_of_every_kind() {
        let sql = "\"a\"\"b\" `c``d` [e f] 'g''h' x'00'";
        let names: Vec<String> = tokens(sql).unwrap().iter().map(Token::unquoted).collect();
        assert_eq!(names, ["a\"b", "c`d", "e f", "g'h", "x'00'"]);
        assert!(tokens("'open").is_none());
        assert!(tokens("[open").is_none());
    }

    #[test]
    fn a_quoted_identifier_is_one_token() {
        for name in ["", "select", "a\"; DROP TABLE t; --"] {
            let names: Vec<_> = tokens(&quote_identifier(name))
                .unwrap()
                .iter()
                .map(Token::unquoted)
                .collect();
            assert_eq!(names, [name]);
        }
    }

    #[test]
    fn numbers_keep_their_exponent() {
        assert_eq!(
            texts("1.5e-3-2 .5 0x1e+1 1_000"),
            ["1.5e-3", "-", "2", ".5", "0x1e", "+", "1", "1_000"]
        );
    }

    #[test]
    fn names_may_hold_any_script() {
        assert_eq!(texts("été(日本 INT)"), ["été", "(", "日本", "INT", ")"]);
    }
}
