//! Decides whether rows are inlined in the lake's catalog or written to Parquet files.

use maniac_base::Version;

use super::ducklake_1_5::{
    Faults, has_placeholder, is_rounded, placeholder_conditions, rounded_columns, rounded_conditions,
};
use crate::Target;
use crate::netting::{Net, NetTable};
use maniac_host::Session;
use maniac_model::error::Result;
use maniac_model::schema::MirrorTable;
use maniac_model::source::Source;
use maniac_model::sql::{Joined, Sql, literal, sql};

/// The most rows or deletions to inline at once. Up to this limit, inlining costs no more than a
/// file, and queries read fewer files.
const INLINED_ROWS: usize = 200;
/// The most bytes to inline at once. DuckLake takes half a second per megabyte of inlined blobs.
pub const INLINED_BYTES: usize = 1 << 20;

/// The session's inlining setting.
pub struct Inlining {
    target: Target,
    is_on: bool,
    is_allowed: bool,
    /// False if the session may have another setting than `is_on`.
    is_applied: bool,
}

impl Inlining {
    pub fn new(session: &Session, target: &Target, is_allowed: bool) -> Result<Inlining> {
        let mut inlining = Inlining { target: target.clone(), is_on: false, is_allowed, is_applied: false };
        inlining.set(session, true)?;
        Ok(inlining)
    }

    pub fn is_on(&self) -> bool {
        self.is_on
    }

    pub fn set(&mut self, session: &Session, is_on: bool) -> Result<()> {
        let is_on = is_on && self.is_allowed;
        if self.is_on != is_on || !self.is_applied {
            let rows = if is_on { INLINED_ROWS } else { 0 };
            self.is_applied = false;
            session.set("ducklake_default_data_inlining_row_limit", rows)?;
            if self.is_allowed && !is_on {
                self.override_options(session)?;
            }
            (self.is_on, self.is_applied) = (is_on, true);
        }
        Ok(())
    }

    /// Options of the attachment, the lake, the schema and a table take precedence over the
    /// session's setting, and would inline the values that inlining corrupts. They are set to 0 for
    /// the mirror's tables. Only a plan shows an option of the attachment.
    fn override_options(&self, session: &Session) -> Result<()> {
        let (target, schema) = (&self.target, literal(&self.target.schema));
        let plan = session.query(&sql!("EXPLAIN CREATE TABLE {} AS SELECT 1", target.table("_maniac_probe")))?;
        let is_inlined = plan.iter().flatten().flatten().any(|text| text.contains("INLINE_DATA"));
        let tables = session.query(&sql!(
            "SELECT scope_entry[length({schema}) + 2:] FROM {}() WHERE option_name = 'data_inlining_row_limit' \
             AND scope = 'TABLE' AND value <> '0' AND starts_with(lower(scope_entry), lower({schema}) || '.')",
            target.function("options")
        ))?;
        let tables = tables.iter().flatten().flatten().map(|table| sql!(", table_name => {}", literal(table)));
        for table in tables.chain(is_inlined.then(Sql::default)) {
            tracing::warn!("setting data_inlining_row_limit to 0, because the lake's own limit would change a value");
            let set = target.function("set_option");
            session.run(&sql!("CALL {set}('data_inlining_row_limit', 0, schema => {schema}{table})"))?;
        }
        Ok(())
    }

    /// Applies the setting to another session. If that fails, the next `set` tries again.
    pub fn reapply(&mut self, session: &Session) {
        self.is_applied = false;
        if let Err(error) = self.set(session, self.is_on) {
            tracing::warn!(kind = ?error.kind(), "could not apply the inlining setting");
        }
    }
}

/// Returns true if the changes are too large to inline, or if inlining would corrupt a value.
pub fn changes_need_files(faults: Faults, table: &MirrorTable, changes: &NetTable) -> bool {
    let doubles = rounded_columns(faults, table);
    let is_unsafe = |net: &Net| match net {
        Net::Insert(row) | Net::Replace(row) => {
            doubles.iter().any(|index| row.get(*index).is_some_and(is_rounded))
                || row.iter().any(|value| has_placeholder(faults, value))
        }
        // `rows_need_files` checks partial rows later, once their missing columns are filled in.
        Net::Patch(_) | Net::Delete => false,
    };
    changes.bytes() > INLINED_BYTES || changes.changes.iter().any(|(_, net)| is_unsafe(net))
}

/// Returns true if inlining would corrupt a value in `rows`, a relation with the columns `c0`,
/// `c1`, ...
pub fn rows_need_files(faults: Faults, session: &Session, table: &MirrorTable, rows: &Sql) -> Result<bool> {
    let condition =
        [rounded_conditions(faults, table), placeholder_conditions(faults, table)].concat().iter().joined(" OR ");
    Ok(!condition.is_empty() && session.value(&sql!("SELECT 'a row' FROM {rows} WHERE {condition} LIMIT 1"))?.is_some())
}

/// Returns true if inlining must be turned off to load the table, because of large or unsafe
/// values.
pub fn load_needs_files(faults: Faults, source: &dyn Source, at: Version, table: &MirrorTable) -> Result<bool> {
    let (indexes, doubles): (Vec<usize>, _) = ((0..table.columns.len()).collect(), rounded_columns(faults, table));
    let mut reader = source.scan(at, &table.source)?.reader(&indexes);
    let (mut rows, mut bytes, mut is_unsafe) = (0, 0, false);
    while rows <= INLINED_ROWS && bytes <= INLINED_BYTES {
        let read = reader.read(INLINED_ROWS + 1 - rows, &mut |_, rows| {
            for row in 0..rows.len() {
                bytes += indexes.iter().map(|index| rows.value(row, *index).bytes()).sum::<usize>();
                is_unsafe |= doubles.iter().any(|index| is_rounded(&rows.value(row, *index)));
                is_unsafe |= indexes.iter().any(|index| has_placeholder(faults, &rows.value(row, *index)));
            }
            Ok(())
        })?;
        if read == 0 {
            break;
        }
        rows += read;
    }
    Ok(bytes > INLINED_BYTES || is_unsafe && rows <= INLINED_ROWS)
}
