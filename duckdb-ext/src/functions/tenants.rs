//! `maniac_tenants`, and the control functions when they are given a
//! [set of tenants](maniac_mirror::tenants::TenantSet).

use std::sync::Arc;
use std::time::{Duration, Instant};

use maniac_base::Version;
use maniac_duckdb_host::{Args, Field, Function, Kind, Parameter, Rows};
use maniac_mirror::tenants::{Scan, Tenant, TenantMirror, TenantSet};
use maniac_mirror::{Mirror, RunState, check_tables, overdue};
use maniac_model::error::{Error, Result};
use maniac_model::source::now_ms;
use maniac_status::{MirrorRow, ReportedState};

use super::loaded_tables::warn_of_overdue_work;
use super::wait_options::WaitOptions;
use crate::instance::Instance;

pub(crate) const COLUMNS: &[(&str, Kind)] = &[
    ("tenant_set", Kind::Text),
    ("tenant", Kind::Text),
    ("mirror", Kind::Text),
    ("source", Kind::Text),
    ("state", Kind::Text),
    ("version", Kind::Integer),
    ("error_kind", Kind::Text),
    ("error", Kind::Text),
    ("warnings", Kind::Text),
];

pub(crate) static TENANTS: Function<Instance> = Function {
    name: "maniac_tenants",
    description: "Lists the tenants of maniac_attach_all, including those that could not be attached.",
    parameters: &[Parameter::Named("tenant_set", Kind::Text)],
    columns: COLUMNS,
    is_long: |_, _| false,
    start: list,
};

/// The error of a wait names at most this many tenants.
const MAX_NAMED_TENANTS: usize = 5;
/// After the timeout, each further tenant still gets this long to show that it is current.
const MIN_CATCH_UP: Duration = Duration::from_millis(100);

fn list(instance: &Arc<Instance>, args: &Args) -> Result<Rows> {
    let Some(name) = args.text("tenant_set") else {
        return Ok(rows(&instance.tenant_sets()));
    };
    let missing = || {
        Error::not_found(format!(
            "no set of tenants is named {name}: CALL maniac_attach_all first"
        ))
    };
    Ok(rows(&[instance.tenant_set(&name).ok_or_else(missing)?]))
}

/// Returns a row for each tenant, and one without a tenant for a failure of a whole set.
pub(crate) fn rows(sets: &[Arc<TenantSet>]) -> Rows {
    let mut rows = Vec::new();
    for set in sets {
        if let Some(error) = set.error() {
            let status = TenantStatus {
                state: RunState::Error,
                version: None,
                error: Some(error),
            };
            rows.push(Ok(row(set, None, status, None)));
        }
        for tenant in &set.tenants() {
            let warnings = match &tenant.mirror {
                TenantMirror::Attached(mirror) => mirror.report().warnings_of(None),
                _ => None,
            };
            let status = TenantStatus::of(&tenant.mirror);
            rows.push(Ok(row(set, Some(tenant), status, warnings)));
        }
    }
    Box::new(rows.into_iter())
}

fn row(
    set: &TenantSet,
    tenant: Option<&Tenant>,
    status: TenantStatus,
    warnings: Option<String>,
) -> Vec<Field> {
    let (error_kind, error) = status.error.unzip();
    vec![
        Field::text(set.name()),
        Field::optional(tenant.map(|tenant| &tenant.address.name)),
        Field::optional(tenant.map(|tenant| tenant.mirror_name.as_str())),
        Field::optional(tenant.map(|tenant| &tenant.address.location)),
        Field::text(status.state.to_string()),
        status
            .version
            .map_or(Field::Null, |version| Field::Integer(version.0 as i64)),
        Field::optional(error_kind.map(|kind| kind.codes().name)),
        Field::optional(error),
        Field::optional(warnings),
    ]
}

struct TenantStatus {
    state: RunState,
    version: Option<Version>,
    /// The reason for the state `Error`.
    error: Option<(maniac_base::Kind, String)>,
}

impl TenantStatus {
    fn of(mirror: &TenantMirror) -> TenantStatus {
        let mirror = match mirror {
            TenantMirror::Attached(mirror) => mirror,
            TenantMirror::Pending => {
                return TenantStatus {
                    state: RunState::Copying,
                    version: None,
                    error: None,
                };
            }
            TenantMirror::Failed(kind, message) => {
                return TenantStatus {
                    state: RunState::Error,
                    version: None,
                    error: Some((*kind, message.clone())),
                };
            }
        };
        let report = mirror.report();
        let state = report.visible_state().0;
        let version = Some(report.applied);
        let error = match state {
            RunState::Error => report.last_error_kind.zip(report.last_error),
            // The worker may not have noticed a lost source yet, and a stopped table does not
            // change its state.
            RunState::Streaming | RunState::CatchingUp => {
                let check = || {
                    mirror.source.head()?;
                    mirror.source.check_contact()?;
                    report.check_tables()
                };
                check().err().map(|error| (error.kind(), error.to_string()))
            }
            RunState::Copying | RunState::Paused | RunState::Detached => None,
        };
        TenantStatus {
            state: if error.is_some() {
                RunState::Error
            } else {
                state
            },
            version,
            error,
        }
    }
}

/// Returns a row in the form of `maniac_status` for each failure that no mirror reports: that of a
/// tenant which cannot be attached, and that of the set. It reads only memory.
pub(crate) fn failures_as_status(set: &TenantSet) -> Vec<MirrorRow> {
    let row = |name: &str, source: Option<String>, kind: maniac_base::Kind, message: String| {
        MirrorRow {
            mirror: Some(name.to_owned()),
            source,
            state: ReportedState::Error,
            errors: Some(1),
            error_kind: Some(kind.codes().name.to_owned()),
            last_error: Some(message),
            // The next scan decides whether the attempt is repeated.
            retry_at: Some(now_ms() * 1000),
            ..MirrorRow::default()
        }
    };

    let mut rows = Vec::new();
    let tenants = set.tenants();
    if let Some((kind, message)) = set.error() {
        rows.push(row(set.name(), None, kind, message));
    }
    for tenant in tenants {
        if let TenantMirror::Failed(kind, message) = tenant.mirror {
            let source = Some(tenant.address.location);
            rows.push(row(&tenant.mirror_name, source, kind, message));
        }
    }
    rows
}

/// Returns the mirrors of a set that have not been detached.
pub(crate) fn mirrors(set: &TenantSet) -> Vec<Arc<Mirror>> {
    let running = |tenant: Tenant| match tenant.mirror {
        TenantMirror::Attached(mirror) if mirror.report().state != RunState::Detached => {
            Some(mirror)
        }
        _ => None,
    };
    set.tenants().into_iter().filter_map(running).collect()
}

/// Waits until the attached tenants have every commit that preceded the call. A tenant that has
/// failed does not fail the call, because its row in the result has its error.
pub(crate) fn wait_for_attached(set: &TenantSet, options: WaitOptions) -> Result<()> {
    for mirror in mirrors(set) {
        let wait = || {
            // Tenants with a URL are branches of one store, which the scan has brought up to date.
            if !mirror.source.identity().kind().is_remote() {
                options.catch_up(&*mirror.source)?;
            }
            mirror.wait_while_advancing(mirror.source.head()?, options.timeout)
        };
        // If the tenant itself is sound, the error is that of the wait, such as a timeout.
        if let Err(error) = wait() {
            let status = TenantStatus::of(&TenantMirror::Attached(mirror.clone()));
            if matches!(status.state, RunState::Streaming | RunState::CatchingUp) {
                return Err(error);
            }
        }
    }
    set.refresh_views()
}

/// Waits for the tenants' overdue work. Returns a row without a tenant for each warning about it.
pub(crate) fn finish_overdue_work(set: &TenantSet, timeout: Duration) -> Vec<Vec<Field>> {
    let deadline = Instant::now() + timeout;
    let mut rows = Vec::new();
    for mirror in mirrors(set) {
        if let Err(error) = overdue::finish(&mirror, deadline) {
            let warning = warn_of_overdue_work(&mirror, &error);
            let status = TenantStatus::of(&TenantMirror::Attached(mirror));
            rows.push(row(set, None, status, Some(warning)));
        }
    }
    rows
}

/// Fails if a table of a tenant has stopped.
pub(crate) fn check_stopped_tables(set: &TenantSet) -> Result<()> {
    let mut failures = Vec::new();
    for tenant in set.tenants() {
        if let TenantMirror::Attached(mirror) = &tenant.mirror
            && mirror.report().state != RunState::Detached
            && let Err(error) = check_tables(mirror)
        {
            failures.push((error.kind(), format!("{}: {error}", tenant.address.name)));
        }
    }
    // The check restarts the tables that have been repaired.
    set.refresh_views()?;
    report_failures(set, &failures)
}

/// Waits until every tenant that exists now shows its latest version, also in the combined views.
/// A tenant's failure is returned only after the wait for the others.
pub(crate) fn wait(set: &TenantSet, options: WaitOptions) -> Result<()> {
    let deadline = Instant::now() + options.timeout;
    set.scan(Scan::Until(deadline))?;

    let wait_for = |mirror: &Mirror| {
        let remaining = || deadline.saturating_duration_since(Instant::now());
        // Tenants with a URL are branches of one store, which the scan has brought up to date.
        if !mirror.source.identity().kind().is_remote() {
            let timeout = remaining().max(MIN_CATCH_UP);
            WaitOptions { timeout, ..options }.catch_up(&*mirror.source)?;
        }
        mirror.wait(mirror.source.head()?, remaining())
    };
    let mut failures = Vec::new();
    for tenant in set.tenants() {
        let name = &tenant.address.name;
        match &tenant.mirror {
            TenantMirror::Failed(kind, message) => {
                failures.push((*kind, format!("{name}: {message}")))
            }
            TenantMirror::Attached(mirror) => {
                if mirror.report().state != RunState::Detached
                    && let Err(error) = wait_for(mirror)
                {
                    failures.push((error.kind(), format!("{name}: {error}")));
                }
            }
            TenantMirror::Pending => {
                let message = format!("{name}: it is not attached yet");
                failures.push((maniac_base::Kind::Busy, message));
            }
        }
    }
    set.refresh_views()?;
    report_failures(set, &failures)
}

/// Returns one error for the failures of some tenants, if there are any.
fn report_failures(set: &TenantSet, failures: &[(maniac_base::Kind, String)]) -> Result<()> {
    let Some((kind, _)) = failures.first() else {
        return Ok(());
    };
    let named: Vec<&str> = failures
        .iter()
        .take(MAX_NAMED_TENANTS)
        .map(|(_, message)| message.as_str())
        .collect();
    let count = failures.len();
    let name = set.name();
    let named = named.join("\n");
    Err(Error::with_kind(
        *kind,
        format!("{count} of the tenants of {name} did not catch up, and the others did:\n{named}"),
    ))
}
