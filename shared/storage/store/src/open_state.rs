//! The parts of an open store that can outlive its last user. See `idle`.

use std::any::Any;
use std::sync::{Arc, OnceLock};

use maniac_log::Log;

use crate::compression_scheduler::CompressionScheduler;
use crate::dropped_branches::BranchUsage;
use crate::epoch_set::EpochSet;
use crate::error::StoreError;
use crate::limits::Limits;

/// The open files of a store, and everything that has been derived from them.
#[derive(Clone)]
pub(crate) struct OpenState {
    pub log: Arc<Log>,
    pub epochs: Arc<EpochSet>,
    pub compression: Arc<CompressionScheduler>,
    pub branch_usage: Arc<BranchUsage>,
    /// See [`Store::attachment`](crate::Store::attachment).
    pub attachment: Arc<OnceLock<Box<dyn Any + Send + Sync>>>,
}

impl OpenState {
    pub(crate) fn new(log: Arc<Log>, limits: Limits) -> Result<OpenState, StoreError> {
        let epochs = Arc::new(EpochSet::open(log.clone(), limits.entries)?);
        Ok(OpenState {
            log,
            epochs,
            compression: Arc::default(),
            branch_usage: Arc::default(),
            attachment: Arc::default(),
        })
    }
}
