//! One view as a mirror keeps it: its query and plan, the table that it has, and how it stands with it.

use std::sync::Arc;
use std::time::{Duration, Instant};

use super::index::Index;
use super::plan::{Plan, Shape};
use super::slices::Slices;
use super::store::Stored;
use super::view::ViewTable;
use crate::backoff::Backoff;
use crate::error::Result;
use crate::host::columns;
use crate::schema::quote;
use crate::target::{Connection, Writer};

/// The `refresh` of a view that keeps no rows.
pub const ALWAYS: Duration = Duration::ZERO;
/// How the names begin of what stands beside a view or table that evolves.
pub const SHADOW: &str = "_maniac_shadow_";
pub const OLD: &str = "_maniac_old_";

/// A view as a call asks for it.
#[derive(Clone, Copy, Debug)]
pub struct Asked<'a> {
    pub name: &'a str,
    pub sql: &'a str,
    /// How often the query may run anew if it can't be followed.
    pub refresh: Option<Duration>,
}

/// How it stands with a view.
#[derive(Clone, Debug, PartialEq)]
pub enum Standing {
    /// It shows what its query would.
    Live,
    /// It is to be computed anew.
    Due,
    /// It is to stop.
    Failed(String),
    Stopped(String),
}

#[derive(Clone, Debug)]
pub struct View {
    pub name: String,
    pub sql: String,
    /// The table that has its rows now, if there is one.
    pub kept_in: String,
    pub plan: Option<Arc<Plan>>,
    pub standing: Standing,
    /// Joined rows have changed in the transaction under way, and some may have gone.
    pub has_changes: bool,
    pub has_removed: bool,
    /// How often a query runs anew that can't be followed.
    pub refresh: Option<Duration>,
    /// When it did, and whether rows that it reads have changed since.
    refreshed: Instant,
    pub is_stale: bool,
    /// What it has so far, if that is not all.
    pub slices: Option<Slices>,
    pub index: Index,
    /// Schedules the next attempt to compute a view that has stopped.
    pub restart: Backoff,
}

impl View {
    pub fn new(name: &str) -> View {
        View {
            name: name.to_string(),
            sql: String::new(),
            kept_in: String::new(),
            plan: None,
            standing: Standing::Due,
            has_changes: false,
            has_removed: false,
            refresh: None,
            refreshed: Instant::now(),
            is_stale: false,
            slices: None,
            index: Index::default(),
            restart: Backoff::default(),
        }
    }

    /// What the mirror remembers.
    pub fn stored(&self) -> Stored {
        Stored {
            name: self.name.clone(),
            sql: self.sql.clone(),
            kept_in: self.kept_in.clone(),
            refresh: self.refresh.map(|refresh| refresh.as_secs()),
            stopped: match &self.standing {
                Standing::Stopped(reason) => Some(reason.clone()),
                _ => None,
            },
        }
    }

    /// The view as an earlier applier has left it. One without a table is still to be made, and so is a shadow.
    pub fn of_stored(stored: Stored) -> View {
        let made =
            if stored.kept_in.is_empty() || stored.name.starts_with(SHADOW) { Standing::Due } else { Standing::Live };
        View {
            sql: stored.sql,
            kept_in: stored.kept_in,
            standing: stored.stopped.map_or(made, Standing::Stopped),
            refresh: stored.refresh.map(Duration::from_secs),
            is_stale: true,
            ..View::new(&stored.name)
        }
    }

    pub fn asked(&self) -> Asked<'_> {
        Asked { name: &self.name, sql: &self.sql, refresh: self.refresh }
    }

    pub fn is_beside_another(&self) -> bool {
        self.name.starts_with(SHADOW) || self.name.starts_with(OLD)
    }

    pub fn keeps_rows(&self) -> bool {
        self.refresh != Some(ALWAYS)
    }

    /// The plan of the rows that it has.
    pub fn plan_so_far(&self) -> Option<Arc<Plan>> {
        let plan = self.plan.as_ref()?;
        Some(self.slices.as_ref().map_or_else(|| plan.clone(), |slices| Arc::new(slices.done_of(plan))))
    }

    pub fn is_named(&self, name: &str) -> bool {
        self.name.eq_ignore_ascii_case(name)
    }

    pub fn reads(&self, table: &str) -> bool {
        self.plan.as_ref().is_some_and(|plan| plan.reads(table))
    }

    /// Whether its rows change with those of the table.
    pub fn follows(&self, table: &str) -> bool {
        self.standing == Standing::Live && self.reads(table) && !self.is_whole()
    }

    /// Notes that rows which the view reads have changed.
    pub fn invalidate(&mut self) {
        self.is_stale = true;
        if matches!(self.standing, Standing::Stopped(_)) {
            self.restart.schedule();
        }
    }

    pub fn is_whole(&self) -> bool {
        self.plan.as_ref().is_some_and(|plan| plan.shape == Shape::Whole)
    }

    /// How long until it is to be computed anew, if it is.
    pub fn left(&self) -> Option<Duration> {
        match self.standing {
            Standing::Live if self.is_whole() && self.is_stale && self.keeps_rows() => {
                self.refresh.map(|refresh| refresh.saturating_sub(self.refreshed.elapsed()))
            }
            Standing::Live => None,
            Standing::Stopped(_) => self.restart.remaining(),
            Standing::Due | Standing::Failed(_) => Some(Duration::ZERO),
        }
    }

    /// Whether the view can be read, and is its own: somebody may have dropped or replaced it.
    pub fn is_intact(&self, connection: &Connection) -> bool {
        let Connection { session, target, .. } = connection;
        (!self.keeps_rows() || is_table(connection, &self.kept_in))
            && (self.kept_in == self.name || !is_table(connection, &self.name))
            && session.bind(&format!("FROM {}", target.table(&self.name))).is_ok()
    }

    pub fn drop(&mut self, writer: &mut dyn Writer) -> Result<()> {
        if self.kept_in.is_empty() {
            return Ok(());
        }
        writer.pin_schema();
        if is_table(writer.connection(), &self.kept_in) {
            writer.drop_table(&self.kept_in, true)?;
        }
        let connection @ Connection { session, target, .. } = writer.connection();
        // Somebody may have put something else in the place of what the view had: that stays, and DuckDB would refuse to drop it.
        if self.kept_in != self.name && !is_table(connection, &self.name) {
            session.run(&format!("DROP VIEW IF EXISTS {}", target.table(&self.name)))?;
        }

        writer.pin_schema();
        (self.kept_in, self.index) = Default::default();
        Ok(())
    }

    pub fn make(&mut self, writer: &mut dyn Writer) -> Result<()> {
        self.drop(writer)?;
        self.slices = (self.name.starts_with(SHADOW) && !self.is_whole()).then(Slices::default);
        let Some(plan) = self.plan_so_far() else { return Ok(()) };
        writer.choose_view_storage(plan.has_fractions())?;
        let Connection { session, target, .. } = writer.connection();
        let rows = ViewTable { session, target, name: &self.name, plan: &plan };
        rows.creation().iter().try_for_each(|statement| session.run(statement).map(drop))?;
        writer.choose_view_storage(false)?;
        let target = &writer.connection().target;
        self.kept_in = plan.kept_in(&self.name, target);
        self.standing = Standing::Live;
        (self.has_changes, self.has_removed) = (false, false);
        (self.refreshed, self.is_stale, self.restart) = (Instant::now(), false, Backoff::default());
        writer.pin_schema();
        Ok(())
    }

    /// Gives one that is live another name.
    pub fn rename(&mut self, writer: &mut dyn Writer, name: &str) -> Result<()> {
        let Some(plan) = &self.plan else { return Ok(()) };
        writer.pin_schema();
        let Connection { session, target, .. } = writer.connection();
        let kept_in = plan.kept_in(name, target);
        if self.keeps_rows() {
            self.index.remove(writer.connection(), &self.kept_in)?;
            session.run(&format!("ALTER TABLE {} RENAME TO {}", target.table(&self.kept_in), quote(&kept_in)))?;
        }
        if let Some(shown) = plan.shown(name, target) {
            session.run(&format!("DROP VIEW {}", target.table(&self.name)))?;
            session.run(&format!("CREATE VIEW {} AS {shown}", target.table(name)))?;
        }
        writer.pin_schema();
        (self.name, self.kept_in) = (name.to_string(), kept_in);
        Ok(())
    }

    /// Applies a batch's changes. `is_followed`: other views follow those of this one. Returns whether there were any.
    pub fn update(&mut self, writer: &mut dyn Writer, changes: &str, is_followed: bool) -> Result<bool> {
        let Some(plan) = &self.plan_so_far().filter(|_| self.has_changes) else { return Ok(false) };
        writer.choose_view_storage(plan.has_fractions())?;
        let Connection { session, target, .. } = writer.connection();
        let rows = ViewTable { session, target, name: &self.name, plan };
        let changed = rows.update(changes, self.has_removed, is_followed, self.index.is_there)?;
        writer.choose_view_storage(false)?;
        (self.has_changes, self.has_removed) = (false, false);
        Ok(changed)
    }
}

/// Whether the mirror's schema has a table of that name, not a view.
fn is_table(connection: &Connection, name: &str) -> bool {
    let Connection { session, target, .. } = connection;
    columns(session, &target.catalog, &target.schema, name).is_some()
}
