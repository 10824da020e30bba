//! The rows of a table that differ between two mirrors, in their names and types.
//!
//! Which rows these are is told by the store, from the pages that differ between the versions that the mirrors show.

use std::sync::Arc;

use maniac_base::Version;
use parking_lot::Mutex;

use crate::error::{Error, Result};
use crate::host::{Answer, Question, Session, Wanted};
use crate::mirror::Mirror;
use crate::schema::{ColumnType, MirrorTable, Names, Tables, fit, quote};
use crate::sessions::Sessions;
use crate::source::Value;
use crate::target::netting::net;
use crate::target::{shown_version, state, upsert};

/// The first mirror's rows, until the transaction is rolled back.
const BEFORE: &str = "temp.main._maniac_before";

pub struct BranchDifference {
    pub sessions: Arc<Sessions>,
    pub from: Arc<Mirror>,
    pub to: Arc<Mirror>,
    pub table: String,
}

impl Question for BranchDifference {
    fn ask(&self, wanted: Wanted) -> Result<Answer> {
        let BranchDifference { sessions, from, to, .. } = self;
        let session = sessions.lease()?;
        if wanted == Wanted::Columns {
            // Without the lake's turn: the mirror's thread may have it, and bind a view that calls this.
            let ((_, old), (_, new)) = self.sides(&session)?;
            return session.answer(&self.no_rows(&old, &new));
        }
        // No mirror changes tables of a lake meanwhile.
        let _turn = from.turn.as_deref().map(Mutex::lock);
        let is_another = |turn: &&Arc<Mutex<()>>| from.turn.as_ref().is_none_or(|first| !Arc::ptr_eq(first, turn));
        let _other = to.turn.as_ref().filter(is_another).map(|turn| turn.lock());
        session.run("BEGIN")?;
        let answer = self.compare(&session);
        // It has changed nothing that stays.
        drop(session.run("ROLLBACK"));
        answer
    }
}

impl BranchDifference {
    /// To be called in a transaction, which shows both mirrors as they are at one moment.
    fn compare(&self, session: &Session) -> Result<Answer> {
        let BranchDifference { from, to, table, .. } = self;
        let ((before, old), (after, new)) = self.sides(session)?;
        let differing = to.source.differing((&from.source.identity(), before), after, u64::MAX)?;
        let Some(differing) = differing.filter(|commit| !commit.unfollowed().any(|name| *name == new.source)) else {
            return Err(Error::input(format!(
                "which rows of {table} differ can't be told: the store does not keep version {before} any more, keys hold \
                 NULL, or the table has another key. Compare them all: FROM {} EXCEPT ALL FROM {}",
                from.target.table(&old.name),
                to.target.table(&new.name)
            )));
        };
        let changes = net(&[differing]).into_iter().find(|(name, _)| *name == new.source).unwrap_or_default().1;
        let keys: Vec<&[Value]> = changes.changes.iter().map(|(key, _)| key.as_slice()).collect();
        // One side may have widened its key. The keys of both may be in the same temporary table.
        rows_of(session, from, &old, &keys, |old_rows| {
            session.run(&format!("CREATE TEMP TABLE {BEFORE} AS SELECT t.* FROM {old_rows}")).map(drop)
        })?;
        rows_of(session, to, &new, &keys, |new_rows| {
            session.answer(&statement((&old, &format!("{BEFORE} AS t")), (&new, new_rows)))
        })
    }

    /// The versions that the two mirrors show, and the table in each.
    fn sides(&self, session: &Session) -> Result<((Version, MirrorTable), (Version, MirrorTable))> {
        let BranchDifference { from, to, table, .. } = self;
        let ((before, old), (after, new)) = (shown(session, from)?, shown(session, to)?);
        let old = self.table_of(from, &old, |old| old.name.eq_ignore_ascii_case(table) || old.source == *table)?;
        let new = self.table_of(to, &new, |new| new.source == old.source)?;
        Ok(((before, old), (after, new)))
    }

    fn no_rows(&self, old: &MirrorTable, new: &MirrorTable) -> String {
        statement((old, &no_row(&self.from, old)), (new, &no_row(&self.to, new)))
    }

    fn table_of(&self, mirror: &Mirror, tables: &Tables, is_it: impl Fn(&MirrorTable) -> bool) -> Result<MirrorTable> {
        let found = tables.iter().find(|table| is_it(table)).map(|table| (**table).clone());
        found.ok_or_else(|| {
            let mut names: Vec<&str> = tables.iter().map(|table| table.name.as_str()).collect();
            names.sort_unstable();
            Error::input(format!("mirror {} has no table {} (tables: {})", mirror.name, self.table, names.join(", ")))
        })
    }
}

/// Shows `read` what to select a mirror's rows from, as `t`: those of the keys that its table can hold.
fn rows_of<T>(
    session: &Session,
    mirror: &Mirror,
    table: &MirrorTable,
    keys: &[&[Value]],
    read: impl FnOnce(&str) -> Result<T>,
) -> Result<T> {
    let fits = |(value, place): (&Value, &usize)| fit(value, table.columns[*place].column_type).is_some();
    let keys: Vec<&[Value]> = keys.iter().copied().filter(|key| key.iter().zip(&table.key).all(fits)).collect();
    match keys.is_empty() {
        true => read(&no_row(mirror, table)),
        false => upsert::of_keys(session, &mirror.target, table, &keys, read),
    }
}

fn no_row(mirror: &Mirror, table: &MirrorTable) -> String {
    format!("{} AS t WHERE false", mirror.target.table(&table.name))
}

/// The version that a mirror shows, and its tables.
fn shown(session: &Session, mirror: &Mirror) -> Result<(Version, Tables)> {
    let state = state::read(session, &mirror.target)?;
    let version = shown_version(session, &mirror.target, &mirror.source.identity(), &state)?;
    Ok((version.unwrap_or(state.version), state::read_tables(session, &mirror.target)?))
}

fn statement((old, old_rows): (&MirrorTable, &str), (new, new_rows): (&MirrorTable, &str)) -> String {
    let key_of =
        |table: &MirrorTable| -> Vec<String> { table.key_columns().map(|column| quote(&column.name)).collect() };
    let (old_key, new_key) = (key_of(old), key_of(new));
    let is_text = |table: &MirrorTable, at: usize| table.columns[table.key[at]].column_type == ColumnType::Varchar;
    let same = old_key.iter().zip(&new_key).enumerate().map(|(at, (one, other))| {
        // DuckDB would read the text as the other type, and fail.
        let cast = if is_text(old, at) == is_text(new, at) { "" } else { "::VARCHAR" };
        format!("o.{one}{cast} IS NOT DISTINCT FROM n.{other}{cast}")
    });
    let same = same.collect::<Vec<_>>().join(" AND ");
    let mut names = Names::default();
    old.shown().into_iter().chain(new.shown()).for_each(|(name, _)| names.keep(name));
    let change_type = quote(&names.claim("change_type"));
    let part = |rows: &str, other: &str, alone: &str, both: &str| {
        format!(
            "SELECT CASE WHEN EXISTS (FROM {other} WHERE {same}) THEN '{both}' ELSE '{alone}' END AS {change_type}, * FROM {rows}"
        )
    };
    // A renamed key is in two columns.
    let is_old = format!("{change_type} IN ('delete', 'update_preimage')");
    let order = old_key.iter().zip(&new_key).zip(new.key_columns()).map(|((one, other), column)| match one == other {
        true => one.clone(),
        false => format!("if({is_old}, TRY_CAST({one} AS {0}), TRY_CAST({other} AS {0}))", column.column_type),
    });
    format!(
        "WITH _maniac_old AS MATERIALIZED (SELECT t.* FROM {old_rows}), \
         _maniac_new AS MATERIALIZED (SELECT t.* FROM {new_rows}) FROM ({} UNION ALL BY NAME {}) \
         ORDER BY {}, {change_type} DESC",
        part("_maniac_old AS o", "_maniac_new AS n", "delete", "update_preimage"),
        part("_maniac_new AS n", "_maniac_old AS o", "insert", "update_postimage"),
        order.collect::<Vec<_>>().join(", "),
    )
}
