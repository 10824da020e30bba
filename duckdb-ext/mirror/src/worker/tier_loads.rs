//! Lets a [hot tier](maniac_sink::tiered) wait for its lake before it loads a large table
//! (docs/design/tiers.md).

use std::time::Duration;

use maniac_base::{Kind, Version};
use maniac_model::error::Result;
use maniac_sink::tiered::LoadSource;

use crate::applier::Applier;
use crate::mirror::{DesiredState, Mirror};
use crate::tiers::lake_tier::InventoryTrigger;

/// Runs `work` while a hot tier loads large tables from `source`.
pub(crate) fn with_load_source<T>(
    applier: &mut Applier,
    source: LoadSource,
    work: impl FnOnce(&mut Applier) -> T,
) -> T {
    let set = |applier: &mut Applier, source| {
        if let Some(tier) = applier.context().sink.as_hot_tier_mut() {
            tier.set_load_source(source);
        }
    };
    set(applier, source);
    let outcome = work(applier);
    set(applier, LoadSource::default());
    outcome
}

/// Waits until the lake tier has `version`, and has published an inventory with its tiering ranges.
/// There is no timeout, because the lake may be loading a large table itself.
///
/// # Errors
/// Fails if the lake tier fails, hangs or is paused, or if the hot tier is being detached.
pub(crate) fn await_lake(hot: &Mirror, lake: &Mirror, version: Version) -> Result<()> {
    const CHECK_INTERVAL: Duration = Duration::from_secs(5);
    while let Err(error) = lake.wait(version, CHECK_INTERVAL) {
        // `Busy` means that the wait has timed out, which is harmless unless a statement hangs.
        let replica = lake.replica.as_ref();
        let is_working = error.kind() == Kind::Busy
            && lake.stall().is_none()
            && replica.is_none_or(|replica| !replica.membership().has_paused_writer());
        if !is_working || hot.desired_state() == DesiredState::Stopped {
            return Err(error);
        }
    }
    lake.with_pipeline(|pipeline| {
        pipeline.sync_tiers()?;
        pipeline.publish_inventory(InventoryTrigger::Call)
    })
}
