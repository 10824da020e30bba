//! Reads the footers of Parquet files, to learn whether Iceberg readers can use them, and their
//! column statistics.

use std::collections::{BTreeMap, HashMap};

use maniac_duckdb_host::Session;
use maniac_model::error::Result;
use maniac_model::sql::{Sql, literals, sql};

use crate::bounds::Bound;
use crate::manifest::ColumnMetrics;
use crate::schema::{Field, Type};

/// The encodings of Parquet version 1. Trino 434 and Sail 0.7.2 refuse some of the newer ones.
const ENCODINGS: [&str; 5] = [
    "PLAIN",
    "PLAIN_DICTIONARY",
    "RLE_DICTIONARY",
    "RLE",
    "BIT_PACKED",
];
const CODECS: [&str; 4] = ["UNCOMPRESSED", "SNAPPY", "GZIP", "ZSTD"];

/// The description of one file.
#[derive(Default)]
pub(crate) struct Footer {
    /// The columns and their parts, by field id.
    fields: HashMap<i32, StoredField>,
    /// True if a column has an encoding or a codec that some readers lack.
    is_exotic: bool,
}

#[derive(Default)]
struct StoredField {
    name: String,
    /// DuckDB's type of a primitive field.
    data_type: Option<String>,
    chunks: Vec<Chunk>,
}

/// The statistics of a *chunk*, which is one column's part of a row group.
struct Chunk {
    values: i64,
    nulls: Option<i64>,
    bytes: i64,
    /// The minimum. Dates and times are numbers of days or microseconds.
    min: Option<String>,
    /// The maximum, in the same form.
    max: Option<String>,
}

impl StoredField {
    /// Parses one bound of each chunk that has values. Returns `None` if any of them is unknown. A
    /// chunk with only NULLs has no bounds, and needs none.
    fn bounds(&self, kind: &Type, bound_of: fn(&Chunk) -> Option<&str>) -> Option<Vec<Bound>> {
        self.chunks
            .iter()
            .filter(|chunk| chunk.nulls != Some(chunk.values))
            .map(|chunk| Bound::parse(kind, bound_of(chunk)?))
            .collect()
    }
}

/// Reads the footers of the files. The result is keyed by path.
pub(crate) fn read(session: &Session, paths: &[&str]) -> Result<HashMap<String, Footer>> {
    let mut footers: HashMap<String, Footer> = HashMap::new();
    if paths.is_empty() {
        return Ok(footers);
    }
    // Iceberg's bounds of dates and times are numbers since 1970, so those are converted.
    let bound = |column: &'static str| -> Sql {
        sql!(
            "CASE duckdb_type WHEN 'DATE' THEN (TRY_CAST({column} AS DATE) - DATE '1970-01-01')::VARCHAR \
             WHEN 'TIMESTAMP' THEN epoch_us(TRY_CAST({column} AS TIMESTAMP))::VARCHAR \
             WHEN 'TIMESTAMP WITH TIME ZONE' THEN epoch_us(TRY_CAST({column} AS TIMESTAMPTZ))::VARCHAR \
             ELSE {column} END"
        )
    };
    let paths = literals(paths);
    // `parquet_metadata` numbers only the primitive fields, and `parquet_schema` numbers all. The
    // subquery renumbers the latter, so that the two can be joined.
    let statement = sql!(
        "SELECT file_name, field_id, name, duckdb_type, num_values, stats_null_count, total_compressed_size, \
           {} AS min, {} AS max, encodings, compression \
         FROM (SELECT file_name, field_id, name, duckdb_type, CASE WHEN duckdb_type IS NOT NULL THEN \
                 count(duckdb_type) OVER (PARTITION BY file_name ORDER BY column_id) - 1 END AS column_id \
               FROM parquet_schema([{paths}])) \
           LEFT JOIN parquet_metadata([{paths}]) USING (file_name, column_id) \
         WHERE field_id IS NOT NULL",
        bound("stats_min_value"),
        bound("stats_max_value"),
    );
    for mut row in session.rows(&statement)? {
        let footer = footers.entry(row.get()?).or_default();
        let field = footer.fields.entry(row.get()?).or_default();
        field.name = row.get()?;
        field.data_type = row.optional()?;
        // A nested field, or any field of a file without rows, has no chunks.
        let Some(values) = row.optional()? else {
            continue;
        };
        field.chunks.push(Chunk {
            values,
            nulls: row.optional()?,
            bytes: row.get()?,
            min: row.optional()?,
            max: row.optional()?,
        });

        // A file is exotic if a column has an encoding or a codec that some readers lack.
        let encodings: String = row.get()?;
        let codec: String = row.get()?;
        footer.is_exotic |= !encodings
            .split(", ")
            .all(|encoding| ENCODINGS.contains(&encoding));
        footer.is_exotic |= !CODECS.contains(&codec.as_str());
    }
    Ok(footers)
}

impl Footer {
    /// Returns the name that a column had when the file was written, or `None` if it is absent.
    pub(crate) fn name_of(&self, column: &Field) -> Option<&str> {
        self.fields
            .get(&column.id)
            .map(|stored| stored.name.as_str())
    }

    /// Returns the names of the file's columns by id, without the nested parts of `current`.
    pub(crate) fn columns(&self, current: &[Field]) -> BTreeMap<i32, String> {
        fn is_part(id: i32, field: &Field) -> bool {
            field
                .kind
                .children()
                .iter()
                .any(|part| part.id == id || is_part(id, part))
        }
        let columns = self
            .fields
            .iter()
            .filter(|(id, _)| !current.iter().any(|field| is_part(**id, field)));
        columns
            .map(|(id, stored)| (*id, stored.name.clone()))
            .collect()
    }

    /// Returns true if the file has the column in a form that Iceberg readers read correctly.
    pub(crate) fn is_readable(&self, column: &Field) -> bool {
        let stored = |leaf: &Field| self.fields.get(&leaf.id)?.data_type.as_deref();
        !self.is_exotic
            && column.all_leaves(&|leaf| stored(leaf).is_some_and(|stored| leaf.kind.reads(stored)))
    }

    /// Returns the metrics of the primitive columns that the file has.
    pub(crate) fn metrics(&self, columns: &[Field]) -> Vec<ColumnMetrics> {
        columns
            .iter()
            .filter_map(|column| self.metrics_of(column))
            .collect()
    }

    /// Returns `None` if the file lacks the column, or if that is nested.
    fn metrics_of(&self, column: &Field) -> Option<ColumnMetrics> {
        let stored = self
            .fields
            .get(&column.id)
            .filter(|stored| stored.data_type.is_some())?;
        let minimums = stored.bounds(&column.kind, |chunk| chunk.min.as_deref());
        let maximums = stored.bounds(&column.kind, |chunk| chunk.max.as_deref());
        let min = minimums
            .into_iter()
            .flatten()
            .reduce(|min, next| if next < min { next } else { min });
        let max = maximums
            .into_iter()
            .flatten()
            .reduce(|max, next| if next > max { next } else { max });
        Some(ColumnMetrics {
            id: column.id,
            bytes: Some(stored.chunks.iter().map(|chunk| chunk.bytes).sum()),
            // The sum is `None` if one chunk has no count of NULLs.
            nulls: stored.chunks.iter().map(|chunk| chunk.nulls).sum(),
            lower: min.map(|min| min.lower(&column.kind)),
            upper: max.and_then(|max| max.upper(&column.kind)),
        })
    }
}
