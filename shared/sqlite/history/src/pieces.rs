//! Delivers a changeset of any size in pieces, each of which is a changeset itself.
//!
//! A large changeset is not built in memory. Only the positions of its rows are listed, and the
//! rows are read from the two snapshots when their piece is due.

use std::sync::Arc;

use maniac_base::Version;
use maniac_changeset::{ChangesetError, Item, Reader, Target};
use maniac_diff::RowList;
use maniac_sql::Name;
use maniac_sqlite_format::Schema;
use maniac_store::Snapshot;

use crate::compare::ScannedSnapshot;
use crate::{HistoryError, TableRow, TableRows};

/// The remaining pieces of a changeset that is encoded part by part, so that it need not fit in
/// memory. Each piece is a changeset itself. The iteration ends after an error.
pub enum Pieces {
    /// A changeset that is already in memory.
    Whole(Vec<u8>),
    /// Rows that are read on demand from the old and the new snapshot.
    Listed(RowList, Box<[Snapshot; 2]>),
}

impl Pieces {
    pub(crate) fn is_empty(&self) -> bool {
        match self {
            Pieces::Whole(changeset) => changeset.is_empty(),
            Pieces::Listed(rows, _) => rows.counts().next().is_none(),
        }
    }

    /// Returns the names of the changed tables.
    ///
    /// # Errors
    /// Fails if a changeset that is in memory is malformed.
    pub fn tables(&self) -> Result<Vec<&str>, ChangesetError> {
        match self {
            Pieces::Whole(changeset) => {
                let mut tables = Vec::new();
                for item in Reader::new(changeset) {
                    if let Item::Table(header) = item? {
                        tables.push(Target::of(&header).table);
                    }
                }
                Ok(tables)
            }
            Pieces::Listed(rows, _) => Ok(rows.counts().map(|(table, _)| table).collect()),
        }
    }

    /// Avoids reading the rows of other tables. Those that are already in memory remain.
    pub fn narrow(&mut self, is_wanted: impl FnMut(&str) -> bool) {
        if let Pieces::Listed(rows, _) = self {
            rows.retain(is_wanted);
        }
    }

    /// Decodes the rows of all tables or `only` of one. `schema` belongs to `version`.
    pub fn rows(mut self, version: Version, schema: Arc<Schema>, only: Option<Name>) -> PieceRows {
        self.narrow(|name| only.as_ref().is_none_or(|only| only == name));
        PieceRows {
            pieces: self,
            rows: TableRows::new(Vec::new(), schema, only),
            version,
        }
    }
}

impl Iterator for Pieces {
    type Item = Result<Vec<u8>, HistoryError>;

    fn next(&mut self) -> Option<Self::Item> {
        let (rows, [old, new]) = match self {
            Pieces::Whole(changeset) if changeset.is_empty() => return None,
            Pieces::Whole(changeset) => return Some(Ok(std::mem::take(changeset))),
            Pieces::Listed(rows, snapshots) => (rows, &**snapshots),
        };
        let piece = rows
            .next_piece(&ScannedSnapshot::new(old), &ScannedSnapshot::new(new))
            .transpose()?;
        match &piece {
            Ok(piece) if piece.len() < RowList::PIECE_BYTES => {}
            // A full piece means a large changeset, so release the pages that it has mapped.
            Ok(_) => {
                old.release();
                new.release();
            }
            // Drop the remaining rows, so that the iteration ends.
            Err(_) => *rows = RowList::default(),
        }
        Some(piece.map_err(|source| HistoryError::Diff {
            version: new.version(),
            source,
        }))
    }
}

/// The iterator that [`Pieces::rows`] returns.
pub struct PieceRows {
    pieces: Pieces,
    rows: TableRows,
    version: Version,
}

impl Iterator for PieceRows {
    type Item = Result<TableRow, HistoryError>;

    fn next(&mut self) -> Option<Self::Item> {
        loop {
            if let Some(row) = self.rows.next() {
                return Some(row.map_err(|source| HistoryError::Changeset {
                    version: self.version,
                    source,
                }));
            }
            match self.pieces.next()? {
                Ok(piece) => self.rows.restart(piece),
                Err(error) => return Some(Err(error)),
            }
        }
    }
}
