//! All views of a mirror that maintain themselves, through its batches.
//!
//! A view that fails must not stop the mirror. Its statement's error ends the transaction, which is begun anew: at first the view
//! is computed anew in it, and if that fails too it stops, with the reason.

use std::sync::Arc;
use std::time::Duration;

use super::change::{Changed, DELTA, both, keep_both, keep_rows, keys};
use super::definitions::ViewDefinitions;
use super::few_rows::MOST_CHANGED;
use super::functions::Functions;
use super::histories::{history_of, with_histories};
use super::kept::{ALWAYS, Asked, Standing, View};
use super::plan::{Class, Plan, Shape, fill};
use super::planner::Planner;
use super::renames::Renames;
use super::source::Relation;
use super::store;
use super::tree::{Outcome, Refusal, said};
use super::view::ViewTable;
use crate::error::{Error, Result};
use crate::schema::{MirrorTable, Tables, VIEWS_TABLE, quote};
use crate::source::Value;
use crate::target::netting::{Net, NetTable};
use crate::target::{Connection, Target, Writer};

/// Errors that have nothing to do with a view's query: the batch is tried again.
const PASSING: [&str; 4] = ["IO Error", "HTTP Error", "INTERRUPT Error", "TransactionContext Error"];

#[derive(Clone, Debug, Default)]
pub struct MaintainedViews {
    /// A view reads only those before it.
    pub(super) list: Vec<View>,
    functions: Arc<Functions>,
    /// The view whose statement runs.
    running: Option<String>,
    /// A history may have other columns than the plans know, though its table has not.
    has_old_plans: bool,
    renames: Arc<Renames>,
}

impl MaintainedViews {
    /// Learns DuckDB's functions, without which no view can be read.
    pub fn learn(&mut self, functions: Arc<Functions>) {
        self.functions = functions;
    }

    /// The views as the mirror remembers them. Those that are due stay so.
    pub fn reload(&self, connection: &Connection, tables: &mut Tables) -> Result<MaintainedViews> {
        let mut list: Vec<View> =
            store::read(&connection.session, &connection.target)?.into_iter().map(View::of_stored).collect();
        for due in self.list.iter().filter(|view| view.standing == Standing::Due) {
            list.iter_mut().filter(|view| view.is_named(&due.name)).for_each(|view| view.standing = Standing::Due);
        }
        let renames = Arc::new(Renames::read(&connection.session, &connection.target)?);
        let mut views =
            MaintainedViews { list, renames, functions: self.functions.clone(), ..MaintainedViews::default() };
        views.claim(tables);
        views.plan(connection, tables);
        Ok(views)
    }

    /// The same views for another mirror, where they keep no rows, and are still to be made.
    pub fn as_queries(&self, target: &Target) -> MaintainedViews {
        let list = self.list.iter().filter(|view| !view.is_beside_another()).map(|view| {
            let mut query = View::new(&view.name);
            // A query may name this mirror's schema, and means the other one's there.
            let plan = view.plan.as_ref().filter(|_| view.sql.to_lowercase().contains(&target.schema.to_lowercase()));
            let sql = plan.map_or_else(|| view.sql.clone(), |plan| fill(&plan.query, &|at| quote(&plan.reads[at])));
            (query.sql, query.refresh) = (sql, Some(ALWAYS));
            query
        });
        MaintainedViews {
            list: list.collect(),
            renames: self.renames.clone(),
            functions: self.functions.clone(),
            ..MaintainedViews::default()
        }
    }

    /// Returns the views of a mirror that inherits them. They are still to be computed.
    pub fn inherited(definitions: ViewDefinitions, functions: Arc<Functions>) -> MaintainedViews {
        let list = definitions.views.into_iter().map(View::of_stored).collect();
        MaintainedViews { list, functions, renames: Arc::new(definitions.renames), ..MaintainedViews::default() }
    }

    /// Writes down those that a new mirror begins with.
    pub fn remember(&self, writer: &mut dyn Writer) -> Result<()> {
        if self.list.is_empty() {
            return Ok(());
        }
        store::create(&writer.connection().session, &writer.connection().target)?;
        writer.pin_schema();
        if *self.renames != Renames::default() {
            self.renames.write(writer)?;
        }
        self.write(writer)
    }

    /// Keeps the source's tables from taking the names of views, and of what is kept for them.
    pub fn claim(&self, tables: &mut Tables) {
        for view in &self.list {
            [&view.name, &view.kept_in].into_iter().for_each(|name| tables.names().keep(name));
        }
    }

    /// A plan for a view over the mirror's tables and some views, or why there is none.
    pub(super) fn plan_of(
        &self,
        connection: &Connection,
        tables: &Tables,
        views: &[&View],
        asked: &Asked<'_>,
    ) -> Outcome<Plan> {
        let Connection { session, target, .. } = connection;
        let of_table = |table: &Arc<MirrorTable>| Relation {
            name: table.name.clone(),
            columns: table.shown().into_iter().map(|(name, _)| name.to_string()).collect(),
            from: Some(target.table(&table.name)),
        };
        let mut relations: Vec<Relation> = with_histories(connection, tables).iter().map(of_table).collect();
        for view in views {
            let plan = view.plan.as_ref().filter(|_| matches!(view.standing, Standing::Live | Standing::Due));
            let from = |plan: &Arc<Plan>| {
                let read = |at: usize| relations.iter().find(|relation| relation.name == plan.reads[at]);
                format!(
                    "({})",
                    fill(&plan.query, &|at| read(at).and_then(|read| read.from.clone()).unwrap_or_default())
                )
            };
            let columns = |plan: &Arc<Plan>| plan.columns.iter().map(|column| column.name.clone()).collect();
            relations.push(Relation {
                name: view.name.clone(),
                columns: plan.map_or(Vec::new(), columns),
                from: plan.map(from),
            });
        }
        let planner = Planner { session, target, functions: &self.functions, relations: &relations };
        let sql = self.renames.apply(connection, asked.sql, |name| {
            relations.iter().any(|relation| relation.name.eq_ignore_ascii_case(name))
        });
        let plan = planner.plan(sql.as_deref().unwrap_or(asked.sql), asked.refresh.is_some())?;
        if asked.refresh == Some(ALWAYS) {
            let reason = "it keeps no rows: its query runs each time it is read".to_string();
            return Ok(Plan { class: Class::Query, reason, joined: Vec::new(), shape: Shape::Whole, ..plan });
        }
        if let Some(why) = plan.misfit(target) {
            return Err(Refusal { why: why.to_string(), at: None, is_final: true });
        }
        match views.iter().find(|view| !view.keeps_rows() && plan.reads(&view.name)) {
            Some(View { name, .. }) => {
                let why = format!("it reads {name}, which keeps no rows: make that one with maniac_view first");
                Err(Refusal { why, at: None, is_final: true })
            }
            None => Ok(plan),
        }
    }

    /// Makes the plans anew: the tables are not as they were. Views whose plan has changed are due, others stop or go on.
    fn plan(&mut self, connection: &Connection, tables: &Tables) {
        for at in 0..self.list.len() {
            let earlier: Vec<&View> = self.list[..at].iter().collect();
            let plan = self.plan_of(connection, tables, &earlier, &self.list[at].asked());
            let view = &mut self.list[at];
            match plan {
                Ok(plan) => {
                    let same = view.plan.as_deref().is_none_or(|before| *before == plan)
                        && view.kept_in == plan.kept_in(&view.name, &connection.target);
                    // One that has just failed would do so again.
                    let is_due = !same || matches!(view.standing, Standing::Stopped(_));
                    if is_due && !matches!(view.standing, Standing::Failed(_)) {
                        view.standing = Standing::Due;
                    }
                    view.plan = Some(Arc::new(plan));
                }
                Err(refusal) => {
                    let reason = refusal.shown(&view.sql);
                    view.plan = None;
                    if view.standing != Standing::Stopped(reason.clone()) {
                        view.standing = Standing::Failed(reason);
                    }
                }
            }
        }
    }

    /// The tables that there are for views: their own, and what the mirror remembers of them.
    pub fn tables(&self) -> Vec<String> {
        let own = self.list.iter().filter(|view| view.keeps_rows() && !view.kept_in.is_empty());
        let own = own.map(|view| view.kept_in.clone());
        own.chain((!self.list.is_empty()).then(|| VIEWS_TABLE.to_string())).collect()
    }

    /// Whether a view reads the table, by its name in the mirror.
    pub fn read(&self, table: &str) -> bool {
        self.list.iter().any(|view| view.reads(table))
    }

    /// Whether the rows of a view change with those of the table.
    pub fn follow_any(&self, table: &str) -> bool {
        self.list.iter().any(|view| view.follows(table))
    }

    /// To be called before a batch's transaction.
    pub fn add_indexes(&mut self, connection: &Connection) {
        for view in self.list.iter_mut().filter(|view| view.standing == Standing::Live && view.slices.is_none()) {
            if let Some(plan) = &view.plan {
                view.index.add_if_due(connection, plan, &view.kept_in);
            }
        }
    }

    /// Whether the changed rows of one table are joined with another one, by its key as it seems.
    pub fn seek(&self, changed: &str, table: &MirrorTable) -> bool {
        let [key] = table.key[..] else { return false };
        let plans = self.list.iter().filter(|view| view.follows(changed)).filter_map(|view| view.plan.as_ref());
        plans.flat_map(|plan| &plan.joined).any(|joined| joined.names(&table.name, &table.columns[key].name))
    }

    /// A table was made anew, or altered.
    pub fn copied(&mut self, table: &str) {
        self.changed_rows_of(table);
        self.list.iter_mut().filter(|view| view.follows(table)).for_each(|view| view.standing = Standing::Due);
    }

    /// Lets views find a table that they read under its new name.
    pub fn renamed(&mut self, writer: &mut dyn Writer, from: &str, to: &str) -> Result<()> {
        if self.add_rename(from, to) { self.renames.write(writer) } else { Ok(()) }
    }

    /// Like `renamed`, for views that are not stored yet. Returns true if the rename concerns any.
    pub fn add_rename(&mut self, from: &str, to: &str) -> bool {
        let mentions = |view: &View| {
            view.reads(from) || view.plan.is_none() && view.sql.to_lowercase().contains(&from.to_lowercase())
        };
        let is_read = self.list.iter().any(mentions);
        Arc::make_mut(&mut self.renames).add(from, to, is_read)
    }

    /// The same of a history.
    pub fn copied_history(&mut self, history: &str) {
        self.copied(history);
        self.has_old_plans = true;
    }

    /// To be called before a table's changes are written: keeps its rows as they are.
    pub fn before(&mut self, connection: &Connection, table: &MirrorTable, changes: &NetTable) -> Result<()> {
        let keys = keys(changes, &|net| !matches!(net, Net::Insert(_)));
        if keys.is_empty() || !self.follow_any(&table.name) {
            return Ok(());
        }
        keep_rows(connection, table, &keys, -1, true)
    }

    /// To be called when they are written.
    pub fn after(&mut self, connection: &Connection, table: &MirrorTable, changes: &NetTable) -> Result<()> {
        if changes.changes.is_empty() || !self.read(&table.name) {
            return Ok(());
        }
        let has_removed = changes.deleted() > 0;
        let keys = keys(changes, &|net| !matches!(net, Net::Delete));
        if !keys.is_empty() && self.follow_any(&table.name) {
            keep_rows(connection, table, &keys, 1, !has_removed)?;
        }
        let left = self.add_few(connection, table, changes, DELTA)?;
        self.follow(connection, table, &left, has_removed)
    }

    /// In the place of `before` and `after`, if there is something to select the rows from as they were and as they are.
    pub fn changed(
        &mut self,
        connection: &Connection,
        table: &MirrorTable,
        changes: &NetTable,
        [old, new]: [&str; 2],
    ) -> Result<()> {
        let delta = both(old, new);
        let left = self.add_few(connection, table, changes, &delta)?;
        if !left.is_empty() {
            connection.session.run(&keep_both(&delta))?;
        }
        self.follow(connection, table, &left, changes.deleted() > 0)
    }

    /// Has views follow what `change` does to the rows of some keys in a table's history.
    pub fn around_history(
        &mut self,
        connection: &Connection,
        table: &MirrorTable,
        keys: &[&[Value]],
        change: impl FnOnce() -> Result<()>,
    ) -> Result<()> {
        let followers = table.history().map_or(Vec::new(), |history| self.followers(&history.name));
        let history = (!followers.is_empty()).then(|| history_of(connection, table)).flatten();
        let Some(history) = history else { return change() };
        keep_rows(connection, &history, keys, -1, true)?;
        change()?;
        keep_rows(connection, &history, keys, 1, false)?;
        self.follow(connection, &history, &followers, true)
    }

    /// Notes that a table, or a view, has changed.
    fn changed_rows_of(&mut self, table: &str) {
        self.list.iter_mut().filter(|view| view.reads(table)).for_each(View::invalidate);
    }

    /// The same, and gives the places of the views that follow it.
    fn followers(&mut self, table: &str) -> Vec<usize> {
        self.changed_rows_of(table);
        (0..self.list.len()).filter(|at| self.list[*at].follows(table)).collect()
    }

    /// Has those views follow a change at once that can. Gives the places of the others.
    fn add_few(
        &mut self,
        connection: &Connection,
        table: &MirrorTable,
        changes: &NetTable,
        delta: &str,
    ) -> Result<Vec<usize>> {
        let Connection { session, target, .. } = connection;
        let mut left = Vec::new();
        for at in self.followers(&table.name) {
            let view = &self.list[at];
            let may = changes.changes.len() <= MOST_CHANGED && !view.has_changes && !self.follow_any(&view.name);
            self.running = Some(view.name.clone());
            let _announced = session.announce(&view.name);
            let is_added = view.plan_so_far().filter(|_| may).map_or(Ok(false), |plan| {
                let rows = ViewTable { session, target, name: &view.name, plan: &plan };
                rows.add_few(&Changed { target, table, delta }, view.index.is_there)
            })?;
            self.running = None;
            match is_added {
                true => self.changed_rows_of(&self.list[at].name.clone()),
                false => left.push(at),
            }
        }
        Ok(left)
    }

    /// Has views follow the change of a table, or of an earlier view, whose rows are kept.
    fn follow(
        &mut self,
        connection: &Connection,
        table: &MirrorTable,
        places: &[usize],
        has_removed: bool,
    ) -> Result<()> {
        let Connection { session, target, .. } = connection;
        for &at in places {
            let view = &mut self.list[at];
            let Some(plan) = view.plan_so_far() else { continue };
            let rows = ViewTable { session, target, name: &view.name, plan: &plan };
            let statements = rows.follow(&Changed { target, table, delta: DELTA }, &changes_of(at), !view.has_changes);
            view.has_changes = true;
            view.has_removed |= has_removed || plan.is_optional(&table.name);
            self.running = Some(view.name.clone());
            let _announced = session.announce(&view.name);
            statements.iter().try_for_each(|statement| session.run(statement).map(drop))?;
            self.running = None;
        }
        Ok(())
    }

    /// To be called when all tables of a transaction are written. `altered`: some are not as they were. Returns whether tables of
    /// views were made or dropped.
    pub fn finish(&mut self, writer: &mut dyn Writer, tables: &Tables, altered: bool) -> Result<bool> {
        if std::mem::take(&mut self.has_old_plans) || altered {
            self.plan(writer.connection(), tables);
        }
        let mut changed = false;
        for at in 0..self.list.len() {
            let name = self.list[at].name.clone();
            self.running = Some(name.clone());
            let _announced = writer.connection().session.announce(&name);
            match self.list[at].standing.clone() {
                Standing::Live => self.update(writer, at)?,
                Standing::Due => {
                    self.list[at].make(writer)?;
                    self.copied(&name);
                    changed = true;
                }
                Standing::Failed(reason) => {
                    self.list[at].drop(writer)?;
                    self.list[at].standing = Standing::Stopped(reason);
                    let reason = format!("it reads {name}, which has stopped");
                    let readers = self.list.iter_mut().filter(|reader| reader.reads(&name));
                    readers.for_each(|reader| reader.standing = Standing::Failed(reason.clone()));
                    changed = true;
                }
                Standing::Stopped(_) => {}
            }
            self.running = None;
        }
        if changed {
            self.write(writer)?;
        }
        Ok(changed)
    }

    /// Applies a batch's changes to a view, and has others follow it.
    fn update(&mut self, writer: &mut dyn Writer, at: usize) -> Result<()> {
        let name = self.list[at].name.clone();
        let is_followed = self.follow_any(&name);
        let view = &mut self.list[at];
        let plan = view.plan.clone();
        if view.update(writer, &changes_of(at), is_followed)?
            && let Some(plan) = plan
        {
            let followers = self.followers(&name);
            self.follow(writer.connection(), &plan.as_table(&name), &followers, true)?;
        }
        Ok(())
    }

    /// How long until a view is to be computed anew without any change of rows.
    pub fn next_refresh(&self) -> Option<Duration> {
        self.list.iter().filter_map(View::left).min()
    }

    /// Has those views computed anew whose time has come.
    pub fn refresh(&mut self) {
        for view in &mut self.list {
            let is_due = match view.standing {
                Standing::Live => view.left() == Some(Duration::ZERO),
                Standing::Stopped(_) => view.restart.take_due(),
                _ => false,
            };
            if is_due {
                // The views that read a stopped one need plans again.
                self.has_old_plans |= view.standing != Standing::Live;
                view.standing = Standing::Due;
            }
        }
    }

    pub fn write(&self, writer: &dyn Writer) -> Result<()> {
        let Connection { session, target, .. } = writer.connection();
        store::write(session, target, &self.list.iter().map(View::stored).collect::<Vec<_>>())
    }

    /// Whether a statement of that view has failed.
    pub fn has_failed(&self, name: &str) -> bool {
        self.running.as_ref().is_some_and(|running| running.eq_ignore_ascii_case(name))
    }

    /// Goes back to how it was before a transaction that failed. Returns whether a view was to blame, which then does not fail in
    /// the same way again.
    pub fn undo(&mut self, before: &MaintainedViews, error: &Error) -> bool {
        let running = self.running.take();
        let failed = self.list.iter().find(|view| Some(&view.name) == running.as_ref());
        let failed = failed.map(|view| (view.name.clone(), view.standing.clone()));
        *self = before.clone();
        let Some((name, standing)) = failed else { return false };
        let reason = said(error);
        // One that can't even be dropped leaves the mirror nothing but to tell so, and try again.
        let is_stuck = matches!(standing, Standing::Failed(_));
        if is_stuck || PASSING.iter().any(|passing| reason.starts_with(passing)) {
            return false;
        }
        let view = self.list.iter_mut().find(|view| view.name == name);
        let blamed = view.map(|view| {
            view.standing = match standing {
                Standing::Live => Standing::Due,
                _ => Standing::Failed(reason),
            }
        });
        blamed.is_some()
    }

    /// Drops the tables of all views, which are due, in a transaction that copies all tables of the mirror.
    pub fn clear(&mut self, writer: &mut dyn Writer) -> Result<()> {
        for view in &mut self.list {
            view.drop(writer)?;
            view.standing = Standing::Due;
        }
        if self.list.is_empty() { Ok(()) } else { self.write(writer) }
    }

    pub fn has_stopped(&self) -> bool {
        self.list.iter().any(|view| matches!(view.standing, Standing::Stopped(_)))
    }

    /// Whether something is to be done without any change of rows.
    pub fn are_due(&self) -> bool {
        self.list.iter().any(|view| matches!(view.standing, Standing::Due | Standing::Failed(_)))
    }
}

/// The table with the joined rows that a batch changes for a view.
pub(super) fn changes_of(view: usize) -> String {
    format!("temp.main._maniac_changes_{view}")
}
