//! Attaches the lake tier of a [tiered mirror](maniac_sink::tiered). It comes first, because the
//! hot tier starts from it.

use std::sync::Arc;
use std::time::Duration;

use maniac_mirror::tiers::{check_table_names, partitioned_views};
use maniac_mirror::{
    BatchOptions, CopyProgress, InventoryTrigger, Mirror, MirrorOptions, Pipeline,
};
use maniac_model::error::Result;
use maniac_sink::tiered::TierLink;
use parking_lot::Mutex;

use crate::instance::Instance;

/// A flush applies all pending transactions in one batch, as far as memory allows.
pub(crate) const SETTINGS: BatchOptions = BatchOptions {
    batch_size: 1_000_000,
    batch_interval: Some(Duration::ZERO),
};

/// A lake tier that is being attached. Dropping it before `start` detaches it again.
pub(crate) struct LakeTier {
    mirror: Arc<Mirror>,
    pipeline: Option<Pipeline>,
    is_started: bool,
}

impl LakeTier {
    pub(crate) fn new(mirror: &Arc<Mirror>) -> LakeTier {
        LakeTier {
            mirror: mirror.clone(),
            pipeline: None,
            is_started: false,
        }
    }

    /// Attaches the lake tier, and copies its table selection and mismatch policy into `options`,
    /// so that the hot tier uses the same.
    pub(crate) fn attach(
        &mut self,
        instance: &Instance,
        link: &TierLink,
        options: &mut MirrorOptions,
        progress: &dyn Fn(&str, Arc<CopyProgress>),
    ) -> Result<()> {
        let Mirror {
            source, lake_lock, ..
        } = &*self.mirror;
        let session = instance.sessions.lease()?;
        // A tiered mirror has no base mirror.
        let lake_options = MirrorOptions {
            attachment: options.attachment.clone(),
            selection: options.selection.clone(),
            mappings: options.mappings.clone(),
            views: options.views.clone(),
            over: None,
            ..*options
        };
        let (pipeline, tables) =
            maniac_mirror::attach(session, &self.mirror, lake_options, progress)?;
        let pipeline = self.pipeline.insert(pipeline);

        // If the lake's schema is outdated, the rules may name tables that it does not have yet.
        // The next flush validates them.
        let is_outdated =
            source.tables(pipeline.applier.version()).ok() != Some(source.tables(source.head()?)?);
        if !is_outdated {
            let views = partitioned_views(&pipeline.applier, options);
            let names = Vec::from_iter(tables.iter().map(|loaded| &loaded.table).chain(&views));
            check_table_names(&link.rules(), &names)?;
        }

        // The hot tier of a standby takes its mappings from the lake.
        if !self.mirror.is_writer() {
            options.mappings = None;
            let stored = &pipeline.applier.options().attachment.options;
            (options.attachment.options.mirror.admit).clone_from(&stored.mirror.admit);
        }
        options.selection = pipeline.applier.options().selection.clone();
        options.on_mismatch = Some(pipeline.applier.options().on_mismatch);

        let _lake = lake_lock.as_deref().map(Mutex::lock);
        let inventory = pipeline.publish_inventory(InventoryTrigger::Call);
        // An inventory is published even if a rule fails, and with an outdated schema such a
        // failure is no error.
        if is_outdated && link.inventory().is_some() {
            Ok(())
        } else {
            inventory
        }
    }

    pub(crate) fn start(mut self, instance: &Instance) -> Result<()> {
        if let Some(pipeline) = self.pipeline.take() {
            maniac_mirror::start(&instance.sessions, &self.mirror, pipeline)?;
        }
        self.is_started = true;
        Ok(())
    }
}

impl Drop for LakeTier {
    fn drop(&mut self) {
        if !self.is_started {
            let _lake = self.mirror.lake_lock.as_deref().map(Mutex::lock);
            // If this fails, the next applier takes over from this one anyway.
            if let Some(mut pipeline) = self.pipeline.take()
                && let Err(error) = pipeline.detach()
            {
                tracing::warn!(mirror = self.mirror.name.as_str(), kind = ?error.kind(), "cannot detach the lake tier");
            }
            self.mirror.mark_detached();
        }
    }
}
