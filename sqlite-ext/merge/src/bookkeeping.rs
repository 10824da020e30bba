//! Recognizes the tables in which migration tools record what they have applied.

use maniac_sqlite_format::Table;

/// Each table's name, with the column that names a migration. Other columns hold times and ids that
/// differ between devices. A table without such a column holds a lock or the tool's settings.
const TABLES: &[(&str, Option<&str>)] = &[
    ("__diesel_schema_migrations", Some("version")),
    ("__drizzle_migrations", Some("created_at")), // the time at which the file was generated
    ("__EFMigrationsHistory", Some("MigrationId")),
    ("__EFMigrationsLock", None),
    ("_prisma_migrations", Some("migration_name")),
    ("_sqlx_migrations", Some("version")),
    ("_yoyo_log", None),
    ("_yoyo_migration", Some("migration_id")),
    ("alembic_version", Some("version_num")),
    ("ar_internal_metadata", None),
    ("atlas_schema_revisions", Some("version")),
    ("DATABASECHANGELOG", Some("id")), // Liquibase
    ("DATABASECHANGELOGLOCK", None),
    ("django_migrations", Some("name")),
    ("doctrine_migration_versions", Some("version")),
    ("flyway_schema_history", Some("script")),
    ("goose_db_version", Some("version_id")),
    ("gorp_migrations", Some("id")), // sql-migrate
    ("grdb_migrations", Some("identifier")),
    ("knex_migrations", Some("name")),
    ("knex_migrations_lock", None),
    ("kysely_migration", Some("name")),
    ("kysely_migration_lock", None),
    ("migration_history", Some("version")),
    ("migrations", Some("migration")), // Laravel
    ("migrations", Some("timestamp")), // TypeORM
    ("refinery_schema_history", Some("version")),
    ("room_master_table", Some("identity_hash")),
    ("schema_migrations", Some("version")), // Rails, dbmate, golang-migrate and Ecto
    ("schema_version", Some("version")),
    ("seaql_migrations", Some("version")),
    ("SequelizeMeta", Some("name")),
];

/// An application's own table of this name has more columns than the three of the tools.
const AMBIGUOUS_NAME: &str = "migrations";

/// sqlite-utils, Cloudflare D1 and applications such as `llm` have a table `*_migrations` with no
/// other columns than these, of which the first two are required.
const COMMON_COLUMNS: [&str; 4] = ["name", "applied_at", "id", "migration_set"];

/// A table of a migration tool.
struct ToolTable {
    /// The column that names a migration, if the table lists migrations.
    migration_column: Option<&'static str>,
}

/// Returns `None` for a table of the application.
fn recognize(table: &Table) -> Option<ToolTable> {
    let has = |name: &str| table.position(name).is_some();
    if table.name.ends_with("_migrations")
        && COMMON_COLUMNS[..2].iter().all(|name| has(name))
        && COMMON_COLUMNS.iter().filter(|name| has(name)).count() == table.columns.len()
    {
        return Some(ToolTable {
            migration_column: Some(COMMON_COLUMNS[0]),
        });
    }
    let mut named = TABLES.iter().filter(|(name, _)| table.name == *name);
    // The name alone is no proof, so the table must also have the tool's column.
    let (name, column) = named.find(|(_, column)| column.is_none_or(has))?;
    if *name == AMBIGUOUS_NAME && table.columns.len() != 3 {
        return None;
    }
    Some(ToolTable {
        migration_column: *column,
    })
}

/// Returns true if the table belongs to a migration tool.
pub(crate) fn is_bookkeeping(table: &Table) -> bool {
    recognize(table).is_some()
}

/// Returns the column that names the applied migrations, if the table lists them.
pub(crate) fn migration_column(table: &Table) -> Option<&'static str> {
    recognize(table)?.migration_column
}
