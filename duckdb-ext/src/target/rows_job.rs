//! The rows of a batch as a table that statements read.

use std::sync::Arc;

use super::netting::{Net, NetTable};
use crate::host::{Loan, Session};
use crate::schema::MirrorTable;
use crate::source::Row;

/// Rows of the source, as `_maniac_rows` gives them to a statement.
pub struct RowsJob {
    pub table: MirrorTable,
    pub rows: Vec<Row>,
}

impl RowsJob {
    /// Takes the whole rows out of changes.
    pub fn take(table: &MirrorTable, changes: &mut NetTable) -> Arc<RowsJob> {
        let rows = changes.changes.iter_mut().filter_map(|(_, net)| match net {
            Net::Insert(row) | Net::Replace(row) => Some(std::mem::take(row)),
            Net::Patch(_) | Net::Delete => None,
        });
        Arc::new(RowsJob { rows: rows.collect(), table: table.clone() })
    }

    /// What one statement reads them from, as long as the loan is there.
    pub fn lend(self: &Arc<Self>, session: &Session) -> (Loan, String) {
        let lent = session.lend_briefly(self.clone());
        let from = format!("_maniac_rows({})", lent.number);
        (lent, from)
    }
}
