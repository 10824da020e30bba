//! Parses, validates and binds the expressions of [mappings](maniac_model::schema::Mapping) with
//! DuckDB.
//!
//! An expression must be a deterministic function of its row. DuckDB rejects most others inside
//! TRY, and `check_deterministic` rejects the rest.
//!
//! Binding lets DuckDB resolve an expression's names and infer its type, without running it.

use std::collections::BTreeSet;
use std::sync::Arc;

use maniac_duckdb_host::Session;
use maniac_duckdb_host::sessions::Lease;
use maniac_model::error::{DatabaseCause, Error, Result};
use maniac_model::schema::{
    ColumnType, Mapping, MappingError, MirrorTable, Names, Projection, keep_widened, map_table,
    null_on_error,
};
use maniac_model::source::SourceTable;
use maniac_model::sql::{Joined, Name, Sql, ident, literals, sql};
use maniac_sink::Target;
use maniac_views::row_expression::{self, Refusal, Uses};

use crate::privacy::mask;

/// Functions of the session or the time that DuckDB lists as consistent, or does not list.
const SESSION_DEPENDENT: [&str; 16] = [
    "age",
    "current_localtime",
    "current_localtimestamp",
    "current_role",
    "current_setting",
    "current_time",
    "current_timestamp",
    "current_user",
    "getenv",
    "getvariable",
    "localtime",
    "localtimestamp",
    "pg_conf_load_time",
    "session_user",
    "user",
    "version",
];

/// Checks that a mapping's expressions depend only on their row. Reads all attached databases.
///
/// # Errors
/// Returns `Mapping` for an invalid or nondeterministic expression, or DuckDB's error.
pub fn check_deterministic(session: &Lease, source: &SourceTable, mapping: &Mapping) -> Result<()> {
    for (key, expression) in mapping.expressions() {
        let mapping_error =
            |message| table_error(&source.name, MappingError::new(key.clone(), message));
        let mut uses = read(session, expression)?.map_err(mapping_error)?;
        // A name that is not a column may be a function that is written without parentheses.
        let is_column = |name: &Name| source.columns.iter().any(|column| column.name == *name);
        uses.functions.extend(
            std::mem::take(&mut uses.names)
                .into_iter()
                .filter(|name| !is_column(name))
                .map(|name| name.folded()),
        );
        let session_dependent = uses
            .functions
            .iter()
            .find(|name| SESSION_DEPENDENT.contains(&name.as_str()));
        let nondeterministic = match session_dependent {
            Some(name) => Some(name.clone()),
            None => nondeterministic(session, &uses)?,
        };
        if let Some(name) = nondeterministic {
            return Err(mapping_error(format!(
                "{name} may return different results for the same row: use only the row's own values"
            )));
        }
    }
    Ok(())
}

/// Returns a used function that is volatile, or a used type or macro that a user can redefine.
fn nondeterministic(session: &Lease, uses: &Uses) -> Result<Option<String>> {
    // DuckDB 2.0 marks overloads that use the time zone as inconsistent. The mirror's time zone is
    // fixed, so one consistent overload suffices.
    let functions = sql!(
        "SELECT function_name FROM duckdb_functions() WHERE lower(function_name) IN ({}) GROUP BY function_name \
         HAVING bool_or(function_type = 'scalar') AND NOT bool_or(stability = 'CONSISTENT') \
         OR bool_or(function_type = 'macro' AND (NOT internal OR regexp_matches(macro_definition, 'current_')))",
        literals(&uses.functions)
    );
    let types = sql!(
        "SELECT type_name FROM duckdb_types() WHERE lower(type_name) IN ({}) AND NOT internal",
        literals(&uses.types)
    );

    let mut queries = Vec::new();
    if !uses.functions.is_empty() {
        queries.push(functions);
    }
    if !uses.types.is_empty() {
        queries.push(types);
    }
    if queries.is_empty() {
        return Ok(None);
    }
    session.with_lakes_paused(|session| {
        session.value(&sql!("{} LIMIT 1", queries.iter().joined(" UNION ALL ")))
    })
}

/// Returns the mirror table for a source table, without reserving its name. Columns that were
/// widened in `former` stay widened. Returns `None` if the table has no mapping.
pub(crate) fn form(
    session: &Session,
    target: &Target,
    mapping: Option<Mapping>,
    source: &SourceTable,
    former: Option<&MirrorTable>,
) -> Result<Option<MirrorTable>> {
    let Some(mapping) = &mapping else {
        return Ok(None);
    };
    let mut table = unprojected(target, mapping, source, former);
    project(session, target, mapping, &mut table)?;
    Ok(Some(table))
}

/// Returns a mapped table before [`project`]: with its name, and the types of its source columns.
pub(crate) fn unprojected(
    target: &Target,
    mapping: &Mapping,
    source: &SourceTable,
    former: Option<&MirrorTable>,
) -> MirrorTable {
    // The names are set below and by the mapping, so none is reserved here.
    let mut table = MirrorTable::of_source(source, &mut Names::default(), &Names::default());
    if let Some(former) = former {
        keep_widened(former, &mut table);
    }
    // A column that the former mapping did not use was VARCHAR without having been widened, so give
    // it its declared type again.
    for column in &mut table.columns {
        if column.column_type == ColumnType::Varchar && column.narrower.is_empty() {
            column.column_type = ColumnType::of_declared(&column.declared);
        }
    }
    table.name = mapping.target.as_deref().unwrap_or(&source.name).into();
    table.in_zone(target.time_zone)
}

/// Sets a table's projection from its mapping.
pub(crate) fn project(
    session: &Session,
    target: &Target,
    mapping: &Mapping,
    table: &mut MirrorTable,
) -> Result<()> {
    let mut names = BTreeSet::new();
    for (key, expression) in mapping.expressions() {
        if let Some(reason) = mask::missing_key(expression) {
            return Err(table_error(&table.source, MappingError::new(key, reason)));
        }
        // The outer error is DuckDB's failure, and the inner one the reason why the expression is
        // refused.
        match read(session, expression)? {
            Ok(uses) => names.extend(uses.names),
            Err(message) => {
                return Err(table_error(&table.source, MappingError::new(key, message)));
            }
        }
    }
    if let Some(reserved) = target.downstream_reserved_names() {
        // The lake tier adopts the mapping later, when an error can no longer reach the caller. So
        // check the mapping against the lake's reserved names now.
        map_table(mapping, &mut table.clone(), &names, &reserved)
            .map_err(|problem| table_error(&table.source, problem))?;
    }
    map_table(mapping, table, &names, &target.reserved_names())
        .map_err(|problem| table_error(&table.source, problem))?;
    bind(session, target, table)
}

/// Infers the types of a mapped table's columns, and checks that the target supports them.
pub(crate) fn bind(session: &Session, target: &Target, table: &mut MirrorTable) -> Result<()> {
    let Some(projection) = &table.projection else {
        return Ok(());
    };

    // Let DuckDB describe the mapping of a row of NULLs that has the table's types.
    let columns = projection.inputs.iter().zip(&table.columns);
    let columns =
        columns.map(|(name, column)| sql!("NULL::{} AS {}", column.column_type, ident(name)));
    let row = sql!("(SELECT {})", columns.joined(", "));
    let describe = |from: &Sql| {
        session.query(&sql!(
            "SELECT column_type::VARCHAR FROM (DESCRIBE SELECT * FROM {from})"
        ))
    };
    let types = match describe(&projection.rows_of(&row)) {
        Ok(types) => types.into_iter().flatten().flatten(),
        Err(error) => {
            // Bind each expression alone, to tell the user which one is at fault.
            for (key, expression) in expressions(projection) {
                let alone = sql!("(SELECT {} FROM {row})", null_on_error(&expression));
                if let Err(cause) = describe(&alone) {
                    let problem = MappingError::new(key, reason(&cause, table));
                    return Err(table_error(&table.source, problem));
                }
            }
            return Err(error);
        }
    };
    let mut projection = Projection::clone(projection);
    for (column, data_type) in projection.outputs.iter_mut().zip(types) {
        column.data_type = Sql::unchecked(data_type);
    }

    // Refuse the types and the layout that the target does not support.
    let refused = projection
        .outputs
        .iter()
        .find_map(|column| Some((column, target.unsupported_type(&column.data_type)?)));
    if let Some((column, why)) = refused {
        return Err(table_error(
            &table.source,
            MappingError::new(format!("computed.{}", column.name), why),
        ));
    }
    if !target.ends_in_parquet() && !projection.layout.partitions.is_empty() {
        let message =
            "only tables in a lake have partitions: use sort_by, which also lets queries skip rows";
        return Err(table_error(
            &table.source,
            MappingError::new("partition_by", message),
        ));
    }
    if target.ends_in_parquet() && !projection.layout.indexes.is_empty() {
        let message =
            "a lake has no indexes, so neither has a tiered mirror: use sort_by or partition_by";
        return Err(table_error(
            &table.source,
            MappingError::new("indexes", message),
        ));
    }

    let projection = Arc::new(projection);
    table.projection = Some(projection.clone());
    projection
        .layout
        .check_types(&table.output_columns())
        .map_err(|problem| table_error(&table.source, problem))
}

/// Returns each computed column's expression and the filter, with the name of its option.
fn expressions(projection: &Projection) -> impl Iterator<Item = (String, Sql)> {
    let computed = projection
        .outputs
        .iter()
        .filter(|column| column.is_computed);
    let computed = computed.map(|column| {
        (
            format!("computed.{}", column.name),
            column.expression.clone(),
        )
    });
    computed.chain(
        projection
            .condition()
            .map(|condition| ("filter".to_string(), condition)),
    )
}

fn table_error(table: &str, MappingError { key, message }: MappingError) -> Error {
    Error::Mapping {
        table: table.to_string(),
        key,
        message,
    }
}

/// Reserves the name that a mapping gives to its table, or fails if the name is in use.
pub(crate) fn claim(names: &mut Names, table: MirrorTable) -> Result<MirrorTable> {
    // `claim` returns the name with a suffix if it is taken.
    if names.claim(&table.name) == table.name {
        Ok(table)
    } else {
        Err(name_taken(table))
    }
}

/// Returns the error for a mapping whose table name is in use.
pub(crate) fn name_taken(table: MirrorTable) -> Error {
    let message = format!(
        "the mirror has a table {} already: choose another name",
        table.name
    );
    table_error(&table.source, MappingError::new("target", message))
}

/// Returns DuckDB's message about an expression, without the error class and the statement.
fn reason(error: &Error, table: &MirrorTable) -> String {
    if let Some(DatabaseCause::MissingColumn(column)) = error.database_cause() {
        let columns: Vec<&str> = table
            .columns
            .iter()
            .map(|column| column.source.as_str())
            .collect();
        return format!(
            "{} has no column {column}, only {}",
            table.source,
            columns.join(", ")
        );
    }
    maniac_duckdb_host::without_class(error)
}

/// Returns the names that an expression uses, or why it is not a scalar expression over one row.
fn read(session: &Session, expression: &str) -> Result<std::result::Result<Uses, String>> {
    Ok(row_expression::uses(session, expression)?.map_err(explain))
}

fn explain(refusal: Refusal) -> String {
    let message = match refusal {
        Refusal::Syntax(message) => return message,
        Refusal::NotOneExpression => "that is not one expression",
        Refusal::ReadsOtherRows => {
            "a mapping reads one row at a time, so it cannot use subqueries or windows"
        }
        Refusal::UnnamedColumns => "name the columns one by one",
        Refusal::Parameter => "it has a parameter: write the value in its place",
    };
    message.to_string()
}
