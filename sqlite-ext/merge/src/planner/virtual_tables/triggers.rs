//! Recognizes the triggers that do nothing but keep a virtual table in step with one table.

use std::collections::HashSet;
use std::sync::Arc;

use maniac_sqlite_format::{Schema, SchemaRow, Table, Token, tokens};

use crate::rules::Rules;

/// Returns the table that `writers`, all triggers that write to `index`, maintain it for. Their
/// effect must depend only on the changed row, because an undo changes rows in another order.
pub fn maintained_table<'s>(writers: &[&'s Arc<SchemaRow>], index: &str) -> Option<&'s str> {
    let (table, mut events) = (&writers.first()?.table_name, HashSet::new());
    for trigger in writers {
        let tokens = tokens(trigger.sql.as_deref()?)?;
        let (head, body) = tokens.split_at(tokens.iter().position(|token| token.is("begin"))?);
        let mut statements = body.get(1..body.len().checked_sub(2)?)?.split(|token| token.is_sign(";"));
        let is_plain = trigger.table_name.eq_ignore_ascii_case(table)
            && !tokens.iter().any(|token| token.is_any(&["select", "raise"]))
            && statements.all(|statement| only_writes(statement, index));
        let event = head.iter().find(|token| is_plain && token.is_any(&["insert", "update", "delete"]))?;
        events.insert(event.text.to_ascii_lowercase());
    }
    (events.len() == 3).then_some(table)
}

fn only_writes(statement: &[Token<'_>], index: &str) -> bool {
    let (name, rest) = match statement {
        [verb, name, rest @ ..] if verb.is("update") => (name, rest),
        [verb, word, name, rest @ ..] if verb.is_any(&["insert", "delete"]) && !word.is("or") => (name, rest),
        _ => return false,
    };
    name.unquoted().eq_ignore_ascii_case(index) && !rest.iter().any(|token| token.is("from"))
}

/// Returns true if a trigger or a rule ties a virtual table to `table`, whose ids are its rowids.
pub fn feeds(schema: &Schema, rules: &Rules, table: &Table, index: &str) -> bool {
    let mut triggers =
        schema.rows.iter().filter(|row| row.kind == "trigger" && row.table_name.eq_ignore_ascii_case(&table.name));
    triggers.any(|row| row.sql.as_deref().is_some_and(|sql| mentions(sql, index)))
        || rules.indexed_by(index).is_some_and(|(name, ..)| name.eq_ignore_ascii_case(&table.name))
}

/// Returns true if a trigger's SQL text may write to the named table.
pub fn mentions(sql: &str, name: &str) -> bool {
    let (sql, name) = (sql.to_ascii_lowercase(), name.to_ascii_lowercase());
    let is_word = |c: char| c.is_alphanumeric() || c == '_' || c == '$';
    if !name.chars().all(is_word) {
        return sql.contains(&name);
    }
    let words: Vec<&str> = sql.split(|c| !is_word(c)).filter(|word| !word.is_empty()).collect();
    let before = ["into", "update", "from", "ignore", "replace", "abort", "fail", "rollback"];
    words.windows(2).any(|pair| before.contains(&pair[0]) && pair[1] == name)
}

#[cfg(test)]
mod tests {
    use super::mentions;

    #[test]
    fn detects_a_trigger_that_writes_to_a_table() {
        let trigger = "CREATE TRIGGER a AFTER UPDATE ON t BEGIN INSERT INTO \"Docs\"(rowid) VALUES (old.id); END";
        assert!(mentions(trigger, "docs"));
        assert!(!mentions(trigger, "old"));
        assert!(!mentions(trigger, "t"));
        assert!(mentions("BEGIN UPDATE OR IGNORE docs SET a = 1; END", "docs"));
        assert!(mentions("BEGIN DELETE FROM [my docs]; END", "my docs"));
    }
}
