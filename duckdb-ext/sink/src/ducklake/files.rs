//! Lists a mirror's data files from the lake's catalog (DuckLake specification, "Tables").
//!
//! Maintenance uses the list to plan compactions and moves.

use std::collections::HashMap;

use crate::Target;
use crate::tiered::DataFile;
use maniac_duckdb_host::{Row, Session};
use maniac_model::error::Result;
use maniac_model::schema::{MirrorTable, Pairs};
use maniac_model::sql::{Joined, Name, Sql, literal, sql};

/// The data files of a mirror's tables.
pub struct CatalogFiles {
    /// The current files of all tables in the mirror's schema, by their names there.
    pub files: HashMap<Name, Vec<DataFile>>,
    /// The bytes in data and delete files with ids of at least `from_id`, by mirror table name.
    pub written: HashMap<Name, u64>,
    /// The `from_id` for the next call: one more than the largest file id.
    pub next_id: i64,
}

impl CatalogFiles {
    /// Reads the catalog. The caller must be the only writer of the tables. `age_column` names each
    /// table's time column.
    ///
    /// # Errors
    /// Fails if a query fails.
    pub fn read(
        session: &Session,
        target: &Target,
        tables: &[&MirrorTable],
        age_column: &Pairs,
        from_id: i64,
    ) -> Result<CatalogFiles> {
        let files = current_files(session, target, tables, age_column)?;
        let catalog = target.metadata();
        let ours = own_tables(target);

        // Sum up the bytes written since `from_id`, including those of files that are now obsolete.
        let rows = session.query(&sql!(
            "SELECT table_name, sum(bytes) FILTER (id >= {from_id})::VARCHAR, (max(id) + 1)::VARCHAR FROM {ours} JOIN \
             (SELECT table_id, data_file_id AS id, file_size_bytes AS bytes FROM {catalog}.ducklake_data_file UNION ALL \
             SELECT table_id, delete_file_id, file_size_bytes FROM {catalog}.ducklake_delete_file) USING (table_id) GROUP BY 1"
))?;
        let mut written = HashMap::new();
        let mut next_id = 0;
        for mut row in rows.into_iter().map(Row::from) {
            let table: Name = row.optional()?.unwrap_or_default();
            // The sum is NULL if the table has no file from `from_id` on.
            if let Some(bytes) = row.optional()? {
                written.insert(table, bytes);
            }
            next_id = next_id.max(row.optional()?.unwrap_or(0));
        }
        Ok(CatalogFiles {
            files,
            written,
            next_id,
        })
    }
}

/// Returns a relation with the `table_id` and `table_name` of the mirror's current tables.
pub(crate) fn own_tables(target: &Target) -> Sql {
    sql!(
        "(SELECT table_id, table_name FROM {}.ducklake_table WHERE end_snapshot IS NULL AND schema_id = {})",
        target.metadata(),
        target.schema_id()
    )
}

/// Returns [`CatalogFiles::files`]. Only the files of `tables` have bounds.
pub(crate) fn current_files(
    session: &Session,
    target: &Target,
    tables: &[&MirrorTable],
    age_column: &Pairs,
) -> Result<HashMap<Name, Vec<DataFile>>> {
    let catalog = target.metadata();
    let ours = own_tables(target);

    // Read the current files, with the statistics of each table's key column and time column.
    // The final row of NULLs keeps the VALUES list valid if there are no tables.
    let text = |name: Option<&str>| name.map_or(Sql::new("NULL::VARCHAR"), literal);
    let columns = tables.iter().map(|table| {
        sql!(
            "({}, {}, {})",
            literal(&table.name),
            text(key_of(table)),
            text(age_column.get(&table.name))
        )
    });
    let columns = columns.chain([Sql::new("(NULL::VARCHAR, NULL::VARCHAR, NULL::VARCHAR)")]);
    // Joins the statistics of one column of each file: `k` is the key, and `a` the time column.
    let stats = |name: &'static str| {
        sql!(
            "LEFT JOIN stats AS {name} ON {name}.data_file_id = f.data_file_id AND {name}.name = lower({name}_column)"
        )
    };
    let rows = session.query(&sql!(
            "WITH stats AS (SELECT data_file_id, lower(column_name) AS name, min_value, max_value, null_count \
               FROM {catalog}.ducklake_file_column_stats JOIN {catalog}.ducklake_column USING (table_id, column_id) \
               SEMI JOIN {ours} USING (table_id) WHERE end_snapshot IS NULL AND parent_column IS NULL) \
             SELECT table_name, f.path, f.data_file_id::VARCHAR, f.record_count::VARCHAR, d.delete_count::VARCHAR, \
               f.file_size_bytes::VARCHAR, k.min_value, k.max_value, epoch_ms(TRY_CAST(a.min_value AS TIMESTAMP))::VARCHAR, \
               epoch_ms(TRY_CAST(a.max_value AS TIMESTAMP))::VARCHAR, a.null_count::VARCHAR, \
               (SELECT list(partition_value ORDER BY partition_key_index)::VARCHAR \
                FROM {catalog}.ducklake_file_partition_value AS p WHERE p.data_file_id = f.data_file_id) \
             FROM {ours} LEFT JOIN (VALUES {}) AS wanted(table_name, k_column, a_column) USING (table_name) \
               JOIN {catalog}.ducklake_data_file AS f USING (table_id) \
               LEFT JOIN (FROM {catalog}.ducklake_delete_file WHERE end_snapshot IS NULL) AS d ON d.data_file_id = f.data_file_id \
               {} {} WHERE f.end_snapshot IS NULL",
            columns.joined(", "),
            stats("k"),
            stats("a"),
        ))?;
    let mut files: HashMap<Name, Vec<DataFile>> = HashMap::new();
    for mut row in rows.into_iter().map(Row::from) {
        let table: Name = row.optional()?.unwrap_or_default();
        let has_time_column = age_column.get(&table).is_some();
        let file = read_data_file(&mut row, has_time_column)?;
        files.entry(table).or_default().push(file);
    }
    Ok(files)
}

/// Reads the columns that follow the table's name in the query of [`current_files`].
fn read_data_file(row: &mut Row, has_time_column: bool) -> Result<DataFile> {
    let path: String = row.optional()?.unwrap_or_default();
    let id = row.optional()?.unwrap_or(0);
    let rows = row.optional()?.unwrap_or(0);
    let deleted = row.optional()?.unwrap_or(0);
    let bytes = row.optional()?.unwrap_or(0);
    // The catalog stores bounds as text. Those that are not integers count as unknown.
    let as_integer = |bound: Option<String>| bound?.parse::<i64>().ok();
    let min_key = as_integer(row.optional()?);
    let max_key = as_integer(row.optional()?);
    let min_time: Option<i64> = row.optional()?;
    let max_time: Option<i64> = row.optional()?;
    let null_times: u64 = row.optional()?.unwrap_or(0);
    let partition = row.optional()?.unwrap_or_default();

    // Without a time column, a row's age is that of its file.
    let times = if has_time_column {
        min_time.zip(max_time)
    } else {
        written_ms(&path).map(|written| (written, written))
    };
    Ok(DataFile {
        id,
        path,
        rows,
        deleted,
        bytes,
        keys: min_key.zip(max_key),
        times,
        has_only_null_times: null_times == rows,
        partition,
    })
}

/// Returns the name of the table's key column, if the key is a rowid.
pub(crate) fn key_of(table: &MirrorTable) -> Option<&str> {
    if !table.key_is_rowid {
        return None;
    }
    let (name, _) = table.output_columns()[table.output_key_index()];
    Some(name)
}

/// Returns the integers of a query's first column, without NULLs.
pub(crate) fn numbers(session: &Session, query: &Sql) -> Result<Vec<i64>> {
    let mut numbers = Vec::new();
    for row in session.query(query)? {
        if let Some(number) = Row::from(row).optional()? {
            numbers.push(number);
        }
    }
    Ok(numbers)
}

/// Returns the Unix time in milliseconds from the UUIDv7 in a file's name (RFC 9562, 5.7). Returns
/// `None` if DuckLake has not named the file that way.
fn written_ms(path: &str) -> Option<i64> {
    // The first two groups of the UUID are the time, and the third begins with its version.
    let mut parts = path.rsplit_once("ducklake-")?.1.split('-');
    let high = parts.next()?;
    let low = parts.next()?;
    let version = parts.next()?;
    if !version.starts_with('7') {
        return None;
    }
    i64::from_str_radix(&format!("{high}{low}"), 16).ok()
}

#[cfg(test)]
mod tests {
    use super::written_ms;

    #[test]
    fn write_time_is_parsed_from_the_file_name() {
        assert_eq!(
            written_ms("y=1/ducklake-017f22e2-79b0-7cc3-98c4-dc0c0c07398f.parquet"),
            Some(1_645_557_742_000)
        );
        assert_eq!(
            written_ms("ducklake-017f22e2-79b0-4cc3-98c4-dc0c0c07398f.parquet"),
            None
        );
        assert_eq!(written_ms("theirs.parquet"), None);
    }
}
