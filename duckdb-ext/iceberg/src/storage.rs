//! Names and writes the publisher's own files. All writes go through DuckDB, so they use its file
//! systems and secrets.
//!
//! ```text
//!   DATA_PATH/shop/orders/ducklake-*.parquet      the lake's files
//!   DATA_PATH/shop.iceberg/orders/metadata/       *.metadata.json, *.avro, version-hint.text
//!   DATA_PATH/shop.iceberg/orders/data/           delete files and converted copies, as *.parq
//! ```
//!
//! No name ends in `.parquet`, because `ducklake_delete_orphaned_files` would delete such a file.

use std::cell::RefCell;
use std::fmt::Write;
use std::path::Path;

use maniac_base::Kind;
use maniac_duckdb_host::Session;
use maniac_model::error::{Error, Result};
use maniac_model::sql::{Sql, literal, literals, sql};
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::lake::Lake;
use crate::schema::{Field, field_ids};

/// The longest part of a name that appears in a directory's name.
const MAX_NAME_BYTES: usize = 100;
const NUMBERED_METADATA: &str = "metadata/v*.metadata.json";

/// A file that published metadata refers to.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub(crate) enum FileLocation {
    /// One of the lake's data files, by its absolute path or URL.
    Lake(String),
    /// A file that the publisher wrote, relative to the lake's data path.
    Own(String),
}

impl FileLocation {
    /// Returns the path under which the file is pinned, and whether it is an own file.
    pub(crate) fn file_pin(&self) -> (&str, bool) {
        match self {
            FileLocation::Lake(path) => (path.rsplit('/').next().unwrap_or_default(), false),
            FileLocation::Own(path) => (path, true),
        }
    }
}

/// A Parquet file with its size.
pub(crate) struct StoredFile {
    pub location: FileLocation,
    pub rows: i64,
    pub bytes: i64,
}

/// The files of one table during one publication.
pub(crate) struct Storage<'s> {
    pub session: &'s Session,
    lake: &'s Lake,
    /// The table's directory, relative to the lake's data path.
    directory: String,
    /// The files that were begun, which are garbage unless the publication commits.
    written: RefCell<Vec<String>>,
}

impl<'s> Storage<'s> {
    pub(crate) fn new(session: &'s Session, lake: &'s Lake, table: &str) -> Storage<'s> {
        let directory = format!("{}/{}", schema_directory(lake), directory_name(table));
        Storage {
            session,
            lake,
            directory,
            written: RefCell::default(),
        }
    }

    /// Returns the path by which DuckDB opens a file.
    pub(crate) fn path(&self, file: &FileLocation) -> String {
        match file {
            FileLocation::Lake(path) => path.clone(),
            FileLocation::Own(path) => format!("{}{path}", self.lake.data_path),
        }
    }

    /// Returns the URI by which metadata refers to a file. Manifests and delete files must use the
    /// same text, or readers ignore the deletions.
    pub(crate) fn uri(&self, file: &FileLocation) -> String {
        let path = self.path(file);
        if path.starts_with('/') {
            format!("file://{path}")
        } else {
            path
        }
    }

    /// Returns the URI of the table's directory.
    pub(crate) fn location(&self) -> String {
        self.uri(&FileLocation::Own(self.directory.clone()))
    }

    /// Returns the file that names the current metadata, for readers without a catalog.
    pub(crate) fn version_hint(&self) -> FileLocation {
        FileLocation::Own(format!("{}/metadata/version-hint.text", self.directory))
    }

    /// Returns the metadata file that a version hint of `number` names.
    pub(crate) fn numbered_metadata(&self, number: i64) -> FileLocation {
        FileLocation::Own(format!(
            "{}/metadata/v{number}.metadata.json",
            self.directory
        ))
    }

    /// Returns the highest number of such a file in the table's directory.
    pub(crate) fn last_metadata_number(&self) -> Result<Option<i64>> {
        let pattern = literal(&format!(
            "{}{}/{NUMBERED_METADATA}",
            self.lake.data_path, self.directory
        ));
        let number = |path: String| {
            let (_, digits) = path.strip_suffix(".metadata.json")?.rsplit_once("/v")?;
            digits.parse().ok()
        };
        let rows = self.session.query(&sql!("FROM glob({pattern})"))?;
        let paths = rows.into_iter().flatten().flatten();
        Ok(paths.filter_map(number).max())
    }

    /// Returns an unused name that begins with `prefix`, which includes a subdirectory. The name
    /// includes the schema's tag, by which `list_own_files` recognizes the file.
    fn new_file(&self, prefix: &str, suffix: &str) -> FileLocation {
        let path = format!(
            "{}/{prefix}-{}{}.{suffix}",
            self.directory,
            self.lake.tag,
            Uuid::new_v4().simple()
        );
        self.written.borrow_mut().push(path.clone());
        FileLocation::Own(path)
    }

    /// Writes a new metadata file.
    pub(crate) fn write_metadata(
        &self,
        prefix: &str,
        suffix: &str,
        bytes: &[u8],
    ) -> Result<FileLocation> {
        let file = self.new_file(&format!("metadata/{prefix}"), suffix);
        self.write(&file, bytes)?;
        Ok(file)
    }

    /// Creates or replaces a file. No reader sees a part of it.
    pub(crate) fn write(&self, file: &FileLocation, bytes: &[u8]) -> Result<()> {
        let mut hex = String::new();
        for byte in bytes {
            write!(hex, "{byte:02x}").expect("writing to a string cannot fail");
        }
        let statement = sql!(
            "COPY (SELECT unhex({})) TO {} (FORMAT blob, USE_TMP_FILE true)",
            literal(&hex),
            self.prepare(file)?
        );
        self.session.run(&statement)?;
        Ok(())
    }

    /// Writes the rows of a query to a new Parquet file.
    pub(crate) fn write_rows(
        &self,
        prefix: &str,
        rows: &Sql,
        fields: &[Field],
    ) -> Result<StoredFile> {
        let file = self.new_file(&format!("data/{prefix}"), "parq");
        let path = self.prepare(&file)?;
        let ids = field_ids(fields);
        let options = sql!("FORMAT parquet, PARQUET_VERSION V1, COMPRESSION zstd, FIELD_IDS {ids}");
        let count = self
            .session
            .run(&sql!("COPY ({rows}) TO {path} ({options})"))?;

        let Some(mut size) = self
            .session
            .rows(&sql!("SELECT size FROM read_blob({path})"))?
            .pop()
        else {
            return Err(Error::with_kind(
                Kind::Unavailable,
                format!("{path} was not written"),
            ));
        };
        Ok(StoredFile {
            location: file,
            rows: count as i64,
            bytes: size.get()?,
        })
    }

    /// Creates a local file's directory, and returns its path as a literal.
    fn prepare(&self, file: &FileLocation) -> Result<Sql> {
        let path = self.path(file);
        // A local path is absolute here, and a URL is not. Object storage needs no directories.
        if let Some(directory) = Path::new(&path).parent()
            && directory.is_absolute()
        {
            std::fs::create_dir_all(directory).map_err(|error| {
                Error::with_kind(
                    Kind::Unavailable,
                    format!("cannot create {}: {error}", directory.display()),
                )
            })?;
        }
        Ok(literal(&path))
    }

    /// Returns the paths of the new files, relative to the lake's data path.
    pub(crate) fn into_written(self) -> Vec<String> {
        self.written.into_inner()
    }
}

/// Lists the files that publishers of this schema have written, except the version hints. The paths
/// are relative to the lake's data path.
pub(crate) fn list_own_files(session: &Session, lake: &Lake) -> Result<Vec<String>> {
    let directory = schema_directory(lake);
    let tables = format!("{}{directory}/*", lake.data_path);
    let patterns = literals([
        format!("{tables}/*/*-{}*", lake.tag),
        format!("{tables}/{NUMBERED_METADATA}"),
    ]);
    let relative = |path: String| {
        let (_, in_directory) = path.rsplit_once(&format!("/{directory}/"))?;
        Some(format!("{directory}/{in_directory}"))
    };
    let rows = session.query(&sql!("FROM glob([{patterns}])"))?;
    let paths = rows.into_iter().flatten().flatten();
    Ok(paths.filter_map(relative).collect())
}

/// The dot keeps this name apart from the directories that DuckLake creates.
fn schema_directory(lake: &Lake) -> String {
    format!("{}.iceberg", directory_name(&lake.schema))
}

/// Returns a name that needs no escapes in a URI. A name that had to change gets a hash.
fn directory_name(name: &str) -> String {
    let is_plain =
        |character: &char| character.is_ascii_alphanumeric() || matches!(character, '_' | '-');
    let plain: String = name.chars().filter(is_plain).take(MAX_NAME_BYTES).collect();
    if plain == name && !name.is_empty() {
        return plain;
    }
    // FNV-1a, because the name must be the same in every build.
    const FNV_OFFSET_BASIS: u64 = 0xcbf2_9ce4_8422_2325;
    const FNV_PRIME: u64 = 0x0100_0000_01b3;
    let hash = name.bytes().fold(FNV_OFFSET_BASIS, |hash, byte| {
        (hash ^ u64::from(byte)).wrapping_mul(FNV_PRIME)
    });
    format!("{plain}.{hash:016x}")
}
