//! The reasons for which the [plan](super::plan) of an attach refuses it.

use maniac_base::Version;
use maniac_model::error::Error;
use maniac_model::schema::OnMismatch;
use maniac_model::source::Identity;
use maniac_model::sql::literal;
use maniac_sink::Target;
use maniac_sink::state::StateRow;

/// Why the attach of a target cannot go ahead. Nothing has been changed.
#[derive(Debug)]
pub(super) enum Refusal<'f> {
    /// A schema that the mirror has left got a later definition, from a process that did not know
    /// of its successor.
    DivergedDefinition {
        outdated: &'f Target,
        newest: &'f Target,
    },
    /// An independent mirror of the same name conceals a column that the target shows.
    RevealedColumn { other: &'f Target, column: String },
    /// The lake tier would apply versions under another `on_mismatch` than the hot tier did.
    UnflushedPolicy {
        version: Version,
        policy: OnMismatch,
    },
    /// The stored tables have their timestamps in another type than new ones would get.
    OtherTimeZone,
    /// The target mirrors another store or branch.
    OtherSource(&'f StateRow),
    /// The source has gone back, and lacks the applied commit.
    LostCommit { applied: Version, head: Version },
    /// The cluster has been recovered, and may lack the applied commit.
    UnprovenCommit { applied: Version },
    /// Another process on this machine runs the mirror in this schema.
    OtherProcess { process: u32, schema: String },
}

impl Refusal<'_> {
    /// Returns the error for the user.
    pub(super) fn to_error(&self, target: &Target, source: &Identity) -> Error {
        let name = target.display_name();
        let location = &source.location;
        let with_resync = |reason: String| {
            format!(
                "{name} {reason}. Attach it with resync := true and schema := {}, which recopies its tables and keeps \
                 its mappings, histories and views, or choose another schema",
                literal(&target.schema)
            )
        };
        Error::input(match self {
            Refusal::DivergedDefinition { outdated, newest } => format!(
                "the mirror has continued in {}, but {} has a newer definition, with other mappings or views: drop the \
                 schema whose definition you do not want",
                newest.display_name(),
                outdated.display_name()
            ),
            Refusal::RevealedColumn { other, column } => format!(
                "{} excludes {column}, which {name} would show: give the mappings with config := ..., or drop the schema \
                 that is out of date",
                other.display_name()
            ),
            Refusal::UnflushedPolicy { version, policy } => format!(
                "on_mismatch cannot change, because the lake lacks the versions after {version}: attach with \
                 on_mismatch := '{policy}' and call maniac_flush first, or add resync := true"
            ),
            Refusal::OtherTimeZone => format!(
                "another time_zone changes the type of the timestamps in {name}: add resync := true, which loads \
                 its tables again"
            ),
            Refusal::OtherSource(row) => {
                with_resync(format!("mirrors {}", other_source(row, source)))
            }
            Refusal::LostCommit { applied, head } if applied > head => with_resync(format!(
                "shows version {applied} and {location} is at {head}: the store is older than its mirror"
            )),
            Refusal::LostCommit { applied, .. } => with_resync(format!(
                "shows a version {applied} that {location} does not have: the store went back to a backup, and has \
                 another history"
            )),
            Refusal::UnprovenCommit { applied } => with_resync(format!(
                "shows version {applied} of another cluster than that of {location}, whose history does not prove that \
                 it has this version, as after a recovery"
            )),
            Refusal::OtherProcess { process, schema } => format!(
                "process {process} on this machine applies changes to {schema}: call maniac_detach there first, or end it"
            ),
        })
    }
}

/// Describes the source of a state row, in contrast to the given one.
fn other_source(row: &StateRow, source: &Identity) -> String {
    let Identity {
        branch, location, ..
    } = source;
    if row.branch != *branch || row.location != *location {
        format!(
            "branch {} of {}, not branch {branch} of {location}",
            row.branch, row.location
        )
    } else if row.store == source.store {
        format!(
            "a branch {branch} of {location} that has been dropped or renamed, not the one of that name that is there now"
        )
    } else {
        format!("a store that was at {location} before, not the one that is there now")
    }
}
