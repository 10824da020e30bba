//! Keeps the mappings and the lineage of a served mirror in memory, which would otherwise take
//! every table and column for seen at each start.

use std::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use maniac_base::Version;
use maniac_disk::os::Os;
use maniac_disk::replace_whole;
use maniac_model::error::{Error, Result};
use maniac_model::schema::{Lineage, Mappings};
use serde::{Deserialize, Serialize};

use super::MirrorState;

/// The variable in which `maniac serve` names the file to its DuckDB, which runs one mirror.
const VARIABLE: &str = "MANIAC_SERVED_RECORD";

/// The file that has a mirror's [`Record`]. It contains names and expressions, but no row.
#[derive(Clone)]
pub(crate) struct RecordFile(Arc<Path>);

/// The field names are part of the stored format.
#[derive(Serialize, Deserialize)]
pub(crate) struct Record {
    /// The version whose tables the lineage describes.
    pub version: u64,
    pub mappings: Mappings,
    pub lineage: Lineage,
}

impl RecordFile {
    /// Returns the file, if a service has started this process for a mirror in memory.
    pub(crate) fn of_process() -> Option<RecordFile> {
        let path = PathBuf::from(std::env::var_os(VARIABLE)?);
        Some(RecordFile(path.into()))
    }

    /// Returns `None` if the mirror has concealed nothing in its last run.
    pub(crate) fn read(&self) -> Result<Option<Record>> {
        let json = match fs::read(&self.0) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
            read => read.map_err(|error| self.failure(error))?,
        };
        let record = serde_json::from_slice(&json).map_err(|error| self.failure(error))?;
        Ok(Some(record))
    }

    /// Replaces the record with that of `state`, or removes it if the mirror needs none.
    pub(crate) fn write(&self, state: &MirrorState) -> Result<()> {
        let lineage = state.mapper.lineage();
        if !lineage.is_started() {
            if !self.0.exists() {
                return Ok(());
            }
            return fs::remove_file(&self.0).map_err(|error| self.failure(error));
        }

        let Version(version) = state.version;
        let record = Record {
            version,
            mappings: state.mapper.mappings().clone(),
            lineage: lineage.clone(),
        };
        let json = serde_json::to_vec(&record).map_err(Error::source)?;
        let written = replace_whole(&Os, &self.0, |file| {
            file.write_all_at(&json, 0)?;
            file.sync_all()
        });
        written.map_err(|error| self.failure(error))
    }

    fn failure(&self, error: impl std::fmt::Display) -> Error {
        Error::input(format!(
            "{}, in which the service records the tables and columns that this mirror may show: {error}",
            self.0.display()
        ))
    }
}
