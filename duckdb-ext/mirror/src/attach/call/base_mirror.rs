//! The `base_mirror` option, with which a branch's mirror shares the unchanged rows of another.
//!
//! The new mirror is a view over a [fork](maniac_sink::Fork) of the
//! [base mirror](crate::ForkedMirror) and the rows that differ, so both must be in one
//! database.

use std::sync::Arc;

use maniac_model::error::{Error, Result};
use maniac_model::source::Identity;
use maniac_sink::Target;

use crate::attach::overlay::{ForkTables, fork};
use crate::mirror::Mirror;

/// Returns a closure that validates the base mirror and forks its tables. `find` returns the
/// running mirror of a name.
pub fn fork_of(
    find: impl FnOnce(&str) -> Result<Arc<Mirror>> + 'static,
    base_name: String,
    branch: &Identity,
    target: &Target,
) -> ForkTables {
    let identity = branch.clone();
    let target = target.clone();
    Box::new(move |selection| {
        let base = find(&base_name)?;
        let base_identity = base.source.identity();
        let refuse = |why: String| {
            Err(Error::input(format!(
                "base_mirror := '{base_name}' cannot be used: {why}"
            )))
        };
        const ADVICE: &str = "Leave base_mirror out, which copies the tables";
        if !base_identity.is_same_store(&identity) {
            return refuse(format!(
                "it mirrors {}, and not {}. {ADVICE}",
                base_identity.location, identity.location
            ));
        }
        if base_identity.branch_id == identity.branch_id {
            return refuse(format!("it mirrors branch {} itself", base_identity.branch));
        }
        if base.target.catalog != target.catalog && base.tiers().is_none() {
            let catalog = &base.target.catalog;
            let parameter = base.target.option();
            return refuse(format!(
                "it is in another database, {catalog}. {ADVICE}, or give {parameter} := '{catalog}'"
            ));
        }

        // The base mirror records which schema reads the forks, and makes them on its own thread.
        let reader = target.schema.clone();
        let selection = selection.clone();
        base.with_applier(move |applier| fork(applier, &reader, &selection))
    })
}
