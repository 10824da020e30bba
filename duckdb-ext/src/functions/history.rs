//! Functions that read a store's metadata and history directly, such as `maniac_log`. Their
//! [columns and rows](maniac_history::relations) are shared with the SQLite extension.

use std::sync::Arc;

use maniac_base::BranchId;
use maniac_duckdb_host::{Args, Field, Function, Kind, Parameter, Rows};
use maniac_history::relations::{self, ChangesOf, EventsOf, LogOf, Point, Relation, Type};
use maniac_history::{HistoryError, Stream};
use maniac_mirror::AlteredColumn;
use maniac_model::error::{Error, Result};
use maniac_model::schema::ColumnType;
use maniac_model::source::Source;
use maniac_model::sql::Name;
use maniac_source::{LocalSource, StoreRelation};
use maniac_store::Store;

use super::store_args::StoreArgs;
use super::time_zone::version_argument;
use crate::instance::Instance;

const STORE: Parameter = Parameter::Positional("store", Kind::Text);
const FROM_VERSION: Parameter = Parameter::Named("from_version", Kind::Version);
const TO_VERSION: Parameter = Parameter::Named("to_version", Kind::Version);
const BRANCH: Parameter = Parameter::Named("branch", Kind::Text);
const KEYFILE: Parameter = Parameter::Named("keyfile", Kind::Text);

/// Declares a function that has the name, the description and the columns of a shared relation.
macro_rules! relation_function {
    ($relation:expr, $parameters:expr, $start:expr) => {
        Function {
            name: $relation.name,
            description: $relation.description,
            parameters: $parameters,
            columns: &$crate::functions::history::columns::<{ $relation.columns.len() }>(
                &$relation,
                &[],
            ),
            is_long: |_, _| false,
            start: $start,
        }
    };
}
pub(super) use relation_function;

pub(crate) static CHANGES: Function<Instance> = relation_function!(
    relations::CHANGES,
    &[STORE, FROM_VERSION, TO_VERSION, BRANCH, KEYFILE],
    |instance, args| {
        let of = ChangesOf {
            from: version_argument(args, "from_version")?.map(Point::Text),
            to: version_argument(args, "to_version")?.map(Point::Text),
            ..ChangesOf::default()
        };
        read(instance, args, |store, branch| {
            relations::changes(store, branch, of)
        })
    }
);

pub(crate) static EVENTS: Function<Instance> = relation_function!(
    relations::EVENTS,
    &[
        STORE,
        FROM_VERSION,
        TO_VERSION,
        BRANCH,
        Parameter::Named("name", Kind::Text),
        Parameter::Named("tables", Kind::Text),
        Parameter::Named("snapshot", Kind::Text),
        Parameter::Named("format", Kind::Text),
        Parameter::Named("on_mismatch", Kind::Text),
        Parameter::Named("time_unit", Kind::Text),
        Parameter::Named("replace_by", Kind::Text),
        KEYFILE,
    ],
    |instance, args| {
        let location = StoreArgs::resolve(instance, args)?.location;
        let is_remote = maniac_base::SourceKind::of(&location).is_remote();
        let of = EventsOf {
            from: version_argument(args, "from_version")?.map(Point::Text),
            to: version_argument(args, "to_version")?.map(Point::Text),
            name: args.text("name"),
            url: is_remote.then_some(location),
            tables: args.text("tables"),
            snapshot: args.text("snapshot"),
            format: args.text("format"),
            on_mismatch: args.text("on_mismatch"),
            time_unit: args.text("time_unit"),
            replace_by: args.text("replace_by"),
        };
        read(instance, args, |store, branch| {
            relations::events(&Stream::new(store, branch), of)
        })
    }
);

pub(crate) static DIFF: Function<Instance> = relation_function!(
    relations::DIFF,
    &[
        STORE,
        FROM_VERSION,
        TO_VERSION,
        Parameter::Named("table_name", Kind::Text),
        BRANCH,
        KEYFILE
    ],
    |instance, args| {
        let Some(from) = version_argument(args, "from_version")?.map(Point::Text) else {
            return Err(Error::input(
                "from_version is required: give a branch, version, time or tag",
            ));
        };
        let to = version_argument(args, "to_version")?.map(Point::Text);
        let table = args.text("table_name").map(Name::from);
        read(instance, args, |store, branch| {
            let to = match to {
                Some(to) => to,
                None => Point::Version(store.branch_head(branch)?.0 as i64),
            };
            relations::diff(
                &from.snapshot(store, branch)?,
                &to.snapshot(store, branch)?,
                table,
            )
        })
    }
);

pub(crate) static LOG: Function<Instance> =
    relation_function!(relations::LOG, &[STORE, BRANCH, KEYFILE], log);

/// Returns the log. That of a cluster's URL begins with a row for the versions that it lacks.
fn log(instance: &Arc<Instance>, args: &Args) -> Result<Rows> {
    let source = source_of(instance, args)?;
    let omitted = source.unreplicated_history()?.map(|last| {
        let field = |(column, _): &(&str, _)| match *column {
            "version" => Field::Integer(last.0 as i64),
            "kind" => Field::text(format!(
                "versions up to {last} are not replicated: no node of the URL retains them"
            )),
            _ => Field::Null,
        };
        Ok(relations::LOG.columns.iter().map(field).collect())
    });
    let entries = source.read(|store, branch| relations::log(store, branch, LogOf::default()))?;
    Ok(Box::new(omitted.into_iter().chain(rows(entries))))
}

pub(crate) static BRANCHES: Function<Instance> =
    relation_function!(relations::BRANCHES, &[STORE, KEYFILE], |instance, args| {
        read_relation(instance, args, relations::branches)
    });

pub(crate) static TAGS: Function<Instance> =
    relation_function!(relations::TAGS, &[STORE, KEYFILE], |instance, args| {
        read_relation(instance, args, relations::tags)
    });

pub(crate) static FSCK: Function<Instance> =
    relation_function!(relations::FSCK, &[STORE, KEYFILE], |instance, args| {
        read_store(instance, args, maniac_source::fsck)
    });

pub(crate) static REMOTE: Function<Instance> =
    relation_function!(relations::REMOTE, &[STORE, KEYFILE], |instance, args| {
        read_relation(instance, args, relations::remote)
    });

pub(crate) static CAPTURE: Function<Instance> = relation_function!(
    maniac_follow::CAPTURE,
    &[STORE, KEYFILE],
    |instance, args| { read_store(instance, args, maniac_source::capture) }
);

pub(crate) static ABOUT: Function<Instance> = relation_function!(
    relations::STORE,
    &[STORE, BRANCH, KEYFILE],
    |instance, args| {
        let StoreArgs {
            location,
            branch,
            keyfile,
        } = StoreArgs::resolve(instance, args)?;
        let source = LocalSource::open(&location, &branch, keyfile.as_deref())?;
        source
            .read(|store, branch| relations::store(store, branch, store.branch_head(branch)?))
            .map(rows)
    }
);

/// The columns of `maniac_tables` that exist only in DuckDB.
const MIRRORED: [(&str, Kind); 4] = [
    ("mirror_type", Kind::Text),
    ("widened", Kind::Text),
    ("named", Kind::Text),
    ("reason", Kind::Text),
];

pub(crate) static TABLES: Function<Instance> = Function {
    name: relations::TABLES.name,
    description: relations::TABLES.description,
    parameters: &[STORE, BRANCH, KEYFILE],
    columns: &columns::<{ relations::TABLES.columns.len() + MIRRORED.len() }>(
        &relations::TABLES,
        &MIRRORED,
    ),
    is_long: |_, _| false,
    start: tables,
};

/// Returns a relation's columns, followed by `more`. `N` is the total number of columns.
pub(crate) const fn columns<const N: usize>(
    relation: &Relation,
    more: &[(&'static str, Kind)],
) -> [(&'static str, Kind); N] {
    // Iterators are not available in a `const fn`, so the loops count by hand.
    let mut columns = [("", Kind::Text); N];
    let mut n = 0;
    while n < relation.columns.len() {
        let (name, kind) = relation.columns[n];
        let kind = match kind {
            Type::Integer => Kind::Integer,
            Type::Real => Kind::Double,
            Type::Text => Kind::Text,
            Type::Time => Kind::Timestamp,
        };
        columns[n] = (name, kind);
        n += 1;
    }
    while n < N {
        columns[n] = more[n - relation.columns.len()];
        n += 1;
    }
    columns
}

/// Converts a relation's row to DuckDB's values. Its times change from milliseconds to
/// microseconds.
pub(crate) fn fields(row: relations::Row) -> Vec<Field> {
    let field = |field| match field {
        relations::Field::Null => Field::Null,
        relations::Field::Integer(number) => Field::Integer(number),
        relations::Field::Real(number) => Field::Double(number),
        relations::Field::Text(text) => Field::Text(text),
        relations::Field::Time(ms) => Field::Integer(ms.saturating_mul(1000)),
    };
    row.into_iter().map(field).collect()
}

fn rows(rows: maniac_source::Rows) -> Rows {
    Box::new(rows.map(|row| row.map(fields)))
}

/// Opens the branch that a call names.
fn source_of(instance: &Instance, args: &Args) -> Result<LocalSource> {
    let store = StoreArgs::resolve(instance, args)?;
    store.follow_named_file(instance, args)?;
    LocalSource::open(&store.location, &store.branch, store.keyfile.as_deref())
}

/// Reads a relation that describes the whole store.
fn read_store(
    instance: &Instance,
    args: &Args,
    read: impl FnOnce(&str, Option<&str>) -> Result<maniac_source::Rows>,
) -> Result<Rows> {
    let store = StoreArgs::resolve(instance, args)?;
    read(&store.location, store.keyfile.as_deref()).map(rows)
}

fn read_relation(instance: &Instance, args: &Args, read: StoreRelation) -> Result<Rows> {
    read_store(instance, args, |location, keyfile| {
        maniac_source::relation(location, keyfile, read)
    })
}

/// Reads a relation of the branch that the call names.
fn read(
    instance: &Instance,
    args: &Args,
    read: impl FnOnce(&Arc<Store>, BranchId) -> std::result::Result<relations::Rows, HistoryError>,
) -> Result<Rows> {
    Ok(rows(source_of(instance, args)?.read(read)?))
}

const NOT_STORED: &str =
    "a VIRTUAL generated column has no values in the store: declare it STORED to mirror them";

/// Lists the source columns, with their types and names in the attached mirrors of the branch.
fn tables(instance: &Arc<Instance>, args: &Args) -> Result<Rows> {
    let source = source_of(instance, args)?;
    let identity = source.identity();
    let mut differing: Vec<(Name, Vec<AlteredColumn>)> = Vec::new();
    for mirror in instance.mirrors() {
        let mirrored = mirror.source.identity();
        if mirrored.store == identity.store && mirrored.branch_id == identity.branch_id {
            differing.push((mirror.name.clone(), mirror.report().altered_columns));
        }
    }

    let columns = source.read(|store, branch| {
        let schema = Stream::new(store, branch).schema(store.branch_head(branch)?)?;
        Ok(relations::tables(&schema))
    })?;
    Ok(Box::new(
        columns.map(move |row| Ok(mirrored(fields(row?), &differing))),
    ))
}

/// Appends the `MIRRORED` columns to a row. `differing` has the altered columns of each mirror.
fn mirrored(mut row: Vec<Field>, differing: &[(Name, Vec<AlteredColumn>)]) -> Vec<Field> {
    let [
        Field::Text(table),
        Field::Text(column),
        position,
        Field::Text(declared),
        key_position,
    ] = &row[..]
    else {
        unreachable!("the columns of maniac_tables")
    };
    // The position in the key counts from 1, and is 0 for other columns.
    let in_key = matches!(key_position, Field::Integer(1..));

    // This lists one kind of alteration of the column, for each mirror that has it.
    let describe = |alteration: fn(&AlteredColumn) -> &Option<String>| {
        let mut parts = Vec::new();
        for (mirror, columns) in differing {
            for altered in columns {
                let is_this_column = altered.table == *table
                    && altered.column == *column
                    && altered.in_key == in_key;
                if is_this_column && let Some(text) = alteration(altered) {
                    parts.push(format!("{mirror}: {text}"));
                }
            }
        }
        if parts.is_empty() {
            Field::Null
        } else {
            Field::text(parts.join("; "))
        }
    };

    // A VIRTUAL generated column has no position, because it is not stored.
    let more = match position {
        Field::Null => [
            Field::Null,
            Field::Null,
            Field::Null,
            Field::text(NOT_STORED),
        ],
        _ => {
            let mirror_type = Field::text(ColumnType::of_declared(declared).to_string());
            [
                mirror_type,
                describe(|altered| &altered.steps),
                describe(|altered| &altered.name),
                Field::Null,
            ]
        }
    };
    row.extend(more);
    row
}
