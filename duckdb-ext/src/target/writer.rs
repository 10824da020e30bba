//! What an applier asks of its target. Native tables and lakes answer each in their own way, and nobody else asks which of the
//! two a mirror has.
//!
//! ```text
//!   prepare ── begin ── alter, create_table, fill, write ── advance, mark ── end ── committed
//!      └── a lake may have written the batch already
//! ```

use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

use maniac_base::Version;

use super::netting::NetTable;
use super::state::Moved;
use super::upsert::Outcome;
use super::{Connection, Costs, Done, Fork, Order};
use crate::error::{Error, Result};
use crate::schema::{MirrorTable, Step, Tables};
use crate::source::{Commit, Source, TableScan};

/// A batch that is about to be written.
pub struct Batch<'b> {
    pub commits: &'b [Commit],
    /// The net changes by the tables' names in the source, unless the batch changes the schema.
    pub rows: &'b [(String, NetTable)],
    pub tables: &'b Tables,
    /// Whether more than its rows may be to be written of a table, by its name in the mirror: values put aside, or views.
    pub has_more: &'b dyn Fn(&str) -> bool,
    /// About how many rows of a table views are going to look for by its key.
    pub sought: &'b dyn Fn(&MirrorTable) -> usize,
}

/// What a batch is called in the target's own history.
pub fn versions(commits: &[Commit]) -> String {
    match (commits.first(), commits.last()) {
        (Some(first), Some(last)) if first.first < last.version => {
            format!("versions {} to {}", first.first, last.version)
        }
        (_, Some(only)) => format!("version {}", only.version),
        _ => "no version".to_string(),
    }
}

/// What came of preparing a batch.
pub enum Prepared {
    /// It is to be written in a transaction.
    Ready,
    /// It was written, with so many rows.
    Written(u64),
    /// It may have been written.
    Unsure,
}

/// What a batch's transaction did, which was committed.
pub struct Committed<'b> {
    /// Rows were written.
    pub rows: bool,
    /// Tables were made, altered or dropped.
    pub altered: bool,
    pub version: Version,
    pub before: &'b Tables,
    pub tables: &'b Tables,
}

/// Parts of a mirror that somebody else has damaged.
#[derive(Debug, Default)]
pub struct Damage {
    /// Tables, by their names in the source.
    pub tables: HashSet<String>,
    /// The state, or the columns: what a mirror remembers of itself.
    pub memory: bool,
    pub rejects: bool,
}

impl Damage {
    pub fn is_none(&self) -> bool {
        self.tables.is_empty() && !self.memory && !self.rejects
    }
}

/// One mirror's way into its target.
pub trait Writer: Send {
    fn connection(&self) -> &Connection;

    /// What changes and copies of its tables cost.
    fn costs(&self) -> &'static Costs;

    /// Learns about the mirror's tables when it was attached, or when they were written by other ways than batches.
    fn learn(&mut self, tables: &Tables) -> Result<()>;

    /// Forgets what it knows between transactions: one has failed, and may have been committed nevertheless.
    fn forget(&mut self) {}

    /// Makes the mirror's schema where that can't be done in the transaction of the first copy. Returns whether it has.
    fn make_schema(&mut self) -> Result<bool> {
        Ok(false)
    }

    // ---- Around a transaction

    /// Does what a batch needs before its transaction, or writes it in a cheaper way.
    fn prepare(&mut self, batch: &Batch<'_>) -> Result<Prepared>;

    fn begin(&mut self) -> Result<()>;

    /// Commits, or rolls back. When a commit fails, it may have been made nevertheless.
    fn end(&mut self, commit: bool) -> Result<()>;

    /// A batch's transaction was committed.
    fn committed(&mut self, _batch: &Committed<'_>) {}

    /// Another transaction than a batch's was committed, which changed views.
    fn committed_views(&mut self) {}

    /// To be called after a transaction other than a batch's that made or dropped tables, with the version that the mirror shows.
    fn changed_tables(&mut self, _version: Version) {}

    /// Whether the error of a transaction was the target's fault and is mended, so that the transaction is to be tried again.
    fn mend(&mut self, _error: &Error, _version: Version) -> Result<bool> {
        Ok(false)
    }

    /// Whether a table is there as the mirror has made it.
    fn is_intact(&self, table: &MirrorTable) -> bool;

    /// Whether a table can take the steps of a changed schema. If not, it is dropped and copied.
    fn can_alter(&self, table: &str) -> bool;

    /// Whether a table is a view of several, which takes only whole rows.
    fn is_in_parts(&self, table: &str) -> bool;

    /// Whether one transaction can alter a table and then rename it.
    fn renames_altered(&self) -> bool {
        true
    }

    // ---- In a transaction

    /// Fails if the mirror is not this applier's any more, unless `advance` is about to find that out.
    fn check_owner(&mut self) -> Result<()> {
        Ok(())
    }

    /// Makes transactions of a former applier fail that are under way.
    fn fence(&mut self, _tables: &Tables) -> Result<()> {
        Ok(())
    }

    /// To be called before and after statements that make, alter or drop tables, but for those below.
    fn pin_schema(&mut self) {}

    /// Makes a step of a changed schema.
    fn alter(&mut self, step: &Step) -> Result<()>;

    /// Drops a table that is to be made anew. `is_right`: it has the rows that it should.
    fn drop_table(&mut self, table: &str, is_right: bool) -> Result<()>;

    /// Has a table stay as it is for another mirror, that in the schema `reader`, while this one goes on. It stays for as long as
    /// that mirror uses it, and at least until `begun` is dropped.
    fn fork(&mut self, table: &MirrorTable, reader: &str, begun: &Arc<()>) -> Result<Fork>;

    /// Makes a table that stands on a fork, and shows its rows.
    fn lay_over(&mut self, fork: &Fork, table: &MirrorTable) -> Result<()>;

    /// Makes a table of a tiered mirror from what its lake has at this version, if that is of use. Returns how many rows it has.
    /// Its columns become as wide as they are there.
    fn lay_over_lake(&mut self, _table: &mut MirrorTable, _source: &dyn Source, _at: Version) -> Result<Option<u64>> {
        Ok(None)
    }

    /// Makes a table that is about to be filled from the scan.
    fn create_table(&mut self, table: &MirrorTable, scan: &Arc<dyn TableScan>) -> Result<()>;

    /// Runs the statement that fills a new table with the rows that the source has at a version. Returns how many there are.
    fn fill(&mut self, table: &MirrorTable, source: &dyn Source, at: Version, statement: &str) -> Result<u64>;

    /// A new table was filled with so many rows.
    fn filled(&mut self, _table: &MirrorTable, _rows: u64) -> Result<()> {
        Ok(())
    }

    /// Whether a table had better be copied anew than changed further. Counts the changes.
    fn is_bloated(&mut self, table: &MirrorTable, changes: &NetTable) -> Result<bool>;

    /// Chooses where the rows go that are written next: those of a table, and its rejects.
    fn choose_storage(&mut self, _table: &MirrorTable, _changes: &NetTable) -> Result<()> {
        Ok(())
    }

    /// The same for the rows of a view, which may have floating-point numbers.
    fn choose_view_storage(&mut self, _has_fractions: bool) -> Result<()> {
        Ok(())
    }

    /// Writes a table's changes, all of which fit.
    fn write(&mut self, table: &MirrorTable, changes: &NetTable) -> Result<Outcome>;

    /// Notes in the state row, or in another way, which version the mirror shows after a batch. Fails if it is not this applier's
    /// any more.
    fn advance(&mut self, moved: Moved, altered: bool) -> Result<()>;

    /// Says in the target's own history, if it has one, what the transaction does, and which version the mirror then shows, if
    /// that is known.
    fn mark(&self, _what: &str, _version: Option<Version>) -> Result<()> {
        Ok(())
    }

    // ---- Between batches

    /// What others have damaged since the last look, if it is time to look.
    fn damage(&mut self, _tables: &Tables, _version: Version) -> Result<Damage> {
        Ok(Damage::default())
    }

    /// Whether `settle` has something to write.
    fn is_open(&self) -> bool {
        false
    }

    /// Writes the version into the state row, if it stands elsewhere so far.
    fn settle(&mut self, _version: Version) -> Result<()> {
        Ok(())
    }

    /// What the schedule has to do now; `None` where nothing needs maintenance.
    fn due(&self) -> Option<Order> {
        None
    }

    /// Does the steps of the order, for the mirror's tables and those of its views. `keep`: how long the mirror's own snapshots
    /// stay.
    fn maintain(
        &mut self,
        _order: &Order,
        _keep: Duration,
        _tables: (&Tables, &[String]),
        _version: Version,
    ) -> Result<Vec<Done>> {
        Ok(Vec::new())
    }

    /// Whether rows may have to move between native tables and the lake of a tiered mirror, which shows this version.
    fn has_move(&self, _version: Version) -> bool {
        false
    }

    /// Makes one such move, if there is one. To be called after each batch.
    fn make_move(&mut self, _tables: &Tables, _source: &dyn Source, _version: Version) -> Result<()> {
        Ok(())
    }

    /// The names of the hot part and of the delta, if a table is read from the lake too.
    fn native_parts(&self, _table: &str) -> Option<[String; 2]> {
        None
    }

    /// Whether new rows may be written past the lake's extension, or why not.
    fn direct_writes(&self) -> Option<String> {
        None
    }
}
