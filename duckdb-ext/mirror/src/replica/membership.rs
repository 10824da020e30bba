//! Holds the state of a replica that its heartbeat and the workers of its mirror exchange.

use std::fmt;
use std::sync::Arc;
use std::time::Instant;

use maniac_base::Version;
use maniac_model::config::Options;
use maniac_model::error::{Error, Result};
use maniac_model::sql::Name;
use maniac_sink::ReplicaState;

use crate::definition::Definition;

/// The part that a replica plays.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ReplicaRole {
    /// It follows the lake, which another replica writes.
    #[default]
    Standby,
    /// It is claiming the lake, or its hot tier has yet to adopt the lake's last definition.
    TakingOver,
    /// It writes the lake, and may change the mirror's definition.
    Writer,
}

impl fmt::Display for ReplicaRole {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(match self {
            ReplicaRole::Standby | ReplicaRole::TakingOver => "standby",
            ReplicaRole::Writer => "writer",
        })
    }
}

/// The definition of a tiered mirror, as a standby has last read it from the lake.
pub(crate) struct FollowedDefinition {
    pub definition: Definition,
    pub options: Options,
    /// The last version for whose schema the definition is known to be written.
    pub valid_until: Version,
    /// True if it was read after this replica's takeover, so that no other can change it.
    pub is_final: bool,
}

/// A replica's role, and what it knows of the others.
#[derive(Default)]
pub(crate) struct Membership {
    pub role: ReplicaRole,
    /// Counts the times that the replica has lost the lake.
    pub demotions: u64,
    /// True until its attach has ended.
    pub is_starting: bool,
    /// True while an attach waits for current tables.
    pub is_awaited: bool,
    pub has_lease: bool,
    /// The replica that has the lease, named for a person, and its state.
    pub writer: Option<(String, ReplicaState)>,
    /// The version that the replica asks the writer for.
    pub wanted: Version,
    /// After a takeover has failed, the lease is left to the others until this time.
    pub abstains_until: Option<Instant>,
    pub followed: Option<Arc<FollowedDefinition>>,
    /// The followed definition that the hot tier has last been compared with. `None` if the hot
    /// tier may have changes of its own.
    pub adopted: Option<Arc<FollowedDefinition>>,
}

impl Membership {
    /// Makes the replica a standby.
    pub(crate) fn demote(&mut self) {
        if self.role == ReplicaRole::Writer {
            self.demotions += 1;
            self.adopted = None;
        }
        self.role = ReplicaRole::Standby;
        self.followed = None;
    }

    /// Returns true if the lease is another replica's, and that applies no commits.
    pub(crate) fn has_paused_writer(&self) -> bool {
        !self.has_lease && matches!(self.writer, Some((_, ReplicaState::Paused)))
    }

    /// Fails unless the replica is the writer.
    pub(crate) fn check_writer(&self, mirror: &Name) -> Result<()> {
        let advice = match (&self.writer, self.role) {
            (_, ReplicaRole::Writer) => return Ok(()),
            (Some((writer, _)), _) if !self.has_lease => format!("make the call in {writer}"),
            _ => "make the call again after the takeover".to_owned(),
        };
        Err(Error::input(format!(
            "the mirror {mirror} is a standby here, and only its writer changes the lake: {advice}"
        )))
    }
}
