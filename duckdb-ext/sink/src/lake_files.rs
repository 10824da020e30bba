//! Finds the files that a lake's catalog lists and its storage lacks, and restores them.
//!
//! If the answer to a commit is lost, DuckLake deletes the transaction's files although the catalog
//! may list them. Tables can be loaded again, but history tables and the [`DEFINITION_TABLES`]
//! cannot. So their new files are copied to the mirror's *spare file* before the commit
//! (docs/design/lakes.md#catalog-failures).
//!
//! The catalog lists the files in cold storage under absolute paths.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use maniac_duckdb_host::{Row, Session};
use maniac_model::error::{Error, Result};
use maniac_model::schema::{
    BACKUP_TABLE, COLUMNS_TABLE, CONFIG_TABLE, EVOLUTIONS_TABLE, FORKS_TABLE, OVERLAYS_TABLE,
    RENAMES_TABLE, STATE_TABLE, VIEWS_TABLE,
};
use maniac_model::source::now_ms;
use maniac_model::sql::{Sql, literal, literals, sql};

use crate::Target;
use crate::ducklake::metadata::MetadataWriter;

/// The metadata tables whose rows the source cannot supply.
pub const DEFINITION_TABLES: [&str; 7] = [
    CONFIG_TABLE,
    VIEWS_TABLE,
    EVOLUTIONS_TABLE,
    RENAMES_TABLE,
    BACKUP_TABLE,
    FORKS_TABLE,
    OVERLAYS_TABLE,
];
/// DuckLake's search for orphaned files ignores this suffix.
const SPARE_FILE: &str = "_maniac_spare.parq";

/// The ids of unreadable data files, by the name of their table.
pub type MissingFiles = BTreeMap<String, Vec<i64>>;

/// The files of a mirror's schema.
///
/// # Errors
/// Methods fail if the catalog or the storage cannot be accessed.
pub struct LakeFiles {
    pub(crate) target: Target,
    pub(crate) catalog: Sql,
    data_path: String,
    /// The schema's directory, once it is known.
    directory: Option<String>,
    /// The history tables, whose new files are always saved.
    pub histories: BTreeSet<String>,
    /// The metadata tables that the current transaction may write.
    pub(crate) written: Vec<&'static str>,
}

/// A data or delete file that the catalog lists.
struct ListedFile {
    table: String,
    path: String,
    /// The id of the data file, or of the one to which a delete file belongs.
    data_file_id: i64,
}

impl LakeFiles {
    pub(crate) fn new(session: &Session, target: &Target) -> Result<LakeFiles> {
        let data_path = session.value(&sql!(
            "SELECT data_path FROM ducklake_settings({})",
            literal(&target.catalog)
        ))?;
        Ok(LakeFiles {
            target: target.clone(),
            catalog: target.metadata(),
            data_path: data_path.unwrap_or_default(),
            directory: None,
            histories: BTreeSet::new(),
            written: Vec::new(),
        })
    }

    /// Starts a transaction, which may write any metadata table until `writes_only` is called.
    pub(crate) fn begin(&mut self) {
        self.written = [&DEFINITION_TABLES[..], &[STATE_TABLE, COLUMNS_TABLE]].concat();
    }

    /// Declares that the transaction writes no metadata table but `table`, which saves listings.
    pub(crate) fn writes_only(&mut self, table: &str) {
        self.written.retain(|name| *name == table);
    }

    /// Returns a relation with the schema's `schema_id` and `directory`.
    fn schema(&self) -> Sql {
        sql!(
            "(SELECT schema_id, {} AS directory FROM {} WHERE lower(schema_name) = lower({}))",
            path_in(&literal(&self.data_path)),
            crate::top_level_schemas(&self.catalog),
            literal(&self.target.schema)
        )
    }

    /// Returns a relation with each table's `table_id`, `table_name` and `directory`.
    fn tables(&self) -> Sql {
        sql!(
            "(SELECT table_id, table_name, {} AS directory FROM {}.ducklake_table JOIN {} AS s USING (schema_id) \
             WHERE end_snapshot IS NULL)",
            path_in(&Sql::new("s.directory")),
            self.catalog,
            self.schema()
        )
    }

    /// Returns the ids of the schema's tables by name.
    ///
    /// # Errors
    /// Fails if the catalog cannot be read.
    pub fn table_ids(&self, session: &Session) -> Result<BTreeMap<String, i64>> {
        let rows = session.query(&sql!(
            "SELECT table_name, table_id::VARCHAR FROM {}",
            self.tables()
        ))?;
        let mut ids = BTreeMap::new();
        for mut row in rows.into_iter().map(Row::from) {
            ids.insert(row.get()?, row.get()?);
        }
        Ok(ids)
    }

    /// Returns the schema's directory, or `None` if the catalog does not list the schema yet.
    fn directory(&mut self, session: &Session) -> Result<Option<String>> {
        if self.directory.is_none() {
            self.directory = session.value(&sql!("SELECT directory FROM {}", self.schema()))?;
        }
        Ok(self.directory.clone())
    }

    /// Replaces the spare file, if files that need a copy were written since `since_ms`.
    pub(crate) fn save_new(&mut self, session: &Session, since_ms: i64) -> Result<()> {
        let Some(schema) = self.directory(session)? else {
            return Ok(());
        };

        // The catalog does not list the tables that this transaction creates, so the default
        // directory of each table is searched as well as the listed one.
        let names = &self.histories;
        let mut directories: BTreeSet<String> = names
            .iter()
            .map(|name| format!("{schema}{name}/"))
            .collect();
        if !names.is_empty() {
            let listed_directories = sql!(
                "SELECT directory FROM {} WHERE table_name IN ({})",
                self.tables(),
                literals(names)
            );
            directories.extend(texts(session, &listed_directories)?);
        }
        directories.extend(self.written.iter().map(|table| format!("{schema}{table}/")));

        // A file's name begins with its time, so list only the prefix that the interval shares.
        let first = name_at(since_ms);
        let last = name_at(now_ms());
        let common_length = first
            .bytes()
            .zip(last.bytes())
            .take_while(|(one, other)| one == other)
            .count();
        let prefixes = directories
            .iter()
            .map(|directory| format!("{directory}{}", &first[..common_length]));
        let mut new = list(session, prefixes)?;
        // The shared prefix also matches files from before the transaction.
        new.retain(|path| base_name(path) >= first.as_str());

        if !new.is_empty() {
            session.run(&sql!(
                "COPY (SELECT parse_filename(filename) AS name, content FROM read_blob([{}])) TO {} \
                 (FORMAT parquet, COMPRESSION uncompressed)",
                literals(new),
                literal(&format!("{schema}{SPARE_FILE}"))
            ))?;
        }
        Ok(())
    }

    /// Checks the current files, and restores missing ones from the spare file. Returns those that
    /// are still missing. Cold storage is optional, because a mirror runs while it is unavailable.
    ///
    /// # Errors
    /// Fails if the catalog cannot be read, or if a directory cannot be listed or written.
    pub fn restore(&mut self, session: &Session, includes_cold: bool) -> Result<MissingFiles> {
        self.restore_where(
            session,
            &sql!("{includes_cold} OR path_is_relative::BOOLEAN"),
        )
    }

    /// Returns true if the catalog has a table with this name, and all of its files exist.
    pub(crate) fn is_complete(&mut self, session: &Session, table: &str) -> Result<bool> {
        if !self.table_ids(session)?.contains_key(table) {
            return Ok(false);
        }
        let missing = self.restore_where(session, &sql!("table_name = {}", literal(table)))?;
        Ok(missing.is_empty())
    }

    /// Restores the current files that meet a condition, and returns those that are still missing.
    fn restore_where(&mut self, session: &Session, condition: &Sql) -> Result<MissingFiles> {
        // Look the directory up again, because the schema may have been replaced.
        self.directory = None;
        let live = |kind: &'static str| {
            sql!(
                "SELECT table_id, data_file_id, path, path_is_relative FROM {}.ducklake_{kind}_file \
                 WHERE end_snapshot IS NULL",
                self.catalog
            )
        };
        // List the current data files, and the current delete files that belong to them.
        let rows = session.query(&sql!(
            "WITH data AS ({}) SELECT table_name, {}, data_file_id::VARCHAR \
             FROM (FROM data UNION ALL {} AND data_file_id IN (SELECT data_file_id FROM data)) \
             JOIN {} USING (table_id) WHERE {condition}",
            live("data"),
            path_in(&Sql::new("directory")),
            live("delete"),
            self.tables()
        ))?;
        let mut files = Vec::new();
        for mut row in rows.into_iter().map(Row::from) {
            files.push(ListedFile {
                table: row.get()?,
                path: row.optional()?.unwrap_or_default(),
                data_file_id: row.optional()?.unwrap_or(0),
            });
        }

        // One listing of each directory replaces a request for each file.
        let directories: BTreeSet<&str> = files
            .iter()
            .map(|file| &file.path[..file.path.len() - base_name(&file.path).len()])
            .collect();
        let stored_paths = list(session, directories.into_iter().map(String::from))?;
        let stored_names: BTreeSet<&str> =
            stored_paths.iter().map(|path| base_name(path)).collect();

        let mut missing = MissingFiles::new();
        for file in files {
            if stored_names.contains(base_name(&file.path)) {
                continue;
            }
            if !self.restore_file(session, &file.path)? {
                tracing::warn!(table = file.table.as_str(), "a file of the lake is missing");
                missing
                    .entry(file.table)
                    .or_default()
                    .push(file.data_file_id);
            }
        }
        Ok(missing)
    }

    /// Writes a file back from the spare file. Returns false if that has no copy of it.
    fn restore_file(&mut self, session: &Session, path: &str) -> Result<bool> {
        let spare = format!(
            "{}{SPARE_FILE}",
            self.directory(session)?.unwrap_or_default()
        );
        if list(session, [spare.clone()].into_iter())?.is_empty() {
            return Ok(false);
        }
        let copy = sql!(
            "FROM read_parquet({}) WHERE name = {}",
            literal(&spare),
            literal(base_name(path))
        );
        match session.value(&sql!("SELECT name {copy}")) {
            Ok(Some(_)) => {}
            Err(error) if error.is_transient() => return Err(error),
            // An unreadable spare file counts as empty: a process that died while it wrote the file
            // has not committed.
            Ok(None) | Err(_) => return Ok(false),
        }

        let is_local = !path.contains("://");
        // Object storage has no directories to create, and only DuckDB expands `~`.
        if is_local
            && !path.starts_with('~')
            && let Some(directory) = Path::new(path).parent()
        {
            std::fs::create_dir_all(directory)
                .map_err(|error| Error::input(format!("{path}: {error}")))?;
        }
        tracing::warn!("restoring a file that DuckLake deleted after a commit");
        session.run(&sql!(
            "COPY (SELECT content {copy}) TO {} (FORMAT blob, USE_TMP_FILE {is_local})",
            literal(path)
        ))?;
        Ok(true)
    }

    /// Fails if the lake's local directory is absent. Its files are then probably elsewhere.
    ///
    /// # Errors
    /// Returns a not-found error with advice.
    pub fn check_data_path(&self) -> Result<()> {
        if self.local_data_path().is_none_or(Path::exists) {
            return Ok(());
        }
        Err(Error::not_found(format!(
            "{}, the data path of {}, does not exist: mount it. If it has moved, attach the lake with \
             DATA_PATH '<new path>', OVERRIDE_DATA_PATH. Only if it is lost, attach the mirror with resync := true",
            self.data_path, self.target.catalog
        )))
    }

    /// Fails if the data path is relative, and has none of the lake's files in this working
    /// directory. Anything that a mirror wrote here, even in a resync, would split the lake.
    ///
    /// # Errors
    /// Returns a not-found error with advice, or the error of reading the catalog.
    pub fn check_working_directory(&self, session: &Session) -> Result<()> {
        if !self.local_data_path().is_some_and(Path::is_relative) {
            return Ok(());
        }
        let catalog = &self.catalog;
        let tables = sql!(
            "SELECT table_id, {} AS directory FROM {catalog}.ducklake_table JOIN \
             (SELECT schema_id, {} AS parent FROM {catalog}.ducklake_schema) USING (schema_id)",
            path_in(&Sql::new("parent")),
            path_in(&literal(&self.data_path))
        );
        let files = texts(
            session,
            &sql!(
                "SELECT directory || path FROM {catalog}.ducklake_data_file JOIN ({tables}) USING (table_id) \
             WHERE end_snapshot IS NULL AND path_is_relative::BOOLEAN"
            ),
        )?;
        if files.is_empty() || files.iter().any(|file| Path::new(file).exists()) {
            return Ok(());
        }
        let here = std::env::current_dir().unwrap_or_default();
        Err(Error::not_found(format!(
            "{}, the data path of {}, is relative to the working directory, and {} has none of the lake's files: \
             start DuckDB in the directory that has them, or attach the lake with DATA_PATH '<absolute path>', \
             OVERRIDE_DATA_PATH",
            self.data_path,
            self.target.catalog,
            here.display()
        )))
    }

    /// Returns the data path, unless it is a URL or begins with the home directory.
    fn local_data_path(&self) -> Option<&Path> {
        if self.data_path.contains(':') || self.data_path.starts_with('~') {
            return None;
        }
        Some(Path::new(&self.data_path))
    }

    /// Removes data files from the newest snapshot, so that the rest of their table can be read.
    /// Its statistics are wrong until the caller replaces the table.
    ///
    /// # Errors
    /// Fails if the catalog has an unknown format, or cannot be written.
    pub fn abandon(&self, session: &Session, files: &[i64]) -> Result<()> {
        MetadataWriter::open(session, &self.catalog)?.abandon_files(files)
    }
}

/// Returns the expression that resolves a catalog row's path.
fn path_in(parent: &Sql) -> Sql {
    sql!("if(path_is_relative::BOOLEAN, {parent} || path, ifnull(path, {parent}))")
}

/// Returns the start of the name of a file written at a time. It has a UUIDv7 (RFC 9562, 5.7).
fn name_at(time_ms: i64) -> String {
    format!("ducklake-{:08x}-{:04x}", time_ms >> 16, time_ms & 0xffff)
}

fn base_name(path: &str) -> &str {
    path.rsplit('/').next().unwrap_or(path)
}

/// Lists the files whose paths begin with one of the prefixes, without those in subdirectories.
fn list(session: &Session, prefixes: impl Iterator<Item = String>) -> Result<Vec<String>> {
    // A character that is special in a glob is replaced with `?`, which matches it too.
    let patterns: Vec<String> = prefixes
        .map(|prefix| prefix.replace(['[', '*', '\\'], "?") + "*")
        .collect();
    if patterns.is_empty() {
        Ok(Vec::new())
    } else {
        texts(session, &sql!("FROM glob([{}])", literals(patterns)))
    }
}

/// Returns all values of a query's result, without NULLs.
fn texts(session: &Session, query: &Sql) -> Result<Vec<String>> {
    Ok(session
        .query(query)?
        .into_iter()
        .flatten()
        .flatten()
        .collect())
}
