//! Brackets work with the beginning and the end of a sink's transaction.

use maniac_model::error::Result;
use maniac_sink::Sink;

/// Commits if `work` succeeds, and rolls back otherwise. A failed commit may have taken effect.
pub(crate) fn in_transaction<T>(
    sink: &mut dyn Sink,
    work: impl FnOnce(&mut dyn Sink) -> Result<T>,
) -> Result<T> {
    sink.begin()?;
    let outcome = work(sink);
    sink.end(outcome.is_ok())?;
    outcome
}
