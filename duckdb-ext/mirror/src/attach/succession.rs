//! Decides which schema has the mirror's definition, and which ones are out of date.
//!
//! It is the first half of the [plan](super::plan). See docs/design/definitions.md.

use maniac_sink::Target;

use super::found::Found;
use super::predecessor::Predecessor;
use super::refusal::Refusal;
use super::request::Request;
use crate::role::Role;

/// What follows from the schemas that have the mirror's name.
pub(super) struct Succession<'f> {
    /// The schema whose definition holds.
    pub newest: &'f Predecessor,
    /// The schemas of the target and of its hot tier that are out of date, and must be emptied.
    pub outdated: Vec<&'f Predecessor>,
    /// True if the target has no mirror, or one that is out of date. It then inherits `newest`.
    pub is_new: bool,
    /// True if the definition has not yet had to work in the target, or with tiers.
    pub needs_check: bool,
    /// A hot tier that the mirror leaves, and whose latest changes its lake may lack.
    pub former_hot_tier: Option<&'f Target>,
}

impl<'f> Succession<'f> {
    /// Returns `None` if no other schema matters.
    pub(super) fn decide(
        found: &'f Found,
        request: Request<'_>,
    ) -> Result<Option<Succession<'f>>, Refusal<'f>> {
        match request.role {
            Role::HotTier(link) => Ok(Succession::of_hot_tier(found, &link.lake)),
            Role::Whole | Role::LakeTier(_) => Succession::of_owner(found, request),
        }
    }

    /// A new hot tier inherits from its lake tier, whose attach has made all checks.
    fn of_hot_tier(found: &'f Found, lake: &Target) -> Option<Succession<'f>> {
        if found.has_mirror() {
            return None;
        }
        Some(Succession {
            newest: found.schemas.iter().find(|schema| schema.is_in(lake))?,
            outdated: Vec::new(),
            is_new: true,
            needs_check: false,
            former_hot_tier: None,
        })
    }

    /// Decides for a target that is to own the definition, and for its hot tier if it has one.
    fn of_owner(
        found: &'f Found,
        request: Request<'_>,
    ) -> Result<Option<Succession<'f>>, Refusal<'f>> {
        let Request {
            target,
            role,
            source,
            options,
            ..
        } = request;
        let link = role.lake_tier_link();
        let is_hot_tier = |schema: &Predecessor| link.is_some_and(|link| schema.is_in(&link.hot));
        let is_target = |schema: &Predecessor| schema.is_in(target) || is_hot_tier(schema);

        // A mirror that is not listed has nothing to be compared with, or is about to be repaired.
        if found.has_mirror() && !found.schemas.iter().any(|schema| schema.is_in(target)) {
            return Ok(None);
        }
        // A resync may give the targets another source.
        let is_relevant =
            |schema: &&Predecessor| schema.mirrors(source) || (options.resync && is_target(schema));
        let schemas = Vec::from_iter(found.schemas.iter().filter(is_relevant));
        let Some(newest) = Predecessor::newest(&schemas, link.map(|link| &link.lake)) else {
            return Ok(None);
        };

        let mut outdated = Vec::new();
        for &schema in &schemas {
            if schema.is_in(&newest.target) {
                continue;
            }
            let may_be_tier = newest.is_lake_tier && schema.attachment.may_be_tier();
            let is_cache = schema.target.is_native() && (is_hot_tier(schema) || may_be_tier);
            if is_cache || schema.generation() < newest.generation() {
                check_not_diverged(schema, newest)?;
                if is_target(schema) {
                    outdated.push(schema);
                }
            } else if schema.is_in(target) && link.is_none() && options.mappings.is_none() {
                check_not_revealing(schema, newest)?;
            }
        }

        let is_new = !found.has_mirror() || outdated.iter().any(|schema| schema.is_in(target));
        // A schema that is emptied or left behind must not go on changing.
        let left = is_new.then_some(&newest);
        for schema in outdated.iter().chain(left) {
            if let Some(process) = schema.other_process {
                let schema = schema.target.display_name();
                return Err(Refusal::OtherProcess { process, schema });
            }
        }

        let was_tier = schemas
            .iter()
            .any(|schema| schema.is_in(target) && schema.is_lake_tier);
        let leaves_hot_tier =
            !is_new && was_tier && newest.target.is_native() && !is_target(newest);
        Ok(Some(Succession {
            newest,
            outdated,
            is_new,
            needs_check: is_new || found.gets_first_tiers(role),
            former_hot_tier: leaves_hot_tier.then_some(&newest.target),
        }))
    }
}

/// A tier's higher number is only that of an unfinished change, and so is no divergence.
fn check_not_diverged<'f>(
    outdated: &'f Predecessor,
    newest: &'f Predecessor,
) -> Result<(), Refusal<'f>> {
    if outdated.attachment.may_be_tier() || outdated.definition.number <= newest.definition.number {
        return Ok(());
    }
    Err(Refusal::DivergedDefinition {
        outdated: &outdated.target,
        newest: &newest.target,
    })
}

/// A move without a generation has left two schemas that look like independent mirrors.
fn check_not_revealing<'f>(
    resumed: &Predecessor,
    other: &'f Predecessor,
) -> Result<(), Refusal<'f>> {
    let definition = &other.definition;
    let lineage = &definition.lineage;
    match lineage.revealed(&definition.mappings, &resumed.definition.mappings) {
        Some(column) => Err(Refusal::RevealedColumn {
            other: &other.target,
            column,
        }),
        None => Ok(()),
    }
}
