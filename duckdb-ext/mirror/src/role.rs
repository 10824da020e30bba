//! Defines the part that one schema plays in its mirror.

use std::sync::Arc;

use maniac_sink::tiered::TierLink;

/// Each tier of a [tiered mirror](maniac_sink::tiered) is attached and runs by itself, and both
/// have the same link.
#[derive(Clone)]
pub enum Role {
    /// The schema is the whole mirror, in native tables or in a lake.
    Whole,
    /// The hot tier, which users address by name.
    HotTier(Arc<TierLink>),
    /// The lake tier, which owns the definition and is attached first.
    LakeTier(Arc<TierLink>),
}

impl Role {
    /// Returns the link between the tiers, if the schema is one of them.
    pub fn link(&self) -> Option<&Arc<TierLink>> {
        match self {
            Role::Whole => None,
            Role::HotTier(link) | Role::LakeTier(link) => Some(link),
        }
    }

    /// Returns the link to the hot tier, if the schema is a lake tier.
    pub(crate) fn lake_tier_link(&self) -> Option<&Arc<TierLink>> {
        match self {
            Role::LakeTier(link) => Some(link),
            Role::Whole | Role::HotTier(_) => None,
        }
    }

    pub(crate) fn is_lake_tier(&self) -> bool {
        matches!(self, Role::LakeTier(_))
    }
}
