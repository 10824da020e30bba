//! The subcommand `log`.

use std::io::{Write, stdout};

use serde_json::Value;

use crate::args::{JsonObject, Log};
use crate::context::{Context, Session};
use crate::failure::Result;
use crate::output::terminal::{Span, Style, Terminal};
use crate::output::text;
use crate::signals;

/// The name, the sign and the colour of each count.
const OPERATIONS: [(&str, char, Style); 3] = [
    ("insert", '+', Style::Green),
    ("update", '~', Style::Yellow),
    ("delete", '-', Style::Red),
];
/// A version lists this many tables, and this many schema changes.
const MAX_LISTED: usize = 8;
/// The longest range of versions in one query, which a signal cannot interrupt between two matches.
const MAX_SPAN: i64 = 1 << 16;
/// The argument of LIMIT for all rows.
const NO_LIMIT: i64 = -1;

pub(crate) fn run(context: &Context, args: &Log) -> Result {
    // NULL selects the session's branch. The parameters filter by table, key, operation, start and
    // end.
    const SQL: &str = "SELECT * FROM maniac_log(NULL, ?, ?, ?, ?, ?) WHERE version > ? AND version <= ? \
                       ORDER BY version DESC LIMIT ?";
    let session = context.open(&args.store, &args.selection)?;
    let operations = (!args.op.is_empty()).then(|| args.op.join(","));
    let read = |since: &Option<String>, after: i64, up_to: i64, limit: i64| {
        signals::check()?;
        let parameters = (
            &args.rows.table,
            &args.rows.key,
            &operations,
            since,
            &args.until,
            after,
            up_to,
            limit,
        );
        session
            .records(SQL, parameters)
            .map(|rows| rows.into_iter().map(nested))
    };

    // The log can only be read forwards, so ever longer ranges are read, from the head backwards.
    let mut head = session.head()?;
    let mut versions = Vec::new();
    let mut up_to = head;
    let mut span = i64::from(args.max_count);
    while up_to > 0 {
        let missing = i64::from(args.max_count) - versions.len() as i64;
        if missing <= 0 {
            break;
        }
        versions.extend(read(&args.since, (up_to - span).max(0), up_to, missing)?);
        up_to -= span;
        span = MAX_SPAN.min(2 * span);
    }

    let mut terminal = Terminal::new();
    if !args.follow {
        if context.output.json || versions.is_empty() {
            return context.output.done("No version matches.", &versions.into());
        }
        for version in versions.iter() {
            print(&mut terminal, version, head)?;
        }
        return terminal.flush();
    }

    // With --follow, print the oldest version first, and then wait for new ones.
    loop {
        for version in versions.iter().rev() {
            if context.output.json {
                writeln!(stdout(), "{version}")?
            } else {
                print(&mut terminal, version, head)?
            }
        }
        terminal.flush()?;
        if args.store.is_file() {
            // This records the file's commits even if no capture runs.
            context.locate_current(&args.store)?;
        }
        // After a second without a commit, this returns the unchanged head.
        let newest = session
            .value("SELECT maniac_wait_commit(?, '1 second')", [head])?
            .as_i64()
            .unwrap_or(head);
        // `--since` has only chosen where to start, so it does not apply to new versions.
        versions = read(&None, head, newest, NO_LIMIT)?.collect();
        head = newest.max(head);
    }
}

/// Returns the row of `maniac_log` for one version, if the branch has it.
pub(crate) fn entry(session: &Session, version: i64) -> Result<Option<Value>> {
    let mut rows = session.records("SELECT * FROM maniac_log WHERE version = ?", [version])?;
    Ok(rows.pop().map(nested))
}

/// Parses the columns of `maniac_log` that hold JSON as text.
fn nested(mut row: JsonObject) -> Value {
    for column in ["tables", "operations"] {
        row[column] = row[column]
            .as_str()
            .and_then(|json| serde_json::from_str(json).ok())
            .unwrap_or_default();
    }
    row.into()
}

/// Prints one version, with its number aligned to that of `head`.
pub(crate) fn print(terminal: &mut Terminal, row: &Value, head: i64) -> Result {
    let digits = head.to_string().len();
    let time = text(&row["time"]);
    let mut spans = vec![
        (Style::Bold, format!("{:>digits$}", text(&row["version"]))),
        (Style::Plain, format!("  {time}")),
    ];
    let changes = changes(row);
    // The kind is shown if the changes would not reveal it, or if there are none.
    if changes.is_empty() || (row["kind"] != "transaction" && row["kind"] != "schema") {
        spans.push((Style::Bold, format!("  ({})", text(&row["kind"]))));
    }
    spans.extend(changes);
    // The counts of a very large transaction are estimates.
    if row["estimated"] == 1 {
        spans.push((Style::Plain, "  (estimated)".to_owned()));
    }
    // Continuation lines start after the version, the time and their two gaps.
    terminal.line(digits + time.len() + 4, spans)
}

/// Describes what a version has changed. Deletes and drops come first, so they are omitted last.
fn changes(row: &Value) -> Vec<Span> {
    // `operations` maps each table to its counts, and to the summaries of its `schema` changes.
    let mut tables: Vec<_> = row["operations"]
        .as_object()
        .into_iter()
        .flatten()
        .collect();
    let mut objects: Vec<_> = tables
        .iter()
        .filter_map(|(_, counts)| counts["schema"].as_array())
        .flatten()
        .map(text)
        .collect();
    objects.sort_by_key(|summary| !summary.starts_with("drop table"));
    tables.retain(|(_, counts)| OPERATIONS.iter().any(|(name, ..)| counts[name].is_number()));
    tables.sort_by_key(|(_, counts)| std::cmp::Reverse(counts["delete"].as_u64()));

    let omitted = |total: usize, noun: &str| {
        (
            Style::Plain,
            format!("  and {} more {noun}", total - MAX_LISTED),
        )
    };
    let mut spans = Vec::new();
    for (table, counts) in tables.iter().take(MAX_LISTED) {
        spans.push((Style::Plain, format!("  {table}")));
        for (name, sign, style) in OPERATIONS {
            if let Some(count) = counts.get(name) {
                spans.push((style, format!(" {sign}{count}")));
            }
        }
    }
    if tables.len() > MAX_LISTED {
        spans.push(omitted(tables.len(), "tables"));
    }

    for summary in objects.iter().take(MAX_LISTED) {
        spans.push((Style::Cyan, format!("  {summary}")));
    }
    if objects.len() > MAX_LISTED {
        spans.push(omitted(objects.len(), "schema changes"));
    }
    spans
}
