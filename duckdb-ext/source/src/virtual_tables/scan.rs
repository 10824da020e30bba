//! Scans a virtual table by scanning its [directory](super). The other columns are looked up from
//! each entry.

use std::sync::Arc;

use maniac_model::error::{Error, Result};
use maniac_model::source::{Reader, Row, RowsView, TableScan};
use maniac_sqlite_format::{
    Database, Encoding, FieldSource, FormatError, RowBlock, RowLayout, Schema,
};
use maniac_store::Snapshot;

use super::definition::{ColumnStorage, VirtualTable};
use super::rows::RowReader;

/// Returns the scan of the rows whose entries the scan of the `directory` yields.
pub(crate) fn scan_of(
    directory: Arc<dyn TableScan>,
    table: Arc<VirtualTable>,
    schema: Arc<Schema>,
    snapshot: Snapshot,
) -> Arc<dyn TableScan> {
    Arc::new(VirtualScan {
        directory,
        table,
        schema,
        snapshot,
    })
}

#[derive(Clone)]
struct VirtualScan {
    directory: Arc<dyn TableScan>,
    table: Arc<VirtualTable>,
    schema: Arc<Schema>,
    snapshot: Snapshot,
}

impl TableScan for VirtualScan {
    fn parts(&self) -> usize {
        self.directory.parts()
    }

    fn sample(&self) -> Arc<dyn TableScan> {
        Arc::new(VirtualScan {
            directory: self.directory.sample(),
            ..self.clone()
        })
    }

    fn reader(self: Arc<Self>, columns: &[usize]) -> Box<dyn Reader> {
        let columns: Vec<usize> = columns
            .iter()
            .copied()
            .filter(|column| *column < self.table.locations.len())
            .collect();

        // If the directory has all requested columns, no row needs to be assembled.
        let in_directory = |column: &usize| match self.table.locations[*column] {
            ColumnStorage::Directory(column) => Some(column),
            _ => None,
        };
        if let Some(stored) = columns.iter().map(in_directory).collect::<Option<Vec<_>>>() {
            return self.directory.clone().reader(&stored);
        }

        let entries = self
            .directory
            .clone()
            .reader(&Vec::from_iter(0..self.table.directory.stored.len()));
        Box::new(VirtualReader {
            rows: RowReader::new(&self.schema, &self.table),
            scan: self,
            entries,
            columns,
            mapped: 0,
        })
    }
}

struct VirtualReader {
    scan: Arc<VirtualScan>,
    entries: Box<dyn Reader>,
    rows: RowReader,
    columns: Vec<usize>,
    /// The bytes read since the memory-mapped log was last released.
    mapped: usize,
}

impl Reader for VirtualReader {
    /// Passes each row as a block of constants.
    fn read(
        &mut self,
        limit: usize,
        receive: &mut dyn FnMut(usize, &RowsView<'_>) -> Result<()>,
    ) -> Result<usize> {
        let VirtualScan {
            table, snapshot, ..
        } = &*self.scan;
        let unreadable = |error: FormatError| {
            Error::with_kind(
                error.kind(),
                format!(
                    "{} at version {}: {error}",
                    table.source.name,
                    snapshot.version()
                ),
            )
        };
        // A scan of large vectors reads few entries but many bytes, so it releases the mapped pages
        // itself.
        if self.mapped >= crate::scan::RELEASED_BYTES {
            snapshot.release();
            self.mapped = 0;
        }
        // An empty database has no rows.
        let Some(db) = Database::open(snapshot).map_err(unreadable)? else {
            return Ok(0);
        };

        // The block has one empty record. The layout supplies each row's values as constants.
        let mut block = RowBlock::new(0);
        let mut layout = RowLayout {
            encoding: Encoding::Utf8,
            sources: Vec::new(),
        };
        block.push(0, &[], 0..0).map_err(Error::source)?;
        self.entries.read(limit, &mut |first, entries| {
            for row in 0..entries.len() {
                let entry: Row = (0..table.directory.stored.len())
                    .map(|at| entries.value(row, at).into_owned())
                    .collect();
                layout.sources.clear();
                for column in &self.columns {
                    let value = self.rows.value(&db, &entry, *column).map_err(unreadable)?;
                    self.mapped += value.bytes();
                    layout.sources.push(FieldSource::Constant(value));
                }
                receive(first + row, &block.rows(&layout, &[]))?;
            }
            Ok(())
        })
    }
}
