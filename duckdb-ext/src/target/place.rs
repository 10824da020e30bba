//! Where a mirror lives: a schema of a DuckDB database or of a DuckLake, and the statements that differ between them.

use crate::error::{Error, Result};
use crate::host::Session;
use crate::schema::{ColumnType, MirrorTable, Names, Step, literal, quote, quote_text};

#[derive(Clone, Debug, PartialEq)]
pub struct Target {
    pub catalog: String,
    pub schema: String,
    /// It is a DuckLake.
    pub lake: bool,
    /// Its rows get into a lake: it is one, or the native half of a tiered mirror.
    pub has_lake: bool,
}

impl Target {
    /// Finds the database that a mirror asks for: a DuckLake, another attached database, or the default one.
    pub fn find(session: &Session, lake: Option<&str>, database: Option<&str>, schema: &str) -> Result<Target> {
        if lake.is_some() && database.is_some() {
            return Err(Error::input("lake := and database := name two targets; give one of them"));
        }
        let rows = session.query(
            "SELECT database_name, type, readonly::VARCHAR FROM duckdb_databases() WHERE NOT internal ORDER BY 1",
        )?;
        let databases: Vec<(String, String, bool)> = rows
            .into_iter()
            .filter_map(|row| match <[Option<String>; 3]>::try_from(row) {
                Ok([Some(name), Some(kind), readonly]) => Some((name, kind, readonly.as_deref() == Some("true"))),
                _ => None,
            })
            .collect();
        let wanted = match lake.or(database) {
            Some(name) => name.to_string(),
            None => session.value("SELECT current_database()")?.unwrap_or_default(),
        };
        let known = || {
            let of_kind = databases.iter().filter(|(_, kind, _)| (kind == "ducklake") == lake.is_some());
            let names: Vec<&str> = of_kind.map(|(name, ..)| name.as_str()).collect();
            if names.is_empty() { "none".to_string() } else { names.join(", ") }
        };
        let Some((catalog, kind, readonly)) = databases.iter().find(|(name, ..)| name.eq_ignore_ascii_case(&wanted))
        else {
            return Err(Error::input(match lake {
                Some(_) => format!(
                    "no DuckLake named \"{wanted}\" is attached (attached: {}): run ATTACH 'ducklake:<path>' AS {} first",
                    known(),
                    quote(&wanted)
                ),
                None => format!("no database named \"{wanted}\" is attached (attached: {})", known()),
            }));
        };
        match (lake, kind.as_str()) {
            (Some(_), "ducklake") | (None, "duckdb" | "ducklake") => {}
            (Some(_), _) => {
                return Err(Error::input(format!(
                    "{catalog} is not a DuckLake but a database of type {kind}; use database := '{catalog}' for tables in it"
                )));
            }
            (None, _) => {
                return Err(Error::input(format!(
                    "{catalog} is of type {kind}, which cannot hold a mirror: give a DuckDB database or a DuckLake"
                )));
            }
        }
        if *readonly {
            return Err(Error::input(format!("{catalog} is attached read only, and a mirror has to write to it")));
        }
        let lake = kind == "ducklake";
        Ok(Target { catalog: catalog.clone(), schema: schema.to_string(), lake, has_lake: lake })
    }

    /// A table's full name for SQL.
    pub fn table(&self, name: &str) -> String {
        format!("{}.{}", self.schema_name(), quote(name))
    }

    /// A table's name for a view. Without the database's, which may be another one when its file is opened again, unless the
    /// schema's name means the database too. With the schema's, before which DuckDB looks for a user's temporary table.
    pub fn table_in_view(&self, name: &str) -> String {
        match self.schema.eq_ignore_ascii_case(&self.catalog) {
            true => self.table(name),
            false => format!("{}.{}", quote(&self.schema), quote(name)),
        }
    }

    /// Another schema of the same database.
    pub fn beside(&self, schema: &str) -> Target {
        Target { schema: schema.to_string(), ..self.clone() }
    }

    /// A function of the lake's. With its schema: a lake's name alone is ambiguous where the default database has a schema of
    /// that name.
    pub fn function(&self, name: &str) -> String {
        format!("{}.main.{name}", quote(&self.catalog))
    }

    /// The name under which DuckLake attaches the lake's catalog, unless it is told another.
    pub fn metadata_database(&self) -> String {
        format!("__ducklake_metadata_{}", self.catalog)
    }

    /// Returns the path of the database or of the lake's catalog; `None` in memory.
    pub fn file(&self, session: &Session) -> Result<Option<String>> {
        let name = quote_text(&self.catalog);
        let path = session.value(&format!("SELECT path FROM duckdb_databases() WHERE database_name = {name}"))?;
        Ok(path.map(|path| path.strip_prefix("duckdb:").unwrap_or(&path).to_owned()))
    }

    pub fn schema_name(&self) -> String {
        format!("{}.{}", quote(&self.catalog), quote(&self.schema))
    }

    /// `lake.shop`, for messages.
    pub fn shown(&self) -> String {
        format!("{}.{}", self.catalog, self.schema)
    }

    /// Names that columns can't have.
    pub fn reserved_names(&self) -> Names {
        Names::of_columns(self.lake)
    }

    /// Whether columns can be HUGEINTs. Parquet files have DOUBLEs for them.
    pub fn has_hugeint(&self) -> bool {
        !self.has_lake
    }

    /// Runs a DELETE, UPDATE or MERGE of one of its tables, and returns how many rows that changed. Each time that one is
    /// planned, DuckLake lists the table's files.
    pub fn change(&self, session: &Session, sql: &str) -> Result<u64> {
        if self.lake { session.run_on_files(sql) } else { session.run(sql) }
    }

    /// Why a lake can't keep values of a type, with the way out.
    pub fn lake_refuses(kind: &str) -> Option<&'static str> {
        const REFUSED: [(&str, &str); 3] = [
            ("HUGEINT", "a lake's files have no HUGEINT: cast it to DECIMAL(38, 0), DOUBLE or VARCHAR"),
            ("UNION(", "a lake has no UNION: cast it to VARCHAR"),
            ("INTERVAL", "a lake's files have no exact INTERVAL: take its epoch(), or cast it to VARCHAR"),
        ];
        REFUSED.into_iter().find(|(refused, _)| kind.contains(refused)).map(|(_, why)| why)
    }

    pub fn has_indexes(&self) -> bool {
        !self.lake
    }

    /// Whether a table can be told how to partition and sort its rows. If not, they stay in the order in which they came.
    pub fn has_layouts(&self) -> bool {
        self.lake
    }

    /// The statement that makes a mirror's table, before it is filled, with the columns of texts that hardly repeat.
    pub fn create_table(&self, table: &MirrorTable, unrepeated: &[usize]) -> String {
        let columns = table.shown().into_iter().enumerate().map(|(place, (name, data_type))| {
            let method = if unrepeated.contains(&place) { " USING COMPRESSION fsst" } else { "" };
            format!("{} {data_type}{method}", quote(name))
        });
        format!("CREATE TABLE {} ({})", self.table(&table.name), columns.collect::<Vec<_>>().join(", "))
    }

    /// The statement for a step.
    pub fn statement(&self, step: &Step) -> Result<String> {
        let alter = |table: &str| format!("ALTER TABLE {}", self.table(table));
        Ok(match step {
            // Somebody may have dropped it here already.
            Step::Drop { table } => format!("DROP TABLE IF EXISTS {}", self.table(table)),
            Step::RenameTable { from, to } => format!("{} RENAME TO {}", alter(from), quote(to)),
            Step::RenameColumn { table, from, to } => {
                format!("{} RENAME COLUMN {} TO {}", alter(table), quote(from), quote(to))
            }
            Step::DropColumn { table, column } => format!("{} DROP COLUMN {}", alter(table), quote(column)),
            Step::AddColumn { table, column, default } => {
                let value = literal(default, column.column_type).ok_or_else(|| {
                    let (name, default) = (&column.name, crate::schema::show(default));
                    Error::source(format!("column {name} of table {table} cannot have the default {default}"))
                })?;
                let value = default_for(&value, column.column_type);
                format!("{} ADD COLUMN {} {}{value}", alter(table), quote(&column.name), column.column_type)
            }
        })
    }
}

/// The DEFAULT clause of an added column. DuckLake takes only plain literals there, and so does DuckDB 1.5 in one statement:
/// of a cast it makes an UPDATE of all rows. It could not replay one to JSON from its write-ahead log either, so that the
/// database could not be opened after a crash.
fn default_for(value: &str, column: ColumnType) -> String {
    if value == "NULL" {
        return String::new();
    }
    let suffix = format!(" AS {column})");
    let plain = value.strip_prefix("CAST(").and_then(|rest| rest.strip_suffix(&suffix)).unwrap_or(value);
    format!(" DEFAULT {plain}")
}
