//! Reads what a trigger writes. Counters and indexes that triggers maintain are derived from that.
//!
//! Expressions are SQL text, because SQLite evaluates them.

use std::cell::RefCell;
use std::collections::HashMap;
use std::fmt;
use std::rc::Rc;

use maniac_changeset::Op;
use maniac_sql::{Name, Sql};
use maniac_sqlite_format::{Schema, SchemaRow, Token, has_keyword, tokens};
use maniac_sqlite_host::syntax::ast::fmt::ToTokens;
use maniac_sqlite_host::syntax::ast::{
    self, Expr, Id, Literal, OneSelect, Operator, ResolveType, ResultColumn, Select, Set, Stmt,
    TriggerCmd, TriggerEvent, UpsertDo,
};
use maniac_sqlite_host::syntax::{Bump, name_of, parse_statement};

/// The first version of SQLite that runs TEMP triggers while other triggers are disabled.
pub(crate) const TEMP_TRIGGERS_VERSION: i32 = 3_035_000;

/// The cache is emptied when it has this many triggers.
const MAX_CACHED: usize = 4096;

/// Bounds the depth of a syntax tree, which is printed recursively. The schema may be untrusted.
const MAX_DEPTH: usize = 10_000;

thread_local! {
    /// The triggers by their SQL. One merge asks for each of them many times.
    static TRIGGERS: RefCell<HashMap<String, Rc<Trigger>>> = RefCell::default();
}

/// What a trigger does, as far as a merge needs to know.
#[derive(Default)]
pub(crate) struct Trigger {
    /// The operation that fires the trigger. It is `None` if the trigger cannot be parsed, and
    /// `writes` then has an entry without details for every name in its text.
    pub event: Option<Op>,
    pub when: Option<Sql>,
    pub writes: Vec<Write>,
    /// True if it has no query, no RAISE and no conflict clause.
    pub is_plain: bool,
}

/// An INSERT, UPDATE or DELETE in a trigger.
#[derive(Default)]
pub(crate) struct Write {
    pub table: Name,
    pub sql: String,
    /// The VALUES or the SELECT of an INSERT.
    pub query: String,
    /// True for an INSERT OR REPLACE.
    pub replaces: bool,
    /// Present if the query is a single list of expressions.
    pub row: Option<InsertedRow>,
    /// Each column that an UPDATE or an upsert sets, with its value.
    pub assignments: Vec<(Name, String)>,
    /// The columns `a` for which an UPDATE without FROM requires `a = new.a` or `a = old.a`.
    pub matched_columns: Vec<Name>,
}

#[derive(Clone)]
pub(crate) struct InsertedRow {
    /// The columns, if the statement lists them.
    pub columns: Option<Vec<Name>>,
    pub values: Vec<InsertedValue>,
    /// The clauses of a SELECT after its expressions.
    pub clauses: Sql,
}

#[derive(Clone)]
pub(crate) struct InsertedValue {
    pub sql: Sql,
    /// The column `a`, if the value is `new.a`.
    pub copied_column: Option<Name>,
    /// True for a string or a number.
    pub is_literal: bool,
}

impl Trigger {
    /// Returns the triggers of a schema, each with its row.
    pub(crate) fn all(schema: &Schema) -> impl Iterator<Item = (&SchemaRow, Rc<Trigger>)> {
        let rows = schema.rows.iter().filter(|row| row.kind == "trigger");
        rows.filter_map(|row| Some((&**row, Trigger::read(row.sql.as_ref()?))))
    }

    /// Returns the triggers of a schema that may write to a table.
    pub(crate) fn writers<'s>(
        schema: &'s Schema,
        table: &str,
    ) -> Vec<(&'s SchemaRow, Rc<Trigger>)> {
        Trigger::all(schema)
            .filter(|(_, trigger)| trigger.writes_to(table))
            .collect()
    }

    /// Parses a CREATE TRIGGER statement, or returns the cached result.
    pub(crate) fn read(sql: &str) -> Rc<Trigger> {
        TRIGGERS.with_borrow_mut(|cache| {
            if let Some(cached) = cache.get(sql) {
                return cached.clone();
            }
            if cache.len() == MAX_CACHED {
                cache.clear();
            }
            let trigger = Trigger::parse(sql).unwrap_or_else(|| Trigger::unknown(sql));
            cache
                .entry(sql.to_owned())
                .or_insert(Rc::new(trigger))
                .clone()
        })
    }

    pub(crate) fn writes_to(&self, table: &str) -> bool {
        self.writes.iter().any(|write| write.table == table)
    }

    /// Describes a trigger that cannot be parsed. It may write to any name in its text.
    fn unknown(sql: &str) -> Trigger {
        let names = tokens(sql)
            .into_iter()
            .flatten()
            .filter(|token| token.can_be_name());
        let writes = names.map(|name| Write {
            table: name_of(name.text),
            ..Write::default()
        });
        Trigger {
            writes: writes.collect(),
            ..Trigger::default()
        }
    }

    /// Returns `None` if the statement is invalid, too deeply nested, or cannot be printed
    /// faithfully.
    fn parse(sql: &str) -> Option<Trigger> {
        let arena = Bump::new();
        let words = tokens(sql)?;
        if may_be_too_deep(&words) {
            return None;
        }
        let statement = parse_statement(&arena, sql).ok()??;
        let Stmt::CreateTrigger {
            event,
            when_clause,
            commands,
            ..
        } = &statement
        else {
            return None;
        };
        let printer = Printer::new(sql, &statement)?;
        let is_plain = |command: &TriggerCmd<'_>| match command {
            TriggerCmd::Update {
                or_conflict, from, ..
            } => or_conflict.is_none() && from.is_none(),
            TriggerCmd::Insert { or_conflict, .. } => or_conflict.is_none(),
            TriggerCmd::Delete { .. } => true,
            TriggerCmd::Select(_) => false,
        };
        Some(Trigger {
            event: Some(match event {
                TriggerEvent::Insert => Op::Insert,
                TriggerEvent::Update | TriggerEvent::UpdateOf(_) => Op::Update,
                TriggerEvent::Delete => Op::Delete,
            }),
            when: when_clause
                .as_ref()
                .map(|when| Sql::unchecked(printer.text(when))),
            writes: commands
                .iter()
                .filter_map(|command| Write::read(command, printer))
                .collect(),
            is_plain: commands.iter().all(is_plain)
                && !words.iter().any(|word| word.is_any(&["select", "raise"])),
        })
    }
}

impl Write {
    /// Returns `None` for a SELECT, which writes nothing.
    fn read(command: &TriggerCmd<'_>, printer: Printer) -> Option<Write> {
        use TriggerCmd::{Delete, Insert, Update};
        let (Insert { tbl_name, .. } | Update { tbl_name, .. } | Delete { tbl_name, .. }) = command
        else {
            return None;
        };
        let mut write = Write {
            table: name_of(tbl_name.name.0),
            sql: printer.text(command),
            ..Write::default()
        };
        if let Update {
            sets,
            from,
            where_clause,
            ..
        } = command
        {
            write.add_assignments(sets, printer);
            if let Some(from) = from {
                write.add_source(&printer.text(from));
            } else if let Some(condition) = where_clause {
                write.add_condition(condition);
            }
        } else if let Insert {
            or_conflict,
            col_names,
            select,
            upsert,
            ..
        } = command
        {
            write.query = printer.text(select);
            write.replaces = matches!(or_conflict, Some(ResolveType::Replace));
            let columns = col_names
                .as_ref()
                .map(|names| names.iter().map(|name| name_of(name.0)).collect());
            write.row = InsertedRow::read(columns, select, printer);
            // An INSERT can have a chain of ON CONFLICT clauses.
            for upsert in std::iter::successors(*upsert, |upsert| upsert.next) {
                if let UpsertDo::Set { sets, .. } = &upsert.do_clause {
                    write.add_assignments(sets, printer);
                }
            }
        }
        Some(write)
    }

    /// Adds the columns of a SET clause. In `(a, b) = value`, each gets the whole expression.
    fn add_assignments(&mut self, sets: &[Set<'_>], printer: Printer) {
        for Set { col_names, expr } in sets {
            self.assignments.extend(
                col_names
                    .iter()
                    .map(|name| (name_of(name.0), printer.text(expr))),
            );
        }
    }

    /// Appends an UPDATE's FROM clause to each value that shares a name with it, because a subquery
    /// there may compute the value.
    fn add_source(&mut self, from: &str) {
        let names = |sql: &str| -> Vec<Name> {
            let words = tokens(sql)
                .into_iter()
                .flatten()
                .filter(|token| token.can_be_name());
            words
                .filter(|word| !word.is_any(&["new", "old"]))
                .map(|word| name_of(word.text))
                .collect()
        };
        let source_names = names(from);
        for (_, value) in &mut self.assignments {
            if names(value.as_str())
                .iter()
                .any(|name| source_names.contains(name))
            {
                *value = format!("{value} FROM {from}");
            }
        }
    }

    /// Adds to `matched_columns` the equalities that a WHERE clause requires.
    fn add_condition(&mut self, condition: &Expr<'_>) {
        match condition {
            Expr::Parenthesized(inner) if inner.len() == 1 => self.add_condition(&inner[0]),
            Expr::Binary(left, Operator::And, right) => {
                self.add_condition(left);
                self.add_condition(right);
            }
            Expr::Binary(left, Operator::Equals | Operator::Is, right) => {
                // The table's column is unqualified or has the table's name, and may be on either
                // side.
                for (target, row) in [(left, right), (right, left)] {
                    if let Some(column) = column_of(target, &["", &self.table])
                        && column_of(row, &["new", "old"]).as_ref() == Some(&column)
                    {
                        self.matched_columns.push(column);
                    }
                }
            }
            _ => {}
        }
    }
}

impl InsertedRow {
    /// Returns `None` unless the query is one list of expressions, without WITH and without a star.
    fn read(
        columns: Option<Vec<Name>>,
        select: &Select<'_>,
        printer: Printer,
    ) -> Option<InsertedRow> {
        let value = |value: &Expr<'_>| InsertedValue {
            sql: Sql::unchecked(printer.text(value)),
            copied_column: column_of(value, &["new"]),
            is_literal: matches!(
                value,
                Expr::Literal(Literal::String(_) | Literal::Numeric(_))
            ),
        };
        if select.with.is_some() {
            return None;
        }
        let (values, clauses) = match &select.body.select {
            OneSelect::Values(rows) if rows.len() > 1 || select.body.compounds.is_some() => {
                return None;
            }
            OneSelect::Values(rows) => (rows.first()?.iter().map(value).collect(), Sql::default()),
            OneSelect::Select {
                columns: results, ..
            } => {
                let values = results.iter().map(|result| match result {
                    ResultColumn::Expr(expression, _) => Some(value(expression)),
                    _ => None,
                });
                // The clauses are the text that follows the list of expressions.
                let list =
                    Vec::from_iter(results.iter().map(|result| printer.text(result))).join(", ");
                let text = printer.text(select);
                let (_, clauses) = text.split_once(&format!(" {list}"))?;
                (
                    values.collect::<Option<_>>()?,
                    Sql::unchecked(clauses.trim_start()),
                )
            }
        };
        Some(InsertedRow {
            columns,
            values,
            clauses,
        })
    }
}

/// A list in parentheses whose end has not been reached.
struct OpenList {
    /// The depth at which each of its items starts.
    start: usize,
    /// The largest depth of its items so far.
    deepest: usize,
}

/// Returns true if a syntax tree might exceed [`MAX_DEPTH`]. Counts each token as a level of the
/// tree, except those in earlier items of a list.
fn may_be_too_deep(words: &[Token<'_>]) -> bool {
    let mut depth = 0_usize;
    let mut lists = Vec::new();
    for word in words {
        depth += 1;
        match word.text {
            "(" => lists.push(OpenList {
                start: depth,
                deepest: depth,
            }),
            "," if let Some(list) = lists.last_mut() => {
                list.deepest = list.deepest.max(depth);
                depth = list.start;
            }
            ")" => {
                if let Some(list) = lists.pop() {
                    depth = depth.max(list.deepest);
                }
            }
            "," | ";" => depth = 0,
            _ => {}
        }
        if depth > MAX_DEPTH {
            return true;
        }
    }
    false
}

/// Returns the column that an expression consists of, if it has one of these qualifiers. The empty
/// one stands for none.
fn column_of(value: &Expr<'_>, qualifiers: &[&str]) -> Option<Name> {
    let (qualifier, name) = match value {
        Expr::Id(Id(name)) | Expr::Name(ast::Name(name)) => ("", name),
        Expr::Qualified(qualifier, ast::Name(name)) => (qualifier.0, name),
        _ => return None,
    };
    let qualifier = name_of(qualifier);
    qualifiers
        .iter()
        .any(|allowed| qualifier == *allowed)
        .then(|| name_of(name))
}

/// Turns the nodes of one statement back into SQL. sqlite3-parser 0.17 prints `LIMIT a, b` as
/// `LIMIT a OFFSET b`, which has another meaning, so the comma is restored.
#[derive(Clone, Copy)]
struct Printer {
    restores_commas: bool,
}

impl Printer {
    /// Returns `None` if the statement has both forms.
    fn new(sql: &str, statement: &Stmt<'_>) -> Option<Printer> {
        let offsets = |sql: &str| {
            tokens(sql)
                .iter()
                .flatten()
                .filter(|token| token.is("offset"))
                .count()
        };
        let plain = Printer {
            restores_commas: false,
        };
        // If the printed text has more OFFSETs than the original, the printer has added some.
        let restores_commas = offsets(&plain.text(statement)) > offsets(sql);
        if restores_commas && has_keyword(sql, "offset") {
            return None;
        }
        Some(Printer { restores_commas })
    }

    fn text(self, node: &impl ToTokens) -> String {
        let mut text = fmt::from_fn(|formatter| node.to_fmt(formatter)).to_string();
        if self.restores_commas {
            // Replace from the end, so that the positions of the earlier tokens stay valid.
            for token in tokens(&text.clone())
                .iter()
                .flatten()
                .rev()
                .filter(|token| token.is("offset"))
            {
                text.replace_range(token.start..token.end(), ",");
            }
        }
        text
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn trigger(body: &str) -> Rc<Trigger> {
        Trigger::read(&format!(
            "CREATE TRIGGER g AFTER UPDATE OF begin ON t BEGIN {body}; END"
        ))
    }

    #[test]
    fn only_the_targets_of_statements_are_written() {
        for (body, tables, is_plain) in [
            (
                "INSERT INTO \"Docs\"(rowid) VALUES (old.id)",
                &["docs"][..],
                true,
            ),
            (
                "DELETE FROM [my docs]; UPDATE u SET a = 'from docs' /* into v */",
                &["my docs", "u"],
                true,
            ),
            ("UPDATE OR IGNORE docs SET a = 1", &["docs"], false),
            ("REPLACE INTO docs VALUES (1)", &["docs"], false),
            ("UPDATE u SET a = b FROM docs", &["u"], false),
            ("SELECT RAISE(IGNORE) FROM docs", &[], false),
        ] {
            let trigger = trigger(body);

            assert_eq!(
                Vec::from_iter(trigger.writes.iter().map(|write| write.table.folded())),
                tables,
                "{body}"
            );
            assert_eq!(trigger.event, Some(Op::Update), "{body}");
            assert_eq!(trigger.is_plain, is_plain, "{body}");
        }
    }

    #[test]
    fn a_trigger_that_cannot_be_parsed_may_write_to_each_name() {
        for body in [
            "MERGE INTO docs",
            "INSERT INTO docs VALUES ((SELECT 1 LIMIT 1, 2), (SELECT 1 LIMIT 1 OFFSET 2))",
        ] {
            let trigger = trigger(body);

            assert!(trigger.event.is_none(), "{body}");
            assert!(!trigger.is_plain, "{body}");
            assert!(trigger.writes_to("docs"), "{body}");
        }
    }

    #[test]
    fn inserted_rows_are_split_into_values_and_clauses() {
        for (query, expected) in [
            (
                "VALUES (new.id, new.a || ',')",
                Some("new.id; new.a || ','; "),
            ),
            (
                "SELECT DISTINCT new.id AS n, b FROM u WHERE c",
                Some("new.id; b; FROM u WHERE c"),
            ),
            ("SELECT a FROM u LIMIT 3, 1", Some("a; FROM u LIMIT 3 , 1")),
            (
                "SELECT a FROM u LIMIT 1 OFFSET 3",
                Some("a; FROM u LIMIT 1 OFFSET 3"),
            ),
            ("VALUES (1), (2)", None),
            ("SELECT * FROM u", None),
        ] {
            let trigger = trigger(&format!("INSERT INTO docs {query}"));

            let parts = trigger.writes[0].row.clone().map(|row| {
                String::from_iter(
                    row.values
                        .into_iter()
                        .map(|value| format!("{}; ", value.sql)),
                ) + &row.clauses
            });
            assert_eq!(parts.as_deref(), expected, "{query}");
        }
    }

    #[test]
    fn only_required_equalities_match_a_column() {
        for (condition, expected) in [
            ("id = NEW.id", "id"),
            ("(old.a == t.a) AND \"b\" IS new.b", "a b"),
            ("a = new.a AND b = new.b OR c", ""),
            ("id = new.parent", ""),
        ] {
            let trigger = trigger(&format!("UPDATE t SET n = n + 1 WHERE {condition}"));
            let matched = trigger.writes[0].matched_columns.iter().map(Name::folded);
            assert_eq!(Vec::from_iter(matched).join(" "), expected, "{condition}");
        }
    }
}
