//! Lists a mirror's data files from the lake's catalog (DuckLake specification, "Tables").

use std::collections::HashMap;

use crate::Target;
use crate::tiered::DataFile;
use maniac_duckdb_host::{Session, TextRow};
use maniac_model::error::Result;
use maniac_model::schema::{MirrorTable, Pairs, Tables};
use maniac_model::sql::{Joined, Sql, literal, sql};

/// The data files of a mirror's tables.
pub struct CatalogFiles {
    /// The current files, by mirror table name.
    pub files: HashMap<String, Vec<DataFile>>,
    /// The bytes in data and delete files with ids of at least `from_id`, by mirror table name.
    pub written: HashMap<String, u64>,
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
        tables: &Tables,
        age_column: &Pairs,
        from_id: i64,
    ) -> Result<CatalogFiles> {
        let catalog = target.metadata();
        let ours = sql!(
            "(SELECT table_id, table_name FROM {catalog}.ducklake_table WHERE end_snapshot IS NULL AND schema_id = {})",
            target.schema_id()
        );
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
             FROM {ours} JOIN (VALUES {}) AS wanted(table_name, k_column, a_column) USING (table_name) \
               JOIN {catalog}.ducklake_data_file AS f USING (table_id) \
               LEFT JOIN (FROM {catalog}.ducklake_delete_file WHERE end_snapshot IS NULL) AS d ON d.data_file_id = f.data_file_id \
               {} {} WHERE f.end_snapshot IS NULL",
            columns.joined(", "),
            stats("k"),
            stats("a"),
        ))?;
        let mut files: HashMap<String, Vec<DataFile>> = HashMap::new();
        for row in rows {
            let table = row[0].clone().unwrap_or_default();
            let path = row[1].clone().unwrap_or_default();
            let count = |index: usize| number(&row, index).unwrap_or(0) as u64;
            let times = match age_column.get(&table) {
                Some(_) => number(&row, 8).zip(number(&row, 9)),
                None => written_ms(&path).map(|written| (written, written)),
            };
            let id = count(2) as i64;
            let keys = number(&row, 6).zip(number(&row, 7));
            let rows = count(3);
            let deleted = count(4);
            let bytes = count(5);
            let has_only_null_times = count(10) == rows;
            let partition = row[11].clone().unwrap_or_default();
            let file = DataFile {
                id,
                path,
                rows,
                deleted,
                bytes,
                keys,
                times,
                has_only_null_times,
                partition,
            };
            files.entry(table).or_default().push(file);
        }
        let rows = session.query(&sql!(
            "SELECT table_name, sum(bytes) FILTER (id >= {from_id})::VARCHAR, (max(id) + 1)::VARCHAR FROM {ours} JOIN \
             (SELECT table_id, data_file_id AS id, file_size_bytes AS bytes FROM {catalog}.ducklake_data_file UNION ALL \
              SELECT table_id, delete_file_id, file_size_bytes FROM {catalog}.ducklake_delete_file) USING (table_id) GROUP BY 1"
        ))?;
        let next_id = rows
            .iter()
            .filter_map(|row| number(row, 2))
            .max()
            .unwrap_or(0);
        let written = rows
            .iter()
            .filter_map(|row| Some((row[0].clone()?, number(row, 1)? as u64)))
            .collect();
        Ok(CatalogFiles {
            files,
            written,
            next_id,
        })
    }
}

fn key_of(table: &MirrorTable) -> Option<&str> {
    table
        .key_is_rowid
        .then(|| table.output_columns()[table.output_key_index()].0)
}

/// Returns a column of a row as an integer.
pub(crate) fn number(row: &TextRow, index: usize) -> Option<i64> {
    row[index].as_ref()?.parse().ok()
}

/// Returns the integers of a query's first column.
pub(crate) fn numbers(session: &Session, query: &Sql) -> Result<Vec<i64>> {
    Ok(session
        .query(query)?
        .iter()
        .filter_map(|row| number(row, 0))
        .collect())
}

/// Returns the Unix time in milliseconds from the UUIDv7 in a file's name (RFC 9562, 5.7).
fn written_ms(path: &str) -> Option<i64> {
    let mut parts = path.rsplit_once("ducklake-")?.1.split('-');
    let high = parts.next()?;
    let low = parts.next()?;
    let version = parts.next()?;
    i64::from_str_radix(&format!("{high}{low}"), 16)
        .ok()
        .filter(|_| version.starts_with('7'))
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
