//! Repairs a mirror in a lake that has lost files.
//!
//! Tables and views are computed again. Rows of history tables and definitions exist nowhere else,
//! so only a resync gives them up.

use std::sync::Arc;

use maniac_base::Kind;
use maniac_duckdb_host::sessions::Lease;
use maniac_model::error::{Error, Result};
use maniac_model::reload::ReloadReason;
use maniac_model::schema::{
    COLUMNS_TABLE, CONFIG_TABLE, Mappings, REJECTS_TABLE, STATE_TABLE, VIEWS_TABLE,
};
use maniac_model::sql::{Name, sql};
use maniac_sink::state::{self, StateRow};
use maniac_sink::{
    Connection, Continuity, DEFINITION_TABLES, MissingFiles, OldRows, Operation, Target, repairs,
};
use maniac_views::Functions;

use crate::applier::Applier;
use crate::bootstrap::reload;
use crate::definition::Definition;
use crate::execute::context::Context;
use crate::execute::load::LoadObserver;
use crate::execute::stats::LoadedTable;
use crate::options::MirrorOptions;
use crate::plan::OnFailedMapping;

/// The table that holds the rows of a view has one of these before the view's name.
const VIEW_PREFIXES: [&str; 4] = [
    "_maniac_view_",
    "_maniac_sums_",
    "_maniac_float_view_",
    "_maniac_float_sums_",
];

/// The reason why a target is inspected.
#[derive(Clone, Copy, PartialEq, Eq)]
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
        if let Some(files) = continuity.map(Continuity::files) {
            // First restore the missing files of which the mirror has kept a spare copy.
            files.check_working_directory(session)?;
            inspection.missing = files.restore(session, is_running)?;
            // If the whole data directory is absent, the files are probably elsewhere and not lost.
            if !inspection.missing.is_empty() && !options.resync {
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
            if options.resync && inspection.missing.contains_key(VIEWS_TABLE) {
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
                give_up(&mut inspection.missing, table)?;
            }
            if !inspection.missing.is_empty() {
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
                    give_up(&mut inspection.missing, &name)?;
                }
            }
            if let Some(ids) = inspection.missing.get(STATE_TABLE) {
                // Refuse before the catalog is changed, so that the file can still be restored.
                if !options.resync && !is_running {
                    return Err(lost(target, STATE_TABLE, "resync := true"));
                }
                // Abandon the missing files, so that the table can be read below.
                files.abandon(session, ids)?;
            }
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

fn lost(target: &Target, table: &str, options: &str) -> Error {
    let message = format!(
        "files of {}.{table} are missing, and the source does not have their rows: restore the files, or give up \
         those rows by attaching the mirror with {options}",
        target.display_name()
    );
    Error::with_kind(Kind::Corrupt, message)
}

/// Recreates the metadata tables and reloads all tables, in one transaction. It needs no readable
/// state row.
pub(crate) fn rebuild(
    applier: &mut Applier,
    inspection: &Inspection,
    progress: LoadObserver,
) -> Result<Vec<LoadedTable>> {
    let cx = applier.context();
    let connection @ Connection { session, .. } = cx.sink.connection();
    let knows_tables = !inspection.missing.contains_key(COLUMNS_TABLE);
    if knows_tables {
        cx.state.read_tables(connection)?;
    }
    cx.state
        .views
        .set_functions(Arc::new(session.with_lakes_paused(Functions::read)?));
    cx.state.read_views(connection)?;
    cx.state.version = match &inspection.state {
        Some(state) => state.version,
        None => cx.source.head()?,
    };

    // No mapping is required to work, so one that fails only stops its table.
    applier.transaction_isolating_failures(&|_, _| false, |cx, failed_mappings| {
        recreate_internal_tables(cx)?;
        let head = cx.source.head()?;
        // Without the column metadata, assume the tables that the source has now, so that they are
        // replaced.
        if !knows_tables {
            let plan = cx.plan(|planner| {
                planner.initial_load(head, None, OnFailedMapping::Continue, failed_mappings)
            })?;
            cx.state.tables = plan.tables;
        }
        reload::replace_tables(
            cx,
            head,
            None,
            ReloadReason::Drift,
            failed_mappings,
            progress,
        )
    })
}

/// Recreates the internal tables. The caller must refill the columns table.
fn recreate_internal_tables(cx: &Context) -> Result<()> {
    let Connection {
        session, target, ..
    } = cx.sink.connection();
    repairs::report(target, STATE_TABLE, "the mirror's metadata is incomplete");
    for table in [STATE_TABLE, COLUMNS_TABLE, REJECTS_TABLE] {
        session.run(&sql!("DROP TABLE IF EXISTS {}", target.table(table)))?;
    }
    state::create(cx.sink.connection(), cx.state.version, cx.options)
}

/// Drops the auxiliary tables that lack files, such as those of views. They are computed again.
pub(crate) fn drop_derived_tables(applier: &mut Applier, missing: &MissingFiles) -> Result<()> {
    let views = applier.state().views.tables();
    let is_derived = |table: &Name| {
        views.contains(table) || (table.starts_with("_maniac_") && table != STATE_TABLE)
    };
    let tables: Vec<Name> = missing.keys().map(Name::from).filter(is_derived).collect();
    if tables.is_empty() {
        return Ok(());
    }
    for table in &tables {
        repairs::report(applier.sink().target(), table, "its files are missing");
    }
    applier.change_views("tables with missing files dropped", None, |cx| {
        cx.state.views.clear(&mut *cx.sink)?;
        for table in &tables {
            // `clear` has dropped the tables of views already.
            if !views.contains(table) {
                cx.sink.execute(Operation::Drop(table, OldRows::Invalid))?;
            }
        }
        Ok(())
    })
}
