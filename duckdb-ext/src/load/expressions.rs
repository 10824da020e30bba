//! The expressions of mappings, as DuckDB's own parser and binder take them.
//!
//! An expression may use what its row has, and nothing else: the same row must give the same value whenever it is read. DuckDB
//! refuses most of what does not in a TRY, and `check` the rest.

use std::collections::BTreeSet;
use std::sync::Arc;

use serde_json::Value as Json;

use crate::error::{Error, Result};
use crate::host::Session;
use crate::schema::{
    Complaint, Mapping, Mappings, MirrorTable, Names, Projection, keep_widened, map_table, quote, quote_text,
    quote_texts, tried,
};
use crate::sessions::Lease;
use crate::source::SourceTable;
use crate::target::Target;

/// What depends on the session or the time, though DuckDB has it as constant, or under no name of its own.
const OF_THE_MOMENT: [&str; 16] = [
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

/// What an expression uses, in lower case.
#[derive(Default)]
struct Uses {
    /// Columns, and functions that are written without parentheses. Only the letters of ASCII have no case in them.
    names: BTreeSet<String>,
    functions: BTreeSet<String>,
    /// Types that DuckDB looks up by their names.
    types: BTreeSet<String>,
}

/// Fails if an expression of the mapping may give something else for the same row. Looks into all databases.
pub fn check(session: &Lease, source: &SourceTable, mapping: &Mapping) -> Result<()> {
    for (key, expression) in mapping.expressions() {
        let complain = |message| misfit(source, Complaint::new(key.clone(), message));
        let mut uses = read(session, expression)?.map_err(complain)?;
        let is_column = |name: &String| source.columns.iter().any(|column| column.name.eq_ignore_ascii_case(name));
        uses.functions.extend(std::mem::take(&mut uses.names).into_iter().filter(|name| !is_column(name)));
        let unsteady = match uses.functions.iter().find(|name| OF_THE_MOMENT.contains(&name.as_str())) {
            Some(name) => Some(name.clone()),
            None => unsteady(session, &uses)?,
        };
        if let Some(name) = unsteady {
            return Err(complain(format!(
                "{name} may give something else for the same row at another time: use what the row has alone"
            )));
        }
    }
    Ok(())
}

/// A function that may give another value at another time, or a type or macro that somebody may change.
fn unsteady(session: &Lease, uses: &Uses) -> Result<Option<String>> {
    let listed = |names: &BTreeSet<String>| quote_texts(&names.iter().cloned().collect::<Vec<_>>());
    // DuckDB 2.0 has the forms of functions that ask for the time zone as changing; that is always the same here.
    let functions = format!(
        "SELECT function_name FROM duckdb_functions() WHERE lower(function_name) IN ({}) GROUP BY function_name \
         HAVING bool_or(function_type = 'scalar') AND NOT bool_or(stability = 'CONSISTENT') \
         OR bool_or(function_type = 'macro' AND (NOT internal OR regexp_matches(macro_definition, 'current_')))",
        listed(&uses.functions)
    );
    let types = format!(
        "SELECT type_name FROM duckdb_types() WHERE lower(type_name) IN ({}) AND NOT internal",
        listed(&uses.types)
    );
    let queries =
        [(&uses.functions, functions), (&uses.types, types)].into_iter().filter(|(names, _)| !names.is_empty());
    let queries: Vec<String> = queries.map(|(_, query)| query).collect();
    if queries.is_empty() {
        return Ok(None);
    }
    session.look_around(|session| session.value(&format!("{} LIMIT 1", queries.join(" UNION ALL "))))
}

/// A table of the source in the form that its mapping gives it, if it has one; its name is not claimed yet. Columns are as wide as
/// they were in the former one.
pub fn form(
    session: &Session,
    target: &Target,
    mappings: &Mappings,
    source: &SourceTable,
    former: Option<&MirrorTable>,
) -> Result<Option<MirrorTable>> {
    let Some(mapping) = mappings.get(&source.name) else { return Ok(None) };
    let mut form = MirrorTable::of_source(source, &mut Names::default(), &Names::default());
    if let Some(former) = former {
        keep_widened(former, &mut form);
    }
    form.name = mapping.target.clone().unwrap_or_else(|| source.name.clone());
    project(session, target, mapping, &mut form)?;
    Ok(Some(form))
}

/// Gives a table of the source the columns that its mapping wants.
pub fn project(session: &Session, target: &Target, mapping: &Mapping, table: &mut MirrorTable) -> Result<()> {
    let mut names = BTreeSet::new();
    for (key, expression) in mapping.expressions() {
        let uses = read(session, expression)?;
        names.extend(uses.map_err(|message| misfit_of(&table.source, Complaint::new(key, message)))?.names);
    }
    if target.has_lake && !target.lake {
        // The lake of a tiered mirror takes the same mapping later, when nobody can be told any more.
        map_table(mapping, &mut table.clone(), &names, &Names::of_columns(true))
            .map_err(|complaint| misfit_of(&table.source, complaint))?;
    }
    map_table(mapping, table, &names, &target.reserved_names())
        .map_err(|complaint| misfit_of(&table.source, complaint))?;
    bind(session, target, table)
}

/// Finds out the types of a mapped table's columns, which follow from those of the source's.
pub fn bind(session: &Session, target: &Target, table: &mut MirrorTable) -> Result<()> {
    let Some(projection) = &table.projection else { return Ok(()) };
    let columns = projection.inputs.iter().zip(&table.columns);
    let columns = columns.map(|(name, column)| format!("NULL::{} AS {}", column.column_type, quote(name)));
    let row = format!("(SELECT {})", columns.collect::<Vec<_>>().join(", "));
    let describe =
        |from: &str| session.query(&format!("SELECT column_type::VARCHAR FROM (DESCRIBE SELECT * FROM {from})"));
    let types = match describe(&projection.rows_of(&row)) {
        Ok(types) => types.into_iter().flatten().flatten(),
        Err(error) => {
            let failing = expressions(projection).find_map(|(key, expression)| {
                let alone = describe(&format!("(SELECT {} FROM {row})", tried(&expression)));
                Some(Complaint::new(key, reason(&alone.err()?, table)))
            });
            return Err(failing.map_or(error, |complaint| misfit_of(&table.source, complaint)));
        }
    };
    let mut projection = Projection::clone(projection);
    projection.shown.iter_mut().zip(types).for_each(|(column, data_type)| column.data_type = data_type);
    let refused = projection.shown.iter().find_map(|column| Some((column, Target::lake_refuses(&column.data_type)?)));
    if let Some((column, why)) = refused.filter(|_| target.has_lake) {
        return Err(misfit_of(&table.source, Complaint::new(format!("computed.{}", column.name), why)));
    }
    if !target.has_lake && !projection.layout.partitions.is_empty() {
        let message = "only tables in a lake have partitions: give sort_by, and queries pass over rows as well";
        return Err(misfit_of(&table.source, Complaint::new("partition_by", message)));
    }
    let projection = Arc::new(projection);
    table.projection = Some(projection.clone());
    projection.layout.check_types(&table.shown()).map_err(|complaint| misfit_of(&table.source, complaint))
}

fn expressions(projection: &Projection) -> impl Iterator<Item = (String, String)> {
    let computed = projection.shown.iter().filter(|column| column.is_computed);
    let computed = computed.map(|column| (format!("computed.{}", column.name), column.expression.clone()));
    computed.chain(projection.condition().map(|condition| ("where".to_string(), condition)))
}

fn misfit(source: &SourceTable, complaint: Complaint) -> Error {
    misfit_of(&source.name, complaint)
}

fn misfit_of(table: &str, Complaint { key, message }: Complaint) -> Error {
    Error::Mapping { table: table.to_string(), key, message }
}

/// The error of a mapping whose table can't be called so.
pub fn name_taken(form: MirrorTable) -> Error {
    let message = format!("the mirror has a table {} already: choose another name", form.name);
    misfit_of(&form.source, Complaint::new("target", message))
}

/// What DuckDB says of an expression over the table, without its class and the statement.
fn reason(error: &Error, table: &MirrorTable) -> String {
    let Error::Database { message, .. } = error else { return error.to_string() };
    let message = message.split_once("Error: ").map_or(message.as_str(), |(_, message)| message);
    if let Some((column, _)) =
        message.strip_prefix("Referenced column \"").and_then(|rest| rest.split_once("\" not found"))
    {
        let known: Vec<&str> = table.columns.iter().map(|column| column.source.as_str()).collect();
        return format!("{} has no column {column}, only {}", table.source, known.join(", "));
    }
    message.lines().take_while(|line| !line.trim().is_empty()).collect::<Vec<_>>().join(" ")
}

/// What an expression uses, or why it is none over one row.
fn read(session: &Session, expression: &str) -> Result<std::result::Result<Uses, String>> {
    let tree = |expression: &str| -> Result<Json> {
        let query = quote_text(&format!("SELECT ({expression}\n)"));
        let tree = session.value(&format!("SELECT json_serialize_sql({query})::VARCHAR"))?.unwrap_or_default();
        serde_json::from_str(&tree).map_err(Error::source)
    };
    let mut whole = tree(expression)?;
    if let Some(message) = whole.get("error_message").and_then(Json::as_str) {
        return Ok(Err(message.to_string()));
    }
    let expressions = |tree: &mut Json| tree.pointer_mut("/statements/0/node/select_list").map(Json::take);
    let read = expressions(&mut whole);
    let mut other = tree("1")?;
    expressions(&mut other);
    // A parenthesis that was closed too early makes another query of it.
    let Some(Json::Array(read)) = read.filter(|_| whole == other) else { return Ok(Err(NOT_ONE.to_string())) };
    let [expression] = read.as_slice() else { return Ok(Err(NOT_ONE.to_string())) };
    let mut uses = Uses::default();
    Ok(uses.walk(expression).map(|()| uses))
}

const NOT_ONE: &str = "that is not one expression";

impl Uses {
    fn walk(&mut self, tree: &Json) -> std::result::Result<(), String> {
        let Json::Object(fields) = tree else {
            return tree.as_array().into_iter().flatten().try_for_each(|item| self.walk(item));
        };
        let text = |name: &str| fields.get(name).and_then(Json::as_str).unwrap_or_default();
        if text("type").ends_with("TYPE_INFO") {
            let name = [text("name"), text("user_type_name")].concat();
            self.types.extend((!name.is_empty()).then(|| name.to_lowercase()));
        }
        match text("class") {
            "SUBQUERY" | "WINDOW" => return Err("it asks for other rows, and a mapping has one at a time".to_string()),
            "STAR" | "POSITIONAL_REFERENCE" => return Err("name the columns one by one".to_string()),
            "PARAMETER" => return Err("it has a parameter: write the value in its place".to_string()),
            "COLUMN_REF" => {
                let names = fields.get("column_names").and_then(Json::as_array).into_iter().flatten();
                self.names.extend(names.filter_map(Json::as_str).map(str::to_ascii_lowercase));
            }
            "TYPE" => drop(self.types.insert(text("type_name").to_lowercase())),
            "FUNCTION" => {
                self.functions.insert(text("function_name").to_lowercase());
                // The parser takes the column in `x.abs()` for a schema.
                let before_dot = [text("catalog"), text("schema")].into_iter().filter(|name| !name.is_empty());
                self.names.extend(before_dot.map(str::to_ascii_lowercase));
            }
            _ => {}
        }
        fields.values().try_for_each(|field| self.walk(field))
    }
}
