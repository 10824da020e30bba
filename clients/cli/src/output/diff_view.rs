//! Prints changed rows for a person: grouped by table, with long values abbreviated.
//!
//! ```text
//! orders
//! - id=2  customer="grace"  amount=35.5
//! ~ id=1  amount: 20.0 -> 0.0
//! ```

use std::io::{IsTerminal, stdout};

use serde::Deserialize;
use serde_json::Value;
use sqlite_maniac::rusqlite::{self, Params, Row};

use super::terminal::{Span, Style, Terminal, prefix, width_of};
use crate::args::JsonObject;
use crate::context::Session;
use crate::failure::Result;
use crate::output::Output;

/// The name, the sign and the colour of each operation.
const OPERATIONS: [(&str, &str, Style); 3] = [
    ("INSERT", "+", Style::Green),
    ("UPDATE", "~", Style::Yellow),
    ("DELETE", "-", Style::Red),
];
/// A terminal gets this many rows of each table.
const MAX_ROWS: u64 = 100;
const INDENT: usize = 4;
/// The widest value outside a key.
const MAX_VALUE_WIDTH: usize = 80;
/// A value may be this wide however narrow the terminal is.
const MIN_VALUE_WIDTH: usize = 32;
/// The longest character in UTF-8, by which a width bounds the bytes that must be examined.
const MAX_CHAR_BYTES: usize = 4;
/// An abbreviated update starts this many bytes before its first difference.
const CONTEXT_BYTES: usize = 8;

/// Prints a query that has the columns of `maniac_diff`. Shadow tables are only counted.
pub(crate) fn print(
    output: Output,
    session: &Session,
    sql: &str,
    parameters: impl Params,
) -> Result {
    if output.json {
        return session.print(
            output,
            &format!("SELECT table_name, op, key, old, new FROM ({sql})"),
            parameters,
        );
    }
    let mut view = DiffView::new();
    let mut statement = session
        .connection()
        .prepare(sql)
        .map_err(|error| session.explain(error))?;
    for change in statement.query_map(parameters, RowChange::read)? {
        view.row(&change.map_err(|error| session.explain(error))?)?;
    }
    view.finish()
}

/// Prints the numbers of changed rows by table, for the same kind of query as [`print()`].
pub(crate) fn print_stat(
    output: Output,
    session: &Session,
    sql: &str,
    parameters: impl Params,
) -> Result {
    let sql = format!(
        "SELECT table_name, sum(op = 'INSERT') AS inserts, sum(op = 'UPDATE') AS updates, \
         sum(op = 'DELETE') AS deletes FROM ({sql}) GROUP BY 1"
    );
    session.print(output, &sql, parameters)
}

/// A row of `maniac_diff`. `key`, `old` and `new` are JSON objects.
struct RowChange {
    table: String,
    op: String,
    key: Option<String>,
    old: Option<String>,
    new: Option<String>,
    /// The virtual table, such as an FTS5 index, if this is a shadow table that holds its storage.
    shadow_of: Option<String>,
}

impl RowChange {
    fn read(row: &Row<'_>) -> rusqlite::Result<RowChange> {
        let (table, op, key, old, new, shadow_of) = row.try_into()?;
        Ok(RowChange {
            table,
            op,
            key,
            old,
            new,
            shadow_of,
        })
    }
}

/// The old or the new values of a row of `sqlite_schema`.
#[derive(Deserialize)]
struct SchemaRow {
    sql: String,
}

impl SchemaRow {
    /// Returns the definition in a row's JSON. It is empty without a row, and if the row has no
    /// definition in UTF-8, as that of an automatic index.
    fn sql_of(json: Option<&str>) -> String {
        match json.map(serde_json::from_str) {
            Some(Ok(SchemaRow { sql })) => sql,
            Some(Err(_)) | None => String::new(),
        }
    }
}

/// Prints changes as they arrive, with a heading wherever the table changes.
struct DiffView {
    terminal: Terminal,
    table: Option<String>,
    /// The number of changed rows of that table so far.
    rows: u64,
    /// The number of rows that are printed for each table.
    max_rows: u64,
    /// The shadow tables, with their numbers of changed rows.
    shadows: Vec<(String, u64)>,
}

impl DiffView {
    fn new() -> DiffView {
        let max_rows = if stdout().is_terminal() {
            MAX_ROWS
        } else {
            u64::MAX
        };
        DiffView {
            terminal: Terminal::new(),
            table: None,
            rows: 0,
            max_rows,
            shadows: Vec::new(),
        }
    }

    /// Prints one changed row, or only counts it.
    fn row(&mut self, change: &RowChange) -> Result {
        if change.shadow_of.is_some() {
            match self
                .shadows
                .iter_mut()
                .find(|(table, _)| *table == change.table)
            {
                Some((_, rows)) => *rows += 1,
                None => self.shadows.push((change.table.clone(), 1)),
            }
            return Ok(());
        }

        self.heading(&change.table)?;
        self.rows += 1;
        if self.rows > self.max_rows {
            return Ok(());
        }

        // A row of this table is a schema object, whose definition is compared line by line.
        if change.table == "sqlite_schema" {
            let old_sql = SchemaRow::sql_of(change.old.as_deref());
            let new_sql = SchemaRow::sql_of(change.new.as_deref());
            return self.statements(&old_sql, &new_sql);
        }

        let parse = |json: &Option<String>| -> JsonObject {
            json.as_ref()
                .and_then(|json| serde_json::from_str(json).ok())
                .unwrap_or_default()
        };
        let key = parse(&change.key);
        let old = parse(&change.old);
        let new = parse(&change.new);

        // The line starts with the sign of the operation and the key.
        let (_, sign, style) = OPERATIONS
            .into_iter()
            .find(|(op, ..)| *op == change.op)
            .unwrap_or(OPERATIONS[1]);
        let available = |name: &str| {
            self.terminal
                .width
                .saturating_sub(INDENT + width_of(name) + 2)
        };
        // An excerpt of a long value starts at byte 0, except for an update below.
        let identity = key
            .iter()
            .map(|(name, value)| format!("{name}={}", abbreviate(value, 0, available(name))));
        let mut spans: Vec<Span> = vec![(
            style,
            format!("{sign} {}", identity.collect::<Vec<_>>().join("  ")),
        )];

        // Each other column follows with its value, or with both values if it was updated.
        let row = if old.is_empty() { &new } else { &old };
        for (name, value) in row.iter().filter(|(name, _)| !key.contains_key(*name)) {
            let width = available(name).min(MAX_VALUE_WIDTH);
            match old.get(name).zip(new.get(name)) {
                Some((old, new)) => {
                    // Both excerpts start shortly before the first byte that differs.
                    let start = common_bytes(old, new).saturating_sub(CONTEXT_BYTES);
                    spans.push((
                        Style::Red,
                        format!("  {name}: {}", abbreviate(old, start, width)),
                    ));
                    spans.push((
                        Style::Green,
                        format!(" -> {}", abbreviate(new, start, width)),
                    ));
                }
                None => spans.push((style, format!("  {name}={}", abbreviate(value, 0, width)))),
            }
        }
        self.terminal.line(INDENT, spans)
    }

    fn finish(mut self) -> Result {
        self.end_table()?;
        for (table, rows) in std::mem::take(&mut self.shadows) {
            self.heading("Changed rows in the storage of virtual tables")?;
            self.terminal
                .line(INDENT, [(Style::Plain, format!("  {table}: {rows}"))])?;
        }
        self.terminal.flush()
    }

    /// Ends the current table's section, with the number of its rows that were not printed.
    fn end_table(&mut self) -> Result {
        let omitted = self.rows.saturating_sub(self.max_rows);
        self.rows = 0;
        if omitted == 0 {
            return Ok(());
        }
        let note = format!("... and {omitted} more; `| less` shows all rows");
        self.terminal.line(INDENT, [(Style::Bold, note)])
    }

    /// Starts a section for `table`, unless that is the current one.
    fn heading(&mut self, table: &str) -> Result {
        if self.table.as_deref() == Some(table) {
            return Ok(());
        }
        self.end_table()?;
        // A blank line separates a section from the previous one.
        if self.table.replace(table.to_owned()).is_some() {
            self.terminal.line(0, [])?;
        }
        self.terminal.line(0, [(Style::Bold, table.to_owned())])
    }

    /// Prints the old and the new definition of a schema object. Their common ends appear once.
    fn statements(&mut self, old_sql: &str, new_sql: &str) -> Result {
        let old: Vec<&str> = old_sql.lines().collect();
        let new: Vec<&str> = new_sql.lines().collect();
        // Count the common lines at the start and at the end.
        let start = old
            .iter()
            .zip(&new)
            .take_while(|(old, new)| old == new)
            .count();
        let end = old[start..]
            .iter()
            .rev()
            .zip(new[start..].iter().rev())
            .take_while(|(old, new)| old == new)
            .count();

        for (sign, style, lines) in [
            (' ', Style::Plain, &old[..start]),
            ('-', Style::Red, &old[start..old.len() - end]),
            ('+', Style::Green, &new[start..new.len() - end]),
            (' ', Style::Plain, &new[new.len() - end..]),
        ] {
            for line in lines {
                let line = format!("{sign} {}", line.replace('\t', "  "));
                // Each span ends with a comma, so that a long line wraps between columns.
                self.terminal.line(
                    INDENT,
                    line.split_inclusive(',')
                        .map(|part| (style, part.to_owned())),
                )?;
            }
        }
        Ok(())
    }
}

/// Returns the length of the common prefix of two strings, and 0 for other values.
fn common_bytes(old: &Value, new: &Value) -> usize {
    let old = old.as_str().unwrap_or("").bytes();
    let new = new.as_str().unwrap_or("").bytes();
    old.zip(new).take_while(|(old, new)| old == new).count()
}

/// The object that stands for a text which a plain JSON string cannot represent.
#[derive(Default, Deserialize)]
struct WrappedText<'v> {
    /// A text that could be taken for a blob.
    text: Option<&'v str>,
    /// The bytes of a text that is not UTF-8, in the form of a blob.
    text_bytes: Option<&'v str>,
}

/// Formats a value of a row. If it is wider than `width`, the result is an excerpt from byte
/// `start` of its JSON string, followed by its size.
pub(crate) fn abbreviate(value: &Value, start: usize, width: usize) -> String {
    let wrapped = match value {
        // Any other object is printed as it is.
        Value::Object(_) => WrappedText::deserialize(value).unwrap_or_default(),
        _ => WrappedText::default(),
    };
    let Some(string) = value.as_str().or(wrapped.text).or(wrapped.text_bytes) else {
        return if value.is_null() {
            "NULL".to_owned()
        } else {
            value.to_string()
        };
    };

    // A blob has the form x'0a1b'. It is cut only between bytes, that is at even digits.
    let digits = string
        .strip_prefix("x'")
        .and_then(|rest| rest.strip_suffix('\''));
    let digits = digits.filter(|digits| {
        wrapped.text.is_none() && digits.bytes().all(|byte| byte.is_ascii_hexdigit())
    });
    let quoted = |part: &str| match digits {
        Some(_) => format!("x'{}'", &part[..part.len() & !1]),
        None => Value::from(part).to_string(),
    };
    let content = digits.unwrap_or(string);
    let width = width.max(MIN_VALUE_WIDTH);
    // The test of the length spares measuring a value that cannot possibly fit.
    if content.len() <= MAX_CHAR_BYTES * width && width_of(&quoted(content)) <= width {
        return quoted(content);
    }

    let (start, size) = match digits {
        Some(digits) => (start & !1, format!("{} bytes", digits.len() / 2)),
        None => (
            content.floor_char_boundary(start),
            format!("{} characters", content.chars().count()),
        ),
    };
    let ellipsis = |is_cut| if is_cut { "..." } else { "" };
    let rest = &content[start..content.floor_char_boundary(start + MAX_CHAR_BYTES * width)];
    let excerpt = |cells| {
        let part = prefix(rest, cells);
        format!(
            "{}{}{} ({size})",
            ellipsis(start > 0),
            quoted(part),
            ellipsis(start + part.len() < content.len())
        )
    };

    // Quoting may widen the text, so shorten the excerpt until the result fits.
    const DECORATION: &str = "\"\"... ()";
    let longest = width.saturating_sub(size.len() + DECORATION.len() + ellipsis(start > 0).len());
    (1..=longest)
        .rev()
        .map(excerpt)
        .find(|text| width_of(text) <= width)
        .unwrap_or_else(|| excerpt(0))
}
