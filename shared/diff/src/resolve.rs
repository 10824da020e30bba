//! Builds a changeset from row references.

use maniac_base::{PageNo, PageSource};
use maniac_sqlite_format::{Cell, Database, FormatError, Schema, Selection, TreePage};

use crate::DiffError;
use crate::overflow::Chains;
use crate::references::{Position, decode};
use crate::row_diff::RowDiffer;
use crate::tracked_schema::tracked;

/// Returns the changeset of a transaction, given its [`RowReferences`](crate::RowReferences) and
/// the snapshots before and after it. Only the schema and the referenced rows are read.
///
/// # Errors
/// [`DiffError::Old`] or [`DiffError::New`] if a snapshot cannot be read or is corrupt, or if the
/// references do not match it.
pub fn resolve_references(old: &dyn PageSource, new: &dyn PageSource, references: &[u8]) -> Result<Vec<u8>, DiffError> {
    let open = |source| Database::open(source)?.ok_or(FormatError::malformed(PageNo(1), 0, "the database is empty"));
    let (old, new) = (open(old).map_err(DiffError::Old)?, open(new).map_err(DiffError::New)?);
    let tables = decode(references)?;
    let schema = Schema::read_part(&new, &[], tables.iter().map(|table| table.name)).map_err(DiffError::New)?;
    let (chains, mut changeset) = (Chains::default(), Vec::new());
    let (mut before, mut after) = (CellReader { db: &old, page: None }, CellReader { db: &new, page: None });
    for table in tables {
        let missing = || FormatError::Schema { table: table.name.to_owned(), reason: "it does not exist".into() };
        let found = schema.table(table.name).ok_or_else(missing);
        let (_, shape) = found.and_then(|found| tracked(found, &new, Selection::Changeset)).map_err(DiffError::New)?;
        let mut differ = RowDiffer::new(&shape, Some(&old), Some(&new), &chains);
        for [from, to] in table.rows {
            let (from, to) = (before.cell(from).map_err(DiffError::Old)?, after.cell(to).map_err(DiffError::New)?);
            differ.record(from.as_ref(), to.as_ref())?;
        }
        differ.finish(&mut changeset);
    }
    Ok(changeset)
}

/// Reads cells by position, and caches the last page.
struct CellReader<'a, 's> {
    db: &'a Database<'s>,
    page: Option<TreePage<'s>>,
}

impl CellReader<'_, '_> {
    fn cell(&mut self, position: Option<Position>) -> Result<Option<Cell<'_>>, FormatError> {
        let Some((no, offset)) = position else { return Ok(None) };
        let page = match self.page.take().filter(|page| page.no() == no) {
            Some(page) => page,
            None => self.db.tree_page(no, no, 0)?,
        };
        self.page.insert(page).cell_at(offset).map(Some)
    }
}
