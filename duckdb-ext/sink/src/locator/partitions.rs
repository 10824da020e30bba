//! Lets DuckLake skip the partitions that a search for rowids or for new rows does not need.
//!
//! A predicate on `rowid` or `snapshot_id` opens every file of a table. One on a partition column
//! does not, so this file derives that from the catalog's statistics of the files in question.

use std::collections::BTreeSet;

use maniac_duckdb_host::{Row, Session};
use maniac_model::error::Result;
use maniac_model::schema::MirrorTable;
use maniac_model::sql::{Joined, Sql, ident, literal, sql};

use crate::Target;

/// The types whose bounds in the catalog are exact, and can be cast back from their texts.
const BOUNDED_TYPES: [&str; 9] = [
    "BOOLEAN",
    "TINYINT",
    "SMALLINT",
    "INTEGER",
    "BIGINT",
    "DATE",
    "TIMESTAMP",
    "TIMESTAMP WITH TIME ZONE",
    "VARCHAR",
];
/// DuckLake's pseudocolumn for the snapshot that has written a row. A scan renames a table's own
/// column of that name, so predicates cannot use it.
pub(super) const SNAPSHOT_COLUMN: &str = "snapshot_id";
/// A predicate for more files than this takes longer to plan than it saves.
const MAX_SELECTED_FILES: usize = 500;

/// The data files of a table at one snapshot, with the bounds of its partition columns.
#[derive(Default)]
pub(super) struct Partitions {
    columns: Vec<PartitionColumn>,
    /// In the order of their rowids.
    files: Vec<DataFile>,
}

struct PartitionColumn {
    name: Sql,
    data_type: Sql,
}

struct DataFile {
    /// The rowids that DuckLake has assigned to the file. Its rows have others if another client
    /// has moved them there.
    rowids: std::ops::Range<i64>,
    /// The snapshot that has added the file.
    snapshot: i64,
    /// For each partition column, its least and its greatest value. They are `None` if they are
    /// unknown, or if a value is NULL.
    bounds: Vec<Option<[String; 2]>>,
}

impl Partitions {
    /// Reads the files of the table with this id. A table without partitions needs no statement.
    pub(super) fn read(
        session: &Session,
        target: &Target,
        table: &MirrorTable,
        table_id: i64,
        snapshot: i64,
    ) -> Result<Partitions> {
        let Some(projection) = &table.projection else {
            return Ok(Partitions::default());
        };
        let catalog = target.metadata();
        let is_current = sql!(
            "table_id = {table_id} AND begin_snapshot <= {snapshot} AND coalesce(end_snapshot > {snapshot}, true)"
        );
        let mut columns = Vec::new();
        let mut bounds = Vec::new();
        let mut joins = Vec::new();
        for position in projection.layout.range_partitioned() {
            let output = &projection.outputs[position];
            let has_bounds = BOUNDED_TYPES.contains(&output.data_type.as_str());
            if !has_bounds || output.name == SNAPSHOT_COLUMN {
                continue;
            }
            columns.push(PartitionColumn {
                name: ident(&output.name),
                data_type: output.data_type.clone(),
            });
            bounds.push(sql!("s{position}.min_value, s{position}.max_value"));
            joins.push(sql!(
                "LEFT JOIN (SELECT data_file_id, min_value, max_value FROM {catalog}.ducklake_file_column_stats \
                 WHERE table_id = {table_id} AND null_count = 0 AND column_id = (SELECT column_id FROM {catalog}.ducklake_column \
                 WHERE {is_current} AND parent_column IS NULL AND column_name = {})) AS s{position} USING (data_file_id)",
                literal(&output.name)
            ));
        }
        if columns.is_empty() {
            return Ok(Partitions::default());
        }

        let rows = session.query(&sql!(
            "SELECT ifnull(row_id_start, -record_count)::VARCHAR, record_count::VARCHAR, begin_snapshot::VARCHAR, {} \
             FROM (FROM {catalog}.ducklake_data_file WHERE {is_current}) {}",
            bounds.iter().joined(", "),
            joins.iter().joined(" ")
        ))?;
        let mut files = Vec::new();
        for mut row in rows.into_iter().map(Row::from) {
            let first: i64 = row.get()?;
            let count: i64 = row.get()?;
            let snapshot = row.get()?;
            let mut bounds = Vec::new();
            for _ in &columns {
                let min = row.optional()?;
                let max = row.optional()?;
                bounds.push(min.zip(max).map(<[String; 2]>::from));
            }
            files.push(DataFile {
                rowids: first..first + count,
                snapshot,
                bounds,
            });
        }
        files.sort_unstable_by_key(|file| file.rowids.start);
        Ok(Partitions { columns, files })
    }

    /// Returns a predicate that holds for all committed rows which are newer than a snapshot, or
    /// `None` if there is no useful one. It refers to the table as `t`.
    pub(super) fn written_after(&self, snapshot: i64) -> Option<Sql> {
        if self.columns.is_empty() {
            return None;
        }
        let newer = self.files.iter().filter(|file| file.snapshot > snapshot);
        self.predicate(&newer.collect::<Vec<_>>())
    }

    /// Like [`Partitions::written_after`], for the rows with these rowids. It may miss a row that
    /// another client has moved, so the caller must count the rows that it finds.
    pub(super) fn containing(&self, rowids: &[i64]) -> Option<Sql> {
        let mut positions = BTreeSet::new();
        for rowid in rowids {
            let later = self
                .files
                .partition_point(|file| file.rowids.start <= *rowid);
            let position = later.checked_sub(1)?;
            if !self.files[position].rowids.contains(rowid) {
                return None;
            }
            positions.insert(position);
        }
        let files = positions.into_iter().map(|position| &self.files[position]);
        self.predicate(&files.collect::<Vec<_>>())
    }

    fn predicate(&self, files: &[&DataFile]) -> Option<Sql> {
        if files.is_empty() {
            return Some(Sql::new("false"));
        }
        if files.len() > MAX_SELECTED_FILES.min(self.files.len() / 2) {
            return None;
        }
        let mut conditions = Vec::new();
        for (index, column) in self.columns.iter().enumerate() {
            let bounds = files.iter().map(|file| file.bounds[index].as_ref());
            if let Some(bounds) = bounds.collect::<Option<Vec<_>>>() {
                conditions.extend(column.within(&bounds));
            }
        }
        if conditions.is_empty() {
            return None;
        }
        Some(conditions.iter().joined(" AND "))
    }
}

impl PartitionColumn {
    /// Returns a predicate for all values within these bounds, unless one cannot be a literal.
    fn within(&self, bounds: &[&[String; 2]]) -> Option<Sql> {
        let PartitionColumn { name, data_type } = self;
        let texts: BTreeSet<&String> = bounds.iter().copied().flatten().collect();
        if texts.iter().any(|text| text.contains('\0')) {
            return None;
        }
        let values = texts
            .iter()
            .map(|text| sql!("CAST({} AS {data_type})", literal(text)));
        let values = values.joined(", ");

        // DuckLake skips files by a list or by one range, but not by several ranges.
        if bounds.iter().all(|[min, max]| min == max) {
            Some(sql!("t.{name} IN ({values})"))
        } else {
            Some(sql!(
                "t.{name} BETWEEN least({values}) AND greatest({values})"
            ))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns eight files of ten rows, of which the file `n` is from the snapshot `n`.
    fn partitions() -> Partitions {
        let file = |number: i64| DataFile {
            rowids: number * 10..number * 10 + 10,
            snapshot: number,
            bounds: vec![match number {
                2 => None,
                3 => Some(["3".into(), "30".into()]),
                _ => Some([number.to_string(), number.to_string()]),
            }],
        };
        Partitions {
            columns: vec![PartitionColumn {
                name: Sql::new("c1"),
                data_type: Sql::new("BIGINT"),
            }],
            files: [0, 1, 2, 3, 5, 6, 7, 8].map(file).into(),
        }
    }

    fn text(predicate: Option<Sql>) -> String {
        let text = predicate.map_or("none".into(), String::from);
        text.replace("CAST('", "").replace("' AS BIGINT)", "")
    }

    #[test]
    fn rowids_select_the_values_of_their_files() {
        for (rowids, expected) in [
            (&[10, 19, 50][..], "t.c1 IN (1, 5)"),
            (
                &[0, 35],
                "t.c1 BETWEEN least(0, 3, 30) AND greatest(0, 3, 30)",
            ),
            // A file has a NULL, no file has the rowid, or most files are needed.
            (&[10, 20], "none"),
            (&[10, 40], "none"),
            (&[0, 10, 50, 60, 70], "none"),
        ] {
            assert_eq!(text(partitions().containing(rowids)), expected);
        }
    }

    #[test]
    fn new_rows_are_in_new_files() {
        assert_eq!(text(partitions().written_after(6)), "t.c1 IN (7, 8)");
        assert_eq!(text(partitions().written_after(8)), "false");
        assert_eq!(text(Partitions::default().written_after(8)), "none");
    }
}
