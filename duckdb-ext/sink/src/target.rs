//! Locates a mirror, and builds its qualified names and DDL statements.

use std::collections::HashSet;
use std::ops::Deref;
use std::sync::Arc;
use std::time::Duration;

use crate::catalog_location::{CatalogLocation, top_level_schemas};
use crate::costs::{self, Costs};
use maniac_duckdb_host::sessions::Sessions;
use maniac_duckdb_host::{Fault, Release, Row, Session};
use maniac_model::error::{Error, Result};
use maniac_model::schema::{ColumnType, MirrorTable, Names, Step, TimeZone, typed_literal};
use maniac_model::source::SourceTable;
use maniac_model::sql::{Joined, Name, Sql, ident, literal, sql};
use parking_lot::Mutex;

/// The schema that holds a mirror, in a DuckDB database or in a [`Lake`].
///
/// The tables of an ordinary DuckDB database are called *native* tables.
#[derive(Clone, Debug)]
pub struct Target {
    /// The name of the attached database.
    pub catalog: Name,
    /// The name of the schema.
    pub schema: Name,
    kind: TargetKind,
    /// The location of a lake's catalog.
    pub(crate) location: Option<CatalogLocation>,
    /// Decides the type of the timestamps in new tables. Only an attach sets it.
    pub time_zone: TimeZone,
}

/// Equal targets are the same place, whatever a mirror writes there.
impl PartialEq for Target {
    fn eq(&self, other: &Target) -> bool {
        let Target {
            catalog,
            schema,
            kind,
            location,
            time_zone: _,
        } = self;
        *catalog == other.catalog
            && *schema == other.schema
            && *kind == other.kind
            && *location == other.location
    }
}

/// The types in `duckdb_databases()` that can hold a mirror, as a list of SQL literals.
pub const DATABASE_TYPES: &str = "'duckdb', 'ducklake'";

/// Selects a target's sink.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum TargetKind {
    Native,
    HotTier,
    Lake,
}

/// A target in a DuckLake, which is called a *lake*. The features that exist only for a lake
/// receive one of these.
///
/// A lake keeps its rows in Parquet files, and lists those in its
/// [catalog](crate::CatalogLocation). Each commit makes a *snapshot*, which is a numbered state of
/// the whole lake.
#[derive(Clone, Copy)]
pub struct Lake<'t>(&'t Target);

impl Deref for Lake<'_> {
    type Target = Target;

    fn deref(&self) -> &Target {
        self.0
    }
}

impl Lake<'_> {
    /// Returns the qualified name of one of DuckLake's functions.
    pub fn function(&self, name: &'static str) -> Sql {
        self.0.function(name)
    }

    /// Returns a FROM item with the lake's options, whose `scope_entry` has no quotes.
    pub fn options(&self) -> Sql {
        self.0.options()
    }

    /// Returns the qualified name of the schema that contains the tables of the lake's catalog.
    ///
    /// # Panics
    /// If the target comes from [`Target::for_reading`].
    pub fn metadata(&self) -> Sql {
        self.0.metadata()
    }
}

/// A row of `duckdb_databases()`.
struct AttachedDatabase {
    name: Name,
    /// The database's type, such as `duckdb` or `ducklake`.
    kind: String,
    is_read_only: bool,
}

impl AttachedDatabase {
    fn list(session: &Session) -> Result<Vec<AttachedDatabase>> {
        let rows = session.catalog_query(
"SELECT database_name, type, readonly::VARCHAR FROM duckdb_databases() WHERE NOT internal ORDER BY 1",
)?;
        let mut databases = Vec::new();
        for mut row in rows.iter().cloned().map(Row::from) {
            let name = row.get()?;
            let Some(kind) = row.optional()? else {
                continue;
            };
            let is_read_only = row.optional()?.unwrap_or(false);
            databases.push(AttachedDatabase {
                name,
                kind,
                is_read_only,
            });
        }
        Ok(databases)
    }
}

/// Returns the error for a name that is not attached. It lists the lakes or the other databases.
fn not_attached(name: &str, is_lake: bool, databases: &[AttachedDatabase]) -> Error {
    let names: Vec<&str> = databases
        .iter()
        .filter(|database| (database.kind == "ducklake") == is_lake)
        .map(|database| database.name.as_str())
        .collect();
    let attached = if names.is_empty() {
        "none".to_string()
    } else {
        names.join(", ")
    };
    if is_lake {
        Error::input(format!(
            "no DuckLake named \"{name}\" is attached (attached: {attached}): run ATTACH 'ducklake:<path>' AS {} first",
            ident(name)
        ))
    } else {
        Error::input(format!(
            "no database named \"{name}\" is attached (attached: {attached})"
        ))
    }
}

impl Target {
    /// Resolves the named lake, the named database, or else the default database.
    ///
    /// # Errors
    /// Returns an input error if the database is not attached, is read-only, or has an unsupported
    /// type.
    pub fn find(
        session: &Session,
        lake: Option<&str>,
        database: Option<&str>,
        schema: &str,
    ) -> Result<Target> {
        let databases = AttachedDatabase::list(session)?;
        let requested = match lake.or(database) {
            Some(name) => name.to_string(),
            None => session
                .catalog_value("SELECT current_database()")?
                .unwrap_or_default(),
        };
        let Some(attached) = databases.iter().find(|attached| attached.name == requested) else {
            return Err(not_attached(&requested, lake.is_some(), &databases));
        };

        let catalog = &attached.name;
        let kind = &attached.kind;
        // A lake may also be named as `database`, but `lake` must name a lake.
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
        if attached.is_read_only {
            return Err(Error::input(format!(
                "{catalog} is attached read only, and a mirror has to write to it"
            )));
        }
        Target::of_database_type(session, kind, catalog.clone(), schema.into())
    }

    /// Returns an untiered target in a database whose type in `duckdb_databases()` is `kind`.
    ///
    /// # Errors
    /// Fails if a lake's catalog cannot be located.
    pub fn of_database_type(
        session: &Session,
        kind: &str,
        catalog: Name,
        schema: Name,
    ) -> Result<Target> {
        let mut target = Target::for_reading(&catalog, &schema, kind);
        if target.is_lake() {
            target.location = Some(CatalogLocation::resolve(session, &catalog)?);
        }
        Ok(target)
    }

    /// Returns a target that can only name and read tables, without locating a lake's catalog.
    /// `kind` is one of [`DATABASE_TYPES`].
    pub fn for_reading(catalog: &str, schema: &str, kind: &str) -> Target {
        Target {
            catalog: catalog.into(),
            schema: schema.into(),
            kind: match kind {
                "ducklake" => TargetKind::Lake,
                _ => TargetKind::Native,
            },
            location: None,
            time_zone: TimeZone::default(),
        }
    }

    /// Returns the same schema as a hot tier, whose tables must obey a lake's restrictions.
    pub fn as_hot_tier(&self) -> Target {
        Target {
            kind: TargetKind::HotTier,
            ..self.clone()
        }
    }

    /// Returns the same schema with the restrictions of another target. It serves to find out
    /// whether the schema's definitions would work there.
    pub fn with_kind_of(&self, other: &Target) -> Target {
        Target {
            kind: other.kind,
            ..self.clone()
        }
    }

    /// Returns the option of `maniac_attach` that names the target's database.
    pub fn option(&self) -> &'static str {
        if self.is_lake() { "lake" } else { "database" }
    }

    /// Returns the estimated costs of applying changes and of reloading a table.
    pub fn costs(&self) -> &'static Costs {
        if self.is_lake() {
            &costs::LAKE
        } else {
            &costs::NATIVE
        }
    }

    /// Returns true if one transaction can alter a table and then rename it.
    pub fn renames_altered(&self) -> bool {
        !self.is_lake() || !Fault::RenameLosesAlterations.is_present()
    }

    /// Returns true if the tables are in a DuckLake.
    ///
    /// Other processes can read and change a lake at any time, and can follow a table's changes.
    /// Each statement opens files. Its tables have partitions and a sort order, but no indexes.
    pub fn is_lake(&self) -> bool {
        self.kind == TargetKind::Lake
    }

    /// Returns true if the tables are DuckDB's own, also in a hot tier.
    pub fn is_native(&self) -> bool {
        !self.is_lake()
    }

    /// Returns true for native tables above a lake tier, which has all of their rows too.
    pub fn is_hot_tier(&self) -> bool {
        self.kind == TargetKind::HotTier
    }

    /// Returns true if the rows are written to Parquet files, here or in the lake tier. That
    /// restricts the columns' types, and allows partitions instead of indexes.
    pub fn ends_in_parquet(&self) -> bool {
        self.kind != TargetKind::Native
    }

    /// Returns the lake, if the target is in one.
    pub fn as_lake(&self) -> Option<Lake<'_>> {
        self.is_lake().then_some(Lake(self))
    }

    /// Returns the lock with which the mirrors of this database take turns, if they must.
    pub fn lock(&self, sessions: &Sessions) -> Option<Arc<Mutex<()>>> {
        self.is_lake().then(|| sessions.lake(&self.catalog))
    }

    /// Returns true for a lake whose catalog is in PostgreSQL.
    pub fn is_in_postgres(&self) -> bool {
        self.location
            .as_ref()
            .is_some_and(|location| location.is_postgres)
    }

    /// Returns true for a lake whose catalog is a SQLite file.
    pub fn is_in_sqlite(&self) -> bool {
        self.location
            .as_ref()
            .is_some_and(|location| location.is_sqlite)
    }

    /// Returns the default batch interval of a lake. Every batch leaves a snapshot and files, and
    /// object storage bills each of them. Returns `None` for a target that is not a lake.
    pub fn batch_interval(&self) -> Option<Duration> {
        let location = self.location.as_ref()?;
        let seconds = if location.has_remote_files { 60 } else { 2 };
        Some(Duration::from_secs(seconds))
    }

    /// Returns true if columns can be HUGEINT. Parquet files would store them as DOUBLE.
    pub fn has_hugeint(&self) -> bool {
        !self.ends_in_parquet()
    }

    /// Returns the reason why a column cannot have this type, or `None` if it can.
    pub fn unsupported_type(&self, data_type: &str) -> Option<&'static str> {
        if !self.ends_in_parquet() {
            return None;
        }
        Target::unsupported_in_lake(data_type)
    }

    /// Returns the reserved column names of the tier that later receives this target's rows.
    pub fn downstream_reserved_names(&self) -> Option<Names> {
        let is_hot_tier = self.kind == TargetKind::HotTier;
        // The `true` selects the names that a lake reserves.
        is_hot_tier.then(|| Names::of_columns(true))
    }

    /// Returns the fully qualified name of a table.
    pub fn table(&self, name: &str) -> Sql {
        sql!("{}.{}", self.schema_name(), ident(name))
    }

    /// Returns the [columns](maniac_duckdb_host::columns) of a table, or `None` if it is missing.
    pub fn columns(
        &self,
        session: &Session,
        table: &str,
    ) -> Option<Vec<(Name, Option<ColumnType>)>> {
        let columns = maniac_duckdb_host::columns(session, &self.catalog, &self.schema, table)?;
        let named = |(name, data_type)| (Name::from(name), data_type);
        Some(columns.into_iter().map(named).collect())
    }

    /// Returns a FROM item with the schema's rows of `duckdb_tables()` or a similar function, which
    /// reads the catalogs of all attached databases.
    pub fn listing(&self, objects: &'static str) -> Sql {
        let catalog = literal(&self.catalog);
        let schema = literal(&self.schema);
        let is_own = sql!(
            "lower(database_name) = lower({catalog}) AND lower(schema_name) = lower({schema})"
        );
        if !Release::DUCKDB_2.is_reached() {
            return sql!("(FROM duckdb_{objects}() WHERE {is_own})");
        }
        // A schema within another one may have the same name.
        let schema_oid = if objects == "schemas" {
            "oid"
        } else {
            "schema_oid"
        };
        sql!(
            "(FROM duckdb_{objects}() WHERE {is_own} AND {schema_oid} NOT IN \
             (SELECT oid FROM duckdb_schemas() WHERE parent_schema IS NOT NULL))"
        )
    }

    /// Returns the names of the schema's tables and views, including views that fail to bind.
    ///
    /// # Errors
    /// Fails if the catalog of any attached database cannot be read.
    pub fn relation_names(&self, session: &Session) -> Result<Vec<Name>> {
        let tables = self.listing("tables");
        let views = self.listing("views");
        let rows = session.query(&sql!(
            "SELECT table_name FROM {tables} UNION ALL SELECT view_name FROM {views}"
        ))?;
        Ok(rows
            .into_iter()
            .flatten()
            .flatten()
            .map(Name::from)
            .collect())
    }

    /// Checks that none of `names` is among the `taken` names of the schema's tables and views.
    ///
    /// # Errors
    /// Returns an input error if one is.
    pub fn check_names_free(&self, taken: &[Name], names: &[Name]) -> Result<()> {
        let taken: HashSet<&Name> = taken.iter().collect();
        match names.iter().find(|name| taken.contains(name)) {
            None => Ok(()),
            Some(name) => Err(Error::input(format!(
                "{} has a table {name} that is not a mirror's: rename it, or choose another schema with \
                 schema := '...'",
                self.display_name()
            ))),
        }
    }

    /// Returns the names and the types of a table's or view's columns, as DESCRIBE prints them. A
    /// native table with ordinary types needs no statement.
    ///
    /// # Errors
    /// Fails if the table is missing or unreadable.
    pub fn describe(&self, session: &Session, table: &str) -> Result<Vec<(Name, String)>> {
        if !self.is_lake()
            && let Some(columns) = self.describe_without_statement(session, table)
        {
            return Ok(columns);
        }
        let mut columns = Vec::new();
        for row in session.query(&sql!("DESCRIBE {}", self.table(table)))? {
            let mut row = Row::from(row);
            let name = row.get()?;
            let data_type = row.get()?;
            columns.push((name, data_type));
        }
        Ok(columns)
    }

    /// Returns `None` if the table is missing, or if one of its types is not a [`ColumnType`].
    fn describe_without_statement(
        &self,
        session: &Session,
        table: &str,
    ) -> Option<Vec<(Name, String)>> {
        self.columns(session, table)?
            .into_iter()
            .map(|(name, data_type)| Some((name, data_type?.to_string())))
            .collect()
    }

    /// Returns the FROM item by which a view definition should refer to a table.
    ///
    /// The database is omitted, because its file may later be attached under another name, unless
    /// it has the same name as the schema. The schema is included so that a temporary table cannot
    /// shadow the table.
    pub fn table_in_view(&self, name: &str) -> Sql {
        if self.schema == self.catalog {
            // DuckDB 2.0 strips a view's own database from the names in it, and then rejects the
            // rest as ambiguous. It leaves a string alone.
            sql!("query({})", literal(&sql!("FROM {}", self.table(name))))
        } else {
            sql!("{}.{}", ident(&self.schema), ident(name))
        }
    }

    /// Returns false if the database has been detached.
    ///
    /// # Errors
    /// Fails if DuckDB rejects the query.
    pub fn is_attached(&self, session: &Session) -> Result<bool> {
        let found = session.value(&sql!(
            "SELECT database_name FROM duckdb_databases() WHERE lower(database_name) = lower({})",
            literal(&self.catalog)
        ))?;
        Ok(found.is_some())
    }

    /// Returns the target for another schema of the same database.
    pub fn with_schema(&self, schema: &str) -> Target {
        Target {
            schema: schema.into(),
            ..self.clone()
        }
    }

    /// Returns the qualified name of a lake's function. It includes `main`, because the lake's name
    /// alone could also denote a schema of the default database.
    pub(crate) fn function(&self, name: &'static str) -> Sql {
        sql!("{}.main.{name}", ident(&self.catalog))
    }

    /// Returns the qualified name of the schema that contains the tables of the lake's catalog.
    ///
    /// # Panics
    /// If the target is not a lake.
    pub(crate) fn metadata(&self) -> Sql {
        self.location
            .as_ref()
            .expect("a lake has a catalog")
            .prefix()
    }

    /// Returns a FROM item with the rows of DuckLake's `options()`. Their `scope_entry` has the plain
    /// names of a schema and a table with a dot between them, which DuckDB 2.0 would quote.
    pub(crate) fn options(&self) -> Sql {
        const UNQUOTED: &str = r#"array_to_string(list_transform(
            regexp_extract_all(scope_entry, '"(?:[^"]|"")*"|[^.]+'),
            lambda name: if(starts_with(name, '"'), replace(name[2:-2], '""', '"'), name)), '.')"#;
        let options = self.function("options");
        if !Release::DUCKDB_2.is_reached() {
            return sql!("{options}()");
        }
        sql!("(SELECT * REPLACE ({UNQUOTED} AS scope_entry) FROM {options}())")
    }

    /// Returns a subquery for the id of the schema in the lake's catalog.
    pub(crate) fn schema_id(&self) -> Sql {
        let catalog = self.metadata();
        let schema = literal(&self.schema);
        // DuckDB ignores the case of ASCII letters only, so `lower()` would match too much.
        let lower = |name| {
            sql!("translate({name}, 'ABCDEFGHIJKLMNOPQRSTUVWXYZ', 'abcdefghijklmnopqrstuvwxyz')")
        };
        let is_named = sql!("{} = {}", lower(Sql::new("schema_name")), lower(schema));
        sql!(
            "(SELECT schema_id FROM {} WHERE {is_named})",
            top_level_schemas(&catalog)
        )
    }

    /// Returns the path of the database or of the lake's catalog, or `None` if it is in memory.
    ///
    /// # Errors
    /// Fails if DuckDB rejects a statement.
    pub fn file(&self, session: &Session) -> Result<Option<String>> {
        let name = literal(&self.catalog);
        let path = session.catalog_value(&sql!(
            "SELECT path FROM duckdb_databases() WHERE database_name = {name}"
        ))?;
        Ok(path.map(|path| path.strip_prefix("duckdb:").unwrap_or(&path).to_owned()))
    }

    /// Returns the qualified name of the schema.
    pub fn schema_name(&self) -> Sql {
        sql!("{}.{}", ident(&self.catalog), ident(&self.schema))
    }

    /// Returns an unquoted name for messages, such as `lake.shop`.
    pub fn display_name(&self) -> String {
        format!("{}.{}", self.catalog, self.schema)
    }

    /// Defines the mirror of a source table without a mapping. It claims its name from `names`.
    pub fn define(&self, source: &SourceTable, names: &mut Names) -> MirrorTable {
        MirrorTable::of_source(source, names, &self.reserved_names()).in_zone(self.time_zone)
    }

    /// Returns the names that columns cannot have.
    pub fn reserved_names(&self) -> Names {
        Names::of_columns(self.is_lake())
    }

    /// Runs a DELETE, UPDATE or MERGE, and returns the number of changed rows. A lake takes a
    /// separate path, because DuckLake lists the table's files whenever it plans a statement.
    ///
    /// # Errors
    /// Fails if DuckDB rejects a statement.
    pub fn change(&self, session: &Session, sql: &Sql) -> Result<u64> {
        if self.is_lake() {
            session.run_on_files(sql)
        } else {
            session.run(sql)
        }
    }

    /// Returns the reason and a remedy if a lake cannot store the type.
    pub fn unsupported_in_lake(kind: &str) -> Option<&'static str> {
        const REFUSED: [(&str, &str); 3] = [
            (
                "HUGEINT",
                "a lake's files have no HUGEINT: cast it to DECIMAL(38, 0), DOUBLE or VARCHAR",
            ),
            ("UNION(", "a lake has no UNION: cast it to VARCHAR"),
            (
                "INTERVAL",
                "a lake's files have no exact INTERVAL: take its epoch(), or cast it to VARCHAR",
            ),
        ];
        REFUSED
            .into_iter()
            .find(|(refused, _)| kind.contains(refused))
            .map(|(_, why)| why)
    }

    /// Returns the CREATE TABLE statement.
    pub(crate) fn create_table(&self, table: &MirrorTable) -> Sql {
        self.create_compressed_table(table, &[])
    }

    /// Returns the CREATE TABLE statement of a native table that compresses the columns with these
    /// indexes with FSST.
    pub(crate) fn create_compressed_table(
        &self,
        table: &MirrorTable,
        fsst_columns: &[usize],
    ) -> Sql {
        let mut columns = Vec::new();
        for (index, (name, data_type)) in table.output_columns().into_iter().enumerate() {
            let method = if fsst_columns.contains(&index) {
                " USING COMPRESSION fsst"
            } else {
                ""
            };
            columns.push(sql!("{} {data_type}{method}", ident(name)));
        }
        sql!(
            "CREATE TABLE {} ({})",
            self.table(&table.name),
            columns.iter().joined(", ")
        )
    }

    /// Returns the statement for a schema change step.
    ///
    /// # Errors
    /// Fails if the default of an added column does not fit its type.
    pub(crate) fn statement(&self, step: &Step) -> Result<Sql> {
        let alter = |table: &str| sql!("ALTER TABLE {}", self.table(table));
        Ok(match step {
            // A user may have dropped the table already, hence IF EXISTS.
            Step::Drop { table } => sql!("DROP TABLE IF EXISTS {}", self.table(table)),
            Step::RenameTable { from, to } => sql!("{} RENAME TO {}", alter(from), ident(to)),
            Step::RenameColumn { table, from, to } => {
                sql!(
                    "{} RENAME COLUMN {} TO {}",
                    alter(table),
                    ident(from),
                    ident(to)
                )
            }
            Step::DropColumn { table, column } => {
                sql!("{} DROP COLUMN {}", alter(table), ident(column))
            }
            Step::AddColumn {
                table,
                column,
                default,
            } => {
                let value = typed_literal(default, column.column_type).ok_or_else(|| {
                    let name = &column.name;
                    let default = maniac_model::schema::show(default);
                    Error::source(format!(
                        "column {name} of table {table} cannot have the default {default}"
                    ))
                })?;
                let value = default_for(&value, column.column_type);
                sql!(
                    "{} ADD COLUMN {} {}{value}",
                    alter(table),
                    ident(&column.name),
                    column.column_type
                )
            }
        })
    }
}

/// Returns the DEFAULT clause of an added column, without any outer cast.
///
/// DuckLake accepts only plain literals. DuckDB 1.5 turns a cast into an UPDATE of all rows, and
/// cannot replay a cast to JSON from its write-ahead log, so the database would not open after a
/// crash.
fn default_for(value: &Sql, column: ColumnType) -> Sql {
    if value == "NULL" {
        return Sql::default();
    }
    let suffix = format!(" AS {column})");
    let plain = value
        .strip_prefix("CAST(")
        .and_then(|rest| rest.strip_suffix(&suffix))
        .unwrap_or(value);
    sql!(" DEFAULT {}", Sql::unchecked(plain))
}
