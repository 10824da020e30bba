//! Makes `maniac_attach` idempotent, so that a script can run twice. Attaching a running mirror
//! succeeds if the options match, and otherwise reports the differences.

use std::sync::Arc;

use maniac_base::Kind;
use maniac_mirror::{Mirror, RunState};
use maniac_model::config::Difference;
use maniac_model::error::{Error, Result};
use maniac_model::source::Identity;

use super::plan::Plan;
use crate::functions::loaded_tables;
use crate::instance::Instance;

/// Returns the running mirror with this name. If it has failed or `resync` is set, detaches it and
/// returns `None`.
pub(crate) fn find(instance: &Instance, name: &str, resync: bool) -> Option<Arc<Mirror>> {
    let mirror = instance.mirror(name).ok()?;
    let report = mirror.report();
    if resync || report.has_given_up() || report.state == RunState::Detached {
        mirror.stop();
        instance.remove(&mirror);
        return None;
    }
    Some(mirror)
}

/// Fails unless the plan describes the running mirror.
pub(crate) fn check_matches(
    instance: &Instance,
    mirror: &Mirror,
    plan: &Plan,
    source: &Identity,
) -> Result<()> {
    let name = &mirror.name;
    let refuse = |why: &str| {
        Err(Error::with_kind(
            Kind::Exists,
            format!("a mirror named {name} is attached already{why}"),
        ))
    };
    let advice = format!(
        "detach it with CALL maniac_detach('{name}'), or choose another name with schema := '...'"
    );

    let mirrored = mirror.source.identity();
    // Stores and branches are compared by their ids, since a name can be given to another one.
    if mirrored.store != source.store || mirrored.branch_id != source.branch_id {
        let mirrored_branch = format!("branch {} of {}", mirrored.branch, mirrored.location);
        let other_branch = format!("branch {} of {}", source.branch, source.location);
        if mirrored_branch == other_branch {
            return refuse(&format!(
                ", of a {mirrored_branch} that has since been replaced: {advice}"
            ));
        }
        return refuse(&format!(
            ", of {mirrored_branch}, not {other_branch}: {advice}"
        ));
    }

    // Reading the head fails if the running mirror's store has been replaced.
    mirror.source.head()?;

    let differences = differences(instance, mirror, plan)?;
    if differences.is_empty() {
        return Ok(());
    }
    refuse(&format!(
        " with other options ({}): leave these parameters out, or detach it first with CALL maniac_detach('{name}')",
        differences.join("; ")
    ))
}

/// Describes each option that the plan would change, and says if the mappings differ.
fn differences(instance: &Instance, mirror: &Mirror, plan: &Plan) -> Result<Vec<String>> {
    // The state row also has the options that the mirror has inherited, and their defaults.
    let state = loaded_tables::summary(instance, mirror)?.state;
    let mut stored = state.attachment().map_err(Error::source)?.options;
    // Whether the mirror publishes to Iceberg is taken from its status. Native tables have no such
    // option.
    stored.maintenance.iceberg = mirror.in_lake().map(|_| mirror.iceberg().is_some());
    let current = mirror.attachment.options.or(&stored);

    // These options have opened the source, which is known to be the same, so they do not count as
    // differences.
    let mut requested = plan
        .attachment
        .options
        .or(&stored.without(&plan.call.arguments.reset));
    requested.mirror.schema.clone_from(&current.mirror.schema);
    requested.mirror.branch.clone_from(&current.mirror.branch);
    requested.mirror.keyfile.clone_from(&current.mirror.keyfile);
    requested
        .mirror
        .store_dir
        .clone_from(&current.mirror.store_dir);
    requested.duckdb.clone_from(&current.duckdb);

    let mut differences = Vec::from_iter(
        current
            .differences(&requested)
            .iter()
            .map(Difference::to_string),
    );
    if let Some(file) = &plan.call.config {
        let mappings = mirror.with_applier(|applier| Ok(applier.mappings().clone()))?;
        if mappings != file.config.tables {
            differences.push("the mappings differ".to_string());
        }
    }
    Ok(differences)
}
