//! `maniac_migrations`: one row per online migration.

use maniac_history::relations::{self, Relation, Rows};
use rusqlite::types::Value;

use super::table_function::TableFunction;
use crate::errors::VfsResult;
use crate::vfs::Database;

pub struct Migrations;

impl TableFunction for Migrations {
    const RELATION: Relation = relations::MIGRATIONS;

    fn rows(database: &mut Database, _: &[Option<Value>]) -> VfsResult<Rows> {
        Ok(relations::migrations(database.store())?)
    }
}
