//! Which rows a lake takes into its catalog, and which it puts into files.

use maniac_base::Version;

use super::ducklake_1_5::{
    Faults, has_placeholder, is_rounded, placeholder_conditions, rounded_columns, rounded_conditions,
};
use crate::error::Result;
use crate::host::Session;
use crate::schema::MirrorTable;
use crate::source::Source;
use crate::target::netting::{Net, NetTable};

/// Rows of a batch, or deletions, that a lake takes into its catalog rather than into a file of their own. Up to here it
/// costs no more, and queries read fewer files.
const INLINED_ROWS: usize = 200;
/// Bytes of such rows. DuckLake writes them as the text of a statement, which takes it half a second for each megabyte of a
/// blob.
pub const INLINED_BYTES: usize = 1 << 20;

/// Whether the session's rows go into the catalog if they are few. What is set for the lake, the schema or a table goes before it.
pub struct Inlining {
    is_on: bool,
    is_allowed: bool,
}

impl Inlining {
    pub fn new(session: &Session, is_allowed: bool) -> Result<Inlining> {
        let mut inlining = Inlining { is_on: !is_allowed, is_allowed };
        inlining.set(session, true)?;
        Ok(inlining)
    }

    pub fn is_on(&self) -> bool {
        self.is_on
    }

    pub fn set(&mut self, session: &Session, is_on: bool) -> Result<()> {
        let is_on = is_on && self.is_allowed;
        if self.is_on != is_on {
            let rows = if is_on { INLINED_ROWS } else { 0 };
            session.set("ducklake_default_data_inlining_row_limit", rows)?;
            self.is_on = is_on;
        }
        Ok(())
    }
}

/// Whether the changes' rows had better be in files, however few they are.
pub fn is_for_files(faults: Faults, table: &MirrorTable, changes: &NetTable) -> bool {
    let doubles = rounded_columns(faults, table);
    let is_spoiled = |net: &Net| match net {
        Net::Insert(row) | Net::Replace(row) => {
            doubles.iter().any(|place| row.get(*place).is_some_and(is_rounded))
                || row.iter().any(|value| has_placeholder(faults, value))
        }
        // They are looked at when they are completed.
        Net::Patch(_) | Net::Delete => false,
    };
    changes.bytes() > INLINED_BYTES || changes.changes.iter().any(|(_, net)| is_spoiled(net))
}

/// The same for rows in a table with the columns `c0`, `c1` and so on.
pub fn are_for_files(faults: Faults, session: &Session, table: &MirrorTable, rows: &str) -> Result<bool> {
    let condition = [rounded_conditions(faults, table), placeholder_conditions(faults, table)].concat().join(" OR ");
    Ok(!condition.is_empty()
        && session.value(&format!("SELECT 'a row' FROM {rows} WHERE {condition} LIMIT 1"))?.is_some())
}

/// Whether a lake would take a whole table's rows into its catalog though they had better be in a file.
pub fn is_for_file(faults: Faults, source: &dyn Source, at: Version, table: &MirrorTable) -> Result<bool> {
    let (places, doubles): (Vec<usize>, _) = ((0..table.columns.len()).collect(), rounded_columns(faults, table));
    let mut reader = source.scan(at, &table.source)?.reader(&places);
    let (mut rows, mut bytes, mut is_spoiled) = (0, 0, false);
    while rows <= INLINED_ROWS && bytes <= INLINED_BYTES {
        let read = reader.read(INLINED_ROWS + 1 - rows, &mut |_, rows| {
            for row in 0..rows.len() {
                bytes += places.iter().map(|place| rows.value(row, *place).bytes()).sum::<usize>();
                is_spoiled |= doubles.iter().any(|place| is_rounded(&rows.value(row, *place)));
                is_spoiled |= places.iter().any(|place| has_placeholder(faults, &rows.value(row, *place)));
            }
            Ok(())
        })?;
        if read == 0 {
            break;
        }
        rows += read;
    }
    Ok(bytes > INLINED_BYTES || is_spoiled && rows <= INLINED_ROWS)
}
