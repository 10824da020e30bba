//! Decides what an attach does. It reads and writes nothing.

use maniac_base::{Presence, Version};
use maniac_model::schema::{OnMismatch, Selection};
use maniac_sink::Target;
use maniac_sink::state::{StateRow, StoredOptions};

use super::found::{Found, Stored, StoredState, has_left_cluster};
use super::inspection::Occasion;
use super::predecessor::Predecessor;
use super::refusal::Refusal;
use super::request::Request;
use super::succession::Succession;

/// Everything that the attach of one target does.
pub(super) struct AttachPlan<'f> {
    /// The schemas to check and to empty first.
    pub succession: Option<Succession<'f>>,
    /// The given options, completed with the stored or inherited ones.
    pub options: StoredOptions,
    /// The selection of tables that the mirror has had so far.
    pub former_selection: Option<&'f Selection>,
    pub outcome: Outcome<'f>,
    /// True if the rows are afterwards checked for the writes of other clients.
    pub needs_audit: bool,
}

/// How the target gets its tables.
#[derive(Clone, Copy)]
pub(super) enum Outcome<'f> {
    /// Loads a new mirror, or starts it as an overlay on its base mirror.
    Create,
    /// Loads the tables, and inherits the definition and the histories of another schema. A new hot
    /// tier does so from its lake.
    Move { from: &'f Predecessor },
    /// Takes over the mirror that the target has, and then changes its tiers.
    Reopen(Reopening<'f>, TierChange<'f>),
}

/// How an existing mirror continues.
#[derive(Clone, Copy)]
pub(super) enum Reopening<'f> {
    /// Continues at the applied version, and reloads only the tables that cannot.
    Resume(&'f StoredState),
    /// Reloads all tables, because the source has pruned the applied commit.
    Reload(&'f StoredState),
    /// Reloads all tables, as the caller has asked.
    Resync {
        state: &'f StoredState,
        /// The last version that the source shares with the mirror, if it lacks the applied one.
        common: Option<Version>,
    },
    /// Recreates the metadata tables that a lake has lost, and reloads all tables.
    Salvage {
        /// The version in the state row, if that is readable.
        version: Option<Version>,
    },
}

/// How the form of an existing mirror changes.
#[derive(Clone, Copy)]
pub(super) enum TierChange<'f> {
    None,
    /// The lake hands its definition and its histories to a new hot tier.
    Add,
    /// The lake takes them back.
    Leave {
        /// The hot tier, if it has changes that the lake must first store.
        former_hot_tier: Option<&'f Target>,
    },
    /// The lake stays a tier, and first stores the changes of the hot tier that is replaced.
    Replace {
        former_hot_tier: &'f Target,
    },
}

/// Makes the plan of an attach or a recovery, or refuses it.
pub(super) fn decide<'f>(
    found: &'f Found,
    request: Request<'_>,
) -> Result<AttachPlan<'f>, Refusal<'f>> {
    let succession = Succession::decide(found, request)?;
    let predecessor = match &succession {
        Some(succession) if succession.is_new => Some(succession.newest),
        _ => None,
    };
    let row = match predecessor {
        // A target that inherits is emptied first, so its own state does not count.
        Some(_) => None,
        None => found.state().map(|state| &state.row),
    };
    let former = row.or(predecessor.map(|predecessor| &predecessor.state));
    let options = complete_options(request, former, row);

    let former_hot_tier = succession.as_ref().and_then(|it| it.former_hot_tier);
    let tiers = tier_change(found, request, former_hot_tier);
    let outcome = match (predecessor, &found.stored) {
        (Some(from), _) => Outcome::Move { from },
        (None, Stored::Nothing) => Outcome::Create,
        (None, Stored::LostState) => Outcome::Reopen(Reopening::Salvage { version: None }, tiers),
        (None, Stored::Mirror(state)) => {
            check_state(state, request, options.on_mismatch)?;
            Outcome::Reopen(reopening(found, state, request), tiers)
        }
    };

    // Under a new policy, the values that the former one has replaced would look like such writes.
    let keeps_policy = row.is_some_and(|row| row.on_mismatch == options.on_mismatch);
    Ok(AttachPlan {
        succession,
        options,
        former_selection: former.map(|former| &former.selection),
        outcome,
        needs_audit: keeps_policy && !request.options.resync,
    })
}

/// Fills in the options that the call omits. `former` is the state row of the target or of its
/// predecessor, and `own` is the first of those. A move does not take the maintenance along.
fn complete_options(
    Request { options, .. }: Request<'_>,
    former: Option<&StateRow>,
    own: Option<&StateRow>,
) -> StoredOptions {
    let selection = match former {
        // A selection of all tables means that the call has given none.
        Some(former) if options.selection.is_all() => former.selection.clone(),
        _ => options.selection.clone(),
    };
    let former_policy = former.map(|former| former.on_mismatch);
    let maintenance = own.map(|own| own.maintenance).unwrap_or_default();
    StoredOptions {
        selection,
        on_mismatch: options.on_mismatch.or(former_policy).unwrap_or_default(),
        maintenance: options.maintenance.of(maintenance),
        attachment: options.attachment.clone(),
    }
}

/// Refuses to take over a mirror whose rows would be wrong or lost, or that runs elsewhere.
fn check_state<'f>(
    state: &'f StoredState,
    request: Request<'_>,
    on_mismatch: OnMismatch,
) -> Result<(), Refusal<'f>> {
    if !request.options.resync {
        // A recovery keeps the options of the running mirror, whatever its lake has gone back to.
        if request.occasion == Occasion::Attach {
            check_options(state, request, on_mismatch)?;
        }
        check_source(state, request)?;
    }
    match state.other_process {
        Some(process) => Err(Refusal::OtherProcess {
            process,
            schema: request.target.display_name(),
        }),
        None => Ok(()),
    }
}

/// Refuses the changes of options that only a reload can make.
fn check_options<'f>(
    StoredState {
        row, hot_version, ..
    }: &StoredState,
    request: Request<'_>,
    on_mismatch: OnMismatch,
) -> Result<(), Refusal<'f>> {
    // Under `Error`, all applied values have fitted, so every policy gives the same rows.
    let changes_rows = row.on_mismatch != on_mismatch && row.on_mismatch != OnMismatch::Error;
    if changes_rows && *hot_version > Some(row.version) {
        return Err(Refusal::UnflushedPolicy {
            version: row.version,
            policy: row.on_mismatch,
        });
    }
    let stored = row.attachment().unwrap_or_default().options.mirror;
    if stored.time_zone.unwrap_or_default() != request.target.time_zone {
        return Err(Refusal::OtherTimeZone);
    }
    Ok(())
}

/// Refuses a source that lacks the applied commit, of which the mirror may have the only copy.
fn check_source<'f>(
    state: &'f StoredState,
    Request { source, .. }: Request<'_>,
) -> Result<(), Refusal<'f>> {
    let StoredState { row, applied, .. } = state;
    if row.store != source.store || row.branch_id != source.branch_id {
        return Err(Refusal::OtherSource(row));
    }
    match state.presence {
        Presence::Absent { .. } => Err(Refusal::LostCommit {
            applied: *applied,
            head: state.source_head,
        }),
        Presence::Unknown if has_left_cluster(row, source.cluster) => {
            Err(Refusal::UnprovenCommit { applied: *applied })
        }
        Presence::Unknown | Presence::Present => Ok(()),
    }
}

fn reopening<'f>(found: &Found, state: &'f StoredState, request: Request<'_>) -> Reopening<'f> {
    if found.lacks_metadata {
        let version = Some(state.row.version);
        return Reopening::Salvage { version };
    }
    if request.options.resync {
        let common = match state.presence {
            Presence::Absent { common } => Some(common),
            Presence::Present | Presence::Unknown => None,
        };
        return Reopening::Resync { state, common };
    }
    // A tag or a checkpoint may have kept the version, but it may be that of a restored store.
    if state.presence == Presence::Unknown {
        return Reopening::Reload(state);
    }
    Reopening::Resume(state)
}

fn tier_change<'f>(
    found: &Found,
    request: Request<'_>,
    former_hot_tier: Option<&'f Target>,
) -> TierChange<'f> {
    match (found.has_tier_definition, request.role.is_lake_tier()) {
        (false, false) => TierChange::None,
        (false, true) => TierChange::Add,
        (true, false) => TierChange::Leave { former_hot_tier },
        (true, true) => match former_hot_tier {
            Some(former_hot_tier) => TierChange::Replace { former_hot_tier },
            None => TierChange::None,
        },
    }
}
