//! The rows of a batch for views, as they were and as they are, from the source's pages. Those find a row in microseconds; the
//! mirror's table takes a scan.

use std::sync::Arc;

use maniac_base::Version;

use crate::host::{Loan, Session};
use crate::schema::{MirrorTable, fit};
use crate::source::{Row, Source};
use crate::target::RowsJob;
use crate::target::netting::{Net, NetTable};

/// What to select the old and the new rows from, as long as the loans are there. The table has the columns that it had at the
/// version `before`. `None` where only the mirror's table can tell.
pub fn lend(
    session: &Session,
    source: &dyn Source,
    table: &MirrorTable,
    changes: &NetTable,
    before: Version,
) -> Option<[(Loan, String); 2]> {
    // A computed value would keep its collation, which the table's column does not have.
    let mut shown = table.projection.iter().flat_map(|projection| &projection.shown);
    let may_collate = shown.any(|column| column.is_computed && column.expression.to_lowercase().contains("collate"));
    if !table.key_is_rowid || changes.changes.is_empty() || may_collate {
        return None;
    }
    let (mut rowids, mut new) = (Vec::new(), Vec::new());
    for (key, net) in &changes.changes {
        match net {
            Net::Insert(row) | Net::Replace(row) => new.push(row.clone()),
            Net::Patch(_) => return None,
            Net::Delete => {}
        }
        if !matches!(net, Net::Insert(_)) {
            rowids.push(key.first()?.as_integer()?);
        }
    }
    let old: Vec<Row> = source.rows(before, &table.source, &rowids).ok()?.into_iter().collect::<Option<_>>()?;
    // Others were rounded, or put aside.
    let fits =
        |row: &Row| row.iter().zip(&table.columns).all(|(value, column)| fit(value, column.column_type).is_some());
    old.iter().all(fits).then(|| {
        [old, new].map(|rows| {
            let (lent, from) = Arc::new(RowsJob { table: table.clone(), rows }).lend(session);
            (lent, table.projection.as_ref().map_or_else(|| from.clone(), |projection| projection.table_of(&from)))
        })
    })
}
