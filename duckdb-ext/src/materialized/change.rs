//! What a change of one table does to joined rows: those that it adds, and those that it takes away.
//!
//! Tables are written one after the other, and each table's change is followed right behind it. So the other tables are as the
//! joined rows have them, and the changes of a batch add up.
//!
//! ```text
//!   orders AS o JOIN items AS i         delta(o) x i
//!   orders AS o LEFT JOIN items AS i    for delta(i): o x i as it is, less o x i as it was, of the orders that delta(i) names
//! ```
//!
//! `delta` has the rows of the changed keys as they were, with -1 as their weight, and as they are, with 1.

use super::plan::Joined;
use super::source::Link;
use super::touched::all;
use crate::error::Result;
use crate::schema::{MirrorTable, quote};
use crate::source::Value;
use crate::target::netting::{Net, NetTable};
use crate::target::{Connection, Target, upsert};

/// The changed rows of the table that was just written.
pub const DELTA: &str = "temp.main._maniac_delta";
/// Those of them and other rows that a LEFT JOIN finds by the same keys.
const NEAR: &str = "temp.main._maniac_near";
const WEIGHT: &str = "_maniac_w";

/// Whose change is followed.
pub struct Changed<'c> {
    pub target: &'c Target,
    pub table: &'c MirrorTable,
    /// What to select its changed rows from.
    pub delta: &'c str,
}

impl Changed<'_> {
    fn name(&self) -> String {
        self.target.table(&self.table.name)
    }

    fn columns(&self) -> String {
        self.table.shown().iter().map(|(name, _)| quote(name)).collect::<Vec<_>>().join(", ")
    }

    /// The condition that a row of the table, under another name, has not changed.
    fn is_untouched(&self, row: &str) -> String {
        let equals = if self.table.key_is_rowid { "=" } else { "IS NOT DISTINCT FROM" };
        let keys = self.table.key_columns().map(|column| quote(&column.name));
        let same = all(keys.map(|key| format!("_maniac_d.{key} {equals} {row}.{key}")));
        format!("NOT EXISTS (SELECT 1 FROM {} AS _maniac_d WHERE {same})", self.delta)
    }

    /// The table as it was.
    fn before(&self) -> String {
        let columns = self.columns();
        format!(
            "(SELECT {columns} FROM {} AS _maniac_o WHERE {} UNION ALL SELECT {columns} FROM {} WHERE {WEIGHT} < 0)",
            self.name(),
            self.is_untouched("_maniac_o"),
            self.delta
        )
    }

    /// The places that the table has in a join.
    fn places(&self, joined: &Joined) -> Vec<usize> {
        (0..joined.sources.len()).filter(|at| joined.sources[*at].table == self.table.name).collect()
    }

    /// A table of a join, while the change is followed at one place.
    fn table_at(&self, joined: &Joined, place: usize, at: usize) -> String {
        match joined.sources[at].table == self.table.name && at > place {
            true => self.before(),
            false => self.target.table(&joined.sources[at].table),
        }
    }

    /// The joined rows that come and go at a place that is not the right of a LEFT JOIN.
    fn query(&self, joined: &Joined, place: usize) -> String {
        let table = |at| if at == place { self.delta.to_string() } else { self.table_at(joined, place, at) };
        joined.select(&joined.columns(&format!("{}.{WEIGHT}", quote(&joined.sources[place].alias))), &table, None)
    }

    /// The same of all its places, if they are such ones.
    pub fn queries(&self, joined: &Joined) -> Option<Vec<String>> {
        let query = |place: usize| joined.sources[place].link.is_none().then(|| self.query(joined, place));
        self.places(joined).into_iter().map(query).collect()
    }

    /// The statements that put what the change does to joined rows into the table `into`, which `is_new` makes.
    pub fn statements(&self, joined: &Joined, into: &str, is_new: bool) -> Vec<String> {
        let mut statements = Vec::new();
        let mut is_new = is_new;
        for place in self.places(joined) {
            let table = |at| self.table_at(joined, place, at);
            let alias = quote(&joined.sources[place].alias);
            let rows = match &joined.sources[place].link {
                None => self.query(joined, place),
                Some(link) => {
                    statements.push(self.near(link, &alias));
                    let outer = quote(&joined.sources[link.outer].alias);
                    let links = self.links(link, &alias);
                    // A table that is itself joined by a LEFT JOIN must not miss rows: the condition comes behind the join.
                    let behind = joined.sources[link.outer].link.is_some();
                    let condition = behind.then(|| format!("EXISTS (SELECT 1 FROM {links} WHERE {})", is_linked(link)));
                    let part = |sign: &str, weight: &str| {
                        let table = |at| match at {
                            at if at == place => format!("(SELECT * FROM {NEAR} WHERE {WEIGHT} {sign} 0)"),
                            at if at == link.outer && !behind => {
                                format!(
                                    "(SELECT * FROM {} AS {outer} SEMI JOIN {links} ON {})",
                                    table(at),
                                    is_linked(link)
                                )
                            }
                            at => table(at),
                        };
                        joined.select(&joined.columns(weight), &table, condition.as_deref())
                    };
                    format!("{} UNION ALL {}", part(">=", "1"), part("<=", "-1"))
                }
            };
            statements.push(match std::mem::take(&mut is_new) {
                true => format!("CREATE OR REPLACE TEMP TABLE {into} AS {rows}"),
                false => format!("INSERT INTO {into} {rows}"),
            });
        }
        statements
    }

    /// Gathers the rows that the changed ones share their keys with: 0 is the weight of those that stay.
    fn near(&self, link: &Link, alias: &str) -> String {
        let columns = self.columns();
        let own = self.table.shown().into_iter().map(|(name, _)| format!("{alias}.{}", quote(name)));
        let same = link.keys.iter().enumerate().map(|(at, (_, inner))| format!("{inner} = _maniac_l.l{at}"));
        format!(
            "CREATE OR REPLACE TEMP TABLE {NEAR} AS SELECT {}, 0 AS {WEIGHT} FROM {} AS {alias} SEMI JOIN {} ON {} WHERE {} \
             UNION ALL SELECT {columns}, {WEIGHT} FROM {}",
            own.collect::<Vec<_>>().join(", "),
            self.name(),
            self.links(link, alias),
            same.collect::<Vec<_>>().join(" AND "),
            self.is_untouched(alias),
            self.delta
        )
    }

    /// The keys by which a LEFT JOIN looks for the changed rows.
    fn links(&self, link: &Link, alias: &str) -> String {
        let keys = link.keys.iter().enumerate().map(|(at, (_, inner))| format!("{inner} AS l{at}"));
        format!("(SELECT {} FROM {} AS {alias}) AS _maniac_l", keys.collect::<Vec<_>>().join(", "), self.delta)
    }
}

fn is_linked(link: &Link) -> String {
    let same = link.keys.iter().enumerate().map(|(at, (outer, _))| format!("{outer} = _maniac_l.l{at}"));
    same.collect::<Vec<_>>().join(" AND ")
}

/// The keys of some of a table's changes.
pub fn keys<'c>(changes: &'c NetTable, of: &dyn Fn(&Net) -> bool) -> Vec<&'c [Value]> {
    changes.changes.iter().filter(|(_, net)| of(net)).map(|(key, _)| key.as_slice()).collect()
}

/// The statement that puts rows into `DELTA`, which `is_new` makes.
pub fn keep(rows: &str, weight: i8, is_new: bool) -> String {
    let rows = format!("SELECT *, {weight} AS {WEIGHT} FROM {rows}");
    match is_new {
        true => format!("CREATE OR REPLACE TEMP TABLE {DELTA} AS {rows}"),
        false => format!("INSERT INTO {DELTA} {rows}"),
    }
}

/// What to select all rows of `DELTA` from, before it is made.
pub fn both(old: &str, new: &str) -> String {
    format!("(SELECT *, -1 AS {WEIGHT} FROM {old} UNION ALL SELECT *, 1 FROM {new})")
}

/// The statement that makes `DELTA` of that.
pub fn keep_both(both: &str) -> String {
    format!("CREATE OR REPLACE TEMP TABLE {DELTA} AS FROM {both}")
}

/// Puts the rows of some keys into `DELTA`.
pub fn keep_rows(
    connection: &Connection,
    table: &MirrorTable,
    keys: &[&[Value]],
    weight: i8,
    is_new: bool,
) -> Result<()> {
    let Connection { session, target, .. } = connection;
    upsert::of_keys(session, target, table, keys, |rows| {
        session.run(&keep(&format!("(SELECT t.* FROM {rows})"), weight, is_new)).map(drop)
    })
}
