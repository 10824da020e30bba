//! Decides at an attach which schema has the mirror's definition, and clears the way for it.
//!
//! All refusals come before the first change. See docs/design/definitions.md.

use maniac_duckdb_host::sessions::Lease;
use maniac_model::error::{Error, Result};
use maniac_model::source::Identity;
use maniac_sink::Target;

use crate::bootstrap::salvage::Inspection;
use crate::bootstrap::{discard, suitability};
use crate::definition::predecessor::Predecessor;
use crate::mirror::Mirror;
use crate::options::MirrorOptions;

/// What an attach has found in the other databases.
#[derive(Default)]
pub(crate) struct Succession {
    /// The schema from which the mirror inherits, if it is new in its target.
    pub predecessor: Option<Predecessor>,
    /// A hot tier that the mirror leaves, and whose latest changes its lake may lack.
    pub former_hot_tier: Option<Target>,
    /// True if the mirror's own target was out of date, and has been emptied.
    pub has_discarded_target: bool,
}

impl Succession {
    /// Prepares the target of a mirror, and for a lake tier also that of the hot tier. The caller
    /// must hold neither the lake's lock nor `Sessions::work`.
    pub(crate) fn prepare(
        session: &Lease,
        mirror: &Mirror,
        options: &MirrorOptions,
        inspection: &Inspection,
    ) -> Result<Succession> {
        let target = &mirror.target;
        let link = mirror.lake_tier_link();
        let hot = link.map(|link| &link.hot);
        let is_target =
            |schema: &Predecessor| schema.is_in(target) || hot.is_some_and(|hot| schema.is_in(hot));
        let branch = mirror.source.identity();
        let mut schemas = Predecessor::others(session, target, &branch)?;
        let adds_tiers = link.is_some()
            && inspection
                .state
                .as_ref()
                .is_some_and(|state| state.attachment().is_ok_and(|stored| !stored.may_be_tier()));
        if schemas.is_empty() && !adds_tiers {
            return Ok(Succession::default());
        }

        // Without its stored options, the target has no generation to compare, and is repaired.
        if let Some(state) = &inspection.state
            && state.attachment().is_ok()
        {
            let _lake = mirror.lake_lock.as_ref().map(|lock| lock.lock());
            schemas.push(Predecessor::read(
                session,
                target.clone(),
                state.clone(),
                &branch,
            )?);
        } else if inspection.has_mirror() {
            return Ok(Succession::default());
        }
        // A resync may give the targets another source.
        schemas.retain(|schema| schema.mirrors(&branch) || (options.resync && is_target(schema)));
        let Some(newest) = Predecessor::newest(&schemas, link.map(|link| &link.lake)) else {
            return Ok(Succession::default());
        };

        let mut outdated = Vec::new();
        for schema in schemas
            .iter()
            .filter(|schema| !schema.is_in(&newest.target))
        {
            let is_hot_tier = hot.is_some_and(|hot| schema.is_in(hot));
            let is_cache = !schema.target.is_lake()
                && (is_hot_tier || (newest.is_lake_tier && schema.attachment.may_be_tier()));
            if is_cache || schema.generation() < newest.generation() {
                check_not_diverged(schema, newest)?;
                if is_target(schema) {
                    outdated.push(schema);
                }
            } else if schema.is_in(target) && link.is_none() && options.mappings.is_none() {
                check_not_revealing(schema, newest)?;
            }
        }

        let has_discarded_target = outdated.iter().any(|schema| schema.is_in(target));
        let is_new = has_discarded_target || !inspection.has_mirror();
        if is_new || adds_tiers {
            suitability::check(session, mirror, options, newest)?;
        }
        for schema in &outdated {
            discard::check(session, &*mirror.source, schema, newest)?;
        }
        for schema in &outdated {
            discard::run(session, schema, newest)?;
        }
        let was_tier = schemas
            .iter()
            .any(|schema| schema.is_in(target) && schema.is_lake_tier);
        let leaves_hot_tier = !is_new && was_tier && !newest.target.is_lake() && !is_target(newest);
        Ok(Succession {
            predecessor: is_new.then(|| newest.clone()),
            former_hot_tier: leaves_hot_tier.then(|| newest.target.clone()),
            has_discarded_target,
        })
    }

    /// Returns the succession of a hot tier, whose lake tier has prepared it and is attached.
    pub(crate) fn of_hot_tier(
        session: &Lease,
        target: &Target,
        branch: &Identity,
        lake: &Target,
    ) -> Result<Succession> {
        let mut schemas = Predecessor::others(session, target, branch)?.into_iter();
        Ok(Succession {
            predecessor: schemas.find(|schema| schema.is_in(lake)),
            ..Succession::default()
        })
    }
}

/// Fails if a schema that the mirror has left has been given a later definition by a process that
/// did not know of its successor. A tier's higher number is only that of an unfinished change.
fn check_not_diverged(outdated: &Predecessor, newest: &Predecessor) -> Result<()> {
    if outdated.attachment.may_be_tier() || outdated.definition.number <= newest.definition.number {
        return Ok(());
    }
    Err(Error::input(format!(
        "the mirror has continued in {}, but {} has a newer definition, with other mappings or views: drop the \
         schema whose definition you do not want",
        newest.target.display_name(),
        outdated.target.display_name()
    )))
}

/// Fails if an independent mirror of the same name conceals a column that the resumed one shows. An
/// earlier release left such pairs behind when it moved a mirror.
fn check_not_revealing(resumed: &Predecessor, other: &Predecessor) -> Result<()> {
    let definition = &other.definition;
    let lineage = &definition.lineage;
    let Some(column) = lineage.revealed(&definition.mappings, &resumed.definition.mappings) else {
        return Ok(());
    };
    Err(Error::input(format!(
        "{} excludes {column}, which {} would show: give the mappings with config := ..., or drop the schema \
         that is out of date",
        other.target.display_name(),
        resumed.target.display_name()
    )))
}
