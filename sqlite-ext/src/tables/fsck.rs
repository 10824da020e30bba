//! `maniac_fsck([path])`: one row per corruption, in the open store or the one at `path`.

use std::path::Path;

use maniac_history::relations::{self, Relation, Rows};
use maniac_store::KeyChoice;
use rusqlite::types::Value;

use super::table_function::{TableFunction, text_argument};
use crate::errors::VfsResult;
use crate::session::Session;

pub struct Fsck;

impl TableFunction for Fsck {
    const RELATION: Relation = relations::FSCK;
    const ARGUMENTS: &'static [(&'static str, &'static str)] = &[("path", "TEXT")];
    const IS_INNOCUOUS: bool = false;

    fn rows(Session { database, .. }: &mut Session, _: &[Option<Value>]) -> VfsResult<Rows> {
        Ok(relations::fsck(database.store().fsck().check()?))
    }

    /// Checks a store by path, because a corrupt store may fail to open.
    fn rows_without_store(arguments: &[Option<Value>]) -> VfsResult<Option<Rows>> {
        let Some(path) = text_argument(&arguments[0], "path")? else { return Ok(None) };
        Ok(Some(relations::fsck(maniac_store::fsck(
            Path::new(&path),
            maniac_remote::open_options(),
            &KeyChoice::Ambient,
        )?)))
    }
}
