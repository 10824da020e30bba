//! Finds the state row of a target, and the files that a mirror in a lake has lost.
//!
//! This is the only step before the plan that may write. A table that lacks a file cannot be read,
//! so the files of the metadata tables are first restored, or given up if the call allows that.

use maniac_base::Kind;
use maniac_duckdb_host::sessions::Lease;
use maniac_model::error::{Error, Result};
use maniac_model::schema::{
    COLUMNS_TABLE, CONFIG_TABLE, Mappings, REJECTS_TABLE, STATE_TABLE, VIEWS_TABLE,
};
use maniac_model::sql::sql;
use maniac_sink::state::{self, StateRow};
use maniac_sink::{Continuity, DEFINITION_TABLES, MissingFiles, Target};

use crate::definition::Definition;
use crate::options::MirrorOptions;

/// The table that holds the rows of a view has one of these before the view's name.
const VIEW_PREFIXES: [&str; 4] = [
    "_maniac_view_",
    "_maniac_sums_",
    "_maniac_float_view_",
    "_maniac_float_sums_",
];

/// The reason why a target is inspected.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Occasion {
    /// The mirror is not running yet.
    Attach,
    /// The mirror is running. It knows the options in its state row, and so can do without it.
    Recovery,
}

/// The condition in which a target is found.
#[derive(Default)]
pub(crate) struct Inspection {
    pub schema_exists: bool,
    pub state: Option<StateRow>,
    /// The mirror exists, but its state row cannot be read.
    pub has_lost_state: bool,
    /// The missing files of the tables that are yet to be repaired.
    pub missing: MissingFiles,
}

impl Inspection {
    /// Checks the files of a mirror in a lake, and reads the state row of any mirror.
    pub(crate) fn run(
        session: &Lease,
        target: &Target,
        continuity: Option<&mut Continuity>,
        options: &MirrorOptions,
        occasion: Occasion,
    ) -> Result<Inspection> {
        let is_running = occasion == Occasion::Recovery;
        let mut inspection = Inspection::default();
        let can_lose_files = continuity.is_some();
        if let Some(continuity) = continuity {
            inspection.missing = restore_files(session, target, continuity, options, occasion)?;
        }

        match session.with_lakes_paused(|session| state::find(session, target)) {
            Ok((schema_exists, state)) => {
                inspection.schema_exists = schema_exists;
                inspection.state = state;
            }
            // Only a lake can lose the state row. If the row may exist, the error has another
            // cause.
            Err(error) if !can_lose_files || state::has_row(session, target).unwrap_or(true) => {
                return Err(error);
            }
            Err(_) if options.resync || is_running => {
                inspection.schema_exists = true;
                inspection.has_lost_state = true;
            }
            Err(error) => return Err(error),
        }

        // A resync also recreates a metadata table that has been dropped.
        if options.resync && can_lose_files {
            let mut absent = Vec::new();
            for table in [STATE_TABLE, COLUMNS_TABLE] {
                if !state::has_table(session, target, table)? {
                    absent.push((table.to_string(), Vec::new()));
                }
            }
            // A schema with neither of these tables is not a mirror's.
            if absent.len() < 2 {
                inspection.has_lost_state = inspection.state.is_none();
                inspection.missing.extend(absent);
            }
        }
        Ok(inspection)
    }

    pub(crate) fn has_mirror(&self) -> bool {
        self.state.is_some() || self.has_lost_state
    }

    /// Returns true if the repair needs a reload of all tables.
    pub(crate) fn needs_rebuild(&self) -> bool {
        self.has_lost_state
            || [COLUMNS_TABLE, REJECTS_TABLE]
                .iter()
                .any(|table| self.missing.contains_key(*table))
    }
}

/// Restores the missing files of which the mirror has a spare copy, and gives up the rows of those
/// that only a resync can replace. Returns the files that are still missing.
fn restore_files(
    session: &Lease,
    target: &Target,
    continuity: &mut Continuity,
    options: &MirrorOptions,
    occasion: Occasion,
) -> Result<MissingFiles> {
    let is_running = occasion == Occasion::Recovery;
    let files = continuity.files();
    files.check_working_directory(session)?;
    let mut missing = files.restore(session, is_running)?;
    // If the whole data directory is absent, the files are probably elsewhere and not lost.
    if !missing.is_empty() && !options.resync {
        files.check_data_path()?;
    }

    // Recreates a table without the rows of its missing files, if the options allow that.
    let give_up = |missing: &mut MissingFiles, table: &str| {
        let Some(ids) = missing.remove(table) else {
            return Ok(());
        };
        // Without its mappings, the mirror would show the columns that they conceal, so
        // the caller must give them again.
        if table == CONFIG_TABLE && options.mappings.is_none() {
            return Err(lost(target, table, "resync := true and config := ..."));
        }
        if !options.resync {
            return Err(lost(target, table, "resync := true"));
        }
        // `abandon` removes the files from the newest snapshot. Replacing the table then
        // corrects its statistics.
        files.abandon(session, &ids)?;
        session.run(&sql!(
            "CREATE OR REPLACE TABLE {0} AS FROM {0}",
            target.table(table)
        ))?;
        Ok(())
    };
    if options.resync && missing.contains_key(VIEWS_TABLE) {
        // A view without its definition would never change again, so drop all views.
        for table in files.table_ids(session)?.keys() {
            let Some(view) = VIEW_PREFIXES
                .iter()
                .find_map(|prefix| table.strip_prefix(prefix))
            else {
                continue;
            };
            session.run(&sql!("DROP VIEW IF EXISTS {}", target.table(view)))?;
            session.run(&sql!("DROP TABLE {}", target.table(table)))?;
        }
    }
    for table in DEFINITION_TABLES.iter() {
        give_up(&mut missing, table)?;
    }
    if !missing.is_empty() {
        // If the stored mappings are lost, only the given ones name the histories.
        let stored = match Definition::of_tiers(session, target)? {
            Some(definition) => definition,
            None => Definition::of_schema(session, target, Default::default(), None)?,
        };
        let histories = stored.histories(session, target).into_iter();
        let given = options.mappings.iter().flat_map(Mappings::histories);
        for name in histories
            .map(|history| history.name)
            .chain(given.map(|history| history.name))
        {
            give_up(&mut missing, &name)?;
        }
    }
    if let Some(ids) = missing.get(STATE_TABLE) {
        // Refuse before the catalog is changed, so that the file can still be restored.
        if !options.resync && !is_running {
            return Err(lost(
                target,
                STATE_TABLE,
                "resync := true and all its former options",
            ));
        }
        // Abandon the missing files, so that the table can be read below.
        files.abandon(session, ids)?;
    }
    Ok(missing)
}

fn lost(target: &Target, table: &str, options: &str) -> Error {
    let message = format!(
        "files of {}.{table} are missing, and the source does not have their rows: restore the files, or give up \
         those rows by attaching the mirror with {options}",
        target.display_name()
    );
    Error::with_kind(Kind::Corrupt, message)
}
