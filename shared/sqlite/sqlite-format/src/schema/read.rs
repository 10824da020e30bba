//! Reads `sqlite_schema`, the table whose b-tree starts at page 1.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use maniac_base::{PageNo, PageSource, Value};
use maniac_sql::Name;

use super::module::ModuleCall;
use super::row::{InvalidSchemaRow, SchemaRow};
use super::table::{Table, TableKind};
use crate::{
    Cell, Database, Encoding, FieldSource, FormatError, RecordFields, RowLayout, TreeWalk,
    full_payload,
};

/// The root page of `sqlite_schema`.
const ROOT: PageNo = PageNo(1);

/// The positions of the columns of `sqlite_schema`.
mod column {
    pub(super) const TYPE: usize = 0;
    pub(super) const NAME: usize = 1;
    pub(super) const TABLE_NAME: usize = 2;
    pub(super) const ROOT_PAGE: usize = 3;
    pub(super) const SQL: usize = 4;
    pub(super) const COUNT: usize = 5;
}

/// The modules of virtual tables by the tables' names.
pub(super) type Modules = HashMap<Name, Module>;

/// The module of a virtual table, which determines its shadow tables.
pub(super) struct Module {
    name: String,
    /// The FTS table has the `content` option, so a `_content` table is not its shadow table.
    has_no_content: bool,
}

impl Module {
    /// `sql` is the CREATE VIRTUAL TABLE statement.
    pub(crate) fn new(name: String, sql: &str) -> Module {
        // A contentless FTS5 table can still keep its UNINDEXED columns in `_content`.
        let has_option = ModuleCall::parse(sql).is_some_and(|call| {
            call.option("content").is_some() && call.option("contentless_unindexed") != Some("1")
        });
        Module {
            // FTS3 has no such option, and takes it as a column.
            has_no_content: has_option && !name.eq_ignore_ascii_case("fts3"),
            name,
        }
    }

    /// Returns the table name and the module, if the row defines a virtual table.
    pub(crate) fn of(row: &SchemaRow) -> Option<(Name, Module)> {
        let module = Module::new(row.module()?, row.sql.as_deref()?);
        Some((row.name.clone(), module))
    }

    /// Returns true if the virtual table has a shadow table whose name ends with `suffix`.
    fn has_shadow(&self, suffix: &str) -> bool {
        // `##` in a name stands for two digits.
        let matches = |name: &&str| match name.strip_suffix("##") {
            Some(stem) => suffix
                .strip_prefix(stem)
                .is_some_and(|number| number.len() == 2 && number.parse::<u8>().is_ok()),
            None => *name == suffix,
        };
        shadow_names(&self.name).iter().any(matches)
            && !(self.has_no_content && suffix == "content")
    }
}

fn modules_of(rows: &[Arc<SchemaRow>]) -> Modules {
    rows.iter().filter_map(|row| Module::of(row)).collect()
}

/// The parsed contents of `sqlite_schema`.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Schema {
    /// All rows, in rowid order.
    pub rows: Vec<Arc<SchemaRow>>,
    /// The parsed tables, in the same order.
    pub tables: Vec<Arc<Table>>,
}

/// Returns the suffixes of a module's shadow table names.
fn shadow_names(module: &str) -> &'static [&'static str] {
    match module.to_ascii_lowercase().as_str() {
        "fts3" | "fts4" => &["content", "segments", "segdir", "docsize", "stat"],
        "fts5" => &["data", "idx", "content", "docsize", "config"],
        "rtree" | "rtree_i32" | "geopoly" => &["node", "rowid", "parent"],
        // sqlite-vec 0.1.9. `##` is the number of a column.
        "vec0" => &[
            "info",
            "chunks",
            "rowids",
            "auxiliary",
            "vector_chunks##",
            "metadatachunks##",
            "metadatatext##",
        ],
        _ => &[],
    }
}

impl Schema {
    /// Reads the schema of a database, which may be empty.
    ///
    /// # Errors
    /// Fails if a page cannot be read or is malformed, or a table definition is invalid.
    pub fn read(source: &dyn PageSource) -> Result<Schema, FormatError> {
        match Database::open(source)? {
            Some(db) => Schema::read_from(&db),
            None => Ok(Schema::default()),
        }
    }

    /// Reads the schema of an open database.
    ///
    /// # Errors
    /// Fails if a page cannot be read or is malformed, or a table definition is invalid.
    pub fn read_from(db: &Database<'_>) -> Result<Schema, FormatError> {
        let layout = schema_layout(db);
        let mut fields = RecordFields::default();
        let mut rows = Vec::new();
        let mut walk = TreeWalk::new(db, ROOT)?;
        while let Some(cell) = walk.next()? {
            rows.push(Arc::new(schema_row(db, &layout, &cell, &mut fields)?));
        }
        Schema::of(rows, layout.encoding)
    }

    /// Reads only part of the schema, which is cheap even if there are many tables.
    ///
    /// The result has the tables in `names` (case-insensitive) and the tables that the rows in
    /// `rowids` belong to, with their indexes and triggers. It also has SQLite's internal tables
    /// and all virtual tables, which are needed to recognize shadow tables.
    ///
    /// # Errors
    /// Fails if a page cannot be read or is malformed, or a table definition is invalid.
    pub fn read_part<'n>(
        db: &Database<'_>,
        rowids: &[i64],
        names: impl IntoIterator<Item = &'n str>,
    ) -> Result<Schema, FormatError> {
        let layout = schema_layout(db);
        let mut fields = RecordFields::default();
        // The names are folded, so that each row can be looked up without an allocation.
        let mut names: HashSet<String> = names.into_iter().map(str::to_ascii_lowercase).collect();
        for &rowid in rowids {
            if let Some(row) = row_at(db, rowid)? {
                names.insert(row.table_name.folded());
            }
        }

        let mut rows = Vec::new();
        let mut buffer = String::new();
        let mut walk = TreeWalk::new(db, ROOT)?;
        while let Some(cell) = walk.next()? {
            let payload = full_payload(db, &cell)?;
            // Decide from the short columns, which precede the SQL text.
            let parsed = fields.parse_first(&payload, column::SQL);
            parsed.map_err(|what| FormatError::malformed(cell.page, cell.offset, what))?;
            let value = |column| layout.value(column, cell.rowid, &payload, &fields);
            let is_named = names.contains(lower_case(value(column::TABLE_NAME), &mut buffer));
            let mut is_virtual_or_internal_table = || {
                let has_no_root =
                    matches!(value(column::ROOT_PAGE), Value::Null | Value::Integer(0));
                (has_no_root || lower_case(value(column::NAME), &mut buffer).starts_with("sqlite_"))
                    && lower_case(value(column::TYPE), &mut buffer) == "table"
            };
            if is_named || is_virtual_or_internal_table() {
                rows.push(Arc::new(schema_row(db, &layout, &cell, &mut fields)?));
            }
        }
        Schema::of(rows, layout.encoding)
    }

    /// Reads the valid part of the schema, and returns the invalid rows separately.
    ///
    /// # Errors
    /// Fails if a page cannot be read or is malformed.
    pub fn read_valid(db: &Database<'_>) -> Result<(Schema, Vec<InvalidSchemaRow>), FormatError> {
        let layout = schema_layout(db);
        let mut fields = RecordFields::default();
        let mut rows = Vec::new();
        let mut invalid = Vec::new();
        let mut walk = TreeWalk::new(db, ROOT)?;
        while let Some(cell) = walk.next()? {
            match read_row(db, &layout, &cell, &mut fields)? {
                Ok(row) => rows.push(Arc::new(row)),
                Err(row) => invalid.push(row),
            }
        }

        // A table whose definition cannot be parsed is invalid too.
        let modules = modules_of(&rows);
        let mut schema = Schema::default();
        for row in rows {
            if row.is_table() {
                match table(&row, &modules, layout.encoding) {
                    Ok(table) => schema.tables.push(table),
                    Err(error) => {
                        invalid.push(InvalidSchemaRow {
                            rowid: row.rowid,
                            name: row.name.clone(),
                            is_table: true,
                            root: row.root,
                            reason: error.to_string(),
                        });
                        continue;
                    }
                }
            }
            schema.rows.push(row);
        }
        Ok((schema, invalid))
    }

    /// Reuses the `Arc`s of `other` for equal objects, so that the schemas can be compared by
    /// pointer.
    pub fn share(&mut self, other: &Schema) {
        fn share<T: PartialEq>(list: &mut [Arc<T>], other: &[Arc<T>], rowid_of: fn(&T) -> i64) {
            let others: HashMap<i64, &Arc<T>> = other
                .iter()
                .map(|object| (rowid_of(object), object))
                .collect();
            for object in list {
                if let Some(&other) = others.get(&rowid_of(object))
                    && *other == *object
                {
                    *object = other.clone();
                }
            }
        }
        share(&mut self.rows, &other.rows, |row| row.rowid);
        share(&mut self.tables, &other.tables, |table| table.schema_rowid);
    }

    /// Parses rows of `sqlite_schema`. `encoding` affects the values of some defaults.
    ///
    /// # Errors
    /// [`FormatError::Schema`] if a table definition is invalid.
    pub fn from_rows(rows: Vec<SchemaRow>, encoding: Encoding) -> Result<Schema, FormatError> {
        Schema::of(rows.into_iter().map(Arc::new).collect(), encoding)
    }

    fn of(rows: Vec<Arc<SchemaRow>>, encoding: Encoding) -> Result<Schema, FormatError> {
        let modules = modules_of(&rows);
        let tables = rows
            .iter()
            .filter(|row| row.is_table())
            .map(|row| table(row, &modules, encoding));
        Ok(Schema {
            tables: tables.collect::<Result<_, _>>()?,
            rows,
        })
    }

    /// Finds a table by its case-insensitive name.
    pub fn table(&self, name: &str) -> Option<&Arc<Table>> {
        self.tables.iter().find(|table| table.name == name)
    }

    /// Returns the root page of the table's primary key index, if it has a separate one.
    pub(crate) fn key_index(&self, table: &Table) -> Option<PageNo> {
        let name = format!("sqlite_autoindex_{}_{}", table.name, table.key_index?);
        let row = self
            .rows
            .iter()
            .find(|row| row.kind == "index" && row.name == name)?;
        Some(PageNo(row.root))
    }

    /// Iterates over the root pages of all b-trees except `sqlite_schema`.
    pub fn roots(&self) -> impl Iterator<Item = PageNo> + '_ {
        self.rows
            .iter()
            .filter(|row| row.root != 0)
            .map(|row| PageNo(row.root))
    }
}

/// Parses the definition of the table in `row`.
pub(super) fn table(
    row: &SchemaRow,
    modules: &Modules,
    encoding: Encoding,
) -> Result<Arc<Table>, FormatError> {
    let table = Table::from_row(row, table_kind(&row.name, modules), encoding);
    table.map(Arc::new).map_err(|reason| FormatError::Schema {
        table: row.name.to_string(),
        reason,
    })
}

/// Decides from a table's name whether it is virtual, internal, a shadow table or ordinary.
fn table_kind(name: &Name, modules: &Modules) -> TableKind {
    if let Some(module) = modules.get(name) {
        return TableKind::Virtual {
            module: module.name.clone(),
        };
    }
    if name.has_prefix("sqlite_") {
        return TableKind::Internal;
    }
    // The owner's name may hold underscores itself, so try each one as the separator.
    for (i, _) in name.match_indices('_') {
        let of = Name::from(&name[..i]);
        if let Some(module) = modules.get(&of)
            && module.has_shadow(&name.folded()[i + 1..])
        {
            return TableKind::Shadow { of };
        }
    }
    TableKind::Ordinary
}

/// Returns a text value in lower case, using `buffer` to avoid allocation.
fn lower_case<'b>(value: Value<'_>, buffer: &'b mut String) -> &'b str {
    buffer.clear();
    if let Value::Text(text) = value {
        buffer.push_str(&String::from_utf8_lossy(&text));
        buffer.make_ascii_lowercase();
    }
    buffer
}

/// Returns the layout of the rows of `sqlite_schema`.
fn schema_layout(db: &Database<'_>) -> RowLayout {
    let field = |index| FieldSource::Field {
        index,
        real: false,
        default: Value::Null,
    };
    RowLayout {
        encoding: db.header().encoding,
        sources: (0..column::COUNT).map(field).collect(),
    }
}

/// Reads the row of `sqlite_schema` with the given rowid, if it exists.
pub(super) fn row_at(db: &Database<'_>, rowid: i64) -> Result<Option<SchemaRow>, FormatError> {
    let Some((page, index)) = db.seek(ROOT, rowid)? else {
        return Ok(None);
    };
    let cell = page.cell(index)?;
    let row = schema_row(db, &schema_layout(db), &cell, &mut RecordFields::default())?;
    Ok(Some(row))
}

/// Like `read_row`, but invalid column values are an error too.
fn schema_row(
    db: &Database<'_>,
    layout: &RowLayout,
    cell: &Cell<'_>,
    fields: &mut RecordFields,
) -> Result<SchemaRow, FormatError> {
    read_row(db, layout, cell, fields)?.map_err(|row| FormatError::Schema {
        table: row.name.into(),
        reason: row.reason,
    })
}

/// Reads a schema row. The outer error means a corrupt page, the inner one invalid column values.
fn read_row(
    db: &Database<'_>,
    layout: &RowLayout,
    cell: &Cell<'_>,
    fields: &mut RecordFields,
) -> Result<Result<SchemaRow, InvalidSchemaRow>, FormatError> {
    let payload = full_payload(db, cell)?;
    fields
        .parse(&payload)
        .map_err(|what| FormatError::malformed(cell.page, cell.offset, what))?;
    let text = |i| match layout.value(i, cell.rowid, &payload, fields) {
        Value::Text(bytes) => Some(String::from_utf8_lossy(&bytes).into_owned()),
        _ => None,
    };
    let root = match layout.value(column::ROOT_PAGE, cell.rowid, &payload, fields) {
        Value::Null => Ok(0),
        Value::Integer(root) => u32::try_from(root).map_err(|_| "its root page is out of range"),
        _ => Err("its root page is not a number"),
    };
    let kind = text(column::TYPE);
    let name = text(column::NAME);
    let table_name = text(column::TABLE_NAME);
    let reason = match (&kind, &name, &table_name) {
        (Some(_), Some(_), Some(_)) => root.err(),
        _ => Some("its row of sqlite_schema lacks a type or name"),
    };
    let root = root.unwrap_or_default();
    if let Some(reason) = reason {
        // An object of an unknown type counts as a table, so that it is reported.
        let is_table = !["index", "view", "trigger"].contains(&kind.as_deref().unwrap_or_default());
        return Ok(Err(InvalidSchemaRow {
            rowid: cell.rowid,
            name: name.unwrap_or_default().into(),
            is_table,
            root,
            reason: reason.to_owned(),
        }));
    }
    Ok(Ok(SchemaRow {
        rowid: cell.rowid,
        kind: kind.unwrap_or_default(),
        name: name.unwrap_or_default().into(),
        table_name: table_name.unwrap_or_default().into(),
        root,
        sql: text(column::SQL),
    }))
}
