//! Makes `maniac_attach` idempotent, so that a script can run twice. Attaching a running mirror
//! succeeds if the options match, and otherwise reports the differences.

use maniac_base::Kind;
use maniac_model::config::Difference;
use maniac_model::error::{Error, Result};
use maniac_model::source::Identity;
use maniac_sink::state::StateRow;

use super::resolve::ResolvedCall;
use crate::mirror::Mirror;

/// Checks that a call describes the running mirror. `read_state` reads that mirror's state row.
///
/// # Errors
/// Fails with the differences if it does not.
pub fn check_matches(
    mirror: &Mirror,
    resolved: &ResolvedCall,
    source: &Identity,
    read_state: impl FnOnce() -> Result<StateRow>,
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

    let differences = differences(mirror, &read_state()?, resolved)?;
    if differences.is_empty() {
        return Ok(());
    }
    refuse(&format!(
        " with other options ({}): leave these parameters out, or detach it first with CALL maniac_detach('{name}')",
        differences.join("; ")
    ))
}

/// Describes each option that the call would change, and says if the mappings differ.
fn differences(mirror: &Mirror, state: &StateRow, resolved: &ResolvedCall) -> Result<Vec<String>> {
    // The state row also has the options that the mirror has inherited, and their defaults.
    let mut stored = state.attachment().map_err(Error::source)?.options;
    // Whether the mirror publishes to Iceberg is taken from its status. Native tables have no such
    // option.
    stored.maintenance.iceberg = mirror.in_lake().map(|_| mirror.iceberg().is_some());
    let current = mirror.attachment.options.or(&stored);

    // These options have opened the source, which is known to be the same, so they do not count as
    // differences.
    let mut requested = resolved
        .attachment
        .options
        .or(&stored.without(&resolved.call.arguments.reset));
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
    if let Some(file) = &resolved.call.config {
        let mappings = mirror.with_applier(|applier| Ok(applier.mappings().clone()))?;
        if mappings != file.config.tables {
            differences.push("the mappings differ".to_string());
        }
    }
    Ok(differences)
}
