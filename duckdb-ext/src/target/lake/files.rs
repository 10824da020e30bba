//! The files of a mirror's tables, as the lake's catalog tells them (DuckLake's specification, "Tables").

use std::collections::HashMap;

use super::applied_version::metadata;
use crate::error::{Error, Result};
use crate::host::{Session, TextRow};
use crate::schema::{MirrorTable, Pairs, Tables, quote_text};
use crate::target::Target;
use crate::target::tiering::File;

/// What the catalog says of a mirror's tables, by their names.
pub struct Catalogued {
    pub files: HashMap<String, Vec<File>>,
    /// Bytes of files from some id on, those of deletions among them, and the id that the next one is going to have.
    pub written: HashMap<String, u64>,
    pub next_id: i64,
}

impl Catalogued {
    /// To be called by the only writer of the tables. `age_by`: the columns that tell the age of rows.
    pub fn read(
        session: &Session,
        target: &Target,
        tables: &Tables,
        age_by: &Pairs,
        from_id: i64,
    ) -> Result<Catalogued> {
        let place = place_of(session, target)?;
        let ours = format!(
            "(SELECT table_id, table_name FROM {place}.ducklake_table AS t JOIN {place}.ducklake_schema AS s USING (schema_id) \
             WHERE t.end_snapshot IS NULL AND s.end_snapshot IS NULL AND lower(s.schema_name) = lower({}))",
            quote_text(&target.schema)
        );
        let text = |name: Option<&str>| name.map_or("NULL::VARCHAR".to_string(), quote_text);
        let columns = tables.iter().map(|table| {
            format!("({}, {}, {})", quote_text(&table.name), text(key_of(table)), text(age_by.get(&table.name)))
        });
        let columns = columns.chain(["(NULL::VARCHAR, NULL::VARCHAR, NULL::VARCHAR)".to_string()]);
        let stats = |name: &str| {
            format!(
                "LEFT JOIN stats AS {name} ON {name}.data_file_id = f.data_file_id AND {name}.name = lower({name}_column)"
            )
        };
        let rows = session.query(&format!(
            "WITH stats AS (SELECT data_file_id, lower(column_name) AS name, min_value, max_value, null_count \
               FROM {place}.ducklake_file_column_stats JOIN {place}.ducklake_column USING (table_id, column_id) \
               SEMI JOIN {ours} USING (table_id) WHERE end_snapshot IS NULL AND parent_column IS NULL) \
             SELECT table_name, f.path, f.data_file_id::VARCHAR, f.record_count::VARCHAR, d.delete_count::VARCHAR, \
               f.file_size_bytes::VARCHAR, k.min_value, k.max_value, epoch_ms(TRY_CAST(a.min_value AS TIMESTAMP))::VARCHAR, \
               epoch_ms(TRY_CAST(a.max_value AS TIMESTAMP))::VARCHAR, a.null_count::VARCHAR, \
               (SELECT list(partition_value ORDER BY partition_key_index)::VARCHAR \
                FROM {place}.ducklake_file_partition_value AS p WHERE p.data_file_id = f.data_file_id) \
             FROM {ours} JOIN (VALUES {}) AS wanted(table_name, k_column, a_column) USING (table_name) \
               JOIN {place}.ducklake_data_file AS f USING (table_id) \
               LEFT JOIN (FROM {place}.ducklake_delete_file WHERE end_snapshot IS NULL) AS d ON d.data_file_id = f.data_file_id \
               {} {} WHERE f.end_snapshot IS NULL",
            columns.collect::<Vec<_>>().join(", "),
            stats("k"),
            stats("a"),
        ))?;
        let mut files: HashMap<String, Vec<File>> = HashMap::new();
        for row in rows {
            let (table, path) = (row[0].clone().unwrap_or_default(), row[1].clone().unwrap_or_default());
            let count = |place: usize| number(&row, place).unwrap_or(0) as u64;
            let times = match age_by.get(&table) {
                Some(_) => number(&row, 8).zip(number(&row, 9)),
                None => written_ms(&path).map(|written| (written, written)),
            };
            let (id, keys) = (count(2) as i64, number(&row, 6).zip(number(&row, 7)));
            let (rows, deleted, bytes) = (count(3), count(4), count(5));
            let (is_ageless, partition) = (count(10) == rows, row[11].clone().unwrap_or_default());
            let file = File { id, path, rows, deleted, bytes, keys, times, is_ageless, partition };
            files.entry(table).or_default().push(file);
        }
        let rows = session.query(&format!(
            "SELECT table_name, sum(bytes) FILTER (id >= {from_id})::VARCHAR, (max(id) + 1)::VARCHAR FROM {ours} JOIN \
             (SELECT table_id, data_file_id AS id, file_size_bytes AS bytes FROM {place}.ducklake_data_file UNION ALL \
              SELECT table_id, delete_file_id, file_size_bytes FROM {place}.ducklake_delete_file) USING (table_id) GROUP BY 1"
        ))?;
        let next_id = rows.iter().filter_map(|row| number(row, 2)).max().unwrap_or(0);
        let written = rows.iter().filter_map(|row| Some((row[0].clone()?, number(row, 1)? as u64))).collect();
        Ok(Catalogued { files, written, next_id })
    }
}

/// Where the tables of the lake's catalog are.
pub fn place_of(session: &Session, target: &Target) -> Result<String> {
    metadata(session, target).ok_or_else(|| {
        Error::input(format!(
            "a tiered mirror reads the catalog of {}: attach that without METADATA_CATALOG",
            target.catalog
        ))
    })
}

fn key_of(table: &MirrorTable) -> Option<&str> {
    table.key_is_rowid.then(|| table.shown()[table.shown_key()].0)
}

fn number(row: &TextRow, place: usize) -> Option<i64> {
    row[place].as_ref()?.parse().ok()
}

/// DuckLake names a file by a UUID of version 7, which begins with the time in ms (RFC 9562, 5.7).
fn written_ms(path: &str) -> Option<i64> {
    let mut parts = path.rsplit_once("ducklake-")?.1.split('-');
    let (high, low, version) = (parts.next()?, parts.next()?, parts.next()?);
    i64::from_str_radix(&format!("{high}{low}"), 16).ok().filter(|_| version.starts_with('7'))
}

#[cfg(test)]
mod tests {
    use super::written_ms;

    #[test]
    fn a_file_s_name_tells_when_it_was_written() {
        assert_eq!(written_ms("y=1/ducklake-017f22e2-79b0-7cc3-98c4-dc0c0c07398f.parquet"), Some(1_645_557_742_000));
        assert_eq!(written_ms("ducklake-017f22e2-79b0-4cc3-98c4-dc0c0c07398f.parquet"), None);
        assert_eq!(written_ms("theirs.parquet"), None);
    }
}
