//! Determines the files that a table's next snapshot consists of. Each [`Entry`] of the previous
//! snapshot is reused if it can be, so only new files are read or written.

use std::collections::{BTreeMap, HashMap};

use maniac_base::Version;
use maniac_model::error::{Error, Result};
use maniac_model::sql::{Joined, Sql, ident, literal, sql};
use maniac_sink::{Connection, Target, TransactionEnd, state};

use crate::footer::{self, Footer};
use crate::lake::{LakeFile, LakeTable};
use crate::manifest::{ColumnMetrics, Content, Entry, SnapshotKey};
use crate::schema::{Field, Type};
use crate::sql_type;
use crate::storage::{FileLocation, Storage, StoredFile};

/// The field ids of a position delete file. DuckLake's delete files have 2147483646 and 2147483645.
const FILE_PATH_ID: i32 = 2_147_483_546;
const POSITION_ID: i32 = 2_147_483_545;

/// A table or view to publish.
pub struct Relation {
    /// Its name in the mirror's schema.
    pub name: String,
    /// Where its rows are.
    pub rows: Rows,
}

/// The place of a relation's rows.
pub enum Rows {
    /// In the mirror's schema in the lake, where they show this version of the source.
    Lake(Version),
    /// In the hot tier of a tiered mirror, which keeps applying batches.
    Hot(Target),
}

/// The columns and files of a table at one version.
pub(crate) struct Contents {
    pub version: Version,
    /// The id of the lake's table, or `None` if the rows are a copy.
    pub lake_table: Option<i64>,
    pub fields: Vec<Field>,
    pub entries: Vec<Entry>,
}

/// Builds the contents of one table.
pub(crate) struct Builder<'b> {
    pub storage: &'b Storage<'b>,
    /// The entries of the previous snapshot, by source.
    pub previous: HashMap<&'b str, &'b Entry>,
    /// The snapshot that adds new entries.
    pub snapshot: SnapshotKey,
}

impl Builder<'_> {
    /// Describes a lake table by its own files. The table must have no inlined rows or deletions.
    pub(crate) fn in_place(&self, table: &LakeTable, version: Version) -> Result<Contents> {
        let fields = table.fields()?;
        // An earlier entry may no longer fit after a column was added or renamed.
        let reusable_entry = |file: &LakeFile| {
            self.previous
                .get(&*file.path)
                .filter(|entry| fits(&entry.columns, table, &fields))
        };
        let new_paths: Vec<&str> = table
            .files
            .iter()
            .filter(|file| reusable_entry(file).is_none())
            .map(|file| &*file.path)
            .collect();
        let footers = footer::read(self.storage.session, &new_paths)?;

        let mut entries = Vec::new();
        for file in table.files.iter().filter(|file| file.rows > 0) {
            let data = match (reusable_entry(file), footers.get(&file.path)) {
                (Some(&entry), _) => entry.clone(),
                (None, Some(footer)) => self.data_file(table, &fields, file, footer)?,
                // `footer::read` leaves out a file without field ids, by which Iceberg finds
                // columns.
                (None, None) => {
                    return Err(Error::input(format!("{} has no field ids", file.path)));
                }
            };
            if let Some(deletes) = &file.deletes {
                entries.push(self.delete_file(deletes, &data)?);
            }
            entries.push(data);
        }
        Ok(Contents {
            version,
            lake_table: Some(table.id),
            fields,
            entries,
        })
    }

    /// Returns the entry of a lake's file, or of a converted copy with the same row positions.
    fn data_file(
        &self,
        table: &LakeTable,
        fields: &[Field],
        file: &LakeFile,
        footer: &Footer,
    ) -> Result<Entry> {
        let columns = footer.columns(fields);
        // The file is used as it is if Iceberg readers would get the right values from it.
        // A column that the file lacks has no stored form to misread. `fits` checks its default.
        let is_readable =
            |field: &Field| footer.name_of(field).is_none() || footer.is_readable(field);
        if fits(&columns, table, fields) && fields.iter().all(is_readable) {
            let stored = StoredFile {
                location: FileLocation::Lake(file.path.clone()),
                rows: file.rows,
                bytes: file.bytes,
            };
            let entry = self.entry(Content::Data, &file.path, stored, footer.metrics(fields));
            return Ok(Entry { columns, ..entry });
        }

        // Readers would misread the file, so copy it. Delete files refer to rows by position, which
        // the copy must keep.
        let columns = select_list(fields, |field| match footer.name_of(field) {
            Some(name) => ident(name),
            None => table.default_of(field).map_or(Sql::new("NULL"), literal),
        });
        let rows = sql!(
            "SELECT {columns} FROM (SELECT *, row_number() OVER () AS _maniac_position \
             FROM read_parquet({}, hive_partitioning = false)) ORDER BY _maniac_position",
            literal(&file.path)
        );
        self.write_data(&file.path, &rows, fields)
    }

    /// Returns the entry of Iceberg's form of a DuckLake delete file.
    fn delete_file(&self, deletes: &str, data: &Entry) -> Result<Entry> {
        let uri = self.storage.uri(&data.file);
        let source = format!("{deletes} in {uri}");
        // A delete file applies only to data files that are not newer than itself.
        if let Some(&entry) = self.previous.get(&*source)
            && entry.added.sequence >= data.added.sequence
        {
            return Ok(entry.clone());
        }

        let fields = [
            (FILE_PATH_ID, "file_path", Type::String),
            (POSITION_ID, "pos", Type::Long),
        ];
        let fields = fields.map(|(id, name, kind)| Field {
            id,
            name: name.to_string(),
            kind,
        });
        let rows = sql!(
            "SELECT DISTINCT {} AS file_path, pos FROM read_parquet({}, hive_partitioning = false) ORDER BY pos",
            literal(&uri),
            literal(deletes)
        );
        // With these bounds, a reader opens the delete file only for its own data file.
        let bound = Some(uri.into_bytes());
        let path = ColumnMetrics {
            id: FILE_PATH_ID,
            bytes: None,
            nulls: Some(0),
            lower: bound.clone(),
            upper: bound,
        };
        let written = self.storage.write_rows("deletes", &rows, &fields)?;
        Ok(self.entry(Content::Deletes, &source, written, vec![path]))
    }

    /// Describes a relation by a copy of its rows. The copy is reused while they are unchanged.
    pub(crate) fn copied(&self, connection: &Connection, relation: &Relation) -> Result<Contents> {
        // The transaction only gives all queries the same snapshot, so it is rolled back.
        connection.begin()?;
        let contents = self.copy_in_transaction(connection, relation);
        connection.end(TransactionEnd::RollBack)?;
        contents
    }

    fn copy_in_transaction(
        &self,
        Connection {
            session, target, ..
        }: &Connection,
        relation: &Relation,
    ) -> Result<Contents> {
        let (name, version) = match &relation.rows {
            Rows::Lake(version) => (target.table(&relation.name), *version),
            Rows::Hot(hot) => (
                hot.table(&relation.name),
                // The hot tier keeps advancing, so its version is read in the same transaction as
                // its rows.
                state::read(session, hot)?.version,
            ),
        };
        let mut fields = Vec::new();
        let mut last_id = 0;
        for mut row in session.rows(&sql!("DESCRIBE {name}"))? {
            let column: String = row.get()?;
            let data_type: String = row.get()?;
            fields.push(sql_type::field(&column, &data_type, &mut last_id)?);
        }
        let rows = sql!(
            "SELECT {} FROM {name}",
            select_list(&fields, |field| ident(&field.name))
        );

        // A digest of the rows identifies the copy. It is NULL for an empty relation, which needs
        // no file.
        let digest =
            sql!("SELECT sum(hash(_maniac_row::VARCHAR))::VARCHAR FROM ({rows}) AS _maniac_row");
        let mut entries = Vec::new();
        if let Some(digest) = session.value(&digest)? {
            let source = format!("{digest} of {}", Type::Struct(fields.clone()).sql());
            let entry = match self.previous.get(&*source) {
                Some(&entry) => entry.clone(),
                None => self.write_data(&source, &rows, &fields)?,
            };
            entries.push(entry);
        }
        Ok(Contents {
            version,
            lake_table: None,
            entries,
            fields,
        })
    }

    /// Writes the result of `rows` to a new data file, and returns its entry.
    fn write_data(&self, source: &str, rows: &Sql, fields: &[Field]) -> Result<Entry> {
        let written = self.storage.write_rows("rows", rows, fields)?;
        let footers = footer::read(
            self.storage.session,
            &[&self.storage.path(&written.location)],
        )?;
        let metrics = footers
            .values()
            .flat_map(|footer| footer.metrics(fields))
            .collect();
        let columns = fields
            .iter()
            .map(|field| (field.id, field.name.clone()))
            .collect();
        Ok(Entry {
            columns,
            ..self.entry(Content::Data, source, written, metrics)
        })
    }

    fn entry(
        &self,
        content: Content,
        source: &str,
        file: StoredFile,
        metrics: Vec<ColumnMetrics>,
    ) -> Entry {
        Entry {
            content,
            file: file.location,
            source: source.to_string(),
            columns: BTreeMap::new(),
            rows: file.rows,
            bytes: file.bytes,
            metrics,
            added: self.snapshot,
        }
    }
}

/// Returns true if readers find the right values for `fields` in a file with these columns.
fn fits(columns: &BTreeMap<i32, String>, table: &LakeTable, fields: &[Field]) -> bool {
    let names: HashMap<i32, &String> = fields.iter().map(|field| (field.id, &field.name)).collect();
    // Trino 434 skips row groups by the statistics of the column that has the filter's name. So a
    // file does not fit if one of its columns has the name that another column has now.
    let has_reused_name = columns
        .iter()
        .filter(|(id, name)| names.get(id) != Some(name))
        .any(|(id, name)| {
            fields
                .iter()
                .any(|field| field.id != *id && field.name.to_lowercase() == name.to_lowercase())
        });
    // Readers of format version 2 take a missing column for NULL, so it must have no other default.
    let has_needed_columns = fields
        .iter()
        .all(|field| columns.contains_key(&field.id) || table.default_of(field).is_none());
    !has_reused_name && has_needed_columns
}

/// Casts a value for each field to the field's type.
fn select_list(fields: &[Field], value: impl Fn(&Field) -> Sql) -> Sql {
    let column = |field: &Field| {
        sql!(
            "CAST({} AS {}) AS {}",
            value(field),
            field.kind.sql(),
            ident(&field.name)
        )
    };
    fields.iter().map(column).joined(", ")
}
