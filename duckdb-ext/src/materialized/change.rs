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
const DELTA: &str = "temp.main._maniac_delta";
/// Those of them and other rows that a LEFT JOIN finds by the same keys.
const NEAR: &str = "temp.main._maniac_near";
const WEIGHT: &str = "_maniac_w";

/// Whose change is followed.
pub struct Changed<'c> {
    pub target: &'c Target,
    pub table: &'c MirrorTable,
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
        let keys = self.table.key.iter().map(|place| quote(&self.table.columns[*place].name));
        let same = all(keys.map(|key| format!("_maniac_d.{key} {equals} {row}.{key}")));
        format!("NOT EXISTS (SELECT 1 FROM {DELTA} AS _maniac_d WHERE {same})")
    }

    /// The table as it was.
    fn before(&self) -> String {
        let columns = self.columns();
        format!(
            "(SELECT {columns} FROM {} AS _maniac_o WHERE {} UNION ALL SELECT {columns} FROM {DELTA} WHERE {WEIGHT} < 0)",
            self.name(),
            self.is_untouched("_maniac_o")
        )
    }

    /// The statements that put what the change does to joined rows into the table `into`, which `is_new` makes.
    pub fn statements(&self, joined: &Joined, into: &str, is_new: bool) -> Vec<String> {
        let mut statements = Vec::new();
        let mut is_new = is_new;
        let places = (0..joined.sources.len()).filter(|at| joined.sources[*at].table == self.table.name);
        for place in places {
            let table = |at: usize| match joined.sources[at].table == self.table.name && at > place {
                true => self.before(),
                false => self.target.table(&joined.sources[at].table),
            };
            let alias = quote(&joined.sources[place].alias);
            let rows = match &joined.sources[place].link {
                None => {
                    let table = |at| if at == place { DELTA.to_string() } else { table(at) };
                    joined.select(&joined.columns(&format!("{alias}.{WEIGHT}")), &table, None)
                }
                Some(link) => {
                    statements.push(self.near(link, &alias));
                    let outer = quote(&joined.sources[link.outer].alias);
                    let links = links(link, &alias);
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
             UNION ALL SELECT {columns}, {WEIGHT} FROM {DELTA}",
            own.collect::<Vec<_>>().join(", "),
            self.name(),
            links(link, alias),
            same.collect::<Vec<_>>().join(" AND "),
            self.is_untouched(alias)
        )
    }
}

/// The keys by which a LEFT JOIN looks for the changed rows.
fn links(link: &Link, alias: &str) -> String {
    let keys = link.keys.iter().enumerate().map(|(at, (_, inner))| format!("{inner} AS l{at}"));
    format!("(SELECT {} FROM {DELTA} AS {alias}) AS _maniac_l", keys.collect::<Vec<_>>().join(", "))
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

/// The statement that makes `DELTA` of all its rows.
pub fn keep_both(old: &str, new: &str) -> String {
    format!("{} UNION ALL SELECT *, 1 FROM {new}", keep(old, -1, true))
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
