//! The subcommand `log`.

use std::io::{Write, stdout};

use serde::Deserialize;
use serde_json::json;

use crate::args::Log;
use crate::context::{Context, Session};
use crate::failure::Result;
use crate::output::escaped;
use crate::output::terminal::{Span, Style, Terminal};
use crate::results::{Members, Verbatim};
use crate::signals;

/// A version lists this many tables, and this many schema changes.
const MAX_LISTED: usize = 8;
/// The longest range of versions in one query, which a signal cannot interrupt between two matches.
const MAX_SPAN: i64 = 1 << 16;
/// The argument of LIMIT for all rows.
const NO_LIMIT: i64 = -1;

/// A row of `maniac_log`.
#[derive(Deserialize)]
pub(crate) struct LogEntry {
    version: i64,
    time: String,
    kind: String,
    /// It is 1 for a very large transaction, whose counts are estimates.
    estimated: i64,
    operations: Members<TableOperations>,
}

/// What a version has done to one table. An operation that it has not used has no count.
#[derive(Deserialize)]
struct TableOperations {
    insert: Option<u64>,
    update: Option<u64>,
    delete: Option<u64>,
    /// The summaries of the schema changes.
    #[serde(default)]
    schema: Vec<String>,
}

impl TableOperations {
    /// Returns each count with its sign and its colour.
    fn counts(&self) -> impl Iterator<Item = Span> {
        let operations = [
            (self.insert, '+', Style::Green),
            (self.update, '~', Style::Yellow),
            (self.delete, '-', Style::Red),
        ];
        operations
            .into_iter()
            .filter_map(|(count, sign, style)| Some((style, format!(" {sign}{}", count?))))
    }
}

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
        session.nested_rows::<Verbatim<LogEntry>>(SQL, parameters)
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
            return context.output.done("No version matches.", &json!(versions));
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
                writeln!(stdout(), "{}", version.json)?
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
        let newest: i64 = session.scalar("SELECT maniac_wait_commit(?, '1 second')", [head])?;
        // `--since` has only chosen where to start, so it does not apply to new versions.
        versions = read(&None, head, newest, NO_LIMIT)?;
        head = newest.max(head);
    }
}

/// Returns the row of `maniac_log` for one version, if the branch has it.
pub(crate) fn entry(session: &Session, version: i64) -> Result<Option<Verbatim<LogEntry>>> {
    let mut rows = session.nested_rows("SELECT * FROM maniac_log WHERE version = ?", [version])?;
    Ok(rows.pop())
}

/// Prints one version, with its number aligned to that of `head`.
pub(crate) fn print(terminal: &mut Terminal, row: &LogEntry, head: i64) -> Result {
    let digits = head.to_string().len();
    let time = &row.time;
    let mut spans = vec![
        (Style::Bold, format!("{:>digits$}", row.version)),
        (Style::Plain, format!("  {time}")),
    ];
    let changes = changes(row);
    // The kind is shown if the changes would not reveal it, or if there are none.
    if changes.is_empty() || (row.kind != "transaction" && row.kind != "schema") {
        spans.push((Style::Bold, format!("  ({})", row.kind)));
    }
    spans.extend(changes);
    if row.estimated == 1 {
        spans.push((Style::Plain, "  (estimated)".to_owned()));
    }
    // Continuation lines start after the version, the time and their two gaps.
    terminal.line(digits + time.len() + 4, spans)
}

/// Describes what a version has changed. Deletes and drops come first, so they are omitted last.
fn changes(row: &LogEntry) -> Vec<Span> {
    let mut tables = Vec::from_iter(&row.operations.0);
    let mut objects: Vec<_> = tables
        .iter()
        .flat_map(|(_, operations)| &operations.schema)
        .map(|summary| escaped(summary))
        .collect();
    objects.sort_by_key(|summary| !summary.starts_with("drop table"));
    tables.retain(|(_, operations)| operations.counts().next().is_some());
    tables.sort_by_key(|(_, operations)| std::cmp::Reverse(operations.delete));

    let omitted = |total: usize, noun: &str| {
        (
            Style::Plain,
            format!("  and {} more {noun}", total - MAX_LISTED),
        )
    };
    let mut spans = Vec::new();
    for (table, operations) in tables.iter().take(MAX_LISTED) {
        spans.push((Style::Plain, format!("  {table}")));
        spans.extend(operations.counts());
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
