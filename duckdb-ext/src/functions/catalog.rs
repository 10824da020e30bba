//! Lists the extension's functions, for registration and for `maniac_functions`.

use std::sync::{Arc, LazyLock};

use maniac_duckdb_host::{
    Function, Kind, LookupFunction, Parameter, QueryFunction, ScanFunction, Session, bind_hold,
    register, register_filter, register_lookup, register_query, register_row_filter,
    register_row_function, register_scan, register_texts, register_vector,
};
use maniac_history::relations::{self, FunctionInfo};
use maniac_mirror::register_mask;
use maniac_model::error::{Error, Result};
use maniac_sink::tiered::READ_FILTER;
use maniac_sink::{KEY_FILTER, ROW_FILTER};
use maniac_views::register_average;

use super::{
    admit, attach, branches, command_socket, config, control, copy, erase, evolve, history,
    iceberg, maintain, map, materialized_views, monitor, routing, rows, scan, status, tenants,
    tiers, time_travel, transaction, verify, views,
};
use crate::instance::Instance;

static HOLD: ScanFunction<Instance> = ScanFunction {
    name: "_maniac_hold",
    description: "Blocks DuckDB's worker threads.",
    parameters: &[Parameter::Positional("handle", Kind::Integer)],
    bind: |instance, args| bind_hold(&instance.handles, args),
};

const VERSION: &str = "maniac_version";

static FUNCTIONS: Function<Instance> =
    history::relation_function!(relations::FUNCTIONS, &[], |_, _| {
        Ok(Box::new(relations::functions(describe_all()).map(|row| {
            row.map(history::fields).map_err(Error::source)
        })))
    });

static TABLES: LazyLock<Vec<&Function<Instance>>> = LazyLock::new(|| {
    vec![
        &attach::ATTACH,
        &attach::RESYNC,
        &attach::ATTACH_ALL,
        &tenants::TENANTS,
        &command_socket::LISTEN,
        &config::CONFIG,
        &control::DETACH,
        &control::PAUSE,
        &control::RESUME,
        &control::WAIT,
        &transaction::FLAGS,
        &status::STATUS,
        &monitor::METRICS,
        &monitor::DASHBOARD,
        &maintain::MAINTAIN,
        &erase::ERASE,
        &verify::VERIFY,
        &iceberg::PUBLISH,
        &iceberg::SERVE,
        &tiers::FLUSH,
        &tiers::TIERS,
        &tiers::TEMPERATURE,
        &map::MAP,
        &admit::ADMIT,
        &evolve::EVOLVE,
        &evolve::ROLLBACK,
        &evolve::STATUS,
        &history::CHANGES,
        &history::EVENTS,
        &history::DIFF,
        &history::LOG,
        &views::VIEWS,
        &materialized_views::VIEW,
        &materialized_views::VIEW_PLAN,
        &materialized_views::VIEW_CHECK,
        &materialized_views::VIEW_DROP,
        &materialized_views::VIEW_REFRESH,
        &history::BRANCHES,
        &history::TAGS,
        &history::FSCK,
        &history::REMOTE,
        &history::CAPTURE,
        &history::ABOUT,
        &history::TABLES,
        &FUNCTIONS,
    ]
});
static SCANS: &[&ScanFunction<Instance>] = &[
    &scan::SCAN,
    &copy::COPY,
    &rows::ROWS,
    &tiers::PROBING,
    &HOLD,
];
static QUERIES: &[&QueryFunction<Instance>] = &[
    &time_travel::QUERY_AT,
    &branches::BRANCH_DIFF,
    &branches::ALL_BRANCHES,
];
static LOOKUPS: &[&LookupFunction<Instance>] = &[&time_travel::AT, &time_travel::AT_OR_BEFORE];

/// Registers every function of the extension.
pub(crate) fn register_all(session: &Session, instance: &Arc<Instance>) -> Result<()> {
    for function in TABLES.iter() {
        register(session, function, instance)?;
    }
    for function in SCANS.iter() {
        register_scan(session, function, instance)?;
    }
    for function in QUERIES.iter() {
        register_query(session, function, instance)?;
    }
    register_row_function(session, VERSION, [], |_| {
        Ok(Some(env!("CARGO_PKG_VERSION").to_string()))
    })?;
    for function in LOOKUPS.iter() {
        register_lookup(session, function, instance)?;
    }
    // The statements of materialized views, routed queries and batches call these helper functions.
    register_average(session)?;
    routing::register_all(session)?;
    register_texts(session)?;
    register_vector(session)?;
    register_mask(session)?;
    register_filter(session, &READ_FILTER)?;
    register_row_filter(session, &ROW_FILTER)?;
    register_filter(session, &KEY_FILTER)
}

/// Describes the functions for `maniac_functions`.
fn describe_all() -> Vec<FunctionInfo> {
    let tables = TABLES.iter().map(|table| FunctionInfo {
        columns: table.columns.iter().map(|(name, _)| *name).collect(),
        ..describe_table(table.name, table.description, table.parameters)
    });
    let scans = SCANS
        .iter()
        .map(|scan| describe_table(scan.name, scan.description, scan.parameters));
    let queries = QUERIES
        .iter()
        .map(|query| describe_table(query.name, query.description, query.parameters));

    let scalar = |name, description, parameters| FunctionInfo {
        name,
        description,
        parameters,
        ..Default::default()
    };
    let lookups = LOOKUPS.iter().map(|lookup| {
        scalar(
            lookup.name,
            lookup.description,
            lookup.parameters.map(String::from).into(),
        )
    });
    let vector = scalar(
        "maniac_vector",
        "Reads a blob of little-endian 32-bit floats as a `FLOAT[]`.",
        vec!["blob".into()],
    );
    let mask = scalar(
        "maniac_mask",
        "Returns the HMAC-SHA256 of a text in hexadecimal, under the key in `MANIAC_MASK_KEY`.",
        vec!["text".into()],
    );
    let version = scalar(
        VERSION,
        "Returns the version of this extension.",
        Vec::new(),
    );

    let scalars = [version, vector, mask].into_iter().chain(lookups);
    tables.chain(scans).chain(queries).chain(scalars).collect()
}

fn describe_table(
    name: &'static str,
    description: &'static str,
    parameters: &[Parameter],
) -> FunctionInfo {
    let parameters = parameters.iter().map(|parameter| match parameter {
        Parameter::Positional(name, _) => name.to_string(),
        Parameter::Named(name, kind) => format!("{name} := {}", type_name(*kind)),
    });
    FunctionInfo {
        name,
        description,
        is_table: true,
        parameters: parameters.collect(),
        columns: Vec::new(),
    }
}

fn type_name(kind: Kind) -> &'static str {
    match kind {
        Kind::Text => "text",
        Kind::Integer => "integer",
        Kind::Double => "double",
        Kind::Boolean => "boolean",
        Kind::Timestamp => "timestamp",
        Kind::Texts => "list",
        Kind::Any => "struct",
        Kind::Duration => "duration",
        Kind::Version => "version",
    }
}
