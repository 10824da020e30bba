//! Classifies an expression by the values for which all releases of SQLite agree on its result.

use maniac_sqlite_format::{Token, TokenKind, tokens};

/// The words that an opening parenthesis may follow without being a call.
const KEYWORDS: &[&str] = &[
    "and", "or", "not", "is", "in", "between", "case", "when", "then", "else",
];

/// The functions that only select among their arguments, or work on the characters of a text.
const TEXT_FUNCTIONS: &[&str] = &[
    "coalesce", "hex", "ifnull", "iif", "instr", "length", "lower", "ltrim", "max", "min",
    "nullif", "replace", "rtrim", "substr", "trim", "typeof", "upper",
];

/// The kinds of operations in an expression, from the most portable to the least.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Operations {
    /// Comparisons and logic, which convert nothing.
    Comparisons,
    /// Operations on text, which depend on the release if they must print a real number.
    Text,
    /// Arithmetic, which is exact only for integers. This includes the JSON operators, whose
    /// operands are texts.
    Arithmetic,
    /// A real constant, or a function such as those for dates, JSON and rounding.
    Other,
}

impl Operations {
    /// Returns the least portable kind of operation in an expression.
    pub(super) fn of(expression: &str) -> Operations {
        let Some(tokens) = tokens(expression) else {
            return Operations::Other;
        };
        let mut operations = Operations::Comparisons;
        for (n, token) in tokens.iter().enumerate() {
            let is_call = token.can_be_name()
                && !token.is_any(KEYWORDS)
                && tokens.get(n + 1).is_some_and(|next| next.is_sign("("));
            operations = operations.max(Operations::of_token(token, is_call));
        }
        // Arithmetic reads a text constant as a number, which may be a real one.
        let has_text = tokens.iter().any(|token| token.kind == TokenKind::String);
        if operations == Operations::Arithmetic && has_text {
            return Operations::Other;
        }
        operations
    }

    fn of_token(token: &Token<'_>, is_call: bool) -> Operations {
        match token.kind {
            _ if is_call && token.is_any(TEXT_FUNCTIONS) => Operations::Text,
            _ if is_call => Operations::Other,
            TokenKind::Number if token.text.parse::<i64>().is_err() => Operations::Other,
            TokenKind::Other if "+-*/%".contains(token.text) => Operations::Arithmetic,
            TokenKind::Other if token.text == "|" => Operations::Text,
            TokenKind::Word if token.is_any(&["like", "glob"]) => Operations::Text,
            _ => Operations::Comparisons,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::Operations::{self, Arithmetic, Comparisons, Other, Text};

    #[test]
    fn the_least_portable_operation_counts() {
        for (expression, expected) in [
            (
                "price > 5 AND (kind IN ('a', 'b') OR x IS NULL)",
                Comparisons,
            ),
            ("lower(trim(email))", Text),
            ("first || ' ' || last", Text),
            ("name LIKE 'a%'", Text),
            ("max(a * b, 0)", Arithmetic),
            ("a * '0.1'", Other),
            ("price > 0.1", Other),
            ("strftime('%s', day)", Other),
            ("\"date\"(day)", Other),
            ("lower(doc ->> 'p')", Other),
            ("CAST(a AS REAL)", Other),
        ] {
            assert_eq!(Operations::of(expression), expected, "{expression}");
        }
    }
}
