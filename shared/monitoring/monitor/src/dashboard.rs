//! Answers the requests for metrics, health and the dashboard's page and data.
//!
//! The [`Observer`] supplies the state of the mirrors and stores. A request is authenticated if the
//! server has a token, and the client has presented it.

use std::cmp::Reverse;
use std::io;
use std::sync::Arc;

use maniac_base::Kind;
use maniac_http::{Request, Response};
use maniac_status::{MigrationRow, MirrorRow, PublisherRow};
use serde_json::{Value, json};

use crate::lag_history::{LagHistory, SAMPLE_INTERVAL};
use crate::metrics::{encode, samples};
use crate::observation::{
    Failure, Observation, Observer, Query, StoreReader, StoreStatus, read, rows_or_record,
};
use crate::problems::{Problem, mirror_problems, problems};
use crate::versions;

/// The port that the dashboard listens on unless the user chooses one.
pub const DEFAULT_PORT: u16 = 9477;

/// The page shows this many mirrors and problems, the worst first.
const MAX_LISTED: usize = 50;

/// The path, the media type and the content of the page's files.
const ASSETS: [(&str, &str, &str); 7] = [
    (
        "",
        "text/html; charset=utf-8",
        include_str!("../assets/index.html"),
    ),
    (
        "dashboard.css",
        "text/css; charset=utf-8",
        include_str!("../assets/dashboard.css"),
    ),
    (
        "dashboard.js",
        "text/javascript; charset=utf-8",
        include_str!("../assets/dashboard.js"),
    ),
    (
        "elements.js",
        "text/javascript; charset=utf-8",
        include_str!("../assets/elements.js"),
    ),
    (
        "sections.js",
        "text/javascript; charset=utf-8",
        include_str!("../assets/sections.js"),
    ),
    (
        "timeline.js",
        "text/javascript; charset=utf-8",
        include_str!("../assets/timeline.js"),
    ),
    (
        "icon.svg",
        "image/svg+xml",
        include_str!("../assets/icon.svg"),
    ),
];

const TIMELINE_COLUMNS: &[&str] = &["version", "time", "kind", "estimated", "operations"];

/// The handler of a monitoring server.
pub struct Dashboard {
    observer: Arc<dyn Observer>,
    lag: LagHistory,
}

impl Dashboard {
    /// Starts to sample the lag of the observer's mirrors, until the dashboard is dropped.
    ///
    /// # Errors
    /// Fails if a thread cannot be started.
    pub fn start(observer: impl Observer) -> io::Result<Dashboard> {
        let observer: Arc<dyn Observer> = Arc::new(observer);
        Ok(Dashboard {
            lag: LagHistory::start(observer.clone())?,
            observer,
        })
    }

    /// Answers one request. `docs/guides/monitoring.md` lists the paths.
    pub fn respond(&self, request: &Request) -> Response {
        let result = match request.segments()[..] {
            ["metrics"] => return self.metrics(),
            ["healthz"] => return self.health(),
            ["api", "overview"] => Ok(self.overview(request)),
            ["api", "store"] => self.store_details(request),
            ["api", "versions"] => self.recent_versions(request),
            ["api", "timeline"] => self.timeline(request),
            ["api", "row"] if request.is_authenticated => self.row_history(request),
            ["api", "changes"] if request.is_authenticated => self.changes(request),
            ["api", "changes" | "row"] => {
                return Response::text(403, "Row values are shown only with a token_file.");
            }
            ref segments => return asset(&segments.join("/")),
        };
        match result {
            Ok(value) => Response::json(200, &value),
            Err(Failure { kind, message }) => {
                let status = match kind.as_str() {
                    "input" => 400,
                    "not found" => 404,
                    _ => 503,
                };
                Response::text(status, &message)
            }
        }
    }

    fn metrics(&self) -> Response {
        match encode(&samples(&Observation::read(&*self.observer))) {
            Ok(text) => Response::new(200, "text/plain; version=0.0.4; charset=utf-8", text),
            Err(error) => Response::text(500, &error.to_string()),
        }
    }

    fn health(&self) -> Response {
        // The sizes of databases and lakes are skipped, because a lake's catalog may be blocked.
        let problems = problems(&Observation::without_storage(&*self.observer));
        if problems.is_empty() {
            return Response::text(200, "ok");
        }
        let lines: Vec<String> = problems
            .iter()
            .map(|problem| {
                format!(
                    "{} {}: {}",
                    problem.component, problem.subject, problem.summary
                )
            })
            .collect();
        Response::text(503, &lines.join("\n"))
    }

    fn overview(&self, request: &Request) -> Value {
        let observation = Observation::without_storage(&*self.observer);
        let problems = problems(&observation);
        let describe = |problem: &Problem| {
            // A detail may quote row values, so it needs the token.
            let detail = if request.is_authenticated {
                problem.detail.as_ref()
            } else {
                None
            };
            json!({
                "subject": problem.subject,
                "component": problem.component,
                "summary": problem.summary,
                "detail": detail,
                "advice": problem.advice,
            })
        };

        // List failed mirrors first, and then those with the longest lag. Lag counts in whole
        // seconds, so that healthy mirrors keep their order.
        let mut mirrors: Vec<&MirrorRow> = observation.mirrors.iter().collect();
        mirrors.sort_by_cached_key(|row| {
            (
                mirror_problems(row).is_empty(),
                Reverse(row.lag_ms.map(|ms| ms / 1000)),
            )
        });
        let mirrors = mirrors
            .into_iter()
            .take(MAX_LISTED)
            .map(|row| mirror_summary(row, &self.lag.of(row.name())));

        json!({
            "version": env!("CARGO_PKG_VERSION"),
            "shows_values": request.is_authenticated,
            "sample_interval_ms": SAMPLE_INTERVAL.as_millis() as u64,
            "problem_count": problems.len(),
            "problems": problems.iter().take(MAX_LISTED).map(describe).collect::<Value>(),
            "mirror_count": observation.mirrors.len(),
            "mirrors": mirrors.collect::<Value>(),
            "publishers": observation.publishers.iter().map(publisher_summary).collect::<Value>(),
            "tiers": self.observer.tiers(),
            "stores": observation.stores.iter().map(|status| status.location.as_str()).collect::<Value>(),
        })
    }

    /// Returns the store that a request names, which must be one of the observer's.
    fn store(&self, request: &Request) -> Result<Box<dyn StoreReader>, Failure> {
        let location = request.parameter("store").unwrap_or_default();
        let store = self
            .observer
            .stores()
            .into_iter()
            .find(|store| store.location() == location);
        store.ok_or_else(|| {
            Failure::new(
                Kind::NotFound,
                format!("this process has no store '{location}'"),
            )
        })
    }

    fn store_details(&self, request: &Request) -> Result<Value, Failure> {
        let store = self.store(request)?;
        Ok(details(&*store, request.is_authenticated))
    }

    fn recent_versions(&self, request: &Request) -> Result<Value, Failure> {
        let store = self.store(request)?;
        versions::recent(&*store, branch(request))
    }

    fn timeline(&self, request: &Request) -> Result<Value, Failure> {
        let after = integer_at_least(request, "after", 0)?;
        let up_to = integer_at_least(request, "up_to", 0)?;
        let rows = versions::range(&*self.store(request)?, branch(request), after, up_to)?;
        Ok(rows
            .iter()
            .map(|row| project(row, TIMELINE_COLUMNS))
            .collect())
    }

    fn changes(&self, request: &Request) -> Result<Value, Failure> {
        // Version 0 is the empty store, which has no changes.
        let version = integer_at_least(request, "version", 1)?;
        versions::changes(&*self.store(request)?, branch(request), version)
    }

    fn row_history(&self, request: &Request) -> Result<Value, Failure> {
        let table = request.parameter("table").unwrap_or_default();
        let key = request.parameter("key").unwrap_or_default();
        versions::row_history(&*self.store(request)?, branch(request), table, key)
    }
}

/// Returns what the page shows of a mirror. Messages are left out, because they can quote row
/// values, and a request may have no token.
fn mirror_summary(row: &MirrorRow, lag_history: &[u32]) -> Value {
    json!({
        "mirror": row.mirror,
        "branch": row.branch,
        "target": row.target,
        "role": row.role,
        "state": row.state,
        "applied_version": row.applied_version,
        "lag_transactions": row.lag_transactions,
        "lag_ms": row.lag_ms,
        "transactions_per_second": row.transactions_per_second,
        "copying": row.copying,
        "flushed_version": row.flushed_version,
        "unflushed_rows": row.unflushed_rows,
        "lag_history": lag_history,
    })
}

/// Returns what the page shows of a publisher, which is also without its message.
fn publisher_summary(row: &PublisherRow) -> Value {
    json!({
        "publisher": row.publisher,
        "version": row.version,
        "lag_ms": row.lag_ms,
        "events": row.events,
        "error_kind": row.error_kind,
    })
}

/// Returns what the page shows of a migration. Its error, script and warnings can quote row
/// values, so they need the token.
fn migration_summary(row: &MigrationRow, shows_values: bool) -> Value {
    let mut summary = if shows_values {
        json!(row)
    } else {
        json!({
            "name": row.name,
            "branch": row.branch,
            "state": row.state,
            "percent": row.percent,
            "lag_versions": row.lag_versions,
            "lag_ms": row.lag_ms,
            "cutover_version": row.cutover_version,
        })
    };
    summary["has_error"] = row.error.is_some().into();
    summary
}

/// Returns one of the page's files.
fn asset(path: &str) -> Response {
    match ASSETS.iter().find(|(name, ..)| *name == path) {
        Some((_, media_type, content)) => Response::new(200, media_type, *content),
        None => Response::text(404, "This server has the paths /, /metrics and /healthz."),
    }
}

/// Returns a required parameter that is an integer of at least `min`.
fn integer_at_least(request: &Request, name: &str, min: i64) -> Result<i64, Failure> {
    let number = request
        .parameter(name)
        .and_then(|text| text.parse().ok())
        .filter(|number| *number >= min);
    number.ok_or_else(|| {
        Failure::new(
            Kind::Input,
            format!("{name} must be an integer of at least {min}"),
        )
    })
}

fn branch(request: &Request) -> &str {
    request.parameter("branch").unwrap_or("main")
}

/// Describes a store. What cannot be read is empty, and `error` has the first reason.
fn details(reader: &dyn StoreReader, shows_values: bool) -> Value {
    let StoreStatus {
        store,
        capture,
        remote,
        cluster,
        mut failure,
        backup_failure,
        ..
    } = StoreStatus::read(reader);
    let branches = rows_or_record(reader.rows(&Query::Branches), &mut failure);
    let migrations: Vec<Value> = rows_or_record(read(reader, &Query::Migrations), &mut failure)
        .iter()
        .map(|row| migration_summary(row, shows_values))
        .collect();
    json!({
        "store": store,
        "capture": capture,
        "remote": remote,
        "backup_error": backup_failure.map(|failure| failure.message),
        "cluster": cluster,
        "branches": branches,
        "migrations": migrations,
        "error": failure.map(|failure| failure.message),
    })
}

/// Returns a row with only these columns.
fn project(row: &Value, columns: &[&str]) -> Value {
    columns
        .iter()
        .map(|column| (*column, row[column].clone()))
        .collect()
}
