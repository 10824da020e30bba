//! Has DuckDB write the result of `maniac query` in the requested format.

use std::io::{self, Write};
use std::thread;

use maniac_disk::os::path_of_pipe;
use maniac_duckdb_host::{Row, Session};
use maniac_model::error::{Error, Result};
use maniac_model::sql::{Joined, Sql, ident, literal, sql};
use maniac_route::protocol::Format;
use serde_json::Value;

pub(crate) type Output<'a> = &'a mut (dyn Write + Send);

/// Runs one SELECT, and writes its rows. `may_open_files` is false if DuckDB's external access is
/// disabled, as it is for a mirror that serves the Quack protocol. COPY cannot be used then.
pub(crate) fn write(
    session: &Session,
    query: &str,
    format: Format,
    may_open_files: bool,
    out: Output<'_>,
) -> Result<()> {
    // DuckDB's function `query` accepts only a single SELECT, so the text cannot change anything.
    let from = sql!("FROM query({})", literal(query));
    match (format, may_open_files) {
        (Format::Csv, true) => copy(session, &from, "csv", out),
        (Format::Parquet, true) => copy(
            session,
            &with_exact_integers(session, &from)?,
            "parquet",
            out,
        ),
        (Format::Parquet, false) => Err(Error::input(
            "a mirror with `quack` cannot write Parquet: use --csv, or another mirror",
        )),
        _ => write_lines(session, &from, format, out),
    }
}

/// Casts the HUGEINT columns, such as sums of integers, to DECIMAL. DuckDB would write them to
/// Parquet as DOUBLE.
fn with_exact_integers(session: &Session, from: &Sql) -> Result<Sql> {
    let wide = session.query(&sql!(
        "SELECT column_name FROM (DESCRIBE {from}) WHERE suffix(column_type, 'HUGEINT')"
    ))?;
    if wide.is_empty() {
        return Ok(from.clone());
    }
    let casts = wide
        .iter()
        .flatten()
        .flatten()
        .map(|name| sql!("{0}::DECIMAL(38, 0) AS {0}", ident(name)))
        .joined(", ");
    Ok(sql!("SELECT * REPLACE ({casts}) {from}"))
}

/// Runs COPY into a pipe, so that the rows of an encrypted store reach no disk.
fn copy(session: &Session, from: &Sql, format: &str, out: Output<'_>) -> Result<()> {
    let (mut reader, writer) = io::pipe().map_err(Error::source)?;
    let path = literal(&path_of_pipe(&writer));
    // A table load may have turned this off for the connection. ORDER BY works without it.
    drop(session.set("preserve_insertion_order", true));
    thread::scope(|scope| {
        let relay = scope.spawn(move || {
            let relayed = io::copy(&mut reader, out);
            // Closing the pipe early would send SIGPIPE to the shell, so drain it after a failure.
            let drained = io::copy(&mut reader, &mut io::sink());
            relayed.and(drained)
        });
        let copied = session.run(&sql!(
            "COPY ({from}) TO {path} (FORMAT {}, USE_TMP_FILE false)",
            literal(format)
        ));
        // The relay sees the end of the pipe only when this end is closed too.
        drop(writer);
        let relayed = relay
            .join()
            .unwrap_or_else(|panic| std::panic::resume_unwind(panic));
        copied?;
        relayed.map_err(Error::source)?;
        Ok(())
    })
}

/// How a format arranges the rows of a result.
struct Framing {
    /// The text before the first row.
    header: String,
    /// The arguments of `concat` that format one row.
    line: Sql,
    /// The text between two rows.
    separator: &'static str,
    /// The text after the last row.
    footer: &'static str,
}

/// Formats each row with an expression. COPY would write NaN and long decimals as inexact JSON.
fn write_lines(session: &Session, from: &Sql, format: Format, out: Output<'_>) -> Result<()> {
    let columns = session.query(&sql!(
        "SELECT column_name, column_type FROM (DESCRIBE {from})"
    ))?;
    let mut names: Vec<String> = Vec::new();
    let mut types: Vec<String> = Vec::new();
    for mut row in columns.into_iter().map(Row::from) {
        names.push(row.optional()?.unwrap_or_default());
        types.push(row.optional()?.unwrap_or_default());
    }

    let field = |index: usize| {
        // `#n` refers to a column by its position, since names may repeat.
        let column = sql!("#{}", index + 1);
        match format {
            Format::Csv => csv_field(&sql!("{column}::VARCHAR")),
            Format::Json => {
                let key = literal(&format!("{}:", Value::from(names[index].as_str())));
                sql!("{key}, {}", json_value(&column, &types[index]))
            }
            _ => json_value(&column, &types[index]),
        }
    };
    let fields = (0..names.len()).map(field).joined(", ',', ");
    let Framing {
        mut header,
        line,
        separator,
        footer,
    } = match format {
        Format::Csv => {
            let header = names
                .iter()
                .map(|name| csv_field(&literal(name)))
                .joined(", ',', ");
            let header = session.value(&sql!("SELECT concat({header}, chr(10))"))?;
            Framing {
                header: header.unwrap_or_default(),
                line: sql!("{fields}, chr(10)"),
                separator: "",
                footer: "",
            }
        }
        Format::Json => Framing {
            header: "[".into(),
            line: sql!("'{{', {fields}, '}}'"),
            separator: ",\n",
            footer: "]\n",
        },
        // The remaining format is a line with the column names, and then a JSON array for each row.
        _ => Framing {
            header: format!("{}\n", Value::from(names.clone())),
            line: sql!("'[', {fields}, ']', chr(10)"),
            separator: "",
            footer: "",
        },
    };

    // The header goes out with the first row, so that a query which fails at once writes nothing.
    let mut before = "";
    session.for_each_row(&sql!("SELECT concat({line}) {from}"), &mut |row| {
        let header = std::mem::take(&mut header);
        let before = std::mem::replace(&mut before, separator);
        let text = row[0].as_deref().unwrap_or_default();
        write!(out, "{header}{before}{text}").map_err(Error::source)
    })?;
    write!(out, "{header}{footer}").map_err(Error::source)
}

/// As in COPY, NULL is empty, and an empty text is quoted.
fn csv_field(text: &Sql) -> Sql {
    sql!(
        r#"if(regexp_matches({text}, '^$|[,"\r\n]'), '"' || replace({text}, '"', '""') || '"', {text})"#
    )
}

/// Returns a number or a boolean if that represents the value exactly, and otherwise a string.
fn json_value(column: &Sql, type_name: &str) -> Sql {
    let text = sql!("{column}::VARCHAR");
    let is_integer = sql!("TRY_CAST({column} AS BIGINT)::VARCHAR = {column}::VARCHAR");
    // A wider integer is a number only if it fits a BIGINT, and a DECIMAL also if a DOUBLE has
    // enough digits.
    let is_exact = match type_name {
        "BOOLEAN" | "BIGINT" => "true".into(),
        "FLOAT" | "DOUBLE" => sql!("isfinite({column})"),
        name if name.ends_with("INT") || name.ends_with("INTEGER") => is_integer,
        name if name.starts_with("DECIMAL") && name.ends_with(')') => {
            let is_short = sql!(
                "length(replace(trim({text}, '-0.'), '.', '')) <= {}",
                f64::DIGITS
            );
            return sql!(
                "coalesce(if({is_integer}, {text}, if({is_short}, {text}::DOUBLE::VARCHAR, to_json({text})::VARCHAR)), 'null')"
            );
        }
        _ => "false".into(),
    };
    sql!("coalesce(if({is_exact}, {text}, to_json({text})::VARCHAR), 'null')")
}
