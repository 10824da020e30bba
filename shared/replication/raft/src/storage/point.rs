//! Converts log positions. Raft indexes start at 0, and store versions at 1.

use maniac_base::{Term, Version};
use maniac_log::LogPoint;
use openraft::async_runtime::AsyncRuntime;
use openraft::type_config::alias::LogIdOf;

use crate::types::TypeConfig;

pub(crate) type LogId<R> = LogIdOf<TypeConfig<R>>;

pub(crate) fn version(index: u64) -> Version {
    Version(index + 1)
}

pub(crate) fn point<R: AsyncRuntime>(id: &LogId<R>) -> LogPoint {
    LogPoint {
        term: Term(id.committed_leader_id().term),
        version: version(id.index),
    }
}

pub(crate) fn log_id<R: AsyncRuntime>(point: LogPoint) -> LogId<R> {
    LogId::<R>::new(point.term.0.into(), point.version.0 - 1)
}
