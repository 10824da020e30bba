//! The tables without arguments whose rows both hosts share.

use maniac_history::relations::{self, Relation, Rows};
use rusqlite::types::Value;

use super::table_function::TableFunction;
use crate::errors::VfsResult;
use crate::session::Session;

/// `maniac_branches`: one row per branch.
pub struct Branches;

impl TableFunction for Branches {
    const RELATION: Relation = relations::BRANCHES;

    fn rows(Session { database, .. }: &mut Session, _: &[Option<Value>]) -> VfsResult<Rows> {
        Ok(relations::branches(database.store())?)
    }
}

/// `maniac_follower`: one row if the store follows a plain file.
pub struct Follower;

impl TableFunction for Follower {
    const RELATION: Relation = maniac_follow::FOLLOWER;

    fn rows(Session { database, .. }: &mut Session, _: &[Option<Value>]) -> VfsResult<Rows> {
        Ok(maniac_follow::follower(database.store())?)
    }
}

/// `maniac_migrations`: one row per online migration.
pub struct Migrations;

impl TableFunction for Migrations {
    const RELATION: Relation = relations::MIGRATIONS;

    fn rows(Session { database, .. }: &mut Session, _: &[Option<Value>]) -> VfsResult<Rows> {
        Ok(relations::migrations(database.store())?)
    }
}

/// `maniac_remote`: one row if the store is uploaded to object storage.
pub struct Remote;

impl TableFunction for Remote {
    const RELATION: Relation = relations::REMOTE;

    fn rows(Session { database, .. }: &mut Session, _: &[Option<Value>]) -> VfsResult<Rows> {
        Ok(relations::remote(database.store())?)
    }
}

/// `maniac_store`: one row about the open store.
pub struct Store;

impl TableFunction for Store {
    const RELATION: Relation = relations::STORE;

    fn rows(Session { database, .. }: &mut Session, _: &[Option<Value>]) -> VfsResult<Rows> {
        let version = database.version()?;
        Ok(relations::store(database.store(), database.branch(), version)?)
    }
}

/// `maniac_tags`: one row per tag.
pub struct Tags;

impl TableFunction for Tags {
    const RELATION: Relation = relations::TAGS;

    fn rows(Session { database, .. }: &mut Session, _: &[Option<Value>]) -> VfsResult<Rows> {
        Ok(relations::tags(database.store())?)
    }
}
