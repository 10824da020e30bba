//! Describes the mirrors that an attached database has [stored](maniac_mirror::stored), and that
//! this process does not run.

use std::collections::HashMap;

use maniac_mirror::stored::StoredMirror;
use maniac_model::config::Attachment;
use maniac_sink::state::StateRow;
use maniac_sink::{Owner, new_owner};
use maniac_status::{MirrorRow, ReportedState};

use crate::instance::Instance;

/// The part of `maniac_status` about mirrors that do not run in this process.
#[derive(Default)]
pub(crate) struct StoredStatus {
    pub rows: Vec<MirrorRow>,
    /// Says which mirrors could not be listed, if there may be any.
    pub omission: Option<String>,
}

/// Describes the stored mirrors with this name, or all of them.
pub(crate) fn read(instance: &Instance, name: Option<&str>) -> StoredStatus {
    let listing = match instance.list_detached() {
        Ok(listing) => listing,
        Err(error) => {
            let omission = Some(format!(
                "the mirrors that do not run in this process are not listed: {error}"
            ));
            return StoredStatus {
                rows: Vec::new(),
                omission,
            };
        }
    };
    let omissions = listing.failures.iter().map(|failure| {
        format!(
            "other mirrors that {} may have are not listed: {}",
            failure.database, failure.error
        )
    });
    let omission = omissions.reduce(|all, omission| format!("{all}; {omission}"));

    let mut mirrors = listing.mirrors;
    mirrors.retain(|mirror| name.is_none_or(|name| mirror.name == name));
    let generations = last_generations(instance, &mirrors);
    let mut rows = Vec::new();
    for mirror in &mirrors {
        // A tiered mirror has one row, that of its native tier.
        if mirror.database.is_lake() && mirrors.iter().any(|hot| are_tiers(hot, mirror)) {
            continue;
        }
        let mut row = describe(mirror, generations[&mirror.name.to_lowercase()]);
        let lake = mirrors.iter().find(|lake| are_tiers(mirror, lake));
        if let Some(Ok(state)) = lake.map(|lake| &lake.state) {
            row.flushed_version = Some(state.version.0 as i64);
        }
        rows.push(row);
    }
    StoredStatus { rows, omission }
}

/// Returns a mirror's stored source and options, or empty ones if they are unreadable.
fn attachment_of(mirror: &StoredMirror) -> Attachment {
    match &mirror.state {
        Ok(state) => state.attachment().unwrap_or_default(),
        Err(_) => Attachment::default(),
    }
}

/// Returns the highest number of moves for each lower-case name.
fn last_generations(instance: &Instance, stored: &[StoredMirror]) -> HashMap<String, u32> {
    let mut generations = HashMap::new();
    for mirror in stored {
        // The newest generation may be that of a running mirror, which is not among the stored
        // ones.
        let running = instance
            .mirror(&mirror.name)
            .map_or(0, |running| running.attachment.generation);
        let last = generations
            .entry(mirror.name.to_lowercase())
            .or_insert(running);
        *last = attachment_of(mirror).generation.max(*last);
    }
    generations
}

/// Returns true if the two schemas are the hot tier and the lake tier of one mirror.
fn are_tiers(hot: &StoredMirror, lake: &StoredMirror) -> bool {
    if hot.database.is_lake() || !lake.database.is_lake() || hot.name != lake.name {
        return false;
    }
    let hot = attachment_of(hot);
    let lake = attachment_of(lake);
    hot.options.is_tiered() && lake.options.is_tiered() && hot.generation == lake.generation
}

fn describe(mirror: &StoredMirror, last_generation: u32) -> MirrorRow {
    let target = format!("{}.{}", mirror.database.name, mirror.name);
    let row = MirrorRow {
        mirror: Some(mirror.name.to_string()),
        target: Some(target),
        ..MirrorRow::default()
    };
    let state = match &mirror.state {
        Ok(state) => state,
        Err(error) => {
            return MirrorRow {
                state: ReportedState::Error,
                error_kind: Some(error.kind().codes().name.to_owned()),
                last_error: Some(error.to_string()),
                ..row
            };
        }
    };

    let attachment = attachment_of(mirror);
    // A schema that could not be marked as moved is recognized by its lower generation.
    let has_moved = attachment.moved_to.is_some() || attachment.generation < last_generation;
    let (reported_state, warning) = if has_moved {
        (
            ReportedState::Moved,
            "the mirror has moved to another database, and these tables no longer change",
        )
    } else if may_run_elsewhere(mirror, state) {
        (
            ReportedState::Elsewhere,
            "another process has attached the mirror, and the tables change while it runs",
        )
    } else {
        (
            ReportedState::Detached,
            "the tables do not change until the mirror is attached",
        )
    };
    // If the stored options are missing or unreadable, the state row still has the location.
    let source = if attachment.source.is_empty() {
        state.location.clone()
    } else {
        attachment.source
    };
    MirrorRow {
        source: Some(source),
        branch: Some(state.branch.clone()),
        state: reported_state,
        applied_version: Some(state.version.0 as i64),
        last_commit_at: state.committed_ms.map(|ms| ms * 1000),
        warnings: Some(warning.to_owned()),
        ..row
    }
}

/// Only a lake can be written by another process. An owner on another machine cannot be checked, so
/// it is assumed to be running.
fn may_run_elsewhere(mirror: &StoredMirror, state: &StateRow) -> bool {
    // A mirror that was detached has no owner.
    let Some(owner) = Owner::parse(&state.owner) else {
        return false;
    };
    // A new owner token serves only to learn this machine's name.
    let may_be_alive = maniac_sink::is_alive(&owner) || owner.host != new_owner().host;
    may_be_alive && mirror.database.schema(&mirror.name).is_lake()
}
