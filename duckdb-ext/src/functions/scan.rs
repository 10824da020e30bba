//! `maniac_scan`: a table at any version, or one row of it, read straight from the store's pages.

use std::sync::Arc;

use maniac_base::Version;
use maniac_duckdb_host::{Args, Kind, Parameter, Producer, Scan, ScanFunction, ScanPlan};
use maniac_model::error::{Error, Result};
use maniac_model::schema::{ColumnType, Names, ValueProfile, show};
use maniac_model::source::{BorrowedValue, Reader, Source, SourceTable};
use maniac_model::sql::Name;

use super::fill::{Destination, Filler};
use super::store_args::StoreArgs;
use super::time_zone::version_argument;
use crate::instance::Instance;

pub(crate) static SCAN: ScanFunction<Instance> = ScanFunction {
    name: "maniac_scan",
    description: "Reads a table, or one row by its key, directly from a store.",
    parameters: &[
        Parameter::Positional("store", Kind::Text),
        Parameter::Positional("table_name", Kind::Text),
        Parameter::Named("branch", Kind::Text),
        Parameter::Named("keyfile", Kind::Text),
        Parameter::Named("at", Kind::Version),
        Parameter::Named("key", Kind::Any),
        Parameter::Named("all_varchar", Kind::Boolean),
        Parameter::Named("allow_stale", Kind::Boolean),
    ],
    bind: scan,
};

/// Binds a call: it determines the columns, and returns the function that starts each execution.
fn scan(instance: &Arc<Instance>, args: &Args) -> Result<ScanPlan> {
    let store = StoreArgs::resolve(instance, args)?;
    // The capture lasts as long as the statement, so that each execution can ask it to catch up.
    let capture = store.follow_named_file(instance, args)?;
    let StoreArgs {
        location,
        branch,
        keyfile,
    } = store;
    let name = args.text_at(1, "the table to read")?;
    // The `None` says that this source keeps no capture of a plain file running.
    let source = maniac_source::open(&location, &branch, keyfile.as_deref(), None)?;
    // Keep the store open for the next query, because reopening it must rebuild its page index.
    instance.keep_open(&source);
    let at = match version_argument(args, "at")? {
        Some(version_ref) => Some(source.resolve(&version_ref)?),
        None => None,
    };
    let allows_stale = args.flag("allow_stale");
    // Without `at`, each execution of a prepared statement reads the latest version.
    let current_version = move |source: &dyn Source| {
        let _capture = &capture;
        if let Some(version) = at {
            return Ok(version);
        }
        if !allows_stale {
            maniac_source::prove_current(source)?;
        }
        source.head()
    };
    let version = match at {
        Some(version) => version,
        None => source.head()?,
    };
    let table = find_table(&*source, &location, version, &name)?;

    let all_varchar = args.flag("all_varchar");
    let key = args.values("key").map(|members| {
        let members = members.iter().cloned();
        Vec::from_iter(members.map(|(name, value)| (Name::from(name), value)))
    });
    let mut names = Names::default();
    let mut columns: Vec<(String, ColumnType)> = table
        .columns
        .iter()
        .map(|column| {
            let column_type = if all_varchar {
                ColumnType::Varchar
            } else {
                ColumnType::of_declared(&column.declared)
            };
            (names.claim(&column.name).into(), column_type)
        })
        .collect();
    let rows = {
        let source = source.clone();
        let name = table.name.clone();
        move |version| match &key {
            Some(key) => source.seek(version, &name, key),
            None => source.scan(version, &name),
        }
    };

    // A column without a declared type gets the type that its values have.
    let untyped: Vec<usize> = (0..columns.len())
        .filter(|index| columns[*index].1 == ColumnType::Untyped)
        .collect();
    if !untyped.is_empty() {
        let mut profiles: Vec<_> = untyped
            .iter()
            .map(|_| ValueProfile::of(ColumnType::Untyped, None))
            .collect();
        ValueProfile::count_all(&mut profiles, &mut *rows(version)?.reader(&untyped))?;
        for (index, profile) in untyped.iter().zip(profiles) {
            columns[*index].1 = profile.inferred_type();
        }
    }

    let described: Arc<[(String, ColumnType)]> = columns.clone().into();
    let start = move |projection: &[usize]| {
        let version = current_version(&*source)?;
        if at.is_none() {
            let tables = source.tables(version)?;
            let current = tables.iter().find(|current| current.name == table.name);
            if current != Some(&table) {
                return Err(Error::input(format!(
                    "table {} has changed since the query was prepared",
                    table.name
                )));
            }
        }

        let columns = Vec::from_iter(projection.iter().map(|index| described[*index].clone()));
        let scan = rows(version)?;
        let name = table.name.clone();
        let projection = projection.to_vec();
        Ok(Scan::new(scan.parts(), move || {
            producer(
                scan.clone().reader(&projection),
                name.clone(),
                columns.clone(),
            )
        }))
    };
    Ok(ScanPlan {
        columns,
        start: Box::new(start),
    })
}

/// Returns the table with this name, or the most specific reason why it cannot be read.
fn find_table(
    source: &dyn Source,
    location: &str,
    version: Version,
    name: &str,
) -> Result<SourceTable> {
    let tables = source.tables(version)?;
    if let Some(table) = tables.iter().find(|table| table.name == name) {
        return Ok(table.clone());
    }

    if let Some(reason) = source.refusal(version, name)? {
        return Err(Error::input(format!("{location}: {reason}")));
    }
    // A table with a damaged definition is absent from the list, and this reports the damage.
    let missing_name = Name::from(name);
    source.check_readable(version, Arc::new(move |table, _| missing_name == table))?;
    let names: Vec<&str> = tables.iter().map(|table| table.name.as_str()).collect();
    let names = if names.is_empty() {
        "none".to_string()
    } else {
        names.join(", ")
    };
    Err(Error::not_found(format!(
        "{location} has no table {name} at version {version} (tables: {names})"
    )))
}

/// `columns` are the names and types of the reader's columns.
fn producer(
    mut reader: Box<dyn Reader>,
    table: Name,
    columns: Vec<(String, ColumnType)>,
) -> Producer {
    let mut filler = Filler::default();
    Box::new(move |limit, out| {
        reader.read(limit, &mut |first, rows| {
            for (index, (name, column)) in columns.iter().enumerate() {
                // Unlike a mirror, a scan cannot widen a column, so a value that does not fit is an
                // error.
                let mut refuse = |_: usize, value: &BorrowedValue<'_>| {
                    Err(mismatch_error(&table, name, *column, value))
                };
                let destination = Destination {
                    out,
                    column: index,
                    first_row: first,
                };
                filler.fill(rows, index, *column, destination, &mut refuse)?;
            }
            Ok(())
        })
    })
}

#[cold]
fn mismatch_error(table: &str, name: &str, column: ColumnType, value: &BorrowedValue<'_>) -> Error {
    Error::input(format!(
        "column {name} of table {table} holds {}, which is not a {column}: read it as text with all_varchar := true",
        show(value)
    ))
}
