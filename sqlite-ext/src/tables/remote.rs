//! `maniac_remote`: one row if the store is uploaded to object storage.

use maniac_history::relations::{self, Relation, Rows};
use rusqlite::types::Value;

use super::table_function::TableFunction;
use crate::errors::VfsResult;
use crate::vfs::Database;

pub struct Remote;

impl TableFunction for Remote {
    const RELATION: Relation = relations::REMOTE;

    fn rows(database: &mut Database, _: &[Option<Value>]) -> VfsResult<Rows> {
        Ok(relations::remote(database.store())?)
    }
}
