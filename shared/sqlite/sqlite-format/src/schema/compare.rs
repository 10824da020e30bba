//! Compares and merges schema statements token by token.

use super::lexer::{Kind, Token, tokens};

/// Returns true if two statements differ only in white space, comments, quoting style and the case
/// of unquoted words. Statements that cannot be tokenized must be identical.
pub fn same_statement(one: &str, other: &str) -> bool {
    if one == other {
        return true;
    }
    let (Some(one), Some(other)) = (tokens(one), tokens(other)) else {
        return false;
    };
    one.len() == other.len()
        && one
            .iter()
            .zip(&other)
            .all(|(one, other)| same_token(one, other))
}

fn same_token(one: &Token<'_>, other: &Token<'_>) -> bool {
    match (one.kind, other.kind) {
        (Kind::Word, Kind::Word) | (Kind::Blob, Kind::Blob) => {
            one.text.eq_ignore_ascii_case(other.text)
        }
        // In a quoted name, case counts, because SQLite may read one in double quotes as a string.
        (Kind::Name, Kind::Name) => one.unquoted() == other.unquoted(),
        (one_kind, other_kind) => one_kind == other_kind && one.text == other.text,
    }
}

/// Performs a three-way merge of statements in which each side only replaced tokens, as ALTER TABLE
/// RENAME does. Returns `None` if the token counts differ or the replacements conflict.
pub fn merged_statement(base: &str, ours: &str, theirs: &str) -> Option<String> {
    let base = tokens(base)?;
    let our_tokens = tokens(ours)?;
    let their_tokens = tokens(theirs)?;
    if base.len() != our_tokens.len() || base.len() != their_tokens.len() {
        return None;
    }
    let mut merged = String::with_capacity(ours.len());
    let mut copied = 0;
    for ((base, our_token), their_token) in base.iter().zip(&our_tokens).zip(&their_tokens) {
        // Keep our white space and comments.
        merged.push_str(&ours[copied..our_token.start]);
        copied = our_token.end();
        // Take the token of the side that has changed it.
        let chosen = if same_token(their_token, base) || same_token(our_token, their_token) {
            our_token
        } else if same_token(our_token, base) {
            their_token
        } else {
            return None;
        };
        merged.push_str(chosen.text);
    }
    merged.push_str(&ours[copied..]);
    Some(merged)
}

/// Returns true if a statement contains `keyword` outside strings, quoted names and comments.
pub fn has_keyword(statement: &str, keyword: &str) -> bool {
    tokens(statement).is_some_and(|tokens| tokens.iter().any(|token| token.is(keyword)))
}

#[cfg(test)]
mod tests {
    use super::{has_keyword, merged_statement, same_statement};

    #[test]
    fn renames_from_both_sides_are_merged() {
        let base = "CREATE VIEW v AS SELECT t.a, u.b FROM t, u";
        let ours = "CREATE VIEW v AS SELECT t.\"x\", u.b /* mine */ FROM t, u";
        let merged = merged_statement(base, ours, "CREATE VIEW v AS SELECT t.a, u.y FROM t, u");
        assert_eq!(
            merged.as_deref(),
            Some("CREATE VIEW v AS SELECT t.\"x\", u.y /* mine */ FROM t, u")
        );
        assert_eq!(
            merged_statement(base, ours, "CREATE VIEW v AS SELECT t.z, u.b FROM t, u"),
            None
        );
        assert_eq!(
            merged_statement(base, ours, "CREATE VIEW v AS SELECT t.a FROM t, u"),
            None
        );
    }

    #[test]
    fn keywords_are_bare_words() {
        assert!(has_keyword(
            "CREATE TABLE t(id INTEGER PRIMARY KEY autoincrement)",
            "autoincrement"
        ));
        assert!(!has_keyword(
            "CREATE TABLE t(\"autoincrement\" -- autoincrement\n)",
            "autoincrement"
        ));
    }

    #[test]
    fn space_comments_and_case_are_ignored() {
        assert!(same_statement(
            "CREATE TABLE t(a INT, b)",
            "create table T ( a int -- one\n, /* two */ b )"
        ));
        assert!(same_statement(
            "CREATE TABLE \"t\"(a)",
            "CREATE TABLE [t](a)"
        ));
    }

    #[test]
    fn strings_and_quoted_names_are_significant() {
        assert!(!same_statement(
            "CREATE TABLE t(a DEFAULT 'x')",
            "CREATE TABLE t(a DEFAULT 'X')"
        ));
        assert!(!same_statement(
            "CREATE VIEW v AS SELECT \"x\"",
            "CREATE VIEW v AS SELECT x"
        ));
        assert!(!same_statement("CREATE TABLE t(a)", "CREATE TABLE t(a, b)"));
        assert!(!same_statement(
            "CREATE VIEW v AS SELECT 'open",
            "CREATE VIEW v AS  SELECT 'open"
        ));
    }
}
