//! The subcommands `diff`, `show` and `blame`.

use maniac_base::Kind;
use serde::Deserialize;
use sqlite_maniac::rusqlite::types::Value;

use super::log;
use crate::args::{Blame, Diff, DiffOptions, RowFilter, Selection, Show};
use crate::context::{Context, Session};
use crate::failure::{Failure, Result};
use crate::output::diff_view;
use crate::output::escaped;
use crate::output::terminal::{Terminal, width_of};
use crate::times;

pub(crate) fn diff(context: &Context, args: &Diff) -> Result {
    let selection = Selection {
        branch: args.options.branch.clone(),
        at: None,
    };
    let session = context.open(&args.store, &selection)?;
    let (from, to) = match &args.to {
        Some(to) => (&*args.from, &**to),
        // `maniac_diff` itself resolves A...B.
        None if args.from.contains("...") => (&*args.from, ""),
        // A range A..B has both ends. Without one, the empty text stands for the head.
        None => args.from.split_once("..").unwrap_or((&args.from, "")),
    };
    // Refuse a time that is in the future, or whose zone is uncertain.
    times::check_unless_branch(&session, from)?;
    times::check_unless_branch(&session, to)?;

    // A...B names both ends itself, so it takes no second argument.
    let to = if !to.is_empty() {
        Value::Text(to.to_owned())
    } else if from.contains("...") {
        Value::Null
    } else {
        Value::Integer(session.head()?)
    };
    let from = Value::Text(from.to_owned());
    print(context, &session, from, to, &args.options)
}

pub(crate) fn show(context: &Context, args: &Show) -> Result {
    let selection = Selection {
        branch: args.options.branch.clone(),
        at: Some(args.version.clone()),
    };
    let session = context.open(&args.store, &selection)?;
    // A tag or a time has been resolved by opening the session, whose head is then that version.
    let version = args.version.parse().unwrap_or(session.head()?);
    let Some(entry) = log::entry(&session, version)? else {
        let message = format!(
            "the log of this branch has no version {version}: see `maniac log`, or give --branch"
        );
        return Err(Failure::new(Kind::NotFound, message));
    };
    if !context.output.json && !args.options.sql {
        let mut terminal = Terminal::new();
        log::print(&mut terminal, &entry, version)?;
        // A line without spans is blank.
        terminal.line(0, [])?;
        terminal.flush()?;
    }
    // The changes of a transaction are the difference from the version before it.
    let previous = Value::Integer(version - 1);
    print(
        context,
        &session,
        previous,
        Value::Integer(version),
        &args.options,
    )
}

/// Prints the difference between two arguments of `maniac_diff`.
fn print(
    context: &Context,
    session: &Session,
    from: Value,
    to: Value,
    options: &DiffOptions,
) -> Result {
    const SCRIPT: &str = "SELECT sql FROM maniac_diff_sql(?, ?, ?)";
    // A shadow table that is asked for by name is printed like any other.
    const ROWS: &str = "SELECT table_name, op, key, old, new, iif(?3 IS NULL, shadow_of, NULL) \
                        FROM maniac_diff(?1, ?2, ?3, ?4)";

    let RowFilter { table, key } = &options.rows;
    if options.stat {
        diff_view::print_stat(context.output, session, ROWS, (from, to, table, key))
    } else if options.sql {
        session.print_script(context.output, SCRIPT, (from, to, table))
    } else {
        diff_view::print(context.output, session, ROWS, (from, to, table, key))
    }
}

/// A row of `maniac_blame`.
#[derive(Deserialize)]
struct BlamedColumn {
    column_name: String,
    /// The version that last changed the column, if it is retained.
    version: Option<u64>,
    time: Option<String>,
    /// The value as JSON text.
    value: String,
}

pub(crate) fn blame(context: &Context, args: &Blame) -> Result {
    /// The width of the version and the time, with the gaps between all columns.
    const FIXED_WIDTH: usize = 40;
    let session = context.open(&args.store, &args.selection)?;
    let rows: Vec<BlamedColumn> =
        session.rows("SELECT * FROM maniac_blame(?, ?)", [&args.table, &args.key])?;

    // The values get the width that the other columns leave.
    let columns = ["column_name", "version", "time", "value"].map(str::to_owned);
    let name_width = rows
        .iter()
        .map(|row| width_of(&escaped(&row.column_name)))
        .fold(columns[0].len(), usize::max);
    let width = Terminal::new()
        .width
        .saturating_sub(name_width + FIXED_WIDTH);
    let rows = rows.into_iter().map(|row| {
        let value = serde_json::from_str(&row.value).unwrap_or_default();
        let value = if context.output.json {
            value
        } else {
            // The excerpt of a long value starts at byte 0.
            diff_view::abbreviate(&value, 0, width).into()
        };
        Ok(vec![
            row.column_name.into(),
            row.version.into(),
            row.time.into(),
            value,
        ])
    });
    context.output.rows(&columns, rows)
}
