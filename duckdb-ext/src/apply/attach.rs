//! How an applier takes its mirror up: made by a first copy here, or resumed at the version that it shows.

use std::collections::HashSet;
use std::sync::Arc;

use maniac_base::Version;
use parking_lot::Mutex;

use super::applier::Doubt;
use super::configured::Mapped;
use super::copy_cost::CopyCosts;
use super::over::{Forked, Over};
use super::placement::Placement;
use super::predecessor::Predecessor;
use super::shadow::Building;
use super::views::Views;
use super::{Applier, FailedMappings};
use crate::config::Config;
use crate::error::{Error, Result};
use crate::host::Session;
use crate::load::copy::{Attached, Copied, Tally};
use crate::load::expressions::name_taken;
use crate::load::rejects::Rejects;
use crate::materialized::MaintainedViews;
use crate::schema::{COLUMNS_TABLE, MirrorTable, OnMismatch, Selection, Tables, quote_text};
use crate::sessions::Lease;
use crate::source::Source;
use crate::target::state::{self, Terms};
use crate::target::tiering::Link;
use crate::target::{self, Connection, MaintenanceChange, MaintenanceSettings, Owner, Target};

/// Is told of each table that is copied, with the tally of its rows.
pub(super) type Progress<'a> = &'a dyn Fn(&str, Arc<Tally>);

/// The version of a first copy, unless that is the newest, and what it need not copy.
#[derive(Clone, Copy)]
struct Start<'a> {
    /// The newest version, unless it is this one.
    at: Option<Version>,
    over: Option<&'a Over>,
    predecessor: Option<&'a Predecessor>,
    /// The caller has given the mappings, and can mend them. Otherwise they are another mirror's.
    has_own_mappings: bool,
}

/// What the caller wants of the mirror. What is not given stays as it is stored with it.
pub struct Choices {
    pub selection: Selection,
    pub on_mismatch: Option<OnMismatch>,
    pub upkeep: MaintenanceChange,
    /// Whether small batches may go past DuckLake into a lake's catalog.
    pub direct_writes: Option<bool>,
    /// Less lag is asked for than a mirror has by default, and worth a longer first copy.
    pub low_lag: bool,
    /// What is configured, in place of all that was.
    pub config: Option<Config>,
    /// Forks the tables of the mirror that this one is to begin with, if it has to be made.
    pub over: Option<ForkTables>,
    /// To the other half, if this is one of a tiered mirror. The lake is attached first.
    pub link: Option<Arc<Link>>,
    /// Recopy all tables, also if the source is not the one that they were copied from.
    pub resync: bool,
}

/// Forks the tables of another mirror that are selected.
pub type ForkTables = Box<dyn FnOnce(&Selection) -> Result<Forked>>;

impl Applier {
    /// Takes up the mirror that is in the target, or makes it: all tables at one version, in one transaction. `turn` is held
    /// for all but the copying, during which other mirrors in the lake go on.
    pub fn attach(
        session: Lease,
        source: Arc<dyn Source>,
        target: Target,
        owner: Owner,
        mut choices: Choices,
        turn: Option<&Mutex<()>>,
        progress: Progress,
    ) -> Result<(Applier, Vec<Attached>)> {
        let (schema_exists, state) = session.look_around(|session| state::find(session, &target))?;
        let predecessor = (state.is_none() && choices.over.is_none())
            .then(|| session.look_around(|session| Predecessor::find(session, &target, &source.identity())));
        let predecessor = predecessor.transpose()?.flatten();
        if let Some(Predecessor { state, .. }) = &predecessor {
            if choices.selection.is_all() {
                choices.selection = state.selection.clone();
            }
            choices.on_mismatch = choices.on_mismatch.or(Some(state.on_mismatch));
        }
        let on_mismatch = choices.on_mismatch.or(state.as_ref().map(|state| state.on_mismatch)).unwrap_or_default();
        let upkeep = choices.upkeep;
        let stored = match (&state, &choices.config) {
            (Some(_), None) => session.look_around(|session| Mapped::find(session, &target))?,
            _ => None,
        };
        let stored = stored.and_then(|mapped| mapped.config.maintenance.direct_writes);
        let stored = stored.map(|written| written.resolve()).transpose();
        let stored = stored.map_err(|why| Error::input(format!("config, maintenance.direct_writes: {why}")))?;
        let direct_writes = choices.direct_writes.or(stored).unwrap_or(true);
        let placement = choices.link.clone().filter(|link| link.lake == target).map(Placement::new);
        let is_tiered = choices.link.is_some();
        let flushed = choices.link.as_ref().and_then(|link| link.survey());
        let connection = Connection { session, target, owner, branch: source.identity(), source: source.clone() };
        let mut applier = Applier {
            source,
            writer: target::open(connection, direct_writes, choices.low_lag, choices.link)?,
            terms: Terms {
                selection: choices.selection,
                on_mismatch,
                upkeep: upkeep.of(MaintenanceSettings::default()),
            },
            tables: Tables::default(),
            version: Version(0),
            doubt: Doubt::None,
            rejects: Rejects::default(),
            views: Views::default(),
            maintained: MaintainedViews::default(),
            copy_costs: CopyCosts::default(),
            mapped: Arc::<Mapped>::default(),
            building: Building::default(),
            restart: Default::default(),
            placement,
        };
        let attached = match state {
            Some(state) => {
                let _turn = turn.map(Mutex::lock);
                applier.read_config()?;
                if choices.config.is_none() && !is_tiered {
                    applier.check_not_superseded(state.version)?;
                }
                let Connection { session, target, .. } = applier.writer.connection();
                applier.views = session.look_around(|session| Views::find(session, target))?;
                let attached = applier.resume(&state, upkeep, choices.resync, progress)?;
                applier.adopt_backup(progress)?;
                match choices.config {
                    Some(config) if config != *applier.config() => {
                        applier.configure_ahead(config, progress)?;
                        applier.counted()?
                    }
                    _ => attached,
                }
            }
            None => {
                let has_own_mappings = choices.config.as_ref().is_some_and(|config| !config.tables.is_empty());
                let has_config = choices.config.is_some();
                applier.mapped = Arc::new(Mapped { config: choices.config.unwrap_or_default(), ..Mapped::default() });
                let forked = choices.over.map(|fork| fork(&applier.terms.selection)).transpose()?;
                let over = match forked {
                    Some(forked) => applier.begin_over(forked, choices.on_mismatch)?,
                    None => None,
                };
                let made = !schema_exists && {
                    let _turn = turn.map(Mutex::lock);
                    applier.writer.make_schema()?
                };
                // What differs from another mirror is known of one version, and so is what the lake has.
                let at = over.as_ref().map(Over::at).or(flushed.map(|flushed| flushed.version));
                let at = match &predecessor {
                    Some(found) => Some(applier.inherit(
                        &found.definition,
                        !has_config,
                        at.map_or_else(|| applier.source.head(), Ok)?,
                    )?),
                    None => at,
                };
                let start = Start { at, over: over.as_ref(), predecessor: predecessor.as_ref(), has_own_mappings };
                let copied = applier.copy_first(schema_exists || made, start, turn, progress);
                if copied.is_err() && made {
                    let _turn = turn.map(Mutex::lock);
                    applier.drop_schema();
                }
                copied?
            }
        };
        applier.writer.learn(&applier.tables)?;
        {
            let _turn = turn.map(Mutex::lock);
            applier.finish_maintained(true)?;
            applier.note_views(true);
            applier.refresh_views();
        }
        Ok((applier, attached))
    }

    /// Takes the schema away again after a copy that failed. This fails, as it should, if somebody has made something in it.
    fn drop_schema(&self) {
        let Connection { session, target, .. } = self.writer.connection();
        let statement = format!("DROP SCHEMA {}", target.schema_name());
        drop(session.look_around(|session| session.run(&statement)));
    }

    /// The first copy, during which other mirrors in the lake go on; but not during its commit.
    fn copy_first(
        &mut self,
        schema_exists: bool,
        start: Start<'_>,
        turn: Option<&Mutex<()>>,
        progress: Progress,
    ) -> Result<Vec<Attached>> {
        let mut held = None;
        let copied = self.transaction(|applier| {
            let attached = applier.first_copy(schema_exists, start, progress)?;
            held = turn.map(Mutex::lock);
            Ok(attached)
        });
        // Only the commit failed: a catalog in SQLite is locked to who began before somebody else's commit. Now no other mirror
        // comes in between.
        let copied = match (copied, &held) {
            (Err(_), Some(_)) => self.transaction(|applier| applier.first_copy(schema_exists, start, progress)),
            (copied, _) => copied,
        }?;
        self.writer.changed_tables(self.version);
        Ok(copied)
    }

    fn first_copy(&mut self, schema_exists: bool, start: Start<'_>, progress: Progress) -> Result<Vec<Attached>> {
        let at = start.at.map_or_else(|| self.source.head(), Ok)?;
        self.follow_missed_migrations(at)?;
        let tables = self.fresh_tables(at, &FailedMappings::new(), start.has_own_mappings)?;
        if tables.is_empty() && self.mapped.stopped.is_empty() {
            self.refuse_empty_choice(at)?;
        }
        self.writer.pin_schema();
        let Connection { session, target, .. } = self.writer.connection();
        if schema_exists {
            session.look_around(|session| refuse_clashes(session, target, &tables))?;
        } else {
            session.run(&format!("CREATE SCHEMA {}", target.schema_name()))?;
        }
        state::create(self.writer.connection(), at, &self.terms)?;
        Rejects::create(session, target)?;
        self.maintained.remember(&mut *self.writer)?;
        if *self.config() != Config::default() {
            self.write_config()?;
        }
        start.predecessor.map_or(Ok(()), |predecessor| self.inherit_histories(predecessor))?;
        self.copy_all(tables, at, start.over, progress)
    }

    /// Fails if there are tables, of which none was chosen.
    pub(super) fn refuse_empty_choice(&self, at: Version) -> Result<()> {
        let names: Vec<String> = self.source.tables(at)?.into_iter().map(|table| table.name).collect();
        match names.is_empty() {
            true => Ok(()),
            false => Err(Error::input(format!(
                "tables := ... and exclude := ... choose none of the tables of {} ({}): name one of them, or a pattern such as '*'",
                self.source.identity().location,
                names.join(", ")
            ))),
        }
    }

    /// Returns the selected tables as the mirror creates them. A table whose mapping fails stops, and
    /// a name that is taken gets a number. With `is_strict`, both are errors.
    pub(super) fn fresh_tables(&mut self, at: Version, failed: &FailedMappings, is_strict: bool) -> Result<Tables> {
        self.source.check_readable(at, self.wanted())?;
        let reserved = self.writer.connection().target.reserved_names();
        let (mut forms, mut others) = (Vec::new(), Vec::new());
        for source in self.selected(at)? {
            if let Some(reason) = failed.get(&source.name.to_ascii_lowercase()) {
                self.stop(&source.name, &source.name, reason);
                continue;
            }
            let form = self.form(&source, None);
            if form.is_ok() {
                self.accept(&source);
                self.drop_stopped(&source.name)?;
            }
            match form {
                Ok(Some(form)) => forms.push(form),
                Ok(None) => others.push(source),
                Err(error) if !is_strict && error.stopped_table().is_some() => {
                    self.stop(&source.name, &source.name, &error.to_string());
                }
                Err(error) => return Err(error),
            }
        }
        let mut tables = Tables::default();
        self.maintained.claim(&mut tables);
        self.claim_stopped(&mut tables);
        // What a user has named has its name before others.
        for form in forms {
            let is_taken = others.iter().any(|other| other.name.eq_ignore_ascii_case(&form.name));
            let name = tables.names().claim(&form.name);
            if is_strict && (is_taken || name != form.name) {
                return Err(name_taken(form));
            }
            tables.add(MirrorTable { name, ..form });
        }
        for source in others {
            let table = MirrorTable::of_source(&source, tables.names(), &reserved);
            tables.add(table);
        }
        Ok(tables)
    }

    /// Makes and fills the tables, which become the mirror's.
    pub(super) fn copy_all(
        &mut self,
        tables: Tables,
        at: Version,
        over: Option<&Over>,
        progress: Progress,
    ) -> Result<Vec<Attached>> {
        let mut attached = Vec::new();
        self.tables = tables;
        for place in 0..self.tables.len() {
            let name = self.tables[place].name.clone();
            let laid = match over {
                Some(over) => self.lay_over(over, place)?,
                None => {
                    let rows = self.writer.lay_over_lake(self.tables.table(place), &*self.source, at)?;
                    rows.inspect(|_| self.maintained.copied(&name)).map(|rows| Copied { rows, ..Copied::default() })
                }
            };
            let copied = match laid {
                Some(copied) => copied,
                None => self.copy_at(place, at, &|rows| progress(&name, rows))?,
            };
            attached.push(Attached { table: name, copied });
        }
        attached.sort_by(|a, b| a.table.cmp(&b.table));
        let Connection { session, target, .. } = self.writer.connection();
        session.run(&format!("DELETE FROM {}", target.table(COLUMNS_TABLE)))?;
        state::write_tables(session, target, &Tables::default(), &self.tables)?;
        self.writer.mark(&format!("copied at version {at}"), Some(at))?;
        self.version = at;
        Ok(attached)
    }
}

/// A schema that is there already must not have what the mirror would make.
fn refuse_clashes(session: &Session, target: &Target, tables: &Tables) -> Result<()> {
    let place = |from: &str, name: &str| {
        format!(
            "SELECT {name} FROM {from}() WHERE lower(database_name) = lower({}) AND lower(schema_name) = lower({})",
            quote_text(&target.catalog),
            quote_text(&target.schema)
        )
    };
    let sql = format!("{} UNION ALL {}", place("duckdb_tables", "table_name"), place("duckdb_views", "view_name"));
    let taken: HashSet<String> =
        session.query(&sql)?.into_iter().flatten().flatten().map(|name| name.to_ascii_lowercase()).collect();
    match tables.iter().find(|table| taken.contains(&table.name.to_ascii_lowercase())) {
        None => Ok(()),
        Some(table) => Err(Error::input(format!(
            "{} has a table {} that is not a mirror's: choose another schema with schema := '...'",
            target.shown(),
            table.name
        ))),
    }
}
