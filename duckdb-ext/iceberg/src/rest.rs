//! Answers the read requests of Iceberg's REST catalog API, version 1. A mirror is a namespace.
//!
//! The API is specified in `open-api/rest-catalog-open-api.yaml` of Apache Iceberg.

use maniac_http::{Request, Response};
use serde_json::{Value, json};

use crate::listing::Status;

const ENDPOINTS: [&str; 4] = [
    "GET /v1/{prefix}/namespaces",
    "GET /v1/{prefix}/namespaces/{namespace}",
    "GET /v1/{prefix}/namespaces/{namespace}/tables",
    "GET /v1/{prefix}/namespaces/{namespace}/tables/{table}",
];

/// Answers a request from the names and states of the mirrors that publish.
pub fn respond(request: &Request, mirrors: &[(String, Status)]) -> Response {
    match request.segments()[..] {
        ["v1", "config"] => Response::json(
            200,
            &json!({"defaults": {}, "overrides": {}, "endpoints": ENDPOINTS}),
        ),
        ["v1", "namespaces"] => list_namespaces(mirrors, request.parameter("parent")),
        ["v1", "namespaces", namespace] => in_namespace(mirrors, namespace, |name, status| {
            let mut properties = json!({"maniac.published-ms": status.published_ms.to_string()});
            if let Some(version) = status.version {
                properties["maniac.version"] = version.to_string().into();
            }
            Response::json(200, &json!({"namespace": [name], "properties": properties}))
        }),
        ["v1", "namespaces", namespace, "tables"] => {
            in_namespace(mirrors, namespace, |name, status| {
                let tables = status
                    .tables
                    .keys()
                    .map(|table| json!({"namespace": [name], "name": table}));
                Response::json(200, &json!({"identifiers": tables.collect::<Vec<_>>()}))
            })
        }
        ["v1", "namespaces", namespace, "tables", table] => load_table(mirrors, namespace, table),
        _ => not_found(
            "NotFoundException",
            "this is a read-only Iceberg REST catalog; see /v1/config".to_string(),
        ),
    }
}

fn list_namespaces(mirrors: &[(String, Status)], parent: Option<&str>) -> Response {
    // Namespaces are not nested, so a parent has no children.
    if let Some(parent) = parent
        && !parent.is_empty()
    {
        return in_namespace(mirrors, parent, |_, _| {
            Response::json(200, &json!({"namespaces": []}))
        });
    }
    let names: Vec<[&String; 1]> = mirrors.iter().map(|(name, _)| [name]).collect();
    Response::json(200, &json!({"namespaces": names}))
}

fn load_table(mirrors: &[(String, Status)], namespace: &str, table: &str) -> Response {
    let mirror = find(
        mirrors.iter().map(|(name, status)| (name, status)),
        namespace,
    );
    let Some((_, published)) = mirror.and_then(|(_, status)| find(status.tables.iter(), table))
    else {
        // A missing namespace is reported as a missing table too. Spark first asks for
        // `shop.orders.files` in the namespace `shop.orders`, and tries the metadata table only
        // after this kind of error.
        let message = format!("no attached mirror {namespace} has published a table {table}");
        return not_found("NoSuchTableException", message);
    };
    // The metadata is JSON text already, so it is inserted without being parsed.
    let location = Value::from(&*published.metadata_location);
    let metadata = &published.metadata;
    let body = format!(r#"{{"metadata-location":{location},"metadata":{metadata},"config":{{}}}}"#);
    Response::json(200, &body)
}

/// Calls `answer` with the name and the state of a mirror, or reports that it does not exist.
fn in_namespace(
    mirrors: &[(String, Status)],
    name: &str,
    answer: impl FnOnce(&str, &Status) -> Response,
) -> Response {
    match find(mirrors.iter().map(|(name, status)| (name, status)), name) {
        Some((name, status)) => answer(name, status),
        None => not_found(
            "NoSuchNamespaceException",
            format!("no mirror {name} is attached with iceberg := true"),
        ),
    }
}

/// Finds a name, preferring the exact one. Trino asks for names in lower case, and Java's clients
/// encode a space as `+`.
fn find<'n, T>(
    all: impl Iterator<Item = (&'n String, T)>,
    requested: &str,
) -> Option<(&'n String, T)> {
    let fold = |name: &str| name.to_lowercase().replace('+', " ");
    let folded = fold(requested);
    all.filter(|(name, _)| fold(name) == folded)
        .min_by_key(|(name, _)| *name != requested)
}

fn not_found(kind: &str, message: String) -> Response {
    Response::json(
        404,
        &json!({"error": {"message": message, "type": kind, "code": 404}}),
    )
}
