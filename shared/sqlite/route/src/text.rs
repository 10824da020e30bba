//! Examines the tokens of a statement.
//!
//! The router does so to apply rules and hints, and to prepare a query for a mirror.

use std::hash::{DefaultHasher, Hash, Hasher};

use maniac_sqlite_format::{Token, TokenKind, tokens};

use crate::work::Engine;

pub(crate) const TIME_FUNCTIONS: [&str; 6] = [
    "date",
    "time",
    "datetime",
    "strftime",
    "julianday",
    "unixepoch",
];
const TIME_KEYWORDS: [&str; 3] = ["CURRENT_DATE", "CURRENT_TIME", "CURRENT_TIMESTAMP"];

/// A tokenized statement.
pub struct StatementText<'t> {
    sql: &'t str,
    tokens: Vec<Token<'t>>,
}

/// A statement whose parameters all have the form `?N`.
#[derive(Debug, PartialEq)]
pub struct Parameterized {
    /// The statement.
    pub sql: String,
    /// The expressions whose values follow the statement's own parameters. SQLite must evaluate
    /// them, because they depend on its clock or on its parsing of real numbers.
    pub constants: Vec<String>,
}

impl<'t> StatementText<'t> {
    /// Tokenizes a statement. One with an unclosed quote has no tokens.
    pub fn new(sql: &'t str) -> StatementText<'t> {
        StatementText {
            sql,
            tokens: tokens(sql).unwrap_or_default(),
        }
    }

    /// Returns the statement.
    pub fn sql(&self) -> &'t str {
        self.sql
    }

    /// Returns the engine that the comment `/*+ store */` or `/*+ mirror */` asks for.
    pub fn hint(&self) -> Option<Engine> {
        for (start, opening) in self.sql.match_indices("/*+") {
            // A comment is no token, so this text is inside a string or a quoted name.
            let is_quoted = self
                .tokens
                .iter()
                .any(|token| (token.start..token.end()).contains(&start));
            if is_quoted {
                continue;
            }
            let rest = &self.sql[start + opening.len()..];
            let word = rest.split("*/").next().unwrap_or_default().trim();
            for engine in [Engine::Store, Engine::Mirror] {
                if word.eq_ignore_ascii_case(engine.name()) {
                    return Some(engine);
                }
            }
        }
        None
    }

    /// Returns the reason why the text alone keeps the statement in SQLite.
    pub fn store_rule(&self) -> Option<&'static str> {
        let has = |words: &[&str]| self.tokens.iter().any(|token| token.is_any(words));
        let has_pair = |test: fn(&Token<'_>, &Token<'_>) -> bool| {
            self.tokens.windows(2).any(|pair| test(&pair[0], &pair[1]))
        };
        let is_query = self
            .tokens
            .first()
            .is_some_and(|first| first.is_any(&["SELECT", "WITH", "VALUES"]));
        if !is_query || has(&["INTO", "UPDATE", "DELETE"]) {
            Some("it is not a query")
        } else if has_pair(|token, _| token.is_sign(";")) {
            // A semicolon at the very end has no successor, and is not counted.
            Some("it is more than one statement")
        } else if !has(&["FROM"]) {
            Some("it reads no table")
        } else if has_pair(|name, next| next.is_sign("(") && name.name().has_prefix("maniac_")) {
            Some("it calls a function of Maniac")
        } else if self.hint() == Some(Engine::Store) {
            Some("a hint asks for the store")
        } else {
            None
        }
    }

    /// Returns true if any token could be this name.
    pub fn mentions(&self, name: &str) -> bool {
        self.tokens
            .iter()
            .any(|token| token.can_be_name() && token.name() == name)
    }

    /// Returns a hash that is equal for statements that differ only in literals and comments.
    pub fn shape(&self) -> u64 {
        let mut hasher = DefaultHasher::new();
        for token in self.tokens.iter().filter(|token| !is_literal(token)) {
            token.text.hash(&mut hasher);
        }
        hasher.finish()
    }

    /// Puts single quotes around the tokens in double quotes that SQLite reads as strings.
    /// `resolves` returns false if SQLite finds an unknown column in a statement. A name in
    /// backticks is never a string.
    pub fn with_standard_strings(&self, resolves: impl Fn(&str) -> bool) -> String {
        let requoted = |tokens: &[&Token<'_>], quote: &str| {
            let mut sql = self.sql.to_string();
            // Replace from the end, so that the offsets of earlier tokens stay valid.
            for token in tokens.iter().rev() {
                let content = token.unquoted().replace(quote, &quote.repeat(2));
                sql.replace_range(
                    token.start..token.end(),
                    &format!(" {quote}{content}{quote} "),
                );
            }
            sql
        };
        let mut quoted: Vec<_> = self
            .tokens
            .iter()
            .filter(|token| token.text.starts_with('"'))
            .collect();
        if quoted.is_empty() || resolves(&requoted(&quoted, "`")) {
            return self.sql.to_string();
        }
        // At least one token is a string, so test each on its own.
        quoted.retain(|token| !resolves(&requoted(&[token], "`")));
        requoted(&quoted, "'")
    }

    /// Numbers the parameters, and replaces real literals and constant times by further ones.
    /// `names` has the name of each parameter by its index, as SQLite reports it.
    pub fn parameterized(&self, names: &[String]) -> Parameterized {
        let numbered = self.numbered(names);
        let text = StatementText::new(&numbered);
        let mut constants = Vec::new();
        let sql = text.replaced(|rest| {
            let length = constant_length(rest)?;
            let constant = numbered[rest[0].start..rest[length - 1].end()].to_string();
            // Equal expressions share one parameter.
            let index = match constants.iter().position(|earlier| *earlier == constant) {
                Some(index) => index,
                None => {
                    constants.push(constant);
                    constants.len() - 1
                }
            };
            Some(Replacement {
                tokens: length,
                parameter: names.len() + index + 1,
            })
        });
        Parameterized { sql, constants }
    }

    /// Returns the statement with each parameter as `?N`. SQLite gives a bare `?` the index after
    /// the highest one so far.
    fn numbered(&self, names: &[String]) -> String {
        let mut highest = 0;
        self.replaced(|rest| {
            // The lexer splits `?1`, `:name` and `@name` into two adjacent tokens, but not `$name`.
            let next = rest.get(1).filter(|next| next.start == rest[0].end());
            let index_of = |last: &Token<'_>| {
                names
                    .iter()
                    .position(|name| *name == self.sql[rest[0].start..last.end()])
            };
            let (length, index) = match (rest[0].text, next) {
                ("?", Some(digits)) if digits.kind == TokenKind::Number => {
                    (2, digits.text.parse().ok()?)
                }
                ("?", _) => (1, highest + 1),
                (":" | "@", Some(name)) => (2, index_of(name)? + 1),
                (word, _) if word.starts_with('$') => (1, index_of(&rest[0])? + 1),
                _ => return None,
            };
            highest = highest.max(index);
            Some(Replacement {
                tokens: length,
                parameter: index,
            })
        })
    }

    /// Calls `find` with the rest of the statement at each token, and applies its replacements.
    fn replaced(&self, mut find: impl FnMut(&[Token<'t>]) -> Option<Replacement>) -> String {
        let mut sql = String::new();
        let mut copied = 0;
        let mut rest = self.tokens.as_slice();
        while let Some(first) = rest.first() {
            let Some(Replacement { tokens, parameter }) = find(rest) else {
                rest = &rest[1..];
                continue;
            };
            sql += &format!("{}?{parameter} ", &self.sql[copied..first.start]);
            copied = rest[tokens - 1].end();
            rest = &rest[tokens..];
        }
        sql + &self.sql[copied..]
    }
}

/// A number of tokens, and the index of the parameter that replaces them.
struct Replacement {
    tokens: usize,
    parameter: usize,
}

fn is_literal(token: &Token<'_>) -> bool {
    matches!(
        token.kind,
        TokenKind::Number | TokenKind::String | TokenKind::Blob
    )
}

/// Returns the number of tokens in the real literal or the constant time that begins here.
fn constant_length(tokens: &[Token<'_>]) -> Option<usize> {
    let first = &tokens[0];
    // A hexadecimal integer may have an E among its digits.
    let is_real = first.kind == TokenKind::Number
        && first.text.contains(['.', 'e', 'E'])
        && !first.text.contains(['x', 'X']);
    if is_real || first.is_any(&TIME_KEYWORDS) {
        return Some(1);
    }

    // A call of a time function is constant if it has only literals, signs and such calls.
    let is_time_call = first.is_any(&TIME_FUNCTIONS) && tokens.get(1)?.is_sign("(");
    if !is_time_call {
        return None;
    }
    // Start after the name and the opening parenthesis.
    let mut end = 2;
    while !tokens.get(end)?.is_sign(")") {
        let is_plain = is_literal(&tokens[end])
            || (tokens[end].kind == TokenKind::Other && !tokens[end].is_sign("("));
        end += if is_plain {
            1
        } else {
            constant_length(&tokens[end..])?
        };
    }
    Some(end + 1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parameters_get_the_indexes_that_sqlite_gives_them() {
        let names = [":a", "?", "?", "?4", "?", "$b"].map(String::from);
        let text = StatementText::new("SELECT :a,?,?4,:a,?,$b,'?',0.5,date('now',:a),date(x),0.5");
        let Parameterized { sql, constants } = text.parameterized(&names);
        assert_eq!(
            sql.replace(' ', ""),
            "SELECT?1,?2,?4,?1,?5,?6,'?',?7,?8,date(x),?7"
        );
        assert_eq!(constants, ["0.5", "date('now',?1 )"]);
    }

    #[test]
    fn a_hint_in_a_string_is_data() {
        assert_eq!(StatementText::new("SELECT '/*+ mirror */'").hint(), None);
        assert_eq!(
            StatementText::new("SELECT /*+ other */ /*+MIRROR*/ 1").hint(),
            Some(Engine::Mirror)
        );
    }
}
