//! Parses the module arguments of CREATE VIRTUAL TABLE.

use super::elements::text;
use super::lexer::{Token, tokens};

/// The USING clause of a CREATE VIRTUAL TABLE statement.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ModuleCall {
    /// The module name, in lower case.
    pub module: String,
    /// The comma-separated arguments.
    pub arguments: Vec<ModuleArgument>,
}

/// A module argument, interpreted by the conventions of FTS and R-Tree.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ModuleArgument {
    /// The first word or string, without its quotes; empty where there is none.
    pub name: String,
    /// The text after `name =`, unquoted if it is a single token.
    pub value: Option<String>,
    /// The source text of the whole argument.
    pub text: String,
}

impl ModuleCall {
    /// Parses a statement. Returns `None` if it is not a CREATE VIRTUAL TABLE.
    pub fn parse(sql: &str) -> Option<ModuleCall> {
        let tokens = tokens(sql)?;
        let is_virtual = tokens.first()?.is("create") && tokens.get(1)?.is("virtual");
        if !is_virtual {
            return None;
        }
        let using = tokens.iter().position(|token| token.is("using"))?;
        let module = tokens.get(using + 1)?.unquoted().to_ascii_lowercase();

        // Split the list after the module's name at the commas outside nested parentheses.
        let open = using + 2;
        let mut arguments = Vec::new();
        let mut depth = 0_u32;
        let mut start = open + 1;
        for (i, token) in tokens.iter().enumerate().skip(open) {
            let is_comma = token.is_sign(",");
            let ends_argument = depth == 1 && (is_comma || token.is_sign(")")) && i >= start;
            if ends_argument {
                // An empty argument counts only before a comma, so that `()` has none.
                if i > start || is_comma {
                    arguments.push(ModuleArgument::new(sql, &tokens[start..i]));
                }
                start = i + 1;
            }
            if token.is_sign("(") {
                depth += 1;
            } else if token.is_sign(")") {
                depth = depth.saturating_sub(1);
            }
        }
        Some(ModuleCall { module, arguments })
    }

    /// Returns the value of the argument `name = value`. The name is case-insensitive.
    pub fn option(&self, name: &str) -> Option<&str> {
        let argument = self
            .arguments
            .iter()
            .find(|argument| argument.name.eq_ignore_ascii_case(name))?;
        argument.value.as_deref()
    }
}

impl ModuleArgument {
    /// Interprets the tokens of one argument, which has a value if its second token is `=`.
    fn new(sql: &str, tokens: &[Token<'_>]) -> ModuleArgument {
        let name = tokens
            .first()
            .filter(|token| token.can_be_name())
            .map(Token::unquoted)
            .unwrap_or_default();
        let value = match tokens {
            [_, sign, only] if sign.is_sign("=") => Some(only.unquoted()),
            [_, sign, rest @ ..] if sign.is_sign("=") => Some(text(sql, rest).to_owned()),
            _ => None,
        };
        ModuleArgument {
            name,
            value,
            text: text(sql, tokens).to_owned(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn arguments_are_split_at_top_level_commas() {
        let call = ModuleCall::parse(
            "CREATE VIRTUAL TABLE \"x, y\" USING FTS5(title, \"a \"\"b\", c UNINDEXED, content='', prefix = '2 3', \
             tokenize = \"unicode61 remove_diacritics 2\", content_rowid=id)",
        )
        .unwrap();
        assert_eq!(call.module, "fts5");
        let names: Vec<_> = call
            .arguments
            .iter()
            .map(|argument| argument.name.as_str())
            .collect();
        assert_eq!(
            names,
            [
                "title",
                "a \"b",
                "c",
                "content",
                "prefix",
                "tokenize",
                "content_rowid"
            ]
        );
        assert_eq!(call.option("content"), Some(""));
        assert_eq!(call.option("CONTENT_ROWID"), Some("id"));
        assert_eq!(
            call.option("tokenize"),
            Some("unicode61 remove_diacritics 2")
        );
        assert_eq!(call.option("title"), None);
        assert_eq!(call.arguments[2].text, "c UNINDEXED");
        let call =
            ModuleCall::parse("CREATE VIRTUAL TABLE r USING rtree(id, a, b, +f(x, y))").unwrap();
        assert_eq!(call.arguments.len(), 4);
        assert_eq!(call.arguments[3].text, "+f(x, y)");
        for none in [
            "CREATE VIRTUAL TABLE t USING m",
            "CREATE VIRTUAL TABLE t USING m()",
        ] {
            assert_eq!(ModuleCall::parse(none).unwrap().arguments, [], "{none}");
        }
        assert_eq!(ModuleCall::parse("CREATE TABLE t(a)"), None);
    }
}
