//! Brings the in-memory state of a standby's part in the lake to what the writer has committed.

use std::sync::Arc;
use std::time::{Duration, Instant};

use maniac_base::{Presence, Version};
use maniac_iceberg::Publisher;
use maniac_model::config::{Options, TierRules};
use maniac_model::error::{Error, Result};
use maniac_model::schema::VIEWS_TABLE;
use maniac_sink::state::{self, StateRow, StoredOptions};
use maniac_sink::{Connection, has_new_metadata, newest_own_snapshot};
use maniac_views::Functions;

use crate::applier::Applier;
use crate::convert::rejects::Rejects;
use crate::definition::Definition;
use crate::mirror::Mirror;
use crate::options::BatchOptions;
use crate::pipeline::{FollowedLake, Pipeline};
use crate::replica::FollowedDefinition;
use crate::state::MirrorState;
use crate::state::mapper::Mapper;
use crate::tiers::lake_definition::is_followed_by_tables;
use crate::tiers::lake_tier::InventoryTrigger;

/// How long a read waits for this replica's source to get the commit that the lake has.
const SOURCE_TIMEOUT: Duration = Duration::from_secs(1);
/// A publication to Iceberg makes no snapshot, so it is looked for at this interval.
const ICEBERG_INTERVAL: Duration = Duration::from_secs(5);

/// Says whether [`follow`] has changed the applier's state.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Progress {
    None,
    /// Only the version has changed.
    Rows,
    /// The tables, the mappings or the views may have changed too.
    Metadata,
}

/// Reads the lake's newest state, and passes it on to the hot tier. The caller holds the lake's
/// lock.
pub(crate) fn follow(pipeline: &mut Pipeline, mirror: &Mirror) -> Result<Progress> {
    let Pipeline {
        applier, followed, ..
    } = pipeline;
    let newest = newest_snapshot(applier.connection(), followed, mirror)?;
    if (followed.listed_at).is_none_or(|at| at.elapsed() >= ICEBERG_INTERVAL) {
        Publisher::follow(applier.connection(), &mirror.listing)?;
        followed.listed_at = Some(Instant::now());
    }
    if followed.examined == Some(newest) {
        return Ok(Progress::None);
    }

    // One transaction reads everything, because the writer keeps committing.
    applier.connection().session.run("BEGIN")?;
    let read = read_snapshot(applier, followed);
    // The transaction is read-only, so a failed rollback loses nothing.
    drop(applier.connection().session.run("ROLLBACK"));
    let Some(snapshot) = read? else {
        return Ok(Progress::None);
    };
    if followed.snapshot == Some(snapshot.id) {
        followed.examined = Some(newest);
        return Ok(Progress::None);
    }

    let options = stored_options(&snapshot.row, mirror, applier.options())?;
    let progress = match snapshot.metadata {
        Some(metadata) => {
            *applier.context().state = metadata.state;
            *applier.context().rejects = metadata.rejects;
            followed.definition = metadata.definition;
            Progress::Metadata
        }
        None => Progress::Rows,
    };
    applier.context().state.version = snapshot.row.version;
    check_form(mirror, followed.definition.is_some())?;
    apply_options(mirror, &options.all_options())?;
    *applier.options_mut() = options;
    followed.snapshot = Some(snapshot.id);

    // The hot tier may load a table from the lake when it adopts a mapping, so it gets the
    // inventory first.
    pipeline.publish_inventory(InventoryTrigger::Flush)?;
    announce_definition(pipeline, mirror, false);
    pipeline.followed.examined = Some(newest);
    Ok(progress)
}

/// Returns the id of the lake's newest snapshot. If the catalog has gone back, it first forgets
/// what has been read.
fn newest_snapshot(
    connection: &Connection,
    followed: &mut FollowedLake,
    mirror: &Mirror,
) -> Result<i64> {
    loop {
        let newest = connection.with_continuity(|lake| lake.follow(&connection.session));
        if let Some(newest) = newest.transpose()?.flatten() {
            return Ok(newest);
        }
        *followed = FollowedLake::default();
        mirror.update(|report| report.complete = Version(0));
        if let Some(link) = mirror.role.link() {
            link.record_loss(false);
        }
    }
}

/// The mirror's part of one snapshot.
struct Snapshot {
    id: i64,
    row: StateRow,
    /// `None` if it is the same as at the snapshot that was read before.
    metadata: Option<Metadata>,
}

struct Metadata {
    state: MirrorState,
    rejects: Rejects,
    /// The definition that the lake stores for its tiers.
    definition: Option<Definition>,
}

/// Returns `None` if this replica's source does not have the lake's version yet.
fn read_snapshot(applier: &Applier, followed: &FollowedLake) -> Result<Option<Snapshot>> {
    let connection @ Connection {
        session,
        target,
        source,
        branch,
        ..
    } = applier.connection();
    let id = newest_own_snapshot(connection)?;
    let row = state::read(session, target)?;
    if row.store != branch.store || row.branch_id != branch.branch_id {
        return Err(outdated(applier, "has another source now"));
    }
    if source.head()? < row.version {
        let previous = Version(row.version.0 - 1);
        if source.wait(previous, SOURCE_TIMEOUT, &|| false)? < row.version {
            return Ok(None);
        }
    }
    if let Presence::Absent { .. } = source.find_commit(row.version, row.committed_ms)? {
        return Err(outdated(applier, "shows a commit that this source lacks"));
    }
    if let Some(since) = followed.snapshot
        && (since == id || !has_new_metadata(connection, since)?)
    {
        let metadata = None;
        return Ok(Some(Snapshot { id, row, metadata }));
    }

    let mut state = MirrorState {
        mapper: Mapper::read(session, target)?.unwrap_or_default(),
        version: row.version,
        reloads: applier.state().reloads.clone(),
        ..MirrorState::default()
    };
    state.read_tables(connection)?;
    state.apply_mappings(connection)?;
    let definition = Definition::of_tiers(session, target)?;
    // With tiers, the views that users see are those of the hot tier.
    if definition.is_none() && state::has_table(session, target, VIEWS_TABLE)? {
        let functions = Functions::read(session)?;
        state.views.set_functions(Arc::new(functions));
        state.read_views(connection)?;
    }
    let metadata = Some(Metadata {
        state,
        rejects: Rejects::open(session, target)?,
        definition,
    });
    Ok(Some(Snapshot { id, row, metadata }))
}

/// Returns the options of a state row. Fails if they differ from the `running` ones in a way that
/// only another attach can follow.
pub(crate) fn stored_options(
    row: &StateRow,
    mirror: &Mirror,
    running: &StoredOptions,
) -> Result<StoredOptions> {
    let attachment = row.attachment().map_err(Error::source)?;
    let time_zone = attachment.options.mirror.time_zone.unwrap_or_default();
    let has_hot_tier = mirror.role.link().is_some();
    let change = if attachment.moved_to.is_some() {
        "has moved"
    } else if time_zone != mirror.target.time_zone {
        "has another time_zone now"
    } else if has_hot_tier && row.on_mismatch != running.on_mismatch {
        "has another on_mismatch now"
    } else {
        return Ok(StoredOptions {
            selection: row.selection.clone(),
            on_mismatch: row.on_mismatch,
            maintenance: row.maintenance,
            attachment,
        });
    };
    Err(needs_attach(&mirror.target.display_name(), change))
}

/// Fails if another replica has added the mirror's tiers, or has left them.
pub(crate) fn check_form(mirror: &Mirror, lake_has_tiers: bool) -> Result<()> {
    let change = match (lake_has_tiers, mirror.role.is_lake_tier()) {
        (true, false) => "has tiers now",
        (false, true) => "has no tiers any more",
        _ => return Ok(()),
    };
    Err(needs_attach(&mirror.target.display_name(), change))
}

/// Lets the lake's options replace those with which this replica has started.
pub(crate) fn apply_options(mirror: &Mirror, options: &Options) -> Result<()> {
    let Some(link) = mirror.role.link() else {
        mirror.set_settings(BatchOptions::of(options));
        return Ok(());
    };
    let rules = TierRules::new(options, link.lake.batch_interval());
    link.set_rules(rules.map_err(|error| Error::input(error.to_string()))?);
    Ok(())
}

/// Gives the hot tier the definition that has been read from the lake, and wakes it.
pub(crate) fn announce_definition(pipeline: &mut Pipeline, mirror: &Mirror, is_final: bool) {
    let (Some(definition), Some(replica)) = (&pipeline.followed.definition, &mirror.replica) else {
        return;
    };
    let cx = pipeline.applier.context();
    // The lake's own mappings follow each migration in its batch, and the definition only after.
    let valid_until = if is_followed_by_tables(&cx, definition) {
        cx.state.version.max(Version(definition.version))
    } else {
        Version(definition.version)
    };
    replica.membership().followed = Some(Arc::new(FollowedDefinition {
        definition: definition.clone(),
        options: cx.options.all_options(),
        valid_until,
        is_final,
    }));
    mirror.source.interrupt();
}

fn outdated(applier: &Applier, change: &str) -> Error {
    needs_attach(&applier.connection().target.display_name(), change)
}

fn needs_attach(schema: &str, change: &str) -> Error {
    Error::Fenced(format!(
        "{schema} {change}, which a running standby cannot follow: detach the mirror, and attach it with the \
         configuration of its writer"
    ))
}
