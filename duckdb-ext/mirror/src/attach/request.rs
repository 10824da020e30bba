//! Describes what a caller asks of one target.

use maniac_model::source::Identity;
use maniac_sink::Target;

use super::inspection::Occasion;
use crate::options::MirrorOptions;
use crate::role::Role;

/// The attach of a whole mirror, or of one of its tiers.
#[derive(Clone, Copy)]
pub(super) struct Request<'r> {
    pub target: &'r Target,
    pub role: &'r Role,
    pub source: &'r Identity,
    pub options: &'r MirrorOptions,
    pub occasion: Occasion,
}
