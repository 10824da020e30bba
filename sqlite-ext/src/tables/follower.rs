//! `maniac_follower`: one row if the store follows a plain file.

use maniac_history::relations::{Relation, Rows};
use rusqlite::types::Value;

use super::table_function::TableFunction;
use crate::errors::VfsResult;
use crate::vfs::Database;

pub struct Follower;

impl TableFunction for Follower {
    const RELATION: Relation = maniac_follow::FOLLOWER;

    fn rows(database: &mut Database, _: &[Option<Value>]) -> VfsResult<Rows> {
        Ok(maniac_follow::follower(database.store())?)
    }
}
