//! Recognizes the triggers that do nothing but keep a virtual table in step with one table.

use std::collections::HashSet;
use std::sync::Arc;

use maniac_sqlite_format::{SchemaRow, Token, tokens};

/// Returns the table that `writers`, all triggers that write to `index`, maintain it for. Their
/// effect must depend only on the changed row, because a repair changes rows in another order.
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
