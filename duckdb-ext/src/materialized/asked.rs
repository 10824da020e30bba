//! What calls ask of a mirror's views: to make, drop, plan and tell them.

use std::sync::Arc;
use std::time::Duration;

use super::change::{Changed, DELTA};
use super::histories::with_histories;
use super::kept::{Asked, Standing, View};
use super::maintained::{MaintainedViews, changes_of};
use super::plan::{Class, Plan};
use super::store;
use super::tree::Outcome;
use super::view::ViewTable;
use crate::error::{Error, Result};
use crate::schema::Tables;
use crate::target::{Connection, Target, Writer};

/// A view as it is told to users.
#[derive(Clone, Debug, PartialEq)]
pub struct MaintainedView {
    pub name: String,
    pub sql: String,
    pub class: Option<Class>,
    /// Why it has that class, or has stopped.
    pub reason: String,
    pub is_live: bool,
    /// What it should show.
    pub query: String,
    /// How often it is computed anew, if by time.
    pub refresh: Option<Duration>,
}

/// What a query would be as a view.
#[derive(Clone, Debug)]
pub struct PlannedView {
    /// `None` for what can't be a view at all.
    pub class: Option<Class>,
    pub reason: String,
    /// With when they run.
    pub statements: Vec<(String, String)>,
}

impl MaintainedViews {
    pub fn told(&self, target: &Target) -> Vec<MaintainedView> {
        let told = self.list.iter().filter(|view| !view.is_beside_another()).map(|view| {
            let plan = view.plan.as_ref();
            let reason = match &view.standing {
                Standing::Failed(reason) | Standing::Stopped(reason) => reason.clone(),
                _ => plan.map_or(String::new(), |plan| plan.reason.clone()),
            };
            MaintainedView {
                name: view.name.clone(),
                sql: view.sql.clone(),
                class: plan.map(|plan| plan.class),
                reason,
                is_live: view.standing == Standing::Live,
                query: plan.map_or(String::new(), |plan| plan.query(target)),
                refresh: view.refresh,
            }
        });
        told.collect()
    }

    /// A plan for what a call asks for, or why there is none.
    fn plan_asked(&self, connection: &Connection, tables: &Tables, asked: &Asked<'_>) -> Outcome<Plan> {
        // Those behind it may read it, if any does.
        let known = self.list.iter().position(|view| view.is_named(asked.name));
        let end = known.filter(|at| self.read(&self.list[*at].name)).unwrap_or(self.list.len());
        let others = self.list.iter().take(end).filter(|view| !view.is_named(asked.name) && !view.is_beside_another());
        self.plan_of(connection, tables, &others.collect::<Vec<_>>(), asked)
    }

    pub fn plan_or_refuse(&self, connection: &Connection, tables: &Tables, asked: &Asked<'_>) -> Result<Plan> {
        self.plan_asked(connection, tables, asked).map_err(|refusal| {
            let way_out = match refusal.is_final {
                true => "",
                false => ". With refresh := '1 minute' the query runs anew as often as that",
            };
            Error::input(format!("view {}: {}{way_out}", asked.name, refusal.shown(asked.sql)))
        })
    }

    /// What a query would be as a view. One that is refused has no statements.
    pub fn planned(&self, connection: &Connection, tables: &Tables, sql: &str) -> PlannedView {
        let Connection { session, target, .. } = connection;
        let plan = match self.plan_asked(connection, tables, &Asked { name: "", sql, refresh: None }) {
            Ok(plan) => plan,
            Err(refusal) => {
                let class = (!refusal.is_final).then_some(Class::Whole);
                return PlannedView { class, reason: refusal.shown(sql), statements: Vec::new() };
            }
        };
        let rows = ViewTable { session, target, name: "NAME", plan: &plan };
        let named = |what: &str, statements: Vec<String>| {
            let named = statements.into_iter().map(|statement| (what.to_string(), statement));
            named.collect::<Vec<_>>()
        };
        let mut statements = named("made", rows.creation());
        let views = self.list.iter().filter_map(|view| Some(Arc::new(view.plan.as_ref()?.as_table(&view.name))));
        let tables = with_histories(connection, tables).into_iter().chain(views);
        for table in tables.filter(|table| plan.reads(&table.name)) {
            let followed = rows.follow(&Changed { target, table: &table, delta: DELTA }, &changes_of(0), true);
            statements.extend(named(&format!("{} changes", table.name), followed));
        }
        statements.extend(named("end of a batch", rows.shown_update(&changes_of(0))));
        PlannedView { class: Some(plan.class), reason: plan.reason.clone(), statements }
    }

    /// Adds a view, or gives one another query, in a transaction that makes it when it finishes.
    pub fn add(&mut self, writer: &mut dyn Writer, asked: &Asked<'_>, plan: Plan) -> Result<()> {
        if !store::exist(writer.connection()) {
            writer.pin_schema();
            let Connection { session, target, .. } = writer.connection();
            store::create(session, target)?;
            writer.pin_schema();
        }
        let known = self.list.iter().position(|view| view.is_named(asked.name));
        let mut view = known.map_or_else(|| View::new(asked.name), |at| self.list.remove(at));
        // It keeps its place, unless it reads a later one: views that have stopped may come back with it.
        let behind = self.list.iter().rposition(|other| plan.reads(&other.name)).map_or(0, |at| at + 1);
        let place = known.unwrap_or(self.list.len()).max(behind);
        (view.sql, view.refresh) = (asked.sql.to_string(), asked.refresh);
        (view.plan, view.standing) = (Some(Arc::new(plan)), Standing::Due);
        self.list.insert(place, view);
        Ok(())
    }

    pub fn knows(&self, name: &str) -> bool {
        self.list.iter().any(|view| view.is_named(name))
    }

    /// Whether there is a view of that name that is live and has that query.
    pub fn has(&self, connection: &Connection, asked: &Asked<'_>) -> bool {
        let same = |view: &View| view.is_named(asked.name) && view.sql == asked.sql && view.refresh == asked.refresh;
        self.list.iter().any(|view| same(view) && view.standing == Standing::Live && view.is_intact(connection))
    }

    /// Removes a view, in a transaction. False if there is none of that name.
    pub fn remove(&mut self, writer: &mut dyn Writer, name: &str) -> Result<bool> {
        let Some(at) = self.list.iter().position(|view| view.is_named(name)) else { return Ok(false) };
        if let Some(reader) = self.list.iter().find(|reader| reader.reads(&self.list[at].name)) {
            return Err(Error::input(format!("view {} reads {name}: drop that one first", reader.name)));
        }
        self.list.remove(at).drop(writer)?;
        self.write(writer)?;
        Ok(true)
    }
}
