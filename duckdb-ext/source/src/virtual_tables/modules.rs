//! Interprets the arguments of the modules FTS3, FTS4, FTS5, R*Tree and vec0 (sqlite-vec 0.1.9).
//!
//! sqlite-vec numbers the shadow tables and columns of each kind in the order of their declaration.

use std::sync::Arc;

use maniac_changeset::ROWID_COLUMN;
use maniac_model::source::{SourceColumn, SourceTable};
use maniac_sqlite_format::{
    Encoding, ModuleArgument, ModuleCall, Schema, SchemaRow, Table, TableKind, has_keyword,
    quote_identifier, tokens,
};

use super::definition::{ColumnStorage, VecEncoding, VirtualTable};

const COPY_IT: &str = "keep the data in an ordinary table, and mirror that";

/// Returns the definition of a virtual table, or why it cannot be read and the way out.
pub(crate) fn define(schema: &Schema, table: &Table) -> Result<VirtualTable, String> {
    let call = ModuleCall::parse(&table.sql)
        .ok_or_else(|| format!("its definition cannot be parsed: {COPY_IT}"))?;
    let mut builder = DefinitionBuilder {
        schema,
        name: &table.name,
        call: &call,
        columns: Vec::new(),
    };
    // The first column is the key. It is the directory's rowid, unless the module replaces it
    // below.
    builder.add(ROWID_COLUMN, "INTEGER", ColumnStorage::Directory(0));
    let directory = match call.module.as_str() {
        "fts3" | "fts4" => builder.fts4()?,
        "fts5" => builder.fts5()?,
        "rtree" | "rtree_i32" => builder.rtree()?,
        "vec0" => builder.vec0()?,
        other => {
            return Err(format!(
                "only its module {other} can read its rows: {COPY_IT}"
            ));
        }
    };
    let (columns, locations): (Vec<_>, Vec<_>) = builder.columns.into_iter().unzip();

    // Declare the directory's b-tree as a table whose only column is the virtual table's key.
    let key = format!(
        "CREATE TABLE t({} {} PRIMARY KEY)",
        quote_identifier(&columns[0].name),
        columns[0].declared
    );
    let name = directory.name.clone();
    let root = directory.root.0;
    let row = SchemaRow {
        rowid: 0,
        kind: "table".into(),
        table_name: name.clone(),
        name,
        root,
        sql: Some(key),
    };
    let keyed = Table::from_row(&row, directory.kind.clone(), Encoding::Utf8)?;

    let key_is_rowid = keyed.rowid_alias.is_some();
    let source = SourceTable {
        name: table.name.clone(),
        columns,
        key: vec![0],
        key_is_rowid,
        is_virtual: true,
        schema_rowid: table.schema_rowid,
    };
    Ok(VirtualTable {
        source,
        sql: table.sql.clone(),
        directory,
        keyed,
        locations,
    })
}

/// Collects columns. The method of each module returns the directory.
struct DefinitionBuilder<'a> {
    schema: &'a Schema,
    name: &'a str,
    call: &'a ModuleCall,
    columns: Vec<(SourceColumn, ColumnStorage)>,
}

impl DefinitionBuilder<'_> {
    fn add(&mut self, name: &str, declared: &str, location: ColumnStorage) {
        self.columns.push((
            SourceColumn {
                name: name.into(),
                declared: declared.into(),
                default: None,
            },
            location,
        ));
    }

    /// Counts the columns so far whose storage passes a test.
    fn count(&self, test: fn(&ColumnStorage) -> bool) -> usize {
        self.columns
            .iter()
            .filter(|(_, location)| test(location))
            .count()
    }

    /// Returns a shadow table that has at least this many columns.
    fn shadow(&self, suffix: &str, columns: usize) -> Result<Arc<Table>, String> {
        let name = format!("{}_{suffix}", self.name);
        let shadow = self.schema.table(&name).filter(|table| {
            matches!(table.kind, TableKind::Shadow { .. })
                && !table.without_rowid
                && table.stored.len() >= columns
        });
        shadow.cloned().ok_or_else(|| {
            format!("its shadow table {name} is missing or has an unknown layout: {COPY_IT}")
        })
    }

    /// Returns an option of FTS4 or FTS5. A column may have the same name.
    fn option(&self, name: &str) -> Option<&str> {
        // FTS3 has no options.
        if self.call.module == "fts3" {
            return None;
        }
        self.call
            .arguments
            .iter()
            .filter(|argument| argument.name.eq_ignore_ascii_case(name))
            .find_map(|argument| argument.value.as_deref())
    }

    /// Returns the shadow table with the documents of a full-text index, or why there is none.
    fn content(&self) -> Result<Arc<Table>, String> {
        match (self.option("content"), self.option("compress")) {
            (Some(""), _) => Err(format!(
                "it is contentless, so SQLite does not store its documents: {COPY_IT}"
            )),
            (Some(table), _) => Err(format!(
                "it only indexes the documents of {table}: mirror {table} instead"
            )),
            (_, Some(function)) => Err(format!(
                "the application's {function}() compresses its documents: {COPY_IT}"
            )),
            // The content table has the rowid and one column for each of the virtual table's.
            _ => self.shadow("content", self.columns.len()),
        }
    }

    /// The content is `(id, c0, c1, ...)`.
    fn fts5(&mut self) -> Result<Arc<Table>, String> {
        for column in column_arguments(self.call) {
            // FTS5 accepts words that are no identifiers in SQL, such as `2nd`. Such a column has
            // no parsed name, so take the first word of its text.
            let name = match column.text.split_whitespace().next() {
                Some(word) if column.name.is_empty() => word,
                _ => &column.name,
            };
            // An UNINDEXED column often holds a number, such as the key of another table, so it
            // gets no declared type.
            let declared = if has_keyword(&column.text, "unindexed") {
                ""
            } else {
                "TEXT"
            };
            self.add(name, declared, ColumnStorage::Directory(self.columns.len()));
        }
        self.content()
    }

    /// The content is `(docid, c0title, c1body, ...)`, and may end with `langid`.
    fn fts4(&mut self) -> Result<Arc<Table>, String> {
        let content = self.content()?;
        let language = self.option("languageid").unwrap_or("langid").to_string();
        for (index, column) in content.columns.iter().skip(1).enumerate() {
            // A column without the prefix `c0`, `c1` and so on is the language id.
            let (name, declared) = match column.name.strip_prefix(&format!("c{index}")) {
                Some(name) => (name, "TEXT"),
                None => (language.as_str(), "INTEGER"),
            };
            self.add(name, declared, ColumnStorage::Directory(index + 1));
        }
        // Check the content table again, now that the number of columns is known.
        self.content()
    }

    /// The directory is `(rowid, nodeno, a0, a1, ...)`, with the auxiliary columns.
    fn rtree(&mut self) -> Result<Arc<Table>, String> {
        let arguments = self
            .call
            .arguments
            .iter()
            .filter(|argument| !argument.text.is_empty());
        // An auxiliary column is declared with a leading `+`. The first of the others names the
        // rowid.
        let (auxiliary, indexed): (Vec<_>, Vec<_>) =
            arguments.partition(|argument| argument.text.starts_with('+'));
        let (key, coordinates) = indexed
            .split_first()
            .ok_or_else(|| format!("it has no columns: {COPY_IT}"))?;
        self.columns[0].0.name = key.name.as_str().into();
        let count = coordinates.len();
        let is_integer = self.call.module == "rtree_i32";
        for (index, column) in coordinates.iter().enumerate() {
            // `shadow` finds the table with this suffix, and checks that it has at least this many
            // columns. A node has two, `(nodeno, data)`.
            let location = ColumnStorage::Coordinate {
                nodes: self.shadow("node", 2)?,
                index,
                count,
                is_integer,
            };
            self.add(
                &column.name,
                if is_integer { "INTEGER" } else { "REAL" },
                location,
            );
        }
        for (index, column) in auxiliary.iter().enumerate() {
            let words = tokens(&column.text).unwrap_or_default();
            let word = |at: usize| {
                words
                    .get(at)
                    .map(|word| word.unquoted())
                    .unwrap_or_default()
            };
            // Word 0 is the `+`, followed by the name and the type. The directory has two columns
            // before these.
            self.add(&word(1), &word(2), ColumnStorage::Directory(index + 2));
        }
        self.shadow("rowid", auxiliary.len() + 2)
    }

    /// The directory is `(rowid, id, chunk_id, chunk_offset)`, where `id` is a text key.
    fn vec0(&mut self) -> Result<Arc<Table>, String> {
        for column in column_arguments(self.call) {
            self.vec0_column(&column.text)?;
        }
        self.shadow("rowids", 4)
    }

    /// Adds the column that an argument of `vec0` declares, such as `embedding float[768]`.
    fn vec0_column(&mut self, text: &str) -> Result<(), String> {
        let unknown = || format!("the storage of its column \"{text}\" is unknown: {COPY_IT}");
        let mut words = text
            .split(|c: char| !c.is_ascii_alphanumeric() && c != '_')
            .filter(|word| !word.is_empty());
        let name = words.next().ok_or_else(unknown)?;
        let words: Vec<String> = words.map(str::to_ascii_lowercase).collect();
        let words: Vec<&str> = words.iter().map(String::as_str).collect();

        // A column with brackets is a vector.
        if text.contains('[') && !text.starts_with('+') {
            let (declared, size) = vector_type(&words).ok_or_else(unknown)?;
            let number = self.count(|location| {
                matches!(
                    location,
                    ColumnStorage::Slot {
                        slot: VecEncoding::Vector(_),
                        ..
                    }
                )
            });
            return self.add_slot(
                name,
                &declared,
                &format!("vector_chunks{number:02}"),
                VecEncoding::Vector(size),
            );
        }

        let declared = words
            .first()
            .and_then(|word| scalar_type(word))
            .ok_or_else(unknown)?;
        match words[1..] {
            // The auxiliary columns are in a table of their own, after its rowid.
            _ if text.starts_with('+') => {
                let column =
                    1 + self.count(|location| matches!(location, ColumnStorage::Auxiliary { .. }));
                self.add(
                    name,
                    declared,
                    ColumnStorage::Auxiliary {
                        table: self.shadow("auxiliary", column + 1)?,
                        column,
                    },
                );
            }
            ["primary", "key", ..] => {
                // The declared key replaces the rowid as the first column. A text key is the
                // directory's column 1, and an integer key is its rowid in column 0.
                self.add(
                    name,
                    declared,
                    ColumnStorage::Directory(usize::from(declared == "TEXT")),
                );
                self.columns.swap_remove(0);
            }
            // The chunks are `(chunk_id, size, sequence_id, partition00, ..., validity, rowids)`.
            ["partition", "key", ..] => {
                let column =
                    3 + self.count(|location| matches!(location, ColumnStorage::Partition { .. }));
                self.add(
                    name,
                    declared,
                    ColumnStorage::Partition {
                        chunks: self.shadow("chunks", column + 3)?,
                        column,
                    },
                );
            }
            _ => {
                // Any other column is a metadata column.
                let number =
                    self.count(|location| matches!(location, ColumnStorage::Slot { slot, .. } if !matches!(slot, VecEncoding::Vector(_))));
                let slot = match declared {
                    "BOOLEAN" => VecEncoding::Boolean,
                    "INTEGER" => VecEncoding::Integer,
                    "REAL" => VecEncoding::Real,
                    _ => VecEncoding::Text(self.shadow(&format!("metadatatext{number:02}"), 2)?),
                };
                self.add_slot(name, declared, &format!("metadatachunks{number:02}"), slot)?;
            }
        }
        Ok(())
    }

    /// Adds a column whose values are slots in the shadow table with this suffix.
    fn add_slot(
        &mut self,
        name: &str,
        declared: &str,
        suffix: &str,
        slot: VecEncoding,
    ) -> Result<(), String> {
        // The table of chunks has at least `(chunk_id, size, validity, rowids)`, and the other
        // `(rowid, blob)`.
        let chunks = self.shadow("chunks", 4)?;
        let table = self.shadow(suffix, 2)?;
        self.add(
            name,
            declared,
            ColumnStorage::Slot {
                chunks,
                table,
                slot,
            },
        );
        Ok(())
    }
}

/// Returns the arguments that declare columns, as opposed to options.
fn column_arguments(call: &ModuleCall) -> impl Iterator<Item = &ModuleArgument> {
    call.arguments
        .iter()
        .filter(|argument| argument.value.is_none() && !argument.text.is_empty())
}

/// Returns the declared type and the size in bytes. Other options, such as the indexes of later
/// releases, may change the storage. `words` follow the column's name, as in `float 768`.
fn vector_type(words: &[&str]) -> Option<(String, usize)> {
    let ([element, dimensions] | [element, dimensions, "distance_metric", _]) = words else {
        return None;
    };
    let dimensions = usize::from(dimensions.parse::<u16>().ok()?);
    match *element {
        "float" | "float32" | "f32" => Some((format!("FLOAT[{dimensions}]"), 4 * dimensions)),
        "int8" | "i8" => Some((format!("INT8[{dimensions}]"), dimensions)),
        "bit" => Some(("BLOB".into(), dimensions / 8)),
        _ => None,
    }
}

fn scalar_type(word: &str) -> Option<&'static str> {
    match word {
        "bool" | "boolean" => Some("BOOLEAN"),
        "int" | "integer" | "int64" | "integer64" => Some("INTEGER"),
        "float" | "double" | "float64" | "f64" => Some("REAL"),
        "text" => Some("TEXT"),
        "blob" => Some("BLOB"),
        _ => None,
    }
}
