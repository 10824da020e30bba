//! `maniac_attach(..., over := 'shop')`: the mirror of a branch that has another mirror's tables as far as they agree.

use std::sync::Arc;

use crate::apply::ForkTables;
use crate::error::Error;
use crate::instance::Instance;
use crate::source::Identity;
use crate::target::Target;

/// What forks the tables of the mirror that is named, if it can serve the new one.
pub fn fork_of(instance: &Arc<Instance>, over: String, of: &Identity, target: &Target) -> ForkTables {
    let (instance, identity, target) = (instance.clone(), of.clone(), target.clone());
    Box::new(move |selection| {
        let base = instance.mirror(&over)?;
        let of = base.source.identity();
        let refuse = |why: String| Err(Error::input(format!("over := '{over}' can't be: {why}")));
        const WAY_OUT: &str = "Leave over out, which copies the tables";
        if !of.is_beside(&identity) {
            return refuse(format!("it mirrors {}, and not {}. {WAY_OUT}", of.location, identity.location));
        }
        if of.branch_id == identity.branch_id {
            return refuse(format!("it mirrors branch {} itself", of.branch));
        }
        if !base.target.catalog.eq_ignore_ascii_case(&target.catalog) {
            let (catalog, parameter) = (&base.target.catalog, if base.target.lake { "lake" } else { "database" });
            return refuse(format!(
                "it is in another database, {catalog}. {WAY_OUT}, or give {parameter} := '{catalog}'"
            ));
        }
        let (reader, selection) = (target.schema.clone(), selection.clone());
        base.on_thread(move |applier| applier.fork(&reader, &selection))
    })
}
