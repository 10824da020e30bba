//! Views that stand beside others, and are to take their place: filled, checked, exchanged.

use super::histories::with_histories;
use super::kept::{Standing, View};
use super::maintained::{MaintainedViews, changes_of};
use super::plan::{Class, Plan, Shape};
use super::slices::Slices;
use crate::error::{Error, Result};
use crate::schema::{Tables, quote};
use crate::target::{Target, Writer};

/// Aggregates that give the same whatever the order of their rows is, unless they have fractions.
const EXACT: [&str; 5] = ["count(", "count_star(", "sum(", "min(", "max("];

/// How far such a view is.
pub enum Readiness {
    /// It has so many rows of its first table.
    Filling(u64),
    /// It has all rows. The query says `true` if they are the right ones.
    Filled(String),
    Stopped(String),
}

impl MaintainedViews {
    pub fn readiness(&self, target: &Target, name: &str) -> Readiness {
        match self.list.iter().find(|view| view.is_named(name)) {
            Some(View { standing: Standing::Stopped(why) | Standing::Failed(why), .. }) => {
                Readiness::Stopped(why.clone())
            }
            Some(View { standing: Standing::Live, slices: None, plan: Some(plan), .. }) => {
                Readiness::Filled(check(target, name, plan))
            }
            Some(view) => Readiness::Filling(view.slices.as_ref().map_or(0, Slices::rows_read)),
            None => Readiness::Stopped("it was dropped".to_string()),
        }
    }

    /// Adds the next slice to a view, in a transaction that is still to be finished.
    pub fn fill(&mut self, writer: &dyn Writer, tables: &Tables, name: &str) -> Result<()> {
        let (at, connection) = (self.place(name)?, writer.connection());
        let View { plan: Some(plan), slices: Some(mut slices), standing: Standing::Live, .. } = self.list[at].clone()
        else {
            return Ok(());
        };
        if !slices.has_begun() {
            let tables = with_histories(connection, tables);
            slices = Slices::cut(connection, &plan, &|name| {
                let view = || Some(self.list[self.place(name).ok()?].plan.as_ref()?.as_table(name));
                tables.iter().find(|table| table.name == name).map(|table| (**table).clone()).or_else(view)
            })?;
        }
        let rows = slices.next_of(&plan).rows(&connection.target);
        connection.session.run(&format!("CREATE OR REPLACE TEMP TABLE {} AS {rows}", changes_of(at)))?;
        (self.list[at].slices, self.list[at].has_changes) = (slices.further(), true);
        Ok(())
    }

    /// Puts a shadow in the place of a view, in a transaction that is still to be finished. The view goes on as `kept_as`.
    pub fn exchange(&mut self, writer: &mut dyn Writer, name: &str, shadow: &str, kept_as: Option<&str>) -> Result<()> {
        // Another view may have evolved since this was asked for.
        if self.depends_on(&self.list[self.place(shadow)?], name) {
            return Err(Error::input(format!("view {name} would read itself, by way of another view")));
        }
        let mut new = self.list.remove(self.place(shadow)?);
        let at = self.place(name)?;
        let mut old = self.list.remove(at);
        let name = old.name.clone();
        match kept_as.filter(|_| old.standing == Standing::Live && old.is_intact(writer.connection())) {
            Some(kept_as) => {
                old.rename(writer, kept_as)?;
                self.list.push(old);
            }
            None => old.drop(writer)?,
        }
        new.rename(writer, &name)?;
        let behind = self.list.iter().rposition(|other| new.reads(&other.name)).map_or(0, |at| at + 1);
        self.list.insert(at.max(behind), new);
        self.copied(&name);
        self.write(writer)
    }

    fn depends_on(&self, view: &View, name: &str) -> bool {
        view.reads(name) || self.list.iter().any(|other| view.reads(&other.name) && self.depends_on(other, name))
    }

    fn place(&self, name: &str) -> Result<usize> {
        let place = self.list.iter().position(|view| view.is_named(name));
        place.ok_or_else(|| Error::input(format!("view {name} was dropped")))
    }
}

/// Compares the number of rows, and the sum of their hashes as far as two runs of the query agree.
fn check(target: &Target, name: &str, plan: &Plan) -> String {
    if matches!(plan.class, Class::Whole | Class::Query) {
        return "SELECT 'true'".to_string();
    }
    let is_exact = |at: usize, kind: &str| match &plan.shape {
        Shape::Rows => true,
        _ if kind.contains("DOUBLE") || kind.contains("FLOAT") => false,
        Shape::Groups { columns, keys, .. } => {
            keys.contains(&at) || EXACT.iter().any(|call| columns[at].starts_with(call))
        }
        _ => true,
    };
    let exact = plan.columns.iter().enumerate().filter(|(at, column)| is_exact(*at, &column.kind));
    let exact: String = exact.map(|(_, column)| format!(", {}::VARCHAR", quote(&column.name))).collect();
    let sum = |from: String| format!("(SELECT [count(*), ifnull(sum(hash(0{exact})), 0)] FROM {from})");
    format!("SELECT ({} = {})::VARCHAR", sum(target.table(name)), sum(format!("({})", plan.query(target))))
}
