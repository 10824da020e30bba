//! Makes a call that changes a tiered mirror's definition wait until the lake has stored it.

use std::time::Duration;

use maniac_model::error::{Error, Result};

use crate::applier::Applier;
use crate::mirror::Mirror;
use crate::pipeline::Pipeline;

/// How long a tier may make no progress towards the version of the other.
const TIMEOUT: Duration = Duration::from_secs(60);
/// Each attempt after the first needs another migration or change of the definition to fail.
const MAX_ATTEMPTS: u32 = 10;

/// Runs a change of a mirror's definition, and then [`commit_definition`].
///
/// # Errors
/// Fails without running `change` on a standby, and if the mirror's lake cannot be read or has
/// another owner. Otherwise it fails as those two do.
pub fn change_definition<T>(mirror: &Mirror, change: impl FnOnce() -> Result<T>) -> Result<T> {
    let demotions = || (mirror.replica.as_ref()).map(|replica| replica.membership().demotions);
    let demotions_before = demotions();
    mirror.check_writer()?;
    if let Some((link, lake)) = mirror.tiers() {
        lake.with_applier(Applier::reread_state).map_err(|error| {
            let message = format!(
                "the mirror {} is unchanged, because {} stores its definition and is not available: {error}",
                mirror.name, link.lake.catalog
            );
            Error::with_kind(error.kind(), message)
        })?;
    }
    let value = change()?;
    let committed = commit_definition(mirror);
    if let (Some(replica), Some(_)) = (&mirror.replica, mirror.tiers())
        && demotions() != demotions_before
    {
        // The hot tier returns to the lake's definition, which may lack the change.
        replica.membership().adopted = None;
        return Err(Error::Fenced(format!(
            "another replica has taken over the mirror {} during the call: repeat it on the writer",
            mirror.name
        )));
    }
    committed?;
    Ok(value)
}

/// Waits until the lake of a tiered mirror has stored the hot tier's definition. Any other mirror
/// has stored each change already, and a standby has none to store.
///
/// # Errors
/// Fails if the lake cannot be written, or if a tier cannot reach the other's schema. The change
/// then stays in the hot tier, and each flush tries again.
pub fn commit_definition(mirror: &Mirror) -> Result<()> {
    let Some((link, lake)) = mirror.tiers() else {
        return Ok(());
    };
    let store = || {
        for attempt in 0..MAX_ATTEMPTS {
            if !link.has_unstored_definition() || !mirror.is_writer() {
                return Ok(());
            }
            // The lake has deferred the change, which a migration between the tiers' versions
            // causes.
            if attempt > 0 {
                let version = mirror.applied().max(lake.applied());
                lake.wait_while_advancing(version, TIMEOUT)?;
                mirror.wait_while_advancing(lake.applied(), TIMEOUT)?;
            }
            lake.with_pipeline(Pipeline::sync_tiers)?;
        }
        Err(Error::input("the source's schema keeps changing"))
    };
    store().map_err(|error| {
        let name = &mirror.name;
        let message = format!(
            "{} has not stored the new definition of the mirror {name}, which so far only the hot tier has: \
             {error}. Remove the cause, and CALL maniac_flush('{name}')",
            link.lake.catalog
        );
        Error::with_kind(error.kind(), message)
    })
}
