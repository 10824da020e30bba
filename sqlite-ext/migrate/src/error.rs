//! The crate's error type.

use maniac_base::Kind;
use maniac_merge::Conflict;
use maniac_sqlite_host::HostError;

pub(crate) type Result<T, E = MigrateError> = std::result::Result<T, E>;

/// An error in a step of a migration. Repeating the step is always safe.
#[derive(Debug, thiserror::Error)]
#[allow(
    missing_docs,
    reason = "the messages explain the variants and their fields"
)]
pub enum MigrateError {
    #[error(transparent)]
    Host(HostError),
    #[error(
        "there is no migration \"{name}\" on this branch; maniac_migrations lists them with their branches"
    )]
    NotFound { name: String },
    #[error(
        "migration \"{name}\" exists with another script or setting of foreign_keys: choose another name, \
         or call maniac_migration_drop"
    )]
    Exists { name: String },
    #[error(
        "migration \"{name}\" was undone after its cutover: call maniac_migration_start to run it again"
    )]
    Undone { name: String },
    #[error(
        "migration \"{name}\" has already run, and the history does not show whether this branch still has its \
         effect. If it does, skip the script. To run it again, choose another name (maniac migrate --name)"
    )]
    EffectUnknown { name: String },
    #[error("the script {0}")]
    BadScript(&'static str),
    #[error("{statement} cannot run online: {reason}")]
    Refused { statement: String, reason: String },
    #[error("table {table}: its columns hide all names of its rowid")]
    HiddenRowid { table: String },
    #[error("the row {row} of {table} is rejected: {reason}")]
    Rejected {
        table: String,
        row: String,
        reason: String,
    },
    /// The work branch can no longer follow its source.
    #[error("{0}")]
    Diverged(String),
    #[error(
        "the cutover of \"{name}\" is held: {reason}. Change or delete that row and try again, or call \
         maniac_migration_rollback"
    )]
    Held { name: String, reason: String },
    #[error("migration \"{name}\" has failed, and its source is unchanged: {reason}")]
    Failed { name: String, reason: String },
    #[error("the migration was interrupted")]
    Interrupted,
    #[error(
        "the schema has changed since the cutover of \"{name}\": roll back the later change first, or discard all \
         writes since with maniac_reset"
    )]
    SchemaChanged { name: String },
    #[error("the old schema cannot hold {} of the rows written since the cutover, nothing changed; SELECT * FROM \
         maniac_conflicts lists them. Change these rows, or write a migration in the other direction", .0.len())]
    LostWrites(Vec<Conflict>),
}

impl MigrateError {
    /// Returns the category of the error, from which the extension derives its result code.
    pub fn kind(&self) -> Kind {
        match self {
            MigrateError::Host(error) => error.kind,
            MigrateError::NotFound { .. } => Kind::NotFound,
            MigrateError::Exists { .. } => Kind::Exists,
            MigrateError::Diverged(_) => Kind::Misuse,
            MigrateError::Interrupted => Kind::Interrupted,
            _ => Kind::Input,
        }
    }
}

impl<E: Into<HostError>> From<E> for MigrateError {
    fn from(error: E) -> MigrateError {
        MigrateError::Host(error.into())
    }
}
