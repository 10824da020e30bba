//! Evaluates DEFAULT clauses for rows that were written before their column was added.
//!
//! SQLite adds a column to a non-empty table only if its default is a literal, optionally with
//! signs, parentheses and casts. Other defaults are never needed and are not evaluated.
//!
//! The result can differ from what an INSERT would store. In a UTF-16 database, a statement
//! interprets a blob that is cast to text as UTF-16. For these rows SQLite interprets it as UTF-8
//! and drops an odd last byte (`sqlite3VdbeMemCast` in 3.40 and 3.53). Text that is cast to a blob
//! has the database's encoding in both cases.

use std::borrow::Cow;

use maniac_base::Value;

use super::affinity::{Affinity, affinity_of, owned_text, parse_number};
use super::lexer::{Kind, Token, tokens};
use crate::Encoding;
use crate::text::{utf8_to_utf16, utf16_to_utf8};

/// Limits the nesting of an expression, and thereby the recursion.
const MAX_DEPTH: usize = 50;

/// Evaluates a DEFAULT clause and applies `affinity`. Returns `None` if it is not a constant.
pub(super) fn constant(
    sql: &str,
    affinity: Affinity,
    encoding: Encoding,
) -> Option<Value<'static>> {
    let tokens = tokens(sql)?;
    // Outside parentheses, SQLite takes a word as a string.
    let bare = !tokens.first()?.is_sign("(");
    let mut expression = Expression {
        tokens: &tokens,
        at: 0,
        encoding,
    };
    let value = expression.term(affinity, bare, 0)?;
    // Further tokens make it a compound expression, which is not evaluated.
    if expression.at != tokens.len() {
        return None;
    }
    Some(value.stored(encoding))
}

/// A parser that evaluates a constant expression.
struct Expression<'t> {
    tokens: &'t [Token<'t>],
    at: usize,
    encoding: Encoding,
}

/// The value of a subexpression.
enum Term {
    Value(Value<'static>),
    /// Text that was cast to a blob. It stays in UTF-8 because it may be cast back.
    BytesOf(Cow<'static, [u8]>),
}

impl Term {
    fn apply(self, affinity: Affinity) -> Term {
        match self {
            Term::Value(value) => Term::Value(affinity.apply(value)),
            bytes => bytes,
        }
    }

    /// Returns the value as the database would store it.
    fn stored(self, encoding: Encoding) -> Value<'static> {
        match self {
            Term::Value(value) => value,
            Term::BytesOf(text) if encoding == Encoding::Utf8 => Value::Blob(text),
            Term::BytesOf(text) => Value::Blob(Cow::Owned(utf8_to_utf16(&text, encoding))),
        }
    }

    /// Applies CAST.
    fn cast_to(self, target: Affinity, encoding: Encoding) -> Term {
        match self {
            Term::BytesOf(text) | Term::Value(Value::Text(text)) => Term::cast_text(text, target),
            Term::Value(Value::Blob(bytes)) => match target {
                Affinity::Blob => Term::Value(Value::Blob(bytes)),
                Affinity::Text => Term::Value(Value::Text(text_of_blob(bytes, encoding))),
                _ => Term::cast_text(bytes, target),
            },
            Term::Value(Value::Null) => Term::Value(Value::Null),
            Term::Value(number) => Term::cast_number(number, target),
        }
    }

    fn cast_text(text: Cow<'static, [u8]>, target: Affinity) -> Term {
        match target {
            Affinity::Blob => Term::BytesOf(text),
            Affinity::Text => Term::Value(Value::Text(text)),
            Affinity::Integer => Term::Value(Value::Integer(integer_prefix(&text))),
            Affinity::Numeric | Affinity::Real => Term::Value(target.apply(number_prefix(&text))),
        }
    }

    fn cast_number(number: Value<'static>, target: Affinity) -> Term {
        match (target, number) {
            (Affinity::Blob, number) => match Affinity::Text.apply(number) {
                Value::Text(text) => Term::BytesOf(text),
                other => Term::Value(other),
            },
            (Affinity::Integer, Value::Real(real)) => Term::Value(Value::Integer(real as i64)),
            (target, number) => Term::Value(target.apply(number)),
        }
    }

    /// Applies a unary minus, which first converts text and blobs to numbers.
    fn negated(self) -> Term {
        let number = match self {
            Term::BytesOf(text) | Term::Value(Value::Text(text) | Value::Blob(text)) => {
                Affinity::Numeric.apply(number_prefix(&text))
            }
            Term::Value(value) => value,
        };
        Term::Value(match number {
            // The negation of the smallest integer overflows, and becomes a real.
            Value::Integer(value) => value
                .checked_neg()
                .map_or(Value::Real(-(value as f64)), Value::Integer),
            Value::Real(value) => Value::Real(-value),
            other => other,
        })
    }
}

/// Casts a blob to text, as described in the module comment.
fn text_of_blob(bytes: Cow<'static, [u8]>, encoding: Encoding) -> Cow<'static, [u8]> {
    if encoding == Encoding::Utf8 {
        return bytes;
    }
    let even = &bytes[..bytes.len() & !1];
    Cow::Owned(utf16_to_utf8(&utf8_to_utf16(even, encoding), encoding))
}

impl<'t> Expression<'t> {
    fn next(&mut self) -> Option<Token<'t>> {
        let token = self.tokens.get(self.at).copied();
        self.at += 1;
        token
    }

    /// Evaluates the next term. `bare` is true outside parentheses, where a word stands for text.
    fn term(&mut self, affinity: Affinity, bare: bool, depth: usize) -> Option<Term> {
        if depth > MAX_DEPTH {
            return None;
        }
        let token = self.next()?;
        if token.is_sign("+") {
            return self.term(affinity, bare, depth + 1);
        }
        if token.is_sign("-") {
            // The sign belongs to a number that follows it, so that the smallest integer fits.
            if let Some(number) = self.tokens.get(self.at)
                && number.kind == Kind::Number
            {
                self.at += 1;
                return number_literal(number.text, true, affinity).map(Term::Value);
            }
            let operand = self.term(affinity, bare, depth + 1)?;
            return Some(operand.negated().apply(affinity));
        }
        if token.is_sign("(") {
            let value = self.term(affinity, bare, depth + 1)?;
            return self.next()?.is_sign(")").then_some(value);
        }
        let value = match token.kind {
            Kind::Number => number_literal(token.text, false, affinity),
            Kind::String => Some(affinity.apply(owned_text(token.unquoted()))),
            Kind::Blob => blob_literal(token.text),
            Kind::Word if token.is("null") => Some(Value::Null),
            Kind::Word if token.is("true") => Some(affinity.apply(Value::Integer(1))),
            Kind::Word if token.is("false") => Some(affinity.apply(Value::Integer(0))),
            // These depend on the clock, and so are no constants.
            Kind::Word if token.is_any(&["current_time", "current_date", "current_timestamp"]) => {
                None
            }
            Kind::Word if token.is("cast") => return self.cast(affinity, depth),
            // DEFAULT word means the text of the word.
            Kind::Word | Kind::Name if bare => Some(affinity.apply(owned_text(token.unquoted()))),
            _ => None,
        };
        value.map(Term::Value)
    }

    /// Returns the index of the first matching token from `from` on, outside nested parentheses.
    fn outermost(&self, from: usize, is_wanted: impl Fn(&Token<'t>) -> bool) -> Option<usize> {
        let mut depth = 0_i32;
        for (index, token) in self.tokens.iter().enumerate().skip(from) {
            if depth == 0 && is_wanted(token) {
                return Some(index);
            }
            if token.is_sign("(") {
                depth += 1;
            } else if token.is_sign(")") {
                depth -= 1;
            }
        }
        None
    }

    /// Evaluates `(term AS type)` after the word CAST. It reads the type first, because the term
    /// is evaluated with that type's affinity.
    fn cast(&mut self, affinity: Affinity, depth: usize) -> Option<Term> {
        if !self.next()?.is_sign("(") {
            return None;
        }
        let from = self.at;
        let end = self.outermost(from, |token| token.is("as"))?;
        let close = self.outermost(end, |token| token.is_sign(")"))?;
        let words: Vec<&str> = self.tokens[end + 1..close]
            .iter()
            .map(|token| token.text)
            .collect();
        let target = affinity_of(&words.join(" "));
        let value = self.term(target, false, depth + 1)?;
        if self.at != end {
            return None;
        }
        self.at = close + 1;
        Some(value.cast_to(target, self.encoding).apply(affinity))
    }
}

/// Evaluates a number with its sign. Underscores may separate its digits.
fn number_literal(text: &str, negative: bool, affinity: Affinity) -> Option<Value<'static>> {
    let text: String = text.chars().filter(|&c| c != '_').collect();
    if let Some(hex) = text.strip_prefix("0x").or_else(|| text.strip_prefix("0X")) {
        // A hexadecimal literal is a 64-bit integer in two's complement.
        let value = u64::from_str_radix(hex, 16).ok()? as i64;
        let value = if negative {
            value.wrapping_neg()
        } else {
            value
        };
        return Some(affinity.apply(Value::Integer(value)));
    }
    let text = if negative { format!("-{text}") } else { text };
    if let Ok(value) = text.parse::<i64>() {
        return Some(affinity.apply(Value::Integer(value)));
    }
    // A TEXT column keeps the spelling of a real, in rows that never stored it.
    if affinity == Affinity::Text {
        return Some(owned_text(text));
    }
    let value = text.parse::<f64>().ok()?;
    Some(if affinity == Affinity::Blob {
        Value::Real(value)
    } else {
        affinity.apply(Value::Real(value))
    })
}

fn blob_literal(text: &str) -> Option<Value<'static>> {
    // Leave out the leading `x'` and the closing quote.
    let digits = text.get(2..text.len().checked_sub(1)?)?.as_bytes();
    let pairs = digits.chunks(2).map(|pair| {
        let high = char::from(*pair.first()?).to_digit(16)?;
        let low = char::from(*pair.get(1)?).to_digit(16)?;
        Some(((high << 4) | low) as u8)
    });
    Some(Value::Blob(Cow::Owned(pairs.collect::<Option<Vec<u8>>>()?)))
}

/// Parses the longest numeric prefix of `text`, or returns 0.
fn number_prefix(text: &[u8]) -> Value<'static> {
    let text = String::from_utf8_lossy(text);
    let text = text.trim_start_matches(|c: char| c.is_ascii_whitespace());
    (1..=text.len())
        .rev()
        .filter(|&end| text.is_char_boundary(end))
        .find_map(|end| parse_number(&text[..end]))
        .unwrap_or(Value::Integer(0))
}

/// Parses the signed integer prefix of `text`, saturating on overflow.
fn integer_prefix(text: &[u8]) -> i64 {
    let text = text.trim_ascii_start();
    let (negative, digits) = match text {
        [b'-', digits @ ..] => (true, digits),
        [b'+', digits @ ..] => (false, digits),
        digits => (false, digits),
    };
    let digits = digits
        .iter()
        .take_while(|byte| byte.is_ascii_digit())
        .map(|byte| i64::from(byte - b'0'));
    digits.fold(0, |value: i64, digit| {
        let value = value.saturating_mul(10);
        if negative {
            value.saturating_sub(digit)
        } else {
            value.saturating_add(digit)
        }
    })
}
