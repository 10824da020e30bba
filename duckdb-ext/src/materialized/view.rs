//! The rows of one view: made by its query, and changed by what joined rows come and go.

use super::change::{Changed, keep};
use super::column::{Column, stored_kind};
use super::plan::{Class, Plan, Shape};
use super::touched::{Touched, same};
use crate::error::Result;
use crate::host::Session;
use crate::schema::quote;
use crate::target::Target;

/// The joined rows of a batch that have come more often than gone, or the other way round.
const NET: &str = "temp.main._maniac_net";
const GONE: &str = "(SELECT * FROM temp.main._maniac_net WHERE w < 0)";
/// The same, each as often as it has come or gone.
const EACH: &str =
    "(SELECT * REPLACE (sign(w) AS w) FROM (SELECT *, unnest(range(abs(w))) FROM temp.main._maniac_net))";
/// Groups that have lost their least or greatest value.
const LOST: &str = "temp.main._maniac_lost";

/// A view's table in its target.
pub struct ViewTable<'v> {
    pub session: &'v Session,
    pub target: &'v Target,
    pub name: &'v str,
    pub plan: &'v Plan,
}

impl ViewTable<'_> {
    pub(super) fn kept_in(&self) -> String {
        self.target.table(&self.plan.kept_in(self.name, self.target))
    }

    /// The statements that make it.
    pub fn creation(&self) -> Vec<String> {
        let (target, plan) = (self.target, self.plan);
        let (query, keys) = match &plan.shape {
            Shape::Sums(sums) => (sums.totals(target, &format!("({})", plan.rows(target))), sums.key_names()),
            Shape::Rows | Shape::Groups { .. } | Shape::Whole => {
                let columns =
                    plan.columns.iter().map(|Column { name, kind }| match (quote(name), stored_kind(target, kind)) {
                        (name, stored) if stored == kind => name,
                        (name, stored) => format!("CAST({name} AS {stored}) AS {name}"),
                    });
                let listed = columns.collect::<Vec<_>>().join(", ");
                let keys = match &plan.shape {
                    Shape::Groups { keys, .. } => keys.iter().map(|at| quote(&plan.columns[*at].name)).collect(),
                    _ => Vec::new(),
                };
                (format!("SELECT {listed} FROM ({})", plan.query(target)), keys)
            }
        };
        // Groups are found by their keys, which is quick where neighbours lie together.
        let order = if keys.is_empty() { String::new() } else { format!(" ORDER BY {}", keys.join(", ")) };
        let kept_in = self.kept_in();
        let mut statements = match &plan.shape {
            _ if plan.class == Class::Query => Vec::new(),
            Shape::Sums(sums) if !target.lake => vec![
                format!("CREATE TABLE {kept_in} ({})", sums.definition(target)),
                format!("INSERT INTO {kept_in} {query}{order}"),
            ],
            _ => vec![format!("CREATE TABLE {kept_in} AS {query}{order}")],
        };
        if let Some(shown) = plan.shown(self.name, target) {
            statements.push(format!("CREATE VIEW {} AS {shown}", target.table(self.name)));
        }
        statements
    }

    /// The statements that follow a table's change into `changes`, which `is_new` makes.
    pub fn follow(&self, changed: &Changed<'_>, changes: &str, is_new: bool) -> Vec<String> {
        let mut statements = Vec::new();
        for joined in &self.plan.joined {
            let is_new = is_new && statements.is_empty();
            statements.extend(changed.statements(joined, changes, is_new));
        }
        statements
    }

    /// Applies what has come and gone in a batch. `has_removed`: some rows may have gone. `is_followed`: other views follow the
    /// change of this one, which is kept for them. Returns whether there was any.
    pub fn update(&self, changes: &str, has_removed: bool, is_followed: bool, has_index: bool) -> Result<bool> {
        let run = |statements: Vec<String>| statements.iter().try_for_each(|sql| self.session.run(sql).map(drop));
        let changes = match &self.plan.shape {
            Shape::Rows if !has_removed && !is_followed => return run(vec![self.addition(changes)]).map(|()| true),
            Shape::Rows => {
                run(vec![self.net(changes)])?;
                NET
            }
            // What has come and gone again was never the least or greatest.
            Shape::Sums(sums) if has_removed && sums.has_extremes() => {
                run(vec![self.net(changes)])?;
                EACH
            }
            _ => changes,
        };
        let Some(touched) = Touched::find_changed(self.session, changes, self.keys())? else { return Ok(false) };
        let touched = if self.target.lake { touched.for_lake(self.session) } else { touched };
        let shown = self.shown_rows(&touched);
        run(if is_followed { vec![keep(&shown, -1, true)] } else { Vec::new() })?;
        match &self.plan.shape {
            Shape::Rows => run(vec![self.removal(&touched), self.addition(NET)])?,
            Shape::Groups { .. } | Shape::Whole => run(self.renewal(&touched))?,
            Shape::Sums(sums) => {
                let lost = match sums.lost_extremes(&self.kept_in(), changes).filter(|_| has_removed) {
                    Some(lost) => {
                        run(vec![format!("CREATE OR REPLACE TEMP TABLE {LOST} AS {lost}")])?;
                        Touched::find(self.session, LOST, self.keys())?
                    }
                    None => None,
                };
                let touched = if has_index { touched.by_first_column() } else { touched };
                self.target.change(self.session, &sums.merge(self.target, &self.kept_in(), changes, &touched))?;
                run(lost.map_or(Vec::new(), |lost| self.renewal(&lost)))?;
                let has_shrunk = has_removed && touched.has_shrunk.map_or_else(|| self.has_shrunk(changes), Ok)?;
                for removal in if has_shrunk { self.emptied(&touched) } else { Vec::new() } {
                    self.target.change(self.session, &removal)?;
                }
            }
        }
        run(if is_followed { vec![keep(&shown, 1, false)] } else { Vec::new() })?;
        Ok(true)
    }

    /// The view's own rows that are touched, as others read them.
    fn shown_rows(&self, touched: &Touched) -> String {
        let keys = self.plan.keys().into_iter().map(|place| format!("v.{}", quote(&self.plan.columns[place].name)));
        format!("{} AS v WHERE {}", self.target.table(self.name), touched.condition(&keys.collect::<Vec<_>>()))
    }

    /// The statements of an update, with joins in the place of what they name themselves.
    pub fn shown_update(&self, changes: &str) -> Vec<String> {
        let touched = |relation: &str| Touched::joined(relation, self.keys());
        match &self.plan.shape {
            Shape::Whole => Vec::new(),
            Shape::Rows => vec![self.net(changes), self.removal(&touched(NET)), self.addition(NET)],
            Shape::Groups { .. } => self.renewal(&touched(changes)),
            Shape::Sums(sums) => {
                let merge = sums.merge(self.target, &self.kept_in(), changes, &touched(changes));
                std::iter::once(merge).chain(self.emptied(&touched(changes))).collect()
            }
        }
    }

    /// The columns of joined rows by which those of the view are found.
    fn keys(&self) -> Vec<Column> {
        let columns = &self.plan.columns;
        let kinds: Vec<&String> = match &self.plan.shape {
            Shape::Rows | Shape::Whole => columns.iter().map(|column| &column.kind).collect(),
            Shape::Groups { keys, .. } => keys.iter().map(|at| &columns[*at].kind).collect(),
            Shape::Sums(sums) => sums.keys.iter().collect(),
        };
        kinds.into_iter().enumerate().map(|(at, kind)| Column { name: format!("r{at}"), kind: kind.clone() }).collect()
    }

    /// Their names in the view's table.
    fn own_keys(&self) -> Vec<String> {
        let columns = &self.plan.columns;
        match &self.plan.shape {
            Shape::Rows | Shape::Whole => columns.iter().map(|column| quote(&column.name)).collect(),
            Shape::Groups { keys, .. } => keys.iter().map(|at| quote(&columns[*at].name)).collect(),
            Shape::Sums(sums) => sums.key_names(),
        }
    }

    /// Computes the groups anew that are touched.
    fn renewal(&self, touched: &Touched) -> Vec<String> {
        // Unions have nothing to compute anew.
        let [joined] = self.plan.joined.as_slice() else { return Vec::new() };
        let condition = touched.condition(&joined.row[..self.own_keys().len()]);
        let rows = match &self.plan.shape {
            Shape::Groups { columns, having, .. } => {
                let current = |at: usize| self.target.table(&joined.sources[at].table);
                // A number would name a column.
                let cast =
                    |text: &String| text.parse::<i128>().map_or(text.clone(), |_| format!("CAST({text} AS VARCHAR)"));
                let keys = joined.row.iter().map(cast).collect::<Vec<_>>().join(", ");
                let having = having.as_ref().map_or(String::new(), |having| format!(" HAVING {having}"));
                let groups = joined.select(&columns.join(", "), &current, Some(&condition));
                format!("{groups} GROUP BY {keys}{having}")
            }
            Shape::Sums(sums) => sums.totals(self.target, &format!("({})", joined.rows(self.target, Some(&condition)))),
            Shape::Rows | Shape::Whole => return Vec::new(),
        };
        let kept_in = self.kept_in();
        // Joined rows have columns too, whose names the view's may have.
        let own: Vec<String> = self.own_keys().iter().map(|name| format!("v.{name}")).collect();
        vec![
            format!("DELETE FROM {kept_in} AS v WHERE {}", touched.condition(&own)),
            format!("INSERT INTO {kept_in} {rows}"),
        ]
    }

    /// Whether a group has lost rows. In a lake, to look for empty ones takes as long as all else.
    fn has_shrunk(&self, changes: &str) -> Result<bool> {
        let keys: Vec<String> = self.keys().into_iter().map(|key| key.name).collect();
        let groups = if keys.is_empty() { String::new() } else { format!(" GROUP BY {}", keys.join(", ")) };
        let shrunk = self.session.query(&format!("SELECT 'one' FROM {changes}{groups} HAVING sum(w) < 0 LIMIT 1"))?;
        Ok(!shrunk.is_empty())
    }

    /// Removes groups that have no rows any more.
    fn emptied(&self, touched: &Touched) -> Vec<String> {
        let keys = self.own_keys();
        let removal = format!("DELETE FROM {} WHERE n = 0 AND {}", self.kept_in(), touched.pruning(&keys));
        if keys.is_empty() { Vec::new() } else { vec![removal] }
    }

    fn joined_columns(&self, row: &str) -> Vec<String> {
        let columns = self.plan.joined.first().map_or(0, |joined| joined.row.len());
        (0..columns).map(|at| format!("{row}r{at}")).collect()
    }

    /// Puts into `NET` how often each row has come or gone.
    fn net(&self, changes: &str) -> String {
        format!(
            "CREATE OR REPLACE TEMP TABLE {NET} AS SELECT {}, CAST(sum(w) AS BIGINT) AS w FROM {changes} \
             GROUP BY ALL HAVING sum(w) <> 0",
            self.joined_columns("").join(", ")
        )
    }

    /// Removes rows as often as they have gone, whatever others are like them.
    fn removal(&self, touched: &Touched) -> String {
        let own: Vec<String> = self.own_keys().iter().map(|name| format!("v.{name}")).collect();
        let net = self.joined_columns("d.");
        let kept_in = self.kept_in();
        format!(
            "DELETE FROM {kept_in} WHERE rowid IN (SELECT place FROM (SELECT v.rowid AS place, d.w, \
             row_number() OVER (PARTITION BY {}) AS number FROM {kept_in} AS v JOIN {GONE} AS d ON {} WHERE {}) \
             WHERE number <= -w)",
            net.join(", "),
            same(&own, &net),
            touched.pruning(&own)
        )
    }

    /// Adds rows as often as they have come.
    fn addition(&self, rows: &str) -> String {
        format!(
            "INSERT INTO {} SELECT {} FROM (SELECT *, unnest(range(w)) FROM {rows} WHERE w > 0)",
            self.kept_in(),
            self.joined_columns("").join(", ")
        )
    }
}
