//! Compares all pages of the database file with the branch.

use maniac_base::PageNo;

use crate::database_file::DatabaseFile;
use crate::error::Result;
use crate::recorder::Recorder;

/// The size of one read.
pub const CHUNK_BYTES: usize = 1 << 20;

/// Receives the completed and the total bytes of a comparison. An error cancels it.
pub type Progress<'a> = &'a dyn Fn(u64, u64) -> Result<()>;

/// Writes the pages that differ. The caller must ensure that they are consistent, or repair them.
pub fn compare(database: &DatabaseFile, page_size: usize, writer: &mut Recorder, progress: Progress<'_>) -> Result<()> {
    let (total, mut chunk) = (database.file.stat()?.length, vec![0; CHUNK_BYTES]);
    writer.begin_comparison(total)?;
    for offset in (0..total).step_by(CHUNK_BYTES) {
        progress(offset, total)?;
        let length = database.file.read(&mut chunk, offset)?;
        for (page, no) in chunk[..length].chunks_exact(page_size).zip((offset / page_size as u64) as u32 + 1..) {
            writer.write_if_changed(PageNo(no), page)?;
        }
    }
    progress(total, total)
}
